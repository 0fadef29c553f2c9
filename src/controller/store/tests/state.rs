//! Tests of state persistence, snapshots and history queries.

use std::{
    fs::Permissions,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use proptest::prelude::*;

use super::commands;
use crate::blocking::BlockingExecutor;
use crate::store::{
    Applied, DataDir, Error, History, JobQuery, LogDb, Position, Progress, Rows, StateDb, TaskQuery,
};
use drigs_core::model::{
    Array, IdempotencyKey, IndexSet, JobId, JobSpec, TaskState, Timestamp, UserName,
};
use drigs_core::state::testing::property_config;
use drigs_core::state::{Batch, Command, State, SubmitJob, Target, testing::parse_command};

/// A state database and the matching in-memory state.
struct Replica {
    dir: DataDir,
    db: StateDb,
    state: State,
    applied: Applied,
}

impl Replica {
    fn open(path: &Path) -> Self {
        let dir = DataDir::open(path, 1).unwrap();
        let (db, loaded) = StateDb::open(&dir, &BlockingExecutor::Threads).unwrap();
        Replica { dir, db, state: loaded.state, applied: loaded.applied }
    }

    /// Applies several batches in one transaction, as a replica does when it catches up.
    fn apply(&mut self, batches: &[Batch]) {
        let mut rows = Rows::default();
        for batch in batches {
            self.state.apply_batch(batch.clone());
            let changes = self.state.take_changes();
            rows.extend(Rows::of(&self.state, changes));
        }
        let index = self.applied.position.map_or(0, |position| position.index + 1);
        self.applied.position = Some(Position { term: 1, index });
        self.applied.membership = vec![1, 2, 3];
        self.db.write(&rows, &self.state.counters, &self.applied).unwrap();
    }
}

/// The databases hold job commands and environment variables, so they are private even in a world-readable directory.
#[test]
fn databases_are_private() {
    let temp_dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(temp_dir.path(), Permissions::from_mode(0o755)).unwrap();
    let open = || {
        let replica = Replica::open(temp_dir.path());
        LogDb::open(&replica.dir.log(), 1 << 20, &BlockingExecutor::Threads, Arc::new(|_| ()))
            .unwrap()
            .0
            .close();
    };
    let databases = || {
        let files = std::fs::read_dir(temp_dir.path()).unwrap().map(|file| file.unwrap().path());
        let is_database =
            |path: &PathBuf| path.to_string_lossy().contains(".db") && !path.is_symlink();
        let found: Vec<_> = files.filter(is_database).collect();
        assert!(found.len() >= 2, "{found:?}");
        found
    };
    open();
    for file in databases() {
        // Check the mode, then loosen it to the mode that older versions used.
        assert_eq!(std::fs::metadata(&file).unwrap().mode() & 0o777, 0o600, "{file:?}");
        std::fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    }
    open();
    for file in databases() {
        assert_eq!(std::fs::metadata(&file).unwrap().mode() & 0o777, 0o600, "{file:?}");
    }
}

proptest! {
    #![proptest_config(property_config("stored_state", 24))]

    #[test]
    fn state_round_trips(
        batches in commands::batches(40),
        together in 1usize..5,
        reopen_after in 1usize..6,
    ) {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut replica = Replica::open(temp_dir.path());
        for (step, chunk) in batches.chunks(together).enumerate() {
            replica.apply(chunk);
            replica.state.check_invariants();
            if step % reopen_after == 0 {
                let Replica { dir, db, state, applied } = replica;
                drop((db, dir));
                replica = Replica::open(temp_dir.path());
                prop_assert!(replica.state == state, "the loaded state differs from the written state");
                prop_assert_eq!(&replica.applied, &applied);
                replica.state.check_invariants();
            }
        }
    }

    #[test]
    fn snapshot_excludes_later_writes(batches in commands::batches(30)) {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut sender = Replica::open(from.path());
        let (first, second) = batches.split_at(batches.len() / 2);
        sender.apply(first);
        let snapshot = sender.db.snapshots().take().unwrap();
        let (then, applied) = (sender.state.clone(), sender.applied.clone());
        // Later writes must not appear in the snapshot, although it is copied after them.
        sender.apply(second);

        let mut receiver = Replica::open(to.path());
        receiver.apply(&batches[..1]);
        let file = to.path().join("incoming-1.db");
        snapshot.write_to(&file).unwrap();
        let loaded = receiver.db.install(&file, None).unwrap();
        prop_assert!(loaded.state == then);
        prop_assert_eq!(&loaded.applied, &applied);
        let Replica { dir, mut db, .. } = receiver;
        db.write(&Rows::default(), &loaded.state.counters, &loaded.applied).unwrap();
        drop((db, dir));
        let receiver = Replica::open(to.path());
        prop_assert!(receiver.state == then);
    }
}

/// Released controllers create three tables only on first use, and reject any schema version above 1.
#[test]
fn additive_migrations_keep_the_schema_version_and_the_state() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(temp_dir.path());
    replica.applied.hash = [7; 32];
    replica.apply(&[Batch { at: Timestamp(1_700_000_000_000), commands: Vec::new() }]);
    // Fails unless all three tables exist.
    let downgrade = |path: &Path| {
        let db = rusqlite::Connection::open(path).unwrap();
        assert_eq!(db.pragma_query_value(None, "user_version", |row| row.get(0)), Ok(1));
        db.execute_batch("DROP TABLE tokens; DROP TABLE files; DROP TABLE usage").unwrap();
    };
    let Replica { dir, mut db, state, applied } = replica;
    let snapshot = dir.path().join("incoming-1.db");
    db.snapshots().take().unwrap().write_to(&snapshot).unwrap();
    downgrade(&snapshot);
    let installed = db.install(&snapshot, None).unwrap();
    assert!(installed.state == state && installed.applied == applied);
    db.close().unwrap();
    downgrade(&dir.state());
    let (db, reopened) = StateDb::open(&dir, &BlockingExecutor::Threads).unwrap();
    assert!(reopened.state == state && reopened.applied == applied);
    db.close().unwrap();
    downgrade(&dir.state());
}

