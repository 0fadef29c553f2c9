//! Injects disk and clock faults into one process. Loaded with `LD_PRELOAD`, it replaces some libc functions and follows a small
//! control file that it shares with the test harness:
//!
//! | word | meaning |
//! |---|---|
//! | 0 | delay of every write and sync, in microseconds |
//! | 1, 2 | number of upcoming writes to fail (`u64::MAX`: all), and their `errno` |
//! | 3, 4 | the same for syncs |
//! | 5 | signed offset of `CLOCK_REALTIME`, in nanoseconds |
//! | 6, 7, 8 | counters: delayed calls, failed calls, shifted clock readings |
//! | 9 | counter: processes that have loaded this library |
//!
//! Words are 64 bits in native byte order. `CHAOS_INJECT` names the control file, which must keep its full length while it is
//! mapped. Disk faults apply to files under `CHAOS_INJECT_DIR`. Without both variables, the library does nothing.
//!
//! This code runs inside arbitrary calls of the process, so it never allocates, locks or panics. It cannot intercept direct
//! system calls; SQLite and Rust's standard library go through libc.
#![expect(
    unsafe_code,
    reason = "it replaces functions of the C library and shares memory with another process"
)]

use std::{
    ffi::{CStr, c_int, c_void},
    mem::size_of,
    ptr,
    sync::atomic::{AtomicPtr, AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use libc::{clockid_t, off_t, off64_t, size_t, ssize_t, timespec};

/// Layout of the mapped control file.
#[repr(C)]
struct Control {
    delay_micros: AtomicU64,
    failing_writes: AtomicU64,
    write_errno: AtomicU64,
    failing_syncs: AtomicU64,
    sync_errno: AtomicU64,
    /// Clock offset in two's complement: negative when the clock is behind.
    ahead_nanos: AtomicU64,
    slowed: AtomicU64,
    failed: AtomicU64,
    shifted: AtomicU64,
    loaded: AtomicU64,
}

const ALWAYS: u64 = u64::MAX;

static CONTROL: AtomicPtr<Control> = AtomicPtr::new(ptr::null_mut());
/// The value of `CHAOS_INJECT_DIR`. It points into the initial environment, which is never freed: `setenv` allocates new strings.
static DIR: AtomicPtr<u8> = AtomicPtr::new(ptr::null_mut());
static DIR_LENGTH: AtomicUsize = AtomicUsize::new(0);
/// libc's own `clock_gettime`, which uses the vDSO instead of a system call.
static CLOCK: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());

/// Run by the loader before the program's own `main`.
#[used]
// SAFETY: the loader calls the entries of this section as functions without arguments, which `start` is.
#[unsafe(link_section = ".init_array")]
static START: extern "C" fn() = start;

extern "C" fn start() {
    // SAFETY: a constant string, and the C library is ready when constructors run.
    CLOCK.store(unsafe { libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()) }, Relaxed);
    let (Some(file), Some(dir)) = (variable(c"CHAOS_INJECT"), variable(c"CHAOS_INJECT_DIR")) else {
        return;
    };
    DIR.store(dir.as_ptr().cast_mut().cast(), Relaxed);
    DIR_LENGTH.store(dir.to_bytes().len(), Relaxed);
    // SAFETY: `file` is NUL-terminated.
    let opened = unsafe { libc::open(file.as_ptr(), libc::O_RDWR | libc::O_CLOEXEC) };
    if opened < 0 {
        return;
    }
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let length = size_of::<Control>();
    // SAFETY: creates a new mapping at an address that the kernel chooses.
    let mapped =
        unsafe { libc::mmap(ptr::null_mut(), length, access, libc::MAP_SHARED, opened, 0) };
    // SAFETY: this function owns the descriptor, and the mapping outlives it.
    unsafe { libc::close(opened) };
    if mapped == libc::MAP_FAILED {
        return;
    }
    CONTROL.store(mapped.cast(), Relaxed);
    if let Some(control) = control() {
        control.loaded.fetch_add(1, Relaxed);
    }
}

fn variable(name: &CStr) -> Option<&'static CStr> {
    // SAFETY: `name` is NUL-terminated, and no other thread exists yet to change the environment.
    let value = unsafe { libc::getenv(name.as_ptr()) };
    // SAFETY: strings of the initial environment are never freed.
    (!value.is_null()).then(|| unsafe { CStr::from_ptr(value) })
}

