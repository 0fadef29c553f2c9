//! openraft's log storage, implemented by `log.db` and an in-memory cache of the newest entries.

use std::{
    collections::VecDeque,
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    path::Path,
    sync::Arc,
};

use openraft::{
    EntryPayload, OptionalSend,
    storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::blocking::BlockingExecutor;
use crate::raft::{
    types::{Encoded, Entry, LogId, Types, Vote},
    wire,
};
use crate::store::{Done, Error, LogDb, LogSize, Record};
use drigs_client::rpc::convert::decode_batch;
use drigs_core::state::Batch;

#[derive(Clone, derive_more::Debug)]
pub struct LogStorage {
    db: LogDb,
    cache: Arc<Mutex<LogCache>>,
    executor: BlockingExecutor,
    #[debug(skip)]
    failed: Arc<dyn Fn(&Error) + Send + Sync>,
}

/// Cache of the newest log entries and the log's metadata.
#[derive(Debug, Default)]
struct LogCache {
    /// The cached entries: the newest part of the log, without gaps.
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Index of the last durable entry. Only durable entries may be evicted from the cache.
    durable: Option<u64>,
    /// Cache size in bytes above which entries are evicted.
    max_bytes: usize,
    /// Number of times that the Raft log has been truncated. It detects a truncation that happens while new entries are being
    /// written to disk. Those entries may have been deleted, so they must not be marked as durable.
    truncations: u64,
    last: Option<LogId>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    vote: Option<Vote>,
    /// Size of the whole log, including uncached entries.
    size: LogSize,
}

/// Approximate maximum size of one log read, in bytes.
const READ_BYTES: usize = 4 << 20;

impl LogStorage {
    pub fn open(
        path: &Path,
        max_bytes: usize,
        executor: &BlockingExecutor,
        failed: Arc<dyn Fn(&Error) + Send + Sync>,
    ) -> Result<LogStorage, Error> {
        let (db, contents) = LogDb::open(path, max_bytes, executor, failed.clone())?;
        let mut cache = LogCache {
            durable: contents.last.map(|last| last.index),
            max_bytes,
            last: contents.last.map(wire::from_position),
            purged: contents.head.purged.map(wire::from_position),
            committed: contents.head.committed.map(wire::from_position),
            vote: contents.head.vote.map(wire::from_stored_vote),
            size: contents.size,
            ..LogCache::default()
        };
        for record in &contents.tail {
            cache.push(decode(record)?);
        }
        Ok(LogStorage {
            db,
            cache: Arc::new(Mutex::new(cache)),
            executor: executor.clone(),
            failed,
        })
    }

    /// Whether the log has never held an entry or a vote.
    pub fn is_empty(&self) -> bool {
        let cache = self.cache.lock();
        cache.last.is_none() && cache.vote.is_none()
    }

    pub fn last(&self) -> Option<LogId> {
        self.cache.lock().last
    }

    /// Whether the open log file is still at its path. If it was deleted or replaced, writes still succeed but are lost on exit.
    pub fn is_in_place(&self) -> bool {
        self.db.is_in_place()
    }

    /// Passes the statistics of the Raft log's size in bytes to a closure, and returns the closure's result.
    pub fn size<T>(&self, read: impl FnOnce(&LogSize) -> T) -> T {
        read(&self.cache.lock().size)
    }

    /// Flushes queued writes and closes the log file.
    pub fn close(&self) {
        self.db.close();
    }

    /// Returns the commands after an index, committed or not. `None` if they are unreadable or too many.
    pub async fn batches_after(&self, index: u64) -> Option<Vec<Batch>> {
        const MAX_ENTRIES: u64 = 1000;
        let last = self.last().filter(|it| it.index <= index + MAX_ENTRIES)?.index;
        let entries = self.clone().try_get_log_entries(index + 1..=last).await.ok()?;
        let batch = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(Encoded(bytes)) => Some(decode_batch(bytes).ok()),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        entries.iter().filter_map(batch).collect()
    }

    async fn durably(&self, request: impl FnOnce(&LogDb, Done)) -> io::Result<()> {
        let (sender, done) = oneshot::channel();
        // The receiver is dropped only if the Raft core has stopped.
        request(&self.db, Box::new(move |result| drop(sender.send(result))));
        done.await.map_err(|_| io::Error::other("the Raft log writer has stopped"))?
    }

    /// Reads the entries in `from..to` from disk.
    async fn read_older(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let db = self.db.clone();
        let read = move || -> Result<Vec<Entry>, Error> {
            let mut entries = Vec::new();
            let mut next = from;
            while next < to {
                let records = db.read(next, to, READ_BYTES)?;
                let Some(last) = records.last() else { break };
                next = last.index + 1;
                for record in &records {
                    entries.push(decode(record)?);
                }
            }
            Ok(entries)
        };
        let entries = self.executor.blocking(read).await?;
        // openraft would keep only the error's text.
        if let Err(error @ Error::Corrupt { .. }) = &entries {
            (self.failed)(error);
        }
        Ok(entries?)
    }
}

impl LogCache {
    fn push(&mut self, entry: Entry) {
        self.bytes += size(&entry);
        self.last = Some(entry.log_id);
        self.entries.push_back(entry);
    }

    fn first_index(&self) -> u64 {
        self.entries.front().map_or(u64::MAX, |entry| entry.log_id.index)
    }

    fn range(&self, from: u64, to: u64) -> impl Iterator<Item = &Entry> {
        let first = self.first_index();
        let skip = from.saturating_sub(first) as usize;
        self.entries.iter().skip(skip).take_while(move |entry| entry.log_id.index < to)
    }

    fn mark_durable(&mut self, index: u64, truncations: u64) {
        if truncations != self.truncations {
            return;
        }
        self.durable = self.durable.max(Some(index));
        while self.bytes > self.max_bytes && Some(self.first_index()) <= self.durable {
            let Some(oldest) = self.entries.pop_front() else { return };
            self.bytes -= size(&oldest);
        }
    }

    fn truncate_after(&mut self, last: Option<LogId>) {
        let keep = last.map_or(0, |last| last.index + 1);
        let kept = self.entries.partition_point(|entry| entry.log_id.index < keep);
        self.bytes -= self.entries.drain(kept..).map(|entry| size(&entry)).sum::<usize>();
        self.size.truncate_from(keep);
        self.last = last.min(self.last).or(self.purged);
        self.durable = self.durable.min(self.last.map(|last| last.index));
        self.truncations += 1;
    }

    fn purge(&mut self, upto: LogId) {
        let purged = self.entries.partition_point(|entry| entry.log_id.index <= upto.index);
        self.bytes -= self.entries.drain(..purged).map(|entry| size(&entry)).sum::<usize>();
        self.size.purge(upto.index);
        self.purged = Some(upto);
        self.last = self.last.max(Some(upto));
    }
}

impl RaftLogReader<Types> for LogStorage {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        if from >= to {
            return Ok(Vec::new());
        }
        let (newer, first): (Vec<Entry>, u64) = {
            let cache = self.cache.lock();
            let from = cache.purged.map_or(from, |purged| from.max(purged.index + 1));
            (cache.range(from, to).cloned().collect(), cache.first_index())
        };
        if from >= first {
            return Ok(newer);
        }
        let mut entries = self.read_older(from, to.min(first)).await?;
        entries.extend(newer);
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.cache.lock().vote)
    }

    /// Reads log entries for replication, at most a few megabytes at a time, which limits the size of messages to a lagging
    /// follower.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let first = self.cache.lock().first_index();
        if start >= first {
            let mut bytes = 0;
            let cache = self.cache.lock();
            let within = |entry: &&Entry| {
                let fits = bytes < READ_BYTES;
                bytes += size(entry);
                fits
            };
            return Ok(cache.range(start, end).take_while(within).cloned().collect());
        }
        let db = self.db.clone();
        let read = move || -> Result<Vec<Entry>, Error> {
            db.read(start, end.min(first), READ_BYTES)?.iter().map(decode).collect()
        };
        Ok(self.executor.blocking(read).await??)
    }
}

