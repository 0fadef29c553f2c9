//! `drigs submit` for a script that was written for Slurm.
//!
//! In [`Mode::Sbatch`], the script is submitted as `sbatch` would submit it. In [`Mode::Drigs`], [`spec::read_script`] translates the
//! options that have a DRIGS flag, and this module adds the others. Unless `--script-mode` chooses, a script is in `Mode::Sbatch` if
//! it calls `srun`, or if its tasks need several nodes and it has no `--nodes`.

use crate::Failure;
use crate::context::platform::Platform;
use crate::slurm::context::variable;
use crate::slurm::options::{Opt, Options, Program, Source};
use crate::slurm::resources::{self, Demand};
use crate::slurm::translation::{self, Submitter, Translation};
use crate::slurm::{constraint, login, srun, timing};
use drigs_client::api::Consistency;
use drigs_client::spec::sbatch::directives::{self, Directive};
use drigs_client::spec::sbatch::{Mode, flags, getopt::Setting};
use drigs_client::spec::{self, Draft, Nodes, Span, shell::Commands};
use drigs_core::model::submit_context::Export;
use drigs_core::model::submit_context::script::{ScriptCommand, normalize};
use drigs_core::model::{Backend, JobSpec, NodeRequirements, is_default, tmp_disk};

/// The `#SBATCH` options that matter only to `sbatch` or `srun`, and so do not apply to a script that runs as an ordinary DRIGS
/// job.
const FOR_SBATCH: [Opt; 11] = [
    Opt::Clusters,
    Opt::Distribution,
    Opt::ExportFile,
    Opt::GetUserEnv,
    Opt::GpuBind,
    Opt::Help,
    Opt::NtasksPerCore,
    Opt::TestOnly,
    Opt::Version,
    Opt::Wait,
    Opt::Wrap,
];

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
    /// Whether the script has `#SBATCH` lines or runs in [`Mode::Sbatch`].
    pub fn is_for_slurm(&self) -> bool {
        self.has_directives()
            || self.mode.map_or_else(|| self.calls_srun(), |it| it == Mode::Sbatch)
    }

    /// Returns a warning if the script's text leaves open whether it runs `srun`, and no flag chooses the mode.
    pub fn mode_warning(&self) -> Option<String> {
        let line = self.commands().first_string("srun");
        let line = line.filter(|_| self.mode.is_none() && !self.calls_srun())?;
        Some(format!(
            "{}:{line}: `srun` is not available to this script, which does not call it directly; add `--script-mode sbatch` if the script needs it, or `--script-mode drigs` if not",
            self.file
        ))
    }

    /// Translates the script's `#SBATCH` lines into job settings. The caller builds a job spec from the returned draft, and then
    /// passes it to [`complete`] to add the Slurm-specific settings.
    pub async fn translate(&self, submitter: Submitter<'_>) -> Result<Translation, Failure> {
        let as_usage = |failure: Failure| {
            if failure.kind.is_none() { Failure::usage(failure.message) } else { failure }
        };
        let mut translation = self.translate_for_cluster(submitter).await.map_err(as_usage)?;
        let has_files =
            !translation.draft.files.is_empty() || translation.draft.remote.files.is_some();
        if has_files || Platform::current()? == Platform::Laptop {
            translation.use_relative_paths();
        }
        Ok(translation)
    }

    async fn translate_for_cluster(
        &self,
        submitter: Submitter<'_>,
    ) -> Result<Translation, Failure> {
        match self.mode {
            Some(Mode::Drigs) => return self.without_steps(submitter).await,
            Some(Mode::Sbatch) => return self.with_steps(submitter).await,
            None if self.calls_srun() => return self.with_steps(submitter).await,
            None => {}
        }
        let mut translation = self.without_steps(submitter).await?;
        // The script did not ask for several nodes, so it does not expect to run on each of them.
        if translation.shape.nodes > 1 && !translation.options.has(Opt::Nodes) {
            return self.with_steps(submitter).await;
        }
        translation.warnings.extend(self.mode_warning());
        Ok(translation)
    }

    async fn with_steps(&self, submitter: Submitter<'_>) -> Result<Translation, Failure> {
        let text = normalize(self.text);
        let (directives, mut warnings) = Options::from_script(self.file, &text)?;
        let mut options = Options::from_environment(Program::Sbatch, &variable).over(directives);
        if let Some(refusal) = options.refusals().next() {
            return Err(Failure::usage(refusal));
        }
        warnings.extend(options.warnings());
        let script =
            spec::read_script_with(self.file, self.text, self.args, &variable, &mut |_, _| false)?;
        let mut given = self.flags_over(Draft { slurm: None, ..script.draft });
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

    /// Translates a script into an ordinary DRIGS job, which runs the script on every node and has no `srun` steps.
    /// The node count is raised when the requested tasks do not fit on one node.
    async fn without_steps(&self, submitter: Submitter<'_>) -> Result<Translation, Failure> {
        let mut options = Options::new(Program::Sbatch);
        let mut select = |setting: &Setting, span: &Span| take_option(setting, span, &mut options);
        let script =
            spec::read_script_with(self.file, self.text, self.args, &variable, &mut select)?;
        let (mut given, mut warnings) = (self.flags_over(script.draft), script.warnings);
        warnings.extend(options.warnings());
        warnings
            .extend(options.refusals().map(|refusal| format!("{refusal}. The option is ignored")));
        // An amount per task or for a whole node is computed from the option, unless a later line or a flag replaced it.
        let is_from = |field, option| {
            given.places.get(field).is_some_and(|it| it.to_string() == options.place(option))
        };
        let (cpus_from_option, memory_from_option) =
            (is_from("cpus", Opt::CpusPerTask), is_from("memory", Opt::Mem));
        for (is_used, option, other) in [
            (cpus_from_option, Opt::CpusPerTask, Opt::CpusPerGpu),
            (memory_from_option, Opt::Mem, Opt::MemPerCpu),
            (memory_from_option, Opt::Mem, Opt::MemPerGpu),
        ] {
            if is_used && options.has(other) {
                let (place, name) = (options.place(other), option.name());
                warnings.push(format!("{place} is ignored, because the script also has --{name}"));
                options.remove(other);
            }
        }
        if cpus_from_option && options.count(Opt::CpusPerTask).is_ok() {
            given.cpus = None;
        }
        if memory_from_option && given.memory.is_some_and(|size| size.0 == 0) {
            given.memory = None;
        }
        // A single node name has become a label, which only a job with one node can satisfy.
        if let Some(name) = options.text(Opt::NodeList).filter(|it| !it.contains([',', '['])) {
            match given.nodes {
                Some(Nodes::Count(2..)) => {
                    given.labels.retain(|key, it| key != "worker" || it != name)
                }
                Some(_) | None => options.remove(Opt::NodeList),
            }
        }
        let cpus_per_task =
            options.text(Opt::CpusPerTask).filter(|_| given.cpus.is_none()).map(str::to_owned);
        apply_overrides(&mut given, &mut options)?;
        let needs_nodes =
            [Opt::Ntasks, Opt::NodeList, Opt::NodeFile].into_iter().any(|it| options.has(it));
        let is_distributed =
            given.backend == Some(Backend::Distributed) || given.distribution.world_size.is_some();
        if !options.has(Opt::Nodes) && (is_distributed || given.nodes.is_some() || !needs_nodes) {
            options.set(Opt::Nodes, "1");
            options.remove(Opt::NodeList);
            if options.has(Opt::NtasksPerNode) {
                options.remove(Opt::Ntasks);
            }
        }
        warnings.extend(drop_unknown_constraint(submitter, &mut options).await?);
        warnings.extend(drop_unmet_tmp(submitter, &mut options).await?);
        let tasks_per_node = options.count(Opt::NtasksPerNode)?;
        let mut translation = self.translate_options(submitter, options, given).await?;
        let Translation { draft, shape, .. } = &mut translation;
        if let Some(slurm) = &mut draft.slurm {
            (slurm.tasks, slurm.tasks_per_node) = (shape.tasks, tasks_per_node);
        }
        if shape.tasks.is_some_and(|tasks| tasks > shape.nodes) {
            let cpus = cpus_per_task.unwrap_or_else(|| String::from("1"));
            draft.env.entry(String::from("SLURM_CPUS_PER_TASK")).or_insert(cpus);
        }
        // Whoever asks for nodes in DRIGS's own terms expects the script to run on each of them.
        let expects_each_node = is_distributed || self.flags.nodes.is_some();
        if shape.nodes > 1 && (shape.tasks.is_some() || !expects_each_node) {
            warnings.push(format!(
                "{}: the script runs once on each node in the mode `drigs`; submit it with `--script-mode sbatch` or `drigs slurm sbatch` to run it only on the first node",
                self.file
            ));
        }
        if draft.array.is_some() && spec::reads_variable(self.text, "SLURM_JOB_ID") {
            warnings.push(format!(
                "{}: in an array, `SLURM_JOB_ID` has the form `16_1`; submit the script with `drigs slurm sbatch` to give each task a number",
                self.file
            ));
        }
        if draft.export != Some(Export::All) && self.needs_exported_module() {
            warnings.push(format!(
                "{}: `module` may be undefined, because the job does not get your environment; add `#SBATCH --export=ALL`, or submit the script with `drigs slurm sbatch`",
                self.file
            ));
        }
        translation.warnings.splice(..0, warnings);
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

    /// Whether the script calls `srun`. Code in another language than a shell's counts only if the script has `#SBATCH` lines.
    fn calls_srun(&self) -> bool {
        let text = normalize(self.text);
        let is_shell = ScriptCommand { name: self.file, text: &text, args: &[] }.is_shell();
        (is_shell || self.has_directives()) && self.commands().first_call("srun").is_some()
    }

    /// Whether the script calls `module` of Environment Modules or Lmod, without first reading a profile that may define it.
    fn needs_exported_module(&self) -> bool {
        let text = normalize(self.text);
        let script = ScriptCommand { name: self.file, text: &text, args: &[] };
        if !script.is_shell() || login::is_login_bash(&script.interpreter()) {
            return false;
        }
        let is_profile =
            |file: &str| ["profile", "bashrc", "/init/"].iter().any(|it| file.contains(it));
        for command in self.commands().iter() {
            match (command.program(), command.args().first()) {
                ("source" | ".", Some(file)) if is_profile(file) => return false,
                ("module", Some(_)) => return true,
                _ => {}
            }
        }
        false
    }

    fn commands(&self) -> Commands {
        Commands::parse(&normalize(self.text))
    }
}

/// Adds the batch settings to the job, and removes those that the cluster does not support yet. Returns the warnings for the user.
pub fn complete(translation: Translation, spec: &mut JobSpec) -> Result<Vec<String>, Failure> {
    translation.complete(spec).map_err(|failure| Failure::usage(failure.message))?;
    let warnings = translation.warnings;
    let Some(mut batch) = spec.batch.take() else { return Ok(warnings) };
    // The submitter's directory need not exist on the workers.
    batch.stdio.optional = !is_default(&batch.stdio);
    if batch.nodes.exclusive {
        spec.env.retain(|name, _| name != "SLURM_CPUS_ON_NODE" && name != "SLURM_GPUS_ON_NODE");
    }
    spec.batch = (!is_default(&*batch)).then_some(batch);
    Ok(warnings)
}

/// Removes a `--constraint` that no worker satisfies, such as one for the features of another cluster, and returns a warning.
async fn drop_unknown_constraint(
    submitter: Submitter<'_>,
    options: &mut Options,
) -> Result<Option<String>, Failure> {
    let Some(text) = options.text(Opt::Constraint) else { return Ok(None) };
    let workers = submitter.api.workers(Consistency::Linearizable).await?;
    let reason = match constraint::parse(text, options.text(Opt::Nodes) != Some("1")) {
        Ok(features) => {
            let nodes = NodeRequirements { features, ..NodeRequirements::default() };
            if workers.is_empty() || workers.iter().any(|worker| nodes.has_features(&worker.labels))
            {
                return Ok(None);
            }
            format!("no worker has labels that match `{text}`")
        }
        Err(reason) => reason,
    };
    let warning = format!("{} is ignored: {reason}", options.place(Opt::Constraint));
    options.remove(Opt::Constraint);
    Ok(Some(warning))
}

/// Removes a `--tmp` that is invalid or that no worker satisfies, and returns a warning.
async fn drop_unmet_tmp(
    submitter: Submitter<'_>,
    options: &mut Options,
) -> Result<Option<String>, Failure> {
    let reason = match translation::tmp_disk(options) {
        Ok(None) => return Ok(None),
        Ok(Some(size)) => {
            let workers = submitter.api.workers(Consistency::Linearizable).await?;
            if workers.iter().any(|worker| tmp_disk::of_worker(&worker.labels) >= size) {
                return Ok(None);
            }
            format!("{}: no worker reports {size} of temporary disk space", options.place(Opt::Tmp))
        }
        Err(failure) => failure.message,
    };
    options.remove(Opt::Tmp);
    Ok(Some(format!("{reason}. The option is ignored")))
}

/// Adds an `#SBATCH` option to `options` if no flag of `drigs submit` expresses it, and otherwise returns `true`. An option for CPUs,
/// memory or a single node name is added in both cases, because its meaning depends on other options.
pub(super) fn take_option(setting: &Setting, span: &Span, options: &mut Options) -> bool {
    let Setting { option, ref value } = *setting;
    let has_flag = match option {
        Opt::Time if timing::time_limit(value) == Ok(None) => false,
        Opt::Begin | Opt::Dependency | Opt::Signal => {
            spec::read_sbatch_option(setting, span).is_ok()
        }
        _ => flags::translate(setting).is_some() || FOR_SBATCH.contains(&option),
    };
    options.remove(option);
    if !has_flag || matches!(option, Opt::CpusPerTask | Opt::Mem | Opt::NodeList) {
        options.insert(option, value, Source::Directive(span.to_string()));
    }
    has_flag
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
            ("srun x", Some(Mode::Drigs), false, false),
            ("echo 'a; srun b'", None, false, false),
            ("parallel 'srun x'", None, false, true),
            ("parallel 'srun x'", Some(Mode::Drigs), false, false),
            ("true", Some(Mode::Sbatch), true, false),
            (python, None, false, true),
        ] {
            let script =
                SlurmScript { file: "job", text, args: &[], flags: &Draft::default(), mode };
            let found = (script.is_for_slurm(), script.mode_warning().is_some());
            assert_eq!(found, (is_for_slurm, warns), "{text} {mode:?}");
        }
    }

    #[test]
    fn options_without_a_flag_are_taken_from_a_directive() {
        let line = "#SBATCH -J a -Hc4 -p a,b -n 2 --gres=gpu:1,nvme:9 -t 0-0 -b noon -o out";
        let (span, mut options) = (Span::new("job.sh:2"), Options::new(Program::Sbatch));
        let mut settings = Directive::parse(line, &span, Mode::Drigs).unwrap().unwrap().settings;
        settings.retain(|setting| take_option(setting, &span, &mut options));
        let left: Vec<&str> = settings.iter().map(|setting| setting.option.name()).collect();
        assert_eq!(left, ["job-name", "hold", "cpus-per-task", "gres"]);
        let taken: Vec<&str> = options.iter().map(|(option, _)| option.name()).collect();
        assert_eq!(taken, ["begin", "cpus-per-task", "ntasks", "output", "partition", "time"]);
    }
}
