//! Job settings for workers that share no file system or network with the user: data transfers, secrets, ports and services.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::{
    AttemptId, BlobKey, BlobRef, Capabilities, IndexSet, JobId, Millis, TreeRef, WorkerId,
    is_default,
};

/// A job's settings for the data and connections that controllers relay: file transfers, secrets, ports and its HTTP service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remote {
    /// Files that were uploaded to the blob store. The job runs in a copy of them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub files: Option<TreeRef>,
    /// Paths that are uploaded when an attempt ends, relative to its working directory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub artifacts: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub inputs: Vec<Input>,
    /// Whether checkpoints are uploaded, so that the job can resume on another worker.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checkpoint_sync: bool,
    /// Names of the owner's secrets that the job receives as environment variables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secrets: Vec<String>,
    /// TCP ports on which the job listens. A service uses the first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ports: Vec<u16>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub service: Option<Service>,
    /// Whether the job was started by `drigs shell`, which attaches a terminal to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub interactive: bool,
    /// Whether the job succeeds although a path in `artifacts` does not exist.
    #[serde(default, skip_serializing_if = "is_default")]
    pub optional_artifacts: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub resume: Option<Resume>,
    /// Whether the worker may delete the job's output files as it does those of a job that has stored its artifacts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub discard_output: bool,
    /// Whether the job's snapshots have all its output files instead of a checkpoint directory. It implies `checkpoint_sync`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub resumable: bool,
    /// Set if the job also gets the output files of the job that it [resumes](Self::resume).
    #[serde(default, skip_serializing_if = "is_default")]
    pub resume_output: Option<ResumeOutput>,
    /// The modification times of `files`. They are a tree of their own, so that a `touch` does not change the other.
    #[serde(default, skip_serializing_if = "is_default")]
    pub file_times: Option<TreeRef>,
    /// The log from which each task's results and curves are read. It can have wildcards and a sweep's placeholders.
    #[serde(default, skip_serializing_if = "is_default")]
    pub results: Option<String>,
    /// Whether the job may open the device files of the worker's other GPUs, as NVIDIA's video libraries do.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_device_filter: bool,
    /// The expressions of `--results-pattern`. They read the file `results` if that is set, and otherwise the task's output.
    #[serde(default, skip_serializing_if = "is_default")]
    pub results_patterns: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeOutput {
    /// The attempt to continue. If `None`, only one may have left output files.
    pub attempt: Option<u32>,
    /// Whether a file that the new upload and the old job have both changed is taken from the upload. Otherwise the job fails.
    pub prefers_upload: bool,
    /// Whether the job starts from the original's present snapshot, instead of waiting for its final files.
    #[serde(default, skip_serializing_if = "is_default")]
    pub from_snapshot: bool,
}

/// What the cluster knows about the output files that a job needs or has left.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutputState {
    /// Why the job cannot start until another job's output files are stored.
    pub awaited: Option<String>,
    /// The tasks of which an attempt has left output files without succeeding.
    pub left_by: IndexSet,
    /// Whether the job was given no snapshots at its submission, and gets the original's final state from the leader.
    #[serde(skip_serializing_if = "is_default")]
    pub awaits_end: bool,
    /// The jobs of which this job's inputs are the output files, although they may have artifacts.
    #[serde(skip_serializing_if = "is_default")]
    pub output_inputs: Vec<JobId>,
    /// Whether the job would [give its output files](crate::model::Job::gives_output), had an update not added artifacts.
    #[serde(skip_serializing_if = "is_default")]
    pub gave_output: bool,
    /// The tasks whose last attempt has left [newer files](crate::model::Ending::has_newer_files) than their snapshot on all its workers.
    #[serde(skip_serializing_if = "is_default")]
    pub newer_on_workers: IndexSet,
    /// A task whose newest snapshot did not fit, and the warning about that.
    #[serde(skip_serializing_if = "is_default")]
    pub unstored: Option<(u32, String)>,
    /// The attempt that has the awaited files, if the job was allowed to [start early](crate::model::BlobChange::StartEarly).
    #[serde(skip_serializing_if = "is_default")]
    pub local_source: Option<AttemptId>,
    /// The worker of that attempt, for as long as the job may start there.
    #[serde(skip_serializing_if = "is_default")]
    pub early_worker: Option<WorkerId>,
}

/// The job whose checkpoints a new job starts with. They are copied, so the two jobs are independent afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    pub job: JobId,
    /// The task that all new tasks continue. If `None`, each continues the task with its own index.
    pub task: Option<u32>,
}

/// Artifacts of another job that are downloaded before this job starts. Written as `JOB[.TASK][:PATH][=DIR]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    pub job: JobId,
    /// The array task whose artifacts are wanted. `None` selects all tasks.
    pub task: Option<u32>,
    /// The file or directory to download. `None` selects all artifacts.
    pub path: Option<String>,
    /// The destination directory, relative to the working directory. Defaults to `inputs/JOB`.
    pub dest: Option<String>,
}

/// An HTTP server in a job, which every controller exposes at a stable URL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: String,
    /// The HTTP path of the readiness check. Without one, a task is ready once its port accepts connections.
    pub ready_path: Option<String>,
    /// Whether all users of the cluster may call the service, instead of only its owner and admins.
    pub shared: bool,
    /// Whether anyone who reaches the worker may connect to the port of a service that is not shared.
    #[serde(default, skip_serializing_if = "is_default")]
    pub open_port: bool,
    /// Whether requests reach the job with the path prefix `/USER/NAME`, which the gateway otherwise removes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_prefix: bool,
    /// The name by which requests to the gateways' OpenAI-compatible URL select the service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub model: Option<String>,
    /// The time without requests after which the service releases its resources, until the next request.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sleep_after: Option<Millis>,
    /// How long a request to a service that sleeps waits for a ready task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wake_timeout: Option<Millis>,
    /// In an array that sleeps, the number of concurrent requests for each awake task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub requests_per_task: Option<u32>,
}