/// A power failure can leave a journal without its database. A later database of that name must not pick it up.
#[test]
fn stale_database_files_are_removed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temp_dir.path(), 1).unwrap();
    let leftovers = ["state-2.db-journal", "state-3.db-wal", "state-3.db", "incoming-0.db-journal"];
    for name in leftovers {
        std::fs::write(temp_dir.path().join(name), "left").unwrap();
    }
    let (db, _) = StateDb::open(&dir, &BlockingExecutor::Threads).unwrap();
    for name in leftovers {
        assert!(!temp_dir.path().join(name).exists(), "{name}");
    }
    assert!(temp_dir.path().join("state-1.db").exists());
    db.close().unwrap();
}

#[test]
fn close_empties_the_wal() {
    for _ in 0..20 {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp_dir.path(), 1).unwrap();
        let (mut db, loaded) = StateDb::open(&dir, &BlockingExecutor::Threads).unwrap();
        let applied = Applied { cluster_id: Some("a".repeat(1 << 20)), ..loaded.applied };
        db.write(&Rows::default(), &loaded.state.counters, &applied).unwrap();
        db.close().unwrap();
        let wal = temp_dir.path().join("state-1.db-wal");
        assert_eq!(std::fs::metadata(wal).map_or(0, |file| file.len()), 0);
    }
}

#[test]
fn deferred_check_stays_pending_across_restarts() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(temp_dir.path());
    replica.apply(&[]);
    drop(replica);
    let open = || {
        let dir = Arc::new(DataDir::open(temp_dir.path(), 1).unwrap());
        let (db, _, deferred) =
            StateDb::open_and_check_later(&dir, &BlockingExecutor::Threads, 0).unwrap();
        (dir, db, deferred)
    };
    for _ in 0..2 {
        let (dir, db, deferred) = open();
        assert!(deferred.is_some());
        db.close().unwrap();
        dir.close(true).unwrap();
    }
    let (dir, db, deferred) = open();
    deferred.unwrap().run().unwrap();
    db.close().unwrap();
    dir.close(true).unwrap();
    assert!(open().2.is_none());
}

#[test]
fn a_foreign_or_damaged_snapshot_is_not_installed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(temp_dir.path());
    replica.applied.cluster_id = Some("theirs".to_owned());
    replica.apply(&[]);
    let file = temp_dir.path().join("incoming-1.db");
    replica.db.snapshots().take().unwrap().write_to(&file).unwrap();
    let foreign = replica.db.install(&file, Some("ours")).unwrap_err();
    assert!(matches!(foreign, Error::OtherCluster { .. }), "{foreign}");

    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle..middle + 3000].fill(0xA5);
    bytes[4096..5000].fill(0xA5);
    std::fs::write(&file, &bytes).unwrap();
    assert!(replica.db.install(&file, Some("theirs")).is_err());
    // The existing database is still usable.
    replica.apply(&[]);
}

