//! `drigs submit` for a script that was written for Slurm, which runs as `sbatch` would run it.

use serde::Serialize;

use crate::Failure;
use crate::slurm::context::variable;
use crate::slurm::options::{Opt, Options, Program};
use crate::slurm::resources::{self, Demand};
use crate::slurm::srun;
use crate::slurm::translation::{Submitter, Translation};
use drigs_client::spec::sbatch::directives::{self, Directive};
use drigs_client::spec::{self, Draft, Nodes, shell::Commands};
use drigs_core::model::submit_context::script::{ScriptCommand, normalize};
use drigs_core::model::{JobSpec, is_default};

/// The value of `--script-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Run once, on the first node, with your whole environment and with `srun`
    Sbatch,
}

/// A script that is being submitted.
pub struct SlurmScript<'a> {
    /// The script's name in errors.
    pub file: &'a str,
    pub text: &'a str,
    pub args: &'a [String],
    /// The job settings from the command line of `drigs submit`. They override the script's `#SBATCH` lines.
    pub flags: &'a Draft,
    /// The value of `--script-mode`.
    pub mode: Option<Mode>,
}

impl SlurmScript<'_> {
    /// Whether the script runs as under `sbatch`.
    pub fn is_for_slurm(&self) -> bool {
        self.has_directives() || self.mode.is_some() || self.calls_srun()
    }

    /// Returns a warning if the script's text leaves open whether it runs `srun`, and no flag chooses the mode.
    pub fn mode_warning(&self) -> Option<String> {
        let line = self.commands().first_string("srun");
        let line = line.filter(|_| self.mode.is_none() && !self.calls_srun())?;
        Some(format!(
            "{}:{line}: `srun` is not available to this script, which does not call it directly; add `--script-mode sbatch` if the script needs it",
            self.file
        ))
    }

    /// Translates the script's `#SBATCH` lines into job settings. The caller builds a job spec from the returned draft, and then
    /// passes it to [`complete`] to add the Slurm-specific settings.
    pub async fn translate(&self, submitter: Submitter<'_>) -> Result<Translation, Failure> {
        let as_usage = |failure: Failure| {
            if failure.kind.is_none() { Failure::usage(failure.message) } else { failure }
        };
        self.with_steps(submitter).await.map_err(as_usage)
    }

    async fn with_steps(&self, submitter: Submitter<'_>) -> Result<Translation, Failure> {
        let text = normalize(self.text);
        let (directives, mut warnings) = Options::from_script(self.file, &text)?;
        let mut options = Options::from_environment(Program::Sbatch, &variable).over(directives);
        if let Some(refusal) = options.refusals().next() {
            return Err(Failure::usage(refusal));
        }
        warnings.extend(options.warnings());
        let script = spec::read_script(self.file, self.text, self.args, &variable)?;
        let mut given = self.flags_over(script.draft);
        apply_overrides(&mut given, &mut options)?;
        let cpus = given.cpus;
        let mut translation = self.translate_options(submitter, options, given).await?;
        if let Some(cpus) = cpus {
            let tasks = translation.shape.tasks.unwrap_or(1).div_ceil(translation.shape.nodes);
            translation
                .options
                .set(Opt::CpusPerTask, &(cpus.0 / 1000 / u64::from(tasks)).max(1).to_string());
        }
        translation.enable_steps(submitter)?;
        let image = translation.draft.container.image.as_deref();
        warnings
            .extend(srun::script_warnings(&text, image, &|line| format!("{}:{line}", self.file)));
        translation.warnings.extend(warnings);
        Ok(translation)
    }

    /// Translates Slurm options into job settings. The settings in `given`, such as flags of `drigs submit`, take precedence,
    /// except that `--job-name` replaces a default name taken from the script's file name.
    async fn translate_options(
        &self,
        submitter: Submitter<'_>,
        options: Options,
        mut given: Draft,
    ) -> Result<Translation, Failure> {
        if options.text(Opt::JobName).is_some() && !given.places.contains_key("name") {
            given.name = None;
        }
        Box::pin(Translation::new(submitter, options, given)).await
    }

    /// Merges the flags with the script's settings. A GPU count in the flags replaces the script's, whether total or per node.
    fn flags_over(&self, mut script: Draft) -> Draft {
        if self.flags.gpus.or(self.flags.gpus_per_node).is_some() {
            (script.gpus, script.gpus_per_node) = (None, None);
        }
        self.flags.clone().over(script)
    }

    fn has_directives(&self) -> bool {
        directives::header(&normalize(self.text))
            .any(|(_, line)| line.starts_with(Directive::MARKER))
    }

    /// Whether it is a shell script that calls `srun`.
    fn calls_srun(&self) -> bool {
        let text = normalize(self.text);
        ScriptCommand { name: self.file, text: &text, args: &[] }.is_shell()
            && self.commands().first_call("srun").is_some()
    }

    fn commands(&self) -> Commands {
        Commands::parse(&normalize(self.text))
    }
}

