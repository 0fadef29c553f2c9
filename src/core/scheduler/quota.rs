//! Looks up GPU quotas.

use crate::model::{QueueName, UserName};
use crate::state::State;

/// Returns the GPU quota of a queue and that of a user.
pub(super) fn gpu_quotas(state: &State, queue: &QueueName, user: &UserName) -> [Option<u64>; 2] {
    let queue_quota = state.queues.get(queue).and_then(|row| row.max_gpus);
    let user_quota = state.rules().users.get(user).and_then(|rule| rule.max_gpus);
    [queue_quota.map(u64::from), user_quota.map(u64::from)]
}
