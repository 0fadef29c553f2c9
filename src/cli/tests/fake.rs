//! A fake cluster that returns canned responses and records its calls.

use std::{
    collections::{BTreeMap, VecDeque},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future, stream};

use crate::{Format, Screen, Session};
use drigs_client::api::metrics::{MetricsFilter, MetricsReport};
use drigs_client::api::{
    ActRequest, Acted, Answer, Api, ApiError, BackupStream, ClusterView, Consistency, EndingView,
    ErrorKind, EventCursor, EventFilter, EventPage, EventView, GpuView, JobDetail, JobFilter,
    JobPage, JobView, LogChunk, LogRequest, LogStream, MemberAction, MemberView, Printed,
    QueueView, StatusView, SubmitRequest, Submitted, TargetRef, TaskCountsView, TaskFilter,
    TaskPage, TaskView, TokenView, UsageFilter, UsageReport, UsageRow, WaitAnswer, WorkerAction,
    WorkerView,
    offline::{
        BackupView, LostMember, Offline, RecoveredView, RestoreRequest, RestoredView, SurvivorView,
    },
    results::{CurveFilter, TaskCurves},
};
use drigs_client::doctor::{Check, Doctor, Scope};
use drigs_core::model::{
    AttemptId, Bytes, Capabilities, ComputeCapability, EndReason, Explanation, Grant, Isolation,
    JobId, JobSpec, MilliCpus, Millis, Queue, Role, RuleChange, Rules, TaskState, Timestamp,
    TokenChange, TokenName, Usage, UserName, WaitReason,
};

/// The fixed time of all CLI tests: 2026-01-31 12:00:00 UTC.
pub const NOW: Timestamp = Timestamp(1_769_860_800_000);

#[derive(Clone, Debug, Default)]
pub struct Fake {
    pub calls: Arc<Mutex<Vec<String>>>,
    /// Errors to return from the next calls, in order.
    pub faults: Arc<Mutex<VecDeque<ErrorKind>>>,
    /// Whether controllers other than the configured one are reachable.
    pub peers_up: bool,
    /// Overrides the cluster status that all controllers report.
    pub cluster: Option<ClusterView>,
    /// States of task 14.3 to return from successive queries.
    pub task_states: Arc<Mutex<VecDeque<TaskView>>>,
    /// Whether the controller is still waiting for its peers to bootstrap the cluster.
    pub is_forming: bool,
    /// If there are any, the tasks of every job, with their curves.
    pub sweep: Vec<(TaskView, TaskCurves)>,
}

impl Fake {
    pub fn failing(faults: impl IntoIterator<Item = ErrorKind>) -> Fake {
        let faults = Arc::new(Mutex::new(faults.into_iter().collect()));
        Fake { faults, ..Fake::default() }
    }

    /// Returns a fake of another controller in the same cluster.
    pub fn peer(&self) -> Fake {
        match self.peers_up {
            true => Fake { cluster: self.cluster.clone(), ..Fake::default() },
            false => Fake::failing([ErrorKind::Unavailable]),
        }
    }

    fn answer<T: Send + 'static>(&self, call: String, answer: T) -> Answer<T> {
        self.calls.lock().unwrap().push(call);
        let fault = self.faults.lock().unwrap().pop_front();
        let answer = match fault {
            Some(kind) => Err(ApiError::new(kind, format!("the cluster says {kind:?}"))),
            None => Ok(answer),
        };
        future::ready(answer).boxed()
    }
}

