//! The `log.db` database, which stores the Raft log, this controller's vote and how far the log has been compacted.
//!
//! A single writer commits all queued requests in one transaction with one fsync, so a slow disk costs latency, not throughput.
//! Requests become durable in submission order.

use std::{
    collections::VecDeque,
    fs, io,
    ops::ControlFlow,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use rusqlite::{Connection, OptionalExtension as _, Transaction, params};

use crate::blocking::{Actor, BlockingExecutor, Mailbox};
use crate::store::{
    Error, LogSize,
    checkpoint::Checkpointer,
    sqlite::{self, LOG},
};

/// A Raft log entry in its stored form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub index: u64,
    pub term: u64,
    pub body: Bytes,
}

/// The term and index of a Raft log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// This replica's stored Raft vote: a term, and the controller that it voted for or follows in that term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    pub committed: bool,
}

/// The Raft state that is stored beside the log entries: this controller's vote, and how far the log is compacted and committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogHead {
    pub vote: Option<Vote>,
    /// Last entry removed by log compaction. The state database covers all entries up to it.
    pub purged: Option<Position>,
    /// Last log entry known to be committed. The stored value may lag, because it is saved only along with other writes to avoid
    /// an extra fsync.
    pub committed: Option<Position>,
}

/// Summary of the Raft log, read when it is opened.
#[derive(Debug)]
pub struct LogContents {
    pub head: LogHead,
    pub last: Option<Position>,
    /// The newest log entries, up to the requested number of bytes.
    pub tail: VecDeque<Record>,
    pub size: LogSize,
}

/// Callback that runs once, when a log write is durable or has failed.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Handle of the Raft log database. Clones share one writer.
#[derive(Clone, Debug)]
pub struct LogDb {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    inode: Option<u64>,
    writer: Mailbox<Request>,
    /// A new commit position, which waits for the next request to the writer.
    committed: Mutex<Option<Option<Position>>>,
    /// Connection for reading uncached entries concurrently with the writer.
    reader: Mutex<Connection>,
}

struct Request {
    /// The commit position, if it has changed since the previous request.
    committed: Option<Option<Position>>,
    write: Write,
    done: Done,
}

enum Write {
    Append(Vec<Record>),
    SaveVote(Vote),
    /// Removes the entries after this index, or all entries if `None`.
    TruncateAfter(Option<u64>),
    /// Removes the entries up to and including this position.
    Purge(Position),
    Close,
}

const PRAGMAS: &str =
    "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 0;";
/// Capacity of the log writer's request queue.
const BACKLOG: usize = 16_384;
/// Maximum number of write requests per transaction.
const MAX_BATCH: usize = 1024;
/// Minimum number of commits between two WAL checkpoints. The first commit after a checkpoint needs a second sync, for the WAL's
/// header, and on a quiet cluster that would be most commits.
const CHECKPOINT_COMMITS: u32 = 32;

impl LogDb {
    /// Opens the Raft log and verifies every entry's checksum. The `failed` callback receives the first write error, after which
    /// all writes fail.
    pub fn open(
        path: &Path,
        tail_bytes: usize,
        executor: &BlockingExecutor,
        failed: Arc<dyn Fn(&Error) + Send + Sync>,
    ) -> Result<(LogDb, LogContents), Error> {
        let connection = sqlite::open(path, &LOG, PRAGMAS)?;
        let contents = read_contents(&connection, path, tail_bytes)?;
        let checkpointer =
            Checkpointer::start(&connection, path, &LOG, PRAGMAS, CHECKPOINT_COMMITS, executor)?;
        let reader = Mutex::new(sqlite::open_reader(path)?);
        let writer = Writer {
            path: path.to_owned(),
            connection,
            head: contents.head,
            stored_head: contents.head,
            broken: false,
            failed,
            checkpointer,
        };
        let writer = executor
            .spawn_actor("log", BACKLOG, writer)
            .map_err(Error::io("start a thread for", path))?;
        let (inode, committed) = (inode(path), Mutex::default());
        let shared = Shared { path: path.to_owned(), inode, writer, committed, reader };
        Ok((LogDb { shared: Arc::new(shared) }, contents))
    }

    /// Whether the open log file is still at its path. Writes to a deleted or replaced file succeed but are lost on exit.
    pub fn is_in_place(&self) -> bool {
        inode(&self.shared.path) == self.shared.inode
    }

    /// Appends log entries, which must be consecutive and directly follow the last entry.
    pub fn append(&self, records: Vec<Record>, done: Done) {
        self.request(Write::Append(records), done);
    }

    pub fn save_vote(&self, vote: Vote, done: Done) {
        self.request(Write::SaveVote(vote), done);
    }

    /// Records the last Raft log entry known to be committed. To save an fsync, it reaches the disk only with the next log write.
    pub fn hint_committed(&self, committed: Option<Position>) {
        *self.shared.committed.lock() = Some(committed);
    }

    pub fn truncate_after(&self, last: Option<u64>, done: Done) {
        self.request(Write::TruncateAfter(last), done);
    }

    pub fn purge(&self, upto: Position, done: Done) {
        self.request(Write::Purge(upto), done);
    }

