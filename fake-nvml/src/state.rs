//! What the machine is made up to be: `state.json` beside the library. It is read anew by each call, so whoever replaces it
//! (by renaming another file over it) changes what a running program sees.

use std::{
    collections::BTreeMap,
    ffi::{CStr, OsStr},
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::OnceLock,
    thread,
    time::Duration,
};

use nvml_wrapper_sys::bindings::nvmlReturn_t;
use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct State {
    pub driver: String,
    /// It answers as those before R510 did, which lack what came with it.
    pub old_driver: bool,
    /// Bytes from one process to the next in a list: 16, 24 or 32, by the driver's version.
    pub process_entry: usize,
    /// By the name of a function.
    pub faults: BTreeMap<String, Fault>,
    pub gpus: Vec<Gpu>,
}

/// What a function does instead of its work.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Fault {
    /// Only for these, by index.
    gpus: Option<Vec<usize>>,
    /// First it hangs for so long.
    hang_ms: u64,
    /// Then it returns this; 0 lets it do its work.
    code: nvmlReturn_t,
}

/// `null` is what this GPU does not support.
#[derive(Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Gpu {
    pub uuid: String,
    pub name: String,
    pub bus: String,
    /// The N of `/dev/nvidiaN`. Defaults to the index.
    pub minor: Option<u32>,
    /// Set if the GPU's memory is a NUMA node.
    pub numa_node: Option<u32>,
    /// 0 for none, 1 for a reset, 2 for a reboot.
    pub recovery_action: Option<u32>,
    pub capability: [i32; 2],
    /// VRAM in bytes; `null` where the GPU shares the machine's memory.
    pub memory: Option<u64>,
    /// What the driver keeps to itself.
    pub reserved: u64,
    /// Used, and by no process that lives.
    pub leaked: u64,
    pub processes: Vec<Process>,
    pub utilization: Option<u32>,
    pub temperature: Option<u32>,
    pub power_mw: Option<u32>,
    /// Fallen off the bus.
    pub lost: bool,
    pub xids: Vec<u64>,
    pub ecc_errors: Option<u64>,
    pub pages_pending: Option<bool>,
    /// Corrected, uncorrected, pending, failed.
    pub remapped_rows: Option<[u32; 4]>,
    /// The slices of a GPU that is in MIG mode. Some places may be empty.
    pub mig: Option<Vec<Option<Slice>>>,
    /// How far each GPU is, by index, in NVML's numbers: 10 (one PCIe switch) to 50 (another socket).
    pub levels: Vec<u32>,
    /// What is at the other end of each NVLink: the bus of a GPU, or of a switch. `null` is a link that is down.
    pub nvlinks: Vec<Option<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Slice {
    pub uuid: String,
    pub name: String,
    pub memory: u64,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Process {
    pub pid: u32,
    /// `null` where the driver can not tell.
    pub memory: Option<u64>,
    /// It is listed although no such process lives.
    #[serde(default)]
    pub ghost: bool,
    #[serde(default)]
    pub graphics: bool,
    /// The process appears only in the list of MPS clients.
    #[serde(default)]
    pub mps: bool,
}

impl Process {
    pub fn is_compute(&self) -> bool {
        !self.graphics && !self.mps
    }
}

impl Default for State {
    fn default() -> Self {
        State {
            driver: String::from("550.54.15"),
            old_driver: false,
            process_entry: 24,
            faults: BTreeMap::new(),
            gpus: Vec::new(),
        }
    }
}

/// A healthy A100 that does nothing.
impl Default for Gpu {
    fn default() -> Self {
        Gpu {
            uuid: String::new(),
            name: String::from("NVIDIA A100-SXM4-40GB"),
            bus: String::new(),
            minor: None,
            numa_node: None,
            recovery_action: None,
            capability: [8, 0],
            memory: Some(40 << 30),
            reserved: 600 << 20,
            leaked: 0,
            processes: Vec::new(),
            utilization: Some(0),
            temperature: Some(30),
            power_mw: Some(50_000),
            lost: false,
            xids: Vec::new(),
            ecc_errors: Some(0),
            pages_pending: None,
            remapped_rows: Some([0; 4]),
            mig: None,
            levels: Vec::new(),
            nvlinks: Vec::new(),
        }
    }
}

impl State {
    /// Whoever makes a mistake in the file shall not test something else than he thinks: the program ends.
    pub fn read() -> State {
        let path = home().join("state.json");
        let text = fs::read_to_string(&path).map_err(|error| error.to_string());
        let state = text.and_then(|text| {
            serde_json::from_str::<State>(&text).map_err(|error| error.to_string())
        });
        let mut state = state.unwrap_or_else(|error| {
            eprintln!("fake-nvml: {}: {error}", path.display());
            std::process::abort()
        });
        for (index, gpu) in state.gpus.iter_mut().enumerate() {
            if gpu.bus.is_empty() {
                gpu.bus = format!("0000:{:02x}:00.0", index + 1);
            }
        }
        state
    }

    /// Carries out the fault of a function: of any GPU for `None`, otherwise of this one.
    pub fn fail(&self, function: &str, gpu: Option<usize>) -> Result<(), nvmlReturn_t> {
        let Some(fault) = self.faults.get(function) else { return Ok(()) };
        let is_meant = match (&fault.gpus, gpu) {
            (None, None) => true,
            (Some(gpus), Some(gpu)) => gpus.contains(&gpu),
            (None, Some(_)) | (Some(_), None) => false,
        };
        if !is_meant {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(fault.hang_ms));
        if fault.code == 0 { Ok(()) } else { Err(fault.code) }
    }

    /// Who has VRAM of a GPU: those of the state, and whoever wrote `GPU BYTES` into `procs/PID`, as long as it lives.
    pub fn processes(&self, gpu: usize) -> Vec<Process> {
        let files = fs::read_dir(home().join("procs")).into_iter().flatten().flatten();
        let registered = files.filter_map(|file| {
            let pid = file.file_name().to_str()?.parse().ok()?;
            let text = fs::read_to_string(file.path()).ok()?;
            let (place, memory) = text.trim().split_once(' ')?;
            let is_here = place == self.gpus[gpu].uuid || place.parse() == Ok(gpu);
            let memory = Some(memory.parse().ok()?);
            is_here.then_some(Process { pid, memory, ghost: false, graphics: false, mps: false })
        });
        let all = self.gpus[gpu].processes.iter().cloned().chain(registered);
        all.filter(|process| process.ghost || lives(process.pid)).collect()
    }

    pub fn used(&self, gpu: usize) -> u64 {
        let processes = self.processes(gpu);
        let memory = processes.iter().filter_map(|process| process.memory);
        memory.fold(self.gpus[gpu].leaked, u64::saturating_add)
    }
}

/// A zombie has given its VRAM back already.
fn lives(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    state.is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// Where this library lies: each copy of it is a machine of its own.
fn home() -> &'static Path {
    static HOME: OnceLock<PathBuf> = OnceLock::new();
    HOME.get_or_init(|| {
        let place =
            crate::own_path().map(|path: &CStr| Path::new(OsStr::from_bytes(path.to_bytes())));
        place.and_then(Path::parent).unwrap_or(Path::new(".")).to_owned()
    })
}
