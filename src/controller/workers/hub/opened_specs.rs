//! Gives a worker's assignments their jobs' exported variables, which the state has only encrypted.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::timeout;
use tracing::warn;

use crate::secrets::JobVariables;
use drigs_core::model::{
    Assignment, AttemptId, Hold, JobId, JobSpec, PartStatus, WorkerId, exports::Sealed,
};
use drigs_core::state::{Command, State, Target};

/// Maximum wait for a key from another controller. The worker's next answer waits meanwhile.
const KEY_TIMEOUT: Duration = Duration::from_secs(2);

/// A job, and whether the assignment is a preparation, which has a spec of its own.
type Key = (JobId, bool);

/// The specs of the last assignments, each with its decrypted form. That is the spec itself if it cannot be decrypted.
#[derive(Default)]
pub struct OpenedSpecs(BTreeMap<Key, (Arc<JobSpec>, Arc<JobSpec>)>);

impl OpenedSpecs {
    pub async fn open(&mut self, variables: &JobVariables, orders: &mut [Assignment]) {
        let mut earlier = std::mem::take(&mut self.0);
        for order in orders.iter_mut().filter(|it| Sealed::of(&it.spec).is_some()) {
            let key = (order.attempt.task.job, order.attempt.is_preparation());
            let known = self.0.remove(&key).or_else(|| earlier.remove(&key));
            let opened = match (known.filter(|it| Arc::ptr_eq(&it.0, &order.spec)), &order.user) {
                (Some((_, opened)), _) => opened,
                (None, Some(user)) => {
                    match timeout(KEY_TIMEOUT, variables.open(user, &order.spec)).await {
                        Ok(Ok(Some(opened))) => Arc::new(opened),
                        failed => {
                            let error = failed.ok().and_then(Result::err).map(|it| it.message);
                            warn!(job = %key.0, error, "cannot decrypt the job's variables");
                            order.spec.clone()
                        }
                    }
                }
                (None, None) => order.spec.clone(),
            };
            let stored = std::mem::replace(&mut order.spec, opened.clone());
            self.0.insert(key, (stored, opened));
        }
    }
}

/// Removes the assignments that would start without their variables. Returns the commands that hold those jobs.
pub fn withhold(
    state: &State,
    worker: WorkerId,
    orders: &mut Vec<Assignment>,
    sent: &[AttemptId],
) -> Vec<Command> {
    let mut commands = Vec::new();
    orders.retain(|order| {
        if Sealed::of(&order.spec).is_none()
            || order.stop.is_some()
            || order.begun
            || sent.contains(&order.attempt)
        {
            return true;
        }
        let Some(part) = state.live_attempt(order.attempt).and_then(|it| it.part_on(worker)) else {
            return false;
        };
        let (task, has_started) = (order.attempt.task, part.status != PartStatus::Assigned);
        if !has_started {
            commands.push(Command::HoldJob { job: task.job, by: Hold::FOR_KEY.into() });
            commands.push(Command::RequeueTasks { target: Target::Task(task) });
        }
        has_started
    });
    commands
}
