//! Property test: the invariants hold for any sequence of valid and invalid commands.

use proptest::prelude::*;
use uuid::Uuid;

use crate::workers::assignment_limit::tests::deliver;
use drigs_client::spec::testing::{all_specs, any_spec};
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::state::testing::property_config;
use drigs_core::{
    model::{
        Array, AttemptId, Backend, Bytes, Capabilities, Dependency, DependencyKind, EndReason,
        Ending, Epoch, Gpu, GpuGrant, GpuHealth, GpuRequest, GpuUuid, Grant, IndexSet, JobId,
        JobSpec, Layout, MilliCpus, Millis, Placement, Queue, QueueName, Request, Retry, Silence,
        Slice, TaskId, Timestamp, TokenChange, TokenHash, TokenName, WorkerId,
    },
    scheduler::{self, Planner, View},
    state::{
        Command, RegisterWorker, SubmitJob, Target,
        testing::{World, parse_command},
    },
};

#[derive(Clone, Debug)]
enum Step {
    Command(Box<Command>),
    Wait(Millis),
    /// Runs a line of the test script language.
    Line(String),
    /// Applies the placements and recalls that the scheduler would propose now.
    Plan,
    /// A worker reports the start or end of an attempt.
    Report {
        index: usize,
        ending: Option<EndReason>,
    },
}

fn job_id() -> impl Strategy<Value = JobId> {
    prop_oneof![9 => 1u64..9, 1 => any::<u64>()].prop_map(JobId)
}

fn task_id() -> impl Strategy<Value = TaskId> {
    (job_id(), prop_oneof![9 => 0u32..4, 1 => any::<u32>()])
        .prop_map(|(job, index)| TaskId { job, index })
}

fn attempt_id() -> impl Strategy<Value = AttemptId> {
    (task_id(), prop_oneof![9 => 1u32..4, 1 => any::<u32>()])
        .prop_map(|(task, number)| AttemptId { task, number })
}

fn target() -> impl Strategy<Value = Target> {
    prop_oneof![job_id().prop_map(Target::Job), task_id().prop_map(Target::Task)]
}

fn worker_id() -> impl Strategy<Value = WorkerId> {
    (1u64..5).prop_map(WorkerId)
}

fn epoch() -> impl Strategy<Value = Epoch> {
    prop_oneof![5 => Just(1), 1 => 0u64..4].prop_map(Epoch)
}

fn amount() -> impl Strategy<Value = u64> {
    prop_oneof![20 => 0u64..5, 1 => any::<u64>()]
}

fn cpus() -> impl Strategy<Value = MilliCpus> {
    amount().prop_map(|cores| MilliCpus(cores.saturating_mul(1000)))
}

fn gib() -> impl Strategy<Value = Bytes> {
    amount().prop_map(|gib| Bytes(gib.saturating_mul(1 << 30)))
}

fn end_reason() -> impl Strategy<Value = EndReason> {
    prop::sample::select(vec![
        EndReason::Success,
        EndReason::Exit,
        EndReason::Signal,
        EndReason::Timeout,
        EndReason::NodeLost,
        EndReason::Preempted,
        EndReason::GpuFault,
        EndReason::GangFailed,
        EndReason::User,
    ])
}

fn gpus() -> impl Strategy<Value = Vec<Gpu>> {
    let gpu = (0u32..5, gib(), any::<bool>()).prop_map(|(index, memory, healthy)| Gpu {
        uuid: GpuUuid::from(format!("GPU-{index}").as_str()),
        index,
        model: String::from("T4"),
        memory,
        compute_capability: None,
        health: match healthy {
            true => GpuHealth::Healthy,
            false => GpuHealth::Quarantined { reason: String::from("Xid 79") },
        },
    });
    prop::collection::vec(gpu, 0..3)
}

fn registration() -> impl Strategy<Value = Command> {
    (1u128..5, 0u8..4, epoch(), cpus(), gib(), gpus()).prop_map(
        |(uuid, name, epoch, cpus, memory, gpus)| {
            Command::RegisterWorker(RegisterWorker {
                uuid: Uuid::from_u128(uuid),
                name: format!("worker-{name}").as_str().into(),
                epoch,
                address: String::new(),
                version: String::new(),
                cpus,
                memory,
                gpus,
                labels: Default::default(),
                backends: [Backend::Native].into(),
                ephemeral: false,
                lease: None,
                topology: None,
                leaves_at: None,
                capabilities: Capabilities::NONE,
                tenancy: Default::default(),
            })
        },
    )
}

