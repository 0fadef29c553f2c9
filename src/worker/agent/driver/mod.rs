//! Builds the command line and environment with which a worker starts a job, either as a native process or in a container.

pub mod apptainer;
pub mod docker;
pub mod gang;
pub mod gpu_env;
pub mod native;
pub(crate) mod project;
pub(crate) mod threads;

use std::{collections::BTreeMap, path::Path};

use self::gang::Gang;
use crate::data::settings::{checkpoints::Checkpoints, steps::StepSetup};
use crate::system::account::Account;
use drigs_core::model::{AttemptId, Bytes, Epoch, Files, MilliCpus, Millis};

/// Describes what one worker runs for an attempt, whether natively or in a container: command, environment, resources and limits.
#[derive(Clone, Debug)]
pub struct Work {
    pub attempt: AttemptId,
    /// The worker's [epoch](drigs_core::model::Epoch) when the attempt was assigned.
    pub epoch: Epoch,
    pub worker: String,
    /// The job's submitter, if known.
    pub user: Option<String>,
    /// The Unix account that the job runs as; `None` for the worker's own user.
    pub account: Option<Account>,
    pub argv: Vec<String>,
    /// The user's environment variables. Variables set by DRIGS override them.
    pub env: BTreeMap<String, String>,
    /// The working directory. Defaults to the submitter's, or in a container to the image's.
    pub working_dir: Option<String>,
    /// Where the job's own directory is on the host, if it has one.
    pub host_dir: Option<String>,
    /// The mounts of that directory in a container, from host path to container path, outermost first.
    pub own_volumes: Vec<(String, String)>,
    /// The UUIDs of the job's GPUs, in device order.
    pub gpus: Vec<String>,
    /// The GPU indices to put in the job's `CUDA_VISIBLE_DEVICES`. If `None`, that variable lists the GPUs' UUIDs instead.
    pub gpu_indices: Option<Vec<u32>>,
    /// The N of each `/dev/nvidiaN` that a container gets.
    pub gpu_minors: Vec<u8>,
    /// The VRAM allocated to the job on each of its GPUs, if it shares them with other jobs.
    pub vram: Option<Bytes>,
    pub cpus: MilliCpus,
    /// The default number of threads of each process, if that is more than `cpus` gives it.
    pub threads: Option<u64>,
    pub memory: Bytes,
    pub limits: Limits,
    pub checkpoints: Option<Checkpoints>,
    /// The submitted files, which become the job's working directory.
    pub files: Option<Files>,
    /// This worker's node index, ranks and rendezvous settings, if the job is distributed.
    pub gang: Option<Gang>,
    /// The command prefix, environment variables and mounts that let the job start [steps](drigs_core::model::Steps), if it uses
    /// them.
    pub steps: Option<StepSetup>,
    /// The variables that name the job's results file and datasets.
    pub variables: BTreeMap<String, String>,
    /// The mounts of those in a container, from host path to container path.
    pub volumes: BTreeMap<String, String>,
    /// The host path of the user's cache.
    pub cache: Option<String>,
}

impl Work {
    /// Whether a container must share the machine's network, because ranks and steps reach each other at its address.
    pub(crate) fn needs_host_network(&self) -> bool {
        self.gang.is_some() || self.steps.is_some()
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub time: Option<Millis>,
    /// How long the job may keep running after the worker loses contact with the leader; `None` for no limit.
    pub lost_after: Option<Millis>,
    pub stop_signal: i32,
    /// Time between the stop signal and SIGKILL.
    pub grace: Millis,
    /// Time between the stop signal and SIGKILL when the job is stopped because the worker lost contact with the leader.
    pub lost_grace: Millis,
    /// Maximum size of the job's stored stdout and stderr.
    pub log: Bytes,
    /// The job is stopped if it prints nothing for this long.
    pub stall: Option<Millis>,
}

pub(super) fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
