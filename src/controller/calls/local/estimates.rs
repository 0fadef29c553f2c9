//! Computes start estimates when a query asks for them, outside the leader's loop, and caches them.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Mutex, time::Instant};

use crate::{
    calls::{
        replica::{Replica, unavailable},
        views,
    },
    leadership::leader::SharedPlanner,
};
use drigs_client::api::ApiError;
use drigs_core::scheduler::{Scenario, StartEstimates};

/// Time after which a computation stops, and gives the remaining tasks a lower bound.
const TIME_LIMIT: Duration = Duration::from_secs(1);
/// The pause after a computation, as a multiple of its duration. Estimates thus take at most a fifth of one core.
const PAUSE_FACTOR: u32 = 4;
/// The longest pause that a query waits for. During a longer one, queries get the previous estimates.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How long estimates are reused while the log does not change. The time and the workers' health change without it.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The latest start estimates. At most one computation runs at a time.
#[derive(Debug, Default)]
pub(super) struct EstimateCache(Arc<Mutex<Option<Computed>>>);

#[derive(Debug)]
struct Computed {
    estimates: Arc<StartEstimates>,
    /// The index of the last log entry that the estimates include.
    index: u64,
    began: Instant,
    ended: Instant,
}

impl EstimateCache {
    /// Returns estimates that include everything applied so far, unless computing them takes so long that they are rate-limited.
    pub async fn get(
        &self,
        replica: &Replica,
        planner: &SharedPlanner,
    ) -> Result<Arc<StartEstimates>, ApiError> {
        let (asked, ((), position)) = (Instant::now(), replica.raft.read_at(|_| ()));
        let mut latest = self.0.clone().lock_owned().await;
        if let Some(latest) = &*latest {
            let Some(due) = latest.refresh_at(position.index, asked) else {
                return Ok(latest.estimates.clone());
            };
            tokio::time::sleep_until(due).await;
        }
        let (copy, planner) = (replica.clone(), planner.clone());
        // The closure holds the lock, because it continues if the query is dropped.
        let work = move || latest.insert(Computed::new(&copy, &planner)).estimates.clone();
        let computed = replica.raft.executor().blocking(work).await;
        computed.map_err(|error| unavailable(format!("cannot estimate start times: {error}")))
    }
}

impl Computed {
    fn new(replica: &Replica, planner: &SharedPlanner) -> Computed {
        let (began, term) = (Instant::now(), replica.term());
        let (scenario, position) = replica.raft.read_at(|state| {
            let view = views::scheduler_view(state, term.as_deref(), replica.clock.now());
            Scenario::new(&planner.lock(), state, &view)
        });
        let estimates = Arc::new(scenario.estimate(&|| began.elapsed() >= TIME_LIMIT));
        Computed { estimates, index: position.index, began, ended: Instant::now() }
    }

    /// Returns when to compute new estimates for a query that arrived at time `asked` and log index `index`, or `None` if the query
    /// gets these.
    fn refresh_at(&self, index: u64, asked: Instant) -> Option<Instant> {
        let is_current = self.index >= index && asked < self.ended + MAX_AGE;
        let due = self.ended + (self.ended - self.began) * PAUSE_FACTOR;
        (!is_current && due <= asked + MAX_WAIT).then_some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::scheduler::{Planner, View};
    use drigs_core::state::State;

    #[test]
    fn estimates_are_current_unless_they_are_expensive() {
        let began = Instant::now();
        let at = |millis: u64| began + Duration::from_millis(millis);
        // The duration of the last computation, the query's log index and time, and the time of the next computation.
        let cases = [
            (10, 7, 500, None),
            (10, 7, 1010, Some(50)),
            (10, 8, 5, Some(50)),
            (10, 8, 500, Some(50)),
            (1000, 8, 500, None),
            (1000, 8, 3999, None),
            (1000, 8, 4000, Some(5000)),
        ];
        for (took, index, asked, due) in cases {
            let scenario = Scenario::new(&Planner::default(), &State::default(), &View::default());
            let estimates = Arc::new(scenario.estimate(&|| false));
            let computed = Computed { estimates, index: 7, began, ended: at(took) };
            assert_eq!(
                computed.refresh_at(index, at(asked)),
                due.map(at),
                "{took} {index} {asked}"
            );
        }
    }
}
