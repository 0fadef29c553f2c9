//! The leader's loop: as long as this controller leads, it compares what is with what should be and proposes the
//! difference.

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

/// One leadership of this controller, from its barrier to its end. Sessions hold it, and die with it.
#[derive(Debug)]
pub struct Term {
    pub number: u64,
    raft: Raft,
    fence: Fence,
    /// No step of the cluster's time may end a lease.
    clock: Steady,
    leases: Mutex<Arc<Leases>>,
    rounds: AtomicU64,
    planner: SharedPlanner,
    /// Cancelled when the leadership is over.
    pub ended: CancellationToken,
}

/// One memory of who waits and what is free for the leader's loop and for whoever asks why. Only taken while the state is
/// being read, so that nobody waits for the one with the other.
pub type SharedPlanner = Arc<Mutex<Planner>>;

/// How often a leader looks for what time alone has changed.
const TICK: Duration = Duration::from_millis(100);
/// The part of one core that planning may take when nothing can be placed: one in this many.
const IDLE_SHARE: u32 = 5;
/// A leader that learns that it is later than this by its own time begins anew, as another one would: with full leases.
const MOST_LATE: Millis = Millis::from_secs(1);
/// How long a leader that can not get its barrier through waits before it tries again.
const BARRIER_RETRY: Duration = Duration::from_millis(50);

/// See [`Term::joining`].
#[derive(Debug)]
pub struct Joining<'a> {
    term: &'a Term,
    worker: Uuid,
}

impl Drop for Joining<'_> {
    fn drop(&mut self) {
        self.term.change_leases(|leases| leases.end_to_join(self.worker));
    }
}

impl Term {
    /// Proposes under this leadership: a later leader's state is never changed by it.
    ///
    /// # Errors
    /// When the leadership is over or the log does not take it; then nothing, or everything, of it is in the log.
    pub async fn propose(&self, commands: Vec<Command>) -> anyhow::Result<Vec<Outcome>> {
        let outcomes = self.raft.propose_fenced(self.fence.clone(), commands).await?;
        spans::happened(&self.raft, &outcomes);
        Ok(outcomes)
    }

    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Records that `worker` was heard, unless a quorum may have chosen another leader meanwhile.
    pub fn renew(&self, worker: WorkerId) -> bool {
        let now = self.clock.now();
        self.change_leases(|leases| {
            self.hear_quorum(leases);
            let may_act = leases.may_act(now);
            if may_act {
                leases.renew(worker, now);
            }
            may_act
        })
    }

    /// Until the guard is dropped, nobody calls `worker` silent: it is here, and is being registered.
    pub fn joining(&self, worker: Uuid) -> Joining<'_> {
        self.change_leases(|leases| leases.begin_to_join(worker));
        Joining { term: self, worker }
    }

    /// Records that the connection of `worker` is over: nothing more is placed there until it is heard again.
    pub fn note_gone(&self, worker: WorkerId) {
        self.change_leases(|leases| leases.note_gone(worker));
    }

    /// What `worker` says of itself: whether it is well, and what its GPUs do.
    pub fn note_health(&self, worker: WorkerId, report: &Report) {
        self.change_leases(|leases| {
            leases.note_health(worker, report.unwell.clone());
            leases.note_gpus(worker, &report.usage, report.gpu_trouble.as_ref());
            leases.note_confinement(worker, report.confinement.as_ref());
        });
    }

    /// Whether orders may be given now.
    pub fn may_act(&self) -> bool {
        let now = self.clock.now();
        !self.ended.is_cancelled() && self.leases_now().may_act(now)
    }

    /// How often the loop has come round.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// As they stood last. No lock is held with them: some look at them while they hold the state, and the leader's loop
    /// looks at the state while it holds them.
    pub fn leases(&self) -> Arc<Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// With what the quorum has acknowledged up to now.
    fn leases_now(&self) -> Arc<Leases> {
        self.change_leases(|leases| self.hear_quorum(leases));
        self.leases()
    }

    /// `change` may not wait for anything.
    fn change_leases<T>(&self, change: impl FnOnce(&mut Leases) -> T) -> T {
        let mut leases = self.leases.lock().unwrap_or_else(PoisonError::into_inner);
        change(Arc::make_mut(&mut leases))
    }

    fn hear_quorum(&self, leases: &mut Leases) {
        if let Some(age) = self.raft.quorum_age() {
            let age = Millis(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
            let now = self.clock.now();
            leases.quorum_acknowledged(Timestamp(now.0.saturating_sub(age.0)));
        }
    }
}

