//! Tests the API handlers on a single-controller cluster without running workers.

mod any_command;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use expect_test::expect;
use futures::StreamExt as _;
use test_support::wait::{TIMEOUT, wait_until_async};
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use crate::raft::{self, Fatal, Raft};
use crate::store::end_of_entry;
use crate::{
    auth::audit::AuditLog,
    blobs::Storage,
    calls::{local::LocalApi, replica::Replica},
    history::recorder::Recorder,
    leadership::{leader, term::Term, watchdog},
    secrets::Secrets,
    workers::{hub::Sessions, lease::Lease},
};
use drigs_client::api::{
    ActRequest, Api as _, Consistency, ErrorKind, EventCursor, EventFilter, JobAction, JobFilter,
    LogRequest, SubmitRequest, TargetRef, WorkerAction, records::RecordFilter,
};
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::{
    Array, AttemptId, Backend, Bytes, Capabilities, EndReason, Ending, Epoch, IdempotencyKey,
    IndexSet, JobId, JobSpec, MilliCpus, Millis, Placement, Queue, QueueName, Slice, Tail, TaskId,
    Timestamp, UserName, WorkerId, WorkerName,
};
use drigs_core::state::{Command, RegisterWorker, SubmitJob, Target};

struct TestNode {
    local: Arc<LocalApi>,
    terms: watch::Sender<Option<Arc<Term>>>,
    _dir: tempfile::TempDir,
}

impl TestNode {
    async fn start() -> TestNode {
        TestNode::start_with(|fatal| panic!("{fatal:?}")).await
    }

    async fn start_with(on_fatal: impl Fn(Fatal) + Send + Sync + 'static) -> TestNode {
        let node = TestNode::below_floor(on_fatal).await;
        node.run(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).await;
        node
    }

    async fn below_floor(on_fatal: impl Fn(Fatal) + Send + Sync + 'static) -> TestNode {
        let dir = tempfile::tempdir().unwrap();
        let peers = [(1, String::from("127.0.0.1:1"))].into();
        let config = raft::Config {
            on_fatal: Arc::new(on_fatal),
            ..raft::Config::new(1, dir.path().into(), peers, None)
        };
        let clock = config.clock.clone();
        let raft = Raft::open(config).await.unwrap();
        wait_until_async("the controller leads", async || raft.linearize().await.is_ok()).await;
        let (sender, terms) = watch::channel(None);
        let audit = AuditLog::new(|| Timestamp(7));
        let replica = Replica { raft, terms, clock };
        let secrets = Secrets::new(replica.clone(), None, Default::default());
        let sessions =
            Sessions::new(replica.raft.clone(), replica.terms.clone(), secrets.variables.clone());
        let local =
            LocalApi::new(replica, sessions, Arc::default(), audit, Storage::default(), secrets);
        TestNode { local, terms: sender, _dir: dir }
    }

    /// Starts the leader loop, and waits for its first term.
    async fn lead(&self, lease: Lease, stopping: &CancellationToken) -> JoinHandle<()> {
        let Replica { raft, mut terms, clock } = self.local.replica.clone();
        let (planner, metrics) = Default::default();
        let run =
            leader::run(raft, lease, clock, planner, metrics, self.terms.clone(), stopping.clone());
        let leading = tokio::spawn(run);
        let led = tokio::time::timeout(TIMEOUT, terms.wait_for(Option::is_some)).await;
        assert!(led.expect("the controller becomes leader").is_ok());
        leading
    }

    async fn run(&self, command: Command) {
        for outcome in self.local.replica.raft.propose(vec![command]).await.unwrap().outcomes {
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
        self.run(Command::SubmitJob(Box::new(SubmitJob {
            spec,
            user,
            key,
            preferred: Default::default(),
            fallback: None,
        })))
        .await;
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
            capabilities: Capabilities::ALL,
            tenancy: Default::default(),
        };
        self.run(Command::RegisterWorker(registration)).await;
    }

    async fn run_task(&self, job: JobId) {
        self.end_task(job, Ending::new(EndReason::Success, self.local.replica.clock.now())).await;
    }

    /// Registers a worker, places the job's only task on it, and ends the task.
    async fn end_task(&self, job: JobId, ending: Ending) {
        self.end_array_task(TaskId { job, index: 0 }, ending).await;
    }

