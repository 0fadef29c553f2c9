//! The leader's reconcile loop: compares actual with desired state and proposes commands to close the gap.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::leadership::term::Term;
use crate::raft::{Clock, Fence, Raft};
use crate::{
    leadership::{
        reconcile::{self, Limits},
        watchdog,
    },
    monitoring::metrics::Metrics,
    workers::lease::Lease,
};
use drigs_core::model::Millis;
use drigs_core::scheduler::Planner;
use drigs_core::state::State;

/// The scheduler's planner, shared by the reconcile loop and by queries such as `drigs explain`. To avoid deadlock, lock it only
/// while holding the read lock of the cluster state.
pub type SharedPlanner = Arc<Mutex<Planner>>;

/// Interval at which an idle leader checks time-based conditions such as lease expiry.
const TICK: Duration = Duration::from_millis(100);
/// After a scheduling round that changed nothing, the leader sleeps for the round's duration multiplied by this factor, but at most
/// [`TICK`]. This limits an idle leader's CPU use.
const IDLE_BACKOFF_FACTOR: u32 = 5;
/// The leader skips a sleep between two scheduling rounds that would be shorter than this.
const MIN_BACKOFF: Duration = Duration::from_micros(500);
/// Largest jump of the cluster's clock that the leader tolerates. After a larger jump, the leader restarts its reconcile
/// loop and gives every worker a fresh lease.
const MAX_CLOCK_JUMP: Millis = Millis::from_secs(1);
/// If the data directory has a file of this name when a term begins, the leader does not run the planner. An operator can then
/// cancel a job on which the planner panics.
pub(super) const PAUSE_FILE: &str = "pause-scheduling";
/// Delay before a new leader tries again to commit the empty log entry that begins its term.
const BARRIER_RETRY: Duration = Duration::from_millis(50);

/// Runs the reconcile loop whenever this controller is the leader, until shutdown. The `terms` channel tells other tasks when a
/// leadership term begins and ends.
pub async fn run(
    raft: Raft,
    lease: Lease,
    clock: Clock,
    planner: SharedPlanner,
    metrics: Arc<Metrics>,
    terms: watch::Sender<Option<Arc<Term>>>,
    shutdown: CancellationToken,
) {
    let _watched = match watchdog::start(raft.clone(), terms.subscribe(), watchdog::CHECK_INTERVAL)
    {
        Ok(watched) => watched,
        Err(error) => {
            return raft.give_up(format!("cannot start the leader watchdog thread: {error}"));
        }
    };
    let mut leadership = raft.leadership();
    let leader = Leader { raft, lease, clock, planner, metrics, terms };
    loop {
        let now = leadership.borrow_and_update().clone();
        if let (true, Some(fence)) = (now.is_me, now.fence)
            && leader.lead(fence, now.term, shutdown.child_token()).await == LoopExit::ClockJumped
        {
            continue;
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            () = shutdown.cancelled() => return,
        }
    }
}

/// The reason why the reconcile loop stopped.
#[derive(PartialEq, Eq)]
enum LoopExit {
    Deposed,
    /// The leader's clock jumped, so the loop must restart. This controller may still be the leader.
    ClockJumped,
}

struct Leader {
    raft: Raft,
    lease: Lease,
    clock: Clock,
    planner: SharedPlanner,
    metrics: Arc<Metrics>,
    terms: watch::Sender<Option<Arc<Term>>>,
}

