//! Repeats a job with changes.

use std::path::{Path, PathBuf};

use crate::spec::{Draft, InputError, Span, read_file, to_job_file};
use drigs_core::model::submit_context::{
    DEFAULT_CPUS, EMPTY_DIRECTORY, RELAYED_STREAMS, SCRIPT, SUBDIRECTORY, SUBMIT_DIR,
    script::{self, ScriptCommand},
};
use drigs_core::model::{
    Backend, BlobHash, Collect as _, IdempotencyKey, IndexSet, JobId, JobSpec, Launcher, Request,
    text::decode,
};

/// A job to repeat: all of it, or one task.
#[derive(Clone, Copy, Debug)]
pub struct Rerun<'a> {
    pub original: &'a JobSpec,
    pub task: Option<u32>,
}

impl Rerun<'_> {
    /// The start of the name of a rerun's checkpoint directory, which is inside that of the original. Neither checkpoint sync nor
    /// `DRIGS_RESTORE_CHECKPOINT` looks at such names.
    pub const CHECKPOINT_PREFIX: &'static str = ".drigs-rerun-";
    /// More than a command can hold.
    pub const MAX_SCRIPT_BYTES: u64 = 1 << 20;

    /// Adds a new checkpoint directory to `changes`, if the rerun would otherwise share one without being asked to. Returns a note
    /// about it. The name depends on the submission's idempotency `key`.
    pub fn separate_checkpoints(self, changes: &mut Draft, key: IdempotencyKey) -> Option<String> {
        let dir = self.original.checkpoint.as_ref()?.dir.as_ref()?;
        let is_mounted =
            |it: &String| it.split(':').next().is_some_and(|it| Path::new(dir).starts_with(it));
        let is_private = match Path::new(dir).is_relative() {
            true => self.original.has_files(),
            false => self
                .original
                .container
                .as_ref()
                .is_some_and(|it| !it.volumes.values().any(is_mounted)),
        };
        if is_private || changes.checkpoint.dir.is_some() {
            return None;
        }
        let parent = dir.split(Self::CHECKPOINT_PREFIX).next()?.trim_end_matches('/');
        let new = format!(
            "{parent}/{}{:.8}",
            Self::CHECKPOINT_PREFIX,
            BlobHash::of(&serde_json::to_vec(&key).expect("a key has a JSON form")).to_string()
        );
        let new = changes.checkpoint.dir.insert(new);
        Some(format!(
            "the new job's $DRIGS_CHECKPOINT_DIR is {new}; to continue from the original's checkpoints, add --checkpoint-dir {dir}"
        ))
    }

    /// Returns the path that the script of `spec` has among the job's files, if it was submitted as a script.
    pub fn script_path(self, spec: &JobSpec) -> Option<PathBuf> {
        ScriptCommand::decode(&spec.command)?;
        let root = String::from("/");
        script::original_path(
            spec.env.get(SCRIPT)?,
            self.original.env.get(SUBMIT_DIR).or(Some(&root)),
            Some(spec.subdirectory().unwrap_or_default()),
        )
    }

    /// Replaces the script of `spec` by `text`, which the new files have at [`script_path`](Self::script_path). Returns a warning about
    /// what stays as it was.
    ///
    /// # Errors
    /// The new script is not text.
    pub fn renew_script(
        spec: &mut JobSpec,
        text: Option<Vec<u8>>,
    ) -> Result<Option<String>, InputError> {
        let Some(old) = ScriptCommand::decode(&spec.command) else { return Ok(None) };
        let name = old.name;
        let Some(text) = text else {
            return Ok(Some(format!(
                "the new job runs `{name}` as it was first submitted; to run a new version, upload it with --files"
            )));
        };
        let text = script::normalize(
            &decode(&text).map_err(|_| Span::new(name).error("the script is not UTF-8 text"))?,
        );
        let is_directive =
            |it: &&str| ["#DRIGS", "#SBATCH"].iter().any(|word| it.trim_start().starts_with(word));
        let warning = text.lines().filter(is_directive).ne(old.text.lines().filter(is_directive)).then(|| {
        format!("the directives in `{name}` have changed, but a rerun keeps the original's settings; to apply them, use `drigs submit`")
    });
        spec.command = ScriptCommand { text: &text, ..old }.encode();
        Ok(warning)
    }

    /// Returns the original's settings with `changes`. Its dependencies, begin time, hold and `--rebuild` are not repeated. If `changes` asks for
    /// an upload, the original's files are dropped.
    ///
    /// # Errors
    /// The original has no such task, or its files cannot be used again.
    pub fn draft(self, mut changes: Draft) -> Result<Draft, InputError> {
        let Rerun { original, task } = self;
        let place = Span::new("rerun");
        let has_new_files = !changes.files.is_empty()
            || changes.remote.files.is_some()
            || changes.project.enabled == Some(true);
        if original.files.is_some() && !has_new_files {
            return Err(place.error("the job's files were embedded in its record, where only `drigs requeue` can use them; use that, or add --files"));
        }
        if original.remote().interactive {
            return Err(place.error("the job is a shell; start another with `drigs shell`"));
        }
        if let Some(index) = task.filter(|it| !original.indices().contains(*it)) {
            return Err(place.error(format!("the job has no task {index}")));
        }
        let mut base = read_file("the original job", &to_job_file(original).to_string())?;
        (base.dependencies, base.conditions, base.begin, base.held) = (None, None, None, None);
        base.project.rebuild = None;
        self.select_tasks(&mut base, &mut changes);
        forget_derived(&mut base, original);
        if let Some(name) = changes.env.keys().find(|name| base.sweep.contains_key(*name)) {
            let message = format!("`{name}` is a sweep parameter; use --sweep {name}=VALUE");
            return Err(place.error(message));
        }
        if changes.command.is_some() {
            base.env.remove(SCRIPT);
            base.env.remove(DEFAULT_CPUS);
        }
        base.env.remove(RELAYED_STREAMS);
        if has_new_files || changes.working_dir.is_some() {
            base.env.remove(EMPTY_DIRECTORY);
        }
        if has_new_files {
            base.env.remove(SUBDIRECTORY);
            (base.remote.files, base.remote.file_times) = (None, None);
            (base.project.history, base.project.left_out) = (None, Vec::new());
            (base.project.commit, base.project.dirty, base.project.min_cuda) = (None, None, None);
        }
        Ok(changes.over_defaults(base))
    }

    /// Adds the original's settings that no job file has.
    ///
    /// # Errors
    /// The job is a Slurm script, and its resources or tasks were changed.
    pub fn complete(self, spec: &mut JobSpec) -> Result<(), InputError> {
        let original = self.original;
        let is_slurm = original.env.contains_key("SLURM_JOB_NAME")
            || original.batch().steps.as_ref().is_some_and(|it| !it.wrapper.is_empty());
        let shape = |it: &JobSpec| (it.request.clone(), it.layout, it.array.is_some());
        if is_slurm && shape(spec) != shape(original) {
            return Err(Span::new("rerun").error("a Slurm script's SLURM_* variables are computed from its resources when it is submitted; to change those, submit the script again"));
        }
        spec.batch.clone_from(&original.batch);
        Ok(())
    }

    /// Gives `spec` the packages of the original, whose ID is `job`, unless its `--resolve-at` is another.
    pub fn keep_packages(self, job: JobId, spec: &mut JobSpec) {
        let original = self.original.project().environment.as_ref().and_then(|it| it.resolve_at);
        let environment = spec.project.as_mut().and_then(|it| it.environment.as_mut());
        let Some((environment, original)) = environment.zip(original) else { return };
        // A job file has the time without its milliseconds.
        if environment
            .resolve_at
            .is_some_and(|it| [original.0, original.0 / 1000 * 1000].contains(&it.0))
        {
            (environment.resolve_at, environment.rerun_of) = (Some(original), Some(job));
        }
    }

    fn select_tasks(self, base: &mut Draft, changes: &mut Draft) {
        let Some(array) = &mut base.array else { return };
        match (self.task, &self.original.sweep) {
            // One task stays one task, and keeps its index.
            (Some(index), Some(sweep))
                if changes.array.is_none() && changes.sweep.values().all(|it| it.len() == 1) =>
            {
                array.indices = IndexSet::from_range(index, index);
                for (name, old) in sweep.values(index) {
                    let Some(values) = changes.sweep.get_mut(&name) else { continue };
                    let new = values[0].clone();
                    let swap = |it: &String| match it {
                        it if *it == old => new.clone(),
                        it if *it == new => old.clone(),
                        it => it.clone(),
                    };
                    *values = sweep.0[&name].iter().map(swap).collect();
                }
            }
            (Some(index), Some(sweep)) => {
                let values = sweep.values(index).into_iter();
                base.sweep = values.map(|(name, value)| (name, vec![value])).into_map();
                base.array = None;
            }
            (Some(index), None) => array.indices = IndexSet::from_range(index, index),
            // Other values give the indices another meaning.
            (None, Some(_)) if !changes.sweep.is_empty() => {
                base.max_running = array.max_running;
                base.array = None;
            }
            (None, _) if !changes.sweep.is_empty() => base.array = None,
            (None, _) => {}
        }
    }
}

