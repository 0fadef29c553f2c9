//! Tests the API handlers on a single-controller cluster without running workers.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use expect_test::expect;
use futures::StreamExt as _;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::controller::{hub::Sessions, leader, lease::Lease, local::Local, watchdog};
use crate::model::{
    AttemptId, Backend, Bytes, EndReason, Ending, Epoch, IdempotencyKey, JobId, JobSpec, MilliCpus,
    Millis, Placement, Queue, QueueName, Slice, Tail, TaskId, Timestamp, UserName, WorkerId,
    WorkerName,
};
use crate::raft::{self, Fatal, Raft};
use crate::rpc::api::{
    ActRequest, Api as _, Consistency, ErrorKind, EventCursor, EventFilter, JobAction, JobFilter,
    LogRequest, SubmitRequest, TargetRef, WorkerAction,
};
use crate::rpc::audit::AuditBook;
use crate::state::{Command, FEATURE_LEVEL, RegisterWorker, SubmitJob, Target};

const DEADLINE: Duration = Duration::from_secs(60);

struct One {
    local: Local,
    _dir: tempfile::TempDir,
}

impl One {
    async fn start() -> One {
        One::start_with(|fatal| panic!("{fatal:?}")).await
    }

    async fn start_with(on_fatal: impl Fn(Fatal) + Send + Sync + 'static) -> One {
        let dir = tempfile::tempdir().unwrap();
        let peers = [(1, String::from("127.0.0.1:1"))].into();
        let config = raft::Config {
            on_fatal: Arc::new(on_fatal),
            ..raft::Config::new(1, dir.path().into(), peers, None)
        };
        let clock = config.clock.clone();
        let raft = Raft::open(config).await.unwrap();
        let deadline = Instant::now() + DEADLINE;
        while raft.linearize().await.is_err() {
            assert!(Instant::now() < deadline, "the controller did not become leader");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let (_, terms) = watch::channel(None);
        let sessions = Sessions::new(raft.clone(), terms.clone());
        let book = AuditBook::new(|| Timestamp(7));
        let local = Local { raft, terms, sessions, clock, planner: Default::default(), book };
        One { local, _dir: dir }
    }

    async fn run(&self, command: Command) {
        for outcome in self.local.raft.propose(vec![command]).await.unwrap().outcomes {
            outcome.unwrap();
        }
    }

    async fn submit(&self, name: &str) {
        let spec = JobSpec {
            name: name.to_owned(),
            command: vec![String::from("true")],
            ..JobSpec::default()
        };
        let (user, key) = (UserName::from("ada"), IdempotencyKey::new(name));
        self.run(Command::SubmitJob(Box::new(SubmitJob { spec, user, key }))).await;
    }

    async fn register_worker(&self) {
        let registration = RegisterWorker {
            uuid: uuid::Uuid::nil(),
            name: WorkerName::from("a"),
            epoch: Epoch(1),
            address: String::new(),
            version: String::new(),
            cpus: MilliCpus::from_cores(8),
            memory: Bytes::from_gib(1),
            gpus: Vec::new(),
            labels: [].into(),
            backends: [Backend::Native].into(),
            ephemeral: false,
            lease: None,
            topology: None,
            leaves_at: None,
        };
        self.run(Command::RegisterWorker(registration)).await;
    }

    async fn run_task(&self, job: JobId) {
        self.end_task(job, Ending::new(EndReason::Success, self.local.clock.now())).await;
    }

    /// Registers a worker, places the job's only task on it, and ends the task.
    async fn end_task(&self, job: JobId, ending: Ending) {
        self.register_worker().await;
        let (worker, epoch) = (WorkerId(1), Epoch(1));
        let task = TaskId { job, index: 0 };
        let slice = Slice {
            worker,
            epoch,
            cpus: MilliCpus::from_cores(1),
            memory: Bytes(0),
            gpus: Vec::new(),
            first_rank: 0,
            ranks: 1,
        };
        let placement = Placement { task, slices: vec![slice], prefetch: false };
        self.run(Command::PlaceTask(placement)).await;
        let number = self.local.raft.read(|state| state.jobs.get(&job).unwrap().highest_attempt);
        let attempt = AttemptId { task, number };
        self.run(Command::EndPart { attempt, worker, epoch, ending }).await;
    }

    async fn cancel(&self, job: u64) {
        let (target, by) = (Target::Job(JobId(job)), UserName::from("ada"));
        self.run(Command::CancelTasks { target, by }).await;
    }

    /// Returns the ids of all jobs, read page by page.
    async fn listed(&self, limit: u32) -> Vec<u64> {
        let (mut listed, mut before) = (Vec::new(), None);
        loop {
            let filter = JobFilter { finished: true, limit, before, ..JobFilter::default() };
            let page = self.local.jobs(filter, Consistency::Linearizable).await.unwrap();
            listed.extend(page.jobs.iter().map(|job| job.job_id.0));
            before = page.next;
            if before.is_none() {
                return listed;
            }
        }
    }
}

#[tokio::test]
async fn answers_say_of_which_state_they_tell() {
    let one = One::start().await;
    let request = |key: &str| SubmitRequest {
        spec: JobSpec { command: vec![String::from("true")], ..JobSpec::default() },
        user: UserName::from("ada"),
        key: IdempotencyKey::new(key),
        strict: false,
        dry_run: false,
        user_is_meant: false,
    };
    let too_early = one.local.submit(request("one")).await.unwrap_err();
    assert_eq!(too_early.message, "the cluster is still starting");
    one.run(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).await;
    let first = one.local.submit(request("one")).await.unwrap();
    let (id, entered) = (first.job_id.unwrap(), first.at.unwrap());
    assert_eq!(entered.node, 1);
    let second = one.local.submit(request("two")).await.unwrap().at.unwrap();
    assert_eq!((second.index, second.term), (entered.index + 1, entered.term));
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        assert_eq!(one.local.job(id, consistency).await.unwrap().at, Some(second));
        let missing = one.local.job(JobId(99), consistency).await.unwrap_err();
        assert_eq!((missing.kind, missing.at), (ErrorKind::NotFound, Some(second)));
    }
    let cancel = || {
        let (target, by) = (TargetRef::Job(id), UserName::from("ada"));
        one.local.act_once(ActRequest { target, action: JobAction::Cancel, by, key: None })
    };
    let cancelled = cancel().await.unwrap().at.unwrap();
    assert_eq!(cancelled.index, second.index + 1);
    let refused = cancel().await.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Conflict);
    assert_eq!(refused.at.map(|at| at.index), Some(cancelled.index + 1));
    let dry = SubmitRequest { dry_run: true, ..request("three") };
    assert_eq!(one.local.submit(dry).await.unwrap().at, None);
}