/// Adds the batch settings to the job, and removes those that the cluster does not support yet. Returns the warnings for the user.
pub fn complete(translation: Translation, spec: &mut JobSpec) -> Result<Vec<String>, Failure> {
    translation.complete(spec).map_err(|failure| Failure::usage(failure.message))?;
    let warnings = translation.warnings;
    let Some(batch) = spec.batch.take() else { return Ok(warnings) };
    if batch.nodes.exclusive {
        spec.env.retain(|name, _| name != "SLURM_CPUS_ON_NODE" && name != "SLURM_GPUS_ON_NODE");
    }
    spec.batch = (!is_default(&*batch)).then_some(batch);
    Ok(warnings)
}

/// Overwrites a script's `#SBATCH` resource options with the values in `given`, which come from the flags of `drigs submit`.
/// Amounts that derive from those options, such as GPUs per node, are then computed from the new values.
fn apply_overrides(given: &mut Draft, options: &mut Options) -> Result<(), Failure> {
    if let Some(Nodes::Count(nodes @ 1..)) = given.nodes {
        options.set(Opt::Nodes, &nodes.to_string());
        // A flag may ask for fewer nodes than the script's tasks need.
        if let (Some(tasks), Some(each)) =
            (options.count(Opt::Ntasks)?, options.count(Opt::NtasksPerNode)?)
            && tasks.div_ceil(each) > nodes
        {
            options.remove(Opt::Ntasks);
        }
    }
    if given.gpus.or(given.gpus_per_node).is_some() {
        for option in [Opt::Gpus, Opt::GpusPerNode, Opt::GpusPerTask] {
            let model = options.parse(option, resources::gpus)?.and_then(|(model, _)| model);
            given.gpu_model = given.gpu_model.take().or(model);
        }
        let model =
            options.parse(Opt::Gres, resources::gres)?.flatten().and_then(|(model, _)| model);
        given.gpu_model = given.gpu_model.take().or(model);
        let has_tasks = options.has(Opt::Ntasks) || options.has(Opt::NtasksPerNode);
        [Opt::Gpus, Opt::GpusPerNode, Opt::Gres]
            .into_iter()
            .for_each(|option| options.remove(option));
        let (option, count) =
            given.gpus_per_node.map_or((Opt::Gpus, given.gpus), |it| (Opt::GpusPerNode, Some(it)));
        options.set(option, &count.unwrap_or(0).to_string());
        if has_tasks || count == Some(0) {
            options.remove(Opt::GpusPerTask);
        }
        if count == Some(0) {
            given.gpu_model = None;
            [Opt::CpusPerGpu, Opt::MemPerGpu, Opt::NtasksPerGpu]
                .into_iter()
                .for_each(|it| options.remove(it));
        }
    }
    if let Some(cpus) = given.cpus {
        [Opt::CpusPerTask, Opt::CpusPerGpu].into_iter().for_each(|option| options.remove(option));
        options.set(Opt::MinCpus, &cpus.0.div_ceil(1000).max(1).to_string());
    }
    if let Some(memory) = given.memory {
        [Opt::Mem, Opt::MemPerCpu, Opt::MemPerGpu]
            .into_iter()
            .for_each(|option| options.remove(option));
        if memory.0 > 0 {
            options.set(Opt::Mem, &format!("{}B", memory.0));
        }
    }
    Demand::from_options(options).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_overrides_what_the_text_suggests() {
        let python = "#!/usr/bin/python3\nrun(['srun', 'x'])";
        for (text, mode, is_for_slurm, warns) in [
            ("srun x", None, true, false),
            ("echo 'a; srun b'", None, false, false),
            ("parallel 'srun x'", None, false, true),
            ("true", Some(Mode::Sbatch), true, false),
            (python, None, false, true),
        ] {
            let script =
                SlurmScript { file: "job", text, args: &[], flags: &Draft::default(), mode };
            let found = (script.is_for_slurm(), script.mode_warning().is_some());
            assert_eq!(found, (is_for_slurm, warns), "{text} {mode:?}");
        }
    }
}
