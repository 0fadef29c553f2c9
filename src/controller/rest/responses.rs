//! Response bodies for jobs, workers and GPUs. They include the fields of DRIGS 0.1, so they differ from the CLI's JSON.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use drigs_client::api::{
    EndingView, GpuView, JobDetail, JobView, TaskCountsView, TaskView, WorkerView, json::rfc3339,
};
use drigs_client::spec;
use drigs_core::model::Timestamp;

/// A job's status and resource request.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Job {
    /// The numeric job ID, as a string.
    pub job_id: String,
    pub name: String,
    pub user: String,
    pub queue: String,
    /// Job state: PENDING, QUEUED, SCHEDULED, RUNNING, RECOVERING, COMPLETED, FAILED or CANCELLED.
    pub status: String,
    /// Reason code of a waiting job, such as RESOURCES or HELD.
    pub reason: Option<String>,
    pub priority: u32,
    #[schema(format = DateTime)]
    pub submitted_at: String,
    #[schema(format = DateTime)]
    pub started_at: Option<String>,
    #[schema(format = DateTime)]
    pub completed_at: Option<String>,
    pub tasks: Counts,
    /// CPU cores per node.
    pub cpus: f64,
    /// Memory per node, in bytes.
    pub memory: u64,
    /// Total number of GPUs that the job requests across all nodes.
    pub gpus: u32,
    pub gpus_per_node: u32,
    pub nodes: u32,
    pub is_array: bool,
    /// Names of the workers running the job; truncated for a large array.
    pub workers: Vec<String>,
    /// Outcome of the job's first failed task.
    pub ended: Option<Ended>,
    /// Time limit in seconds.
    pub time_limit: Option<f64>,
    /// The job spec, as a job file that can be resubmitted.
    #[schema(value_type = Option<super::job_file::JobFile>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spec: Option<Value>,
    /// Resources allocated to the job's first running task.
    pub allocation: Option<Allocation>,
    /// Description of the job's failure.
    pub error_message: Option<String>,
    /// How the job ran differently than submitted, such as without its directory or Python environment. Absent if it did not.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
    /// The first 512 bytes of the command. Absent if the job is private.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The name of the directory from which the job was submitted. Absent if there is none, or the job is private.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The users whom the owner has granted read access; `*` is everyone. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub readers: Vec<String>,
}

/// A job with its dependencies and the start of its task list.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Details {
    #[serde(flatten)]
    pub job: Job,
    pub waits_for: Vec<String>,
    pub held_by: Option<String>,
    /// When the finished job's stored data is deleted, if the cluster keeps running until then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// The job's tasks, truncated for a large array. Started tasks are listed before waiting ones.
    pub task_list: Vec<Task>,
}

/// Number of tasks in each state.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct Counts {
    pub pending: u64,
    pub queued: u64,
    pub scheduled: u64,
    pub running: u64,
    pub recovering: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
}

#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Ended {
    /// Reason code of the outcome: EXIT, SIGNAL, TIMEOUT, …
    pub reason: String,
    pub exit_code: Option<i32>,
    pub signal: Option<i32>,
    pub message: Option<String>,
}

#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Allocation {
    /// Attempt ID, in the form `JOB.TASK.ATTEMPT`.
    pub allocation_id: String,
    pub job_id: String,
    /// The worker's name.
    pub worker_id: String,
    pub assigned_device_ids: Vec<String>,
    /// Pinned CPU cores. Always empty, because a job has a share of the CPUs, not cores of its own.
    pub assigned_cpu_cores: Vec<u32>,
    pub memory_bytes: u64,
    #[schema(format = DateTime)]
    pub allocated_at: String,
}

