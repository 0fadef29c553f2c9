//! A workload trace: the machines of a cluster and the jobs submitted to it.

use std::{collections::BTreeMap, str::FromStr};

use crate::model::{
    Bytes, ComputeCapability, JobSpec, Layout, MilliCpus, Millis, QueueName, Sort as _, Timestamp,
    UserName,
};

/// A cluster's machines and submitted jobs. The two may come from separate files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    pub machines: Vec<Machine>,
    /// The jobs, sorted by submission time after [`Trace::prepare`].
    pub jobs: Vec<Job>,
    /// The fair-share weights of users. Unlisted users have the weight 1.
    pub user_weights: BTreeMap<UserName, u32>,
    /// The fair-share weights of queues. Unlisted queues have the weight 1.
    pub queue_weights: BTreeMap<QueueName, u32>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    pub name: String,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    /// The machine's GPUs, one entry each.
    pub gpus: Vec<Model>,
    pub labels: BTreeMap<String, String>,
}

/// The model and VRAM of a GPU in a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Model {
    pub name: String,
    pub memory: Bytes,
    pub compute_capability: Option<ComputeCapability>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    pub submitted_at: Timestamp,
    pub user: UserName,
    /// The run time of each of the job's tasks. If the job has more tasks than this list has entries, the list is reused from its
    /// start. Empty if the trace has no run times.
    pub run_times: Vec<Millis>,
    pub spec: JobSpec,
    /// Whether the job is split over several nodes if it exceeds one machine. Set for formats that give only GPU or CPU totals.
    pub divides: bool,
}

/// An invalid cluster description.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid cluster `{0}`; expected MACHINESxGPUSxMODEL, such as 8x8xV100, with at most 100000 machines of 128 GPUs"
)]
pub struct ParseClusterError(String);

/// CPU count assumed for a machine that is described only by its GPUs. So large that CPUs never limit placement.
const PLENTY_OF_CPUS: MilliCpus = MilliCpus::from_cores(1 << 20);
const PLENTY_OF_MEMORY: Bytes = Bytes::from_gib(1 << 13);

impl Trace {
    /// Parses a cluster description such as `8x4xV100`: eight machines with four V100s each, and ample CPUs and memory.
    ///
    /// # Errors
    /// The text is malformed, or a count is out of range.
    pub fn cluster(text: &str) -> Result<Vec<Machine>, ParseClusterError> {
        let error = || ParseClusterError(text.to_owned());
        let mut parts = text.splitn(3, 'x');
        let mut next = || parts.next().filter(|part| !part.is_empty()).ok_or_else(error);
        let count = u32::from_str(next()?).map_err(|_| error())?;
        let gpus = u32::from_str(next()?).map_err(|_| error())?;
        let name = next()?;
        if count == 0 || count > 100_000 || gpus > 128 {
            return Err(error());
        }
        let memory = Bytes::from_gib(80);
        let gpu = Model { name: name.to_owned(), memory, compute_capability: None };
        let machine = |number| Machine {
            name: format!("m{number}"),
            cpus: PLENTY_OF_CPUS,
            memory: PLENTY_OF_MEMORY,
            gpus: vec![gpu.clone(); gpus as usize],
            labels: BTreeMap::new(),
        };
        Ok((1..=count).map(machine).collect())
    }

    /// Prepares the trace for replay: sorts the jobs, labels the machines by GPU model, and splits oversized jobs over several
    /// nodes. Call this after setting the machines. A `load` of 2 makes jobs arrive twice as fast.
    pub fn prepare(&mut self, load: Option<f64>) {
        self.sort();
        self.label_models();
        self.divide();
        if let Some(load) = load {
            self.scale_load(load);
        }
    }

    /// Sorts the jobs by submission time, keeping the order of simultaneous jobs.
    pub(super) fn sort(&mut self) {
        self.jobs.order_by_key(|job| job.submitted_at);
    }

    /// Multiplies the job arrival rate by `load`.
    fn scale_load(&mut self, load: f64) {
        let Some(first) = self.jobs.iter().map(|job| job.submitted_at).min() else { return };
        for job in &mut self.jobs {
            let after = job.submitted_at.since(first).0 as f64 / load;
            job.submitted_at = first + Millis(after.round() as u64);
        }
    }

    /// Splits jobs that exceed the largest machine evenly over several nodes.
    fn divide(&mut self) {
        let gpus = self.machines.iter().map(|it| it.gpus.len() as u64).max().unwrap_or(0);
        let cpus = self.machines.iter().map(|it| it.cpus.0).max().unwrap_or(0);
        for job in self.jobs.iter_mut().filter(|job| job.divides) {
            let request = &mut job.spec.request;
            let by_gpus = u64::from(request.gpus.count).div_ceil(gpus.max(1));
            let nodes = by_gpus.max(request.cpus.0.div_ceil(cpus.max(1))).max(1);
            if nodes == 1 || (request.gpus.count > 0 && gpus == 0) {
                continue;
            }
            request.gpus.count = u64::from(request.gpus.count).div_ceil(nodes) as u32;
            // Round up to whole cores.
            request.cpus = MilliCpus(request.cpus.0.div_ceil(nodes * 1000) * 1000);
            job.spec.layout = Layout::Nodes(nodes as u32);
        }
    }

    pub fn gpus(&self) -> u64 {
        self.machines.iter().map(|machine| machine.gpus.len() as u64).sum()
    }

    /// Returns the cluster's total capacity in thousandths of a GPU, or of a CPU if it has no GPUs.
    pub fn capacity(&self) -> u64 {
        match self.gpus() {
            0 => self.machines.iter().map(|machine| machine.cpus.0).sum(),
            gpus => gpus * 1000,
        }
    }

    /// Returns the size of one task in GPUs, or in whole CPUs if the cluster has no GPUs.
    pub fn size(&self, job: &Job) -> u64 {
        match self.gpus() {
            0 => job.spec.request.cpus.0.div_ceil(1000) * u64::from(job.spec.nodes()),
            _ => job.gpus(),
        }
    }

    /// Whether every job in the trace has a run time.
    pub fn has_times(&self) -> bool {
        self.jobs.iter().all(|job| !job.run_times.is_empty())
    }
}

impl Job {
    pub fn run_time(&self, task: u32) -> Millis {
        let times = &self.run_times;
        times.get(task as usize % times.len().max(1)).copied().unwrap_or_default()
    }

    /// Returns the number of GPUs per task, across all nodes.
    pub fn gpus(&self) -> u64 {
        u64::from(self.spec.request.gpus.count) * u64::from(self.spec.nodes())
    }
}