fn request() -> impl Strategy<Value = Request> {
    (cpus(), gib(), 0u32..3, prop::option::of(gib()), any::<bool>()).prop_map(
        |(cpus, memory, count, vram, sharing)| {
            let gpus = GpuRequest { count, memory: vram, sharing, ..GpuRequest::default() };
            Request { cpus, memory, gpus, ..Request::default() }
        },
    )
}

fn dependency() -> impl Strategy<Value = Dependency> {
    let kinds = [DependencyKind::AfterOk, DependencyKind::AfterAny, DependencyKind::AfterNotOk];
    (prop::sample::select(kinds.to_vec()), job_id())
        .prop_map(|(kind, job)| Dependency { kind, job })
}

fn submission() -> impl Strategy<Value = Command> {
    let layout = prop_oneof![
        6 => Just(Layout::Single), 2 => (0u32..4).prop_map(Layout::Nodes), 1 => Just(Layout::Anywhere)
    ];
    let array = prop::option::of((0u32..5, prop::option::of(0u32..3)));
    let dependencies =
        prop_oneof![3 => Just(Vec::new()), 1 => prop::collection::vec(dependency(), 0..3)];
    let limits = (0u32..3, prop::option::of(0u64..100_000), prop::option::of(0u64..90_000_000));
    let who = (0u32..40, any::<bool>(), 0u32..3, prop_oneof![5 => Just("default"), 1 => Just("q")]);
    (request(), layout, array, dependencies, limits, who).prop_map(
        |(request, layout, array, dependencies, (retries, limit, begin), who)| {
            let (key, held, priority, queue) = who;
            let array = array.map(|(tasks, max_running)| {
                Box::new(Array { indices: (0..tasks).collect::<IndexSet>(), max_running })
            });
            let spec = JobSpec {
                queue: QueueName::from(queue),
                priority,
                request,
                layout,
                array,
                dependencies,
                time_limit: limit.map(Millis),
                begin: begin.map(Timestamp),
                held: held && key % 4 == 0,
                retry: Retry { max: retries, ..Retry::default() },
                ..JobSpec::default()
            };
            let key = format!("key-{key}").as_str().into();
            Command::SubmitJob(Box::new(SubmitJob {
                spec,
                user: "ann".into(),
                key,
                preferred: Default::default(),
                fallback: None,
            }))
        },
    )
}

/// Generates a valid submission with any job settings, including extreme ones.
fn extreme_submission() -> impl Strategy<Value = Command> {
    (any_spec(), any::<u32>()).prop_map(|(spec, key)| submit(spec, key))
}

fn submit(spec: JobSpec, key: u32) -> Command {
    let has_files = spec.remote().files.is_some();
    let submission = Box::new(SubmitJob {
        spec,
        user: "ann".into(),
        key: key.to_string().as_str().into(),
        preferred: Default::default(),
        fallback: None,
    });
    match has_files {
        true => Command::SubmitJobWithFiles { submission, gc_epoch: 0 },
        false => Command::SubmitJob(submission),
    }
}

fn placement() -> impl Strategy<Value = Command> {
    let grant = (0u32..5, prop::option::of(gib())).prop_map(|(index, share)| GpuGrant {
        gpu: GpuUuid::from(format!("GPU-{index}").as_str()),
        share,
    });
    let slice = (worker_id(), epoch(), cpus(), gib(), prop::collection::vec(grant, 0..3)).prop_map(
        |(worker, epoch, cpus, memory, gpus)| Slice {
            worker,
            epoch,
            cpus,
            memory,
            gpus,
            first_rank: 0,
            ranks: 1,
        },
    );
    let pinned = prop::collection::btree_set(worker_id(), 0..2);
    let lender = prop::option::of(job_id());
    (task_id(), prop::collection::vec(slice, 0..3), any::<bool>(), pinned, lender).prop_map(
        |(task, slices, prefetch, pinned, lender)| {
            Command::PlaceTask(Placement { task, slices, prefetch, revision: 0, pinned, lender })
        },
    )
}

