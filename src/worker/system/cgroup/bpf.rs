//! Blocks a cgroup's access to devices with an eBPF program, because cgroup v2 has no `devices.deny` file. Constants and layouts
//! are those of `linux/bpf.h`.
#![expect(unsafe_code, reason = "libc has no safe wrappers for bpf(2) and prctl(2)")]

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd},
    path::Path,
};

use libc::{c_int, c_ulong};

const BPF_PROG_LOAD: c_int = 5;
const BPF_PROG_ATTACH: c_int = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
/// `BPF_PROG_ATTACH` flag that makes the eBPF programs of child cgroups run in addition to the attached one, instead of replacing
/// it.
const BPF_F_ALLOW_MULTI: u32 = 2;
const BPF_DEVCG_DEV_CHAR: i32 = 2;

const CAP_NET_ADMIN: c_ulong = 12;
const CAP_BPF: c_ulong = 39;

/// One eBPF instruction (`struct bpf_insn`).
#[repr(C)]
struct Instruction {
    opcode: Opcode,
    registers: u8,
    offset: i16,
    immediate: i32,
}

#[repr(u8)]
enum Opcode {
    LoadU32 = 0x61,
    And = 0x57,
    Move = 0xb7,
    JumpIfEqual = 0x15,
    JumpIfNotEqual = 0x55,
    Exit = 0x95,
}

/// The leading fields of `union bpf_attr` for `BPF_PROG_LOAD`. The kernel treats the rest as zero.
#[repr(C)]
struct LoadAttributes {
    program_type: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
}

/// The leading fields of `union bpf_attr` for `BPF_PROG_ATTACH`.
#[repr(C)]
struct AttachAttributes {
    cgroup: RawFd,
    program: RawFd,
    attach_type: u32,
    flags: u32,
}

impl Instruction {
    fn new(opcode: Opcode, target: u8, source: u8, offset: i16, immediate: i32) -> Self {
        let registers = match cfg!(target_endian = "little") {
            true => source << 4 | target,
            false => target << 4 | source,
        };
        Instruction { opcode, registers, offset, immediate }
    }
}

/// Denies the character devices `major:minors` to the processes in `cgroup`, until the cgroup is removed.
pub fn deny_devices(cgroup: &Path, major: u8, minors: &[u8]) -> io::Result<()> {
    let instructions = compile(major, minors);
    let load = LoadAttributes {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        instruction_count: instructions.len() as u32,
        instructions: instructions.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
    };
    // SAFETY: both pointers outlive the call, which returns a new descriptor.
    let program = unsafe { OwnedFd::from_raw_fd(bpf(BPF_PROG_LOAD, &load)?) };
    let cgroup = File::open(cgroup)?;
    let attach = AttachAttributes {
        cgroup: cgroup.as_raw_fd(),
        program: program.as_raw_fd(),
        attach_type: BPF_CGROUP_DEVICE,
        flags: BPF_F_ALLOW_MULTI,
    };
    // SAFETY: the attributes contain only open descriptors and constants.
    unsafe { bpf(BPF_PROG_ATTACH, &attach) }.map(drop)
}

/// Builds a program that returns 0 (deny) for the listed devices and 1 (allow) for all others.
fn compile(major: u8, minors: &[u8]) -> Vec<Instruction> {
    // Registers.
    const RESULT: u8 = 0;
    const CONTEXT: u8 = 1;
    const VALUE: u8 = 2;
    // Offsets in `struct bpf_cgroup_dev_ctx`. The device type is in the low half of the first field.
    const ACCESS_TYPE: i16 = 0;
    const MAJOR: i16 = 4;
    const MINOR: i16 = 8;

    let load = |field| Instruction::new(Opcode::LoadU32, VALUE, CONTEXT, field, 0);
    let set_result = |result| Instruction::new(Opcode::Move, RESULT, 0, 0, result);
    let skip_next = |condition, value| Instruction::new(condition, VALUE, 0, 1, value);
    let exit = || Instruction::new(Opcode::Exit, 0, 0, 0, 0);
    let mut program = vec![
        set_result(1),
        load(ACCESS_TYPE),
        Instruction::new(Opcode::And, VALUE, 0, 0, 0xffff),
        skip_next(Opcode::JumpIfEqual, BPF_DEVCG_DEV_CHAR),
        exit(),
        load(MAJOR),
        skip_next(Opcode::JumpIfEqual, major.into()),
        exit(),
        set_result(0),
        load(MINOR),
    ];
    for minor in minors {
        program.extend([skip_next(Opcode::JumpIfNotEqual, (*minor).into()), exit()]);
    }
    program.extend([set_result(1), exit()]);
    program
}

/// Calls `bpf(2)`.
///
/// # Safety
/// `attributes` must be the variant of `union bpf_attr` that `command` reads, with valid pointers.
unsafe fn bpf<T>(command: c_int, attributes: &T) -> io::Result<c_int> {
    // The verifier returns EAGAIN if a signal arrives while it runs.
    let mut retries = 0..5;
    loop {
        // SAFETY: guaranteed by the caller.
        let result = unsafe {
            libc::syscall(libc::SYS_bpf, command, &raw const *attributes, size_of::<T>())
        };
        if result >= 0 {
            return Ok(result as c_int);
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::WouldBlock || retries.next().is_none() {
            return Err(error);
        }
    }
}

/// Stops child processes, and therefore jobs, from inheriting the Linux capabilities needed to load an eBPF device filter. This
/// process keeps them. Must be called before a second thread starts, because capabilities are per thread.
pub fn drop_ambient_capabilities() {
    const UNUSED: c_ulong = 0;
    let lower = libc::PR_CAP_AMBIENT_LOWER as c_ulong;
    for capability in [CAP_NET_ADMIN, CAP_BPF] {
        // SAFETY: the call takes only integers. It fails only if the kernel does not know the capability.
        unsafe { libc::prctl(libc::PR_CAP_AMBIENT, lower, capability, UNUSED, UNUSED) };
    }
}