    async fn end_array_task(&self, task: TaskId, ending: Ending) {
        self.register_worker().await;
        let (worker, epoch) = (WorkerId(1), Epoch(1));
        let slice = Slice {
            worker,
            epoch,
            cpus: MilliCpus::from_cores(1),
            memory: Bytes(0),
            gpus: Vec::new(),
            first_rank: 0,
            ranks: 1,
        };
        let placement = Placement {
            task,
            slices: vec![slice],
            prefetch: false,
            revision: 0,
            pinned: [].into(),
            lender: None,
        };
        self.run(Command::PlaceTask(placement)).await;
        let number = self.local.replica.raft.read(|state| state.tasks.get(&task).unwrap().attempts);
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
async fn records_have_start_estimates_on_request() {
    let node = TestNode::start().await;
    node.register_worker().await;
    let hour = Millis::from_secs(3600);
    for key in ["one", "two", "three"] {
        let mut spec = JobSpec { time_limit: Some(hour), ..JobSpec::default() };
        spec.request.cpus = MilliCpus::from_cores(8);
        let (user, key) = (UserName::from("ada"), IdempotencyKey::new(key));
        node.run(Command::SubmitJob(Box::new(SubmitJob {
            spec,
            user,
            key,
            preferred: Default::default(),
            fallback: None,
        })))
        .await;
    }
    let starts = async |estimates| -> Vec<Timestamp> {
        let filter = RecordFilter { estimates, limit: 10, ..RecordFilter::default() };
        let page = node.local.records(filter, Consistency::Stale).await.unwrap();
        page.jobs.iter().flat_map(|job| &job.starts).map(|start| start.at).collect()
    };
    assert_eq!(starts(false).await, []);
    let starts = starts(true).await;
    assert_eq!((starts.len(), starts[0].since(starts[1])), (3, hour));
}

#[tokio::test]
async fn extreme_jobs_are_stored_and_shown() {
    let node = TestNode::start().await;
    node.register_worker().await;
    let submit = |(key, spec): (usize, JobSpec)| {
        let key = IdempotencyKey::new(key.to_string());
        Command::SubmitJob(Box::new(SubmitJob {
            spec,
            user: "ada".into(),
            key,
            preferred: Default::default(),
            fallback: None,
        }))
    };
    let commands =
        drigs_client::spec::testing::all_specs().into_iter().enumerate().map(submit).collect();
    let outcomes = node.local.replica.raft.propose(commands).await.unwrap().outcomes;
    let accepted = outcomes.iter().flatten().count();
    assert!(accepted > outcomes.len() / 2, "{accepted}");
    let jobs = node.listed(10_000).await;
    assert_eq!(jobs.len(), accepted);
    for job in jobs {
        node.local.job(JobId(job), Consistency::Stale).await.unwrap();
    }
}

#[tokio::test]
async fn responses_carry_their_log_position() {
    let node = TestNode::below_floor(|fatal| panic!("{fatal:?}")).await;
    let request = |key: &str| SubmitRequest {
        spec: JobSpec { command: vec![String::from("true")], ..JobSpec::default() },
        user: UserName::from("ada"),
        key: IdempotencyKey::new(key),
        strict: false,
        dry_run: false,
        user_is_meant: false,
    };
    let too_early = node.local.submit(request("one")).await.unwrap_err();
    assert_eq!(too_early.message, "the cluster is still starting");
    node.run(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).await;
    let first = node.local.submit(request("one")).await.unwrap();
    let (id, entered) = (first.job_id.unwrap(), first.at.unwrap());
    assert_eq!(entered.node, 1);
    let second = node.local.submit(request("two")).await.unwrap().at.unwrap();
    assert_eq!((second.index, second.term), (entered.index + 1, entered.term));
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        assert_eq!(node.local.job(id, consistency).await.unwrap().at, Some(second));
        let missing = node.local.job(JobId(99), consistency).await.unwrap_err();
        assert_eq!((missing.kind, missing.at), (ErrorKind::NotFound, Some(second)));
    }
    let cancel = || {
        let (target, by) = (TargetRef::Job(id), UserName::from("ada"));
        node.local.act_once(ActRequest { target, action: JobAction::Cancel, by, key: None })
    };
    let cancelled = cancel().await.unwrap().at.unwrap();
    assert_eq!(cancelled.index, second.index + 1);
    let refused = cancel().await.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Conflict);
    assert_eq!(refused.at.map(|at| at.index), Some(cancelled.index + 1));
    let dry = SubmitRequest { dry_run: true, ..request("three") };
    assert_eq!(node.local.submit(dry).await.unwrap().at, None);
}

