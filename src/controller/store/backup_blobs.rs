//! Defines where chunks (content-addressed pieces of stored job files) are kept in a data directory, and the backup format that
//! includes them.
//!
//! ```text
//! "DRIGS-BACKUP 2\n"
//! a complete backup of the state, in format 1
//! length (u32), namespace (u128) and chunk, repeated
//! 0 (u32)
//! number of chunks, their total size, number of incomplete trees (u64 each)
//! BLAKE3 of everything after the state (32 bytes)
//! ```
//! Numbers are little-endian. A chunk's name is its hash, so it is not stored.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read, Seek as _, SeekFrom, Write},
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use drigs_core::model::{BlobHash, UserName};

pub const MAGIC: &[u8] = b"DRIGS-BACKUP 2\n";
/// The subdirectory of a controller's data directory that holds job files, as content-addressed chunks.
pub const DIRECTORY: &str = "blobs";
/// The file in the data directory that lists the cluster's IDs from before each restore or recovery, one per line.
const FORMER_IDS: &str = "blobs.former-clusters";
const MAX_CHUNK_BYTES: usize = 1 << 20;
const TRAILER_BYTES: i64 = 3 * 8 + 32;

/// The namespace in which one user's file chunks are stored. It is a hash of the user name, because the name itself may not be a
/// valid file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{_0:032x}")]
pub struct Namespace(pub u128);

/// Statistics of the job file data in a backup, such as the number of chunks and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub chunks: u64,
    pub bytes: u64,
    /// Number of stored job directories that the backup holds only in part, because some of their data was missing when it was
    /// taken.
    pub incomplete_trees: u64,
}

/// Writes a backup that holds the cluster state followed by the chunks of the stored job files.
pub struct Writer<'a> {
    out: &'a mut dyn Write,
    hasher: blake3::Hasher,
    totals: Totals,
}

impl Namespace {
    pub fn of(user: &UserName) -> Namespace {
        let hash = BlobHash::of(user.as_str().as_bytes()).0;
        Namespace(u128::from_be_bytes(*hash.first_chunk().expect("a hash has 32 bytes")))
    }

    /// Returns the path, relative to [`DIRECTORY`], of the file that holds this user's chunk with the given hash.
    pub fn path(self, hash: BlobHash) -> String {
        format!("{self}/{:02x}/{hash}", hash.0[0])
    }
}

impl<'a> Writer<'a> {
    /// Starts writing a backup that will include job files. Writes the line that identifies the format, then copies `state`, which
    /// is an existing backup of the cluster state without job files.
    pub fn new(state: &mut dyn Read, out: &'a mut dyn Write) -> io::Result<Self> {
        out.write_all(MAGIC)?;
        io::copy(state, out)?;
        Ok(Writer { out, hasher: blake3::Hasher::new(), totals: Totals::default() })
    }

    pub fn add(&mut self, namespace: Namespace, chunk: &[u8]) -> io::Result<()> {
        self.totals.chunks += 1;
        self.totals.bytes += chunk.len() as u64;
        self.write(&(chunk.len() as u32).to_le_bytes())?;
        self.write(&namespace.0.to_le_bytes())?;
        self.write(chunk)
    }

    pub fn finish(mut self, incomplete_trees: u64) -> io::Result<Totals> {
        self.write(&0_u32.to_le_bytes())?;
        for number in [self.totals.chunks, self.totals.bytes, incomplete_trees] {
            self.write(&number.to_le_bytes())?;
        }
        self.out.write_all(self.hasher.finalize().as_bytes())?;
        self.out.flush()?;
        Ok(Totals { incomplete_trees, ..self.totals })
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.out.write_all(bytes)
    }
}

/// Reads and verifies the part of a backup that holds the chunks of job files. If `data_dir` is given, also writes the chunks there
/// durably.
pub fn read(source: &mut dyn Read, data_dir: Option<&Path>) -> io::Result<()> {
    let damaged = || {
        io::Error::new(io::ErrorKind::InvalidData, "the stored job data is damaged in this backup")
    };
    let mut hasher = blake3::Hasher::new();
    let mut fill = |buffer: &mut [u8]| -> io::Result<()> {
        source.read_exact(buffer)?;
        hasher.update(buffer);
        Ok(())
    };
    let (mut length, mut namespace, mut buffer) = ([0; 4], [0; 16], vec![0; MAX_CHUNK_BYTES]);
    loop {
        fill(&mut length)?;
        let chunk = buffer.get_mut(..u32::from_le_bytes(length) as usize).ok_or_else(damaged)?;
        if chunk.is_empty() {
            break;
        }
        fill(&mut namespace)?;
        fill(chunk)?;
        if let Some(dir) = data_dir {
            extract(dir, Namespace(u128::from_le_bytes(namespace)), chunk)?;
        }
    }
    fill(&mut [0; 3 * 8])?;
    if hasher.finalize() != read_array::<32>(source)? {
        return Err(damaged());
    }
    if let Some(dir) = data_dir {
        rustix::fs::syncfs(File::open(dir)?)?;
    }
    Ok(())
}

