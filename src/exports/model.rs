//! The data types that all other modules share.

pub use drigs_core::model::{
    Account, AllocatedNode, Array, Assignment, AssignmentStamp, Assignments, Attempt, AttemptId,
    AttemptReport, AttemptUsage, Backend, Batch, BlobChange, BlobCommit, BlobHash, BlobKey,
    BlobKind, BlobRef, Blocker, Blockers, Bytes, Capabilities, Checkpoint, ClusterEvent,
    ComputeCapability, Condition, Connection, Constraints, Container, DEFAULT_FAILOVER,
    DeliveryResults, DeliveryStatus, Dependencies, Dependency, DependencyKind, Destination,
    DestinationSettings, Distribution, Downloads, EncryptedUrl, EndReason, Ending, Epoch,
    EventKind, Explanation, FailureSummary, Features, FenceReply, Files, FirstFailure, Gpu,
    GpuFaults, GpuGrant, GpuHealth, GpuRequest, GpuSet, GpuUsage, GpuUuid, Grant, HalfLife, Hold,
    HostPaths, HostStatus, IdempotencyKey, IdleGpuRule, IndexSet, Input, InputTree, Isolation, Job,
    JobId, JobSpec, JobSummary, JobUpdate, JobUsage, Launcher, Layout, Link, LostAfter,
    MAX_FAILOVER, MIN_FAILOVER, Master, Metrics, MetricsSummary, MilliCpus, Millis, MissingPaths,
    Mode, NodeRequirements, Note, Notice, Notification, NotificationEvent, Notified, Notify,
    NotifyChange, NotifyEvent, OutboxKey, ParseIdError, ParseIndexSetError, ParsePolicyError,
    ParseUnitError, Part, PartStatus, PastUsage, Phase, Placement, PlacementRule, Policy, Pull,
    Queue, QueueLimits, QueueName, QueueOrder, Recipient, Refusals, Remote, Removal, RenewalGrant,
    RenewalReport, Renewers, Request, Reservation, ResourceTime, ResourceUpdate, Retry, RetryCause,
    Role, RuleChange, Rules, RunLease, Sample, Secret, SecretChange, SecretId, Series, Service,
    Setting, Settings, ShareKey, Silence, Slice, SpecError, Standing, Standings, StartBasis,
    StateSet, StdioFiles, Steps, Stop, StopReason, Sweep, Tail, Task, TaskId, TaskState,
    TaskStatus, Timestamp, Token, TokenChange, TokenHash, TokenName, TreeRef, Usage, UsageBy,
    UsageTotal, UserName, UserRule, UtilizationPoint, VramGuard, WaitReason, WebhookFormat, Worker,
    WorkerId, WorkerName, check_address, check_queue, check_secret_name, check_token, check_user,
    counted, mail_domain, quarter_from, quarter_of, quarters, run_lease,
};

/// Cluster IDs, which record how often a cluster was recovered after losing its quorum.
pub mod lineage {
    pub use drigs_core::model::lineage::{
        Relation, first_term_after, generation, next_generation, relation,
    };

    deprecated_aliases! {
        drigs_core::model::lineage::Relation as Kinship,
        drigs_core::model::lineage::relation as kinship,
    }
}

/// Records the environment from which a job was submitted: working directory, umask, Python environment, script path and shell variables.
pub mod submit_context {
    pub use drigs_core::model::submit_context::{
        CONDA_PREFIX, Export, REDACTED, RESOLVED_AT_START, SCRIPT, STDIN_SCRIPT, SUBMIT_DIR, UMASK,
        VIRTUAL_ENV, Variables, capture, captured, display_command, explicit, master_port,
        override_warnings, redact, umask, variable_names,
    };

    /// Stores a submitted script inside a job's command line, and extracts it again.
    pub mod script {
        pub use drigs_core::model::submit_context::script::{ScriptCommand, normalize};
    }
}

/// Reads text that an editor or spreadsheet saved, whose encoding, line endings and number format can vary.
pub mod text {
    pub use drigs_core::model::text::{
        DecodeError, decode, has_thousands_separators, normalize, whole_number,
    };
}

/// The GPU interconnect topology of one machine, as reported by `nvidia-smi topo -m`.
pub mod topology {
    pub use drigs_core::model::topology::{Link, ParseTopologyError, Topology};
}

deprecated_aliases! {
    drigs_core::model::Reservation as Booking,
    drigs_core::model::Isolation as Confinement,
    drigs_core::model::ClusterEvent as Happening,
    drigs_core::model::Assignment as Order,
    drigs_core::model::AssignmentStamp as OrderStamp,
    drigs_core::model::Assignments as Orders,
    drigs_core::model::EventKind as What,
}
