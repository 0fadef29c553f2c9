//! Job settings for batch scripts: steps, output files, requirements on whole nodes, and annotations.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::{Bytes, Capabilities, MilliCpus, WorkerId, WorkerName, is_default, tmp_disk};

/// The settings with which a job behaves like a batch script on an HPC cluster. Each setting works without the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// If set, the job's command runs only on the first node, and starts steps to use the other nodes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub steps: Option<Steps>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub stdio: StdioFiles,
    #[serde(default, skip_serializing_if = "is_default")]
    pub nodes: NodeRequirements,
    /// Whether a task fails, instead of running again, when its worker is lost or the task is preempted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_requeue: bool,
    /// Whether a job array reserves one job id for each of its tasks, so that a plain number identifies a task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub numbered_tasks: bool,
    /// Key-value pairs that are stored and shown with the job, such as an account or a comment. The scheduler ignores them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
    /// Whether the access token of a job with steps becomes read-only while the job's owner has no valid token. The controller sets
    /// this field for a job that was submitted with its owner's token, and ignores the client's value.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_owner_token: bool,
}

/// The settings of a job that runs steps. A step is a group of processes that the job starts on its own nodes. The job's command
/// gets the list of its nodes and an access token, and the job ends on all nodes when the command ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Steps {
    /// If not empty, the worker starts its own program with these arguments, followed by the job's command. That program prepares
    /// the environment and runs the command.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wrapper: Vec<String>,
    /// Whether the checkpoint signal goes to the job's running steps. If not, only the job's command gets the signal.
    #[serde(default, skip_serializing_if = "is_default")]
    pub signal_steps: bool,
}

/// Files on the worker for a job's standard streams. The output is also kept for `drigs logs`.
///
/// Paths are relative to the working directory. `{job}`, `{task}` (the array index), `{number}` (the task's own job id), `{node}`
/// (the node's index) and `{worker}` are replaced, `{job:6}` pads with zeros to six digits, and `{{` and `}}` are literal braces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StdioFiles {
    #[serde(default, skip_serializing_if = "is_default")]
    pub stdin: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub stdout: Option<String>,
    /// The file for standard error. Defaults to the file for standard output.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stderr: Option<String>,
    /// Whether existing output files are appended to, instead of truncated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub append: bool,
    /// Whether an output file that cannot be opened causes only a warning in the job's log, instead of failing the job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub optional: bool,
}

/// Which workers a job needs, and whether the job takes each worker whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeRequirements {
    /// Whether the job is allocated all CPUs of each of its workers, so that no other job runs there. The job then also gets all
    /// GPUs of those workers that match its request, unless its user or queue has a GPU quota.
    #[serde(default, skip_serializing_if = "is_default")]
    pub exclusive: bool,
    /// Whether the job is allocated all memory of each of its workers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub all_memory: bool,
    /// Workers that must all be among the job's nodes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub required: BTreeSet<WorkerName>,
    /// The worker features that the job requires, as a list of alternatives. Each of the job's workers must have all features of at
    /// least one alternative. An empty list requires nothing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub features: Vec<Features>,
}

/// Features that a worker must all have. A worker has the feature `x` if `x` is the key or the value of one of its labels, or a
/// whole label written as `key=value`. It has `tmp-disk>=SIZE` if its label `tmp-disk` is at least that size.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Features {
    pub all: BTreeSet<String>,
}

/// One node of a running job, and the resources that the job has there. A job that starts [steps](crate::model::Steps) gets the
/// ordered list of its nodes as a JSON array in `DRIGS_NODE_LIST`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocatedNode {
    pub worker: WorkerId,
    pub name: WorkerName,
    /// The network address at which the job's other nodes can reach this node.
    pub address: String,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: u32,
}

/// The empty default, for jobs that use no batch script settings such as steps or output files.
pub(crate) static NO_BATCH: Batch = Batch {
    steps: None,
    stdio: StdioFiles { stdin: None, stdout: None, stderr: None, append: false, optional: false },
    nodes: NodeRequirements {
        exclusive: false,
        all_memory: false,
        required: BTreeSet::new(),
        features: Vec::new(),
    },
    no_requeue: false,
    numbered_tasks: false,
    annotations: BTreeMap::new(),
    needs_owner_token: false,
};

impl NodeRequirements {
    /// Whether a worker with these labels has the features that the job needs.
    pub fn has_features(&self, labels: &BTreeMap<String, String>) -> bool {
        let has = |feature: &String| match (tmp_disk::minimum(feature), feature.split_once('=')) {
            (Some(minimum), _) => tmp_disk::of_worker(labels) >= minimum,
            (None, Some((key, value))) => labels.get(key).is_some_and(|actual| actual == value),
            (None, None) => labels.iter().any(|(key, value)| key == feature || value == feature),
        };
        self.features.is_empty() || self.features.iter().any(|set| set.all.iter().all(has))
    }

    /// Requires a temporary disk of at least this size, in addition to the other features.
    pub fn require_tmp_disk(&mut self, minimum: Bytes) {
        if self.features.is_empty() {
            self.features.push(Features::default());
        }
        for set in &mut self.features {
            set.all.insert(tmp_disk::feature(minimum));
        }
    }

    /// Returns the temporary disk space that the job requires on each worker (Slurm's `--tmp`), or 0 if it requires none.
    pub fn tmp_disk(&self) -> Bytes {
        let of_set = |set: &Features| set.all.iter().filter_map(|it| tmp_disk::minimum(it)).max();
        self.features.iter().map(of_set).min().flatten().unwrap_or_default()
    }

    /// Formats the alternative sets of features, as in `a100&nvlink|h100`, without the size of the temporary disk.
    pub fn features_text(&self) -> String {
        let size = Some(self.tmp_disk());
        let text = |set: &Features| {
            let named = set.all.iter().filter(|it| tmp_disk::minimum(it) != size);
            Vec::from_iter(named.map(String::as_str)).join("&")
        };
        Vec::from_iter(self.features.iter().map(text)).join("|")
    }
}

impl Batch {
    pub(crate) fn required_capabilities(&self) -> Capabilities {
        match self.steps.is_some() || !is_default(&self.stdio) {
            true => Capabilities::BATCH,
            false => Capabilities::NONE,
        }
    }
}
