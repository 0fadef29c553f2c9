//! File system operations on the chunk directory that the `object_store` crate does not provide. All functions block.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use drigs_core::model::Bytes;

/// The directory that holds a controller's chunks.
pub struct Directory {
    pub path: PathBuf,
    /// A lock that is held while subdirectories are created, so that no writer uses a subdirectory before it has been synced to
    /// disk.
    creating: Mutex<()>,
}

/// The size of a file system, and how much of its free space chunks may use, in bytes.
#[derive(Clone, Copy)]
pub struct Space {
    pub size: u64,
    pub usable: u64,
}

const MAX_DEFAULT_RESERVE: u64 = 2 << 30;
/// Chunk storage treats the disk as full when fewer than this many inodes are free, or a fifth of all inodes if that is less. The
/// number is larger than the number of chunks that can be written concurrently.
const MAX_RESERVED_INODES: u64 = 50_000;

impl Directory {
    /// Creates the chunk directory, or cleans up what a crash left in it.
    pub fn open(path: PathBuf) -> io::Result<Directory> {
        create_synced(&path)?;
        clean_up(&path)?;
        Ok(Directory { path, creating: Mutex::default() })
    }

    /// Durably creates the parent directories of the file `relative`.
    pub fn create_parents(&self, relative: &str) -> io::Result<()> {
        let _guard = self.creating.lock();
        create_synced(&self.path.join(relative).with_file_name(""))
    }

    /// Returns the disk's size, and how much of its free space job data may use. Two amounts are kept free: the configured reserve,
    /// and twice the size of the state database, which a Raft snapshot needs.
    pub fn space(&self, reserve: Option<Bytes>) -> io::Result<Space> {
        let disk = rustix::fs::statvfs(&self.path)
            .or_else(|_| rustix::fs::statvfs(self.path.with_file_name("")))?;
        let (size, free) = (disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize);
        let state = fs::metadata(self.path.with_file_name("state.db")).map_or(0, |it| it.len());
        let reserve = reserve.map_or(MAX_DEFAULT_RESERVE.min(size / 5), |it| it.0) + 2 * state;
        let has_inodes = disk.f_favail >= MAX_RESERVED_INODES.min(disk.f_files / 5);
        Ok(Space { size, usable: if has_inodes { free.saturating_sub(reserve) } else { 0 } })
    }
}

fn create_synced(dir: &Path) -> io::Result<()> {
    let Some(parent) = dir.parent().filter(|_| !dir.is_dir()) else { return Ok(()) };
    create_synced(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Remove the directory if the sync fails, because writers assume that an existing directory is durable.
    File::open(parent).and_then(|it| it.sync_all()).inspect_err(|_| drop(fs::remove_dir(dir)))
}

/// Removes `object_store`'s temporary files (`NAME#N`), and syncs renames that a killed process may not have synced.
fn clean_up(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            clean_up(&entry.path())?;
        } else if entry.file_name().as_encoded_bytes().contains(&b'#') {
            fs::remove_file(entry.path())?;
        }
    }
    File::open(dir)?.sync_all()
}