#[tokio::test]
async fn a_task_is_not_held_by_holding_its_whole_job() {
    let one = One::start().await;
    one.submit("one").await;
    let task = TargetRef::Task(TaskId { job: JobId(1), index: 0 });
    for (action, right) in [
        (JobAction::Hold, "only whole jobs can be held: `drigs hold 1`"),
        (JobAction::Release, "only whole jobs can be released: `drigs release 1`"),
    ] {
        let refused = one.local.act(task, action, UserName::from("ada")).await.unwrap_err();
        assert_eq!((refused.kind, refused.message.as_str()), (ErrorKind::Invalid, right));
    }
    let job = one.local.job(JobId(1), Consistency::Stale).await.unwrap();
    assert_eq!(job.held_by, None);
}

#[tokio::test]
async fn output_that_there_is_not_is_asked_for_in_vain() {
    let one = One::start().await;
    one.submit("one").await;
    one.run_task(JobId(1)).await;
    one.submit("cancelled").await;
    one.cancel(2).await;
    let ask = |job, index, attempt, node| LogRequest {
        task: TaskId { job: JobId(job), index },
        attempt,
        node,
        rank: None,
        follow: true,
        tail: None,
        from: 0,
        times: false,
    };
    for (request, kind, why) in [
        (ask(1, 77, None, 0), ErrorKind::NotFound, "job 1 has no task 77"),
        (ask(1, 0, None, 3), ErrorKind::NotFound, "task 1.0 has no node 3: its last is 0"),
        (ask(1, 0, Some(9), 0), ErrorKind::NotFound, "task 1.0 has no attempt 9: its latest is 1"),
        (ask(2, 0, None, 0), ErrorKind::Conflict, "task 2.0 never started, so it has no output"),
    ] {
        let refused = one.local.logs(request).await.map(drop).unwrap_err();
        assert_eq!((refused.kind, refused.message.as_str()), (kind, why));
    }
}

