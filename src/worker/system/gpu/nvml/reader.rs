//! Reads GPU data from NVML into plain structs. Any call in this file may block forever.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

use nvml_wrapper::{
    Device, EventSet, Nvml,
    bitmasks::event::EventTypes,
    enum_wrappers::device::{self, EccCounter, MemoryError, TemperatureSensor, TopologyLevel},
    enums::{device::SampleValue, event::XidError},
    error::NvmlError,
    structs::device::FieldId,
    sys_exports::field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION,
};
use serde::{Deserialize, Serialize};

use super::{
    raw::{self, Holder},
    xid,
};
use crate::system::cgroup::NVIDIA_MAJOR;
use crate::system::gpu::snapshot::{ComputeMode, Modes};
use crate::system::machine;
use drigs_core::model::{ComputeCapability, CudaVersion, Gpu, topology::Link};

/// The NVML library, which stays loaded until the process exits. Errors are messages for users.
pub struct Reader {
    nvml: &'static Nvml,
    /// The directory of the device nodes: `/dev`, or the directory of a mock library.
    device_dir: PathBuf,
    /// NVML's subscriptions to XID (driver error) events, by GPU UUID. Each GPU has its own event set, because a GPU that falls off
    /// the bus breaks any set that contains it.
    events: BTreeMap<String, EventSet<'static>>,
}

/// The reason why the NVIDIA driver cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unavailable {
    /// The driver's library is not installed.
    Absent(String),
    Broken(String),
}

/// A physical GPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Card {
    pub uuid: String,
    /// PCI address, such as `0000:07:00.0`. Empty if the GPU has none, as on a Jetson.
    pub bus: String,
    /// The minor device number: the N of `/dev/nvidiaN`, if that device node exists.
    pub minor: Option<u8>,
    pub capability: Option<ComputeCapability>,
    /// The devices that can be allocated to jobs: the whole GPU, or its MIG instances if MIG is enabled.
    pub parts: Vec<Part>,
    /// GPU utilization in percent.
    pub utilization: Option<u32>,
    /// Temperature in °C.
    pub temperature: Option<u32>,
    /// Power draw in milliwatts.
    pub power: Option<u32>,
    /// Number of uncorrected ECC errors since the driver was loaded.
    pub ecc_errors: Option<u64>,
    /// The XID codes (NVIDIA driver errors) reported for this GPU since the previous poll.
    pub xids: Vec<u64>,
    /// Whether the driver says when this card needs a reset. Older drivers do not.
    pub reports_recovery_action: bool,
    /// The fault for which this GPU must be taken out of service, if any.
    pub fault: Option<String>,
    #[serde(default)]
    pub modes: Modes,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub uuid: String,
    pub model: String,
    /// VRAM in bytes.
    pub total: u64,
    pub used: u64,
    /// Free VRAM, excluding the driver's reservation.
    pub free: u64,
    /// VRAM that the driver keeps for itself: `total` minus `used` minus `free`.
    pub reserved: u64,
    /// The processes that use VRAM, or `None` if the driver's list is unreliable.
    pub holders: Option<Vec<Holder>>,
}

/// A card's PCIe and NVLink connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Links {
    /// The kind of PCIe connection to each other card, keyed by that card's PCI address. Values are the names of [`Link`]
    /// variants.
    pub pcie: BTreeMap<String, String>,
    /// The PCI address of the card or switch at the other end of each active NVLink.
    pub nvlinks: Vec<String>,
}

/// A GPU's total, used and free VRAM, in bytes.
struct Memory {
    total: u64,
    used: u64,
    free: u64,
    /// Whether the used VRAM includes the memory that the driver reserves for itself.
    has_reserved: bool,
}

/// Old drivers report their own reserved VRAM as used. Up to this many bytes that belong to no process are assumed to be that
/// reservation.
const MAX_RESERVED: u64 = 1 << 30;
/// Describes the errors after which a call only has to be repeated.
pub const BUSY: &str = "the NVIDIA driver is busy";
/// `NVML_ERROR_NOT_READY`
const NOT_READY: u32 = 27;
const MAX_NVLINKS: u32 = 18;
const MAX_XIDS: usize = 16;

