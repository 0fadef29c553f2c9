//! Repeats a job with changes.

use crate::spec::{Draft, InputError, Span, read_file, to_job_file};
use drigs_core::model::{Backend, IndexSet, JobSpec, Launcher, submit_context::SCRIPT};

/// A job to repeat: all of it, or one task.
#[derive(Clone, Copy, Debug)]
pub struct Rerun<'a> {
    pub original: &'a JobSpec,
    pub task: Option<u32>,
}

impl Rerun<'_> {
    /// Returns the original's settings with `changes`. Its dependencies, begin time and hold are not repeated. If `changes` asks for
    /// an upload, the original's files are dropped.
    ///
    /// # Errors
    /// The original has no such task, or its files cannot be used again.
    pub fn draft(self, changes: Draft) -> Result<Draft, InputError> {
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
        self.select_tasks(&mut base, &changes);
        forget_derived(&mut base, original);
        if let Some(name) = changes.env.keys().find(|name| base.sweep.contains_key(*name)) {
            let message = format!("`{name}` is a sweep parameter; use --sweep {name}=VALUE");
            return Err(place.error(message));
        }
        if changes.command.is_some() {
            base.env.remove(SCRIPT);
        }
        if has_new_files {
            base.remote.files = None;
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

    fn select_tasks(self, base: &mut Draft, changes: &Draft) {
        let Some(array) = &mut base.array else { return };
        match (self.task, &self.original.sweep) {
            (Some(index), Some(sweep)) => {
                let values = sweep.values(index).into_iter();
                base.sweep = values.map(|(name, value)| (name, vec![value])).collect();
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
            ("", None, "--container a", "--container a"),
            ("", None, "--checkpoint-dir /c", "--checkpoint-dir /c"),
            ("-a 0-9%2", Some(4), "", "-a 4%2"),
            ("--sweep a=1,2 --sweep b=x,y", Some(2), "--sweep b=z", "--sweep a=2 --sweep b=z"),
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