    /// Flushes queued writes and stops the writer.
    pub fn close(&self) {
        self.request(Write::Close, Box::new(|_| ()));
        self.shared.writer.wait();
    }

    /// Reads the stored log entries with indexes in `from..to`. Stops after the entry that brings the total size to `max_bytes`.
    /// Fails if an entry is damaged or the entries have a gap.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Record>, Error> {
        let path = &self.shared.path;
        let fault = Error::sqlite("read", path);
        let connection = self.shared.reader.lock();
        let mut select = connection
            .prepare_cached(
                "SELECT idx, term, checksum, body FROM entries WHERE idx >= ?1 AND idx < ?2 ORDER BY idx",
            )
            .map_err(&fault)?;
        let mut rows = select.query(params![from as i64, to as i64]).map_err(&fault)?;
        let (mut records, mut bytes) = (Vec::new(), 0);
        while let Some(row) = rows.next().map_err(&fault)? {
            let record = read_record(row, path)?;
            let expected = records.last().map(|last: &Record| last.index + 1);
            if expected.is_some_and(|expected| expected != record.index) {
                return Err(gap(path, record.index - 1));
            }
            bytes += record.body.len();
            records.push(record);
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(records)
    }

    fn request(&self, write: Write, done: Done) {
        let committed = self.shared.committed.lock().take();
        if let Err(refused) = self.shared.writer.send(Request { committed, write, done }) {
            let closed = Error::Closed { path: self.shared.path.clone() };
            (refused.done)(Err(closed.into()));
        }
    }
}

fn inode(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|file| file.ino())
}

struct Writer {
    path: PathBuf,
    connection: Connection,
    head: LogHead,
    /// The Raft metadata (vote, compaction and commit positions) as last written to disk, kept to skip rewriting it when
    /// unchanged.
    stored_head: LogHead,
    /// Set after a write error. No further write is allowed, because a retried fsync can report success for lost data.
    broken: bool,
    failed: Arc<dyn Fn(&Error) + Send + Sync>,
    checkpointer: Checkpointer,
}

impl Actor<Request> for Writer {
    fn serve(
        &mut self,
        first: Request,
        rest: &mut dyn Iterator<Item = Request>,
    ) -> ControlFlow<()> {
        let (mut writes, mut waiting) = (Vec::new(), Vec::new());
        for request in std::iter::once(first).chain(rest.take(MAX_BATCH - 1)) {
            let Request { committed, write, done } = request;
            self.head.committed = committed.unwrap_or(self.head.committed);
            writes.push(write);
            waiting.push(done);
        }
        let closing = writes.iter().any(|write| matches!(write, Write::Close));
        let written = self.write(writes, closing);
        for done in waiting {
            done(written.as_ref().copied().map_err(|error| io::Error::other(error.to_string())));
        }
        if let Err(error) = written
            && !self.broken
        {
            self.broken = true;
            (self.failed)(&error);
        }
        match closing {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }
}

impl Writer {
    /// Applies `writes` in one transaction, which is durable on return.
    fn write(&mut self, writes: Vec<Write>, closing: bool) -> Result<(), Error> {
        if self.broken {
            return Err(Error::Closed { path: self.path.clone() });
        }
        let fault = Error::sqlite("write", &self.path);
        let transaction = self.connection.transaction().map_err(&fault)?;
        for write in writes {
            apply(&transaction, write, &mut self.head).map_err(&fault)?;
        }
        if self.head != self.stored_head {
            write_head(&transaction, &self.head).map_err(&fault)?;
        }
        transaction.commit().map_err(&fault)?;
        self.stored_head = self.head;
        self.checkpointer.after_commit(&self.connection)?;
        if closing { self.checkpointer.finish(&self.connection) } else { Ok(()) }
    }
}

fn apply(
    transaction: &Transaction<'_>,
    write: Write,
    head: &mut LogHead,
) -> Result<(), rusqlite::Error> {
    match write {
        Write::Append(records) => {
            let mut insert = transaction.prepare_cached(
                "INSERT OR REPLACE INTO entries (idx, term, checksum, body) VALUES (?1, ?2, ?3, ?4)",
            )?;
            for record in records {
                insert.execute(params![
                    record.index as i64,
                    record.term as i64,
                    record.checksum(),
                    &record.body[..],
                ])?;
            }
        }
        Write::SaveVote(vote) => head.vote = Some(vote),
        Write::TruncateAfter(last) => {
            let last = last.map_or(-1, |last| last as i64);
            transaction.prepare_cached("DELETE FROM entries WHERE idx > ?1")?.execute([last])?;
        }
        Write::Purge(upto) => {
            let mut delete = transaction.prepare_cached("DELETE FROM entries WHERE idx <= ?1")?;
            delete.execute([upto.index as i64])?;
            head.purged = Some(upto);
        }
        Write::Close => {}
    }
    Ok(())
}

impl Record {
    fn checksum(&self) -> i64 {
        checksum(&[&self.index.to_le_bytes(), &self.term.to_le_bytes(), &self.body])
    }
}

impl LogHead {
    fn checksum(&self) -> i64 {
        let vote = self.vote.map(|vote| [vote.term, vote.node, u64::from(vote.committed)]);
        let place = |position: Option<Position>| position.map(|at| [at.term, at.index, 0]);
        let mut bytes = Vec::new();
        for field in [vote, place(self.purged), place(self.committed)] {
            bytes.push(u8::from(field.is_some()));
            bytes.extend(field.unwrap_or_default().into_iter().flat_map(u64::to_le_bytes));
        }
        checksum(&[&bytes])
    }
}

fn checksum(parts: &[&[u8]]) -> i64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    let hash = hasher.finalize();
    i64::from_le_bytes(hash.as_bytes()[..8].try_into().expect("the slice has 8 bytes"))
}

