//! Backup, restore and recovery on the data directory of a stopped controller.
//!
//! A restore builds a cluster from a backup file. A recovery builds one from a surviving controller's data after the quorum is
//! lost.
//!
//! Both append two Raft log entries. The first makes this controller the only member, and the second (`BeginGeneration`) records
//! that the cluster was rebuilt. The entries have a higher Raft term than the old cluster can reach, so workers accept the new
//! leader and reject any leader of the old cluster.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    time::Duration,
};

use futures::executor::block_on;
use openraft::{BasicNode, EntryPayload};
use uuid::Uuid;

use crate::blocking::BlockingExecutor;
use crate::raft::{
    NodeId,
    state_machine::StateMachine,
    types::{Encoded, Entry, Membership},
    wire,
};
use crate::store::{
    DataDir, Error, LogContents, LogDb, Position, Record, Recovery, StateDb, Vote,
    backup::{self, Header, Origin},
    backup_blobs,
};
use drigs_client::api::offline::{
    BackupView, LostMember, RecoveredView, RestoreRequest, RestoredView, SurvivorView,
};
use drigs_client::rpc::convert;
use drigs_client::wall_clock;
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::{Timestamp, lineage};
use drigs_core::state::{Batch, Command};

/// Number of bytes loaded from the end of the Raft log. Recovery searches them for the latest list of members and the time of the
/// last write.
const TAIL_BYTES: usize = 64 << 20;
/// Approximate maximum size of one log read, in bytes.
const READ_BYTES: usize = 4 << 20;
/// Timeout of one durable log write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Backs up the applied state of a stopped controller. Fails if `data_dir` is in use or is not a controller's directory.
pub fn backup(data_dir: &Path, target: &Path) -> anyhow::Result<BackupView> {
    backup_before(data_dir, target, None)
}

/// Like [`backup()`]. With `entry`, the backup has the state just before that log entry, which is not applied.
pub(crate) fn backup_before(
    data_dir: &Path,
    target: &Path,
    entry: Option<u64>,
) -> anyhow::Result<BackupView> {
    let dir = Arc::new(open(data_dir)?);
    let log = Log::open(&dir)?;
    let after_committed = log.contents.head.committed.map_or(0, |committed| committed.index + 1);
    let last = log.contents.last.map_or(0, |last| last.index);
    if let Some(entry) = entry.filter(|entry| *entry > last + 1) {
        anyhow::bail!(
            "this controller's log ends before entry {entry}; use one that logged the panic"
        );
    }
    // A backup without these entries is better than none, and the result says how many are missing.
    let _ = log.apply_before(&dir, entry.unwrap_or(after_committed));
    let (db, loaded) = StateDb::open(&dir, &BlockingExecutor::Threads)?;
    let applied = loaded.applied.position.map_or(0, |applied| applied.index);
    if let Some(entry) = entry.filter(|entry| *entry != applied + 1) {
        anyhow::bail!(
            "this controller's state is at entry {applied}, not just before entry {entry}; use one that logged a panic while applying that entry"
        );
    }
    let node_id = node_id(data_dir)?;
    let header = backup::save(db.snapshots().take()?, target, origin(node_id))?;
    let beyond = log.contents.last.map_or(0, |last| last.index.saturating_sub(applied));
    db.close()?;
    log.db.close();
    dir.close(true)?;
    let view = view(target, header)?;
    Ok(BackupView { entries_beyond: beyond, ..view })
}

/// A decoded entry from the Raft log of a stopped controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub index: u64,
    pub term: u64,
    /// The commands in this log entry. `None` if Raft itself wrote the entry: a membership change, or the empty entry with which
    /// each new leader starts its term.
    pub batch: Option<Batch>,
}

/// Calls `each` for every applied entry still in the log, in order. Fails if the directory is in use or damaged, or if `each`
/// fails.
pub fn read_log(
    data_dir: &Path,
    mut each: impl FnMut(LogEntry) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let dir = open(data_dir)?;
    let clean = dir.was_closed();
    let log = Log::open(&dir)?;
    let (db, loaded) = StateDb::open(&dir, &BlockingExecutor::Threads)?;
    // After a crash under load, the state database lacks the entries that were applied last.
    let end = latest(loaded.applied.position, log.contents.head.committed)
        .map_or(0, |last| last.index + 1);
    let mut next = log.contents.head.purged.map_or(0, |purged| purged.index + 1);
    while next < end {
        let records = log.db.read(next, end, READ_BYTES)?;
        let Some(last) = records.last() else { break };
        next = last.index + 1;
        for record in &records {
            each(decode_entry(record)?)?;
        }
    }
    db.close()?;
    log.db.close();
    dir.close(clean)?;
    Ok(())
}

