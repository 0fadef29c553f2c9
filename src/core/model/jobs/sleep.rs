//! Services that release their resources while they get no requests.

use serde::{Deserialize, Serialize};

use crate::model::{IndexSet, JobSpec, Task, TaskStatus, Timestamp};

/// Which tasks of a service are asleep. A task that is *asleep* is not placed, and gateways send it no new requests. If it still has
/// an attempt, it is *draining*: the leader stops the attempt once no gateway has a request to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sleep {
    /// May include finished tasks.
    pub tasks: IndexSet,
    /// Number of changes to `tasks`. A gateway reports it to show that it has seen the latest one.
    pub version: u64,
    /// When a task was last woken.
    pub woken_at: Timestamp,
}

impl Sleep {
    /// The message of an attempt that was stopped to sleep.
    pub(crate) const MESSAGE: &str = "the service went to sleep";

    /// Returns when the last attempt of `task` went to sleep, if it did.
    pub fn began(task: &Task, now: Timestamp) -> Option<Timestamp> {
        match &task.status {
            TaskStatus::Queued { not_before, last: Some(last) } => {
                (last.message.as_deref() == Some(Sleep::MESSAGE)).then_some(*not_before)
            }
            TaskStatus::Active(attempt) => attempt.sleeps.then_some(now),
            TaskStatus::Queued { .. } | TaskStatus::Ended { .. } => None,
        }
    }

    /// Returns the state of a new job, or `None` if it never sleeps. The first task starts at once, so that errors show early.
    pub(crate) fn initial(spec: &JobSpec, now: Timestamp) -> Option<Sleep> {
        spec.remote().service.as_ref()?.sleep_after?;
        let mut tasks = spec.indices();
        tasks.remove(tasks.first()?);
        Some(Sleep { tasks, version: 0, woken_at: now })
    }
}