/// The worker may reconnect, so the error must not claim that there was no output.
#[tokio::test]
async fn a_task_that_waits_to_be_tried_again_has_had_an_output() {
    let one = One::start().await;
    one.run(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).await;
    one.submit("one").await;
    let ending = Ending::new(EndReason::Exit, one.local.clock.now());
    one.end_task(JobId(1), Ending { exit_code: Some(3), blameless: true, ..ending }).await;
    let request = LogRequest {
        task: TaskId { job: JobId(1), index: 0 },
        attempt: None,
        node: 0,
        rank: None,
        follow: false,
        tail: None,
        from: 0,
        times: false,
    };
    for is_cancelled in [false, true] {
        if is_cancelled {
            one.cancel(1).await;
        }
        let refused = one.local.logs(request.clone()).await.map(drop).unwrap_err();
        let why = "attempt 1.0.1 ran on a, which is unreachable";
        assert_eq!((refused.kind, refused.message.as_str()), (ErrorKind::NotFound, why));
    }
}

#[tokio::test]
async fn the_output_of_what_could_not_be_started_says_why() {
    let one = One::start().await;
    one.submit("one").await;
    let why = String::from("command `trian` was not found");
    let ending = Ending::new(EndReason::StartFailed, one.local.clock.now());
    one.end_task(JobId(1), Ending { message: Some(why), ..ending }).await;
    let request = LogRequest {
        task: TaskId { job: JobId(1), index: 0 },
        attempt: None,
        node: 0,
        rank: None,
        follow: false,
        tail: None,
        from: 0,
        times: false,
    };
    let printed: Vec<_> = one.local.logs(request).await.unwrap().collect().await;
    let text = printed.into_iter().flat_map(|chunk| chunk.unwrap().bytes).collect();
    let why = "drigs: task 1.0 could not be started: command `trian` was not found\n";
    assert_eq!(String::from_utf8(text).unwrap(), why);
}