/// Runs `command` against `fake` as user `ada`, on an 80-column terminal at the time [`NOW`].
pub fn with_session<T>(
    fake: &Fake,
    out: &mut Vec<u8>,
    err: &mut Vec<u8>,
    command: impl AsyncFnOnce(Session<'_>) -> T,
) -> T {
    let screen = Screen {
        out,
        err,
        format: Format::Table,
        header: true,
        width: Some(80),
        colours: false,
        time_zone: jiff::tz::TimeZone::UTC,
        clock: &|| NOW,
        clear: false,
        document: Default::default(),
    };
    let connect_to = &|_| Ok(Box::new(fake.peer()) as Box<dyn Api>);
    let (user, consistency) = (UserName::from("ada"), Consistency::Linearizable);
    let session = Session {
        api: fake,
        connect_to,
        screen,
        user,
        consistency,
        offline: &FakeFiles,
        doctor: &NoGpus,
        remote: None,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(command(session))
}

/// A machine without GPUs, on which no check applies.
struct NoGpus;

impl Doctor for NoGpus {
    fn run<'a>(&self, _: Scope<'a>) -> futures::future::LocalBoxFuture<'a, Vec<Check>> {
        Box::pin(async { Vec::new() })
    }

    fn describe_gpus(&self) -> futures::future::LocalBoxFuture<'static, Vec<String>> {
        Box::pin(async { vec![String::from("none")] })
    }
}

fn before(seconds: u64) -> Timestamp {
    Timestamp(NOW.0 - seconds * 1000)
}

/// Returns one job for each state that is displayed differently.
pub fn jobs() -> Vec<JobView> {
    let job = |id, name: &str, status| JobView {
        job_id: JobId(id),
        name: name.to_owned(),
        user: UserName::from("ada"),
        queue: String::from("default"),
        status,
        reason: None,
        priority: 0,
        submitted_at: before(7200),
        started_at: None,
        completed_at: None,
        tasks: TaskCountsView::default(),
        cpus: MilliCpus::from_cores(1),
        memory: Bytes(0),
        gpus: 0,
        gpus_per_node: 0,
        nodes: 1,
        is_array: false,
        workers: Vec::new(),
        ended: None,
        time_limit_ms: None,
        warnings: Vec::new(),
        asleep: false,
        has_unstored_snapshot: false,
        command: None,
        project: None,
        sweep_values: None,
        readers: Vec::new(),
    };
    let ended = |reason: &str, exit_code, signal| EndingView {
        reason: reason.to_owned(),
        exit_code,
        signal,
        message: None,
    };
    vec![
        JobView { reason: Some(WaitReason::Held), ..job(16, "held", TaskState::Pending) },
        JobView {
            reason: Some(WaitReason::Resources),
            gpus: 16,
            gpus_per_node: 8,
            nodes: 2,
            priority: 5,
            cpus: MilliCpus(1500),
            memory: Bytes::from_gib(64),
            time_limit_ms: Some(14_400_000),
            ..job(15, "a-very-long-name-of-a-job-that-somebody-chose", TaskState::Queued)
        },
        JobView {
            tasks: TaskCountsView {
                running: 4,
                queued: 93,
                completed: 2,
                failed: 1,
                ..Default::default()
            },
            is_array: true,
            workers: ["gpu-box-1", "gpu-box-2", "gpu-box-3", "gpu-box-4", "gpu-box-5"]
                .map(String::from)
                .into(),
            started_at: Some(before(3661)),
            gpus: 1,
            gpus_per_node: 1,
            ..job(14, "sweep", TaskState::Running)
        },
        JobView {
            started_at: Some(before(100)),
            completed_at: Some(before(98)),
            ..job(13, "true", TaskState::Completed)
        },
        JobView {
            started_at: Some(before(100)),
            completed_at: Some(before(40)),
            ended: Some(ended("EXIT", Some(3), None)),
            ..job(12, "exits", TaskState::Failed)
        },
        JobView {
            started_at: Some(before(100)),
            completed_at: Some(before(40)),
            ended: Some(ended("SIGNAL", None, Some(9))),
            ..job(11, "dies", TaskState::Failed)
        },
        JobView {
            completed_at: Some(before(40)),
            ended: Some(ended("USER", None, None)),
            ..job(10, "unwanted", TaskState::Cancelled)
        },
    ]
}

/// Index of the task that runs on two workers.
const GANG: u32 = 50;

