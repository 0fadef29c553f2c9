//! Writes millions of jobs directly into a store, as a controller would. Submitting them would take about an hour.

use std::collections::BTreeMap;

use anyhow::bail;
use drigs::{
    model::{
        AttemptId, Backend, Bytes, EndReason, Ending, Epoch, IdempotencyKey, JobId, JobSpec,
        MilliCpus, Placement, Slice, TaskId, Timestamp, UserName, WorkerId, WorkerName,
    },
    state::{Batch, Command, Event, RegisterWorker, State, SubmitJob},
    store::{Applied, Rows, StateDb},
};
use uuid::Uuid;

/// The jobs to write. Each is a separate submission with a unique name, command and key.
#[derive(Clone, Copy, Debug)]
pub struct Jobs {
    /// Number of jobs that completed and were moved from memory to history.
    pub finished: u64,
    pub queued: u64,
    /// The cluster's feature level, which determines the row format.
    pub level: u32,
}

/// Number of jobs per transaction.
const BATCH_SIZE: u64 = 500;
const EPOCH: Epoch = Epoch(1);

/// Adds `jobs` to `state` and `db`, without advancing the applied log position.
pub fn fill(
    db: &mut StateDb,
    state: &mut State,
    applied: &Applied,
    jobs: Jobs,
) -> anyhow::Result<()> {
    let mut store = Store { db, state, applied };
    if store.state.counters.feature_level < jobs.level {
        store.apply(vec![Command::RaiseFeatureLevel { level: jobs.level }])?;
    }
    let worker = register(&mut store)?;
    for batch in batches(jobs.finished) {
        store.finish(batch, worker)?;
    }
    // Remove the worker. Only the finished attempts still refer to it.
    let gone = [Command::SilenceWorker { worker, epoch: EPOCH }, Command::ForgetWorker { worker }];
    store.apply(gone.into())?;
    for batch in batches(jobs.queued) {
        store.submit(batch)?;
    }
    Ok(())
}

struct Store<'a> {
    db: &'a mut StateDb,
    state: &'a mut State,
    applied: &'a Applied,
}

impl Store<'_> {
    fn submit(&mut self, count: u64) -> anyhow::Result<Vec<JobId>> {
        let first = self.state.counters.jobs_submitted + 1;
        self.apply((first..first + count).map(submission).collect())?;
        Ok((first..first + count).map(JobId).collect())
    }

    fn finish(&mut self, count: u64, worker: WorkerId) -> anyhow::Result<()> {
        let jobs = self.submit(count)?;
        let mut commands = Vec::new();
        for job in &jobs {
            let task = TaskId { job: *job, index: 0 };
            let attempt = AttemptId { task, number: 1 };
            let ending = Ending {
                exit_code: Some(0),
                ..Ending::new(EndReason::Success, self.state.counters.now)
            };
            let slice = Slice {
                worker,
                epoch: EPOCH,
                cpus: MilliCpus::from_cores(1),
                memory: Bytes(0),
                gpus: Vec::new(),
                first_rank: 0,
                ranks: 1,
            };
            commands.extend([
                Command::PlaceTask(Placement {
                    task,
                    slices: vec![slice],
                    prefetch: false,
                    revision: 0,
                }),
                Command::StartPart { attempt, worker, epoch: EPOCH },
                Command::EndPart { attempt, worker, epoch: EPOCH, ending },
            ]);
        }
        commands.push(Command::RetireJobs { jobs: jobs.into_iter().collect() });
        self.apply(commands)?;
        Ok(())
    }

    fn apply(&mut self, commands: Vec<Command>) -> anyhow::Result<Vec<Event>> {
        let at = Timestamp(self.state.counters.now.0 + 1);
        let outcomes = self.state.apply_batch(Batch { at, commands });
        let changes = self.state.take_changes();
        let rows = Rows::of(self.state, changes);
        self.db.write(&rows, &self.state.counters, self.applied)?;
        let events: Result<Vec<_>, _> = outcomes.into_iter().collect();
        Ok(events?.concat())
    }
}

fn batches(count: u64) -> impl Iterator<Item = u64> {
    (0..count).step_by(BATCH_SIZE as usize).map(move |done| BATCH_SIZE.min(count - done))
}

fn submission(number: u64) -> Command {
    let spec = JobSpec {
        name: format!("job-{number}"),
        command: vec![String::from("train"), String::from("--seed"), number.to_string()],
        ..JobSpec::default()
    };
    // An odd multiplier gives unique keys in pseudo-random order.
    let mixed = u128::from(number).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835);
    let key = IdempotencyKey::new(Uuid::from_u128(mixed).to_string());
    Command::SubmitJob(Box::new(SubmitJob { spec, user: UserName::from("bench"), key }))
}

fn register(store: &mut Store<'_>) -> anyhow::Result<WorkerId> {
    let events = store.apply(vec![Command::RegisterWorker(RegisterWorker {
        uuid: Uuid::from_u128(1),
        name: WorkerName::from("gone"),
        epoch: EPOCH,
        address: String::new(),
        version: String::new(),
        cpus: MilliCpus::from_cores(BATCH_SIZE),
        memory: Bytes(0),
        gpus: Vec::new(),
        labels: BTreeMap::new(),
        backends: [Backend::Native].into(),
        ephemeral: false,
        lease: None,
        topology: None,
        leaves_at: None,
        capabilities: drigs::model::Capabilities::NONE,
    })])?;
    let [Event::WorkerRegistered(worker)] = events[..] else {
        bail!("unexpected events after registering a worker: {events:?}");
    };
    Ok(worker)
}
