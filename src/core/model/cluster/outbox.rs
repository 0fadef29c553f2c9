//! The outbox of undelivered notifications, and the commands that change it and its [destinations](crate::model::Destination).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{
    DestinationSettings, EncryptedUrl, EndReason, GpuUuid, JobId, Millis, Problem, QueueName,
    TaskState, Timestamp, UserName, WorkerName,
};

/// The position of a notification in the outbox, which is sorted by destination and then by age.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OutboxKey {
    pub destination: String,
    /// The notification's sequence number. All notifications of the cluster are numbered in one sequence.
    pub number: u64,
}

/// One message to one webhook or mail address. It is self-contained, because it can outlive the job or worker that it is about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    pub at: Timestamp,
    /// The recipient's mail address. `None` for a webhook.
    pub recipient: Option<String>,
    pub event: NotificationEvent,
}

/// The event that a notification reports. Webhooks receive these fields as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum NotificationEvent {
    JobStarted {
        job: JobSummary,
    },
    JobFinished {
        job: JobSummary,
        state: TaskState,
        /// Number of tasks that completed. `failed` and `cancelled` count the others.
        completed: u64,
        failed: u64,
        cancelled: u64,
        first_failure: Option<FailureSummary>,
    },
    TimeLimitNear {
        job: JobSummary,
        task: u32,
        time_limit: Millis,
        ends_at: Timestamp,
    },
    SnapshotNotStored {
        job: JobSummary,
        task: u32,
    },
    WorkerLost {
        worker: WorkerName,
        /// Number of attempts that were assigned to the lost worker.
        attempts: u64,
    },
    GpuQuarantined {
        worker: WorkerName,
        gpu: u32,
        uuid: GpuUuid,
        reason: String,
    },
    /// A problem has lasted for a while.
    Problem {
        problem: Problem,
    },
    /// A test message that an admin sends to check a webhook or mail server. It is never queued in the outbox.
    Test {
        destination: String,
    },
}

/// The facts about a job that every user of the cluster may see, even if jobs are private.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSummary {
    pub id: JobId,
    pub name: String,
    pub user: UserName,
    pub queue: QueueName,
    pub tasks: u64,
}

/// The outcome of a failed task. It omits the failure's message, which can quote the job's output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureSummary {
    pub task: u32,
    pub reason: EndReason,
    pub exit_code: Option<i32>,
    pub signal: Option<i32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifyChange {
    /// Creates a [destination](crate::model::Destination), or replaces its settings and URL. Undelivered notifications are kept.
    Put { name: String, settings: DestinationSettings, url: EncryptedUrl },
    /// Deletes a webhook or mail server, if it exists, and its undelivered notifications.
    Delete { name: String },
    /// Removes notifications from the outbox after the leader has delivered or dropped them.
    Acknowledge { name: String, results: DeliveryResults },
    /// Queues the warning that a job is near its time limit, if that warning is still due.
    WarnTimeLimit { job: JobId },
}

/// The results of the leader's latest deliveries to one webhook or mail server. Notifications are identified by sequence number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryResults {
    pub delivered: BTreeSet<u64>,
    pub dropped: BTreeSet<u64>,
    pub error: Option<String>,
}

impl Notification {
    /// Returns the notification's unique id, which stays the same if it is delivered more than once. The id combines its time and
    /// its sequence number, because a cluster that is restored from a backup reuses sequence numbers.
    pub fn id(&self, number: u64) -> String {
        format!("{}-{number}", self.at.0)
    }
}