#[tokio::test]
async fn hold_and_release_reject_single_tasks() {
    let node = TestNode::start().await;
    node.submit("one").await;
    let task = TargetRef::Task(TaskId { job: JobId(1), index: 0 });
    for (action, expected) in [
        (JobAction::Hold, "only whole jobs can be held, not individual tasks: run `drigs hold 1`"),
        (
            JobAction::Release,
            "only whole jobs can be released, not individual tasks: run `drigs release 1`",
        ),
    ] {
        let refused = node.local.act(task, action, UserName::from("ada")).await.unwrap_err();
        assert_eq!((refused.kind, refused.message.as_str()), (ErrorKind::Invalid, expected));
    }
    let job = node.local.job(JobId(1), Consistency::Stale).await.unwrap();
    assert_eq!(job.held_by, None);
}

#[tokio::test]
async fn missing_output_gives_a_specific_error() {
    let node = TestNode::start().await;
    node.submit("one").await;
    node.run_task(JobId(1)).await;
    node.submit("cancelled").await;
    node.cancel(2).await;
    let log = |job, index, attempt, node| LogRequest {
        attempt,
        node,
        follow: true,
        ..LogRequest::new(TaskId { job: JobId(job), index })
    };
    for (request, kind, expected) in [
        (log(1, 77, None, 0), ErrorKind::NotFound, "job 1 has no task 77"),
        (log(1, 0, None, 3), ErrorKind::NotFound, "task 1.0 has no node 3: its last node is 0"),
        (
            log(1, 0, Some(9), 0),
            ErrorKind::NotFound,
            "task 1.0 has no attempt 9: its latest attempt is 1",
        ),
        (log(2, 0, None, 0), ErrorKind::Conflict, "task 2.0 never started, so it has no output"),
    ] {
        let refused = node.local.logs(request).await.map(drop).unwrap_err();
        assert_eq!((refused.kind, refused.message.as_str()), (kind, expected));
    }
}

/// The worker may reconnect, so the error must not claim that there was no output.
#[tokio::test]
async fn logs_of_a_requeued_task_name_the_unreachable_worker() {
    let node = TestNode::start().await;
    node.submit("one").await;
    let ending = Ending::new(EndReason::Exit, node.local.replica.clock.now());
    node.end_task(JobId(1), Ending { exit_code: Some(3), blameless: true, ..ending }).await;
    let request = LogRequest::new(TaskId { job: JobId(1), index: 0 });
    for is_cancelled in [false, true] {
        if is_cancelled {
            node.cancel(1).await;
        }
        let refused = node.local.logs(request.clone()).await.map(drop).unwrap_err();
        let expected = "attempt 1.0.1 ran on a, which is unreachable";
        assert_eq!((refused.kind, refused.message.as_str()), (ErrorKind::NotFound, expected));
    }
}

#[tokio::test]
async fn logs_show_the_start_error() {
    let node = TestNode::start().await;
    node.submit("one").await;
    let expected = String::from("command `trian` was not found");
    let ending = Ending::new(EndReason::StartFailed, node.local.replica.clock.now());
    node.end_task(JobId(1), Ending { message: Some(expected), ..ending }).await;
    let request = LogRequest::new(TaskId { job: JobId(1), index: 0 });
    let printed: Vec<_> = node.local.logs(request).await.unwrap().collect().await;
    let text = printed.into_iter().flat_map(|chunk| chunk.unwrap().bytes).collect();
    let expected = "drigs: task 1.0 could not be started: command `trian` was not found\n";
    assert_eq!(String::from_utf8(text).unwrap(), expected);
}