impl Leader {
    async fn lead(&self, fence: Fence, number: u64, ended: CancellationToken) -> LoopExit {
        let Leader { raft, lease, clock, terms, .. } = self;
        let still_leads = |raft: &Raft| {
            let now = raft.leadership().borrow().clone();
            now.is_me && now.term == number
        };
        // Commit a barrier entry. After it, the state contains everything that earlier leaders committed.
        loop {
            let barrier = tokio::select! {
                barrier = raft.propose_fenced(fence.clone(), Vec::new()) => barrier,
                () = ended.cancelled() => return LoopExit::Deposed,
            };
            let Err(error) = barrier else { break };
            if !still_leads(raft) {
                return LoopExit::Deposed;
            }
            warn!(term = number, %error, "cannot commit the new leader's first log entry; retrying");
            tokio::time::sleep(BARRIER_RETRY).await;
        }
        let is_at_floor = ended.run_until_cancelled(raft.reach_floor(&fence, number)).await;
        if is_at_floor != Some(true) || !still_leads(raft) {
            return LoopExit::Deposed;
        }
        info!(term = number, "became the leader");
        raft.read(|state| clock.follow(&state.counters));
        let term = Arc::new(Term::new(number, raft.clone(), fence, clock.steady(), *lease, ended));
        // A task of its own, so that assignments are sent while the next round is planned.
        drigs_client::spawn(term.clone().wake_sessions());
        terms.send_replace(Some(term.clone()));
        let end = self.reconcile_loop(&term).await;
        term.ended.cancel();
        terms.send_replace(None);
        match end {
            LoopExit::Deposed => info!(term = number, "no longer the leader"),
            LoopExit::ClockJumped => {
                info!(term = number, "the leader's clock jumped; renewing all worker leases")
            }
        }
        end
    }

    async fn reconcile_loop(&self, term: &Term) -> LoopExit {
        let mut limits = Limits::default();
        let pause = self.raft.dir().join(PAUSE_FILE);
        if pause.exists() {
            warn!(file = %pause.display(), "scheduling is paused; delete the file and restart the controller to resume");
            limits.placements = 0;
        }
        let mut applied = self.raft.applied();
        let mut leadership = self.raft.leadership();
        loop {
            term.count_round();
            let started = Instant::now();
            // Without a quorum a proposal can block for a long time, which must not delay shutdown.
            let idle = tokio::select! {
                decided = self.reconcile_once(term, limits) => !decided,
                () = term.ended.cancelled() => return LoopExit::Deposed,
            };
            if self.clock.now().0.abs_diff(term.now().0) > MAX_CLOCK_JUMP.0 {
                return LoopExit::ClockJumped;
            }
            let backoff = (started.elapsed() * IDLE_BACKOFF_FACTOR).min(TICK);
            let not_before = Instant::now() + if idle { backoff } else { Duration::ZERO };
            tokio::select! {
                () = term.ended.cancelled() => return LoopExit::Deposed,
                changed = leadership.changed() => {
                    let now = leadership.borrow_and_update().clone();
                    if changed.is_err() || !now.is_me || now.term != term.number {
                        return LoopExit::Deposed;
                    }
                }
                () = wait_for_work(term, &mut applied, not_before) => {}
            }
        }
    }

    /// Runs one reconcile round and proposes its commands. Returns whether any command was accepted.
    async fn reconcile_once(&self, term: &Term, limits: Limits) -> bool {
        let commands = {
            let started = Instant::now();
            let decide = |state: &State| {
                // Read after the state, so that the leases include every report that was answered before that state.
                let (now, leases) = (term.now(), term.leases_now());
                let mut planner = self.planner.lock();
                reconcile::reconcile(&mut planner, state, &leases, now, limits)
            };
            let commands =
                if limits.placements > 0 { self.raft.plan(decide) } else { self.raft.read(decide) };
            self.metrics.scheduling_latency.observe(started.elapsed().as_secs_f64());
            commands
        };
        if commands.is_empty() {
            return false;
        }
        match term.propose(commands).await {
            Ok(outcomes) => outcomes.iter().any(Result::is_ok),
            Err(error) => {
                warn!(term = term.number, %error, "cannot commit scheduling decisions; the leader will plan again");
                false
            }
        }
    }
}

/// Waits for the next scheduling round. Sleeps until `not_before`, and then until the cluster state changes, a gateway
/// reports, or [`TICK`] has passed.
async fn wait_for_work(term: &Term, applied: &mut watch::Receiver<u64>, not_before: Instant) {
    // Even a timer that is already due would wait for the runtime's next millisecond.
    if not_before > Instant::now() + MIN_BACKOFF {
        tokio::time::sleep_until(not_before).await;
    }
    // An error means that Raft has shut down, which the caller detects separately.
    tokio::select! {
        biased;
        _ = tokio::time::timeout(TICK, applied.changed()) => {}
        () = term.replan.notified() => {}
    }
}
