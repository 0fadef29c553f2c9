//! NVML calls that `nvml-wrapper` lacks, or does not support on every driver version.
#![expect(unsafe_code, reason = "NVML is a C library")]

use std::{fs, mem, slice};

use nvml_wrapper::{
    Device, Nvml,
    error::{NvmlError, nvml_try},
};
use serde::{Deserialize, Serialize};

/// A process that uses VRAM, as listed by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The pid in the host's pid namespace, even if the worker runs in a container.
    pub pid: u32,
    /// VRAM used in bytes, or `None` if the platform does not report it.
    pub memory: Option<u64>,
    /// The process has a graphics context, as a display server or a browser does.
    pub graphics: bool,
}

/// The status of a GPU's remapping of faulty memory rows.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemappedRows {
    pub pending: bool,
    pub failed: bool,
}

/// Returns a GPU's total and used VRAM in bytes. Uses `nvmlDeviceGetMemoryInfo`, which also exists in drivers older than R510.
/// That call counts VRAM reserved by the driver as used.
pub fn old_memory(nvml: &Nvml, device: &Device<'_>) -> Result<(u64, u64), NvmlError> {
    let Ok(function) = nvml.lib().nvmlDeviceGetMemoryInfo.as_ref() else {
        return Err(NvmlError::FunctionNotFound);
    };
    // SAFETY: all zeroes are valid for the struct, and it is the type that the function expects.
    unsafe {
        let mut memory = mem::zeroed();
        nvml_try(function(device.handle(), &mut memory))?;
        Ok((memory.total, memory.used))
    }
}

pub fn remapped_rows(nvml: &Nvml, device: &Device<'_>) -> Option<RemappedRows> {
    let function = nvml.lib().nvmlDeviceGetRemappedRows.as_ref().ok()?;
    let (mut corrected, mut uncorrected, mut pending, mut failed) = (0, 0, 0, 0);
    // SAFETY: the function writes only to the four integers.
    let code = unsafe {
        function(device.handle(), &mut corrected, &mut uncorrected, &mut pending, &mut failed)
    };
    nvml_try(code).ok()?;
    Some(RemappedRows { pending: pending != 0, failed: failed != 0 })
}

/// Returns the value of [`Modes::lacks_fabric`](crate::system::gpu::snapshot::Modes::lacks_fabric). Many cards of models that can have a fabric
/// report "not supported" (leptonai/gpud#1140).
pub fn lacks_fabric(nvml: &Nvml, device: &Device<'_>) -> bool {
    const NOT_STARTED: u8 = 1;
    const IN_PROGRESS: u8 = 2;
    const COMPLETED: u8 = 3;
    let Ok(function) = nvml.lib().nvmlDeviceGetGpuFabricInfo.as_ref() else { return false };
    // SAFETY: all zeroes are valid for the struct, and it is the type that the function expects.
    let (code, info) = unsafe {
        let mut info = mem::zeroed();
        (function(device.handle(), &mut info), info)
    };
    code == 0
        && matches!((info.state, info.status), (NOT_STARTED | IN_PROGRESS, _) | (COMPLETED, 1..))
}

/// Returns the processes that use a GPU, or `None` if the driver's list is missing or implausible. `total`, the GPU's VRAM in
/// bytes, is used to detect impossible values.
pub fn holders(nvml: &Nvml, device: &Device<'_>, total: u64) -> Option<Vec<Holder>> {
    let lib = nvml.lib();
    /// Lists the processes that use the GPU. The arguments name alternative versions of one NVML function; the first version that
    /// the installed driver provides is called.
    macro_rules! ask {
        ($($function:ident),*) => {{
            let mut answer = Err(NvmlError::FunctionNotFound);
            $(if let (Err(NvmlError::FunctionNotFound), Ok(function)) = (&answer, &lib.$function) {
                // SAFETY: the buffer is large enough for the entry size of every driver version.
                answer = list(|count, out| unsafe { function(device.handle(), count, out.cast()) });
            })*
            answer
        }};
    }
    let compute =
        ask!(nvmlDeviceGetComputeRunningProcesses_v3, nvmlDeviceGetComputeRunningProcesses_v2);
    let graphics =
        ask!(nvmlDeviceGetGraphicsRunningProcesses_v3, nvmlDeviceGetGraphicsRunningProcesses_v2);
    let mps = ask!(
        nvmlDeviceGetMPSComputeRunningProcesses_v3,
        nvmlDeviceGetMPSComputeRunningProcesses_v2
    );
    let mut holders = compute.ok()?;
    // A process may be in several lists, with the same memory. MIG slices have no graphics list.
    let graphics = graphics.into_iter().flatten().map(|it| Holder { graphics: true, ..it });
    for holder in graphics.chain(mps.into_iter().flatten()) {
        match holders.iter_mut().find(|known| known.pid == holder.pid) {
            Some(known) => known.graphics |= holder.graphics,
            None => holders.push(holder),
        }
    }
    let pid_max = fs::read_to_string("/proc/sys/kernel/pid_max").ok()?.trim().parse().ok()?;
    let is_plausible = |it: &Holder| {
        (2..=pid_max).contains(&it.pid) && it.memory.is_none_or(|memory| memory <= total)
    };
    holders.iter().all(is_plausible).then_some(holders)
}

const WORDS_PER_ENTRY: usize = 4;
const UNTOUCHED: u8 = 0xA5;
const TOO_SHORT: u32 = 7;

/// Reads a GPU's process list from NVML. The size of a list entry differs between driver versions, so it is computed from the
/// number of bytes that the driver wrote. Assuming a fixed size would give invalid pids or overflow the buffer.
fn list(call: impl Fn(*mut u32, *mut u8) -> u32) -> Result<Vec<Holder>, NvmlError> {
    let mut capacity = 64;
    loop {
        let filled = u64::from_ne_bytes([UNTOUCHED; 8]);
        let mut words = vec![filled; (capacity as usize + 2) * WORDS_PER_ENTRY];
        let mut count = capacity;
        match call(&mut count, words.as_mut_ptr().cast()) {
            TOO_SHORT if capacity < 1 << 16 => {
                capacity = count.clamp(capacity, 1 << 16) * 2;
                continue;
            }
            code => nvml_try(code)?,
        }
        // SAFETY: the slice covers exactly the initialized bytes of `words`.
        let bytes = unsafe { slice::from_raw_parts(words.as_ptr().cast::<u8>(), words.len() * 8) };
        let written = bytes.iter().rposition(|byte| *byte != UNTOUCHED).map_or(0, |last| last + 1);
        let count = count as usize;
        let size = [16, 24, 32].into_iter().find(|size| size * count == written);
        return match size {
            _ if count == 0 => Ok(Vec::new()),
            Some(size) => Ok(bytes[..written].chunks(size).map(entry).collect()),
            None => Err(NvmlError::Unknown),
        };
    }
}

fn entry(bytes: &[u8]) -> Holder {
    let (pid, memory) = (bytes[..4].try_into(), bytes[8..16].try_into());
    let memory = u64::from_ne_bytes(memory.expect("the slice has 8 bytes"));
    Holder {
        pid: u32::from_ne_bytes(pid.expect("the slice has 4 bytes")),
        memory: (memory != u64::MAX).then_some(memory),
        graphics: false,
    }
}