#[tokio::test]
async fn a_failed_job_is_explained_by_its_last_lines() {
    let one = One::start().await;
    one.run(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).await;
    for name in ["talks", "is silent", "is forgotten"] {
        one.submit(name).await;
    }
    let tail = Tail { text: String::from("begun\nno data\n"), of: Bytes(14), rank: None };
    let ending = Ending::new(EndReason::Exit, one.local.clock.now());
    let ending = Ending { exit_code: Some(3), ..ending };
    let talked = Ending { tail: Some(Box::new(tail)), ..ending.clone() };
    one.end_task(JobId(1), talked.clone()).await;
    one.end_task(JobId(2), ending).await;
    one.end_task(JobId(3), talked).await;
    one.run(Command::RetireJobs { jobs: [JobId(3)].into() }).await;
    let mut told = String::new();
    for job in 1..=3 {
        let target = TargetRef::Job(JobId(job));
        let explained = one.local.explain(target, Consistency::Linearizable).await.unwrap();
        told += &format!("{job}\n{}\n", explained.lines.join("\n"));
    }
    expect![[r#"
        1
        it is over: EXIT (exit code 3)
        it printed last (`drigs logs 1` shows all of it):
          begun
          no data
        2
        it is over: EXIT (exit code 3)
        `drigs logs 2` shows what it printed
        3
        it is over: task 3.0 was the first to fail: EXIT (exit code 3); `drigs inspect 3` shows how each task ended
        it printed last (`drigs logs 3` shows all of it):
          begun
          no data
    "#]]
    .assert_eq(&told);
}

#[tokio::test]
async fn a_cancelled_job_is_explained_by_who_cancelled_it() {
    let one = One::start().await;
    one.submit("unwanted").await;
    one.submit("wanted no more").await;
    one.cancel(1).await;
    let task = Target::Task(TaskId { job: JobId(2), index: 0 });
    one.run(Command::CancelTasks { target: task, by: UserName::from("eve") }).await;
    let mut told = String::new();
    for target in ["1", "1.0", "2", "2.0"] {
        let asked = one.local.explain(target.parse().unwrap(), Consistency::Linearizable);
        let line = asked.await.unwrap().lines.swap_remove(0);
        told += &format!(
            "{target}: {}\n",
            line.rsplit_once(" by ").unwrap().1.split_once(' ').unwrap().0
        );
    }
    assert_eq!(told, "1: ada\n1.0: ada\n2: eve\n2.0: eve\n");
}

/// A job can be submitted between a reader's lookups in memory and in the store. The response must not carry the older position.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_job_is_never_seen_in_a_state_before_it() {
    let one = One::start().await;
    for number in 1..=150 {
        let local = one.local.clone();
        let reader = tokio::spawn(async move {
            loop {
                match local.job(JobId(number), Consistency::Stale).await {
                    Ok(seen) => return seen,
                    Err(error) => assert_eq!(error.kind, ErrorKind::NotFound, "{error}"),
                }
            }
        });
        let key = IdempotencyKey::new(number.to_string());
        let spec = JobSpec { command: vec![String::from("true")], ..JobSpec::default() };
        let submission = SubmitJob { spec, user: UserName::from("ada"), key };
        let command = Command::SubmitJob(Box::new(submission));
        let written = one.local.raft.propose(vec![command]).await.unwrap();
        let seen = reader.await.unwrap();
        assert!(seen.at.unwrap().index >= written.index, "job {number} at {:?}", seen.at);
        assert_eq!(seen.job.tasks.queued, 1, "job {number}");
    }
}

#[tokio::test]
async fn pages_hold_what_is_in_memory_and_what_has_left_it() {
    let one = One::start().await;
    for job in 1..=9 {
        one.submit(&format!("job-{job}")).await;
    }
    for job in [5, 6, 2, 8, 9, 1] {
        one.cancel(job).await;
    }
    one.run(Command::RetireJobs { jobs: [5, 6, 2, 8].map(JobId).into() }).await;
    let all: Vec<u64> = (1..=9).rev().collect();
    for limit in 1..=10 {
        assert_eq!(one.listed(limit).await, all, "{limit} a page");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_loop_stands_still_ends() {
    let fatals: Arc<Mutex<Vec<Fatal>>> = Arc::default();
    let told = fatals.clone();
    let one = One::start_with(move |fatal| told.lock().unwrap().push(fatal)).await;
    let (raft, stopping) = (one.local.raft.clone(), CancellationToken::new());
    let (lease, clock) = (Lease { length: Millis::from_secs(20) }, one.local.clock.clone());
    let (sender, mut terms) = watch::channel(None);
    let leading = leader::run(
        raft.clone(),
        lease,
        clock,
        Arc::default(),
        Arc::default(),
        sender,
        stopping.clone(),
    );
    let leading = tokio::spawn(leading);
    let led = tokio::time::timeout(DEADLINE, terms.wait_for(Option::is_some)).await;
    assert!(led.expect("the controller becomes leader").is_ok());

    let _watched = watchdog::start(raft.clone(), terms, Duration::from_millis(10)).unwrap();
    let (until_told, held) = (fatals.clone(), raft.clone());
    // Holding the read lock with a writer queued blocks the leader loop, which reads the state in every round.
    let holding = std::thread::spawn(move || {
        held.read(|_| {
            while until_told.lock().unwrap().is_empty() {
                std::thread::sleep(Duration::from_millis(5));
            }
        });
    });
    let changing = tokio::spawn(async move { raft.propose(vec![put_queue()]).await.map(drop) });
    let deadline = Instant::now() + DEADLINE;
    while fatals.lock().unwrap().is_empty() {
        assert!(Instant::now() < deadline, "the watchdog did not fire");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let fatal = fatals.lock().unwrap()[0].clone();
    assert_eq!(fatal.exit_code, Fatal::CORE);
    assert!(fatal.message.contains("has not come round"), "{}", fatal.message);
    holding.join().unwrap();
    changing.await.unwrap().unwrap();
    stopping.cancel();
    leading.await.unwrap();
}

/// Reading the leases under the state lock must not deadlock with the leader loop or with applying the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn looking_at_leases_holds_up_nobody() {
    let one = One::start().await;
    let (raft, stopping) = (one.local.raft.clone(), CancellationToken::new());
    let (lease, clock) = (Lease { length: Millis::from_secs(20) }, one.local.clock.clone());
    let (sender, mut terms) = watch::channel(None);
    let leading = leader::run(
        raft.clone(),
        lease,
        clock,
        Arc::default(),
        Arc::default(),
        sender,
        stopping.clone(),
    );
    let leading = tokio::spawn(leading);
    let led = tokio::time::timeout(DEADLINE, terms.wait_for(Option::is_some)).await;
    let term = led.expect("the controller becomes leader").unwrap().clone().unwrap();

    let over = Arc::new(AtomicBool::new(false));
    let lookers: Vec<_> = (0..3)
        .map(|_| {
            let (raft, term, over) = (raft.clone(), term.clone(), over.clone());
            std::thread::spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    raft.read(|_| assert_eq!(term.leases().lease(), lease));
                }
            })
        })
        .collect();
    for _ in 0..500 {
        let done = tokio::time::timeout(DEADLINE, raft.propose(vec![put_queue()])).await;
        done.expect("proposals still commit").unwrap();
    }
    let rounds = term.rounds();
    let deadline = Instant::now() + DEADLINE;
    while term.rounds() < rounds + 10 {
        assert!(Instant::now() < deadline, "the leader loop is stuck");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    over.store(true, Ordering::Relaxed);
    lookers.into_iter().for_each(|looker| looker.join().unwrap());
    stopping.cancel();
    leading.await.unwrap();
}

#[tokio::test]
async fn a_job_that_ran_again_has_run_since_its_last_start() {
    let one = One::start().await;
    one.run(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).await;
    one.submit("one").await;
    let failed = Ending { exit_code: Some(3), ..Ending::new(EndReason::Exit, Timestamp(0)) };
    one.end_task(JobId(1), failed.clone()).await;
    let ended_at = one.local.job(JobId(1), Consistency::Stale).await.unwrap().job.completed_at;
    while Some(one.local.clock.now()) <= ended_at {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    one.run(Command::RequeueTasks { target: Target::Job(JobId(1)) }).await;
    one.end_task(JobId(1), failed).await;
    for has_left_memory in [false, true] {
        if has_left_memory {
            one.run(Command::RetireJobs { jobs: [JobId(1)].into() }).await;
        }
        let filter = JobFilter { finished: true, limit: 1, ..JobFilter::default() };
        let listed = one.local.jobs(filter, Consistency::Stale).await.unwrap().jobs.remove(0);
        assert!(listed.started_at > ended_at, "{listed:?}");
        let shown = one.local.job(JobId(1), Consistency::Stale).await.unwrap().job;
        assert_eq!(shown, listed);
    }
}

#[tokio::test]
async fn a_worker_that_left_just_now_is_forgotten_later() {
    let mut one = One::start().await;
    one.register_worker().await;
    let stopping = CancellationToken::new();
    let (sender, terms) = watch::channel(None);
    let leading = leader::run(
        one.local.raft.clone(),
        Lease { length: Millis::from_secs(3600) },
        one.local.clock.clone(),
        Arc::default(),
        Arc::default(),
        sender,
        stopping.clone(),
    );
    let leading = tokio::spawn(leading);
    one.local.terms = terms;
    let led = tokio::time::timeout(DEADLINE, one.local.terms.wait_for(Option::is_some)).await;
    assert!(led.expect("the controller becomes leader").is_ok());
    let refused = one.local.act_on_worker(String::from("a"), WorkerAction::Forget).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Conflict);
    let why = "worker a is disconnected but its lease has not expired: it can be forgotten in ";
    assert!(refused.message.starts_with(why), "{refused}");
    stopping.cancel();
    leading.await.unwrap();
}

fn put_queue() -> Command {
    Command::PutQueue { name: QueueName::from("night"), queue: Queue::default() }
}

#[tokio::test]
async fn whoever_followed_another_history_is_told_of_the_gap() {
    let one = One::start().await;
    one.submit("a").await;
    let after = EventCursor { log: (1_000_000, 0), ..EventCursor::default() };
    let filter = EventFilter { after: Some(after), limit: 10, ..EventFilter::default() };
    let page = one.local.events(filter.clone(), Consistency::Linearizable).await.unwrap();
    let told = page.events.iter().map(|event| &*event.event).collect::<Vec<_>>();
    assert_eq!(told, ["GAP", "LEADER", "SUBMITTED"]);
    let filter = EventFilter { after: Some(page.next), ..filter };
    let page = one.local.events(filter, Consistency::Linearizable).await.unwrap();
    assert_eq!(page.events, [], "the gap must be reported only once");
}