pub fn task(index: u32, status: TaskState) -> TaskView {
    TaskView {
        stage: None,
        latest_end: None,
        earlier_run: None,
        parameters: Default::default(),
        results: None,
        task_id: format!("14.{index}"),
        index,
        status,
        attempt: 1,
        failures: 0,
        worker_names: vec![String::from("gpu-box-1")],
        gpus: vec![String::from("GPU-0000-0"), String::from("GPU-9b1f2c3d-77aa")],
        placed_at: Some(before(62)),
        started_at: Some(before(61)),
        ended_at: None,
        stopping: false,
        ended: None,
    }
}

impl Api for Fake {
    fn submit(&self, request: SubmitRequest) -> Answer<Submitted> {
        let call = format!(
            "submit {:?} as {}{}{}{}",
            request.spec.command,
            request.user,
            if request.strict { " strict" } else { "" },
            if request.dry_run { " dry" } else { "" },
            if request.key.to_string().len() == 36 {
                String::new()
            } else {
                format!(" key {}", request.key)
            },
        );
        let warned = request.spec.request.gpus.count > 100;
        self.answer(
            call,
            Submitted {
                job_id: (!request.dry_run).then_some(JobId(12)),
                tasks: request.spec.tasks(),
                warnings: warned
                    .then(|| String::from("no worker has 101 GPUs"))
                    .into_iter()
                    .collect(),
                at: None,
            },
        )
    }

    fn jobs(&self, filter: JobFilter, consistency: Consistency) -> Answer<JobPage> {
        let first = filter.before.is_none();
        let call = format!("jobs {filter:?} {consistency:?}");
        let jobs = jobs().into_iter().filter(|job| filter.finished || !job.status.is_final());
        let jobs = jobs.filter(|job| first == (job.job_id > JobId(14)));
        self.answer(call, JobPage { jobs: jobs.collect(), next: first.then_some(JobId(15)) })
    }

    fn job(&self, id: JobId, _: Consistency) -> Answer<JobDetail> {
        let Some(job) = jobs().into_iter().find(|job| job.job_id == id) else {
            let error = ApiError::new(
                ErrorKind::NotFound,
                format!("no job {id}; `drigs jobs -a` lists them"),
            );
            return future::ready(Err(error)).boxed();
        };
        let mut spec = JobSpec {
            command: ["python", "train.py", "--name", "a b"].map(String::from).into(),
            env: BTreeMap::from([("HF_HOME".to_owned(), "/data".to_owned())]),
            time_limit: job.time_limit_ms.map(drigs_core::model::Millis),
            ..JobSpec::default()
        };
        spec.request.gpus.count = job.gpus_per_node;
        spec.array = job.is_array.then(|| {
            let indices = drigs_core::model::IndexSet::from_range(0, 99);
            Box::new(drigs_core::model::Array { indices, max_running: Some(4) })
        });
        let task_list = if job.is_array { vec![task(3, TaskState::Running)] } else { Vec::new() };
        let detail = JobDetail {
            job,
            spec,
            waits_for: vec![JobId(3)],
            held_by: None,
            expires_at: None,
            task_list,
            packages: Vec::new(),
            at: None,
        };
        self.answer(format!("job {id}"), detail)
    }

    fn tasks(&self, filter: TaskFilter, _: Consistency) -> Answer<TaskPage> {
        let is_read = |call: &String| call.starts_with("logs") && !call.contains("from: 0");
        let is_finished = self.calls.lock().unwrap().iter().any(is_read);
        let status = if is_finished { TaskState::Completed } else { TaskState::Running };
        let next = self.task_states.lock().unwrap().pop_front();
        let tasks = match filter.index {
            Some(GANG) => vec![TaskView {
                worker_names: ["gpu-box-1", "gpu-box-2"].map(String::from).into(),
                gpus: ["GPU-0000-0", "GPU-0000-1", "GPU-0002-0"].map(String::from).into(),
                ..task(GANG, TaskState::Running)
            }],
            Some(index) if index < 100 => vec![next.unwrap_or_else(|| task(index, status))],
            Some(_) => Vec::new(),
            None => self.sweep.iter().map(|(task, _)| task.clone()).collect(),
        };
        self.answer(
            format!("tasks {} {:?}", filter.job, filter.index),
            TaskPage { tasks, next: None },
        )
    }

