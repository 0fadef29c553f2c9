//! Changes to the spec of a submitted job.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};

use crate::model::{
    Bytes, ComputeCapability, Condition, Dependency, GpuRequest, JobSpec, Layout, MilliCpus,
    Millis, QueueName, SpecError, Timestamp, WorkerName,
    check::{Check, invalid},
    is_default,
};

/// New values for some of a job's settings. `None` keeps a setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobUpdate {
    #[serde(skip_serializing_if = "is_default")]
    pub priority: Option<u32>,
    /// The time limit of each attempt, counted from its start. Zero removes the limit.
    #[serde(skip_serializing_if = "is_default")]
    pub time_limit: Option<Millis>,
    /// Maximum number of array tasks that run concurrently. Zero removes the limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_running: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub exclude: Option<BTreeSet<WorkerName>>,
    #[serde(skip_serializing_if = "is_default")]
    pub queue: Option<QueueName>,
    #[serde(skip_serializing_if = "is_default")]
    pub begin: Option<Timestamp>,
    /// The job's new dependencies. They replace all existing ones, except those on jobs whose artifacts it takes as input.
    #[serde(skip_serializing_if = "is_default")]
    pub dependencies: Option<Dependencies>,
    #[serde(skip_serializing_if = "is_default")]
    pub resources: ResourceUpdate,
    #[serde(skip_serializing_if = "is_default")]
    pub name: Option<String>,
    /// The job's `comment` annotation. An empty text removes it.
    #[serde(skip_serializing_if = "is_default")]
    pub comment: Option<String>,
    /// Paths to add to the job's artifacts.
    #[serde(skip_serializing_if = "is_default")]
    pub artifacts: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub resumable: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub results: Option<ResultsSource>,
}

/// A job's `--results` and `--results-pattern`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResultsSource {
    pub path: Option<String>,
    pub patterns: Vec<String>,
}

impl ResultsSource {
    pub fn of(spec: &JobSpec) -> ResultsSource {
        ResultsSource {
            path: spec.remote().results.clone(),
            patterns: spec.remote().results_patterns.clone(),
        }
    }
}

/// New values for parts of a job's resource request. `None` keeps a value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceUpdate {
    #[serde(skip_serializing_if = "is_default")]
    pub cpus: Option<MilliCpus>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory: Option<Bytes>,
    /// Total number of GPUs across all nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub gpus: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub gpus_per_node: Option<u32>,
    /// Text that the GPU's model name must contain. An empty text allows all models.
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_model: Option<String>,
    /// VRAM per GPU. Zero removes the requirement.
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_memory: Option<Bytes>,
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_sharing: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub min_compute_capability: Option<ComputeCapability>,
    #[serde(skip_serializing_if = "is_default")]
    pub layout: Option<Layout>,
}

/// A complete list of dependencies, as `--dependency` gives it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependencies {
    pub jobs: Vec<Dependency>,
    pub conditions: Vec<Condition>,
}