/// Reads how much job file data a backup contains, from the totals at the end of the file. The backup must have been verified.
/// Returns `None` if it holds only the cluster state.
pub fn totals(backup: &Path) -> io::Result<Option<Totals>> {
    if !backup.is_file() {
        return Ok(None);
    }
    let mut file = File::open(backup)?;
    if read_array::<{ MAGIC.len() }>(&mut file)? != MAGIC {
        return Ok(None);
    }
    file.seek(SeekFrom::End(-TRAILER_BYTES))?;
    let mut next = || read_array(&mut file).map(u64::from_le_bytes);
    Ok(Some(Totals { chunks: next()?, bytes: next()?, incomplete_trees: next()? }))
}

/// Records the ID that a cluster had before a restore or recovery, so that it can still find the job files that it stored in S3
/// under that ID.
pub fn add_former_id(data_dir: &Path, cluster_id: &str) -> io::Result<()> {
    let mut file = File::options().create(true).append(true).open(data_dir.join(FORMER_IDS))?;
    file.write_all(format!("{cluster_id}\n").as_bytes())?;
    file.sync_all()
}

/// Returns the IDs that the cluster had before restores and recoveries, newest first.
pub fn former_ids(data_dir: &Path) -> io::Result<Vec<String>> {
    match fs::read_to_string(data_dir.join(FORMER_IDS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        text => Ok(text?.split_whitespace().rev().map(str::to_owned).collect()),
    }
}

fn extract(data_dir: &Path, namespace: Namespace, chunk: &[u8]) -> io::Result<()> {
    let path = data_dir.join(DIRECTORY).join(namespace.path(BlobHash::of(chunk)));
    DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""))?;
    fs::write(path, chunk)
}

fn read_array<const N: usize>(source: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    source.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8] = include_bytes!("tests/backup_blobs.bin");
    const STATE: &[u8] = b"state";

    fn chunk_section() -> &'static [u8] {
        &GOLDEN[MAGIC.len() + STATE.len()..]
    }

    #[test]
    fn the_backup_format_and_directory_layout_are_stable() {
        let (mut out, mut state) = (Vec::new(), STATE);
        let mut writer = Writer::new(&mut state, &mut out).unwrap();
        writer.add(Namespace::of(&"abc".into()), b"abc").unwrap();
        let written = writer.finish(2).unwrap();
        assert_eq!(out, GOLDEN);

        let dir = tempfile::tempdir().unwrap();
        read(&mut chunk_section(), Some(dir.path())).unwrap();
        let path = "blobs/6437b3ac38465133ffb63b75273a8db5/64/6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";
        assert_eq!(fs::read(dir.path().join(path)).unwrap(), b"abc");
        fs::write(dir.path().join("backup"), GOLDEN).unwrap();
        assert_eq!(totals(&dir.path().join("backup")).unwrap(), Some(written));
    }

    #[test]
    fn every_changed_byte_and_truncation_is_detected() {
        for position in 0..chunk_section().len() {
            let mut damaged = chunk_section().to_vec();
            assert!(read(&mut &damaged[..position], None).is_err(), "{position}");
            damaged[position] ^= 0x80;
            assert!(read(&mut &damaged[..], None).is_err(), "{position}");
        }
    }

    #[test]
    fn former_cluster_ids_are_listed_newest_first() {
        let dir = tempfile::tempdir().unwrap();
        assert!(former_ids(dir.path()).unwrap().is_empty());
        fs::write(dir.path().join("blobs.former-clusters"), "first\r\n").unwrap();
        add_former_id(dir.path(), "second").unwrap();
        assert_eq!(former_ids(dir.path()).unwrap(), ["second", "first"]);
    }
}