    fn curves(&self, filter: CurveFilter) -> Answer<Vec<TaskCurves>> {
        let found = filter.tasks.iter().map(|it| self.sweep[*it as usize].1.clone());
        self.answer(format!("curves {:?}", filter.tasks), found.collect())
    }

    fn explain(&self, target: TargetRef, _: Consistency) -> Answer<Explanation> {
        if target == TargetRef::Job(JobId(2)) {
            let recovering = Explanation {
                target: String::from("2"),
                state: TaskState::Recovering,
                reason: Some(WaitReason::Recovering),
                ended: None,
                lines: vec![String::from("2.0.1 may still run on gpu-box-1.")],
                ahead: None,
                earliest_start: None,
                start_basis: None,
            };
            return self.answer(format!("explain {target:?}"), recovering);
        }
        self.answer(
            format!("explain {target:?}"),
            Explanation {
                target: String::from("15"),
                state: TaskState::Queued,
                reason: Some(WaitReason::Resources),
                ended: None::<EndReason>,
                lines: vec![
                    String::from("It needs 8 GPUs on each of 2 workers."),
                    String::from(
                        "3 of 3 workers have too few free GPUs: job 14 holds 4 of gpu-box-1.",
                    ),
                ],
                ahead: Some(2),
                earliest_start: Some(Timestamp(NOW.0 + 600_000)),
                start_basis: Some(drigs_core::model::StartBasis::TimeLimits),
            },
        )
    }

    fn act_once(&self, ActRequest { target, action, by, key: _ }: ActRequest) -> Answer<Acted> {
        self.answer(format!("act {target:?} {action:?} by {by}"), Acted::default())
    }

    fn wait(&self, ids: Vec<JobId>, _: Duration) -> Answer<WaitAnswer> {
        let jobs: Vec<JobView> =
            ids.iter().flat_map(|id| jobs().into_iter().find(|job| job.job_id == *id)).collect();
        let done = jobs.iter().all(|job| job.status.is_final());
        self.answer(format!("wait {ids:?}"), WaitAnswer { jobs, done })
    }

    fn logs(&self, request: LogRequest) -> Answer<LogStream> {
        let (from, times) = (request.from, request.times);
        let (task, number) = (request.task, request.attempt.unwrap_or(2));
        let chunk = move |offset: u64, text: &str| LogChunk {
            attempt: AttemptId { task, number },
            offset,
            bytes: text.as_bytes().to_vec(),
            dropped: if offset == 0 { 2048 } else { 0 },
            times: Vec::from_iter(times.then_some(Printed { from: offset, at: NOW })),
        };
        let broken = Err(ApiError::new(ErrorKind::Unavailable, "the stream broke"));
        // A stream from offset 0 fails after its first chunk.
        let chunks = match from {
            0 => vec![Ok(chunk(0, "epoch 1\n")), broken],
            from => vec![Ok(chunk(from, "epoch 2\n"))],
        };
        self.answer(format!("logs {request:?}"), stream::iter(chunks).boxed())
    }

    fn workers(&self, _: Consistency) -> Answer<Vec<WorkerView>> {
        let worker = |id: &str, name: &str, status: &str, reason: Option<&str>| WorkerView {
            owner: None,
            worker_id: id.to_owned(),
            name: name.to_owned(),
            address: String::from("10.0.0.5"),
            node_address: String::from("10.0.0.5"),
            status: status.to_owned(),
            reason: reason.map(str::to_owned),
            version: String::from("0.2.0"),
            cpus: MilliCpus::from_cores(64),
            cpus_used: MilliCpus(1500),
            memory: Bytes::from_gib(512),
            memory_used: Bytes::from_gib(64),
            gpus: 8,
            gpus_used: 1,
            running: 1,
            labels: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
            ephemeral: false,
            registered_at: before(100_000),
            heard_ms_ago: Some(1200),
            host: None,
            capabilities: Capabilities::NONE,
            confinement: Some(Isolation {
                memory: id == "w1",
                cpus: true,
                how: String::from("control groups"),
            }),
        };
        self.answer(
            String::from("workers"),
            vec![
                worker("w1", "gpu-box-1", "READY", None),
                worker("w2", "gpu-box-2", "DRAINING", Some("new driver\non monday")),
            ],
        )
    }

