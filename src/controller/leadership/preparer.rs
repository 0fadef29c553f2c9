//! Keeps the [preparations](preparation) of a term current, outside the leader's loop.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout};

use super::{leader::SharedPlanner, reconcile, term::Term};
use crate::calls::replica::Replica;
use drigs_core::scheduler::{Scenario, preparation};

/// Time after which a forecast stops.
const TIME_LIMIT: Duration = Duration::from_millis(250);
/// The pause after an update, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 30;
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Number of waiting jobs among which one must have data.
const MAX_EXAMINED: usize = 10_000;

pub async fn run(replica: Replica, planner: SharedPlanner) {
    let mut applied = replica.raft.applied();
    // A worker must not take a new leader's preparation for an earlier one.
    let mut serial = rand::random();
    loop {
        let began = Instant::now();
        if let Some(term) = replica.term() {
            let (copy, planner) = (replica.clone(), planner.clone());
            let work = move || update(&copy, &planner, &term, serial);
            serial = replica.raft.executor().blocking(work).await.unwrap_or(serial);
        }
        sleep((began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        let _ = timeout(MAX_PAUSE, applied.changed()).await;
    }
}

/// Recomputes the term's preparations, numbering new ones after `serial`. Returns the last number used.
fn update(replica: &Replica, planner: &SharedPlanner, term: &Arc<Term>, mut serial: u32) -> u32 {
    let scenario = replica.raft.read(|state| {
        let mut waiting = state.pending().take(MAX_EXAMINED).filter_map(|id| state.jobs.get(&id));
        waiting.find(|job| job.hold.is_none() && preparation::is_useful(&job.spec))?;
        let view = reconcile::view(state, &term.leases(), term.now());
        let is_paused = replica.raft.dir().join(super::leader::PAUSE_FILE).exists();
        (!is_paused).then(|| {
            Scenario::new(&planner.lock().unwrap_or_else(PoisonError::into_inner), state, &view)
        })
    });
    let began = Instant::now();
    let next =
        scenario.map(|it| it.next_tasks(&|| began.elapsed() >= TIME_LIMIT)).unwrap_or_default();
    let old = term.preparations.borrow().clone();
    let new =
        replica.raft.read(|state| preparation::update(state, &old, &next, term.now(), &mut serial));
    if new != old {
        term.preparations.send_replace(new);
    }
    serial
}