fn control() -> Option<&'static Control> {
    // SAFETY: the pointer is null or a page-aligned mapping of this size that is never unmapped. All fields are atomic integers,
    // so concurrent changes and any bit pattern are valid.
    unsafe { CONTROL.load(Relaxed).as_ref() }
}

#[derive(Clone, Copy)]
enum Call {
    Write,
    Sync,
}

/// Applies the configured delay to a call, and returns an `errno` if the call must fail.
fn inject_fault(call: Call, fd: c_int) -> Result<(), c_int> {
    let Some(control) = control() else { return Ok(()) };
    let delay = control.delay_micros.load(Relaxed);
    let (left, errno) = match call {
        Call::Write => (&control.failing_writes, &control.write_errno),
        Call::Sync => (&control.failing_syncs, &control.sync_errno),
    };
    if delay == 0 && left.load(Relaxed) == 0 {
        return Ok(());
    }
    let mut buffer = [0_u8; MAX_PATH];
    let Some(name) = path_in_faulty_dir(fd, &mut buffer) else { return Ok(()) };
    if delay > 0 {
        control.slowed.fetch_add(1, Relaxed);
        sleep(delay);
    }
    let taken = left.fetch_update(Relaxed, Relaxed, |left| match left {
        0 => None,
        ALWAYS => Some(ALWAYS),
        // A controller survives every failure of its history file, so a counted failure is saved for another file.
        _ if name.starts_with(b"/history.db") => None,
        some => Some(some - 1),
    });
    if taken.is_ok() {
        control.failed.fetch_add(1, Relaxed);
        return Err(c_int::try_from(errno.load(Relaxed)).unwrap_or(libc::EIO));
    }
    Ok(())
}

fn sleep(micros: u64) {
    let seconds = i64::try_from(micros / 1_000_000).unwrap_or(i64::MAX);
    let nanos = i64::from(u32::try_from(micros % 1_000_000).unwrap_or_default()) * 1000;
    let mut left = timespec { tv_sec: seconds, tv_nsec: nanos };
    loop {
        let wanted = left;
        // SAFETY: both pointers refer to local variables.
        let slept = unsafe { libc::nanosleep(&raw const wanted, &raw mut left) };
        if slept == 0 || errno() != libc::EINTR {
            return;
        }
    }
}

const MAX_PATH: usize = 4096;

/// If the file's current path is under `CHAOS_INJECT_DIR`, returns the rest of the path. `name` is the buffer for it.
fn path_in_faulty_dir(fd: c_int, name: &mut [u8; MAX_PATH]) -> Option<&[u8]> {
    let number = u32::try_from(fd).ok()?;
    let link = fd_link_path(number);
    // SAFETY: `link` is NUL-terminated, and at most `name.len()` bytes are written.
    let length =
        unsafe { libc::readlink(link.as_ptr().cast(), name.as_mut_ptr().cast(), name.len()) };
    let length = usize::try_from(length).ok()?;
    let (dir, dir_length) = (DIR.load(Relaxed), DIR_LENGTH.load(Relaxed));
    if dir.is_null() {
        return None;
    }
    // SAFETY: `DIR` and its length are set before `CONTROL` and never change.
    let dir = unsafe { std::slice::from_raw_parts(dir, dir_length) };
    let below = name.get(..length).and_then(|name| name.strip_prefix(dir));
    below.filter(|rest| rest.first().is_none_or(|next| *next == b'/'))
}

/// Returns `/proc/self/fd/NUMBER`, NUL-terminated, without allocating.
fn fd_link_path(number: u32) -> [u8; 32] {
    const PREFIX: &[u8] = b"/proc/self/fd/";
    let mut link = [0; 32];
    let digits = number.checked_ilog10().map_or(1, |log| log as usize + 1);
    let mut rest = number;
    for (at, byte) in link.iter_mut().enumerate() {
        if let Some(constant) = PREFIX.get(at) {
            *byte = *constant;
        }
    }
    for digit in (0..digits).rev() {
        if let Some(byte) = link.get_mut(PREFIX.len() + digit) {
            *byte = b'0' + u8::try_from(rest % 10).unwrap_or_default();
        }
        rest /= 10;
    }
    link
}

fn errno() -> c_int {
    // SAFETY: `errno` is thread-local and always valid.
    unsafe { *libc::__errno_location() }
}