impl JobUpdate {
    /// Checks whether this update changes the queue, resources, dependencies or begin time, and returns the name of the first such
    /// setting. These settings can be changed only while none of the job's tasks is placed on a worker.
    pub fn setting_of_waiting_jobs(&self) -> Option<&'static str> {
        let settings = [
            ("queue", self.queue.is_some()),
            ("resources", !is_default(&self.resources)),
            ("dependencies", self.dependencies.is_some()),
            ("begin time", self.begin.is_some()),
        ];
        settings.into_iter().find_map(|(name, is_changed)| is_changed.then_some(name))
    }

    /// Returns `old` with the new values. The caller must validate the result. The state machine calls this function, so its
    /// behaviour must not change within a feature level.
    ///
    /// # Errors
    /// The new values contradict each other or the job.
    pub fn apply_to(&self, old: &JobSpec) -> Result<JobSpec, SpecError> {
        let mut spec = old.clone();
        spec.priority = self.priority.unwrap_or(old.priority);
        spec.queue = self.queue.clone().unwrap_or(spec.queue);
        spec.begin = self.begin.or(old.begin);
        replace(&mut spec.time_limit, &self.time_limit);
        match &mut spec.array {
            Some(array) => replace(&mut array.max_running, &self.max_running),
            None if self.max_running.is_some() => invalid(
                "max_running",
                "the job is not an array, so it cannot have a limit on concurrent tasks",
            )?,
            None => {}
        }
        let mut constraints = old.constraints().clone();
        constraints.exclude = self.exclude.clone().unwrap_or(constraints.exclude);
        if let Some(Dependencies { jobs, conditions }) = self.dependencies.clone() {
            (spec.dependencies, constraints.conditions) = (jobs, conditions);
            spec.depend_on_inputs();
        }
        spec.constraints = (!is_default(&constraints)).then(|| Box::new(constraints));
        if !is_default(&self.resources) {
            self.resources.apply_to(&mut spec)?;
        }
        for path in &self.artifacts {
            if !spec.remote().artifacts.contains(path) {
                spec.remote_mut().artifacts.push(path.clone());
            }
        }
        if self.resumable && !old.remote().resumable {
            make_resumable(&mut spec)?;
        }
        if let Some(ResultsSource { path, patterns }) = self.results.clone() {
            (spec.remote_mut().results, spec.remote_mut().results_patterns) = (path, patterns);
        }
        self.describe(&mut spec);
        update_world_size(old, &mut spec);
        update_slurm_variables(old, &mut spec);
        Ok(spec)
    }

    fn describe(&self, spec: &mut JobSpec) {
        if let Some(name) = &self.name {
            if let Some(variable) =
                spec.env.get_mut("SLURM_JOB_NAME").filter(|it| **it == spec.name)
            {
                variable.clone_from(name);
            }
            spec.name.clone_from(name);
        }
        if let Some(comment) = &self.comment {
            let annotations = &mut spec.batch_mut().annotations;
            annotations.remove("comment");
            annotations.extend((!comment.is_empty()).then(|| ("comment".into(), comment.clone())));
            spec.batch.take_if(|batch| is_default(&**batch));
        }
    }
}

impl ResourceUpdate {
    fn apply_to(&self, spec: &mut JobSpec) -> Check {
        spec.layout = self.layout.unwrap_or(spec.layout);
        let count = self.gpu_count(spec)?;
        let request = &mut spec.request;
        request.cpus = self.cpus.unwrap_or(request.cpus);
        request.memory = self.memory.unwrap_or(request.memory);
        let gpus = &mut request.gpus;
        if count == Some(0) {
            (*gpus, spec.retry.vram_percent) = (GpuRequest::default(), None);
        }
        replace(&mut gpus.model, &self.gpu_model);
        replace(&mut gpus.memory, &self.gpu_memory);
        gpus.sharing = self.gpu_sharing.unwrap_or(gpus.sharing);
        gpus.min_compute_capability = self.min_compute_capability.or(gpus.min_compute_capability);
        // As in a submission, a GPU requirement without a count implies one GPU.
        let has_requirement =
            gpus.model.is_some() || gpus.memory.is_some() || gpus.min_compute_capability.is_some();
        gpus.count = count.unwrap_or(gpus.count.max(has_requirement.into()));
        Ok(())
    }

    /// Returns the new number of GPUs per node, if the update gives one.
    fn gpu_count(&self, spec: &JobSpec) -> Result<Option<u32>, SpecError> {
        let nodes = spec.nodes().max(1);
        let message = match (self.gpus_per_node, self.gpus) {
            (Some(_), _) if spec.layout == Layout::Anywhere => String::from(
                "with `--nodes any`, set the total number of GPUs instead of the number of GPUs per node",
            ),
            (Some(each), Some(total)) if each.checked_mul(nodes) != Some(total) => {
                format!(
                    "the GPUs per node ({each}) times the number of nodes ({nodes}) must equal the total number of GPUs ({total})"
                )
            }
            (None, Some(total)) if total % nodes != 0 => {
                format!(
                    "{total} GPUs cannot be split evenly over {nodes} nodes; set the GPUs per node"
                )
            }
            (each, total) => return Ok(each.or(total.map(|total| total / nodes))),
        };
        Err(SpecError { field: "gpus", message })
    }
}

/// Sets what a submission with `--resumable` sets.
fn make_resumable(spec: &mut JobSpec) -> Check {
    if !spec.has_files() {
        return invalid(
            "resumable",
            "the job has no upload, so DRIGS did not make its directory; submit it again with --resumable, and --project or --files",
        );
    }
    let remote = spec.remote_mut();
    remote.resumable = true;
    let was_synced = std::mem::replace(&mut remote.checkpoint_sync, true);
    let checkpoint = spec.checkpoint.get_or_insert_default();
    if was_synced {
        checkpoint.dir.get_or_insert_with(|| String::from("checkpoints"));
    }
    Ok(())
}

