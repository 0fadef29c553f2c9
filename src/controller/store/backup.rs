//! The backup format: a self-describing, checksummed file that holds the state at one log position.
//!
//! ```text
//! "DRIGS-BACKUP 1\n"
//! length (u32) and header (JSON)
//! length (u32) and chunk (zstd, at most 1 MiB of the database), repeated
//! 0 (u32), length of the database (u64), its BLAKE3 (32 bytes)
//! BLAKE3 of everything before (32 bytes)
//! ```
//! Numbers are little-endian. `backup_blobs` wraps this format to add stored job data.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Write},
    path::{Path, PathBuf},
};

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::blocking::BlockingExecutor;
use crate::store::{
    Error, Position, Snapshot, backup_blobs,
    chunk::{CHUNK_BYTES, ChunkReader, ChunkWriter},
    disk, load,
    sqlite::{self, STATE},
};
use drigs_core::model::{BlobHash, UserName};

/// Metadata at the start of a backup file. Fields may be added but never removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub contents: Contents,
    /// ID of the controller that took the backup.
    pub node_id: u64,
    pub version: String,
    /// Time of the backup, in milliseconds since the Unix epoch.
    pub taken_at: u64,
    /// Last known address of each controller of the backed-up cluster.
    #[serde(default)]
    pub members: BTreeMap<u64, String>,
}

/// The part of a backup's header that summarizes the backed-up database, such as its cluster ID and Raft log position. To verify a
/// backup, the summary is recomputed from the database and compared with the header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    pub cluster_id: String,
    pub applied_term: u64,
    pub applied_index: u64,
    /// Running hash of all applied Raft log entries and the database rows that they changed, in hexadecimal.
    pub state_hash: String,
    pub feature_level: u32,
    pub jobs_submitted: u64,
    /// Number of tasks that were assigned to a worker when the backup was taken.
    pub active_tasks: u64,
    pub workers: u64,
}

/// The controller, program version and time to record in a backup's header.
#[derive(Clone, Debug)]
pub struct Origin {
    pub node_id: u64,
    pub version: String,
    pub taken_at: u64,
}

const MAGIC: &[u8] = b"DRIGS-BACKUP 1\n";
const MAX_HEADER_BYTES: usize = 1 << 20;
/// Maximum size of a compressed chunk. zstd can slightly enlarge incompressible data.
const MAX_CHUNK_BYTES: usize = CHUNK_BYTES + (CHUNK_BYTES >> 4);
const EXTENSION: &str = "drigs";

/// Writes `snapshot` to `out` as a backup. Copies it to the temporary file `scratch` first, so that a slow reader does not keep a
/// database transaction open.
pub fn write(
    snapshot: Snapshot,
    scratch: &Path,
    origin: Origin,
    out: &mut impl Write,
) -> Result<Header, Error> {
    let scratch = TempFile(scratch.to_owned());
    snapshot.write_to(&scratch.0)?;
    let header = Header {
        contents: describe(&scratch.0)?,
        node_id: origin.node_id,
        version: origin.version,
        taken_at: origin.taken_at,
        members: load::applied(&sqlite::open_reader(&scratch.0)?, &scratch.0)?.addresses_ever,
    };
    let sent = encode(&header, &scratch.0, &mut Hashing::new(out));
    sent.map_err(Error::io("write the backup of", &scratch.0))?;
    Ok(header)
}

/// Saves `snapshot` as a backup file. `target` is replaced atomically, and only after the new backup has been verified.
pub fn save(snapshot: Snapshot, target: &Path, origin: Origin) -> Result<Header, Error> {
    let draft = TempFile(draft_of(target)?);
    let file = disk::create(&draft.0).map_err(Error::io("write", &draft.0))?;
    let mut out = BufWriter::new(file);
    write(snapshot, &with_suffix(target, "database"), origin, &mut out)?;
    let file = out.into_inner().map_err(|fault| fault.into_error());
    file.and_then(|file| file.sync_all()).map_err(Error::io("write", &draft.0))?;
    keep(&draft.0, target)
}

/// Returns the temporary path for a backup that will be renamed to `target`. Fails if `target` exists and is not a regular file.
pub fn draft_of(target: &Path) -> Result<PathBuf, Error> {
    match fs::symlink_metadata(target) {
        Ok(metadata) if !metadata.is_file() => Err(Error::NoFile { path: target.to_owned() }),
        Ok(_) | Err(_) => Ok(with_suffix(target, "part")),
    }
}

