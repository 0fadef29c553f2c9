//! Watches the signals and system calls of other processes. See ptrace(2). Tracing ends when this process exits.
#![expect(unsafe_code, reason = "ptrace and waitpid have no wrappers that cover these requests")]

use std::io;

/// A traced thread, by its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Thread(pub i32);

/// Why a thread waits for [`Thread::resume`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// It is about to get this signal.
    Signal(i32),
    /// It is entering a system call, with this number and these first two arguments.
    Call(i64, i32, i32),
    /// Its process is suspended.
    Suspended,
    Other,
}

/// `PTRACE_GET_SYSCALL_INFO` of Linux 5.3. The libc crate lacks it for musl.
const GET_SYSCALL_INFO: i64 = 0x420e;
/// The number of registers in `user_regs_struct`, and the index of a system call's second argument: `rsi`, or `x1` on aarch64.
const REGISTERS: (usize, usize) = if cfg!(target_arch = "x86_64") { (27, 13) } else { (34, 1) };

/// Returns a thread that has stopped, without blocking.
pub fn next_event() -> Option<(Thread, Event)> {
    let (mut status, mut thread) = (0, Thread(0));
    while !libc::WIFSTOPPED(status) {
        // SAFETY: the status is valid for the whole call.
        let id = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG | libc::__WALL) };
        thread = (id > 0).then_some(Thread(id))?;
    }
    let event = match (status >> 16, libc::WSTOPSIG(status)) {
        (0, signal) if signal == libc::SIGTRAP | 0x80 => thread.call().unwrap_or(Event::Other),
        (0, signal) => Event::Signal(signal),
        (_, libc::SIGTRAP) => Event::Other,
        _ => Event::Suspended,
    };
    Some((thread, event))
}

/// Signals the main thread of the process `pid`, which need not be traced.
pub fn signal_main_thread(pid: i32, signal: i32) -> bool {
    // SAFETY: tgkill touches no memory.
    unsafe { libc::syscall(libc::SYS_tgkill, pid, pid, signal) == 0 }
}

impl Thread {
    /// Traces the thread and those that it starts, and causes a first event.
    pub fn attach(self) -> io::Result<()> {
        let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACECLONE;
        // SAFETY: these requests touch no memory.
        unsafe {
            self.request(libc::PTRACE_SEIZE.into(), 0, options as usize)?;
            self.request(libc::PTRACE_INTERRUPT.into(), 0, 0)
        }
    }

    /// Lets the thread continue as if it were not traced. Does nothing if it was killed meanwhile.
    pub fn resume(self, event: Event, reports_calls: bool) {
        let run = if reports_calls { libc::PTRACE_SYSCALL } else { libc::PTRACE_CONT };
        let (request, signal) = match event {
            Event::Signal(signal) => (run, signal),
            Event::Suspended => (libc::PTRACE_LISTEN, 0),
            Event::Call(..) | Event::Other => (run, 0),
        };
        // SAFETY: these requests touch no memory.
        let _ = unsafe { self.request(request.into(), 0, signal as usize) };
    }

    /// Replaces the second argument of the current system call. Fails for a 32-bit program.
    pub fn set_second_argument(self, value: i32) -> io::Result<()> {
        let mut registers = [0_i64; REGISTERS.0];
        let transfer = |request, registers: &mut [i64]| {
            let size = size_of_val(registers);
            let mut buffer = libc::iovec { iov_base: registers.as_mut_ptr().cast(), iov_len: size };
            // SAFETY: the buffer is valid for the whole call, and the kernel keeps within its length.
            unsafe { self.request(request, libc::NT_PRSTATUS as usize, &raw mut buffer as usize) }?;
            (buffer.iov_len == size)
                .then_some(())
                .ok_or(io::Error::from(io::ErrorKind::Unsupported))
        };
        transfer(libc::PTRACE_GETREGSET.into(), &mut registers)?;
        registers[REGISTERS.1] = value.into();
        transfer(libc::PTRACE_SETREGSET.into(), &mut registers)
    }

    fn call(self) -> Option<Event> {
        // The start of `struct ptrace_syscall_info`. Its first byte is 1 at the entry of a call.
        let mut info = [0_i64; 6];
        // SAFETY: the buffer is valid for the whole call, and the kernel keeps within its length.
        unsafe { self.request(GET_SYSCALL_INFO, size_of_val(&info), &raw mut info as usize) }
            .ok()?;
        let [kind, _, _, number, first, second] = info;
        (kind.to_ne_bytes()[0] == 1).then_some(Event::Call(number, first as i32, second as i32))
    }

    /// # Safety
    /// `address` and `data` must be valid for `request`.
    unsafe fn request(self, request: i64, address: usize, data: usize) -> io::Result<()> {
        // SAFETY: the caller guarantees it.
        match unsafe { libc::syscall(libc::SYS_ptrace, request, i64::from(self.0), address, data) }
        {
            0.. => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
