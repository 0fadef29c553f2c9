//! The client API, independent of any transport: its calls, their types, and how results are presented.

pub use drigs_client::api::{
    ActRequest, Acted, Answer, Api, ApiError, BackupStream, BlobFilter, BlobPage, BlobView, Call,
    CallInfo, CallKind, ClusterView, Consistency, EndingView, ErrorKind, ErrorReason, EventCursor,
    EventFilter, EventPage, EventView, GpuView, Handler, JobAction, JobDetail, JobFilter, JobPage,
    JobView, LogChunk, LogRequest, LogStream, MAX_LONG_POLL, MAX_PAGE_SIZE, MemberAction,
    MemberView, Method, Position, Printed, QueueView, Reply, Routing, SecretOwner, SecretValue,
    SecretView, StatusView, StorageUsage, SubmitRequest, Submitted, TargetRef, TaskCountsView,
    TaskFilter, TaskPage, TaskView, TokenView, UpdateRequest, Updated, UsageFilter, UsageReport,
    UsageRow, UtilizationFilter, UtilizationReport, WaitAnswer, WorkerAction, WorkerView, new_key,
};

/// The interface of blob storage, which holds uploaded files, artifacts, checkpoints and logs as content-addressed chunks.
pub mod blob {
    pub use drigs_client::api::blob::{
        Blobs, ChunkStore, Commit, MAX_BATCH_BYTES, MAX_BATCH_CHUNKS, MAX_CHUNK_SIZE, Scope,
        StorageStatus, is_full, is_incomplete,
    };
}

/// The protocol between a client and a job's worker for `drigs exec`, `drigs shell` and steps.
pub mod exec {}

/// Formats API responses as JSON for the CLI and the REST API.
pub mod json {
    pub use drigs_client::api::json::{rfc3339, to_released_value, to_value};

    deprecated_aliases! {
        drigs_client::api::json::to_value as shown,
    }
}

/// The requests and responses of the calls that report the resource usage of jobs and their attempts.
pub mod metrics {
    pub use drigs_client::api::metrics::{
        JobUsageFilter, JobUsageReport, MAX_ATTEMPTS, MetricsFilter, MetricsReport,
    };
}

/// The types of the calls that manage notification destinations.
pub mod notify {
    pub use drigs_client::api::notify::{DestinationView, MAX_URL_LEN, printable_name};
}

/// The interface of `drigs cluster backup|restore|recover`, which work on files that no controller is using.
pub mod offline {
    pub use drigs_client::api::offline::{
        BackupView, ChunkSource, JobDataView, LostMember, Offline, RecoveredView, RestoreRequest,
        RestoredView, SurvivorView,
    };
}

/// Reads the outputs of all ranks or nodes of a task as one stream, for `drigs logs` and the HTTP API.
pub mod output {
    pub use drigs_client::api::output::{
        MAX_PARTS, Merger, Part, Piece, Redraws, all_parts, open, parts, pieces,
    };
}

/// The request and response of the call that lists many jobs at once, each with its settings and its tasks.
pub mod records {
    pub use drigs_client::api::records::{
        JobRecord, RecordFilter, RecordPage, TaskRecord, TaskStart,
    };
}

/// The typed numbers and the curves of a task's results.
pub mod results {
    pub use drigs_client::api::results::{Curve, CurveFilter, MAX_TASKS, Numbers, TaskCurves};
}

/// The types of the calls that manage secrets.
pub mod secret {
    pub use drigs_client::api::secret::{SecretOwner, SecretValue, SecretView, check_name};
}

/// Types for services: jobs that answer HTTP requests.
pub mod services {
    pub use drigs_client::api::services::{ServiceList, ServiceView};
}

/// Prefixes each line of job output with a timestamp.
pub mod stamps {
    pub use drigs_client::api::stamps::Stamps;
}

/// Byte streams between a client and a running attempt.
pub mod stream {
    pub use drigs_client::api::stream::{Duplex, StreamRequest, StreamTarget, api_error};
}
