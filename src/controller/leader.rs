//! The leader's reconcile loop: compares actual with desired state and proposes commands to close the gap.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use uuid::Uuid;

use crate::controller::{
    lease::{Lease, Leases},
    metrics::Metrics,
    reconcile::{self, Limits},
    spans, watchdog,
};
use crate::model::{Millis, Timestamp, WorkerId};
use crate::raft::{Clock, Fence, Raft, Steady};
use crate::rpc::session::Report;
use crate::scheduler::Planner;
use crate::state::{Command, Outcome};

/// One period of leadership of this controller, starting when its barrier entry commits. Worker sessions end with it.
#[derive(Debug)]
pub struct Term {
    pub number: u64,
    raft: Raft,
    fence: Fence,
    /// Monotonic clock, so that a jump in cluster time cannot expire a lease.
    clock: Steady,
    leases: Mutex<Arc<Leases>>,
    rounds: AtomicU64,
    planner: SharedPlanner,
    /// Cancelled when this controller stops leading.
    pub ended: CancellationToken,
}

/// The planner, shared by the reconcile loop and `explain`. To avoid deadlock, lock it only while holding the state's read lock.
pub type SharedPlanner = Arc<Mutex<Planner>>;

/// Interval at which an idle leader checks time-based conditions such as lease expiry.
const TICK: Duration = Duration::from_millis(100);
/// After a round without progress, the loop sleeps this many times the round's duration to limit CPU use.
const IDLE_BACKOFF_FACTOR: u32 = 5;
/// If cluster time jumps forward by more than this, the leader restarts its loop and gives all workers a full lease.
const MAX_CLOCK_JUMP: Millis = Millis::from_secs(1);
/// Delay before a new leader retries its barrier entry.
const BARRIER_RETRY: Duration = Duration::from_millis(50);

/// Guard that exempts a registering worker from lease expiry. See [`Term::joining`].
#[derive(Debug)]
pub struct JoinGuard<'a> {
    term: &'a Term,
    worker: Uuid,
}

impl Drop for JoinGuard<'_> {
    fn drop(&mut self) {
        self.term.change_leases(|leases| leases.end_to_join(self.worker));
    }
}

impl Term {
    /// Proposes `commands`, fenced so that they cannot enter the log under a later leader. After an error, either all or none of
    /// them are in the log.
    pub async fn propose(&self, commands: Vec<Command>) -> anyhow::Result<Vec<Outcome>> {
        let outcomes = self.raft.propose_fenced(self.fence.clone(), commands).await?;
        spans::record_attempts(&self.raft, &outcomes);
        Ok(outcomes)
    }

    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Renews the lease of `worker`. Returns false, without renewing, if a quorum may have elected another leader.
    pub fn renew(&self, worker: WorkerId) -> bool {
        let now = self.clock.now();
        self.change_leases(|leases| {
            self.refresh_quorum(leases);
            let may_act = leases.may_act(now);
            if may_act {
                leases.renew(worker, now);
            }
            may_act
        })
    }

    /// Prevents `worker` from being marked unreachable while it registers, until the guard is dropped.
    pub fn joining(&self, worker: Uuid) -> JoinGuard<'_> {
        self.change_leases(|leases| leases.begin_to_join(worker));
        JoinGuard { term: self, worker }
    }

    /// Records that `worker` disconnected. No task is placed on it until it reports again.
    pub fn record_disconnect(&self, worker: WorkerId) {
        self.change_leases(|leases| leases.record_disconnect(worker));
    }

    /// Records the health, GPU usage and isolation that `worker` reported.
    pub fn record_health(&self, worker: WorkerId, report: &Report) {
        self.change_leases(|leases| {
            leases.record_health(worker, report.unwell.clone());
            leases.record_gpus(worker, &report.usage, report.gpu_trouble.as_ref());
            leases.record_isolation(worker, report.confinement.as_ref());
        });
    }

    /// Whether this leader's quorum lease is valid, so that it may send assignments.
    pub fn may_act(&self) -> bool {
        let now = self.clock.now();
        !self.ended.is_cancelled() && self.leases_now().may_act(now)
    }

    /// Returns the number of iterations of the reconcile loop in this term.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Returns a snapshot of the leases. Returning a lock guard could deadlock, because callers read the state and the leases in
    /// both orders.
    pub fn leases(&self) -> Arc<Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a snapshot of the leases that includes the latest quorum acknowledgement.
    fn leases_now(&self) -> Arc<Leases> {
        self.change_leases(|leases| self.refresh_quorum(leases));
        self.leases()
    }

    /// Modifies the leases under their lock. `change` must not block.
    fn change_leases<T>(&self, change: impl FnOnce(&mut Leases) -> T) -> T {
        let mut leases = self.leases.lock().unwrap_or_else(PoisonError::into_inner);
        change(Arc::make_mut(&mut leases))
    }

    fn refresh_quorum(&self, leases: &mut Leases) {
        if let Some(age) = self.raft.quorum_age() {
            let age = Millis(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
            let now = self.clock.now();
            leases.quorum_acknowledged(Timestamp(now.0.saturating_sub(age.0)));
        }
    }
}