    fn act_on_worker(&self, worker: String, action: WorkerAction) -> Answer<()> {
        self.answer(format!("worker {worker} {action:?}"), ())
    }

    fn gpus(&self, _: Consistency) -> Answer<Vec<GpuView>> {
        let gpu = |index: u32, held_by: &[&str]| GpuView {
            worker: String::from("gpu-box-1"),
            device_id: format!("gpu-{index}"),
            uuid: format!("GPU-0000-{index}"),
            model_name: String::from("NVIDIA A100-SXM4-80GB"),
            total_memory_bytes: Bytes::from_gib(80),
            available_memory_bytes: Bytes::from_gib(if held_by.is_empty() { 80 } else { 0 }),
            compute_capability: Some(ComputeCapability { major: 8, minor: 0 }),
            state: String::from("HEALTHY"),
            reason: None,
            held_by: held_by.iter().map(|it| (*it).to_owned()).collect(),
            used_memory_bytes: Some(Bytes::from_gib(held_by.len() as u64 * 70)),
            foreign_memory_bytes: Some(Bytes(0)),
            foreign_programs: Vec::new(),
            utilization_percent: Some(97).filter(|_| !held_by.is_empty()),
            temperature_celsius: None,
            power_watts: Some(300),
            vram_guard: Some(String::from("ENFORCED")),
        };
        let elsewhere = GpuView {
            worker: String::from("gpu-box-2"),
            uuid: String::from("GPU-0002-0"),
            ..gpu(0, &[])
        };
        self.answer(String::from("gpus"), vec![gpu(0, &["14.3.1"]), gpu(1, &[]), elsewhere])
    }

    fn queues(&self, _: Consistency) -> Answer<Vec<QueueView>> {
        let queue = Queue { max_gpus: Some(4), ..Queue::default() };
        let view = |name: &str, queue| QueueView {
            name: name.into(),
            queue,
            waiting_jobs: 2,
            active_tasks: 4,
        };
        self.answer(
            String::from("queues"),
            vec![view("default", Queue::default()), view("night", queue)],
        )
    }

    fn put_queue(&self, name: String, queue: Queue) -> Answer<()> {
        self.answer(format!("queue {name} {queue:?}"), ())
    }

    fn metrics(&self, _: MetricsFilter, _: Consistency) -> Answer<MetricsReport> {
        self.answer(String::from("metrics"), MetricsReport::default())
    }

    fn rules(&self, _: Consistency) -> Answer<Rules> {
        self.answer(String::from("rules"), Rules::default())
    }

    fn change_rules(&self, change: RuleChange) -> Answer<()> {
        self.answer(format!("{change:?}"), ())
    }

    fn tokens(&self, _: Consistency) -> Answer<Vec<TokenView>> {
        let token = |name: &str, grant, expires_at| TokenView {
            name: TokenName::from(name),
            grant,
            created_at: before(100_000),
            expires_at,
        };
        let ann = Grant::Person { user: UserName::from("ann"), role: Role::Viewer };
        let worker = Grant::Worker { uuid: uuid::Uuid::from_u128(7), owner: None };
        let tokens = vec![
            token("ann-1", ann, None),
            token("rack", Grant::Join { uses: Some(2), owner: None }, Some(before(10))),
            token("worker-7", worker, Some(Timestamp(NOW.0 + 600_000))),
        ];
        self.answer(String::from("tokens"), tokens)
    }

