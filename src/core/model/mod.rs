//! The data types that all other modules share. No I/O.

#[macro_use]
mod values;

mod accounting;
mod attempts;
mod check;
mod cluster;
mod jobs;
mod machines;

pub use self::accounting::metrics::{
    AttemptUsage, JobUsage, Metrics, MetricsSummary, Sample, Series, UsageTotal,
};
pub use self::accounting::phases::PhaseTimes;
pub use self::accounting::share::{
    HalfLife, PastUsage, ResourceTime, ShareKey, Standing, Standings,
};
pub use self::accounting::usage::{Account, Usage, UsageBy, quarter_from, quarter_of, quarters};
pub use self::accounting::utilization::UtilizationPoint;
pub use self::attempts::allocation::{GpuGrant, Placement, Slice};
pub use self::attempts::assignment::{
    Assignment, AssignmentStamp, Assignments, AttemptReport, Master, Phase,
};
pub use self::attempts::attempt::{
    Attempt, EndReason, Ending, Part, PartStatus, StopReason, Tail, Task, TaskState, TaskStatus,
};
pub use self::attempts::explanation::{Explanation, StartBasis, WaitReason};
pub use self::attempts::failover::{
    Connection, DEFAULT_FAILOVER, FenceReply, MAX_FAILOVER, MIN_FAILOVER, Recipient, RenewalGrant,
    RenewalReport, Renewers, RunLease, Silence, run_lease,
};
pub use self::attempts::progress::{Barrier, CommonProgress, Progress};
pub use self::attempts::quick_failures::QuickFailures;
pub use self::attempts::refusal::{Findings, Refusals};
pub use self::attempts::results::Results;
pub use self::attempts::room::Room;
pub use self::attempts::stage::{AttemptStage, Deadline};
pub use self::attempts::state_set::StateSet;
pub use self::attempts::streaks::Streaks;
pub(crate) use self::attempts::streaks::{Pause, Run, Work};
pub use self::check::constraints::MAX_LISTED_WORKERS;
pub use self::check::notify::check_address;
pub use self::check::remote::check_secret_name;
pub use self::check::typos;
pub use self::check::{SpecError, check_queue, check_token, check_user};
pub use self::cluster::blob::{
    BlobChange, BlobCommit, BlobCopy, BlobHash, BlobKey, BlobKind, BlobRef, Downloads, GangCommit,
    InputTree, LateUpload, NodeTree, TreeRef,
};
pub use self::cluster::cluster_event::{ClusterEvent, EventKind, Note};
pub use self::cluster::dataset::{
    Dataset, DatasetChange, DatasetId, DatasetRecord, DatasetRef, DatasetSource, DatasetUse,
    NewDataset,
};
pub use self::cluster::idle_gpus::IdleGpuRule;
pub use self::cluster::lab::{
    Lab, LabChange, LabProgram, Lineage, MachineRecord,
    contest::{self, Contender},
    revocations,
};
pub use self::cluster::lineage;
pub use self::cluster::notify::{
    DeliveryStatus, Destination, DestinationSettings, EncryptedUrl, Notified, Notify, NotifyEvent,
    WebhookFormat, mail_domain,
};
pub use self::cluster::outbox::{
    DeliveryResults, FailureSummary, JobSummary, Notification, NotificationEvent, NotifyChange,
    OutboxKey,
};
pub use self::cluster::policy::{ParsePolicyError, PlacementRule, Policy, QueueOrder};
pub use self::cluster::problem::{Problem, ProblemKind};
pub use self::cluster::queue::{Queue, QueueLimits};
pub use self::cluster::removal::Removal;
pub use self::cluster::rules::{KnownUser, Reservation, RuleChange, Rules, UserRule};
pub use self::cluster::secret::{Secret, SecretChange, SecretId};
pub use self::cluster::settings::{Setting, Settings};
pub use self::cluster::token::{Grant, Role, Token, TokenChange, TokenHash};
pub use self::jobs::batch::{AllocatedNode, Batch, Features, NodeRequirements, StdioFiles, Steps};
pub use self::jobs::condition::{Blocker, Blockers, Condition, Constraints, DependencyKind};
pub use self::jobs::directory::{DirectoryId, DirectoryMatch, Storage};
pub use self::jobs::files::Files;
pub use self::jobs::host_paths::{HostPaths, MissingPaths};
pub use self::jobs::job::{FirstFailure, GpuFaults, Hold, Job};
pub use self::jobs::key::IdempotencyKey;
pub use self::jobs::packages::PackageList;
pub use self::jobs::project::{
    DependencyFormat, Environment, GitHistory, GitState, GitTag, LockTool, PackageManager, Project,
};
pub use self::jobs::readers::Readers;
pub use self::jobs::remote::{Input, OutputState, Remote, Resume, ResumeOutput, Service};
pub use self::jobs::sleep::Sleep;
pub use self::jobs::spec::ShortSpec;
pub use self::jobs::spec::{
    Array, Backend, Checkpoint, Container, Dependency, Distribution, GpuRequest, JobSpec, Launcher,
    Layout, LostAfter, Notice, Pull, Request, Retry, RetryCause, Stop,
};
pub use self::jobs::sweep::{Sweep, escape_glob};
pub use self::jobs::update::{Dependencies, JobUpdate, ResourceUpdate, ResultsSource};
pub use self::jobs::{exports, own_directory};
pub use self::jobs::{path_pattern, submit_context, tmp_disk};
pub use self::machines::capabilities::Capabilities;
pub use self::machines::cuda::{CudaCode, CudaVersion};
pub use self::machines::gpu::{ComputeCapability, Gpu, GpuHealth, GpuUsage, VramGuard};
pub use self::machines::gpu::{ForeignProgram, GpuRules};
pub use self::machines::gpu_set::GpuSet;
pub use self::machines::tenancy::Tenancy;
pub use self::machines::topology;
pub use self::machines::worker::{HostStatus, Isolation, Link, Mode, Worker};
pub use self::values::encoding::is_default;
pub use self::values::id::{
    AttemptId, Epoch, GpuUuid, JobId, ParseIdError, QueueName, TaskId, TokenName, UserName,
    WorkerId, WorkerName,
};
pub use self::values::index_set::{IndexSet, ParseIndexSetError};
pub use self::values::ordered::{Collect, Sort};
pub use self::values::text;
pub use self::values::unit::{Bytes, MilliCpus, Millis, ParseUnitError, Timestamp, counted};

#[cfg(test)]
mod tests;