fn write_head(transaction: &Transaction<'_>, head: &LogHead) -> Result<(), rusqlite::Error> {
    let mut replace = transaction.prepare_cached(
        "INSERT OR REPLACE INTO head (one, vote_term, vote_node, vote_committed, purged_term, \
         purged_index, committed_term, committed_index, checksum) \
         VALUES (1, ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)",
    )?;
    replace.execute(params![
        head.vote.map(|vote| vote.term as i64),
        head.vote.map(|vote| vote.node as i64),
        head.vote.map(|vote| vote.committed),
        head.purged.map(|purged| purged.term as i64),
        head.purged.map(|purged| purged.index as i64),
        head.committed.map(|committed| committed.term as i64),
        head.committed.map(|committed| committed.index as i64),
        head.checksum(),
    ])?;
    Ok(())
}

fn read_head(connection: &Connection, path: &Path) -> Result<LogHead, Error> {
    let number = |row: &rusqlite::Row<'_>, column| {
        row.get::<_, Option<i64>>(column).map(|number| number.map(|number| number as u64))
    };
    let position = |row: &rusqlite::Row<'_>, term, index| {
        let (term, index) = (number(row, term)?, number(row, index)?);
        let found = term.zip(index).map(|(term, index)| Position { term, index });
        Ok::<_, rusqlite::Error>(found)
    };
    let select = "SELECT vote_term, vote_node, vote_committed, purged_term, purged_index, \
                  committed_term, committed_index, checksum FROM head";
    let read = connection.query_row(select, [], |row| {
        let vote = number(row, 0)?.zip(number(row, 1)?);
        let committed = row.get::<_, Option<bool>>(2)?.unwrap_or_default();
        let vote = vote.map(|(term, node)| Vote { term, node, committed });
        let head = LogHead { vote, purged: position(row, 3, 4)?, committed: position(row, 5, 6)? };
        Ok((head, row.get::<_, i64>(7)?))
    });
    match read.optional().map_err(Error::sqlite("read", path))? {
        None => Ok(LogHead::default()),
        Some((head, checksum)) if head.checksum() == checksum => Ok(head),
        Some(_) => Err(Error::corrupt(
            path,
            "the stored Raft vote does not match its checksum, so this controller cannot tell how it voted in the last Raft election",
        )),
    }
}

fn read_contents(
    connection: &Connection,
    path: &Path,
    tail_bytes: usize,
) -> Result<LogContents, Error> {
    let fault = Error::sqlite("read", path);
    let head = read_head(connection, path)?;
    // The log starts right after the purge position, or at index 0.
    let mut expected = head.purged.map_or(0, |purged| purged.index + 1);
    let (mut tail, mut bytes, mut last) = (VecDeque::new(), 0, head.purged);
    let mut size = LogSize::default();
    let mut select = connection
        .prepare("SELECT idx, term, checksum, body FROM entries ORDER BY idx")
        .map_err(&fault)?;
    let mut rows = select.query([]).map_err(&fault)?;
    while let Some(row) = rows.next().map_err(&fault)? {
        let record = read_record(row, path)?;
        if record.index != expected {
            return Err(gap(path, expected));
        }
        expected = record.index + 1;
        last = Some(Position { term: record.term, index: record.index });
        size.push(record.index, record.body.len());
        bytes += record.body.len();
        tail.push_back(record);
        while bytes > tail_bytes {
            let Some(oldest) = tail.pop_front() else { break };
            bytes -= oldest.body.len();
        }
    }
    Ok(LogContents { head, last, tail, size })
}

fn read_record(row: &rusqlite::Row<'_>, path: &Path) -> Result<Record, Error> {
    let read = || -> Result<_, rusqlite::Error> {
        let body = Bytes::copy_from_slice(row.get_ref(3)?.as_bytes()?);
        let record = Record {
            index: row.get::<_, i64>(0)? as u64,
            term: row.get::<_, i64>(1)? as u64,
            body,
        };
        Ok((record, row.get::<_, i64>(2)?))
    };
    let (record, checksum) = read().map_err(Error::sqlite("read", path))?;
    if record.checksum() != checksum {
        let entry = format!("Raft log entry {} does not match its checksum", record.index);
        return Err(Error::corrupt(path, entry));
    }
    Ok(record)
}

fn gap(path: &Path, index: u64) -> Error {
    Error::corrupt(path, format!("entry {index} is missing"))
}
