//! Calls that `nvml-wrapper` does not have, or not in a way that holds for every driver.
#![expect(unsafe_code, reason = "they are calls into a C library")]

use std::{fs, mem, slice};

use nvml_wrapper::{
    Device, Nvml,
    error::{NvmlError, nvml_try},
};
use serde::{Deserialize, Serialize};

/// Somebody who has VRAM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// In the machine's first pid namespace, whichever this process lives in.
    pub pid: u32,
    /// In bytes; not every platform can tell.
    pub memory: Option<u64>,
    /// The process has a graphics context, as a display server or a browser does.
    pub graphics: bool,
}

/// Rows of a GPU's memory that were replaced.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemappedRows {
    pub pending: bool,
    pub failed: bool,
}

/// Total and used bytes as drivers before R510 count them: with what they keep to themselves.
pub fn old_memory(nvml: &Nvml, device: &Device<'_>) -> Result<(u64, u64), NvmlError> {
    let Ok(function) = nvml.lib().nvmlDeviceGetMemoryInfo.as_ref() else {
        return Err(NvmlError::FunctionNotFound);
    };
    // SAFETY: the structure is plain numbers, and is filled by the function that it was made for.
    unsafe {
        let mut memory = mem::zeroed();
        nvml_try(function(device.handle(), &mut memory))?;
        Ok((memory.total, memory.used))
    }
}

pub fn remapped_rows(nvml: &Nvml, device: &Device<'_>) -> Option<RemappedRows> {
    let function = nvml.lib().nvmlDeviceGetRemappedRows.as_ref().ok()?;
    let (mut corrected, mut uncorrected, mut pending, mut failed) = (0, 0, 0, 0);
    // SAFETY: the function fills four numbers.
    let code = unsafe {
        function(device.handle(), &mut corrected, &mut uncorrected, &mut pending, &mut failed)
    };
    nvml_try(code).ok()?;
    Some(RemappedRows { pending: pending != 0, failed: failed != 0 })
}

/// Everyone who has VRAM of a GPU with `total` bytes; `None` where the driver's list can not be trusted.
pub fn holders(nvml: &Nvml, device: &Device<'_>, total: u64) -> Option<Vec<Holder>> {
    let lib = nvml.lib();
    /// What came with R510 is asked first.
    macro_rules! ask {
        ($($function:ident),*) => {{
            let mut answer = Err(NvmlError::FunctionNotFound);
            $(if let (Err(NvmlError::FunctionNotFound), Ok(function)) = (&answer, &lib.$function) {
                // SAFETY: it is given room for entries of any size that one of its versions has.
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
    let most = fs::read_to_string("/proc/sys/kernel/pid_max").ok()?.trim().parse().ok()?;
    let is_sound = |it: &Holder| {
        (2..=most).contains(&it.pid) && it.memory.is_none_or(|memory| memory <= total)
    };
    holders.iter().all(is_sound).then_some(holders)
}

const WORDS_PER_ENTRY: usize = 4;
const UNTOUCHED: u8 = 0xA5;
const TOO_SHORT: u32 = 7;

/// Reads a list of processes. The size of its entries has changed from driver to driver without notice, and who believes
/// in one of them reads pids such as 0 and -1, or has his memory overwritten: it is deduced from what was written.
fn list(call: impl Fn(*mut u32, *mut u8) -> u32) -> Result<Vec<Holder>, NvmlError> {
    let mut room = 64;
    loop {
        let filled = u64::from_ne_bytes([UNTOUCHED; 8]);
        let mut words = vec![filled; (room as usize + 2) * WORDS_PER_ENTRY];
        let mut count = room;
        match call(&mut count, words.as_mut_ptr().cast()) {
            TOO_SHORT if room < 1 << 16 => {
                room = count.clamp(room, 1 << 16) * 2;
                continue;
            }
            code => nvml_try(code)?,
        }
        // SAFETY: they are the same bytes.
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
    let memory = u64::from_ne_bytes(memory.expect("they are eight"));
    Holder {
        pid: u32::from_ne_bytes(pid.expect("they are four")),
        memory: (memory != u64::MAX).then_some(memory),
        graphics: false,
    }
}