#[tokio::test]
async fn a_failed_job_is_explained_by_its_last_lines() {
    let node = TestNode::start().await;
    for name in ["talks", "is silent", "is forgotten"] {
        node.submit(name).await;
    }
    let tail = Tail { text: String::from("begun\nno data\n"), of: Bytes(14), rank: None };
    let ending = Ending::new(EndReason::Exit, node.local.replica.clock.now());
    let ending = Ending { exit_code: Some(3), ..ending };
    let with_tail = Ending { tail: Some(Box::new(tail)), ..ending.clone() };
    node.end_task(JobId(1), with_tail.clone()).await;
    node.end_task(JobId(2), ending).await;
    node.end_task(JobId(3), with_tail).await;
    node.run(Command::RetireJobs { jobs: [JobId(3)].into() }).await;
    let mut seen = String::new();
    for job in 1..=3 {
        let target = TargetRef::Job(JobId(job));
        let explained = node.local.explain(target, Consistency::Linearizable).await.unwrap();
        seen += &format!("{job}\n{}\n", explained.lines.join("\n"));
    }
    expect![[r#"
        1
        finished: EXIT (exit code 3)
        last lines of output (`drigs logs 1` shows all):
          begun
          no data
        2
        finished: EXIT (exit code 3)
        `drigs logs 2` shows the output
        3
        finished: task 3.0 was the first to fail: EXIT (exit code 3); `drigs inspect 3` shows how each task ended
        last lines of output (`drigs logs 3` shows all):
          begun
          no data
    "#]]
    .assert_eq(&seen);
}

#[tokio::test]
async fn a_cancelled_job_is_explained_by_who_cancelled_it() {
    let node = TestNode::start().await;
    node.submit("unwanted").await;
    node.submit("wanted no more").await;
    node.cancel(1).await;
    let task = Target::Task(TaskId { job: JobId(2), index: 0 });
    node.run(Command::CancelTasks { target: task, by: UserName::from("eve") }).await;
    let mut seen = String::new();
    for target in ["1", "1.0", "2", "2.0"] {
        let reply = node.local.explain(target.parse().unwrap(), Consistency::Linearizable);
        let line = reply.await.unwrap().lines.swap_remove(0);
        seen += &format!(
            "{target}: {}\n",
            line.rsplit_once(" by ").unwrap().1.split_once(' ').unwrap().0
        );
    }
    assert_eq!(seen, "1: ada\n1.0: ada\n2: eve\n2.0: eve\n");
}

/// A job can be submitted between a reader's lookups in memory and in the store. The response must not carry the older position.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_job_is_never_read_at_a_position_before_its_submission() {
    let node = TestNode::start().await;
    for number in 1..=150 {
        let local = node.local.clone();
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
        let submission = SubmitJob {
            spec,
            user: UserName::from("ada"),
            key,
            preferred: Default::default(),
            fallback: None,
        };
        let command = Command::SubmitJob(Box::new(submission));
        let written = node.local.replica.raft.propose(vec![command]).await.unwrap();
        let seen = reader.await.unwrap();
        assert!(seen.at.unwrap().index >= written.index, "job {number} at {:?}", seen.at);
        assert_eq!(seen.job.tasks.queued, 1, "job {number}");
    }
}

#[tokio::test]
async fn pages_merge_in_memory_and_retired_jobs() {
    let node = TestNode::start().await;
    for job in 1..=9 {
        node.submit(&format!("job-{job}")).await;
    }
    for job in [5, 6, 2, 8, 9, 1] {
        node.cancel(job).await;
    }
    node.run(Command::RetireJobs { jobs: [5, 6, 2, 8].map(JobId).into() }).await;
    let all: Vec<u64> = (1..=9).rev().collect();
    for limit in 1..=10 {
        assert_eq!(node.listed(limit).await, all, "{limit} a page");
    }
}

#[tokio::test]
async fn records_list_every_task_once_from_memory_and_the_archive() {
    let node = TestNode::start().await;
    node.submit("archived").await;
    node.run_task(JobId(1)).await;
    // The arrays have the numbers 2 to 6 and 7 to 11.
    for (job, key) in [(2, "finished"), (7, "unfinished")] {
        let array = Array { indices: IndexSet::from_range(0, 4), max_running: None };
        let mut spec = JobSpec { array: Some(Box::new(array)), ..JobSpec::default() };
        spec.batch_mut().numbered_tasks = true;
        spec.env.insert(String::from("NAME"), String::from("value"));
        let (user, key) = (UserName::from("ada"), IdempotencyKey::new(key));
        node.run(Command::SubmitJob(Box::new(SubmitJob {
            spec,
            user,
            key,
            preferred: Default::default(),
            fallback: None,
        })))
        .await;
        for index in [0, 1, 3] {
            let success = Ending::new(EndReason::Success, node.local.replica.clock.now());
            node.end_array_task(TaskId { job: JobId(job), index }, success).await;
        }
    }
    node.cancel(2).await;
    node.run(Command::RetireJobs { jobs: [1, 2].map(JobId).into() }).await;

    let list = async |mut filter: RecordFilter| {
        let mut tasks = Vec::new();
        loop {
            let page = node.local.records(filter.clone(), Consistency::Stale).await.unwrap();
            for (job, task) in
                page.jobs.iter().flat_map(|job| job.tasks.iter().map(move |it| (job, it)))
            {
                assert!(job.spec.env.is_empty());
                let describe = |index| {
                    format!("{}.{index} {} {}", job.job_id, task.status, task.workers.len())
                };
                tasks.extend(task.indices.iter().map(describe));
            }
            filter.from = page.next;
            if page.next.is_none() {
                tasks.sort();
                return tasks;
            }
        }
    };
    let unfinished = RecordFilter { limit: 10, ..RecordFilter::default() };
    assert_eq!(list(unfinished.clone()).await, ["7.2 QUEUED 0", "7.4 QUEUED 0"]);
    let all = RecordFilter { finished_since: Some(Timestamp(0)), archived: true, ..unfinished };
    let tasks = list(all.clone()).await;
    let first = ["1.0 COMPLETED 1", "2.0 COMPLETED 1", "2.1 COMPLETED 1", "2.2 CANCELLED 0"];
    assert_eq!((tasks.len(), &tasks[..4]), (11, &first.map(String::from)[..]));
    for limit in 1..=8 {
        assert_eq!(list(RecordFilter { limit, ..all.clone() }).await, tasks, "{limit} a page");
        let ids = [5, 11, 99].map(JobId).into();
        assert_eq!(list(RecordFilter { limit, ids, ..all.clone() }).await, tasks[1..]);
    }
    assert_eq!(list(RecordFilter { archived: false, ..all }).await, tasks[6..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_leader_loop_is_fatal() {
    let (report, fatals) = std::sync::mpsc::channel();
    let node = TestNode::start_with(move |fatal| _ = report.send(fatal)).await;
    let (raft, stopping) = (node.local.replica.raft.clone(), CancellationToken::new());
    let leading = node.lead(Lease { length: Millis::from_secs(20) }, &stopping).await;
    let terms = node.terms.subscribe();

    // A held read lock with a writer queued blocks the leader loop, which reads the state in every round. The lock must come
    // first: a write that finishes before it blocks nothing.
    let (fatal, changing) = raft.read(|_| {
        let writer = raft.clone();
        let changing =
            tokio::spawn(async move { writer.propose(vec![put_queue()]).await.map(drop) });
        let _watched = watchdog::start(raft.clone(), terms, Duration::from_millis(10)).unwrap();
        (fatals.recv_timeout(TIMEOUT).expect("the watchdog fires"), changing)
    });
    assert_eq!(fatal.exit_code, Fatal::CORE);
    assert!(fatal.message.contains("made no progress"), "{}", fatal.message);
    changing.await.unwrap().unwrap();
    stopping.cancel();
    leading.await.unwrap();
}

/// Reading the leases under the state lock must not deadlock with the leader loop or with applying the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_leases_does_not_deadlock() {
    let node = TestNode::start().await;
    let (raft, stopping) = (node.local.replica.raft.clone(), CancellationToken::new());
    let lease = Lease { length: Millis::from_secs(20) };
    let leading = node.lead(lease, &stopping).await;
    let term = node.local.replica.term().unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..3)
        .map(|_| {
            let (raft, term, stop) = (raft.clone(), term.clone(), stop.clone());
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    raft.read(|_| assert_eq!(term.leases().lease(), lease));
                }
            })
        })
        .collect();
    for _ in 0..500 {
        let done = tokio::time::timeout(TIMEOUT, raft.propose(vec![put_queue()])).await;
        done.expect("proposals still commit").unwrap();
    }
    let rounds = term.rounds();
    wait_until_async("the leader loop goes on", async || term.rounds() >= rounds + 10).await;
    stop.store(true, Ordering::Relaxed);
    readers.into_iter().for_each(|reader| reader.join().unwrap());
    stopping.cancel();
    leading.await.unwrap();
}

