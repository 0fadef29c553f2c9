//! A mock `libnvidia-ml.so` for machines without GPUs. Programs load it instead of the driver's library, and it answers from the
//! `state.json` in its directory (see `state.rs`).
#![expect(unsafe_code, reason = "a C library writes through its callers' pointers")]

mod cuda;
pub mod delays;
mod state;

use std::{
    collections::BTreeMap,
    ffi::{CStr, c_char, c_int, c_uint, c_ulonglong, c_void},
    mem,
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use nvml_wrapper_sys::bindings::{
    field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, nvmlDevice_t, nvmlEventData_t, nvmlEventSet_t,
    nvmlFieldValue_t, nvmlGpuFabricInfo_t, nvmlMemory_t, nvmlMemory_v2_t, nvmlPciInfo_t,
    nvmlProcessUtilizationSample_t, nvmlReturn_enum_NVML_ERROR_ARGUMENT_VERSION_MISMATCH,
    nvmlReturn_enum_NVML_ERROR_FUNCTION_NOT_FOUND, nvmlReturn_enum_NVML_ERROR_GPU_IS_LOST,
    nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE, nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT,
    nvmlReturn_enum_NVML_ERROR_NOT_FOUND, nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED,
    nvmlReturn_enum_NVML_ERROR_TIMEOUT, nvmlReturn_enum_NVML_SUCCESS, nvmlReturn_t,
    nvmlUtilization_t, nvmlValueType_enum_NVML_VALUE_TYPE_UNSIGNED_INT,
};

use self::state::{Gpu, Process, Slice, State};

type NvmlResult = Result<(), nvmlReturn_t>;

const INVALID: nvmlReturn_t = nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT;
const UNSUPPORTED: nvmlReturn_t = nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED;
const NOT_FOUND: nvmlReturn_t = nvmlReturn_enum_NVML_ERROR_NOT_FOUND;
const TOO_SHORT: nvmlReturn_t = nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE;
const TIMEOUT: nvmlReturn_t = nvmlReturn_enum_NVML_ERROR_TIMEOUT;
const MISSING: nvmlReturn_t = nvmlReturn_enum_NVML_ERROR_FUNCTION_NOT_FOUND;
const LOST: nvmlReturn_t = nvmlReturn_enum_NVML_ERROR_GPU_IS_LOST;
const WRONG_VERSION: nvmlReturn_t = nvmlReturn_enum_NVML_ERROR_ARGUMENT_VERSION_MISMATCH;

/// Functions that were added in driver R510.
const SINCE_R510: &[&str] = &[
    "nvmlDeviceGetMemoryInfo_v2",
    "nvmlDeviceGetComputeRunningProcesses_v3",
    "nvmlDeviceGetGraphicsRunningProcesses_v3",
    "nvmlDeviceGetMPSComputeRunningProcesses_v3",
];
/// The NVML event type of XID errors (`nvmlEventTypeXidCriticalError`).
const XID: c_ulonglong = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The GPU or MIG slice that a device handle refers to.
struct Device<'a> {
    state: &'a State,
    index: usize,
    slot: usize,
    gpu: &'a Gpu,
    slice: Option<&'a Slice>,
}

/// Base value of device handles, which are opaque numbers and must not be dereferenced.
const FIRST_HANDLE: usize = 0x7000_0000;
const SLOTS: usize = 0x100;

fn handle(index: usize, slot: usize) -> nvmlDevice_t {
    (FIRST_HANDLE + index * SLOTS + slot) as nvmlDevice_t
}

impl<'a> Device<'a> {
    fn from_handle(state: &'a State, handle: nvmlDevice_t) -> Result<Self, nvmlReturn_t> {
        let number = (handle as usize).checked_sub(FIRST_HANDLE).ok_or(INVALID)?;
        let (index, slot) = (number / SLOTS, number % SLOTS);
        let gpu = state.gpus.get(index).ok_or(INVALID)?;
        let slices = gpu.mig.as_deref().unwrap_or_default();
        let slice = slot.checked_sub(1).and_then(|slot| slices.get(slot)?.as_ref());
        Ok(Device { state, index, slot, gpu, slice })
    }

