//! A sample of each message, with every field set.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use uuid::Uuid;

use crate::api::{
    Acted, ClusterView, EndingView, EventCursor, EventFilter, EventPage, EventView, GpuView,
    JobDetail, JobFilter, JobPage, JobView, LogChunk, LogRequest, MemberView, Position, QueueView,
    StatusView, SubmitRequest, Submitted, TaskCountsView, TaskFilter, TaskPage, TaskView,
    TokenView, UsageFilter, UsageReport, UsageRow, WaitAnswer, WorkerView,
};
use drigs_core::model::{
    Array, Assignment, AssignmentStamp, Assignments, AttemptId, Backend, Bytes, Capabilities,
    Checkpoint, ComputeCapability, Container, Dependency, DependencyKind, Distribution, EndReason,
    Ending, Epoch, Explanation, Files, ForeignProgram, Gpu, GpuGrant, GpuHealth, GpuRequest,
    GpuUsage, GpuUuid, Grant, IdempotencyKey, Isolation, JobId, JobSpec, Launcher, Layout,
    LostAfter, Master, MilliCpus, Millis, Notice, Policy, Pull, Queue, QueueName, Request,
    Reservation, Retry, RetryCause, Role, Rules, Settings, Slice, Stop, Tail, TaskId, TaskState,
    Timestamp, TokenChange, TokenHash, TokenName, Usage, UsageBy, UserName, UserRule, VramGuard,
    WaitReason, WorkerId, WorkerName,
};
use drigs_core::state::RegisterWorker;

fn map(key: &str, value: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(key.to_owned(), value.to_owned())])
}

pub fn tokens() -> Vec<TokenView> {
    let grants = [
        Grant::Person { user: UserName::from("ann"), role: Role::Viewer },
        Grant::Join { uses: Some(3), owner: None },
        Grant::Worker { uuid: Uuid::from_u128(7), owner: None },
    ];
    let view = |grant| TokenView {
        name: TokenName::from("one"),
        grant,
        created_at: Timestamp(1),
        expires_at: Some(Timestamp(2)),
    };
    grants.map(view).into()
}

/// Returns one token change of each kind: create, revoke and enrol.
pub fn token_changes() -> [TokenChange; 3] {
    let (name, hash) = (TokenName::from("rack"), TokenHash::of("secret"));
    let grant = Grant::Join { uses: None, owner: None };
    let lifetime = Some(Millis::from_hours(1));
    [
        TokenChange::Create { name: name.clone(), hash, grant, lifetime },
        TokenChange::Revoke { name: name.clone() },
        TokenChange::Enrol { by: name, worker: Uuid::from_u128(7), hash },
    ]
}

pub fn spec() -> JobSpec {
    JobSpec {
        name: "train".into(),
        queue: QueueName::from("night"),
        priority: 7,
        request: Request {
            cpus: MilliCpus(2500),
            memory: Bytes::from_gib(3),
            gpus: GpuRequest {
                count: 2,
                memory: Some(Bytes::from_gib(16)),
                sharing: true,
                model: Some("A100".into()),
                min_compute_capability: Some(ComputeCapability { major: 8, minor: 6 }),
                topology_aware: true,
                ..GpuRequest::default()
            },
            ..Request::default()
        },
        layout: Layout::Nodes(3),
        backend: Backend::Distributed,
        command: vec!["python".into(), "train.py".into()],
        env: map("SEED", "1"),
        working_dir: Some("/data".into()),
        container: Some(Box::new(Container {
            image: "torch:2".into(),
            volumes: map("/a", "/b"),
            pull: Pull::Always,
            shm_size: Some(Bytes::from_gib(1)),
            ulimits: BTreeMap::from([("memlock".into(), -1)]),
            ..Container::default()
        })),
        distribution: Some(Box::new(Distribution {
            mode: "ddp".into(),
            world_size: 6,
            master_addr: Some("10.0.0.1".into()),
            master_port: Some(29500),
            launcher: Launcher::Torchrun,
            stall_after: Some(Millis(600_000)),
            ..Distribution::default()
        })),
        checkpoint: Some(Box::new(Checkpoint {
            interval: Millis::from_secs(60),
            dir: Some("/c".into()),
            notice: Some(Notice { signal: 10, before: Millis::from_secs(120) }),
            ..Checkpoint::default()
        })),
        time_limit: Some(Millis::from_hours(4)),
        retry: Retry {
            max: 3,
            on: BTreeSet::from([RetryCause::ExitCode(75), RetryCause::VramLimit]),
            vram_percent: Some(150),
            ..Retry::default()
        },
        stop: Stop { signal: 10, grace: Millis::from_secs(5), ..Stop::default() },
        array: Some(Box::new(Array { indices: "0-9,20".parse().unwrap(), max_running: Some(4) })),
        dependencies: vec![Dependency { kind: DependencyKind::AfterNotOk, job: JobId(3) }],
        begin: Some(Timestamp(9)),
        lost_after: Some(LostAfter::Keep),
        held: true,
        labels: map("zone", "b"),
        preemptible: true,
        files: Some(Box::new(Files::new(vec![7].into()))),
        ..JobSpec::default()
    }
}

