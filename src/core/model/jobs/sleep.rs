//! Services that release their resources while they get no requests.

use serde::{Deserialize, Serialize};

use crate::model::{IndexSet, JobSpec, Timestamp};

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
    /// Returns the state of a new job, or `None` if it never sleeps. The first task starts at once, so that errors show early.
    pub(crate) fn initial(spec: &JobSpec, now: Timestamp) -> Option<Sleep> {
        spec.remote().service.as_ref()?.sleep_after?;
        let mut tasks = spec.indices();
        tasks.remove(tasks.first()?);
        Some(Sleep { tasks, version: 0, woken_at: now })
    }
}
