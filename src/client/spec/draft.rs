//! Merges drafts (the partial job settings from flags, a script or a job file) and turns the result into a validated job spec.

use std::path::{Path, PathBuf};

use crate::spec::{
    Draft, InputError, Span, builder::Merge, fields::FIELDS, files, launchers, remote,
};
use drigs_core::model::{
    Array, Backend, Environment, Files, GitState, IndexSet, JobSpec, Launcher, Layout, Service,
    Timestamp,
    submit_context::{self, DEFAULT_CPUS, SUBMIT_DIR},
};

/// The context for resolving relative times and paths in a submission.
#[derive(Clone, Debug)]
pub struct SubmitContext {
    pub now: Timestamp,
    pub time_zone: jiff::tz::TimeZone,
    /// The submitter's working directory: the base of relative paths and the job's default directory. `None` for HTTP requests.
    pub directory: Option<String>,
}

impl Draft {
    /// Merges two sets of job settings; those in `self` override those in `base`. Maps such as `env` are merged by key, and
    /// overriding the command also discards its arguments.
    pub fn over(self, mut base: Draft) -> Draft {
        if self.command.is_some() {
            base.args = None;
        }
        if self.cpus.is_some() {
            base.env.remove(DEFAULT_CPUS);
        }
        self.merge(base)
    }

    /// Like [`over`](Self::over), and either way of giving the number of GPUs also overrides the other. Artifacts that replace
    /// optional ones are required.
    pub fn over_defaults(self, mut base: Draft) -> Draft {
        base.gpus.take_if(|_| self.gpus_per_node.is_some());
        base.gpus_per_node.take_if(|_| self.gpus.is_some());
        base.remote.optional_artifacts.take_if(|_| !self.remote.artifacts.is_empty());
        self.over(base)
    }

    /// Fills in the defaults and validates the resulting spec.
    ///
    /// # Errors
    /// Reports the first invalid field, at the flag or line that set it.
    pub fn finish(mut self, context: &SubmitContext) -> Result<JobSpec, InputError> {
        let Some(mut command) = self.command.take() else {
            let message = "nothing to run: give the command after `--`, a script, or a file with `execution.entrypoint`";
            return Err(self.error("command", message));
        };
        command.extend(self.args.take().unwrap_or_default());
        let mut spec = JobSpec { name: default_name(&command), command, ..JobSpec::default() };
        if self.remote.service.is_none() {
            self.remote.service = self.remote.model.as_deref().map(Service::name_for_model);
        }
        let names_cpus = self.cpus.is_some();
        for field in FIELDS.iter() {
            let Some(apply) = &field.apply else { continue };
            apply(&mut self, &mut spec);
            if spec.container.is_some() && self.container.image.is_none() {
                return Err(self.error(field.name, "requires a container image"));
            }
            if spec.remote().service.is_some() && self.remote.service.is_none() {
                return Err(self.error(field.name, "requires a service name (--service)"));
            }
        }
        if self.retry_on.is_some() && self.retry_max.is_none() {
            let message = "a retry condition requires a retry count; add `--retry 3`, or `max: 3` in a job file";
            return Err(self.error("retry_on", message));
        }
        spec.request.gpus.count = self.resolve_gpu_count(&spec)?;
        self.resolve_array(&mut spec)?;
        self.resolve_distribution(&mut spec);
        self.resolve_notifications(&mut spec);
        self.resolve_context(&mut spec, context)?;
        self.resolve_project(&mut spec, context)?;
        // The snapshots of such a job have only its working directory, so `$DRIGS_CHECKPOINT_DIR` must be in there.
        if spec.remote().resumable && self.remote.checkpoint_sync == Some(true) {
            spec.checkpoint
                .get_or_insert_default()
                .dir
                .get_or_insert_with(|| String::from("checkpoints"));
        }
        if let Some(enabled) = self.checkpoint.enabled {
            spec.checkpoint = enabled.then(|| spec.checkpoint.take().unwrap_or_default());
        }
        spec.backend = self.backend.unwrap_or(match (&spec.container, &spec.distribution) {
            _ if spec.launcher() == Launcher::Command => Backend::Distributed,
            (Some(_), _) => Backend::Docker,
            (None, Some(_)) => Backend::Distributed,
            (None, None) => Backend::Native,
        });
        if self.empty_dir == Some(true) && (spec.has_files() || spec.working_dir.is_some()) {
            return Err(self.error("empty_dir", "cannot be combined with an upload or --chdir, which also give the job its directory"));
        }
        if spec.request.gpus.count == 0 {
            spec.env.remove(DEFAULT_CPUS);
        } else if !names_cpus {
            spec.env.entry(DEFAULT_CPUS.to_owned()).or_insert_with(|| String::from("1"));
        }
        if launchers::divides_threads(&spec, &|_| None) {
            launchers::mark(&mut spec);
        }
        spec.depend_on_inputs();
        submit_context::remove_secret_values(&mut spec);
        spec.check().map_err(|error| self.error(error.field, error.message))?;
        Ok(spec)
    }

