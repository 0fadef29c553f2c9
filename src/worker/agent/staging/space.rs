//! Keeps a download within the free space, and tells whether deleting files in the worker's data directory can help it.

use std::{io, path::Path};

use parking_lot::Mutex;
use rustix::fs::{Dev, fstat, fstatvfs, stat};

use drigs_client::blob::{self, Dir};
use drigs_core::model::Bytes;

/// Records where a download is writing, and how much space it lacked there.
#[derive(Default)]
pub struct Shortfall(Mutex<Progress>);

#[derive(Default)]
struct Progress {
    own_disk: Option<Dev>,
    is_elsewhere: bool,
    missing: Bytes,
}

impl Shortfall {
    /// Records that `path` is in the data directory.
    pub fn set_own_disk(&self, path: &Path) -> io::Result<()> {
        let disk = stat(path)?.st_dev;
        self.0.lock().own_disk = Some(disk);
        Ok(())
    }

    /// Records that the download now writes to `dir`, or to an unknown file system.
    pub fn set_destination(&self, dir: Option<&Dir>) {
        let disk = dir.and_then(|dir| fstat(dir).ok()).map(|it| it.st_dev);
        let mut progress = self.0.lock();
        progress.is_elsewhere = disk != progress.own_disk;
    }

    /// Fails if the file system of `dir` has less than `size` free, so that a download does not fill the disk that running jobs use.
    pub fn ensure_space(&self, dir: &Dir, size: Bytes) -> blob::Result<()> {
        self.set_destination(Some(dir));
        // Some file systems report no size at all.
        let disk = fstatvfs(dir).ok().filter(|disk| disk.f_blocks > 0);
        let free = disk.map(|disk| Bytes(disk.f_bavail * disk.f_frsize));
        let Some(free) = free.filter(|free| *free < size) else { return Ok(()) };
        self.0.lock().missing = size - free;
        Err(blob::Error::Io {
            context: format!("the download needs {size}, and the worker's disk has {free} free"),
            source: io::ErrorKind::StorageFull.into(),
        })
    }

    /// Returns how much was missing, or zero if that is unknown. Returns `None` if the download was writing to another file system
    /// than that of the data directory.
    pub fn bytes(&self) -> Option<Bytes> {
        let progress = self.0.lock();
        (!progress.is_elsewhere).then_some(progress.missing)
    }
}