    /// Returns an attribute that only a whole GPU has, or `NOT_SUPPORTED` for a MIG slice.
    fn whole<T>(&self, value: Option<T>) -> Result<T, nvmlReturn_t> {
        value.filter(|_| self.slot == 0).ok_or(UNSUPPORTED)
    }
}

fn call(function: &str, work: impl FnOnce(&State) -> NvmlResult) -> nvmlReturn_t {
    let state = State::read();
    let result = match state.old_driver && SINCE_R510.contains(&function) {
        true => Err(MISSING),
        false => state.inject_fault(function, None).and_then(|()| work(&state)),
    };
    result.err().unwrap_or(nvmlReturn_enum_NVML_SUCCESS)
}

fn call_device(
    function: &str,
    handle: nvmlDevice_t,
    work: impl FnOnce(&Device<'_>) -> NvmlResult,
) -> nvmlReturn_t {
    call(function, |state| {
        let device = Device::from_handle(state, handle)?;
        state.inject_fault(function, Some(device.index))?;
        if device.gpu.lost { Err(LOST) } else { work(&device) }
    })
}

/// Exports library-wide NVML functions, each implemented by a closure over the state.
macro_rules! library {
    ($($name:ident($($argument:ident: $type:ty),*) => $work:expr;)*) => {$(
        #[unsafe(no_mangle)]
        pub extern "C" fn $name($($argument: $type),*) -> nvmlReturn_t {
            call(stringify!($name), $work)
        }
    )*};
}

/// Exports NVML functions whose first argument is a device handle.
macro_rules! device {
    ($($name:ident($($argument:ident: $type:ty),*) => $work:expr;)*) => {$(
        #[unsafe(no_mangle)]
        pub extern "C" fn $name(device: nvmlDevice_t, $($argument: $type),*) -> nvmlReturn_t {
            call_device(stringify!($name), device, $work)
        }
    )*};
}

library! {
    nvmlInit_v2() => start;
    nvmlInitWithFlags(_flags: c_uint) => start;
    nvmlShutdown() => |_| Ok(());
    nvmlSystemGetDriverVersion(text: *mut c_char, size: c_uint) => |it| put_text(text, size, &it.driver);
    nvmlSystemGetNVMLVersion(text: *mut c_char, size: c_uint) => |it| put_text(text, size, &it.driver);
    nvmlSystemGetCudaDriverVersion_v2(out: *mut c_int) => |it| put(out, it.cuda);
    nvmlDeviceGetCount_v2(out: *mut c_uint) => |it| put(out, it.gpus.len() as c_uint);
    nvmlDeviceGetHandleByIndex_v2(index: c_uint, out: *mut nvmlDevice_t) => |it| {
        it.inject_fault("nvmlDeviceGetHandleByIndex_v2", Some(index as usize))?;
        find(it, out, |slot, _| slot == index as usize)
    };
    nvmlDeviceGetHandleByPciBusId_v2(bus: *const c_char, out: *mut nvmlDevice_t) => |it| {
        let bus = text(bus).to_lowercase();
        find(it, out, |_, gpu| bus.ends_with(&gpu.bus.to_lowercase()))
    };
    nvmlDeviceGetHandleByUUID(uuid: *const c_char, out: *mut nvmlDevice_t) => |it| {
        let uuid = text(uuid);
        find(it, out, |_, gpu| gpu.uuid == uuid)
    };
    nvmlEventSetCreate(out: *mut nvmlEventSet_t) => |_| {
        let mut sets = sets();
        sets.push(Some(BTreeMap::new()));
        put(out, sets.len() as nvmlEventSet_t)
    };
    nvmlEventSetFree(set: nvmlEventSet_t) => |_| {
        sets().get_mut((set as usize).wrapping_sub(1)).and_then(Option::take).map(drop).ok_or(INVALID)
    };
    nvmlEventSetWait_v2(set: nvmlEventSet_t, out: *mut nvmlEventData_t, millis: c_uint) => |_| {
        wait(set, out, Duration::from_millis(millis.into()))
    };
}

device! {
    nvmlDeviceGetIndex(out: *mut c_uint) => |it| put(out, it.whole(Some(it.index as c_uint))?);
    nvmlDeviceGetMinorNumber(out: *mut c_uint) => |it| put(out, it.whole(it.gpu.minor.or(Some(it.index as c_uint)))?);
    nvmlDeviceGetComputeMode(out: *mut c_uint) => |it| put(out, it.whole(it.gpu.compute_mode)?);
    nvmlDeviceGetGpuFabricInfo(out: *mut nvmlGpuFabricInfo_t) => |it| {
        let (state, status) = it.whole(it.gpu.fabric)?;
        put(out, nvmlGpuFabricInfo_t { clusterUuid: [0; 16], status, cliqueId: 0, state })
    };
    nvmlDeviceGetNumaNodeId(out: *mut c_uint) => |it| put(out, it.whole(it.gpu.numa_node)?);
    nvmlDeviceGetFieldValues(count: c_int, fields: *mut nvmlFieldValue_t) => |it| {
        (0..count as isize).try_for_each(|slot| fill_field(it, fields.wrapping_offset(slot)))
    };
    nvmlDeviceGetUUID(text: *mut c_char, size: c_uint) => |it| {
        put_text(text, size, it.slice.map_or(&it.gpu.uuid, |slice| &slice.uuid))
    };
    nvmlDeviceGetName(text: *mut c_char, size: c_uint) => |it| {
        put_text(text, size, it.slice.map_or(&it.gpu.name, |slice| &slice.name))
    };
    nvmlDeviceGetPciInfo_v3(out: *mut nvmlPciInfo_t) => |it| put(out, pci(&it.gpu.bus)?);
    nvmlDeviceGetCudaComputeCapability(major: *mut c_int, minor: *mut c_int) => |it| {
        let [high, low] = it.gpu.capability;
        put(major, high).and(put(minor, low))
    };
    nvmlDeviceGetMemoryInfo(out: *mut nvmlMemory_t) => |it| {
        let (total, reserved, used) = memory(it)?;
        let used = used.saturating_add(reserved);
        put(out, nvmlMemory_t { total, used, free: total.saturating_sub(used) })
    };
    nvmlDeviceGetMemoryInfo_v2(out: *mut nvmlMemory_v2_t) => |it| {
        let version = mem::size_of::<nvmlMemory_v2_t>() as c_uint | 2 << 24;
        if get(out)?.version != version {
            return Err(WRONG_VERSION);
        }
        let (total, reserved, used) = memory(it)?;
        let free = total.saturating_sub(used.saturating_add(reserved));
        put(out, nvmlMemory_v2_t { version, total, reserved, free, used })
    };
    nvmlDeviceGetUtilizationRates(out: *mut nvmlUtilization_t) => |it| {
        let gpu = it.whole(it.gpu.utilization)?;
        put(out, nvmlUtilization_t { gpu, memory: gpu })
    };
    nvmlDeviceGetTemperature(_sensor: c_uint, out: *mut c_uint) => |it| put(out, it.whole(it.gpu.temperature)?);
    nvmlDeviceGetPowerUsage(out: *mut c_uint) => |it| put(out, it.whole(it.gpu.power_mw)?);
    nvmlDeviceGetComputeRunningProcesses_v2(count: *mut c_uint, out: *mut c_void) => |it| list(it, Process::is_compute, count, out);
    nvmlDeviceGetComputeRunningProcesses_v3(count: *mut c_uint, out: *mut c_void) => |it| list(it, Process::is_compute, count, out);
    nvmlDeviceGetGraphicsRunningProcesses_v2(count: *mut c_uint, out: *mut c_void) => |it| list(it, |it| it.graphics, count, out);
    nvmlDeviceGetGraphicsRunningProcesses_v3(count: *mut c_uint, out: *mut c_void) => |it| list(it, |it| it.graphics, count, out);
    nvmlDeviceGetMPSComputeRunningProcesses_v3(count: *mut c_uint, out: *mut c_void) => |it| list(it, |it| it.mps, count, out);
    nvmlDeviceGetProcessUtilization(
        _out: *mut nvmlProcessUtilizationSample_t, _count: *mut c_uint, _since: c_ulonglong
    ) => |_| Err(NOT_FOUND);
    nvmlDeviceGetMigMode(current: *mut c_uint, pending: *mut c_uint) => |it| {
        let on = it.whole(it.gpu.mig.as_ref())?.iter().any(Option::is_some).into();
        put(current, on).and(put(pending, on))
    };
    nvmlDeviceGetMaxMigDeviceCount(out: *mut c_uint) => |it| {
        put(out, it.gpu.mig.as_ref().map_or(0, Vec::len) as c_uint)
    };
    nvmlDeviceGetMigDeviceHandleByIndex(slot: c_uint, out: *mut nvmlDevice_t) => |it| {
        let slices = it.gpu.mig.as_ref().ok_or(UNSUPPORTED)?;
        slices.get(slot as usize).ok_or(INVALID)?.as_ref().ok_or(NOT_FOUND)?;
        put(out, handle(it.index, slot as usize + 1))
    };
    nvmlDeviceGetDeviceHandleFromMigDeviceHandle(out: *mut nvmlDevice_t) => |it| put(out, handle(it.index, 0));
    nvmlDeviceIsMigDeviceHandle(out: *mut c_uint) => |it| put(out, it.slice.is_some().into());
    nvmlDeviceGetEccMode(current: *mut c_uint, pending: *mut c_uint) => |it| {
        it.whole(it.gpu.ecc_errors)?;
        put(current, 1).and(put(pending, 1))
    };
    nvmlDeviceGetTotalEccErrors(_kind: c_uint, _since: c_uint, out: *mut c_ulonglong) => |it| {
        put(out, it.whole(it.gpu.ecc_errors)?)
    };
    nvmlDeviceGetRetiredPagesPendingStatus(out: *mut c_uint) => |it| put(out, it.whole(it.gpu.pages_pending)?.into());
    nvmlDeviceGetRemappedRows(
        corrected: *mut c_uint, uncorrected: *mut c_uint, pending: *mut c_uint, failed: *mut c_uint
    ) => |it| {
        let rows = it.whole(it.gpu.remapped_rows)?;
        [corrected, uncorrected, pending, failed].into_iter().zip(rows).try_for_each(|(out, it)| put(out, it))
    };
    nvmlDeviceGetTopologyCommonAncestor(other: nvmlDevice_t, out: *mut c_uint) => |it| {
        let other = Device::from_handle(it.state, other)?;
        put(out, *it.gpu.levels.get(other.index).ok_or(UNSUPPORTED)?)
    };
    nvmlDeviceGetNvLinkState(link: c_uint, out: *mut c_uint) => |it| put(out, nvlink(it, link)?.is_some().into());
    nvmlDeviceGetNvLinkRemotePciInfo_v2(link: c_uint, out: *mut nvmlPciInfo_t) => |it| {
        put(out, pci(nvlink(it, link)?.ok_or(INVALID)?)?)
    };
    nvmlDeviceGetSupportedEventTypes(out: *mut c_ulonglong) => |_| put(out, XID);
    nvmlDeviceRegisterEvents(_kinds: c_ulonglong, set: nvmlEventSet_t) => |it| {
        let mut sets = sets();
        let set = sets.get_mut((set as usize).wrapping_sub(1)).and_then(Option::as_mut).ok_or(INVALID)?;
        set.insert(it.gpu.uuid.clone(), it.gpu.xids.len());
        Ok(())
    };
}

#[unsafe(no_mangle)]
pub extern "C" fn nvmlErrorString(_code: nvmlReturn_t) -> *const c_char {
    c"simulated error".as_ptr()
}

fn start(state: &State) -> NvmlResult {
    state.start();
    Ok(())
}

fn find(
    state: &State,
    out: *mut nvmlDevice_t,
    matches: impl Fn(usize, &Gpu) -> bool,
) -> NvmlResult {
    let mut all = state.gpus.iter().enumerate();
    let (index, gpu) = all.find(|(index, gpu)| matches(*index, gpu)).ok_or(NOT_FOUND)?;
    if gpu.lost { Err(LOST) } else { put(out, handle(index, 0)) }
}

/// Answers one entry of `nvmlDeviceGetFieldValues`. An unsupported field fails by itself, not the whole call.
fn fill_field(device: &Device<'_>, out: *mut nvmlFieldValue_t) -> NvmlResult {
    let mut field = get(out)?;
    let value =
        device.gpu.recovery_action.filter(|_| field.fieldId == NVML_FI_DEV_GET_GPU_RECOVERY_ACTION);
    field.nvmlReturn = if value.is_some() { nvmlReturn_enum_NVML_SUCCESS } else { UNSUPPORTED };
    field.valueType = nvmlValueType_enum_NVML_VALUE_TYPE_UNSIGNED_INT;
    field.value.uiVal = value.unwrap_or(0);
    put(out, field)
}

/// Returns a device's total, reserved and used VRAM in bytes.
fn memory(device: &Device<'_>) -> Result<(u64, u64, u64), nvmlReturn_t> {
    device.state.take_turn([0; 2]);
    device.state.delay(device.state.delays.reading_ms);
    match device.slice {
        Some(slice) => Ok((slice.memory, 0, 0)),
        None => {
            let total = device.gpu.memory.ok_or(UNSUPPORTED)?;
            Ok((total, device.gpu.reserved, device.state.used(device.index)))
        }
    }
}

/// Writes a process list using the configured entry size, which may differ from the size that the caller expects.
fn list(
    device: &Device<'_>,
    is_listed: fn(&Process) -> bool,
    count: *mut c_uint,
    out: *mut c_void,
) -> NvmlResult {
    let all = device.state.processes(device.index);
    let all: Vec<Process> =
        all.into_iter().filter(|it| is_listed(it) && device.slice.is_none()).collect();
    let capacity = get(count)? as usize;
    put(count, all.len() as c_uint)?;
    if capacity < all.len() {
        return Err(TOO_SHORT);
    }
    let size = device.state.process_entry;
    for (slot, process) in all.iter().enumerate() {
        let mut entry = [0; 32];
        entry[..4].copy_from_slice(&process.pid.to_ne_bytes());
        entry[8..16].copy_from_slice(&process.memory.unwrap_or(u64::MAX).to_ne_bytes());
        // Mark the GPU instance and compute instance ids as unset.
        entry[16..24].fill(0xff);
        let target = out.cast::<u8>().wrapping_add(slot * size);
        // SAFETY: the caller's buffer holds `count` entries. Tests check that the caller allows for every entry size.
        unsafe { target.copy_from_nonoverlapping(entry.as_ptr(), size.min(entry.len())) };
    }
    Ok(())
}

fn nvlink<'a>(device: &Device<'a>, link: c_uint) -> Result<Option<&'a str>, nvmlReturn_t> {
    let links = &device.gpu.nvlinks;
    if links.is_empty() {
        return Err(UNSUPPORTED);
    }
    links.get(link as usize).map(Option::as_deref).ok_or(INVALID)
}