    /// Whether the worker builds an environment for the job.
    pub fn is_project(&self) -> bool {
        let it = &self.project;
        it.enabled.unwrap_or(
            it.file.is_some()
                || it.python.is_some()
                || !it.extras.is_empty()
                || !it.with.is_empty(),
        )
    }

    fn resolve_project(
        &self,
        spec: &mut JobSpec,
        context: &SubmitContext,
    ) -> Result<(), InputError> {
        let draft = &self.project;
        if let Some(commit) = draft.commit.clone() {
            spec.project_mut().git = Some(GitState {
                commit,
                dirty: draft.dirty == Some(true),
                history: draft.history.clone(),
            });
        }
        if !self.is_project() {
            let options = [
                ("resolve_at", draft.resolve_at.is_some()),
                ("build_once", draft.build_once == Some(true)),
                ("rebuild", draft.rebuild == Some(true)),
            ];
            return match options.iter().find(|it| it.1 && draft.enabled.is_none()) {
                Some((field, _)) => Err(self.error(field, "requires --project")),
                None => Ok(()),
            };
        }
        let at = draft.resolve_at.map(|it| it.at(context.now, &context.time_zone)).transpose();
        let resolve_at = at.map_err(|message| self.error("resolve_at", message))?;
        if resolve_at > Some(context.now + drigs_core::model::Millis::from_secs(600)) {
            return Err(self.error("resolve_at", "is in the future; give a past date, or `now`"));
        }
        spec.project_mut().environment = Some(Environment {
            file: draft.file.clone(),
            resolve_at,
            python: draft.python.clone(),
            extras: super::project::names(&draft.extras),
            with: super::project::names(&draft.with),
            build_once: draft.build_once == Some(true),
            rebuild: draft.rebuild == Some(true),
            rerun_of: None,
        });
        // The project's environment replaces the submitter's.
        spec.env.remove(submit_context::VIRTUAL_ENV);
        spec.env.remove(submit_context::CONDA_PREFIX);
        Ok(())
    }

    /// Turns a parameter sweep into a job array with one task per combination of values, unless `--array` already selects the
    /// tasks. Also applies `--max-running`.
    fn resolve_array(&self, spec: &mut JobSpec) -> Result<(), InputError> {
        if let (Some(sweep), None) = (&spec.sweep, &spec.array) {
            // Validation rejects a sweep that has no combinations or too many.
            let last = sweep.combinations().clamp(1, JobSpec::MAX_TASKS) as u32 - 1;
            spec.array =
                Some(Box::new(Array { indices: IndexSet::from_range(0, last), max_running: None }));
        }
        match (&mut spec.array, self.max_running) {
            (None, Some(_)) => {
                return Err(self.error(
                    "max_running",
                    "a limit on concurrent tasks requires an array (--array) or a sweep (--sweep)",
                ));
            }
            (Some(array), max) => array.max_running = max.or(array.max_running),
            (None, None) => {}
        }
        Ok(())
    }

    /// Returns the number of GPUs per node. A GPU constraint without a count implies one GPU.
    fn resolve_gpu_count(&self, spec: &JobSpec) -> Result<u32, InputError> {
        let (nodes, gpus) = (spec.nodes(), &spec.request.gpus);
        let has_constraint = gpus.memory.is_some()
            || gpus.model.is_some()
            || gpus.min_compute_capability.is_some()
            || gpus.sharing;
        match (self.gpus_per_node, self.gpus) {
            (Some(_), _) if spec.layout == Layout::Anywhere => {
                let message = "a GPU count per node cannot be combined with `nodes: any`; set the total number of GPUs";
                Err(self.error("gpus_per_node", message))
            }
            (Some(each), Some(total)) if each.checked_mul(nodes) != Some(total) => Err(self.error(
                "gpus_per_node",
                format!("the GPUs per node ({each}, from this setting or `#SBATCH --gres`) times the number of nodes ({nodes}) must equal the total number of GPUs ({total})"),
            )),
            (Some(each), _) => Ok(each),
            (None, Some(total)) if total % nodes.max(1) != 0 => Err(self.error(
                "gpus",
                format!("{total} GPUs cannot be split evenly over {nodes} nodes; set the GPUs per node"),
            )),
            (None, Some(total)) => Ok(total / nodes.max(1)),
            (None, None) => Ok(u32::from(has_constraint)),
        }
    }

    /// Decides whether the job is distributed, and if so sets its mode, launcher and number of processes (by default one per
    /// GPU). `world_size: 1` alone does not make it distributed, because that is the default in DRIGS 0.1 job files.
    fn resolve_distribution(&self, spec: &mut JobSpec) {
        let draft = &self.distribution;
        // A node's ranks share one container, so torchrun must start them inside it.
        let needs_torchrun = spec.container.is_some() && self.backend == Some(Backend::Distributed);
        let launcher = draft.launcher.or(needs_torchrun.then_some(Launcher::Torchrun));
        let mode = draft.mode.clone().filter(|mode| mode != "single");
        let is_single = mode.is_none() && draft.world_size.is_none_or(|size| size <= 1);
        let mut distribution = spec.distribution.take().unwrap_or_default();
        if is_single && launcher.is_none() && draft.stall_after.is_none() {
            return;
        }
        let one_per_gpu = spec.request.gpus.count.max(1).saturating_mul(spec.nodes());
        distribution.world_size = draft.world_size.unwrap_or(one_per_gpu);
        distribution.mode = mode.unwrap_or(distribution.mode);
        distribution.launcher = launcher.unwrap_or_default();
        spec.distribution = Some(distribution);
    }

