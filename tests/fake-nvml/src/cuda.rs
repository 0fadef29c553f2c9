//! The mock's `libcuda.so.1` and `libnvcuvid.so.1`, which are the same file. `faults` in `state.json` gives a function any code of `cuda.h`.
//!
//! Each context appends its GPU's UUID and its uid to the file `contexts`, if that exists.

use std::{
    env,
    ffi::{c_int, c_uint, c_void},
    fs::{self, File},
    io::{ErrorKind, Write as _},
    process,
    sync::atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed},
};

use crate::{
    call, put,
    state::{State, library_dir},
};

const OUT_OF_MEMORY: c_uint = 2;
const DEVICE_UNAVAILABLE: c_uint = 46;
const NO_DEVICE: c_uint = 100;
const INVALID_DEVICE: c_uint = 101;
const INVALID_CONTEXT: c_uint = 201;
const OPERATING_SYSTEM: c_uint = 304;
const UNKNOWN: c_uint = 999;
const PROHIBITED: c_uint = 2;
const EXCLUSIVE_PROCESS: c_uint = 3;

/// The current context, which is its GPU's index plus one.
static CONTEXT: AtomicUsize = AtomicUsize::new(0);
/// The value of every byte of VRAM.
static CONTENTS: AtomicU8 = AtomicU8::new(0);

macro_rules! driver {
    ($($name:ident($($argument:ident: $type:ty),*) => $work:expr;)*) => {$(
        #[unsafe(no_mangle)]
        pub extern "C" fn $name($($argument: $type),*) -> c_uint {
            call(stringify!($name), $work)
        }
    )*};
}

driver! {
    cuInit(_flags: c_uint) => |it| crate::start(it).and(load_uvm()).and(device(it, 0).map(drop).or(Err(NO_DEVICE)));
    cuDeviceGetCount(out: *mut c_int) => |it| put(out, visible(it).len() as c_int);
    cuDeviceGet(out: *mut c_int, ordinal: c_int) => |it| device(it, ordinal).and(put(out, ordinal));
    cuDeviceGetUuid_v2(out: *mut [u8; 16], ordinal: c_int) => |it| {
        let digits = String::from_iter(device(it, ordinal)?.1.chars().filter(char::is_ascii_hexdigit));
        put(out, u128::from_str_radix(&digits, 16).unwrap_or(0).to_be_bytes())
    };
    cuDevicePrimaryCtxRetain(out: *mut *mut c_void, ordinal: c_int) => |it| {
        let (index, uuid) = device(it, ordinal)?;
        if let Ok(mut log) = File::options().append(true).open(library_dir().join("contexts")) {
            // SAFETY: `getuid` has no preconditions.
            let line = format!("{uuid} {}\n", unsafe { libc::getuid() });
            log.write_all(line.as_bytes()).or(Err(OPERATING_SYSTEM))?;
        }
        it.inject_fault("cuDevicePrimaryCtxRetain", Some(index))?;
        it.take_turn(it.delays.context_ms);
        match it.gpus[index].compute_mode {
            Some(PROHIBITED) => Err(DEVICE_UNAVAILABLE),
            Some(EXCLUSIVE_PROCESS) if !it.processes(index).is_empty() => Err(DEVICE_UNAVAILABLE),
            _ => put(out, (index + 1) as *mut c_void),
        }
    };
    cuCtxSetCurrent(context: *mut c_void) => |_| {
        CONTEXT.store(context as usize, Relaxed);
        Ok(())
    };
    cuMemAlloc_v2(out: *mut u64, size: usize) => |it| {
        let index = CONTEXT.load(Relaxed).checked_sub(1).ok_or(INVALID_CONTEXT)?;
        if it.gpus[index].memory.is_some_and(|total| it.used(index) + size as u64 > total) {
            return Err(OUT_OF_MEMORY);
        }
        if mps_limit().is_some_and(|limit| size > limit) {
            return Err(OUT_OF_MEMORY);
        }
        let record = library_dir().join(format!("procs/{}", process::id()));
        fs::write(record, format!("{index} {size}")).or(Err(OPERATING_SYSTEM))?;
        put(out, 1 << 40)
    };
    // From driver 570 on, the video library opens other cards too (NVIDIA/nvidia-container-toolkit#1249).
    cuvidGetDecoderCaps(_caps: *mut c_void) => |it| {
        let is_hidden = (0..it.gpus.len()).any(|index| is_denied(it, index));
        if is_hidden && it.driver.as_str() >= "570" { Err(NO_DEVICE) } else { Ok(()) }
    };
    cuMemsetD8_v2(_address: u64, value: u8, _size: usize) => |_| {
        CONTENTS.store(value, Relaxed);
        Ok(())
    };
    cuMemcpyDtoH_v2(out: *mut u8, _address: u64, size: usize) => |_| {
        (0..size).try_for_each(|offset| put(out.wrapping_add(offset), CONTENTS.load(Relaxed)))
    };
}

fn device(state: &State, ordinal: c_int) -> Result<(usize, &str), c_uint> {
    visible(state).get(ordinal as usize).copied().ok_or(INVALID_DEVICE)
}

/// Returns the card's index and the UUID of each device that this process may open and has selected, in PCI order.
fn visible(state: &State) -> Vec<(usize, &str)> {
    let mut all = Vec::new();
    for (index, gpu) in state.gpus.iter().enumerate().filter(|(_, it)| !it.lost) {
        if !is_denied(state, index) {
            let slices =
                Vec::from_iter(gpu.mig.iter().flatten().flatten().map(|it| (index, &*it.uuid)));
            all.extend(if slices.is_empty() { vec![(index, &*gpu.uuid)] } else { slices });
        }
    }
    all.sort_by_key(|(index, _)| &state.gpus[*index].bus);
    let Ok(selected) = env::var("CUDA_VISIBLE_DEVICES") else { return all };
    let find = |name: &str| {
        name.parse().map_or_else(|_| all.iter().find(|it| it.1 == name), |it: usize| all.get(it))
    };
    selected.split(',').map_while(find).copied().collect()
}

fn is_denied(state: &State, index: usize) -> bool {
    let node =
        library_dir().join(format!("nvidia{}", state.gpus[index].minor.unwrap_or(index as u32)));
    File::open(node).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied)
}

/// The file `no-uvm` stands for a missing `nvidia_uvm`. A process that may delete the file loads the module.
fn load_uvm() -> Result<(), c_uint> {
    let file = library_dir().join("no-uvm");
    let _ = fs::remove_file(&file);
    if file.exists() { Err(UNKNOWN) } else { Ok(()) }
}

/// Returns the bytes that MPS allows this process, if MPS runs.
fn mps_limit() -> Option<usize> {
    let dir = env::var("CUDA_MPS_PIPE_DIRECTORY").unwrap_or_else(|_| "/tmp/nvidia-mps".into());
    fs::metadata(format!("{dir}/control")).ok()?;
    let limits = env::var("CUDA_MPS_PINNED_DEVICE_MEM_LIMIT").ok()?;
    Some(limits.rsplit_once('=')?.1.strip_suffix('M')?.parse::<usize>().ok()? << 20)
}