pub fn submit() -> SubmitRequest {
    SubmitRequest {
        spec: spec(),
        user: UserName::from("ann"),
        key: IdempotencyKey::from("k-1"),
        strict: true,
        dry_run: true,
        user_is_meant: true,
    }
}

pub fn submitted() -> Submitted {
    Submitted {
        job_id: Some(JobId(12)),
        tasks: 11,
        warnings: vec!["no such GPU — yet".into()],
        at: Some(position()),
    }
}

pub fn position() -> Position {
    Position { index: 70_000, term: 4, node: 2 }
}

pub fn acted() -> Acted {
    Acted { at: Some(position()) }
}

pub fn filter() -> JobFilter {
    JobFilter {
        ids: vec![JobId(1), JobId(2)],
        states: vec![TaskState::Running, TaskState::Failed],
        user: Some("ann".into()),
        queue: Some("night".into()),
        name: Some("tr".into()),
        finished: true,
        limit: 50,
        before: Some(JobId(99)),
        since: None,
    }
}

fn counts() -> TaskCountsView {
    TaskCountsView {
        pending: 1,
        queued: 2,
        scheduled: 3,
        running: 4,
        recovering: 5,
        completed: 6,
        failed: 7,
        cancelled: 8,
    }
}

fn ended() -> EndingView {
    EndingView {
        reason: "EXIT".into(),
        exit_code: Some(-1),
        signal: Some(9),
        message: Some("lost".into()),
    }
}

pub fn job() -> JobView {
    JobView {
        job_id: JobId(12),
        name: "train".into(),
        user: UserName::from("ann"),
        queue: "night".into(),
        status: TaskState::Queued,
        reason: Some(WaitReason::Infeasible),
        priority: 7,
        submitted_at: Timestamp(1),
        started_at: Some(Timestamp(2)),
        completed_at: Some(Timestamp(3)),
        tasks: counts(),
        cpus: MilliCpus(2500),
        memory: Bytes(5),
        gpus: 6,
        gpus_per_node: 2,
        nodes: 3,
        is_array: true,
        workers: vec!["gpu-1".into()],
        ended: Some(ended()),
        time_limit_ms: Some(4),
        warnings: Vec::new(),
        asleep: false,
        has_unstored_snapshot: false,
        command: None,
        project: None,
        sweep_values: None,
        readers: Vec::new(),
    }
}

pub fn page() -> JobPage {
    JobPage { jobs: vec![job(), job()], next: Some(JobId(12)) }
}

pub fn task() -> TaskView {
    TaskView {
        stage: None,
        latest_end: None,
        earlier_run: None,
        task_id: "12.3".into(),
        index: 3,
        status: TaskState::Recovering,
        attempt: 2,
        failures: 1,
        worker_names: vec!["gpu-1".into()],
        gpus: vec!["GPU-1".into()],
        placed_at: Some(Timestamp(1)),
        started_at: Some(Timestamp(2)),
        ended_at: Some(Timestamp(3)),
        stopping: true,
        ended: Some(ended()),
        parameters: [("lr".into(), "0.1".into())].into(),
        results: Some(drigs_core::model::Results {
            values: [("loss".into(), "1e-05".into())].into(),
            error: None,
        }),
    }
}

