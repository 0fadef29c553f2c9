//! Writes millions of jobs directly into a store, as a controller would. Submitting them would take about an hour.

use std::{
    collections::BTreeMap,
    fs,
    sync::{Arc, mpsc},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use drigs_controller::{
    blocking::BlockingExecutor,
    store::{Applied, DataDir, LogDb, Rows, StateDb},
};
use drigs_core::{
    model::{
        AttemptId, Backend, Bytes, EndReason, Ending, Epoch, IdempotencyKey, JobId, JobSpec,
        MilliCpus, Placement, Slice, TaskId, Timestamp, UserName, WorkerId, WorkerName,
    },
    state::{Batch, Command, Event, RegisterWorker, State, SubmitJob},
};
use test_support::wait::try_wait_until_async;
use uuid::Uuid;

use super::lab::Lab;

/// The jobs to write. Each is a separate submission with a unique name, command and key.
#[derive(Clone, Copy, Debug)]
pub struct Jobs {
    /// Number of jobs that finished and were moved from memory to history.
    pub finished: u64,
    pub queued: u64,
    /// The cluster's feature level, which determines the row format.
    pub level: u32,
}

/// The jobs up to this id belong to the user `former`, and fail if they run. All others belong to `bench`, and succeed.
pub const OLDEST: u64 = 50;
const UNLOCK_DEADLINE: Duration = Duration::from_secs(300);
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

/// Kills a lab's controllers, writes the same jobs into all stores as if they came with the last applied entry, and restarts the
/// controllers. All controllers must have applied that entry; see [`Lab::wait_until_all_applied`].
pub async fn fill_lab(lab: &mut Lab, jobs: Jobs) -> anyhow::Result<()> {
    // A graceful shutdown would transfer leadership, which adds an entry that not every replica would have.
    lab.kill_all().await?;
    let mut stores = Vec::new();
    for id in lab.ids() {
        let path = lab.data_dir(id);
        // A killed process releases its directory lock after a short delay.
        let is_free = async || DataDir::open(&path, id).is_ok();
        try_wait_until_async("the directory is free", UNLOCK_DEADLINE, is_free).await?;
        let dir = DataDir::open(&path, id)?;
        let (db, loaded) = StateDb::open(&dir, &BlockingExecutor::Threads)?;
        stores.push((dir, db, loaded));
    }
    let (dir, mut db, mut loaded) = stores.swap_remove(0);
    for (_, _, other) in &stores {
        ensure!(
            other.applied == loaded.applied,
            "the controllers stopped at different log positions"
        );
    }
    fill(&mut db, &mut loaded.state, &loaded.applied, jobs)?;
    db.close()?;
    purge(&dir, &loaded.applied)?;
    for (other, db, _) in stores {
        db.close()?;
        fs::copy(dir.state(), other.state())?;
        purge(&other, &loaded.applied)?;
        other.close(true)?;
    }
    dir.close(true)?;
    lab.restart_all()
}

/// Purges the log, which lacks the added jobs, so that new members must start from a snapshot.
fn purge(dir: &DataDir, applied: &Applied) -> anyhow::Result<()> {
    let upto = applied.position.context("nothing was applied yet")?;
    let (log, _) =
        LogDb::open(&dir.log(), 1 << 20, &BlockingExecutor::Threads, Arc::new(|_: &_| ()))?;
    let (done, purged) = mpsc::channel();
    log.purge(upto, Box::new(move |result| drop(done.send(result))));
    purged.recv().context("the log was not purged")??;
    log.close();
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
            let (reason, code) =
                if job.0 <= OLDEST { (EndReason::Exit, 1) } else { (EndReason::Success, 0) };
            let ending =
                Ending { exit_code: Some(code), ..Ending::new(reason, self.state.counters.now) };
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
                    pinned: [].into(),
                    lender: None,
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
    let user = UserName::from(if number <= OLDEST { "former" } else { "bench" });
    Command::SubmitJob(Box::new(SubmitJob {
        spec,
        user,
        key,
        preferred: Default::default(),
        fallback: None,
    }))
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
        capabilities: drigs_core::model::Capabilities::ALL,
        tenancy: Default::default(),
    })])?;
    let [Event::WorkerRegistered(worker)] = events[..] else {
        bail!("unexpected events after registering a worker: {events:?}");
    };
    Ok(worker)
}