#[tokio::test]
async fn a_requeued_job_shows_its_latest_start_time() {
    let node = TestNode::start().await;
    node.submit("one").await;
    let failed = Ending { exit_code: Some(3), ..Ending::new(EndReason::Exit, Timestamp(0)) };
    node.end_task(JobId(1), failed.clone()).await;
    let ended_at = node.local.job(JobId(1), Consistency::Stale).await.unwrap().job.completed_at;
    while Some(node.local.replica.clock.now()) <= ended_at {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    node.run(Command::RequeueTasks { target: Target::Job(JobId(1)) }).await;
    node.end_task(JobId(1), failed).await;
    for has_left_memory in [false, true] {
        if has_left_memory {
            node.run(Command::RetireJobs { jobs: [JobId(1)].into() }).await;
        }
        let filter = JobFilter { finished: true, limit: 1, ..JobFilter::default() };
        let listed = node.local.jobs(filter, Consistency::Stale).await.unwrap().jobs.remove(0);
        assert!(listed.started_at > ended_at, "{listed:?}");
        let shown = node.local.job(JobId(1), Consistency::Stale).await.unwrap().job;
        assert_eq!(shown, listed);
    }
}

#[tokio::test]
async fn a_worker_cannot_be_forgotten_during_its_lease() {
    let node = TestNode::start().await;
    node.register_worker().await;
    let stopping = CancellationToken::new();
    let leading = node.lead(Lease { length: Millis::from_secs(3600) }, &stopping).await;
    let refused = node.local.act_on_worker(String::from("a"), WorkerAction::Forget).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Conflict);
    let expected = "worker a is disconnected but its lease has not expired, so it may still be running jobs: it can be forgotten in ";
    assert!(refused.message.starts_with(expected), "{refused}");
    stopping.cancel();
    leading.await.unwrap();
}