pub fn detail() -> JobDetail {
    JobDetail {
        job: job(),
        spec: spec(),
        waits_for: vec![JobId(3)],
        held_by: Some(UserName::from("bob")),
        expires_at: None,
        task_list: vec![task()],
        packages: Vec::new(),
        at: Some(position()),
    }
}

pub fn task_filter() -> TaskFilter {
    TaskFilter {
        job: JobId(12),
        index: Some(3),
        states: vec![TaskState::Pending],
        limit: 10_000,
        after: Some(2),
    }
}

pub fn task_page() -> TaskPage {
    TaskPage { tasks: vec![task()], next: Some(3) }
}

pub fn explanation() -> Explanation {
    Explanation {
        target: "12".into(),
        state: TaskState::Failed,
        reason: Some(WaitReason::Priority),
        ended: Some(EndReason::OutOfMemoryGpu),
        lines: vec!["It waits.".into()],
        ahead: Some(4),
        earliest_start: Some(Timestamp(5)),
        start_basis: Some(drigs_core::model::StartBasis::EarlierRunTimes),
    }
}

pub fn wait_answer() -> WaitAnswer {
    WaitAnswer { jobs: vec![job()], done: true }
}

pub fn log_request() -> LogRequest {
    LogRequest {
        task: TaskId { job: JobId(12), index: 3 },
        attempt: None,
        node: 1,
        rank: Some(5),
        follow: true,
        tail: Some(10),
        from: 0,
        times: true,
    }
}

pub fn attempt() -> AttemptId {
    AttemptId { task: TaskId { job: JobId(12), index: 3 }, number: 2 }
}

pub fn chunk(offset: u64, text: &str) -> LogChunk {
    LogChunk { attempt: attempt(), offset, bytes: text.into(), dropped: 0, times: Vec::new() }
}

pub fn worker() -> WorkerView {
    WorkerView {
        owner: None,
        worker_id: "w1".into(),
        name: "gpu-1".into(),
        address: "10.0.0.9".into(),
        node_address: "10.0.1.9".into(),
        status: "DRAINING".into(),
        reason: Some("disk".into()),
        version: "0.2.0".into(),
        cpus: MilliCpus(8000),
        cpus_used: MilliCpus(1),
        memory: Bytes(2),
        memory_used: Bytes(3),
        gpus: 4,
        gpus_used: 5,
        running: 6,
        labels: map("zone", "b"),
        ephemeral: true,
        registered_at: Timestamp(7),
        heard_ms_ago: Some(8),
        capabilities: Capabilities::NONE,
        confinement: Some(confinement()),
        host: Some(drigs_core::model::HostStatus {
            arch: "x86_64".into(),
            os: "Linux 6.1".into(),
            booted_at: Timestamp(1),
            started_at: Timestamp(2),
            busy_at: Timestamp(3),
            load_percent: 150,
        }),
    }
}

pub fn confinement() -> Isolation {
    Isolation { memory: true, cpus: false, how: "control groups".into() }
}

pub fn gpu_view() -> GpuView {
    GpuView {
        worker: "gpu-1".into(),
        device_id: "0".into(),
        uuid: "GPU-1".into(),
        model_name: "A100".into(),
        total_memory_bytes: Bytes(80),
        available_memory_bytes: Bytes(79),
        compute_capability: Some(ComputeCapability { major: 8, minor: 0 }),
        state: "QUARANTINED".into(),
        reason: Some("ECC".into()),
        held_by: vec!["12.3.2".into()],
        used_memory_bytes: Some(Bytes(2)),
        foreign_memory_bytes: Some(Bytes(1)),
        foreign_programs: vec![foreign_program()],
        utilization_percent: Some(50),
        temperature_celsius: Some(60),
        power_watts: Some(300),
        vram_guard: Some("UNENFORCED".into()),
    }
}

fn foreign_program() -> ForeignProgram {
    ForeignProgram { account: "ann".into(), program: "python3".into(), since: Timestamp(7) }
}