fn fail_with(errno: c_int) -> c_int {
    // SAFETY: `errno` is thread-local and always valid.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// # Safety
/// Same contract as write(2).
// SAFETY: this and the following functions deliberately replace libc symbols and have the same signatures.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, length: size_t) -> ssize_t {
    if let Err(errno) = inject_fault(Call::Write, fd) {
        return fail_with(errno) as ssize_t;
    }
    // SAFETY: the caller's arguments are passed on unchanged. `syscall` sets `errno`.
    unsafe { libc::syscall(libc::SYS_write, fd, bytes, length) as ssize_t }
}

/// # Safety
/// Same contract as pwrite(2).
// SAFETY: see `write`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite(
    fd: c_int,
    bytes: *const c_void,
    length: size_t,
    at: off_t,
) -> ssize_t {
    if let Err(errno) = inject_fault(Call::Write, fd) {
        return fail_with(errno) as ssize_t;
    }
    // SAFETY: see `write`.
    unsafe { libc::syscall(libc::SYS_pwrite64, fd, bytes, length, at) as ssize_t }
}

/// # Safety
/// Same contract as pwrite(2).
// SAFETY: see `write`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(
    fd: c_int,
    bytes: *const c_void,
    length: size_t,
    at: off64_t,
) -> ssize_t {
    // SAFETY: the contract is that of `pwrite`, and `off_t` is 64 bits on the supported targets.
    unsafe { pwrite(fd, bytes, length, at) }
}

#[unsafe(no_mangle)]
pub extern "C" fn fsync(fd: c_int) -> c_int {
    if let Err(errno) = inject_fault(Call::Sync, fd) {
        return fail_with(errno);
    }
    // SAFETY: the call takes no pointers.
    unsafe { libc::syscall(libc::SYS_fsync, fd) as c_int }
}

#[unsafe(no_mangle)]
pub extern "C" fn fdatasync(fd: c_int) -> c_int {
    if let Err(errno) = inject_fault(Call::Sync, fd) {
        return fail_with(errno);
    }
    // SAFETY: the call takes no pointers.
    unsafe { libc::syscall(libc::SYS_fdatasync, fd) as c_int }
}

type ReadClock = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;

/// # Safety
/// Same contract as clock_gettime(2).
// SAFETY: see `write`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let real = CLOCK.load(Relaxed);
    let read = if real.is_null() {
        // SAFETY: the caller's arguments are passed on unchanged.
        unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int }
    } else {
        // SAFETY: the C library's function of this name has this signature.
        let real: ReadClock = unsafe { std::mem::transmute::<*mut c_void, ReadClock>(real) };
        // SAFETY: the caller's arguments are passed on unchanged.
        unsafe { real(clock, time) }
    };
    let Some(control) = control() else { return read };
    let ahead = control.ahead_nanos.load(Relaxed).cast_signed();
    let is_wall = clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_COARSE;
    if read == 0 && is_wall && ahead != 0 {
        control.shifted.fetch_add(1, Relaxed);
        // SAFETY: the call succeeded, so `time` is valid and initialized.
        unsafe { *time = shift(*time, ahead) };
    }
    read
}

const NANOS: i64 = 1_000_000_000;

fn shift(time: timespec, ahead: i64) -> timespec {
    let nanos = time.tv_nsec + ahead.rem_euclid(NANOS);
    let seconds = time.tv_sec.saturating_add(ahead.div_euclid(NANOS) + nanos / NANOS);
    timespec { tv_sec: seconds, tv_nsec: nanos % NANOS }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shifted(seconds: i64, nanos: i64, ahead: i64) -> (i64, i64) {
        let time = shift(timespec { tv_sec: seconds, tv_nsec: nanos }, ahead);
        (time.tv_sec, time.tv_nsec)
    }

    #[test]
    fn shift_normalizes_nanoseconds() {
        assert_eq!(shifted(100, 5, 3 * NANOS), (103, 5));
        assert_eq!(shifted(100, 5, -3 * NANOS), (97, 5));
        assert_eq!(shifted(100, 999_999_999, 2), (101, 1));
        assert_eq!(shifted(100, 1, -2), (99, 999_999_999));
    }

    #[test]
    fn fd_link_path_formats_any_descriptor() {
        let name = |number| {
            let link = fd_link_path(number);
            CStr::from_bytes_until_nul(&link).unwrap().to_str().unwrap().to_owned()
        };
        assert_eq!(name(0), "/proc/self/fd/0");
        assert_eq!(name(10), "/proc/self/fd/10");
        assert_eq!(name(4_294_967_295), "/proc/self/fd/4294967295");
    }
}