    /// Finalizes the job's notification settings, and removes them if the user chose no events: with `--notify none`, or with
    /// `#SBATCH --mail-user` but no `--mail-type`.
    fn resolve_notifications(&self, spec: &mut JobSpec) {
        let Some(notify) = &mut spec.notify else { return };
        notify.optional = self.notify_optional == Some(true);
        if notify.on.is_empty() && (notify.optional || self.notify.is_some()) {
            spec.notify = None;
        }
    }

    /// Resolves the fields that depend on the submitter's clock and working directory.
    fn resolve_context(
        &self,
        spec: &mut JobSpec,
        context: &SubmitContext,
    ) -> Result<(), InputError> {
        let at = |field| move |message: String| self.error(field, message);
        let directory = context.directory.as_deref();
        if let Some(begin) = self.begin {
            spec.begin = Some(begin.at(context.now, &context.time_zone).map_err(at("begin"))?);
        }
        if !self.files.is_empty() {
            spec.files = Some(Box::new(pack(&self.files, directory).map_err(at("files"))?));
        }
        if let Some(path) = &self.working_dir {
            spec.working_dir = Some(absolute(path, directory).map_err(at("working_dir"))?);
        }
        if let Some(container) = &mut spec.container {
            container.image = image(&container.image, directory).map_err(at("container"))?;
        }
        if let Some(path) = &self.checkpoint.dir {
            // The submitter's directory may not exist on the workers to which checkpoints are synced.
            let is_relative = spec.remote().checkpoint_sync && !path.starts_with('/');
            let path =
                if is_relative { remote::relative_path(path) } else { absolute(path, directory) };
            let path = path.map_err(at("checkpoint_dir"))?;
            spec.checkpoint.get_or_insert_default().dir = Some(path);
        }
        if let Some(directory) = directory {
            spec.env.entry(SUBMIT_DIR.to_owned()).or_insert_with(|| directory.to_owned());
        }
        Ok(())
    }

    /// Builds a validation error that points to the flag or line that set `field`. If the user set the field indirectly, points
    /// to that setting instead: for example, to `--gpus-per-node` for an invalid GPU count.
    fn error(&self, field: &'static str, message: impl Into<String>) -> InputError {
        let related = match field {
            "gpus" => "gpus_per_node",
            "gpu" => "gpus",
            "container" => "backend",
            "env" => "export",
            "project" => "project_file",
            _ => field,
        };
        let span = self.places.get(field).or(self.places.get(related));
        span.unwrap_or(&Span::new(field)).error(message)
    }
}

fn pack(paths: &[String], directory: Option<&str>) -> Result<Files, String> {
    // An HTTP request must not read files from the controller's disk.
    let directory = directory.ok_or(
        "`files` is only supported by `drigs submit`; over HTTP, upload with POST /v1/files and set `files_handle`",
    )?;
    let resolve = |path: &String| absolute(path, Some(directory)).map(PathBuf::from);
    let paths: Vec<PathBuf> = paths.iter().map(resolve).collect::<Result<_, _>>()?;
    files::pack(&paths, Path::new(directory))
}

/// Returns the default job name: the file name of the command's script, or else of its program.
fn default_name(command: &[String]) -> String {
    let is_script = |word: &&String| word.ends_with(".py") || word.ends_with(".sh");
    let word = command.iter().take(4).find(is_script).or(command.first());
    let file = word.and_then(|word| Path::new(word).file_name()?.to_str());
    file.unwrap_or("job").chars().take(64).collect()
}

pub fn absolute(path: &str, directory: Option<&str>) -> Result<String, String> {
    if directory.is_none() && !path.starts_with('/') {
        return Err(format!("`{path}` is not an absolute path"));
    }
    let joined = Path::new(directory.unwrap_or("/")).join(path);
    let mut parts: Vec<&str> = Vec::new();
    for part in joined.to_str().unwrap_or(path).split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    Ok(format!("/{}", parts.join("/")))
}

/// Returns an image as a job stores it: an absolute path, or a name in a registry without `docker://`.
///
/// # Errors
/// The path is relative, and there is no `directory`.
pub fn image(text: &str, directory: Option<&str>) -> Result<String, String> {
    let is_path = text.starts_with(['/', '.']) || text.ends_with(".sif") || text.ends_with(".sqsh");
    match text.strip_prefix("docker://") {
        None if is_path && !text.contains("://") => absolute(text, directory),
        name => Ok(name.unwrap_or(text).to_owned()),
    }
}