fn ending(reason: EndReason) -> Ending {
    Ending { ran_for: Some(Millis(5_000)), ..Ending::new(reason, Timestamp(7)) }
}

fn token() -> impl Strategy<Value = Command> {
    let name = || prop::sample::select(vec!["a", "b"]).prop_map(TokenName::from);
    let hash = || prop::sample::select(vec!["x", "y"]).prop_map(TokenHash::of);
    let created = (name(), hash(), prop::option::of(0u32..3), prop::option::of(0u64..90_000_000))
        .prop_map(|(name, hash, uses, lifetime)| TokenChange::Create {
            name,
            hash,
            grant: Grant::Join { uses, owner: None },
            lifetime: lifetime.map(Millis),
        });
    let enrolled = (name(), 1u128..5, hash()).prop_map(|(by, worker, hash)| TokenChange::Enrol {
        by,
        worker: Uuid::from_u128(worker),
        hash,
    });
    let revoked = name().prop_map(|name| TokenChange::Revoke { name });
    prop_oneof![2 => created, 2 => enrolled, 1 => revoked].prop_map(Command::ChangeTokens)
}

fn users() -> impl Strategy<Value = Command> {
    let queue = (0u32..3, prop::option::of(0u32..4), any::<bool>()).prop_map(
        |(priority, max_gpus, open)| Command::PutQueue {
            name: QueueName::from("q"),
            queue: Queue { priority, max_gpus, open, ..Queue::default() },
        },
    );
    prop_oneof![
            6 => submission(),
            1 => target().prop_map(|target| Command::CancelTasks { target, by: "ann".into() }),
            1 => job_id().prop_map(|job| Command::HoldJob { job, by: "ann".into() }),
            1 => job_id().prop_map(|job| Command::ReleaseJob { job }),
            2 => target().prop_map(|target| Command::RequeueTasks { target }),
            1 => (job_id(), 0u32..3).prop_map(|(job, priority)| Command::SetPriority { job, priority }),
            1 => (target(), "waiting|running|pending").prop_map(|(target, states)| Command::CancelInStates {
                target, states: states.parse().unwrap(), by: "ann".into()
            }),
            1 => queue,
    1 => Just(Command::DeleteQueue { name: QueueName::from("q") }),
    1 => (target(), "failed|running|cancelled").prop_map(|(target, states)| Command::RequeueInStates {
                target, states: states.parse().unwrap()
            }),
            1 => token(),
            1 => (0..=FEATURE_LEVEL).prop_map(|level| Command::RaiseFeatureLevel { level }),
        ]
}

fn workers() -> impl Strategy<Value = Command> {
    prop_oneof![
        4 => registration(),
        1 => (attempt_id(), worker_id(), epoch())
            .prop_map(|(attempt, worker, epoch)| Command::StartPart { attempt, worker, epoch }),
        1 => (attempt_id(), worker_id(), epoch(), end_reason()).prop_map(
            |(attempt, worker, epoch, reason)| Command::EndPart {
                attempt, worker, epoch, ending: ending(reason)
            }
        ),
        1 => (worker_id(), epoch(), gpus())
            .prop_map(|(worker, epoch, gpus)| Command::UpdateGpus { worker, epoch, gpus }),
        1 => worker_id().prop_map(|worker| Command::DrainWorker {
            worker,
            reason: String::from("disk")
        }),
        2 => worker_id().prop_map(|worker| Command::ResumeWorker { worker }),
        1 => worker_id().prop_map(|worker| Command::ForgetWorker { worker }),
    ]
}