/// Runs the reconcile loop whenever this controller is the leader, until `shutdown`. Publishes the current term on `terms`.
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
    loop {
        let now = leadership.borrow_and_update().clone();
        if let (true, Some(fence)) = (now.is_me, now.fence) {
            let ended = shutdown.child_token();
            let planner = planner.clone();
            let end =
                lead(&raft, lease, &clock, planner, &metrics, fence, now.term, &terms, ended).await;
            if end == LoopExit::ClockJumped {
                continue;
            }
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
    /// Cluster time jumped forward. This controller may still be the leader.
    ClockJumped,
}

#[expect(
    clippy::too_many_arguments,
    reason = "called once; a parameter struct would only be unpacked again"
)]
async fn lead(
    raft: &Raft,
    lease: Lease,
    clock: &Clock,
    planner: SharedPlanner,
    metrics: &Metrics,
    fence: Fence,
    number: u64,
    terms: &watch::Sender<Option<Arc<Term>>>,
    ended: CancellationToken,
) -> LoopExit {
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
        warn!(term = number, %error, "cannot commit the new leader's barrier entry; retrying");
        tokio::time::sleep(BARRIER_RETRY).await;
    }
    tokio::select! {
        () = raft.raise_level_of_new_cluster(&fence) => {}
        () = ended.cancelled() => return LoopExit::Deposed,
    }
    if !still_leads(raft) {
        return LoopExit::Deposed;
    }
    info!(term = number, "became the leader");
    clock.catch_up(raft.read(|state| state.counters.now));
    let steady = clock.steady();
    let leases = Mutex::new(Arc::new(Leases::new(lease, steady.now())));
    let rounds = AtomicU64::new(0);
    let term = Arc::new(Term {
        number,
        raft: raft.clone(),
        fence,
        clock: steady,
        leases,
        rounds,
        planner,
        ended: ended.clone(),
    });
    terms.send_replace(Some(term.clone()));
    let end = reconcile_loop(raft, &term, clock, metrics).await;
    ended.cancel();
    terms.send_replace(None);
    match end {
        LoopExit::Deposed => info!(term = number, "no longer the leader"),
        LoopExit::ClockJumped => {
            info!(term = number, "cluster time jumped forward; resetting worker leases")
        }
    }
    end
}

async fn reconcile_loop(raft: &Raft, term: &Term, clock: &Clock, metrics: &Metrics) -> LoopExit {
    let mut applied = raft.applied();
    let mut leadership = raft.leadership();
    let mut pause = Pause::default();
    loop {
        term.rounds.fetch_add(1, Ordering::Relaxed);
        let started = Instant::now();
        // Without a quorum a proposal can block for a long time, which must not delay shutdown.
        let idle = tokio::select! {
            decided = reconcile_once(raft, term, metrics) => !decided,
            () = term.ended.cancelled() => return LoopExit::Deposed,
        };
        if clock.now().since(term.clock.now()) > MAX_CLOCK_JUMP {
            return LoopExit::ClockJumped;
        }
        pause.after(idle, started.elapsed());
        let not_before = Instant::now() + pause.length();
        tokio::select! {
            () = term.ended.cancelled() => return LoopExit::Deposed,
            changed = leadership.changed() => {
                let now = leadership.borrow_and_update().clone();
                if changed.is_err() || !now.is_me || now.term != term.number {
                    return LoopExit::Deposed;
                }
            }
            () = wait_for_work(&mut applied, not_before) => {}
        }
    }
}

/// Sleeps until `not_before`, then waits up to one tick for a log entry to be applied.
async fn wait_for_work(applied: &mut watch::Receiver<u64>, not_before: Instant) {
    tokio::time::sleep_until(not_before).await;
    // An error means that Raft has shut down, which the caller detects separately.
    let _ = tokio::time::timeout(TICK, applied.changed()).await;
}

/// Runs one reconcile round and proposes its commands. Returns whether any command was accepted.
async fn reconcile_once(raft: &Raft, term: &Term, metrics: &Metrics) -> bool {
    let commands = {
        let now = term.clock.now();
        let leases = term.leases_now();
        let started = Instant::now();
        let commands = raft.read(|state| {
            let mut planner = term.planner.lock().unwrap_or_else(PoisonError::into_inner);
            reconcile::reconcile(&mut planner, state, &leases, now, Limits::default())
        });
        metrics.scheduling_latency.observe(started.elapsed().as_secs_f64());
        commands
    };
    if commands.is_empty() {
        return false;
    }
    match term.propose(commands).await {
        Ok(outcomes) => outcomes.iter().any(Result::is_ok),
        Err(error) => {
            warn!(term = term.number, %error, "cannot commit scheduling decisions");
            false
        }
    }
}

/// Backoff that keeps an idle reconcile loop from using a whole core.
#[derive(Default)]
struct Pause(Duration);

impl Pause {
    fn after(&mut self, idle: bool, took: Duration) {
        self.0 = if idle { (took * IDLE_BACKOFF_FACTOR).min(TICK) } else { Duration::ZERO };
    }

    fn length(&self) -> Duration {
        self.0
    }
}