/// One task of a job.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Task {
    pub task_id: String,
    pub index: u32,
    pub status: String,
    pub attempt: u32,
    pub failures: u32,
    pub worker_names: Vec<String>,
    /// UUIDs of the allocated GPUs.
    pub gpus: Vec<String>,
    #[schema(format = DateTime)]
    pub placed_at: Option<String>,
    #[schema(format = DateTime)]
    pub started_at: Option<String>,
    #[schema(format = DateTime)]
    pub ended_at: Option<String>,
    pub stopping: bool,
    pub ended: Option<Ended>,
    /// The task's values of a sweep's parameters.
    pub parameters: std::collections::BTreeMap<String, String>,
    /// The values that the task last wrote to `$DRIGS_RESULTS_FILE`, as text.
    pub results: std::collections::BTreeMap<String, String>,
    /// Those of `results` that are finite numbers.
    #[schema(value_type = std::collections::BTreeMap<String, f64>)]
    pub numbers: drigs_client::api::results::Numbers,
    /// Why some or all results are missing, for example because they are private.
    pub results_error: Option<String>,
    /// What a running task is doing: `setup`, `command` or `upload`.
    pub stage: Option<String>,
    /// When the command of a running task with a time limit has ended at the latest, including its grace period.
    #[schema(format = DateTime)]
    pub latest_end: Option<String>,
}

/// A machine that runs jobs.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Worker {
    pub worker_id: String,
    pub name: String,
    pub hostname: String,
    pub ip_address: String,
    /// Worker health in the terms of DRIGS 0.1: HEALTHY, DEGRADED, UNAVAILABLE or OFFLINE.
    pub status: String,
    /// READY, UNHEALTHY (cannot start jobs), DRAINING, DRAINED or UNREACHABLE.
    pub condition: String,
    /// Reason why the worker is not READY.
    pub reason: Option<String>,
    pub version: String,
    pub total_cpus: u64,
    /// Allocated CPU cores.
    pub cpus_used: f64,
    pub total_memory_bytes: u64,
    /// Allocated memory, in bytes.
    pub memory_used: u64,
    pub gpus: u32,
    pub gpus_used: u32,
    /// Number of attempts running on the worker.
    pub running: u64,
    pub labels: BTreeMap<String, String>,
    pub ephemeral: bool,
    /// The only user whose jobs the worker takes, if it is personal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    #[schema(format = DateTime)]
    pub registered_at: String,
    #[schema(format = DateTime)]
    pub last_heartbeat: String,
    pub devices: Vec<Device>,
}

/// A program that uses a GPU outside DRIGS.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ForeignProgram {
    pub account: String,
    /// The program's name, without arguments. Its user can choose any text.
    pub program: String,
    /// Since when it uses the GPU, in RFC 3339 format.
    pub since: String,
}

/// A GPU.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Device {
    /// GPU name such as `gpu-0`, numbered in the worker's PCI bus order.
    pub device_id: String,
    /// Name of the worker that has the GPU.
    pub worker: String,
    pub uuid: String,
    /// Device type; always `GPU`.
    pub device_type: &'static str,
    pub vendor: &'static str,
    pub model_name: String,
    pub total_memory_bytes: u64,
    /// VRAM that is neither allocated to a job nor used by other processes.
    pub available_memory_bytes: u64,
    /// VRAM in use, as reported by the driver.
    pub used_memory_bytes: Option<u64>,
    /// VRAM used by processes that belong to no job.
    pub foreign_memory_bytes: Option<u64>,
    /// Up to three programs that belong to no job, with the largest first.
    pub foreign_programs: Vec<ForeignProgram>,
    /// GPU utilization in percent; 0 if the driver does not report it.
    pub utilization_pct: f64,
    pub temperature_celsius: Option<f64>,
    pub power_usage_watts: Option<f64>,
    pub compute_capability: Option<String>,
    /// GPU state: HEALTHY, QUARANTINED, or OFFLINE if it is withheld, waits for its driver, or its worker is unreachable.
    pub state: String,
    pub reason: Option<String>,
    /// IDs of the attempts that the GPU is allocated to.
    pub held_by: Vec<String>,
    /// Whether per-job VRAM limits are enforced on this GPU.
    pub vram_guard: Option<String>,
    /// GPU topology labels. Always empty; kept for DRIGS 0.1 clients.
    pub topology_tags: BTreeMap<String, String>,
}

