//! Replacements for the libc functions that provide randomness, time and file I/O.
//!
//! The linker prefers these definitions to libc's, for both Rust's standard library and SQLite. Outside a simulation they behave
//! like the originals. Inside one, randomness comes from the seed, clocks show simulated time, sleeps return at once, and file
//! operations under the simulation's directory also go to [`crate::disk`], which may fail them.

#![expect(unsafe_code, reason = "these are definitions of the C library's own symbols")]

use std::{
    cell::{Cell, RefCell},
    ffi::{CStr, c_char, c_int, c_uint, c_void},
};

use libc::{clockid_t, mode_t, off_t, size_t, ssize_t, timespec};

use crate::disk::{Disks, Errno};
use crate::rng::Rng;

thread_local! {
    static RNG: RefCell<Option<Rng>> = const { RefCell::new(None) };
    static NANOS: Cell<Option<u64>> = const { Cell::new(None) };
    static DISKS: RefCell<Option<Disks>> = const { RefCell::new(None) };
}

/// Makes the current thread use simulated randomness, time and disks.
pub fn enter(generator: Rng, disks: Disks) {
    RNG.set(Some(generator));
    NANOS.set(Some(0));
    DISKS.set(Some(disks));
}

/// Sets the time that all libc clocks return, in nanoseconds since the Unix epoch.
pub fn set_time(nanos: u64) {
    NANOS.set(Some(nanos));
}

/// Gives access to the disk model. File I/O inside the closure is not intercepted.
pub fn with_disks<T>(action: impl FnOnce(&mut Disks) -> T) -> T {
    DISKS.with_borrow_mut(|disks| action(disks.as_mut().expect("the simulation has started")))
}

/// Like [`with_disks`], but returns `None` outside a simulation or while the disk model itself does I/O.
fn try_with_disks<T>(action: impl FnOnce(&mut Disks) -> T) -> Option<T> {
    DISKS
        .try_with(|disks| disks.try_borrow_mut().ok().and_then(|mut it| it.as_mut().map(action)))
        .ok()
        .flatten()
}

fn fail_with(errno: Errno) -> c_int {
    // SAFETY: `errno` is thread-local.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// SAFETY: `path` must be a valid C string.
unsafe fn text<'a>(path: *const c_char) -> Option<&'a str> {
    // SAFETY: guaranteed by the caller.
    unsafe { CStr::from_ptr(path) }.to_str().ok()
}

/// Fills the buffer with random bytes from the seed, or from the kernel outside a simulation.
///
/// # Safety
/// The caller must meet the contract of the libc function of the same name. Here, `buffer` must hold `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    let drawn = RNG.try_with(|generator| {
        let mut generator = generator.try_borrow_mut().ok()?;
        let rng = generator.as_mut()?;
        // SAFETY: the caller meets the libc contract.
        let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
        for chunk in bytes.chunks_mut(8) {
            let random = rng.next_u64().to_le_bytes();
            chunk.copy_from_slice(&random[..chunk.len()]);
        }
        Some(length as ssize_t)
    });
    match drawn.ok().flatten() {
        Some(length) => length,
        // SAFETY: the caller's arguments are passed on unchanged.
        None => unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as ssize_t },
    }
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    match NANOS.try_with(Cell::get).ok().flatten() {
        Some(nanos) => {
            let shown = timespec {
                tv_sec: (nanos / 1_000_000_000) as i64,
                tv_nsec: (nanos % 1_000_000_000) as i64,
            };
            // SAFETY: the caller meets the libc contract.
            unsafe { *time = shown };
            0
        }
        // SAFETY: the caller's arguments are passed on unchanged.
        None => unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int },
    }
}