impl Reader {
    /// Loads and initializes `library`, or the system's NVML if `None`.
    pub fn open(library: Option<&Path>) -> Result<Reader, Unavailable> {
        let mut builder = Nvml::builder();
        if let Some(library) = library {
            builder.lib_path(OsStr::new(library));
        }
        let nvml = builder.init().map_err(|error| match &error {
            NvmlError::LibloadingError(missing) => Unavailable::Absent(missing.to_string()),
            _ => Unavailable::Broken(describe(&error)),
        })?;
        let device_dir = library.and_then(Path::parent).unwrap_or(Path::new("/dev")).to_owned();
        Ok(Reader { nvml: Box::leak(Box::new(nvml)), device_dir, events: BTreeMap::new() })
    }

    pub fn cuda_version(&self) -> Result<CudaVersion, String> {
        // NVML writes 12.4 as 12040.
        let number =
            self.nvml.sys_cuda_driver_version().map_err(|it| describe(&it))?.unsigned_abs();
        Ok(CudaVersion { major: number / 1000, minor: number % 1000 / 10 })
    }

    /// Returns the number of physical GPUs that the driver lists, which may include GPUs that have fallen off the bus.
    pub fn count(&self) -> Result<u32, String> {
        self.nvml.device_count().map_err(|error| describe(&error))
    }

    /// Reads the inventory, usage and health of one card.
    pub fn card(&mut self, index: u32) -> Result<Card, String> {
        let device = self.nvml.device_by_index(index).map_err(|error| describe(&error))?;
        let card = self.read(&device).map_err(|error| describe(&error))?;
        Ok(Card { xids: self.xids(&device, &card.uuid), ..card })
    }

    /// Reads one card's links to other devices.
    pub fn links(&self, index: u32) -> Result<Links, String> {
        let device = self.nvml.device_by_index(index).map_err(|error| describe(&error))?;
        let mut links = Links::default();
        for other in (0..self.count()?).filter(|other| *other != index) {
            // Skip errors: the link may still be read from the other card.
            let Ok(other) = self.nvml.device_by_index(other) else { continue };
            let Ok(bus) = bus(&other) else { continue };
            if let Ok(level) = device.topology_common_ancestor(other) {
                links.pcie.insert(bus, link(level).to_string());
            }
        }
        for number in 0..MAX_NVLINKS {
            let link = device.link_wrapper_for(number);
            match link.is_active() {
                Ok(true) => links
                    .nvlinks
                    .extend(link.remote_pci_info().map(|it| kernel_address(&it.bus_id))),
                Ok(false) => {}
                Err(_) => break,
            }
        }
        Ok(links)
    }

