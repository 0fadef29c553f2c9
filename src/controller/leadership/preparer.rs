//! Keeps the [preparations](preparation) of a term current and starts [handovers](handover), outside the leader's loop.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use super::{leader::SharedPlanner, reconcile, term::Term};
use crate::{calls::replica::Replica, workers::hub::Sessions};
use drigs_core::scheduler::{Scenario, handover, preparation};
use drigs_core::state::State;

/// Time after which a forecast stops.
const TIME_LIMIT: Duration = Duration::from_millis(250);
/// The pause after an update, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 30;
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Number of waiting jobs among which one must have data.
const MAX_EXAMINED: usize = 10_000;

pub async fn run(replica: Replica, planner: SharedPlanner, sessions: Arc<Sessions>) {
    let mut applied = replica.raft.applied();
    // A worker must not take a new leader's preparation for an earlier one.
    let mut serial = rand::random();
    loop {
        let began = Instant::now();
        if let Some(term) = replica.term() {
            let (copy, planner, sessions) = (replica.clone(), planner.clone(), sessions.clone());
            let work = move || {
                hand_over(&copy, &planner, &term, &sessions);
                update(&copy, &planner, &term, serial)
            };
            serial = replica.raft.executor().blocking(work).await.unwrap_or(serial);
        }
        sleep((began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        tokio::select! {
            biased;
            _ = timeout(MAX_PAUSE, applied.changed()) => {}
            () = sessions.slow_download.notified() => {}
        }
    }
}

/// Starts one handover at most, because two could choose the same successor.
fn hand_over(replica: &Replica, planner: &SharedPlanner, term: &Term, sessions: &Sessions) {
    for (worker, slow) in sessions.slow_datasets() {
        let scenario = replica.raft.read(|state| {
            state.pending().next()?;
            handover::stalled(state, worker, &slow).first()?;
            scenario(replica, planner, term, state)
        });
        if let Some(found) = scenario.and_then(|it| handover::find(it, worker, &slow)) {
            return sessions.hand_over(worker, found);
        }
    }
}

/// Returns `None` while scheduling is paused.
fn scenario(
    replica: &Replica,
    planner: &SharedPlanner,
    term: &Term,
    state: &State,
) -> Option<Scenario> {
    let view = reconcile::view(state, &term.leases(), term.now());
    let is_paused = replica.raft.dir().join(super::leader::PAUSE_FILE).exists();
    (!is_paused).then(|| Scenario::new(&planner.lock(), state, &view))
}

/// Recomputes the term's preparations, numbering new ones after `serial`. Returns the last number used.
fn update(replica: &Replica, planner: &SharedPlanner, term: &Arc<Term>, mut serial: u32) -> u32 {
    let scenario = replica.raft.read(|state| {
        let mut waiting = state.pending().take(MAX_EXAMINED).filter_map(|id| state.jobs.get(&id));
        waiting.find(|job| job.hold.is_none() && preparation::is_useful(&job.spec))?;
        scenario(replica, planner, term, state)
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
