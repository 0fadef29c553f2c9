//! What the agent tells the shim about an attempt's setup and directories.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

use crate::system::account::Account;
use drigs_core::model::{
    CudaVersion, Dataset, Environment, GitState, Gpu, Millis, Pull, is_default,
};

/// The subdirectory of an attempt's directory that holds its environment. It is deleted when the attempt is archived.
pub const ENV_DIR: &str = "env";
/// The directory beside [`ENV_DIR`] with the job's changes to it; see `shim::setup::overlay`.
pub const CHANGES_DIR: &str = "env-changes";
/// An empty file in an attempt's directory, which the shim creates when the setup has ended.
pub const SETUP_DONE: &str = "setup-done";
/// The file in an attempt's directory that the building process locks. A lock inside the environment would not hold across its overlay.
/// That process also writes its record there (`given::setup`). Unlike [`SETUP_DONE`], that precedes the command.
pub const SETUP_LOCK: &str = "setup.lock";
/// Time after which a job that is still in its setup is stopped, because no time limit applies there.
pub const MAX_SETUP_TIME: Millis = Millis::from_hours(6);

/// The places outside its working directory to which a job can write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDirs {
    /// The job's account, also if it runs in a container.
    pub account: Option<Account>,
    pub results_file: PathBuf,
    /// The cache of the job's user.
    pub cache: Option<Entry>,
    /// The start of the paths of the user's `data::compile_caches`, and the variables that point there. The shim replaces it by its slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compiled: Option<(Entry, BTreeMap<String, String>)>,
    /// The host paths that the user wants mounted in the container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub logs: LogSettings,
}

/// What the shim needs to find the logs with a task's results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogSettings {
    /// The pattern of `--results`, with the task's sweep values.
    pub named: Option<String>,
    /// The expressions of `--results-pattern`.
    pub patterns: Vec<String>,
    /// Whether an earlier attempt may have left logs.
    pub continues: bool,
    /// Whether the attempt gets the checkpoints or files of an earlier one.
    pub resumes: bool,
    /// Whether DRIGS has made the checkpoint directory for this task.
    pub owns_checkpoint_dir: bool,
    /// The host path of a container's working directory.
    pub working_dir: Option<PathBuf>,
}

/// The work to do before a job's command starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    pub datasets: Vec<LocalDataset>,
    pub dir: PathBuf,
    pub environment: Option<Environment>,
    /// The paths of the package managers that the worker has, by name.
    pub programs: BTreeMap<String, PathBuf>,
    pub command: Option<String>,
    /// Set if the working directory gets a Git repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub git: Option<GitState>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cuda: Option<CudaTarget>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpu_models: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub variables: UserVariables,
    /// Whether the uploaded files have the times that they had at the submitter.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_file_times: bool,
    /// The CUDA version of the worker's driver, also for a job without GPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<CudaVersion>,
    /// Whether the command waits for the attempt's other nodes after the setup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_coordinated: bool,
    /// The image to pull before that wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_image: Option<(String, Pull)>,
}

/// The names of the variables that come from the job's user, and not from DRIGS or the worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserVariables {
    /// Those of `-e`.
    pub named: BTreeSet<String>,
    /// The exported ones that builds get.
    pub exported: BTreeSet<String>,
    /// The exported ones that builds do not get, each with the worker's value that it has replaced.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub hidden: BTreeMap<String, Option<String>>,
    pub secrets: BTreeSet<String>,
    pub sweep: BTreeSet<String>,
}

/// What the CUDA packages of an environment must be able to use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CudaTarget {
    pub gpus: Vec<Gpu>,
    pub driver: Option<CudaVersion>,
    pub min_cuda: Option<CudaVersion>,
}

/// A dataset of an attempt on this worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalDataset {
    pub(crate) dataset: Dataset,
    pub(crate) path: PathBuf,
    /// `None` for a directory that the worker already has.
    pub entry: Option<Entry>,
    /// Whether the account of the dataset's owner was looked up, and so its command may run.
    pub(crate) may_fill: bool,
    pub(crate) owner: Option<Account>,
    /// The agent's variables for the dataset's command. The shim's own environment is empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) env: BTreeMap<String, String>,
}

/// A directory that is kept between jobs; see `data::cache`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Entry(pub(crate) PathBuf);
