//! Generates random commands for property tests that compare the stored state with the in-memory state.

use proptest::prelude::*;
use uuid::Uuid;

use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::{
    Array, AttemptId, Backend, Bytes, Capabilities, EndReason, Ending, Epoch, Grant,
    IdempotencyKey, IndexSet, JobId, JobSpec, MilliCpus, Placement, Queue, QueueName, Slice,
    TaskId, Timestamp, TokenChange, TokenHash, TokenName, UserName, WorkerId, WorkerName,
};
use drigs_core::state::{Batch, Command, RegisterWorker, SubmitJob, Target};

const WORKERS: u64 = 3;
const EPOCH: Epoch = Epoch(1);

/// Generates batches of mostly valid commands, mixed with some that `apply` rejects.
pub fn batches(max: usize) -> impl Strategy<Value = Vec<Batch>> {
    let batch = (1u64..5_000, prop::collection::vec(command(), 0..8));
    prop::collection::vec(batch, 1..max).prop_map(|batches| {
        let mut at = 1_700_000_000_000;
        let setup = Batch { at: Timestamp(at), commands: (1..=WORKERS).map(register).collect() };
        let rest = batches.into_iter().map(|(pause, commands)| {
            at += pause;
            Batch { at: Timestamp(at), commands }
        });
        std::iter::once(setup).chain(rest.collect::<Vec<_>>()).collect()
    })
}

fn command() -> impl Strategy<Value = Command> {
    let job = || (1u64..12).prop_map(JobId);
    let task = || (1u64..12, 0u32..4).prop_map(|(job, index)| TaskId { job: JobId(job), index });
    let attempt = || (task(), 1u32..3).prop_map(|(task, number)| AttemptId { task, number });
    let worker = || (1..=WORKERS).prop_map(WorkerId);
    let by = || UserName::from("test");
    prop_oneof![
        6 => (0u32..4, 0u32..20).prop_map(|(last, key)| submit(last, key)),
        8 => (task(), worker(), any::<bool>()).prop_map(|(task, worker, prefetch)| place(task, worker, prefetch)),
        5 => (attempt(), worker()).prop_map(|(attempt, worker)| Command::StartPart { attempt, worker, epoch: EPOCH }),
        8 => (attempt(), worker(), 0i32..3).prop_map(|(attempt, worker, code)| end(attempt, worker, code)),
        1 => task().prop_map(move |task| Command::CancelTasks { target: Target::Task(task), by: by() }),
        1 => job().prop_map(move |job| Command::CancelTasks { target: Target::Job(job), by: by() }),
        1 => job().prop_map(move |job| Command::HoldJob { job, by: by() }),
        1 => job().prop_map(|job| Command::ReleaseJob { job }),
        2 => task().prop_map(|task| Command::RequeueTasks { target: Target::Task(task) }),
        1 => (job(), 0u32..9).prop_map(|(job, priority)| Command::SetPriority { job, priority }),
        2 => prop::collection::btree_set(job(), 0..6).prop_map(|jobs| Command::RetireJobs { jobs }),
        1 => worker().prop_map(|worker| Command::SilenceWorker { worker, epoch: EPOCH }),
        1 => worker().prop_map(|worker| Command::ReconnectWorker { worker, epoch: EPOCH }),
        1 => attempt().prop_map(|attempt| Command::GiveUpAttempt { attempt, worker: WorkerId(1) }),
        1 => worker().prop_map(|worker| Command::DrainWorker { worker, reason: "test".to_owned() }),
        1 => worker().prop_map(|worker| Command::ResumeWorker { worker }),
        1 => worker().prop_map(|worker| Command::ForgetWorker { worker }),
        1 => (0u32..3).prop_map(put_queue),
        1 => (0u32..3, any::<bool>()).prop_map(|(number, create)| token(number, create)),
        1 => (1u32..=FEATURE_LEVEL).prop_map(|level| Command::RaiseFeatureLevel { level }),
    ]
}

fn submit(last: u32, key: u32) -> Command {
    let array = Array { indices: IndexSet::from_range(0, last), max_running: Some(3) };
    let spec = JobSpec { array: (last > 0).then_some(Box::new(array)), ..JobSpec::default() };
    let key = IdempotencyKey::new(format!("key {key}"));
    Command::SubmitJob(Box::new(SubmitJob {
        spec,
        user: UserName::from("test"),
        key,
        preferred: Default::default(),
        fallback: None,
    }))
}

fn place(task: TaskId, worker: WorkerId, prefetch: bool) -> Command {
    let slice = Slice {
        worker,
        epoch: EPOCH,
        cpus: MilliCpus::from_cores(1),
        memory: Bytes::from_mib(10),
        gpus: Vec::new(),
        first_rank: 0,
        ranks: 1,
    };
    Command::PlaceTask(Placement {
        task,
        slices: vec![slice],
        prefetch,
        revision: 0,
        pinned: [].into(),
        lender: None,
    })
}

fn end(attempt: AttemptId, worker: WorkerId, code: i32) -> Command {
    let reason = if code == 0 { EndReason::Success } else { EndReason::Exit };
    let ending =
        Ending { exit_code: Some(code), ..Ending::new(reason, Timestamp(1_700_000_000_500)) };
    Command::EndPart { attempt, worker, epoch: EPOCH, ending }
}

fn register(number: u64) -> Command {
    Command::RegisterWorker(RegisterWorker {
        uuid: Uuid::from_u128(number.into()),
        name: WorkerName::new(format!("worker-{number}")),
        epoch: EPOCH,
        address: String::new(),
        version: String::new(),
        cpus: MilliCpus::from_cores(4),
        memory: Bytes::from_gib(4),
        gpus: Vec::new(),
        labels: Default::default(),
        backends: [Backend::Native].into(),
        ephemeral: false,
        lease: None,
        topology: None,
        leaves_at: None,
        capabilities: Capabilities::NONE,
        tenancy: Default::default(),
    })
}

fn token(number: u32, create: bool) -> Command {
    let name = TokenName::new(format!("token-{number}"));
    let grant = Grant::Join { uses: Some(number), owner: None };
    Command::ChangeTokens(match create {
        true => TokenChange::Create { name, hash: TokenHash::of("x"), grant, lifetime: None },
        false => TokenChange::Revoke { name },
    })
}

fn put_queue(number: u32) -> Command {
    let queue = Queue { priority: number, ..Queue::default() };
    Command::PutQueue { name: QueueName::new(format!("queue {number}")), queue }
}