/// Clears derived settings, such as one rank for each GPU, so that they are computed again from the changed job.
fn forget_derived(base: &mut Draft, original: &JobSpec) {
    let one_per_gpu = original.request.gpus.count.max(1).saturating_mul(original.nodes());
    base.distribution
        .world_size
        .take_if(|size| *size == one_per_gpu || original.distribution.is_none());
    base.distribution.mode.take_if(|_| original.distribution.is_none());
    base.distribution.launcher.take_if(|it| *it == Launcher::Drigs && original.container.is_none());
    base.backend.take_if(|it| {
        *it == Backend::Native && original.container.is_none() && original.distribution.is_none()
    });
    // Only a GPU job records whether its one CPU was named.
    let is_unnamed = original.env.contains_key(DEFAULT_CPUS) || original.request.gpus.count == 0;
    if base.cpus.take_if(|it| is_unnamed && *it == Request::default().cpus).is_none() {
        base.env.remove(DEFAULT_CPUS);
    }
    // The job file spells out "no checkpoints", which would discard a new checkpoint flag.
    if original.checkpoint.is_none() {
        base.checkpoint = Default::default();
    }
    base.retry_on.take_if(|causes| causes.is_empty());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{SpecFlags, SubmitContext, changed_keys};
    use drigs_core::model::Timestamp;

    fn draft(flags: &str) -> Draft {
        let words = Vec::from_iter(flags.split_whitespace().map(String::from));
        let flags = SpecFlags::from_directive(&words, &Span::new("test")).unwrap();
        flags.into_draft(&|_| None, Span::new).unwrap()
    }

    fn context() -> SubmitContext {
        let directory = Some(String::from("/p"));
        SubmitContext { now: Timestamp(1000), time_zone: jiff::tz::TimeZone::UTC, directory }
    }

    fn spec(flags: &str) -> JobSpec {
        Draft { command: Some(vec!["train".into()]), ..draft(flags) }.finish(&context()).unwrap()
    }

    /// A rerun is the job that the original's flags and the changes would give together.
    #[test]
    fn a_rerun_equals_a_submission_with_the_merged_flags() {
        for (original, task, changes, merged) in [
            ("-G a100:2 -t 1h -e A=1 --retry 2", None, "", "-G a100:2 -t 1h -e A=1 --retry 2"),
            ("-G a100:2 -e A=1 -e B=1", None, "-G 4 -e B=2", "-G a100:4 -e A=1 -e B=2"),
            ("--hold --begin now+1h -d afterok:1", None, "", ""),
            ("-G 2 --ranks 2", None, "-G 4", "-G 4 --ranks 4"),
            ("-G 2 --ranks 8", None, "-G 4", "-G 4 --ranks 8"),
            ("-G 2", None, "--ranks 2", "-G 2 --ranks 2"),
            ("-G 2", None, "--gpus-per-node 4", "--gpus-per-node 4"),
            ("-G 2", None, "-c 1", "-G 2 -c 1"),
            ("-G 2 -c 1", None, "-G 4", "-G 4 -c 1"),
            ("", None, "-G 1", "-G 1"),
            ("", None, "--container a", "--container a"),
            ("", None, "--checkpoint-dir /c", "--checkpoint-dir /c"),
            ("-a 0-9%2", Some(4), "", "-a 4%2"),
            (
                "--sweep a=1,2 --sweep b=x,y",
                Some(2),
                "--sweep b=z",
                "--sweep a=1,2 --sweep b=z,y -a 2",
            ),
            ("--sweep a=1,2,3", Some(2), "", "--sweep a=1,2,3 -a 2"),
            ("--sweep a=1,2,3", Some(2), "--sweep a=1", "--sweep a=3,2,1 -a 2"),
            ("--sweep a=1,2,3", Some(2), "--sweep b=x,y", "--sweep a=3 --sweep b=x,y"),
            (
                "--sweep a=1,2 --max-running 1",
                None,
                "--sweep a=1,2,3",
                "--sweep a=1,2,3 --max-running 1",
            ),
            (
                "--dataset d@2=data --setup make",
                None,
                "-c 2",
                "--dataset d@2=data --setup make -c 2",
            ),
        ] {
            let rerun = Rerun { original: &spec(original), task };
            let mut repeated = rerun.draft(draft(changes)).unwrap().finish(&context()).unwrap();
            rerun.complete(&mut repeated).unwrap();
            assert_eq!(
                changed_keys(&repeated),
                changed_keys(&spec(merged)),
                "{original} + {changes}"
            );
            assert_eq!(repeated, spec(merged), "{original} + {changes}");
        }
    }
}
