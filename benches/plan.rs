//! Microbenchmarks of planning, explaining and applying commands. Run `cargo bench --bench plan`; as a test, each runs once.

use std::collections::{BTreeMap, VecDeque};

use divan::{Bencher, black_box, counter::ItemsCount};
use drigs_core::scheduler::explain_with;
use drigs_core::{
    model::{
        Array, AttemptId, Backend, Bytes, EndReason, Ending, Epoch, Gpu, GpuHealth, GpuUuid,
        IndexSet, JobId, JobSpec, MilliCpus, Millis, Placement, Timestamp, WorkerId,
    },
    scheduler::{Planner, View},
    state::{Command, RegisterWorker, State, SubmitJob},
};
use uuid::Uuid;

fn main() {
    divan::main();
}

fn register(state: &mut State, number: u64, cores: u64, gpus: u32) {
    let gpu = |index| Gpu {
        uuid: GpuUuid::from(format!("GPU-{number:08x}-4d1f-9a52-{index:012x}").as_str()),
        index,
        model: String::from("NVIDIA A100-SXM4-80GB"),
        memory: Bytes::from_gib(80),
        compute_capability: "8.0".parse().ok(),
        health: GpuHealth::Healthy,
    };
    let registration = RegisterWorker {
        uuid: Uuid::from_u128(number.into()),
        name: format!("node-{number}").as_str().into(),
        epoch: Epoch(1),
        address: String::new(),
        version: String::from("0.2.0"),
        cpus: MilliCpus::from_cores(cores),
        memory: Bytes::from_gib(512),
        gpus: (0..gpus).map(gpu).collect(),
        labels: BTreeMap::new(),
        backends: [Backend::Native].into(),
        ephemeral: false,
        lease: None,
        topology: None,
        leaves_at: None,
        capabilities: drigs_core::model::Capabilities::ALL,
        tenancy: Default::default(),
    };
    state.apply(Command::RegisterWorker(registration)).expect("a new worker can register");
}

fn submit(state: &mut State, spec: JobSpec) {
    let key = format!("key-{}", state.counters.jobs_submitted).as_str().into();
    let submission =
        SubmitJob { spec, user: "ann".into(), key, preferred: Default::default(), fallback: None };
    state.apply(Command::SubmitJob(Box::new(submission))).expect("the job is valid");
}

fn job(gpus: u32, mebibytes: u64) -> JobSpec {
    let mut spec = JobSpec::default();
    spec.request.gpus.count = gpus;
    spec.request.memory = Bytes::from_mib(mebibytes);
    spec
}

fn array(tasks: u32) -> JobSpec {
    let indices = IndexSet::from_range(0, tasks - 1);
    JobSpec { array: Some(Box::new(Array { indices, max_running: None })), ..JobSpec::default() }
}

fn cluster(workers: u64, gpus: u32) -> State {
    let mut state = State::default();
    state.advance(Timestamp(1_000_000));
    (1..=workers).for_each(|number| register(&mut state, number, 64, gpus));
    state
}

fn view(state: &State) -> View {
    View {
        now: state.counters.now,
        in_touch: state.workers.keys().copied().collect(),
        ..View::default()
    }
}

fn apply_plan(state: &mut State) {
    let plan = Planner::default().plan(state, &view(state), usize::MAX);
    for placement in plan.placements {
        state.apply(Command::PlaceTask(placement)).expect("planned for this state");
    }
}

/// Builds 30 fully allocated workers and a queue of `queued` jobs with `classes` distinct requests.
fn full(queued: u64, classes: u64) -> State {
    let mut state = cluster(30, 8);
    (0..240).for_each(|_| submit(&mut state, job(1, 1024)));
    submit(&mut state, array(30 * 56));
    apply_plan(&mut state);
    (0..queued).for_each(|number| submit(&mut state, job(1, 1024 + number % classes)));
    state
}

#[divan::bench(args = [1, 30, 10_000])]
fn plan_10000_jobs_on_30_full_workers(bencher: Bencher, classes: u64) {
    let state = full(10_000, classes);
    let view = view(&state);
    assert!(Planner::default().plan(&state, &view, 1000).placements.is_empty());
    let mut planner = Planner::default();
    bencher.bench_local(|| planner.plan(black_box(&state), &view, 1000));
}

#[divan::bench]
fn plan_10000_jobs_with_distinct_time_limits_on_30_full_workers(bencher: Bencher) {
    let mut state = full(0, 1);
    for seconds in 1..=10_000 {
        submit(
            &mut state,
            JobSpec { time_limit: Some(Millis::from_secs(seconds)), ..job(1, 1024) },
        );
    }
    let view = view(&state);
    let mut planner = Planner::default();
    assert!(planner.plan(&state, &view, 1000).placements.is_empty());
    bencher.bench_local(|| planner.plan(black_box(&state), &view, 1000));
}

#[divan::bench]
fn plan_an_array_of_a_million_on_30_full_workers(bencher: Bencher) {
    let mut state = full(0, 1);
    submit(&mut state, array(1_000_000));
    let view = view(&state);
    let mut planner = Planner::default();
    bencher.bench_local(|| planner.plan(black_box(&state), &view, 1000));
}

#[divan::bench(args = [30, 1000, 5000])]
fn plan_1000_jobs_on_empty_workers(bencher: Bencher, workers: u64) {
    let mut state = cluster(workers, 8);
    (0..1000).for_each(|number| submit(&mut state, job(u32::from(number % 5 == 0), 1024)));
    let view = view(&state);
    assert_eq!(Planner::default().plan(&state, &view, 1000).placements.len(), 1000);
    bencher
        .counter(ItemsCount::new(1000u32))
        .bench_local(|| Planner::default().plan(black_box(&state), &view, 1000));
}