impl Service {
    /// A service name must be a valid DNS label (RFC 1123), which has at most this many characters.
    pub(crate) const MAX_NAME_LEN: usize = 63;
    /// Maximum number of a service's tasks that get requests.
    pub const MAX_TASKS: usize = 256;
    pub const DEFAULT_REQUESTS_PER_TASK: u32 = 4;
    pub const DEFAULT_WAKE_TIMEOUT: Millis = Millis::from_secs(5 * 60);
    /// Less than the time after which a gateway closes a silent connection.
    pub const MAX_WAKE_TIMEOUT: Millis = Millis::from_secs(14 * 60);

    /// Returns the service name of a model that was submitted without one.
    pub fn name_for_model(model: &str) -> String {
        let words = model.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
        let mut name = Vec::from_iter(words).join("-").to_ascii_lowercase();
        name.truncate(Service::MAX_NAME_LEN);
        String::from(if name.is_empty() { "model" } else { name.trim_end_matches('-') })
    }
}

/// The empty default, for jobs that use no file transfers, secrets, ports or service.
pub(crate) static EMPTY: Remote = Remote {
    files: None,
    artifacts: Vec::new(),
    inputs: Vec::new(),
    checkpoint_sync: false,
    secrets: Vec::new(),
    ports: Vec::new(),
    service: None,
    interactive: false,
    optional_artifacts: false,
    resume: None,
    discard_output: false,
    resumable: false,
    resume_output: None,
    file_times: None,
    results: None,
    no_device_filter: false,
    results_patterns: Vec::new(),
};

impl Remote {
    /// Returns the TCP port on which the job's HTTP server must listen, or `None` if the job is not a service. This is the first
    /// port that the job declares. If it declares none, a port is computed from the attempt's id, so that array tasks on the same
    /// worker get different ports.
    pub fn service_port(&self, AttemptId { task, number }: AttemptId) -> Option<u16> {
        // This range lies between the rendezvous ports of distributed jobs and the kernel's ephemeral ports.
        const FIRST: u16 = 29_600;
        const COUNT: u64 = 3_000;
        self.service.as_ref()?;
        let offset = task.job.0 % COUNT * 101 + u64::from(task.index) + u64::from(number) * 1_009;
        Some(self.ports.first().copied().unwrap_or(FIRST + (offset % COUNT) as u16))
    }

    pub fn keeps_prefix(&self) -> bool {
        self.service.as_ref().is_some_and(|service| service.keep_prefix)
    }

    /// Whether the job would start from the beginning on a worker without [`Capabilities::OUTPUT_FILES`].
    pub fn depends_on_output_files(&self) -> bool {
        self.resumable || (self.resume_output.is_some() && !self.checkpoint_sync)
    }

    pub(crate) fn required_capabilities(&self) -> Capabilities {
        let downloads = self.files.is_some() || !self.inputs.is_empty();
        let uploads = self.checkpoint_sync || !self.artifacts.is_empty();
        let listens = self.service.is_some() || !self.ports.is_empty();
        let when = |used, capability| if used { capability } else { Capabilities::NONE };
        when(downloads || uploads, Capabilities::BLOBS)
            | when(listens || self.interactive, Capabilities::STREAMS)
            | when(!self.secrets.is_empty(), Capabilities::SECRETS)
            | when(self.depends_on_output_files(), Capabilities::OUTPUT_FILES)
            | when(self.results.is_some(), Capabilities::RESULT_LOGS)
            // Older workers do not tell the job its prefix.
            | when(self.keeps_prefix(), Capabilities::EXACT_RESULTS)
    }
}

impl Input {
    /// Maximum number of artifact uploads that a job can take as input. Each task and node of a source job counts as one upload.
    pub const MAX_TREES: usize = 10_000;

    /// Returns the directory into which one of the source job's artifact uploads is downloaded, relative to the working directory.
    /// When the source is a whole job array, each task gets a subdirectory.
    pub fn directory(&self, key: &BlobKey, blob: &BlobRef) -> String {
        let base = self.base_directory();
        match blob.array && self.task.is_none() {
            true if base == "." => key.task.to_string(),
            true => format!("{base}/{}", key.task),
            false => base,
        }
    }

    /// Returns the directory that has the [directories](Self::directory) of all the input's tasks.
    pub fn base_directory(&self) -> String {
        self.dest.clone().unwrap_or_else(|| format!("inputs/{}", self.job))
    }
}

impl Resume {
    /// Maximum number of checkpoints that one submission copies. Each task and node has one.
    pub const MAX_CHECKPOINTS: usize = 10_000;
}

impl fmt::Display for Resume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.job)?;
        self.task.iter().try_for_each(|task| write!(f, ".{task}"))
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.job)?;
        self.task.iter().try_for_each(|task| write!(f, ".{task}"))?;
        self.path.iter().try_for_each(|path| write!(f, ":{path}"))?;
        match &self.dest {
            Some(dest) => write!(f, "={dest}"),
            // The parser splits at the last `=`, so a path such as `epoch=3.ckpt` needs one after it.
            None if self.path.as_ref().is_some_and(|path| path.contains('=')) => f.write_str("="),
            None => Ok(()),
        }
    }
}