/// Verifies the backup in the temporary file `draft`, then durably renames it to `target`.
pub fn keep(draft: &Path, target: &Path) -> Result<Header, Error> {
    let header = inspect(draft, &with_suffix(target, "check"))?;
    fs::rename(draft, target).map_err(Error::io("write", target))?;
    sqlite::sync_dir(parent(target))?;
    Ok(header)
}

/// Verifies the hashes, database and header of the backup in `file`. Uses `scratch` as a temporary file.
pub fn inspect(file: &Path, scratch: &Path) -> Result<Header, Error> {
    let scratch = TempFile(scratch.to_owned());
    unpack(file, &scratch.0)
}

/// Verifies the backup in `file` and durably extracts its database to `database`.
pub fn unpack(file: &Path, database: &Path) -> Result<Header, Error> {
    unpack_with_blobs(file, database, None)
}

/// Lists the directories of job files (such as uploads and artifacts) that the cluster state in a backup file refers to. Returns
/// the owner and content hash of each directory.
pub(crate) fn blob_roots(file: &Path) -> Result<Vec<(UserName, BlobHash)>, Error> {
    let scratch = TempFile(with_suffix(file, "database"));
    unpack(file, &scratch.0)?;
    let connection = sqlite::open_reader(&scratch.0)?;
    let state = load::load(&connection, &scratch.0, &BlockingExecutor::Threads)?.state;
    Ok(state.blob_roots().map(|(owner, tree)| (owner.clone(), tree.root)).collect())
}

/// Extracts a backup's database like [`unpack`]. If `data_dir` is given, also extracts the backup's job files into it.
pub(crate) fn unpack_with_blobs(
    file: &Path,
    database: &Path,
    data_dir: Option<&Path>,
) -> Result<Header, Error> {
    if let (Some(dir), Ok(Some(_)), Ok(metadata)) =
        (data_dir, backup_blobs::totals(file), file.metadata())
    {
        disk::check_free_space(dir, metadata.len())?;
    }
    let invalid = |problem: String| Error::Backup { path: file.to_owned(), problem };
    let source = File::open(file).map_err(Error::io("open", file))?;
    let mut source = Hashing::new(BufReader::new(source));
    let header = decode(&mut source, database, data_dir).map_err(|fault| match fault.kind() {
        io::ErrorKind::UnexpectedEof => invalid(String::from("the file is truncated")),
        io::ErrorKind::InvalidData => invalid(fault.to_string()),
        _ => Error::io("unpack", file)(fault),
    })?;
    let connection = sqlite::open_reader(database)?;
    sqlite::check(&connection, database, &STATE)?;
    sqlite::quick_check(&connection, database)?;
    drop(connection);
    let found = describe(database)?;
    if found != header.contents {
        return Err(invalid(String::from(
            "the backup's header does not match the database inside it",
        )));
    }
    Ok(header)
}

/// Assigns a new cluster ID to a database extracted by [`unpack`].
pub fn rename_cluster(database: &Path, cluster_id: &str) -> Result<(), Error> {
    let fault = Error::sqlite("write", database);
    let connection = Connection::open(database).map_err(&fault)?;
    connection
        .execute("INSERT OR REPLACE INTO meta (key, value) VALUES ('cluster_id', ?1)", [cluster_id])
        .map_err(&fault)?;
    // In the new cluster, all controller IDs are available again.
    connection.execute("DELETE FROM meta WHERE key = 'members_ever'", []).map_err(&fault)?;
    drop(connection);
    sqlite::sync_with_wal(database)
}

/// Removes all but the newest `keep` backups in `dir`, ordered by name, and any temporary files left by a crash.
pub fn keep_newest(dir: &Path, keep: usize) -> Result<(), Error> {
    let entries = fs::read_dir(dir).map_err(Error::io("list", dir))?;
    let mut backups: Vec<PathBuf> = Vec::new();
    for path in entries.flatten().map(|entry| entry.path()) {
        match path.extension().and_then(|suffix| suffix.to_str()) {
            Some(EXTENSION) => backups.push(path),
            Some("part" | "database" | "check") => {
                fs::remove_file(&path).map_err(Error::io("remove", &path))?;
            }
            _ => {}
        }
    }
    backups.sort();
    let surplus = backups.len().saturating_sub(keep);
    for old in &backups[..surplus] {
        fs::remove_file(old).map_err(Error::io("remove", old))?;
    }
    Ok(())
}