pub fn gpu_usage() -> GpuUsage {
    GpuUsage {
        gpu: "GPU-1".into(),
        used: Bytes(2),
        foreign: Bytes(1),
        foreign_programs: vec![foreign_program()],
        desktop: Bytes(1),
        reserved: Bytes(3),
        utilization: Some(50),
        temperature: None,
        power: Some(300),
        guard: Some(VramGuard::Unenforced { why: "no list".into() }),
    }
}

pub fn queue() -> Queue {
    Queue {
        priority: 1,
        weight: 2,
        max_gpus: Some(3),
        guaranteed_gpus: 4,
        idle_gpus: drigs_core::model::IdleGpuRule {
            warning: Some(Millis(5)),
            timeout: Some(Millis(6)),
        },
        open: true,
        users: [UserName::from("ada")].into(),
        limits: Some(drigs_core::model::QueueLimits {
            max_time: Some(Millis(5)),
            ..Default::default()
        }),
    }
}

pub fn queue_view() -> QueueView {
    QueueView { name: "night".into(), queue: queue(), waiting_jobs: 1, active_tasks: 2 }
}

pub fn usage_filter() -> UsageFilter {
    UsageFilter {
        since: Timestamp(1),
        until: Some(Timestamp(2)),
        by: UsageBy::Name,
        user: Some("ann".into()),
        limit: 3,
    }
}

pub fn usage() -> UsageReport {
    let usage = Usage {
        phases: drigs_core::model::PhaseTimes([1, 2, 3, 4].map(Millis)),
        attempts: 1,
        gpu_hours_asked: Millis(2),
        gpu_hours_measured: Millis(3),
        gpu_hours_used: Millis(4),
        gpu_hours_wasted: Millis(5),
        gpu_hours_waited: Millis(6),
        cpu_hours: Millis(7),
    };
    UsageReport {
        since_at: Timestamp(1),
        until_at: Timestamp(2),
        known_since_at: Some(Timestamp(3)),
        by: UsageBy::Queue,
        rows: vec![UsageRow { name: "night".into(), usage }],
        total: usage,
        more: 4,
        answered_by: 5,
        unheard: vec![6, 7],
    }
}

fn cursor() -> EventCursor {
    EventCursor { log: (70_000, 2), own: BTreeMap::from([(1, 17), (3, 4)]) }
}

pub fn event_filter() -> EventFilter {
    EventFilter {
        since: Some(Timestamp(1)),
        job: Some(JobId(2)),
        worker: Some("gpu-1".into()),
        user: Some("ann".into()),
        no_jobs: true,
        after: Some(cursor()),
        limit: 3,
        patience: Duration::from_millis(4),
        own: true,
    }
}

pub fn events() -> EventPage {
    let event = EventView {
        happened_at: Timestamp(1),
        event: "STARTED".into(),
        job_id: Some(JobId(2)),
        workers: vec!["gpu-1".into()],
        user: Some("ann".into()),
        by: Some("bob (bob-1)".into()),
        text: "2.0.1 on gpu-1".into(),
    };
    EventPage {
        events: vec![event, EventView::default()],
        next: cursor(),
        known_since_at: Timestamp(5),
        answered_by: 6,
    }
}

pub fn status() -> StatusView {
    StatusView {
        cluster_id: "c".into(),
        leader: Some(1),
        version: "0.2.0".into(),
        controllers: 3,
        controllers_reachable: 2,
        workers: 4,
        workers_ready: 5,
        cpus: MilliCpus(6),
        cpus_used: MilliCpus(7),
        memory: Bytes(8),
        memory_used: Bytes(9),
        gpus: 10,
        gpus_used: 11,
        jobs_submitted: 12,
        tasks: counts(),
        problems: vec![problem()],
    }
}

pub fn problem() -> drigs_core::model::Problem {
    use drigs_core::model::{Problem, ProblemKind};
    Problem { controller: Some(2), ..Problem::new(ProblemKind::Port, "cause", "remedy").on("gpu2") }
}