fn decode_entry(record: &Record) -> anyhow::Result<LogEntry> {
    let damaged = |error| anyhow::anyhow!("entry {} is damaged: {error}", record.index);
    let entry = wire::from_record(record).map_err(damaged)?;
    let batch = match &entry.payload {
        EntryPayload::Normal(Encoded(bytes)) => {
            Some(convert::decode_batch(bytes).map_err(damaged)?)
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    };
    Ok(LogEntry { index: record.index, term: record.term, batch })
}

/// Verifies a backup file and returns its summary.
pub fn inspect(file: &Path) -> anyhow::Result<BackupView> {
    let scratch = std::env::temp_dir().join(format!("drigs-inspect-{}", Uuid::new_v4()));
    let header = backup::inspect(file, &scratch)?;
    view(file, header)
}

/// Returns the temporary path for a backup that will be renamed to `target`. Fails if `target` exists and is not a regular file.
pub fn draft_of(target: &Path) -> anyhow::Result<PathBuf> {
    Ok(backup::draft_of(target)?)
}

/// Verifies the backup in the temporary file `draft`, then durably renames it to `target`.
pub fn keep_backup(draft: &Path, target: &Path) -> anyhow::Result<BackupView> {
    let header = backup::keep(draft, target)?;
    view(target, header)
}

/// Restores a backup as a new single-controller cluster. The directory must be empty, and becomes usable only if the whole
/// restore succeeds.
pub fn restore(request: &RestoreRequest) -> anyhow::Result<RestoredView> {
    let RestoreRequest { file, data_dir, id, address, adopt_workers } = request;
    let existed = match fs::metadata(data_dir) {
        Ok(metadata) if !metadata.is_dir() => {
            anyhow::bail!(
                "{} exists and is not a directory: choose another path",
                data_dir.display()
            )
        }
        found => found.is_ok(),
    };
    let dir = DataDir::begin_restoration(data_dir, *id)?;
    let (cluster_id, header) = match restore_into(&dir, file, *id, address, *adopt_workers) {
        Ok(made) => made,
        Err(error) => {
            // Cleanup is best effort, because the next restore also removes leftovers.
            if dir.give_up_restoration().is_ok() && !existed {
                let _ = fs::remove_dir(data_dir);
            }
            return Err(error);
        }
    };
    if !existed {
        fs::File::open(data_dir.join("..")).and_then(|parent| parent.sync_all())?;
    }
    Ok(RestoredView {
        cluster_id,
        controller: *id,
        address: address.clone(),
        data_dir: data_dir.display().to_string(),
        backup: view(file, header)?,
    })
}

fn restore_into(
    dir: &DataDir,
    file: &Path,
    id: NodeId,
    address: &str,
    adopt_workers: bool,
) -> anyhow::Result<(String, Header)> {
    let database = dir.path().join("state-1.db");
    let header = backup::unpack_with_blobs(file, &database, Some(dir.path()))?;
    backup_blobs::add_former_id(dir.path(), &header.contents.cluster_id)?;
    let cluster_id = Uuid::new_v4().to_string();
    backup::rename_cluster(&database, &cluster_id)?;
    let (db, _) = StateDb::open(dir, &BlockingExecutor::Threads)?;
    db.close()?;
    let log = Log::open(dir)?;
    let contents = &header.contents;
    let end = Position { term: contents.applied_term, index: contents.applied_index };
    log.wait(|db, done| db.purge(end, done))?;
    let adopted = adopt_workers.then(|| contents.cluster_id.clone());
    log.begin_generation(id, address, end, lineage::first_term_after(end.term), adopted)?;
    log.db.close();
    dir.end_restoration(&cluster_id)?;
    dir.close(true)?;
    Ok((cluster_id, header))
}

/// Previews `drigs cluster recover`: reports how far this controller's log reaches and which members would be dropped. Fails if
/// the directory is in use, damaged or not a controller's.
pub fn survey(data_dir: &Path) -> anyhow::Result<SurvivorView> {
    let dir = open_for_recovery(data_dir)?;
    let log = Log::open(&dir)?;
    let survivor = log.survey(&dir, node_id(data_dir)?);
    log.db.close();
    dir.close(false)?;
    survivor
}

/// Recovers from a lost quorum by making the stopped controller the only member, under a new cluster ID. Fails if the directory
/// does not belong to `cluster_id`. An interrupted recovery can be repeated.
pub fn recover(data_dir: &Path, cluster_id: &str) -> anyhow::Result<RecoveredView> {
    let dir = open_for_recovery(data_dir)?;
    let id = node_id(data_dir)?;
    let log = Log::open(&dir)?;
    let survivor = log.survey(&dir, id)?;
    anyhow::ensure!(
        survivor.cluster_id == cluster_id,
        "{} belongs to cluster {}, not to {cluster_id}",
        data_dir.display(),
        survivor.cluster_id
    );
    let end = Position { term: survivor.last_term, index: survivor.last_index };
    let recovery = match dir.recovering() {
        Some(begun) => begun,
        None => {
            let voted = log.contents.head.vote.map_or(0, |vote| vote.term);
            let recovery = Recovery {
                cluster_id: lineage::next_generation(cluster_id, rand::random()),
                term: lineage::first_term_after(end.term.max(voted)),
            };
            backup_blobs::add_former_id(data_dir, cluster_id)?;
            dir.begin_recovery(&recovery)?;
            recovery
        }
    };
    if !log.entries.iter().any(|entry| entry.log_id.leader_id.term >= recovery.term) {
        log.begin_generation(id, &survivor.address, end, recovery.term, None)?;
    }
    log.db.close();
    dir.end_recovery()?;
    dir.close(false)?;
    let generation = lineage::generation(&recovery.cluster_id);
    Ok(RecoveredView { cluster_id: recovery.cluster_id, generation, survivor })
}

/// The log of a stopped controller.
struct Log {
    db: LogDb,
    contents: LogContents,
    entries: Vec<Entry>,
}

impl Log {
    /// Applies the entries before `end` that the state database lacks. After a crash, the database can be behind the log.
    fn apply_before(&self, dir: &Arc<DataDir>, end: u64) -> anyhow::Result<()> {
        let (executor, fatal) = (BlockingExecutor::Threads, Arc::new(drop));
        let (machine, ..) =
            StateMachine::open(dir.clone(), &executor, u64::MAX, FEATURE_LEVEL, fatal)?;
        let next = machine.shared().stored().applied.map_or(0, |applied| applied.index + 1);
        let missing = self.entries.iter().filter(|entry| (next..end).contains(&entry.log_id.index));
        let missing: Vec<Entry> = missing.cloned().collect();
        if missing.first().is_some_and(|first| first.log_id.index == next) {
            block_on(machine.apply_entries(missing))?;
        }
        Ok(block_on(machine.close())?)
    }

    fn open(dir: &DataDir) -> anyhow::Result<Log> {
        let (db, contents) = LogDb::open(
            &dir.log(),
            TAIL_BYTES,
            &BlockingExecutor::Threads,
            Arc::new(|_: &Error| ()),
        )?;
        let entries: Result<Vec<Entry>, _> = contents.tail.iter().map(wire::from_record).collect();
        let entries =
            entries.map_err(|error| anyhow::anyhow!("the Raft log is damaged: {error}"))?;
        Ok(Log { db, contents, entries })
    }

    fn wait(&self, write: impl FnOnce(&LogDb, crate::store::Done)) -> anyhow::Result<()> {
        let (sender, done) = mpsc::channel();
        write(&self.db, Box::new(move |result| drop(sender.send(result))));
        Ok(done.recv_timeout(WRITE_TIMEOUT)??)
    }

    fn survey(&self, dir: &DataDir, id: NodeId) -> anyhow::Result<SurvivorView> {
        let path = dir.path().display();
        let Some(cluster_id) = dir.cluster_id() else {
            anyhow::bail!("{path} is empty: there is nothing to recover from");
        };
        let (db, loaded) = StateDb::open(dir, &BlockingExecutor::Threads)?;
        db.close()?;
        let begun = dir.recovering();
        let is_old = |entry: &&Entry| {
            begun.as_ref().is_none_or(|begun| entry.log_id.leader_id.term < begun.term)
        };
        let old: Vec<&Entry> = self.entries.iter().filter(is_old).collect();
        let applied = loaded.applied.position;
        let last = old.last().map(|entry| wire::position(entry.log_id));
        let Some(last) = latest(last, applied) else {
            anyhow::bail!("{path} is empty: there is nothing to recover from");
        };
        let stored = wire::decode_stored_membership(&loaded.applied.membership)
            .map_err(|error| anyhow::anyhow!("the membership in {path} is damaged: {error}"))?;
        let newest = old.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership.clone()),
            EntryPayload::Blank | EntryPayload::Normal(_) => None,
        });
        let members = newest.unwrap_or_else(|| stored.membership().clone());
        let Some(own) = members.get_node(&id) else {
            anyhow::bail!(
                "controller {id} was removed from cluster {cluster_id}: recover from another controller"
            );
        };
        let others = members.nodes().filter(|(it, _)| **it != id);
        Ok(SurvivorView {
            cluster_id,
            controller: id,
            address: own.addr.clone(),
            others: others
                .map(|(id, node)| LostMember { id: *id, address: node.addr.clone() })
                .collect(),
            last_index: last.index,
            last_term: last.term,
            last_written_at: old.iter().rev().find_map(|entry| written_at(entry)),
            known_committed: latest(self.contents.head.committed, applied).map(|it| it.index),
            begun: begun.is_some(),
        })
    }

    /// Makes this controller the cluster's only member after a restore or recovery. Appends two entries to the Raft log: the new
    /// membership, and a command that records that the cluster was rebuilt. `term` must exceed the Raft term of every earlier
    /// leader.
    fn begin_generation(
        &self,
        id: NodeId,
        address: &str,
        end: Position,
        term: u64,
        adopted: Option<String>,
    ) -> anyhow::Result<()> {
        let node = BasicNode { addr: address.to_owned() };
        let members = Membership::new(vec![[id].into()], BTreeMap::from([(id, node)]))
            .map_err(|error| anyhow::anyhow!("{error}"))?;
        let begin = convert::encode_commands(&[Command::BeginGeneration { adopted }]);
        let batch = convert::join_commands(wall_clock(), [&begin[..]]);
        let entries = [
            Entry {
                log_id: wire::log_id(term, end.index + 1),
                payload: EntryPayload::Membership(members),
            },
            Entry {
                log_id: wire::log_id(term, end.index + 2),
                payload: EntryPayload::Normal(Encoded(batch)),
            },
        ];
        let vote = Vote { term, node: id, committed: false };
        self.wait(|db, done| db.save_vote(vote, done))?;
        self.wait(|db, done| db.append(entries.iter().map(wire::record).collect(), done))
    }
}