#[tokio::test]
async fn a_search_by_name_finds_every_match_however_many_there_are() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(temp_dir.path());
    let history = History::new(&replica.db, Progress::new(0));
    let (ids, user) = (1..=3500, UserName::from("ada"));
    let is_match = |id: &u64| !id.is_multiple_of(5);
    let mut commands = Vec::new();
    for id in ids.clone() {
        let name = String::from(if is_match(&id) { "train" } else { "evaluate" });
        commands.push(Command::SubmitJob(Box::new(SubmitJob {
            spec: JobSpec { name, ..Default::default() },
            user: user.clone(),
            key: IdempotencyKey::new(id.to_string()),
            preferred: Default::default(),
            fallback: None,
        })));
        commands.push(Command::CancelTasks { target: Target::Job(JobId(id)), by: user.clone() });
        commands.push(Command::RetireJobs { jobs: [JobId(id)].into() });
    }
    replica.apply(&[Batch { at: Timestamp(1_700_000_000_000), commands }]);

    // The first two pages have more candidates than the index returns.
    let mut found: Vec<u64> = Vec::new();
    for _ in 0..7 {
        let (name, before) = (Some("rain".to_owned()), found.last().copied().map(JobId));
        let page = history.jobs(JobQuery { name, before, limit: 500, ..JobQuery::default() });
        found.extend(page.await.unwrap().iter().map(|(id, _)| id.0));
    }
    assert_eq!(found, ids.rev().filter(is_match).collect::<Vec<_>>());
}

/// Each history is written in one transaction, as by a replica that catches up.
#[tokio::test]
async fn a_deletion_reaches_archived_jobs_and_spares_a_later_run() {
    for (history, remains) in [
        ("blob delete 1 log", true),
        ("blob delete 1 all", false),
        ("retire 1; blob delete 1 all", false),
        ("blob delete 1 all; requeue 1; place 1.0 on a; end 1.0.2 exit 1", true),
    ] {
        let temp_dir = tempfile::tempdir().unwrap();
        let (mut replica, mut model) = (Replica::open(temp_dir.path()), State::default());
        let at = Timestamp(1_700_000_000_000);
        let lines = format!(
            "level 26; worker a; job j; place 1.0 on a; end 1.0.1 exit 1; {history}; retire 1"
        );
        let batches = Vec::from_iter(lines.split("; ").map(|line| {
            let mut command = parse_command(line, &model);
            if let Command::EndPart { ending, .. } = &mut command {
                ending.message = Some("sesame".into());
            }
            let batch = Batch { at, commands: vec![command] };
            model.apply_batch(batch.clone());
            batch
        }));
        replica.apply(&batches);
        let stored = History::new(&replica.db, Progress::new(0));
        let job = stored.job(JobId(1)).await.unwrap().unwrap();
        let task = stored.task("1.0".parse().unwrap()).await.unwrap().unwrap();
        assert_eq!(
            [format!("{job:?}"), format!("{task:?}")].map(|it| it.contains("sesame")),
            [remains; 2],
            "{history}"
        );
    }
}

