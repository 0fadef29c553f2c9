use prost::Message as _;

use super::*;
use crate::{leadership::reconcile, workers::lease::Lease};
use drigs_client::rpc::convert::{Decoder, Encoder};
use drigs_client::rpc::session::ControllerMessage;
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::{
    Array, AssignmentStamp, Assignments, Backend, Distribution, IndexSet, JobId, JobSpec, Layout,
    MilliCpus, Millis, StopReason, Sweep,
};
use drigs_core::scheduler::{Planner, View};
use drigs_core::state::{Command, SubmitJob, Target, testing::parse_command};

/// Returns what `worker` decodes at the start of a session. Checks the size of every message.
pub(crate) fn deliver(state: &State, worker: WorkerId, sent: &[AttemptId]) -> Vec<Assignment> {
    let lease = Lease { length: Millis::from_secs(20) };
    let all = reconcile::orders(state, worker, lease).unwrap_or_default();
    let orders = limit(state, worker, all, sent);
    let estimate = 100 + orders.iter().map(max_size).sum::<usize>();
    let (stamp, renewal) = (AssignmentStamp::default(), Default::default());
    let orders = Assignments { stamp, orders, lease: Millis(1), renewal };
    let messages = Encoder::default().encode(ControllerMessage::Orders { answers: 1, orders });
    assert!(messages.iter().all(|message| message.encoded_len() <= 16 << 20));
    assert!(messages.last().unwrap().encoded_len() <= estimate);
    let mut decoder = Decoder::default();
    match messages.into_iter().find_map(|message| decoder.decode(message).unwrap()) {
        Some(ControllerMessage::Orders { orders, .. }) => orders.orders,
        other => panic!("{other:?}"),
    }
}

/// Returns a cluster on which all tasks of `spec` are placed. `apply` does not validate specs, as it accepts those of releases.
fn placed(workers: u32, tasks: u32, mut spec: JobSpec) -> State {
    let mut state = State::default();
    state.apply(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).unwrap();
    for number in 0..workers {
        let mut command = parse_command(&format!("worker w{number} capable"), &state);
        let Command::RegisterWorker(worker) = &mut command else { unreachable!() };
        worker.backends.insert(Backend::Distributed);
        worker.address = "a".repeat(256);
        worker.name = format!("{number:w>256}").as_str().into();
        state.apply(command).unwrap();
    }
    spec.request.cpus = MilliCpus(1);
    let indices = IndexSet::from_range(1, tasks);
    spec.array = Some(Box::new(Array { indices, max_running: None }));
    let job = SubmitJob {
        spec,
        user: "ann".into(),
        key: "key".into(),
        preferred: Default::default(),
        fallback: None,
    };
    state.apply(Command::SubmitJob(Box::new(job))).unwrap();
    let view = View { in_touch: state.workers.keys().copied().collect(), ..View::default() };
    for placement in Planner::default().plan(&state, &view, 100_000).placements {
        state.apply(Command::PlaceTask(placement)).unwrap();
    }
    assert_eq!(state.active_of(JobId(1)), tasks);
    state
}

fn cancel(state: &mut State) {
    state.apply(Command::CancelTasks { target: Target::Job(JobId(1)), by: "ann".into() }).unwrap();
}

fn ids(orders: &[Assignment]) -> Vec<AttemptId> {
    orders.iter().map(|order| order.attempt).collect()
}

#[test]
fn attempts_that_do_not_fit_wait_and_all_can_be_stopped() {
    let mut spec = JobSpec { layout: Layout::Nodes(64), ..JobSpec::default() };
    spec.batch_mut().steps = Some(Default::default());
    let (mut state, worker) = (placed(64, 520, spec), WorkerId(1));
    let first = deliver(&state, worker, &[]);
    assert!((200..260).contains(&first.len()), "{}", first.len());
    assert!(first.iter().all(|order| order.node_list.len() == 64));
    assert_eq!(ids(&deliver(&state, worker, &ids(&first))), ids(&first));

    for order in &first[..100] {
        let (attempt, epoch) = (order.attempt, order.slice.epoch);
        state.apply(Command::StartPart { attempt, worker, epoch }).unwrap();
    }
    for sent in [ids(&first), Vec::new()] {
        let next = ids(&deliver(&state, worker, &sent));
        assert!(next.starts_with(&ids(&first)) && next.len() > first.len() + 90, "{}", next.len());
    }

    cancel(&mut state);
    let stops = deliver(&state, worker, &[]);
    assert_eq!(stops.iter().filter(|order| order.stop == Some(StopReason::User)).count(), 520);
}

#[test]
fn an_oversized_address_from_a_release_is_not_repeated() {
    let master_addr = Some("é".repeat(450_000));
    let distribution = Some(Box::new(Distribution { master_addr, ..Distribution::default() }));
    let spec = JobSpec { backend: Backend::Distributed, distribution, ..JobSpec::default() };
    let mut state = placed(1, 50, spec);
    assert_eq!(deliver(&state, WorkerId(1), &[]).len(), 50);
    cancel(&mut state);
    assert_eq!(deliver(&state, WorkerId(1), &[]).iter().filter_map(|it| it.stop).count(), 50);
}

#[test]
fn a_job_from_a_release_that_no_worker_can_take_fails_with_the_cause() {
    let sweep = Some(Box::new(Sweep([("a".into(), vec!["x".repeat(30_000); 2])].into())));
    for spec in [
        JobSpec { working_dir: Some("/".repeat(16 << 20)), ..JobSpec::default() },
        JobSpec { sweep, command: vec!["{a}".repeat(40_000)], ..JobSpec::default() },
    ] {
        let orders = deliver(&placed(1, 1, spec), WorkerId(1), &[]);
        let command = &orders[0].spec.command;
        let output = std::process::Command::new(&command[0]).args(&command[1..]).output().unwrap();
        assert_eq!(output.status.code(), Some(125));
        assert!(String::from_utf8_lossy(&output.stderr).contains("too large"));
    }
}