#[divan::bench]
fn plan_1000_tasks_of_an_array_on_30_empty_workers(bencher: Bencher) {
    let mut state = cluster(30, 8);
    submit(&mut state, array(1_000_000));
    let view = view(&state);
    bencher
        .counter(ItemsCount::new(1000u32))
        .bench_local(|| Planner::default().plan(black_box(&state), &view, 1000));
}

/// Returns a job from a typical mix: mostly one GPU, sometimes none, two, four or eight.
fn mixed(number: u64) -> JobSpec {
    let gpus = [1, 1, 0, 2, 1, 4, 1, 8, 0, 1][number as usize % 10];
    job(gpus, 1024 << (number % 4))
}

#[divan::bench(sample_count = 5, sample_size = 1)]
fn plan_50000_mixed_jobs_on_5000_empty_workers(bencher: Bencher) {
    let mut state = cluster(5000, 8);
    (0..50_000).for_each(|number| submit(&mut state, mixed(number)));
    let view = view(&state);
    let placed = Planner::default().plan(&state, &view, usize::MAX).placements.len();
    bencher
        .counter(ItemsCount::new(placed))
        .with_inputs(|| {
            let mut planner = Planner::default();
            planner.plan(&state, &view, 0);
            planner
        })
        .bench_local_values(|mut planner| planner.plan(black_box(&state), &view, usize::MAX));
}

/// Measures one job finishing and its replacement starting: three commands and one plan.
#[divan::bench(args = [30, 1000, 5000], sample_count = 100, sample_size = 10)]
fn one_job_ends_and_another_of_10000_takes_its_place(bencher: Bencher, workers: u64) {
    let mut state = cluster(workers, 8);
    (0..8 * workers + 10_000).for_each(|_| submit(&mut state, job(1, 1024)));
    let view = view(&state);
    let mut planner = Planner::default();
    let mut running: VecDeque<_> = planner.plan(&state, &view, usize::MAX).placements.into();
    running.iter().for_each(|placement| begin(&mut state, placement));
    // Let the planner process the initial starts outside the measurement.
    assert!(planner.plan(&state, &view, 1000).placements.is_empty());
    bencher.bench_local(|| {
        let [_, _, end] = lifecycle(running.pop_front().expect("every GPU is held"));
        state.apply(end).expect("the attempt is running");
        let next = planner.plan(&state, &view, 1000).placements.pop().expect("one GPU is free");
        begin(&mut state, &next);
        running.push_back(next);
    });
}

/// Measures `explain` as a leader runs it under the state's lock, with the planner that the leader's loop keeps up to date.
#[divan::bench]
fn explain_the_last_of_10000_jobs(bencher: Bencher) {
    let state = full(10_000, 30);
    let view = view(&state);
    let last = JobId(state.counters.jobs_submitted);
    let mut planner = Planner::default();
    planner.plan(&state, &view, 1000);
    bencher.bench_local(|| explain_with(&mut planner, black_box(&state), &view, last, None, None));
}

/// Includes indexing all waiting jobs, which a new leader does once.
#[divan::bench]
fn explain_the_last_of_10000_jobs_with_a_new_planner(bencher: Bencher) {
    let state = full(10_000, 30);
    let view = view(&state);
    let last = JobId(state.counters.jobs_submitted);
    bencher.bench_local(|| {
        explain_with(&mut Planner::default(), black_box(&state), &view, last, None, None)
    });
}

#[divan::bench]
fn reasons_of_1000_jobs_among_10000(bencher: Bencher) {
    let state = full(10_000, 30);
    let view = view(&state);
    let last = state.counters.jobs_submitted;
    bencher.bench_local(|| {
        let mut planner = Planner::default();
        let reasons = planner.reasons(black_box(&state), &view);
        (last - 999..=last).filter_map(|id| reasons.of(JobId(id))).count()
    });
}

#[divan::bench]
fn apply_1000_submissions(bencher: Bencher) {
    let state = full(10_000, 30);
    bencher.counter(ItemsCount::new(1000u32)).with_inputs(|| state.clone()).bench_local_values(
        |mut state| {
            (0..1000).for_each(|_| submit(&mut state, job(1, 1024)));
            state
        },
    );
}

/// Applies three commands per task: place, start and end.
#[divan::bench]
fn apply_the_lives_of_1000_array_tasks(bencher: Bencher) {
    let mut state = cluster(30, 8);
    submit(&mut state, array(1_000_000));
    let placements = Planner::default().plan(&state, &view(&state), 1000).placements;
    let commands: Vec<Command> = placements.into_iter().flat_map(lifecycle).collect();
    bencher
        .counter(ItemsCount::new(commands.len()))
        .with_inputs(|| (state.clone(), commands.clone()))
        .bench_local_values(|(mut state, commands)| {
            for command in commands {
                state.apply(command).expect("the commands are in order");
            }
            state
        });
}

fn begin(state: &mut State, placement: &Placement) {
    let [place, start, _] = lifecycle(placement.clone());
    for command in [place, start] {
        state.apply(command).expect("planned for this state");
    }
}

fn lifecycle(placement: Placement) -> [Command; 3] {
    let attempt = AttemptId { task: placement.task, number: 1 };
    let worker: WorkerId = placement.slices[0].worker;
    let epoch = Epoch(1);
    let ending = Ending::new(EndReason::Success, Timestamp(0));
    [
        Command::PlaceTask(placement),
        Command::StartPart { attempt, worker, epoch },
        Command::EndPart { attempt, worker, epoch, ending },
    ]
}