    fn change_tokens(&self, change: TokenChange) -> Answer<()> {
        self.answer(format!("{change:?}"), ())
    }

    fn usage(&self, filter: UsageFilter, _: Consistency) -> Answer<UsageReport> {
        let usage = |tenths: u64| Usage {
            phases: Default::default(),
            attempts: tenths,
            gpu_hours_asked: Millis(tenths * 360_000),
            gpu_hours_measured: Millis(tenths * 300_000),
            gpu_hours_used: Millis(tenths * 200_000),
            gpu_hours_wasted: Millis(tenths * 36_000),
            gpu_hours_waited: Millis(tenths * 720_000),
            cpu_hours: Millis(tenths * 1_440_000),
        };
        let row = |name: &str, tenths| UsageRow { name: name.to_owned(), usage: usage(tenths) };
        let idle = UsageRow { name: String::from("eve"), usage: Usage::default() };
        let known = before(90_000);
        let is_known = filter.until.is_none_or(|until| until > known);
        let report = UsageReport {
            since_at: filter.since,
            until_at: filter.until.unwrap_or(NOW),
            known_since_at: Some(known),
            by: filter.by,
            rows: if is_known { vec![row("ada", 1234), row("bob", 21), idle] } else { Vec::new() },
            total: usage(if is_known { 1255 } else { 0 }),
            more: u64::from(filter.limit == 3),
            answered_by: 2,
            unheard: Vec::from_iter((filter.limit == 3).then_some(1)),
        };
        self.answer(format!("{filter:?}"), report)
    }

    /// Returns two events, then one more, and then never responds.
    fn events(&self, filter: EventFilter, _: Consistency) -> Answer<EventPage> {
        let event = |seconds, event: &str, text: &str| EventView {
            happened_at: before(seconds),
            event: event.to_owned(),
            text: text.to_owned(),
            ..EventView::default()
        };
        let seen = filter.after.as_ref().map_or(0, |after| after.log.0);
        let events = match seen {
            0 => vec![
                event(90_000, "WORKER_SILENT", "gpu-box-1"),
                EventView {
                    job_id: Some(JobId(14)),
                    workers: vec![String::from("gpu-box-1")],
                    user: Some(UserName::from("ada")),
                    ..event(61, "ENDED", "14.3.1 on gpu-box-1: EXIT (exit code 3); it runs again")
                },
            ],
            1 => vec![event(0, "LEADER", "controller 3 leads since term 8")],
            _ => return future::pending().boxed(),
        };
        let next = EventCursor { log: (seen + 1, 0), ..EventCursor::default() };
        let page = EventPage { events, next, known_since_at: before(100_000), answered_by: 2 };
        self.answer(format!("{filter:?}"), page)
    }

    fn status(&self, _: Consistency) -> Answer<StatusView> {
        self.answer(
            String::from("status"),
            StatusView {
                cluster_id: String::from("c-1"),
                leader: Some(2),
                version: String::from("0.2.0"),
                controllers: 3,
                controllers_reachable: 2,
                workers: 3,
                workers_ready: 2,
                cpus: MilliCpus::from_cores(64),
                cpus_used: MilliCpus(1500),
                gpus: 8,
                gpus_used: 1,
                jobs_submitted: 16,
                ..StatusView::default()
            },
        )
    }

