use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{IdleGpuRule, UserName, is_default};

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
        }
    }
}

impl Queue {
    pub fn is_for(&self, user: &UserName) -> bool {
        self.users.is_empty() || self.users.contains(user)
    }
}