    fn read(&self, device: &Device<'_>) -> Result<Card, NvmlError> {
        let capability = device.cuda_compute_capability().ok().map(|it| ComputeCapability {
            major: it.major.unsigned_abs(),
            minor: it.minor.unsigned_abs(),
        });
        let ecc = device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile);
        let action = recovery_action(device);
        Ok(Card {
            uuid: device.uuid()?,
            bus: match bus(device) {
                Err(NvmlError::NotSupported) => String::new(),
                bus => bus?,
            },
            minor: self.minor(device),
            capability,
            parts: self.parts(device)?,
            utilization: optional(device.utilization_rates())?.map(|it| it.gpu),
            temperature: optional(device.temperature(TemperatureSensor::Gpu))?,
            power: optional(device.power_usage())?,
            ecc_errors: ecc.ok(),
            xids: Vec::new(),
            modes: Modes {
                compute: device.compute_mode().ok().map(compute_mode),
                lacks_fabric: raw::lacks_fabric(self.nvml, device),
            },
            reports_recovery_action: action.is_some(),
            fault: self
                .memory_fault(device)
                .or(action.and_then(xid::recovery_reason))
                .map(str::to_owned),
        })
    }

    fn minor(&self, device: &Device<'_>) -> Option<u8> {
        let minor = u8::try_from(device.minor_number().ok()?).ok()?;
        let node = fs::metadata(self.device_dir.join(format!("nvidia{minor}"))).ok()?;
        let expected = rustix::fs::makedev(NVIDIA_MAJOR.into(), minor.into());
        (node.file_type().is_char_device() && node.rdev() == expected).then_some(minor)
    }

    fn parts(&self, device: &Device<'_>) -> Result<Vec<Part>, NvmlError> {
        if !device.mig_mode().is_ok_and(|mode| mode.current != 0) {
            return Ok(vec![self.part(device)?]);
        }
        let slots = 0..device.mig_device_count()?;
        // Some MIG slots may be unused.
        let slices = slots.filter_map(|slot| device.mig_device_by_index(slot).ok());
        slices.map(|slice| self.part(&slice)).collect()
    }

    fn part(&self, device: &Device<'_>) -> Result<Part, NvmlError> {
        let (uuid, model) = (device.uuid()?, device.name()?);
        let memory = match self.memory(device) {
            Err(NvmlError::NotSupported) if Gpu::is_unified_model(&model) => None,
            memory => Some(memory?),
        };
        let total = match &memory {
            Some(memory) => memory.total,
            None => machine::memory().map_err(|_| NvmlError::Unknown)?.0,
        };
        let holders = raw::holders(self.nvml, device, total);
        let held: u64 = holders.iter().flatten().filter_map(|holder| holder.memory).sum();
        let used = match &memory {
            Some(Memory { used, has_reserved: true, .. }) => {
                held.max(used.saturating_sub(MAX_RESERVED))
            }
            Some(Memory { used, has_reserved: false, .. }) => *used,
            None => held,
        };
        let used = used.min(total);
        let free = memory.map_or(total - used, |memory| memory.free);
        let reserved = (total - used).saturating_sub(free);
        // The kernel manages the memory of a GPU that is a NUMA node (GH200, GB200). Pages that no process holds are cache.
        let is_numa_node = device.numa_node_id().is_ok_and(|node| node != u32::MAX);
        let is_attributed =
            holders.as_ref().is_some_and(|all| all.iter().all(|it| it.memory.is_some()));
        let cached = if is_numa_node && is_attributed { used.saturating_sub(held) } else { 0 };
        let (used, free) = (used - cached, free.saturating_add(cached));
        Ok(Part { uuid, model, total, used, free, reserved, holders })
    }

    fn memory(&self, device: &Device<'_>) -> Result<Memory, NvmlError> {
        match device.memory_info() {
            Ok(it) => {
                Ok(Memory { total: it.total, used: it.used, free: it.free, has_reserved: false })
            }
            Err(error) if is_missing(&error) => {
                let (total, used) = raw::old_memory(self.nvml, device)?;
                let free = total.saturating_sub(used);
                Ok(Memory { total, used, free, has_reserved: true })
            }
            Err(error) => Err(error),
        }
    }

    fn memory_fault(&self, device: &Device<'_>) -> Option<&'static str> {
        let rows = raw::remapped_rows(self.nvml, device).unwrap_or_default();
        let pages = device.are_pages_pending_retired().unwrap_or(false);
        match () {
            () if rows.failed => Some("memory row remapping failed; replace the GPU"),
            () if rows.pending => Some("memory row remapping is pending; reset the GPU"),
            () if pages => Some("memory page retirement is pending; reset the GPU"),
            () => None,
        }
    }

    /// Returns a card's XID errors since the previous call. The first call only subscribes to them.
    fn xids(&mut self, device: &Device<'static>, uuid: &str) -> Vec<u64> {
        let Some(set) = self.events.get(uuid) else {
            // If subscribing fails, the next poll retries, which is cheap.
            let set = self.nvml.create_event_set().ok();
            let set = set
                .and_then(|set| device.register_events(EventTypes::CRITICAL_XID_ERROR, set).ok());
            self.events.extend(set.map(|set| (uuid.to_owned(), set)));
            return Vec::new();
        };
        let events = std::iter::from_fn(|| set.wait(0).ok()).take(MAX_XIDS);
        let code = |xid| match xid {
            XidError::Value(code) => code,
            XidError::Unknown => 999,
        };
        events.filter_map(|event| event.event_data.map(code)).collect()
    }
}