/// Applies one field of a job update to an optional job setting. If the update has no value, the setting is kept. If the value is
/// the type's default, such as zero, the setting is cleared. Any other value replaces it.
fn replace<T: Clone + Default + PartialEq>(setting: &mut Option<T>, new: &Option<T>) {
    if let Some(new) = new {
        *setting = (!is_default(new)).then(|| new.clone());
    }
}

/// Adjusts a distributed job's world size to its new GPU count, if the job had one rank per GPU before the update.
fn update_world_size(old: &JobSpec, new: &mut JobSpec) {
    let one_per_gpu = |spec: &JobSpec| spec.request.gpus.count.max(1).saturating_mul(spec.nodes());
    let ranks = one_per_gpu(new);
    if let Some(distribution) = &mut new.distribution
        && distribution.world_size == one_per_gpu(old)
    {
        distribution.world_size = ranks;
    }
}

/// Updates the `SLURM_*` variables that an `#SBATCH` script got at its submission. Values that the user chose are kept.
fn update_slurm_variables(old: &JobSpec, new: &mut JobSpec) {
    if !old.env.contains_key("SLURM_JOB_PARTITION") {
        return;
    }
    // A job with steps derives its other variables from its allocation when it starts.
    if new.batch().steps.is_some() {
        for (name, value) in new.slurm_variables() {
            let is_stored = matches!(name, "SLURM_JOB_PARTITION" | "SLURM_MEM_PER_NODE");
            if is_stored && new.env.contains_key(name) {
                new.env.insert(name.to_owned(), value);
            }
        }
        return;
    }
    for (name, value) in old.slurm_variables() {
        if new.env.get(name) == Some(&value) {
            new.env.remove(name);
        }
    }
    for (name, value) in new.slurm_variables() {
        new.env.entry(name.to_owned()).or_insert(value);
    }
}

impl JobSpec {
    /// Returns the Slurm variables that describe the job's queue and resources.
    pub fn slurm_variables(&self) -> Vec<(&'static str, String)> {
        let (request, nodes) = (&self.request, self.nodes());
        let cpus = (request.cpus.0 / 1000).max(1).to_string();
        let mut set = vec![
            ("SLURM_JOB_PARTITION", self.queue.to_string()),
            ("SLURM_CPUS_ON_NODE", cpus.clone()),
            ("SLURM_CPUS_PER_TASK", cpus),
        ];
        if request.memory.0 > 0 {
            set.push(("SLURM_MEM_PER_NODE", (request.memory.0 >> 20).to_string()));
        }
        if request.gpus.count > 0 {
            set.push(("SLURM_GPUS", request.gpus.count.saturating_mul(nodes).to_string()));
        }
        // With `nodes: any`, these values depend on the placement.
        if self.layout != Layout::Anywhere {
            set.push(("SLURM_GPUS_ON_NODE", request.gpus.count.to_string()));
            set.extend(
                ["SLURM_JOB_NUM_NODES", "SLURM_NNODES"].map(|name| (name, nodes.to_string())),
            );
        }
        set
    }
}

/// Lists the changed settings, such as `time limit 4h, resources`.
impl fmt::Display for JobUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = |is_changed: bool, name: &str| is_changed.then(|| name.to_owned());
        let changes = [
            self.priority.map(|priority| format!("priority {priority}")),
            self.time_limit.map(|limit| match limit {
                Millis(0) => String::from("no time limit"),
                limit => format!("time limit {limit}"),
            }),
            self.queue.as_ref().map(|queue| format!("queue {queue}")),
            when(!is_default(&self.resources), "resources"),
            when(self.dependencies.is_some(), "dependencies"),
            when(self.begin.is_some(), "begin time"),
            when(self.max_running.is_some(), "concurrency limit"),
            when(self.exclude.is_some(), "excluded workers"),
            self.name.as_ref().map(|name| format!("name {name}")),
            when(self.comment.is_some(), "comment"),
            when(!self.artifacts.is_empty(), "artifacts"),
            when(self.resumable, "resumable"),
        ];
        f.write_str(&changes.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}