    fn cluster(&self) -> Answer<ClusterView> {
        let member = |id, role: &str, lag: Option<u64>| MemberView {
            id,
            address: format!("10.0.0.{id}:7070"),
            role: role.to_owned(),
            reachable: lag.map(|_| true),
            matched: Some(100),
            lag,
            applied: Some(100),
            state_hash: Some(String::from("5f3759df00112233")),
            version: Some(String::from("0.2.0")),
            feature_level: Some(2),
        };
        if let Some(view) = &self.cluster {
            return self.answer(String::from("cluster"), view.clone());
        }
        if self.is_forming {
            let founder = |id, is_up| MemberView {
                id,
                address: format!("10.0.0.{id}:7070"),
                role: String::from("VOTER"),
                reachable: Some(is_up),
                ..MemberView::default()
            };
            let forming = ClusterView {
                answered_by: 1,
                members: vec![founder(1, true), founder(2, false)],
                waits_for: Some(String::from("controller 2 at 10.0.0.2:7070 does not answer")),
                ..ClusterView::default()
            };
            return self.answer(String::from("cluster"), forming);
        }
        let joins = self.calls.lock().unwrap().iter().any(|call| call.contains("Add { id: 4"));
        let learner = joins.then(|| member(4, "LEARNER", Some(0)));
        self.answer(
            String::from("cluster"),
            ClusterView {
                spares: Vec::new(),
                cluster_id: String::from("c-1"),
                answered_by: 1,
                leader: Some(2),
                term: 7,
                generation: 1,
                last_log: Some(100),
                last_log_term: Some(7),
                feature_level: 1,
                members: vec![
                    member(1, "VOTER", Some(0)),
                    member(2, "LEADER", Some(0)),
                    member(3, "VOTER", None),
                ]
                .into_iter()
                .chain(learner)
                .collect(),
                waits_for: None,
            },
        )
    }

    fn backup(&self) -> Answer<BackupStream> {
        let chunks = ["a ", "backup"].map(|text| Ok(bytes::Bytes::from(text)));
        self.answer(String::from("backup"), stream::iter(chunks).boxed())
    }

    fn act_on_members(&self, action: MemberAction) -> Answer<()> {
        self.answer(format!("member {action:?}"), ())
    }
}

/// Fake backups and data directories, all of them valid.
#[derive(Clone, Copy, Debug)]
pub struct FakeFiles;

fn backup(file: &Path) -> BackupView {
    BackupView {
        file: file.display().to_string(),
        file_bytes: 4096,
        cluster_id: String::from("c-1"),
        generation: 1,
        controller: 2,
        version: String::from("0.2.0"),
        taken_at: before(3600),
        applied_index: 100,
        applied_term: 7,
        state_hash: String::from("5f3759df00112233"),
        feature_level: 1,
        jobs_submitted: 16,
        active_tasks: 3,
        workers: 2,
        entries_beyond: 0,
        members: Vec::new(),
    }
}

impl Offline for FakeFiles {
    fn backup(&self, _: &Path, target: &Path) -> Result<BackupView, ApiError> {
        Ok(BackupView { entries_beyond: 5, ..backup(target) })
    }

    fn inspect(&self, file: &Path) -> Result<BackupView, ApiError> {
        Ok(backup(file))
    }

    fn draft_of(&self, target: &Path) -> Result<PathBuf, ApiError> {
        Ok(target.with_extension("part"))
    }

    fn keep(&self, _: &Path, target: &Path) -> Result<BackupView, ApiError> {
        Ok(backup(target))
    }

    fn restore(&self, request: RestoreRequest) -> Result<RestoredView, ApiError> {
        Ok(RestoredView {
            cluster_id: String::from("c-2"),
            controller: request.id,
            address: request.address,
            data_dir: request.data_dir.display().to_string(),
            backup: backup(&request.file),
        })
    }

    fn survey(&self, data_dir: &Path) -> Result<SurvivorView, ApiError> {
        Ok(SurvivorView {
            cluster_id: String::from("c-1"),
            controller: 1,
            address: String::from("10.0.0.1:7070"),
            others: vec![LostMember { id: 2, address: String::from("10.0.0.2:7070") }],
            last_index: 100,
            last_term: 7,
            last_written_at: Some(before(60)),
            known_committed: Some(if data_dir.ends_with("sure") { 100 } else { 98 }),
            begun: false,
        })
    }

    fn recover(&self, data_dir: &Path, cluster_id: &str) -> Result<RecoveredView, ApiError> {
        let survivor = self.survey(data_dir)?;
        Ok(RecoveredView { cluster_id: format!("{cluster_id}-g2"), generation: 2, survivor })
    }
}