#[tokio::test]
async fn history_returns_archived_jobs() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(temp_dir.path());
    let progress = Progress::new(0);
    let history = History::new(&replica.db, progress.clone());
    let submit = |number: u64| {
        let mut spec = JobSpec { name: format!("job {number}"), ..Default::default() };
        spec.array =
            Some(Box::new(Array { indices: IndexSet::from_range(0, 1), max_running: None }));
        let user = UserName::from(if number.is_multiple_of(2) { "ada" } else { "ben" });
        let key = IdempotencyKey::new(number.to_string());
        Command::SubmitJob(Box::new(SubmitJob {
            spec,
            user,
            key,
            preferred: Default::default(),
            fallback: None,
        }))
    };
    let by = UserName::from("ada");
    let mut all: Vec<Command> = (1..=6).map(submit).collect();
    all.extend(
        (1..=5).map(|id| Command::CancelTasks { target: Target::Job(JobId(id)), by: by.clone() }),
    );
    all.push(Command::RetireJobs { jobs: (1..=4).map(JobId).collect() });
    let at = Timestamp(1_700_000_000_000);
    replica.apply(&[Batch { at, commands: all }]);

    let ids = |found: Vec<(JobId, _)>| found.iter().map(|(id, _)| id.0).collect::<Vec<u64>>();
    let query = || JobQuery { limit: 10, ..JobQuery::default() };
    assert_eq!(ids(history.jobs(query()).await.unwrap()), [4, 3, 2, 1], "only archived jobs");
    let of_ada = JobQuery { user: Some("ada".to_owned()), ..query() };
    assert_eq!(ids(history.jobs(of_ada).await.unwrap()), [4, 2]);
    let page = JobQuery { before: Some(JobId(4)), limit: 2, ..query() };
    assert_eq!(ids(history.jobs(page).await.unwrap()), [3, 2]);
    let named = JobQuery { name: Some("b 3".to_owned()), ..query() };
    assert_eq!(ids(history.jobs(named).await.unwrap()), [3]);
    for (since, count) in [(at.0 - 1, 4), (at.0, 4), (at.0 + 1, 0)] {
        let recent = JobQuery { since: Some(Timestamp(since)), ..query() };
        assert_eq!(history.jobs(recent).await.unwrap().len(), count, "since {since}");
    }
    let chosen = JobQuery { ids: vec![JobId(1), JobId(5)], ..query() };
    assert_eq!(ids(history.jobs(chosen).await.unwrap()), [1]);
    let failed = JobQuery { states: vec![TaskState::Failed], ..query() };
    assert_eq!(ids(history.jobs(failed).await.unwrap()), [0u64; 0]);
    let cancelled = JobQuery { states: vec![TaskState::Cancelled], ..query() };
    assert_eq!(ids(history.jobs(cancelled).await.unwrap()), [4, 3, 2, 1]);
    assert_eq!(history.job(JobId(2)).await.unwrap().unwrap().cancelled.len(), 2);
    assert!(history.job(JobId(99)).await.unwrap().is_none());
    let tasks = TaskQuery { job: JobId(2), index: None, states: vec![], after: None, limit: 9 };
    assert_eq!(history.tasks(tasks).await.unwrap().len(), 0, "the tasks never started");

    // While memory is ahead of the database, the query waits.
    progress.in_memory(5);
    let reader = history.clone();
    let answer = tokio::spawn(async move { reader.job(JobId(1)).await });
    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    assert!(!answer.is_finished());
    progress.stored(5);
    assert!(answer.await.unwrap().unwrap().is_some());
    drop(replica.dir);
}

#[test]
fn destinations_and_the_outbox_survive_a_snapshot() {
    use drigs_core::model::{DestinationSettings, EncryptedUrl, NotifyChange};
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut sender = Replica::open(from.path());
    let put = Command::ChangeNotifications(NotifyChange::Put {
        name: "chat".into(),
        settings: DestinationSettings { all_users: true, alerts: true, ..Default::default() },
        url: EncryptedUrl { key_id: "k".into(), ..Default::default() },
    });
    let script = "level 10; secret key k; put; worker a; job j limit 1h notify start,time-limit; place 1.0 on a; start 1.0.1; \
                  job k notify end; cancel 2; silence a";
    for line in script.split("; ") {
        let command = if line == "put" { put.clone() } else { parse_command(line, &sender.state) };
        sender.apply(&[Batch { at: Timestamp(5), commands: vec![command] }]);
    }
    let file = to.path().join("incoming-1.db");
    let mut receiver = Replica::open(to.path());
    sender.db.snapshots().take().unwrap().write_to(&file).unwrap();
    let state = receiver.db.install(&file, None).unwrap().state;
    assert!(state == sender.state);
    assert_eq!((state.destinations.len(), state.outbox.len()), (1, 3));
    state.check_invariants();
}

#[test]
fn blobs_secrets_and_kept_files_survive_a_snapshot() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut sender = Replica::open(from.path());
    let script = "level 9; set quota 1G ann; worker a capable; secret key k; secret put ann A k; secret put ann B k; \
                  secret delete ann B; job j files x 1M; place 1.0 on a; blob log 1.0.1 y 1M; end 1.0.1 ok; retire 1; \
                  blob delete 1 files; blob gc 0; job j inline 1K; cancel 2";
    for line in script.split("; ") {
        let commands = vec![parse_command(line, &sender.state)];
        sender.apply(&[Batch { at: Timestamp(5), commands }]);
    }
    let file = to.path().join("incoming-1.db");
    let mut receiver = Replica::open(to.path());
    sender.db.snapshots().take().unwrap().write_to(&file).unwrap();
    let mut state = receiver.db.install(&file, None).unwrap().state;
    assert!(state == sender.state);
    assert_eq!((state.blobs.len(), state.retained_jobs.len(), state.secrets.len()), (1, 1, 1));
    state.check_invariants();
    state.apply(Command::RequeueTasks { target: Target::Job(JobId(2)) }).unwrap();
}
