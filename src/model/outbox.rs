//! Notifications that wait for delivery, and the commands that change them and their destinations.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{
    DestinationSettings, EncryptedUrl, EndReason, GpuUuid, JobId, Millis, QueueName, TaskState,
    Timestamp, UserName, WorkerName,
};

/// The position of a notification in the outbox, which is sorted by destination and then by age.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OutboxKey {
    pub destination: String,
    /// The notification's sequence number in the cluster.
    pub number: u64,
}

/// One message to one webhook or mail address. It holds all of its facts, because it can outlive its job or worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    pub at: Timestamp,
    /// The mail address. `None` for a webhook.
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
    WorkerLost {
        worker: WorkerName,
        /// Number of attempts that were on the worker.
        attempts: u64,
    },
    GpuQuarantined {
        worker: WorkerName,
        gpu: u32,
        uuid: GpuUuid,
        reason: String,
    },
    /// A message that an admin sends to check a destination. It never enters the outbox.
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
    /// Creates a destination, or replaces its settings and URL and keeps its backlog.
    Put { name: String, settings: DestinationSettings, url: EncryptedUrl },
    /// Deletes a destination, if it exists, and its backlog.
    Delete { name: String },
    /// Removes the notifications that the leader has delivered or given up from the outbox.
    Acknowledge { name: String, results: DeliveryResults },
    /// Queues a job's time limit warning, if it is still due.
    WarnTimeLimit { job: JobId },
}

/// The results of the leader's latest deliveries to one destination. Notifications are given by their sequence numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryResults {
    pub delivered: BTreeSet<u64>,
    pub dropped: BTreeSet<u64>,
    pub error: Option<String>,
}

impl Notification {
    /// Returns the id that every delivery of the notification carries. It includes the time, because a cluster that is restored
    /// from a backup uses sequence numbers again.
    pub fn id(&self, number: u64) -> String {
        format!("{}-{number}", self.at.0)
    }
}