fn pci(bus: &str) -> Result<nvmlPciInfo_t, nvmlReturn_t> {
    let mut numbers = bus.split([':', '.']).map(|part| c_uint::from_str_radix(part, 16));
    let mut next = || numbers.next().and_then(Result::ok).ok_or(INVALID);
    let (domain, bus, device) = (next()?, next()?, next()?);
    let mut info = nvmlPciInfo_t {
        busIdLegacy: [0; 16],
        domain,
        bus,
        device,
        pciDeviceId: 0x20B0_10DE,
        pciSubSystemId: 0x144E_10DE,
        busId: [0; 32],
    };
    put_text(info.busIdLegacy.as_mut_ptr(), 16, &format!("{domain:04X}:{bus:02X}:{device:02X}.0"))?;
    put_text(info.busId.as_mut_ptr(), 32, &format!("{domain:08X}:{bus:02X}:{device:02X}.0"))?;
    Ok(info)
}

/// The number of XID errors that an event set has delivered, by GPU UUID.
type EventSet = BTreeMap<String, usize>;

fn sets() -> std::sync::MutexGuard<'static, Vec<Option<EventSet>>> {
    static SETS: Mutex<Vec<Option<EventSet>>> = Mutex::new(Vec::new());
    SETS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Delivers the next undelivered XID error, or blocks until the timeout if there is none.
