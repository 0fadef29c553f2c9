//! Disk space checks and file permissions for copies of the state database.

use std::{fs::File, io, os::unix::fs::OpenOptionsExt as _, path::Path};

use rustix::fs::statvfs;

use crate::store::Error;
use drigs_core::model::Bytes;

/// Maximum disk space reserved for the Raft log. Backups and snapshots must leave this much free, or a tenth of the disk if that
/// is less.
const MAX_RESERVED_BYTES: u64 = 1 << 30;

/// Fails if writing `needed` bytes to `dir` would use the disk space reserved for the Raft log.
pub fn check_free_space(dir: &Path, needed: u64) -> Result<(), Error> {
    // If the free space is unknown, let the write itself fail.
    let Ok(disk) = statvfs(dir) else { return Ok(()) };
    let (size, free) = (disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize);
    match fits(needed, size, free) {
        true => Ok(()),
        false => {
            Err(Error::NoRoom { path: dir.to_owned(), needed: Bytes(needed), free: Bytes(free) })
        }
    }
}

fn fits(needed: u64, size: u64, free: u64) -> bool {
    free >= needed.saturating_add((size / 10).min(MAX_RESERVED_BYTES))
}

/// Creates a file that only its owner can read, because the state contains job commands and environment variables.
pub fn create(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_reserved_for_the_log() {
        const GIB: u64 = 1 << 30;
        // A copy that needs all remaining space is rejected.
        assert!(!fits(3 * GIB, 9 * GIB, 3 * GIB));
        assert!(fits(2 * GIB, 9 * GIB, 3 * GIB));
        assert!(fits(99 * GIB, 1000 * GIB, 100 * GIB));
        assert!(!fits(0, 10 * GIB, GIB / 2));
        assert!(!fits(u64::MAX, GIB, GIB));
    }
}
