//! Messages between a worker and the leader, on a stream that the worker opens.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::api::LogRequest;
use drigs_core::model::{
    Assignments, AttemptId, AttemptReport, Bytes, Epoch, Gpu, GpuRules, GpuUsage, HostPaths,
    HostStatus, IndexSet, Isolation, LostAfter, Metrics, Millis, MissingPaths, Problem, Removal,
    RenewalReport, Results, Tenancy, UserName, WorkerId,
};
/// A worker's registration, as stored in the Raft log.
pub use drigs_core::state::RegisterWorker;

/// A message from a worker to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every message is a report, so a box would save no memory"
)]
pub enum WorkerMessage {
    /// The first message of a session.
    Hello(Box<Hello>),
    Report(Report),
    Paths(PathReport),
}

/// Asks a worker whether `user` can use the paths of a new job there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathQuery {
    pub id: u64,
    pub user: UserName,
    pub paths: HostPaths,
    /// The JSON of the submitter's [`DirectoryId`](drigs_core::model::DirectoryId).
    pub directory_id: Option<String>,
}

/// The answer to the [`PathQuery`] with this id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathReport {
    pub id: u64,
    /// `None` if the worker cannot tell, for example because it lacks the user's account.
    pub missing: Option<MissingPaths>,
    /// `None` if the query has no [`PathQuery::directory_id`].
    pub directory: Option<drigs_core::model::DirectoryMatch>,
    /// In the answer to a query without paths: whether the user's jobs would run under a person's account.
    pub has_account: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub registration: RegisterWorker,
    /// A random id that the worker process chooses at startup. It tells apart two processes that claim to be the same worker.
    pub incarnation: Uuid,
    /// The cluster that the worker has joined, if any.
    pub cluster_id: Option<String>,
    /// The worker joins no other cluster than `cluster_id`, because its machine agent chooses among the lab's lineages.
    pub is_pinned: bool,
    /// The results of attempts that ended before this worker restarted, and that the leader has not yet received. The leader must
    /// record them before it registers the restarted worker, because after that it would reject them as outdated.
    ///
    /// Also the attempts that have ended by themselves since. If one was given up, the leader must learn of its result before it
    /// places the task on this worker again.
    pub owed: Vec<AttemptReport>,
    /// Milliseconds since the Unix epoch by the worker's clock: used to convert reported end times, and to warn of a wrong clock.
    pub clock: u64,
    /// The part of the registered memory that jobs do not get under [protection](drigs_core::model::Settings::protection).
    pub reserved_memory: Bytes,
}