fn latest(one: Option<Position>, other: Option<Position>) -> Option<Position> {
    one.into_iter().chain(other).max_by_key(|position| position.index)
}

fn written_at(entry: &Entry) -> Option<Timestamp> {
    let EntryPayload::Normal(Encoded(bytes)) = &entry.payload else { return None };
    convert::decode_batch(bytes).ok().map(|batch| batch.at)
}

fn node_id(data_dir: &Path) -> anyhow::Result<NodeId> {
    DataDir::node_id(data_dir)?.ok_or_else(|| {
        anyhow::anyhow!("{} is not the data directory of a controller", data_dir.display())
    })
}

fn open(data_dir: &Path) -> anyhow::Result<DataDir> {
    Ok(DataDir::open_to_read(data_dir, node_id(data_dir)?)?)
}

fn open_for_recovery(data_dir: &Path) -> anyhow::Result<DataDir> {
    Ok(DataDir::open_for_recovery(data_dir, node_id(data_dir)?)?)
}

pub(super) fn origin(node_id: NodeId) -> Origin {
    Origin { node_id, version: env!("CARGO_PKG_VERSION").to_owned(), taken_at: wall_clock().0 }
}

fn view(file: &Path, header: Header) -> anyhow::Result<BackupView> {
    let Header { contents, node_id, version, taken_at, members } = header;
    Ok(BackupView {
        file: file.display().to_string(),
        file_bytes: fs::metadata(file)?.len(),
        generation: lineage::generation(&contents.cluster_id),
        cluster_id: contents.cluster_id,
        controller: node_id,
        version,
        taken_at: Timestamp(taken_at),
        applied_index: contents.applied_index,
        applied_term: contents.applied_term,
        state_hash: contents.state_hash,
        feature_level: contents.feature_level,
        jobs_submitted: contents.jobs_submitted,
        active_tasks: contents.active_tasks,
        workers: contents.workers,
        entries_beyond: 0,
        members: members.into_iter().map(|(id, address)| LostMember { id, address }).collect(),
    })
}