/// Builds a job response from a job summary. The `spec` and `allocation` fields stay empty, because the summary lacks them.
impl From<JobView> for Job {
    fn from(view: JobView) -> Job {
        let reason = view.reason_code();
        let ended: Option<Ended> = view.ended.map(Ended::from);
        let error_message = ended.as_ref().map(Ended::describe);
        Job {
            job_id: view.job_id.to_string(),
            name: view.name,
            user: view.user.to_string(),
            queue: view.queue,
            status: view.status.to_string(),
            reason: reason.map(String::from),
            priority: view.priority,
            submitted_at: timestamp(view.submitted_at),
            started_at: view.started_at.map(timestamp),
            completed_at: view.completed_at.map(timestamp),
            tasks: view.tasks.into(),
            cpus: from_milli(view.cpus.0),
            memory: view.memory.0,
            gpus: view.gpus,
            gpus_per_node: view.gpus_per_node,
            nodes: view.nodes,
            is_array: view.is_array,
            workers: view.workers,
            ended,
            time_limit: view.time_limit_ms.map(from_milli),
            spec: None,
            allocation: None,
            error_message,
            warnings: view.warnings,
            command: view.command,
            project: view.project,
            readers: view.readers.iter().map(ToString::to_string).collect(),
        }
    }
}

impl Job {
    /// Builds a job response from a job summary, adding the spec and allocation from the job's details. The details may be older
    /// than the summary.
    pub fn with_detail(view: JobView, detail: &JobDetail, gpus: &[GpuView]) -> Job {
        let mut job = Job::from(view);
        job.spec = Some(spec::to_job_file(&detail.spec));
        let holding = detail.task_list.iter().find(|task| {
            !task.status.is_final() && !task.worker_names.is_empty() && task.placed_at.is_some()
        });
        job.allocation = holding.map(|task| allocation(task, detail, gpus));
        job
    }
}

fn allocation(task: &TaskView, detail: &JobDetail, gpus: &[GpuView]) -> Allocation {
    let name = |uuid: &String| {
        let known = gpus.iter().find(|gpu| gpu.uuid == *uuid);
        known.map_or_else(|| uuid.clone(), |gpu| gpu.device_id.clone())
    };
    Allocation {
        allocation_id: format!("{}.{}", task.task_id, task.attempt),
        job_id: detail.job.job_id.to_string(),
        worker_id: task.worker_names.first().cloned().unwrap_or_default(),
        assigned_device_ids: task.gpus.iter().map(name).collect(),
        assigned_cpu_cores: Vec::new(),
        memory_bytes: detail.job.memory.0,
        allocated_at: task.placed_at.map(timestamp).unwrap_or_default(),
    }
}

impl Details {
    pub fn new(detail: JobDetail, gpus: &[GpuView]) -> Details {
        Details {
            job: Job::with_detail(detail.job.clone(), &detail, gpus),
            waits_for: detail.waits_for.iter().map(ToString::to_string).collect(),
            held_by: detail.held_by.map(|user| user.to_string()),
            expires_at: detail.expires_at.map(timestamp),
            task_list: detail.task_list.into_iter().map(Task::from).collect(),
        }
    }
}

impl From<TaskCountsView> for Counts {
    fn from(counts: TaskCountsView) -> Counts {
        let TaskCountsView {
            pending,
            queued,
            scheduled,
            running,
            recovering,
            completed,
            failed,
            cancelled,
        } = counts;
        Counts { pending, queued, scheduled, running, recovering, completed, failed, cancelled }
    }
}

impl From<EndingView> for Ended {
    fn from(outcome: EndingView) -> Ended {
        let EndingView { reason, exit_code, signal, message } = outcome;
        Ended { reason, exit_code, signal, message }
    }
}

impl Ended {
    fn describe(&self) -> String {
        let summary = match (self.exit_code, self.signal) {
            (_, Some(signal)) => format!("{}, signal {signal}", self.reason),
            (Some(code), None) => format!("{}, exit code {code}", self.reason),
            (None, None) => self.reason.clone(),
        };
        match &self.message {
            Some(message) => format!("{summary}: {message}"),
            None => summary,
        }
    }
}