pub fn cluster() -> ClusterView {
    let member = MemberView {
        id: 2,
        address: "10.0.0.6:7070".into(),
        role: "VOTER".into(),
        reachable: Some(false),
        matched: Some(1),
        lag: Some(2),
        applied: Some(3),
        state_hash: Some("ab".into()),
        version: Some("0.2.0".into()),
        feature_level: Some(2),
    };
    ClusterView {
        cluster_id: "c".into(),
        answered_by: 1,
        leader: Some(1),
        term: 4,
        generation: 2,
        last_log: Some(3),
        last_log_term: Some(4),
        feature_level: 1,
        members: vec![member, MemberView::default()],
        waits_for: Some("controller 3".into()),
        spares: vec!["10.0.0.7:7070".into()],
    }
}

pub fn gpu() -> Gpu {
    Gpu {
        uuid: GpuUuid::from("GPU-1"),
        index: 0,
        model: "A100".into(),
        memory: Bytes::from_gib(80),
        compute_capability: Some(ComputeCapability { major: 8, minor: 0 }),
        health: GpuHealth::Quarantined { reason: "ECC".into() },
    }
}

pub fn rules() -> Rules {
    let policy =
        Policy { ageing: Some(Millis(5)), ..Policy::default().with("las, spread").unwrap() };
    let booking = Reservation {
        workers: BTreeSet::from([WorkerId(3)]),
        users: BTreeSet::from([UserName::from("ann")]),
        from: Timestamp(5),
        until: Timestamp(6),
    };
    Rules {
        policy,
        users: BTreeMap::from([(UserName::from("bob"), UserRule { max_gpus: Some(2), weight: 3 })]),
        bookings: BTreeMap::from([(String::from("demo"), booking)]),
        settings: Settings::default(),
        known_users: BTreeMap::new(),
    }
}

pub fn registration() -> RegisterWorker {
    RegisterWorker {
        uuid: Uuid::from_u128(5),
        name: WorkerName::from("gpu-1"),
        epoch: Epoch(2),
        address: "10.0.0.9".into(),
        version: "0.2.0".into(),
        cpus: MilliCpus(8000),
        memory: Bytes::from_gib(64),
        gpus: vec![gpu()],
        labels: map("zone", "b"),
        backends: BTreeSet::from([Backend::Native, Backend::Docker]),
        ephemeral: true,
        lease: None,
        topology: "NV2".parse().ok(),
        leaves_at: Some(Timestamp(8)),
        capabilities: Capabilities::ALL,
        tenancy: Default::default(),
    }
}

pub fn ending() -> Ending {
    Ending {
        exit_code: Some(-3),
        signal: None,
        message: Some("no".into()),
        blameless: true,
        tail: Some(Box::new(Tail { text: "bye\n".into(), of: Bytes(90), rank: Some(1) })),
        ..Ending::new(EndReason::Exit, Timestamp(77))
    }
}

/// Returns the assignments of a worker that runs all tasks of one array.
pub fn orders_of_array(spec: JobSpec, tasks: u32) -> Assignments {
    let spec = Arc::new(spec);
    let orders = (0..tasks).map(|index| order(index, spec.clone())).collect();
    Assignments {
        stamp: AssignmentStamp { term: 1, index: 2 },
        orders,
        lease: Millis(10_000),
        renewal: Default::default(),
    }
}

pub fn order(index: u32, spec: Arc<JobSpec>) -> Assignment {
    Assignment {
        attempt: AttemptId { task: TaskId { job: JobId(12), index }, number: 1 },
        slice: Slice {
            worker: WorkerId(3),
            epoch: Epoch(2),
            cpus: MilliCpus(1000),
            memory: Bytes::from_gib(1),
            gpus: vec![
                GpuGrant { gpu: GpuUuid::from("GPU-1"), share: None },
                GpuGrant { gpu: GpuUuid::from("GPU-2"), share: Some(Bytes::from_gib(4)) },
            ],
            first_rank: 2,
            ranks: 2,
        },
        spec,
        lost_after: LostAfter::After(Millis::from_hours(1)),
        run_lease: None,
        stop: None,
        prefetched: false,
        node: 1,
        nodes: 3,
        is_coordinated: false,
        common: None,
        needed_room: None,
        world_size: 6,
        begun: false,
        master: Some(Master { address: "10.0.0.1".into(), port: 20_001 }),
        idle_gpus: Default::default(),
        node_list: Vec::new(),
        read_ahead: Vec::new(),
        user: Some("ann".into()),
    }
}
