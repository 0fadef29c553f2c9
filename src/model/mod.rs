//! The data types that all other modules share. No I/O.

#[macro_use]
mod encoding;

mod allocation;
mod assignment;
mod attempt;
mod batch;
mod blob;
mod capabilities;
mod check;
mod check_batch;
mod check_constraints;
mod check_notify;
mod check_remote;
mod cluster_event;
mod condition;
mod explanation;
mod failover;
mod files;
mod gpu;
mod gpu_set;
mod host_paths;
mod id;
mod idle_gpus;
mod index_set;
mod job;
mod key;
pub mod lineage;
mod metrics;
mod notify;
mod outbox;
pub(crate) mod path_pattern;
mod policy;
mod queue;
mod refusal;
mod remote;
mod rules;
mod secret;
mod settings;
mod share;
mod spec;
mod state_set;
pub mod submit_context;
mod sweep;
pub mod text;
pub(crate) mod tmp_disk;
mod token;
pub mod topology;
pub(crate) mod typos;
mod unit;
mod update;
mod usage;
mod utilization;
mod worker;

pub use self::allocation::{GpuGrant, Placement, Slice};
pub use self::assignment::{
    Assignment, AssignmentStamp, Assignments, AttemptReport, Master, Phase,
};
pub use self::attempt::{
    Attempt, EndReason, Ending, Part, PartStatus, StopReason, Tail, Task, TaskState, TaskStatus,
};
pub use self::batch::{AllocatedNode, Batch, Features, NodeRequirements, StdioFiles, Steps};
pub use self::blob::{
    BlobChange, BlobCommit, BlobHash, BlobKey, BlobKind, BlobRef, Downloads, InputTree, TreeRef,
};
pub use self::capabilities::Capabilities;
pub use self::check::{SpecError, check_queue, check_token, check_user};
pub(crate) use self::check_constraints::MAX_LISTED_WORKERS;
pub use self::check_notify::check_address;
pub use self::check_remote::check_secret_name;
pub use self::cluster_event::{ClusterEvent, EventKind, Note};
pub use self::condition::{Blocker, Blockers, Condition, Constraints, DependencyKind};
pub(crate) use self::encoding::is_default;
pub use self::explanation::{Explanation, StartBasis, WaitReason};
pub use self::failover::{
    Connection, DEFAULT_FAILOVER, FenceReply, MAX_FAILOVER, MIN_FAILOVER, Recipient, RenewalGrant,
    RenewalReport, Renewers, RunLease, Silence, run_lease,
};
pub use self::files::Files;
pub use self::gpu::{ComputeCapability, Gpu, GpuHealth, GpuUsage, VramGuard};
pub use self::gpu_set::GpuSet;
pub use self::host_paths::{HostPaths, MissingPaths};
pub use self::id::{
    AttemptId, Epoch, GpuUuid, JobId, ParseIdError, QueueName, TaskId, TokenName, UserName,
    WorkerId, WorkerName,
};
pub use self::idle_gpus::IdleGpuRule;
pub use self::index_set::{IndexSet, ParseIndexSetError};
pub use self::job::{FirstFailure, GpuFaults, Hold, Job};
pub use self::key::IdempotencyKey;
pub use self::metrics::{
    AttemptUsage, JobUsage, Metrics, MetricsSummary, Sample, Series, UsageTotal,
};
pub use self::notify::{
    DeliveryStatus, Destination, DestinationSettings, EncryptedUrl, Notified, Notify, NotifyEvent,
    WebhookFormat, mail_domain,
};
pub use self::outbox::{
    DeliveryResults, FailureSummary, JobSummary, Notification, NotificationEvent, NotifyChange,
    OutboxKey,
};
pub use self::policy::{ParsePolicyError, PlacementRule, Policy, QueueOrder};
pub use self::queue::{Queue, QueueLimits};
pub use self::refusal::Refusals;
pub use self::remote::{Input, Remote, Service};
pub use self::rules::{Reservation, RuleChange, Rules, UserRule};
pub use self::secret::{Secret, SecretChange, SecretId};
pub use self::settings::{Setting, Settings};
pub use self::share::{HalfLife, PastUsage, ResourceTime, ShareKey, Standing, Standings};
pub(crate) use self::spec::ShortSpec;
pub use self::spec::{
    Array, Backend, Checkpoint, Container, Dependency, Distribution, GpuRequest, JobSpec, Launcher,
    Layout, LostAfter, Notice, Pull, Request, Retry, RetryCause, Stop,
};
pub use self::state_set::StateSet;
pub use self::sweep::Sweep;
pub use self::token::{Grant, Role, Token, TokenChange, TokenHash};
pub use self::unit::{Bytes, MilliCpus, Millis, ParseUnitError, Timestamp, counted};
pub use self::update::{Dependencies, JobUpdate, ResourceUpdate};
pub use self::usage::{Account, Usage, UsageBy, quarter_from, quarter_of, quarters};
pub use self::utilization::UtilizationPoint;
pub use self::worker::{HostStatus, Isolation, Link, Mode, Worker};

#[cfg(test)]
mod tests;

deprecated_aliases! {
    Assignment as Order, AssignmentStamp as OrderStamp, Assignments as Orders,
    ClusterEvent as Happening, EventKind as What, Isolation as Confinement, Reservation as Booking
}