/// A worker's heartbeat, with the status of all its attempts. Sent at every change, and several times per lease period.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The report's sequence number in the session. The leader's reply repeats it.
    pub number: u64,
    pub attempts: Vec<AttemptReport>,
    /// All of the worker's GPUs, or `None` if they have not changed since the worker registered at the start of this session.
    pub gpus: Option<Vec<Gpu>>,
    /// Whether every attempt that runs on the worker was assigned by the current leader. After a restore from a backup, the leader
    /// waits until this is true, because the worker may still be running attempts that the backup does not know about.
    pub settled: bool,
    /// The reason why the worker is unhealthy and cannot start jobs, such as a full disk.
    pub unwell: Option<String>,
    /// Whether the worker's machine is about to shut down, so that its jobs must move elsewhere.
    pub leaving: bool,
    /// Live telemetry of each GPU for which the driver provides it.
    pub usage: Vec<GpuUsage>,
    /// The GPU driver's error, if any. When it is set, the worker's list of GPUs may be incomplete.
    pub gpu_trouble: Option<String>,
    pub confinement: Option<Isolation>,
    /// The data that the leader needs to decide which controllers may renew this worker's [run lease](drigs_core::model::RunLease):
    /// the machine's boot id, and which version of that list of controllers the worker has saved. `None` if the worker is too old
    /// to support run leases.
    pub renewal: Option<RenewalReport>,
    /// The running attempts that have a process which the worker cannot pause. The leader removes their run leases.
    pub unpausable: Vec<AttemptId>,
    /// For each job, the first attempt that does not run as submitted, and how it differs.
    pub warnings: Vec<(AttemptId, String)>,
    /// Resource usage metrics of running attempts. An attempt is included only when its next update is due.
    pub metrics: BTreeMap<AttemptId, Metrics>,
    /// `None` if the worker is too old to report it.
    pub host: Option<HostStatus>,
    /// At most one of each kind.
    pub problems: Vec<Problem>,
    /// The attempts whose results wait for room in the store.
    pub without_room: Vec<AttemptId>,
    /// The attempts that only upload, and whose resources other jobs may have, each with the time since its exit.
    pub releasable: Vec<(AttemptId, Millis)>,
    /// What attempts are doing before and after their command, worded to follow "is".
    pub activities: Vec<(AttemptId, String)>,
    /// The directory names of the datasets whose download will still take long.
    pub slow_datasets: Vec<String>,
    /// While there are slow datasets: the directory names of the complete ones.
    pub complete_datasets: Vec<String>,
    /// The running attempts that are still in their setup.
    pub in_setup: Vec<AttemptId>,
    /// The finished attempts that had filled the disk, and whose newest output files the worker has recently deleted. Each is listed
    /// in many reports.
    pub deleted: Vec<AttemptId>,
    /// Like `deleted`, for files that have reached the age limit.
    pub expired: Vec<AttemptId>,
    /// The part of the offered memory that processes outside DRIGS hold.
    pub outside_memory: Bytes,
    /// The memory that attempts hold beyond their requests.
    pub excess_memory: Vec<(AttemptId, Bytes)>,
    /// The results of running attempts that have changed since the session's last report.
    pub results: Vec<(AttemptId, Results)>,
    /// The running coordinated attempts whose setup has ended.
    pub progress: Vec<(AttemptId, drigs_core::model::Progress)>,
    /// This worker's part of [`View::full_for`](drigs_core::scheduler::View::full_for).
    pub full_for: Vec<(UserName, String)>,
}

/// A message from a controller to a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControllerMessage {
    /// Tells the worker that its session is accepted, and lists the controllers. Sent again whenever its contents change.
    Welcome(Welcome),
    /// This controller is not the leader. Gives the leader's address, or `None` if there is no leader.
    Redirect { leader: Option<String> },
    /// Rejects the worker with a one-line reason. `retry` is set if a later try may succeed.
    Refused { reason: String, retry: bool },
    /// Tells the worker all the attempts that it should run. Also acknowledges the worker's status reports, up to the one with the
    /// sequence number `answers`.
    Orders { answers: u64, orders: Assignments },
    /// Asks the worker for a task's output. The worker sends it to the controller on a separate stream, labelled with the id
    /// `stream`.
    OpenLog { stream: u64, request: LogRequest },
    /// Lists all jobs whose directories the worker must delete, by id. Replaces the previous list of the session.
    DeletedJobs(IndexSet),
    /// Asks the worker for a [`PathReport`].
    CheckPaths(PathQuery),
    /// Asks the worker to end an attempt for a [handover](drigs_core::scheduler::handover), unless its download has ended.
    HandOver(AttemptId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    pub worker: WorkerId,
    pub epoch: Epoch,
    pub cluster_id: String,
    pub term: u64,
    /// The addresses of all controllers, so that a worker can fail over even if `--join` named only one.
    pub controllers: Vec<String>,
    pub lease: Millis,
    /// How long jobs keep running after the worker loses contact with the leader, unless a job sets its own `lost_after`.
    pub lost_after: LostAfter,
    /// See [`Settings::protection`](drigs_core::model::Settings::protection).
    #[serde(default)]
    pub protection: bool,
    #[serde(default)]
    pub removed_users: BTreeMap<UserName, Removal>,
    #[serde(default)]
    pub gpus: GpuRules,
    /// See [`Gpu::MAINTENANCE`].
    #[serde(default)]
    pub maintenance: bool,
    /// See [`Settings::retention`](drigs_core::model::Settings::retention). Older controllers do not send it.
    #[serde(default)]
    pub retention: Option<Millis>,
    /// Whose jobs the controllers give the worker.
    #[serde(default)]
    pub tenancy: Tenancy,
}
