//! Tests of batched writes to the state database, and of the idempotency keys that only the database has.

use std::{path::Path, sync::Arc, time::Duration};

use test_support::wait::wait_until_async;

use crate::blocking::BlockingExecutor;
use crate::store::{
    Applied, DataDir, History, Pending, Position, Progress, Rows, StateDb, StateWriter,
};
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::{IdempotencyKey, JobId, JobSpec, Millis, Timestamp, UserName};
use drigs_core::state::{Batch, Command, Event, MAX_KEYS_IN_MEMORY, State, SubmitJob};

const START: Timestamp = Timestamp(1_800_000_000_500);

/// A state and its writer.
struct Replica {
    state: State,
    writer: StateWriter,
    history: History,
    index: u64,
    _dir: DataDir,
}

impl Replica {
    fn open(path: &Path) -> Replica {
        let dir = DataDir::open(path, 1).unwrap();
        // Simulated background tasks run only while the test awaits.
        let executor = BlockingExecutor::Turns(Arc::new(|| Duration::ZERO));
        let (db, loaded) = StateDb::open(&dir, &executor).unwrap();
        let history = History::new(&db, Progress::new(0));
        let writer = StateWriter::start(db, &loaded, Box::new(|error| panic!("{error}"))).unwrap();
        let history = history.with_flusher(writer.flusher());
        let index = loaded.applied.position.map_or(0, |position| position.index);
        Replica { state: loaded.state, writer, history, index, _dir: dir }
    }

    /// Applies one log entry as a controller does, and returns the events of its accepted commands.
    fn apply(&mut self, at: Timestamp, commands: Vec<Command>) -> Vec<Event> {
        let batch = Batch { at, commands };
        let keys = self.state.archived_keys_needed(&batch);
        let found = self.writer.find_keys(keys, self.state.counters.keys_archived_before);
        self.state.recall_keys(found.unwrap());
        let outcomes = self.state.apply_batch(batch);
        let changes = self.state.take_changes();
        self.index += 1;
        let position = Some(Position { term: 1, index: self.index });
        self.writer.collect(Pending {
            rows: Rows::of(&self.state, changes),
            counters: self.state.counters.clone(),
            applied: Applied { position, ..Applied::default() },
        });
        outcomes.into_iter().flatten().flatten().collect()
    }

    /// Uses `count` new idempotency keys in one log entry.
    fn use_keys(&mut self, at: Timestamp, prefix: &str, count: usize) {
        let once = |number| Command::Once {
            key: IdempotencyKey::new(format!("{prefix}-{number}")),
            job: JobId(1),
            command: Box::new(Command::RetireJobs { jobs: [].into() }),
        };
        self.apply(at, (0..count).map(once).collect());
    }

    fn written(&self) -> u64 {
        self.writer.flusher().written_index().unwrap()
    }

    fn has_row(&mut self, key: &str) -> bool {
        self.writer.flush().unwrap();
        !self.writer.find_keys(vec![key.into()], Timestamp(0)).unwrap().is_empty()
    }
}

fn submit(key: &str) -> Vec<Command> {
    let (spec, user) = (JobSpec::default(), UserName::from("ann"));
    vec![Command::SubmitJob(Box::new(SubmitJob {
        spec,
        user,
        key: key.into(),
        preferred: Default::default(),
        fallback: None,
    }))]
}

#[tokio::test]
async fn applying_an_entry_does_not_wait_for_its_rows() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(dir.path());
    for number in 1..=40 {
        replica.apply(START, submit(&number.to_string()));
        replica.writer.flush_if_due().unwrap();
        assert_eq!(replica.written(), 0);
    }
    assert!(replica.history.job(JobId(40)).await.unwrap().is_some(), "a query flushes");
    replica.apply(START, submit("41"));
    wait_until_async("the background task flushes", async || replica.written() >= 41).await;

    replica.apply(START, submit("lost in a crash"));
    drop(replica);
    let replica = Replica::open(dir.path());
    assert_eq!((replica.index, replica.state.jobs.len()), (41, 41));
}

#[tokio::test]
async fn archived_keys_expire_after_a_day() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(dir.path());
    replica.apply(START, vec![Command::RaiseFeatureLevel { level: FEATURE_LEVEL }]);
    replica.apply(START, submit("nightly"));
    replica.use_keys(START, "old", 3);
    replica.use_keys(START + Millis(1), "fill", MAX_KEYS_IN_MEMORY);
    assert_eq!(replica.state.counters.keys_archived_before, START + Millis(1));
    assert_eq!((replica.state.keys.len(), replica.written()), (MAX_KEYS_IN_MEMORY, 0));
    assert_eq!(
        replica.apply(START + Millis(1), submit("nightly")),
        [Event::JobSubmitted(JobId(1))]
    );

    let (state, last_moment) = (replica.state.clone(), START + Millis::from_hours(24));
    replica.writer.close().unwrap();
    drop(replica);
    let mut replica = Replica::open(dir.path());
    assert!(replica.state == state, "a start loads no archived key");
    assert_eq!(replica.apply(last_moment, submit("nightly")), [Event::JobSubmitted(JobId(1))]);
    let events = replica.apply(last_moment + Millis(1), submit("nightly"));
    assert_eq!(events, [Event::JobSubmitted(JobId(2))]);
}

#[tokio::test]
async fn the_sweep_deletes_only_keys_that_are_both_archived_and_expired() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(dir.path());
    let hour = |hours| START + Millis::from_hours(hours);
    replica.use_keys(hour(0), "expired", 3);
    replica.use_keys(hour(2), "archived", 3);
    replica.writer.flush().unwrap();
    // Continue as a controller that holds neither in memory.
    replica.state = State::default();
    replica.state.counters.keys_archived_before = hour(3);
    for round in 0..5 {
        replica.use_keys(hour(25), &format!("new-{round}"), 2);
        replica.writer.flush().unwrap();
    }
    let rows = ["expired-0", "expired-2", "archived-0", "archived-2", "new-0-0"];
    assert_eq!(rows.map(|key| replica.has_row(key)), [false, false, true, true, true]);
}