impl RaftLogStorage<Types> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let cache = self.cache.lock();
        Ok(LogState { last_purged_log_id: cache.purged, last_log_id: cache.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let stored = wire::stored_vote(vote);
        self.durably(|db, done| db.save_vote(stored, done)).await?;
        self.cache.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.cache.lock().committed = committed;
        self.db.hint_committed(committed.map(wire::position));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.cache.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let truncations = {
            let mut cache = self.cache.lock();
            for entry in entries {
                let record = wire::record(&entry);
                cache.size.push(record.index, record.body.len());
                records.push(record);
                cache.push(entry);
            }
            cache.truncations
        };
        let last = records.last().map(|record| record.index);
        let cache = self.cache.clone();
        self.db.append(
            records,
            Box::new(move |result| {
                if let (Ok(()), Some(last)) = (&result, last) {
                    let mut cache = cache.lock();
                    cache.mark_durable(last, truncations);
                }
                callback.io_completed(result);
            }),
        );
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.cache.lock().truncate_after(last);
        self.durably(|db, done| db.truncate_after(last.map(|last| last.index), done)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.cache.lock().purge(upto);
        self.durably(|db, done| db.purge(wire::position(upto), done)).await
    }
}

fn decode(record: &Record) -> Result<Entry, Error> {
    wire::from_record(record).map_err(|error| Error::Corrupt {
        path: "log.db".into(),
        record: format!("entry {}: {error}", record.index),
    })
}

fn size(entry: &Entry) -> usize {
    match &entry.payload {
        openraft::EntryPayload::Normal(batch) => batch.0.len(),
        openraft::EntryPayload::Blank | openraft::EntryPayload::Membership(_) => 0,
    }
}

/// Converts `range` to half-open bounds `(from, to)`. The range is empty if `from >= to`.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}