/// Leads whenever this controller is the leader, until `shutdown`. What it leads by is published on `terms`.
pub async fn run(
    raft: Raft,
    lease: Lease,
    clock: Clock,
    planner: SharedPlanner,
    metrics: Arc<Metrics>,
    terms: watch::Sender<Option<Arc<Term>>>,
    shutdown: CancellationToken,
) {
    let _watched = match watchdog::start(raft.clone(), terms.subscribe(), watchdog::LOOK_EVERY) {
        Ok(watched) => watched,
        Err(error) => return raft.give_up(format!("cannot start a thread: {error}")),
    };
    let mut leadership = raft.leadership();
    loop {
        let now = leadership.borrow_and_update().clone();
        if let (true, Some(fence)) = (now.is_me, now.fence) {
            let ended = shutdown.child_token();
            let planner = planner.clone();
            let end =
                lead(&raft, lease, &clock, planner, &metrics, fence, now.term, &terms, ended).await;
            if end == End::Late {
                continue;
            }
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            () = shutdown.cancelled() => return,
        }
    }
}

/// Why a leader stopped deciding.
#[derive(PartialEq, Eq)]
enum End {
    Deposed,
    /// The cluster's time made a step: it may go on leading.
    Late,
}

#[expect(
    clippy::too_many_arguments,
    reason = "one call, and a struct of them would only be unpacked again"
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
) -> End {
    let still_leads = |raft: &Raft| {
        let now = raft.leadership().borrow().clone();
        now.is_me && now.term == number
    };
    // The barrier: from here the state holds everything that earlier leaders committed.
    loop {
        let barrier = tokio::select! {
            barrier = raft.propose_fenced(fence.clone(), Vec::new()) => barrier,
            () = ended.cancelled() => return End::Deposed,
        };
        let Err(error) = barrier else { break };
        if !still_leads(raft) {
            return End::Deposed;
        }
        warn!(term = number, %error, "the new leader's barrier is not committed yet");
        tokio::time::sleep(BARRIER_RETRY).await;
    }
    tokio::select! {
        () = raft.raise_level_of_new_cluster(&fence) => {}
        () = ended.cancelled() => return End::Deposed,
    }
    if !still_leads(raft) {
        return End::Deposed;
    }
    info!(term = number, "leading");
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
    let end = decide_until_deposed(raft, &term, clock, metrics).await;
    ended.cancel();
    terms.send_replace(None);
    match end {
        End::Deposed => info!(term = number, "no longer leading"),
        End::Late => info!(term = number, "it is later than this leader knew: it begins anew"),
    }
    end
}

async fn decide_until_deposed(raft: &Raft, term: &Term, clock: &Clock, metrics: &Metrics) -> End {
    let mut applied = raft.applied();
    let mut leadership = raft.leadership();
    let mut pause = Pause::default();
    loop {
        term.rounds.fetch_add(1, Ordering::Relaxed);
        let started = Instant::now();
        // Without a quorum a decision may wait for long; a controller that ends does not wait with it.
        let idle = tokio::select! {
            decided = decide(raft, term, metrics) => !decided,
            () = term.ended.cancelled() => return End::Deposed,
        };
        if clock.now().since(term.clock.now()) > MOST_LATE {
            return End::Late;
        }
        pause.after(idle, started.elapsed());
        let next_look = Instant::now() + pause.length();
        tokio::select! {
            () = term.ended.cancelled() => return End::Deposed,
            changed = leadership.changed() => {
                let now = leadership.borrow_and_update().clone();
                if changed.is_err() || !now.is_me || now.term != term.number {
                    return End::Deposed;
                }
            }
            () = wait_for_work(&mut applied, next_look) => {}
        }
    }
}

/// Until something was applied (but not before `next_look`), or a tick went by.
async fn wait_for_work(applied: &mut watch::Receiver<u64>, next_look: Instant) {
    tokio::time::sleep_until(next_look).await;
    // An error means that the raft room has shut down; the caller hears of that elsewhere.
    let _ = tokio::time::timeout(TICK, applied.changed()).await;
}

/// One look and its consequence. Says whether anything was accepted.
async fn decide(raft: &Raft, term: &Term, metrics: &Metrics) -> bool {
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
            warn!(term = term.number, %error, "the leader's decisions were not committed");
            false
        }
    }
}

/// Keeps a loop that finds nothing to do from taking a core for it.
#[derive(Default)]
struct Pause(Duration);

impl Pause {
    fn after(&mut self, idle: bool, took: Duration) {
        self.0 = if idle { (took * IDLE_SHARE).min(TICK) } else { Duration::ZERO };
    }

    fn length(&self) -> Duration {
        self.0
    }
}