fn describe(database: &Path) -> Result<Contents, Error> {
    let connection = sqlite::open_reader(database)?;
    let applied = load::applied(&connection, database)?;
    let empty = || Error::Backup {
        path: database.to_owned(),
        problem: String::from(
            "there is nothing to back up: the controller has not joined a cluster",
        ),
    };
    let Position { term, index } = applied.position.ok_or_else(empty)?;
    let counters = load::counters(&connection, database)?;
    let count = |select: &str| {
        let counted = connection.query_row(select, [], |row| row.get::<_, i64>(0));
        counted.map(|count| count as u64).map_err(Error::sqlite("read", database))
    };
    Ok(Contents {
        cluster_id: applied.cluster_id.ok_or_else(empty)?,
        applied_term: term,
        applied_index: index,
        state_hash: blake3::Hash::from_bytes(applied.hash).to_hex().to_string(),
        feature_level: counters.feature_level,
        jobs_submitted: counters.jobs_taken(),
        active_tasks: count(
            "SELECT count(*) FROM tasks WHERE archived = 0 AND worker IS NOT NULL",
        )?,
        workers: count("SELECT count(*) FROM workers WHERE archived = 0")?,
    })
}

fn encode(header: &Header, database: &Path, out: &mut Hashing<impl Write>) -> io::Result<()> {
    out.write_all(MAGIC)?;
    let text = serde_json::to_vec(header)?;
    out.write_all(&(text.len() as u32).to_le_bytes())?;
    out.write_all(&text)?;
    let mut reader = ChunkReader::open(database)?;
    while let Some(chunk) = reader.next_chunk()? {
        out.write_all(&(chunk.len() as u32).to_le_bytes())?;
        out.write_all(&chunk)?;
    }
    let (length, hash) = reader.end();
    out.write_all(&0_u32.to_le_bytes())?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&hash)?;
    let file_hash = out.hash();
    out.inner.write_all(&file_hash)?;
    out.inner.flush()
}

fn decode(
    source: &mut Hashing<impl Read>,
    database: &Path,
    data_dir: Option<&Path>,
) -> io::Result<Header> {
    let invalid = |problem: &str| io::Error::new(io::ErrorKind::InvalidData, problem);
    let mut magic = [0; MAGIC.len()];
    source.read_exact(&mut magic)?;
    let has_blobs = magic == backup_blobs::MAGIC;
    if has_blobs {
        source.hasher.reset();
        source.read_exact(&mut magic)?;
    }
    if magic != MAGIC {
        return Err(invalid("the file is not a DRIGS backup, or has a newer format"));
    }
    let header = source.block(MAX_HEADER_BYTES)?;
    let header: Header =
        serde_json::from_slice(&header).map_err(|_| invalid("the header is damaged"))?;
    let mut writer = ChunkWriter::create(database)?;
    loop {
        let chunk = source.block(MAX_CHUNK_BYTES)?;
        if chunk.is_empty() {
            break;
        }
        writer.add(&chunk).map_err(|fault| match fault.raw_os_error() {
            Some(_) => fault,
            None => invalid("a compressed chunk is damaged"),
        })?;
    }
    let (mut length, mut hash) = ([0; 8], [0; 32]);
    source.read_exact(&mut length)?;
    source.read_exact(&mut hash)?;
    let file_hash = source.hash();
    let mut stored_hash = [0; 32];
    source.inner.read_exact(&mut stored_hash)?;
    if has_blobs && file_hash == stored_hash {
        backup_blobs::read(&mut source.inner, data_dir)?;
    }
    let at_eof = source.inner.read(&mut [0])? == 0;
    if file_hash != stored_hash || !at_eof {
        return Err(invalid("the backup file does not match its checksum"));
    }
    writer
        .finish(u64::from_le_bytes(length), &hash)
        .map_err(|_| invalid("the database in the backup does not match its checksum"))?;
    Ok(header)
}

/// A reader or writer that hashes all bytes passing through it.
struct Hashing<T> {
    inner: T,
    hasher: blake3::Hasher,
}

impl<T> Hashing<T> {
    fn new(inner: T) -> Self {
        Hashing { inner, hasher: blake3::Hasher::new() }
    }

    fn hash(&self) -> [u8; 32] {
        *self.hasher.finalize().as_bytes()
    }
}

impl<T: Write> Hashing<T> {
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.inner.write_all(bytes)
    }
}

impl<T: Read> Hashing<T> {
    fn read_exact(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.inner.read_exact(bytes)?;
        self.hasher.update(bytes);
        Ok(())
    }

    fn block(&mut self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let mut length = [0; 4];
        self.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > max_bytes {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a length field is damaged"));
        }
        let mut block = vec![0; length];
        self.read_exact(&mut block)?;
        Ok(block)
    }
}

/// A temporary file that is removed on drop, together with any SQLite `-wal`, `-shm` and `-journal` files.
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        for file in sqlite::with_side_files(&self.0) {
            let _ = fs::remove_file(file);
        }
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(suffix);
    PathBuf::from(name)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