fn wait(set: nvmlEventSet_t, out: *mut nvmlEventData_t, timeout: Duration) -> NvmlResult {
    let end = Instant::now() + timeout;
    loop {
        let state = State::read();
        let mut sets = sets();
        let delivered =
            sets.get_mut((set as usize).wrapping_sub(1)).and_then(Option::as_mut).ok_or(INVALID)?;
        for (index, gpu) in state.gpus.iter().enumerate() {
            let Some(delivered) = delivered.get_mut(&gpu.uuid) else { continue };
            let Some(xid) = gpu.xids.get(*delivered) else { continue };
            *delivered += 1;
            let event = nvmlEventData_t {
                device: handle(index, 0),
                eventType: XID,
                eventData: *xid,
                gpuInstanceId: c_uint::MAX,
                computeInstanceId: c_uint::MAX,
            };
            return put(out, event);
        }
        drop(sets);
        if Instant::now() >= end {
            return Err(TIMEOUT);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn put<T>(out: *mut T, value: T) -> NvmlResult {
    if out.is_null() {
        return Err(INVALID);
    }
    // SAFETY: `nvml.h` requires callers to pass valid output pointers.
    unsafe { out.write(value) };
    Ok(())
}

fn get<T: Copy>(from: *const T) -> Result<T, nvmlReturn_t> {
    // SAFETY: `nvml.h` requires callers to pass valid pointers.
    unsafe { from.as_ref() }.copied().ok_or(INVALID)
}

fn put_text(out: *mut c_char, size: c_uint, text: &str) -> NvmlResult {
    if text.len() >= size as usize {
        return Err(TOO_SHORT);
    }
    let bytes = text.bytes().chain([0]).enumerate();
    bytes.into_iter().try_for_each(|(slot, byte)| put(out.wrapping_add(slot), byte as c_char))
}

fn text(from: *const c_char) -> String {
    if from.is_null() {
        return String::new();
    }
    // SAFETY: `nvml.h` requires callers to pass valid, NUL-terminated strings.
    unsafe { CStr::from_ptr(from) }.to_string_lossy().into_owned()
}

/// The file that this library was loaded from.
fn own_path() -> Option<&'static CStr> {
    // SAFETY: `dladdr` initializes `info` on success, and the file name stays valid while the library is loaded.
    unsafe {
        let mut info: libc::Dl_info = mem::zeroed();
        let found = libc::dladdr(own_path as *const c_void, &mut info) != 0;
        (found && !info.dli_fname.is_null()).then(|| CStr::from_ptr(info.dli_fname))
    }
}
