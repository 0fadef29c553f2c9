use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{IdleGpuRule, Millis, UserName, WorkerName, is_default};

/// A job queue with its own limits, weight and priority, like a Slurm partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Queues with higher priority are scheduled first, regardless of job priorities.
    pub priority: u32,
    /// The queue's fair-share weight, from 1 to 1,000,000.
    pub weight: u32,
    /// Maximum number of GPUs allocated to the queue's tasks.
    pub max_gpus: Option<u32>,
    /// Number of GPUs guaranteed to the queue. Other queues can borrow them, and the queue reclaims them from preemptible jobs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub guaranteed_gpus: u32,
    /// When to warn about, and when to stop, a job whose GPUs stay idle.
    #[serde(default, skip_serializing_if = "is_default")]
    pub idle_gpus: IdleGpuRule,
    /// Whether the queue accepts new jobs. Closing a queue does not affect its existing jobs.
    pub open: bool,
    /// The users who can submit to the queue. Empty means everyone.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub users: BTreeSet<UserName>,
    /// The limits for the queue's jobs. In a request that updates the queue, `None` means "keep the current limits". Older clients
    /// never send this field, and would otherwise erase the limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<QueueLimits>,
}

/// A queue's limits for each of its jobs. Time limits and priorities are checked when a job is submitted or updated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueLimits {
    /// The time limit of jobs that set none. Defaults to `max_time`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub default_time: Option<Millis>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_time: Option<Millis>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_priority: Option<u32>,
    /// Names of the workers on which the queue's jobs may start. Empty means all workers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub workers: BTreeSet<WorkerName>,
}

impl QueueLimits {
    /// Returns the empty default limits, which restrict nothing.
    pub fn none() -> &'static QueueLimits {
        static NONE: QueueLimits = QueueLimits {
            default_time: None,
            max_time: None,
            max_priority: None,
            workers: BTreeSet::new(),
        };
        &NONE
    }

    pub fn allows_worker(&self, name: &WorkerName) -> bool {
        self.workers.is_empty() || self.workers.contains(name)
    }
}

impl Default for Queue {
    fn default() -> Self {
        Queue {
            priority: 0,
            weight: 1,
            max_gpus: None,
            guaranteed_gpus: 0,
            idle_gpus: IdleGpuRule::default(),
            open: true,
            users: BTreeSet::new(),
            limits: None,
        }
    }
}

impl Queue {
    pub fn limits(&self) -> &QueueLimits {
        self.limits.as_ref().unwrap_or(QueueLimits::none())
    }

    pub fn is_for(&self, user: &UserName) -> bool {
        self.users.is_empty() || self.users.contains(user)
    }
}