impl From<TaskView> for Task {
    fn from(task: TaskView) -> Task {
        let (numbers, results) = (task.numbers(), task.results.unwrap_or_default());
        Task {
            task_id: task.task_id,
            index: task.index,
            status: task.status.to_string(),
            attempt: task.attempt,
            failures: task.failures,
            worker_names: task.worker_names,
            gpus: task.gpus,
            placed_at: task.placed_at.map(timestamp),
            started_at: task.started_at.map(timestamp),
            ended_at: task.ended_at.map(timestamp),
            stopping: task.stopping,
            ended: task.ended.map(Ended::from),
            parameters: task.parameters,
            results: results.values,
            numbers,
            results_error: results.error,
            stage: task.stage,
            latest_end: task.latest_end.map(timestamp),
        }
    }
}

impl Worker {
    pub fn new(view: WorkerView, gpus: &[GpuView], now: Timestamp) -> Worker {
        let heartbeat_age = view.heard_ms_ago.unwrap_or_default();
        let devices = gpus.iter().filter(|gpu| gpu.worker == view.name).cloned();
        let devices = devices.map(Device::from).collect();
        let ip = view.address.rsplit_once(':').map_or(view.address.as_str(), |(ip, _)| ip);
        Worker {
            hostname: view.name.clone(),
            ip_address: ip.trim_matches(['[', ']']).to_owned(),
            status: health(&view.status).to_owned(),
            condition: view.status,
            worker_id: view.worker_id,
            name: view.name,
            reason: view.reason,
            version: view.version,
            // DRIGS 0.1 expects a whole number of cores, at least 1.
            total_cpus: (view.cpus.0 / 1000).max(1),
            cpus_used: from_milli(view.cpus_used.0),
            total_memory_bytes: view.memory.0,
            memory_used: view.memory_used.0,
            gpus: view.gpus,
            gpus_used: view.gpus_used,
            running: view.running,
            labels: view.labels,
            ephemeral: view.ephemeral,
            owner: view.owner,
            registered_at: timestamp(view.registered_at),
            last_heartbeat: timestamp(Timestamp(now.0.saturating_sub(heartbeat_age))),
            devices,
        }
    }
}

/// Maps a worker state to the health values of DRIGS 0.1.
fn health(state: &str) -> &'static str {
    match state {
        "READY" => "HEALTHY",
        "UNHEALTHY" | "DRAINING" => "DEGRADED",
        "DRAINED" => "UNAVAILABLE",
        _ => "OFFLINE",
    }
}

impl From<GpuView> for Device {
    fn from(gpu: GpuView) -> Device {
        let programs = gpu.foreign_programs.into_iter().map(|it| ForeignProgram {
            account: it.account,
            program: it.program,
            since: rfc3339(it.since.0),
        });
        Device {
            device_id: gpu.device_id,
            worker: gpu.worker,
            uuid: gpu.uuid,
            device_type: "GPU",
            vendor: "NVIDIA",
            model_name: gpu.model_name,
            total_memory_bytes: gpu.total_memory_bytes.0,
            available_memory_bytes: gpu.available_memory_bytes.0,
            used_memory_bytes: gpu.used_memory_bytes.map(|it| it.0),
            foreign_memory_bytes: gpu.foreign_memory_bytes.map(|it| it.0),
            foreign_programs: programs.collect(),
            utilization_pct: gpu.utilization_percent.map_or(0.0, f64::from),
            temperature_celsius: gpu.temperature_celsius.map(f64::from),
            power_usage_watts: gpu.power_watts.map(f64::from),
            compute_capability: gpu.compute_capability.map(|it| it.to_string()),
            state: gpu.state,
            reason: gpu.reason,
            held_by: gpu.held_by,
            vram_guard: gpu.vram_guard,
            topology_tags: BTreeMap::new(),
        }
    }
}

pub fn timestamp(at: Timestamp) -> String {
    rfc3339(at.0)
}

/// Converts millicores to cores, or milliseconds to seconds.
fn from_milli(thousandths: u64) -> f64 {
    thousandths as f64 / 1000.0
}

pub use drigs_client::wall_clock as now;