/// Returns the driver's advice for recovering the card, such as a reset or a reboot, as an `nvmlDeviceGpuRecoveryAction_t` code.
/// Returns `None` if the driver does not report it.
fn recovery_action(device: &Device<'_>) -> Option<u64> {
    let mut samples =
        device.field_values_for(&[FieldId(NVML_FI_DEV_GET_GPU_RECOVERY_ACTION)]).ok()?;
    match samples.pop()?.ok()?.value.ok()? {
        SampleValue::U32(action) => Some(action.into()),
        SampleValue::U64(action) => Some(action),
        SampleValue::I64(action) => action.try_into().ok(),
        SampleValue::F64(_) => None,
    }
}

/// Converts the result of an NVML query to an `Option`, treating an error as a value that is unavailable on this GPU. Passes the
/// error on only if the GPU has fallen off the PCIe bus or needs a reset.
fn optional<T>(result: Result<T, NvmlError>) -> Result<Option<T>, NvmlError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error @ (NvmlError::GpuLost | NvmlError::ResetRequired)) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Whether an NVML error means that the driver is too old to provide the function that was called.
fn is_missing(error: &NvmlError) -> bool {
    const WRONG_VERSION: u32 = 25;
    matches!(
        error,
        NvmlError::FailedToLoadSymbol(_)
            | NvmlError::FunctionNotFound
            | NvmlError::NotSupported
            | NvmlError::UnexpectedVariant(WRONG_VERSION)
    )
}

fn bus(device: &Device<'_>) -> Result<String, NvmlError> {
    device.pci_info().map(|info| kernel_address(&info.bus_id))
}

/// Converts NVML's PCI address (uppercase, eight-digit domain) to the kernel's format.
fn kernel_address(bus: &str) -> String {
    let bus = bus.to_lowercase();
    let (domain, rest) = bus.split_once(':').unwrap_or(("0", &bus));
    format!("{:0>4}:{rest}", domain.trim_start_matches('0'))
}

fn compute_mode(mode: device::ComputeMode) -> ComputeMode {
    match mode {
        device::ComputeMode::Default => ComputeMode::Shared,
        device::ComputeMode::ExclusiveThread | device::ComputeMode::ExclusiveProcess => {
            ComputeMode::Exclusive
        }
        device::ComputeMode::Prohibited => ComputeMode::Prohibited,
    }
}

fn link(level: TopologyLevel) -> Link {
    match level {
        TopologyLevel::Internal | TopologyLevel::Single => Link::Pix,
        TopologyLevel::Multiple => Link::Pxb,
        TopologyLevel::HostBridge => Link::Phb,
        TopologyLevel::Node => Link::Node,
        TopologyLevel::System => Link::Sys,
    }
}

/// Describes an NVML error for users, with the remedy if one is known.
fn describe(error: &NvmlError) -> String {
    let text = match error {
        NvmlError::GpuLost => "the GPU has fallen off the bus",
        NvmlError::ResetRequired => "the GPU needs a reset",
        NvmlError::Timeout | NvmlError::UnexpectedVariant(NOT_READY) => BUSY,
        NvmlError::NoPermission => "no permission to access the GPU",
        NvmlError::DriverNotLoaded => "the NVIDIA driver is not loaded",
        NvmlError::LibRmVersionMismatch => {
            "the NVIDIA driver was upgraded, but the old version is still loaded; reboot the machine"
        }
        error => return format!("NVIDIA driver error: {error}"),
    };
    text.to_owned()
}
