//! Disk space that the controller owns, so that a disk which others have filled does not stop it.
//!
//! The space is a preallocated file without a name. When a write of SQLite finds the disk full, a small part of the file is released
//! and the write is repeated. Releasing all of it at once would give it to whoever is filling the disk.

use std::{
    ffi::{c_int, c_void},
    fs::File,
    io, mem,
    path::Path,
    ptr,
    sync::{
        Arc, Once, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rusqlite::ffi;
use rustix::fs::{FallocateFlags, fallocate, fstat, fstatvfs};
use tracing::warn;

use crate::blocking::{BlockingExecutor, PeriodicTask};

struct Reserve {
    file: File,
    is_in_use: AtomicBool,
}

/// The reserve is 1/N of the disk, and at most [`MAX_BYTES`].
const DISK_DIVISOR: u64 = 32;
const MAX_BYTES: u64 = 256 << 20;
const STEP_BYTES: u64 = 32 << 10;
const REFILL_INTERVAL: Duration = Duration::from_secs(1);

/// The reserves of this process. The lock also orders the changes of their sizes.
static RESERVES: Mutex<Vec<Weak<Reserve>>> = Mutex::new(Vec::new());

/// Holds a reserve on the file system of `dir`, and refills it, until the returned task is dropped.
pub fn hold(dir: &Path, executor: &BlockingExecutor) -> io::Result<PeriodicTask> {
    let reserve =
        Arc::new(Reserve { file: tempfile::tempfile_in(dir)?, is_in_use: AtomicBool::new(false) });
    match reserve.refill() {
        Err(error) if error.kind() != io::ErrorKind::StorageFull => return Err(error),
        Ok(()) | Err(_) => RESERVES.lock().push(Arc::downgrade(&reserve)),
    }
    // A refill that fails is repeated.
    executor.repeat("reserve", REFILL_INTERVAL, move || drop(reserve.refill()))
}

/// Makes SQLite write through [`write`](fn@write). Call it before a database is opened.
#[expect(unsafe_code, reason = "rusqlite has no safe way to replace a system call")]
pub fn install() {
    type Write = unsafe extern "C" fn(c_int, *const c_void, usize, i64) -> isize;
    static ONCE: Once = Once::new();
    // SAFETY: the default VFS is static, and SQLite casts the pointer back to the type of `pwrite`, which `write` has.
    ONCE.call_once(|| unsafe {
        let vfs = ffi::sqlite3_vfs_find(ptr::null());
        let replace =
            vfs.as_ref().and_then(|it| it.xSetSystemCall).expect("the Unix VFS has this method");
        let call = mem::transmute::<Write, unsafe extern "C" fn()>(write);
        for name in [c"pwrite", c"pwrite64"] {
            replace(vfs, name.as_ptr(), Some(call));
        }
    });
}

/// `pwrite`, repeated while the disk is full and its reserve is not empty.
#[expect(unsafe_code, reason = "SQLite calls this with the arguments of `pwrite`")]
unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, count: usize, offset: i64) -> isize {
    // SAFETY: the descriptor and the buffer are valid during the call, and `errno` belongs to this thread.
    unsafe {
        loop {
            let written = libc::pwrite64(fd, bytes, count, offset);
            if written >= 0 || *libc::__errno_location() != libc::ENOSPC {
                return written;
            }
            if !release(std::os::fd::BorrowedFd::borrow_raw(fd)).unwrap_or(false) {
                *libc::__errno_location() = libc::ENOSPC;
                return written;
            }
        }
    }
}

/// Releases a part of the reserve on the file system of `file`. Returns `false` if none is left.
fn release(file: std::os::fd::BorrowedFd<'_>) -> io::Result<bool> {
    let device = fstat(file)?.st_dev;
    for reserve in RESERVES.lock().iter().filter_map(Weak::upgrade) {
        let size = reserve.file.metadata()?.len();
        if size > 0 && fstat(&reserve.file)?.st_dev == device {
            if !reserve.is_in_use.swap(true, Ordering::Relaxed) {
                warn!(bytes = size, "the disk is full; using the controller's reserve");
            }
            reserve.file.set_len(size.saturating_sub(STEP_BYTES))?;
            return Ok(true);
        }
    }
    Ok(false)
}

impl Reserve {
    /// Grows the reserve, but not beyond the space that then stays free.
    fn refill(&self) -> io::Result<()> {
        let _lock = RESERVES.lock();
        let (disk, size) = (fstatvfs(&self.file)?, self.file.metadata()?.len());
        let wanted = MAX_BYTES.min(disk.f_blocks * disk.f_frsize / DISK_DIVISOR);
        let wanted = wanted.min((disk.f_bavail * disk.f_frsize + size) / 2);
        if wanted > size {
            fallocate(&self.file, FallocateFlags::empty(), size, wanted - size)?;
            self.is_in_use.store(false, Ordering::Relaxed);
        }
        Ok(())
    }
}