#[tokio::test]
async fn events_that_left_memory_are_read_from_the_history_file() {
    let node = TestNode::start().await;
    node.submit("a").await;
    let (feed, Replica { raft, clock, .. }) =
        (node.local.events.clone(), node.local.replica.clone());
    let (api, max_size) = (Arc::new(node.local.clone()), Bytes::from_mib(8));
    let recorder = Recorder::start(feed.clone(), api, clock, Arc::default(), max_size).unwrap();
    // Each entry has more events than one write stores, and all together have more than the buffer holds.
    for _ in 0..6 {
        let index = raft.propose(vec![put_queue(); 1500]).await.unwrap().index;
        wait_until_async("the events are stored", async || {
            feed.file.call(|db| db.position()).await.unwrap() >= end_of_entry(index)
        })
        .await;
    }
    recorder.finish().await;
    assert!(raft.events().complete_after() > (0, 0), "the buffer must have dropped events");

    let mut filter = EventFilter { limit: 10_000, ..EventFilter::default() };
    let newest = node.local.events(filter.clone(), Consistency::Linearizable).await.unwrap();
    assert_eq!(newest.events.iter().filter(|event| event.event == "QUEUE").count(), 9000);
    (filter.after, filter.limit) = (Some(EventCursor::default()), 700);
    for expected in newest.events.chunks(700) {
        let page = node.local.events(filter.clone(), Consistency::Linearizable).await.unwrap();
        assert!(page.events == expected, "the page after {:?} differs", filter.after);
        filter.after = Some(page.next);
    }
}

fn put_queue() -> Command {
    Command::PutQueue { name: QueueName::from("night"), queue: Queue::default() }
}

#[tokio::test]
async fn a_cursor_from_another_history_gets_a_gap_event() {
    let node = TestNode::start().await;
    node.submit("a").await;
    let after = EventCursor { log: (1_000_000, 0), ..EventCursor::default() };
    let filter = EventFilter { after: Some(after), limit: 10, ..EventFilter::default() };
    let page = node.local.events(filter.clone(), Consistency::Linearizable).await.unwrap();
    let seen = page.events.iter().map(|event| &*event.event).collect::<Vec<_>>();
    assert_eq!(seen, ["GAP", "LEADER", "UPGRADED", "SUBMITTED"]);
    let filter = EventFilter { after: Some(page.next), ..filter };
    let page = node.local.events(filter, Consistency::Linearizable).await.unwrap();
    assert_eq!(page.events, [], "the gap must be reported only once");
}