fn leader() -> impl Strategy<Value = Command> {
    prop_oneof![
        6 => placement(),
        1 => (worker_id(), epoch())
            .prop_map(|(worker, epoch)| Command::SilenceWorker { worker, epoch }),
        2 => (worker_id(), epoch())
            .prop_map(|(worker, epoch)| Command::ReconnectWorker { worker, epoch }),
        1 => (attempt_id(), worker_id()).prop_map(|(attempt, worker)| Command::GiveUpAttempt { attempt, worker }),
        1 => (attempt_id(), worker_id(), epoch())
            .prop_map(|(attempt, worker, epoch)| Command::ReinstateAttempt { attempt, worker, epoch }),
        1 => (attempt_id(), worker_id()).prop_map(|(attempt, worker)| Command::DropRunLease { attempt, worker }),
        3 => (attempt_id(), worker_id(), prop::sample::select(drigs_core::model::AttemptStage::ALL.to_vec()))
            .prop_map(|(attempt, worker, stage)| Command::SetStage { attempt, worker, stage }),
        2 => (attempt_id(), worker_id(), prop::sample::select(drigs_core::model::Barrier::ALL.to_vec()), amount().prop_map(Millis))
            .prop_map(|(attempt, worker, barrier, paused_for)| Command::SetProgress {
                attempt, worker, progress: drigs_core::model::Progress { barrier, paused_for }
            }),
        2 => (attempt_id(), "[ab]", "[12]").prop_map(|(attempt, key, line)| Command::RecordPackages {
            attempt, list: drigs_core::model::PackageList { key, lines: vec![line], is_fallback: false }
        }),
        1 => attempt_id().prop_map(|it| Command::AddDirectoryWorkers { job: it.task.job, workers: [2].into_iter().collect() }),
        1 => (attempt_id(), worker_id()).prop_map(|(attempt, worker)| Command::RecordExpiry { attempt, worker }),
        1 => (attempt_id(), worker_id()).prop_map(|(attempt, worker)| Command::RecordDeletion { attempt, worker }),
        3 => (attempt_id(), worker_id()).prop_map(|(attempt, worker)| Command::ReleasePart { attempt, worker, epoch: Epoch(1) }),
        1 => (worker_id(), amount(), amount(), prop::collection::vec((amount(), amount().prop_map(Millis)), 0..3))
            .prop_map(|(worker, connection, length, fenced)| Command::RecordSilence {
                worker, connection, silence: Silence { length: Millis(length), version: connection, fenced }
            }),
        1 => attempt_id().prop_map(|attempt| Command::RecallAttempt { attempt }),
        1 => (worker_id(), epoch())
            .prop_map(|(worker, epoch)| Command::VacateWorker { worker, epoch }),
        1 => prop::collection::btree_set(job_id(), 0..3)
            .prop_map(|jobs| Command::RetireJobs { jobs }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let keyed = (0..9_u128, 0..2_u128, amount(), prop::collection::vec(users(), 0..3)).prop_map(
        |(id, client, number, commands)| {
            let [id, client] = [id, client].map(uuid::Uuid::from_u128);
            Command::Keyed { key: drigs_core::state::WriteKey { id, client, number }, commands }
        },
    );
    let set_back = (0..200_000_000_u64)
        .prop_map(|to| Command::SetTimeBack { to: drigs_core::model::Timestamp(to) });
    let command = prop_oneof![12 => users().boxed(), 12 => workers().boxed(), 8 => leader().boxed(), 2 => keyed.boxed(), 1 => set_back.boxed()];
    prop_oneof![
        8 => command.prop_map(|command| Step::Command(Box::new(command))),
        2 => Just(Step::Plan),
        4 => (any::<usize>(), prop::option::of(end_reason()))
            .prop_map(|(index, ending)| Step::Report { index, ending }),
        1 => (0u64..20_000).prop_map(|length| Step::Wait(Millis(length))),
        1 => (0u64..90_000_000).prop_map(|length| Step::Wait(Millis(length))),
    ]
}

/// Generates steps that use blobs, inputs, secrets and services, mixed with all other steps.
fn remote_step() -> impl Strategy<Value = Step> {
    let line = prop_oneof![
        4 => "job j artifacts( files [xy] [12]M| inline 1K)?( array 0-1)?( service s( serves m)?( sleeps 1m)?)?( user bob)?",
        2 => "(sleep|wake) [1-3] (0|1|0-2)|stop-asleep [1-3][.][01][.][12]",
        2 => "job j( input [1-3]| secret A| nodes 2)",
        8 => "blob (artifacts|checkpoint|log) [1-3][.]0[.](1|1|2) [xy] [12]M seq [0-2]( gc [01])?",
        2 => "blob (gc [01]|expire [1-3]|delete [1-3] (all|files|artifacts))",
        2 => "(cancel|requeue|retire) [1-3]",
        1 => "secret (key k|key j k|put ann A k|delete ann A)",
        1 => "set (quota [2-6]M|quota none|retention 1s)",
        1 => "upgrade w[1-3]|worker a( capable)?|unbook x|anew|settle w1",
    ];
    prop_oneof![6 => line.prop_map(Step::Line), 1 => Just(Step::Plan), 3 => step().boxed()]
}

/// Generates steps that update jobs and use queue limits and conditions, mixed with all other steps.
fn update_step() -> impl Strategy<Value = Step> {
    let line = prop_oneof![
        6 => "job [jk]( array 0-2)?( queue q)?( limit 1m)?( after (ok|any) [1-4])?( when (singleton|after:[1-4]|aftercorr:[1-4]|after(ok|any|notok)?:[1-4][.][01])){0,2}( exclude a)?",
        3 => "update [1-5]( free| after (ok|any) [1-5]| when (singleton|after:[1-5]|aftercorr:[1-5]|afterok:[1-5][.]0))",
        3 => "update [1-5]( limit (0|1s|1h)| queue (q|default)| cpus [19]| gpus [0-3]| nodes [12]| max-running [01]| exclude [ab]| prio [05]){1,2}",
        2 => "queue q( max-time 10m| default-time 5m| max-prio 1| on [ab]| unlimited){0,2}|delete-queue (q|default)",
        3 => "(cancel|requeue|retire) [1-5]|cancel [1-5][.][01]|(cancel-in [1-5] pending|requeue-in [1-5] (failed|cancelled))",
    ];
    let report = (any::<usize>(), prop::option::of(end_reason()))
        .prop_map(|(index, ending)| Step::Report { index, ending });
    prop_oneof![8 => line.prop_map(Step::Line), 3 => Just(Step::Plan), 4 => report, 1 => step().boxed()]
}

/// Generates extreme jobs under every policy, and runs them. Has no invalid jobs, which a worker could not decode.
fn extreme_step() -> impl Strategy<Value = Step> {
    let line = "(cancel|requeue|retire) [1-5]|update [1-5] (limit (0|1s)|cpus 1|gpus [0-2]|nodes [12]|prio 5)";
    let report = (any::<usize>(), prop::option::of(end_reason()))
        .prop_map(|(index, ending)| Step::Report { index, ending });
    let submission = extreme_submission().prop_map(|command| Step::Command(Box::new(command)));
    let wait = (0u64..90_000_000).prop_map(|length| Step::Wait(Millis(length)));
    let policy = "policy (fifo|priority|fair-share|srsf|drf|best-fit|topology-aware|ageing 1s)"
        .prop_map(Step::Line);
    prop_oneof![5 => submission, 4 => Just(Step::Plan), 5 => report, 2 => line.prop_map(Step::Line), 1 => policy, 2 => wait]
}

/// Returns a cluster that can run most jobs.
fn capable_world() -> World {
    let mut world = World::default();
    world.apply(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).unwrap();
    for name in ["a", "b"] {
        let line = format!("worker {name} capable docker gpus 2xA100:80G label a=a");
        let mut command = parse_command(&line, &world.state);
        let Command::RegisterWorker(worker) = &mut command else { unreachable!() };
        worker.backends.insert(Backend::Distributed);
        world.apply(command).unwrap();
    }
    for line in ["queue q", "secret key k", "secret put ann a k"] {
        world.run(line);
    }
    world
}

/// Explains every job, and sends every worker its assignments.
fn explain_and_assign(world: &World) {
    let (state, view, mut planner) = (&world.state, view_of(world), Planner::default());
    for (id, job) in state.jobs.iter() {
        scheduler::explain(&mut planner, state, &view, *id, None).unwrap();
        drop((
            scheduler::infeasible(state, &job.user, &job.spec),
            scheduler::beyond_quota(state, &job.user, &job.spec),
        ));
    }
    for (worker, _) in state.workers.iter().filter(|(_, worker)| worker.is_connected()) {
        let orders = deliver(state, *worker, &[]);
        assert_eq!(orders.len(), state.attempts_on(*worker).count());
    }
}

#[test]
fn every_extreme_value_is_applied_planned_assigned_and_retried() {
    for spec in all_specs() {
        let mut world = capable_world();
        world.run("job first");
        let _ = world.apply(submit(spec, 0));
        for ending in [None, Some(EndReason::Exit), Some(EndReason::NodeLost)] {
            apply_plan(&mut world);
            report(&mut world, 1, ending);
            explain_and_assign(&world);
            // Past the delay before a retry.
            world.advance(world.now + Millis::from_secs(600));
        }
    }
}

#[test]
fn a_task_with_the_highest_index_is_placed_again() {
    let mut world = capable_world();
    let indices = IndexSet::from_range(u32::MAX, u32::MAX);
    let array = Some(Box::new(Array { indices, max_running: None }));
    world.apply(submit(JobSpec { array, ..JobSpec::default() }, 0)).unwrap();
    apply_plan(&mut world);
    report(&mut world, 0, Some(EndReason::NodeLost));
    world.advance(world.now + Millis::from_secs(600));
    apply_plan(&mut world);
    assert_eq!(
        world.state.tasks.get(&TaskId { job: JobId(1), index: u32::MAX }).unwrap().attempts,
        2
    );
}

fn run_step(world: &mut World, step: Step) {
    match step {
        Step::Command(command) => drop(world.apply(*command)),
        Step::Wait(length) => world.advance(world.now + length),
        Step::Line(line) => drop(world.run(&line)),
        Step::Plan => apply_plan(world),
        Step::Report { index, ending } => report(world, index, ending),
    }
}

fn view_of(world: &World) -> View {
    View {
        now: world.now,
        in_touch: world.state.workers.keys().copied().collect(),
        ..View::default()
    }
}

/// Checks that `apply` accepts a whole plan made from the current state.
fn apply_plan(world: &mut World) {
    let plan = Planner::default().plan(&world.state, &view_of(world), 5);
    for attempt in plan.recalls {
        world.apply(Command::RecallAttempt { attempt }).expect("the recall is accepted");
    }
    for placement in plan.placements {
        let shown = format!("{placement:?}");
        let outcome = world.apply(Command::PlaceTask(placement));
        assert!(outcome.is_ok(), "{shown} was rejected: {outcome:?}");
    }
}

fn report(world: &mut World, index: usize, reason: Option<EndReason>) {
    let parts: Vec<(AttemptId, WorkerId, Epoch)> = world
        .state
        .workers
        .keys()
        .flat_map(|worker| world.state.attempts_on(*worker).map(move |id| (id, *worker)))
        .filter_map(|(id, worker)| {
            let part = world.state.live_attempt(id)?.part_on(worker)?;
            Some((id, worker, part.slice.epoch))
        })
        .collect();
    if parts.is_empty() {
        return;
    }
    let (attempt, worker, epoch) = parts[index % parts.len()];
    let _ = world.apply(match reason {
        None => Command::StartPart { attempt, worker, epoch },
        Some(reason) => Command::EndPart { attempt, worker, epoch, ending: ending(reason) },
    });
}

proptest! {
    #![proptest_config(property_config("any_command", if test_support::is_extended() { 300 } else { 75 }))]

    #[test]
    fn invariants_hold_with_stored_data(steps in prop::collection::vec(remote_step(), 1..80)) {
        let mut world = World::default();
        for line in ["level 9", "worker a capable", "worker b"] {
            world.run(line);
        }
        for step in steps {
            run_step(&mut world, step);
        }
    }

    #[test]
    fn invariants_hold_with_updates_and_conditions(steps in prop::collection::vec(update_step(), 1..80)) {
        let mut world = World::default();
        // A planner remembers which jobs preempted others, so both planners see every step.
        let (mut planner, mut uncached) = (Planner::default(), Planner::default());
        for line in ["level 10", "worker a capable", "worker b", "queue q"] {
            world.run(line);
        }
        for step in steps {
            run_step(&mut world, step);
            let (state, view) = (&world.state, view_of(&world));
            // A copy of the state makes a planner rebuild its caches.
            let fresh = uncached.plan(&state.clone(), &view, 5);
            prop_assert_eq!(planner.plan(state, &view, 5), fresh, "a cache of the planner is outdated");
        }
    }

    #[test]
    fn invariants_hold_with_extreme_jobs(steps in prop::collection::vec(extreme_step(), 1..30)) {
        let mut world = capable_world();
        for step in steps {
            run_step(&mut world, step);
            explain_and_assign(&world);
        }
    }

    #[test]
    fn invariants_always_hold(steps in prop::collection::vec(step(), 1..80), upgraded: bool) {
        let mut world = World::default();
        if upgraded {
            world.apply(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).unwrap();
        }
        for step in steps {
            run_step(&mut world, step);
        }
    }
}