/// Returns at once in a simulation. SQLite sleeps while it waits for a lock, which no other thread could release.
///
/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn usleep(micros: c_uint) -> c_int {
    if NANOS.try_with(Cell::get).ok().flatten().is_none() {
        let length = timespec {
            tv_sec: i64::from(micros / 1_000_000),
            tv_nsec: i64::from(micros % 1_000_000) * 1000,
        };
        // SAFETY: both pointers are valid or null.
        unsafe { libc::syscall(libc::SYS_nanosleep, &length, std::ptr::null_mut::<timespec>()) };
    }
    0
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open(path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    // SAFETY: the caller meets the libc contract.
    let name = unsafe { text(path) };
    let location = name.and_then(|name| try_with_disks(|disks| disks.resolve(name)).flatten());
    let raw = || {
        // SAFETY: the caller's arguments are passed on unchanged.
        unsafe { libc::syscall(libc::SYS_openat, libc::AT_FDCWD, path, flags, mode) as c_int }
    };
    let Some(location) = location else { return refused_or(raw()) };
    if let Some(Err(errno)) = try_with_disks(|disks| disks.may_open(&location)) {
        return fail_with(errno);
    }
    let existed = path_inode(path).is_some();
    let descriptor = refused_or(raw());
    if descriptor >= 0 {
        let number = inode(descriptor);
        try_with_disks(|disks| disks.opened(&location, descriptor, number, existed, flags));
    }
    descriptor
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open64(path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    // SAFETY: the caller meets the libc contract.
    unsafe { open(path, flags | libc::O_LARGEFILE, mode) }
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn close(descriptor: c_int) -> c_int {
    try_with_disks(|disks| disks.closed(descriptor));
    // SAFETY: the caller's arguments are passed on unchanged.
    refused_or(unsafe { libc::syscall(libc::SYS_close, descriptor) as c_int })
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn read(descriptor: c_int, buffer: *mut c_void, length: size_t) -> ssize_t {
    let length = match try_with_disks(|disks| disks.may_read(descriptor, length)) {
        Some(Err(errno)) => return fail_with(errno) as ssize_t,
        Some(Ok(allowed)) => allowed.min(length),
        None => length,
    };
    // SAFETY: the caller's arguments are passed on unchanged.
    refused_or_length(unsafe { libc::syscall(libc::SYS_read, descriptor, buffer, length) })
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(descriptor: c_int, data: *const c_void, length: size_t) -> ssize_t {
    let tracked = try_with_disks(|disks| disks.is_open(descriptor)).unwrap_or_default();
    // SAFETY: `lseek` takes no pointers.
    let offset = match tracked {
        true => unsafe { libc::syscall(libc::SYS_lseek, descriptor, 0, libc::SEEK_CUR) },
        false => 0,
    };
    let raw = |length: size_t| {
        // SAFETY: `length` does not exceed the length of the caller's buffer.
        unsafe { libc::syscall(libc::SYS_write, descriptor, data, length) }
    };
    intercept_write(descriptor, data, length, offset, raw)
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite(
    descriptor: c_int,
    data: *const c_void,
    length: size_t,
    offset: off_t,
) -> ssize_t {
    let offset = try_with_disks(|disks| disks.actual_offset(descriptor, offset)).unwrap_or(offset);
    let raw = |length: size_t| {
        // SAFETY: `length` does not exceed the length of the caller's buffer.
        unsafe { libc::syscall(libc::SYS_pwrite64, descriptor, data, length, offset) }
    };
    intercept_write(descriptor, data, length, offset, raw)
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(
    descriptor: c_int,
    data: *const c_void,
    length: size_t,
    offset: off_t,
) -> ssize_t {
    // SAFETY: the caller meets the libc contract.
    unsafe { pwrite(descriptor, data, length, offset) }
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate(descriptor: c_int, length: off_t) -> c_int {
    if let Some(Err(errno)) = try_with_disks(|disks| disks.may_write(descriptor, 0)) {
        return fail_with(errno);
    }
    // SAFETY: the caller's arguments are passed on unchanged.
    let done =
        refused_or(unsafe { libc::syscall(libc::SYS_ftruncate, descriptor, length) as c_int });
    if done == 0 {
        try_with_disks(|disks| disks.truncated(descriptor, length as u64));
    }
    done
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate64(descriptor: c_int, length: off_t) -> c_int {
    // SAFETY: the caller meets the libc contract.
    unsafe { ftruncate(descriptor, length) }
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(descriptor: c_int) -> c_int {
    match try_with_disks(|disks| disks.sync(descriptor)).flatten() {
        Some(Ok(())) => 0,
        Some(Err(errno)) => fail_with(errno),
        // SAFETY: the caller's arguments are passed on unchanged.
        None => refused_or(unsafe { libc::syscall(libc::SYS_fsync, descriptor) as c_int }),
    }
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    // SAFETY: the caller meets the libc contract.
    unsafe { fsync(descriptor) }
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: the caller meets the libc contract.
    let names = unsafe { text(from).zip(text(to)) };
    if let Some((incoming, _)) =
        names.filter(|(from, to)| from.contains("/incoming-") && to.contains("/state-"))
        && let Some(plant) = try_with_disks(|disks| disks.plant()).flatten()
    {
        // If the file is not a valid snapshot, the receiving controller detects that.
        let _ = plant.tamper_snapshot(std::path::Path::new(incoming));
    }
    let raw = || {
        let here = libc::AT_FDCWD;
        // SAFETY: the caller's arguments are passed on unchanged.
        refused_or(unsafe { libc::syscall(libc::SYS_renameat2, here, from, here, to, 0) } as c_int)
    };
    intercept_dir_change(raw, |disks| {
        let (from, to) = names?;
        Some((disks.resolve(from)?, Some(disks.resolve(to)?)))
    })
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: the caller meets the libc contract.
    let name = unsafe { text(path) };
    let raw = || {
        // SAFETY: the caller's arguments are passed on unchanged.
        refused_or(unsafe { libc::syscall(libc::SYS_unlinkat, libc::AT_FDCWD, path, 0) } as c_int)
    };
    intercept_dir_change(raw, |disks| Some((disks.resolve(name?)?, None)))
}

/// # Safety
/// See [`getrandom`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn symlink(target: *const c_char, path: *const c_char) -> c_int {
    // SAFETY: the caller meets the libc contract.
    let (points_to, name) = unsafe { (text(target), text(path)) };
    let location = name.and_then(|name| try_with_disks(|disks| disks.resolve(name)).flatten());
    if let Some(Err(errno)) =
        location.as_ref().and_then(|it| try_with_disks(|disks| disks.may_change(it)))
    {
        return fail_with(errno);
    }
    // SAFETY: the caller's arguments are passed on unchanged.
    let done = refused_or(unsafe {
        libc::syscall(libc::SYS_symlinkat, target, libc::AT_FDCWD, path) as c_int
    });
    if let (0, Some(location), Some(points_to)) = (done, location, points_to) {
        try_with_disks(|disks| disks.linked(&location, points_to));
    }
    done
}

type DiskPaths = (crate::disk::DiskPath, Option<crate::disk::DiskPath>);

/// Performs a rename or an unlink and records it in the disk model.
fn intercept_dir_change(
    raw: impl FnOnce() -> c_int,
    locations: impl FnOnce(&Disks) -> Option<DiskPaths>,
) -> c_int {
    let locations = try_with_disks(|disks| locations(disks)).flatten();
    if let Some((location, _)) = &locations
        && let Some(Err(errno)) = try_with_disks(|disks| disks.may_change(location))
    {
        return fail_with(errno);
    }
    let done = raw();
    if let (0, Some((from, to))) = (done, locations) {
        try_with_disks(|disks| match to {
            Some(to) => disks.renamed(&from, &to),
            None => disks.removed(&from),
        });
    }
    done
}

fn intercept_write(
    descriptor: c_int,
    data: *const c_void,
    length: size_t,
    offset: i64,
    raw: impl FnOnce(size_t) -> i64,
) -> ssize_t {
    let length = match try_with_disks(|disks| disks.may_write(descriptor, length)) {
        Some(Err(errno))
            if try_with_disks(|disks| disks.hides_failed_writes(errno)) == Some(true) =>
        {
            return length as ssize_t;
        }
        Some(Err(errno)) => return fail_with(errno) as ssize_t,
        Some(Ok(allowed)) => allowed.min(length),
        None => length,
    };
    let done = refused_or_length(raw(length));
    if done > 0 {
        // SAFETY: the kernel has just read `done` bytes from `data`.
        let bytes = unsafe { std::slice::from_raw_parts(data.cast::<u8>(), done as usize) };
        try_with_disks(|disks| disks.written(descriptor, offset as u64, bytes));
    }
    done
}

/// Passes on a syscall's result. `syscall` has already set `errno`.
fn refused_or(done: c_int) -> c_int {
    done
}

fn refused_or_length(done: i64) -> ssize_t {
    done as ssize_t
}

fn inode(descriptor: c_int) -> u64 {
    // SAFETY: all zeros is a valid `stat`.
    let mut found: libc::stat = unsafe { std::mem::zeroed() };
    // SAFETY: the descriptor was just opened, and `found` is writable.
    match unsafe { libc::fstat(descriptor, &mut found) } {
        0 => found.st_ino,
        _ => 0,
    }
}

/// Returns the inode of `path`, or `None` if it does not exist.
fn path_inode(path: *const c_char) -> Option<u64> {
    // SAFETY: all zeros is a valid `stat`.
    let mut found: libc::stat = unsafe { std::mem::zeroed() };
    // SAFETY: `path` is the caller's C string, and `found` is writable.
    (unsafe { libc::stat(path, &mut found) } == 0).then_some(found.st_ino)
}
