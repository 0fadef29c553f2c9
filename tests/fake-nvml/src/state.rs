//! The simulated machine, described by `state.json` in the library's directory. Every call rereads the file, so renaming another
//! file over it changes what a running program sees.

use std::{
    collections::BTreeMap,
    ffi::{CStr, OsStr},
    fs::{self, File},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use nvml_wrapper_sys::bindings::nvmlReturn_t;
use serde::Deserialize;

use crate::delays::Delays;

#[derive(Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct State {
    pub driver: String,
    /// The driver's CUDA version, such as 12040 for 12.4.
    pub cuda: i32,
    /// Simulates a driver older than R510, which lacks the newer functions.
    pub old_driver: bool,
    /// Size in bytes of a process list entry: 16, 24 or 32, depending on the driver version.
    pub process_entry: usize,
    /// Injected faults, by the name of an NVML or CUDA function.
    pub faults: BTreeMap<String, Fault>,
    pub delays: Delays,
    pub gpus: Vec<Gpu>,
}

/// A delay or error injected into an NVML function.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Fault {
    /// Indices of the affected GPUs. By default, every call is affected.
    gpus: Option<Vec<usize>>,
    /// Milliseconds for which the function blocks before it continues, unless the fault is removed first.
    hang_ms: u64,
    /// Error code returned after the delay. With 0, the function runs normally.
    code: nvmlReturn_t,
}

/// A simulated GPU. A `null` field means that the GPU does not support the query.
#[derive(Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Gpu {
    pub uuid: String,
    pub name: String,
    pub bus: String,
    /// The minor device number: the N of `/dev/nvidiaN`. Defaults to the index.
    pub minor: Option<u32>,
    /// Set if the GPU's memory is a NUMA node.
    pub numa_node: Option<u32>,
    /// The recovery action that the driver requests: 0 for none, 1 for a reset, 2 for a reboot.
    pub recovery_action: Option<u32>,
    pub capability: [i32; 2],
    /// An `nvmlComputeMode_t`.
    pub compute_mode: Option<u32>,
    /// The `state` and `status` of `nvmlGpuFabricInfo_t`.
    pub fabric: Option<(u8, nvmlReturn_t)>,
    /// VRAM in bytes; `null` where the GPU shares the machine's memory.
    pub memory: Option<u64>,
    /// VRAM reserved by the driver, in bytes.
    pub reserved: u64,
    /// VRAM that is in use but belongs to no live process, in bytes.
    pub leaked: u64,
    pub processes: Vec<Process>,
    pub utilization: Option<u32>,
    pub temperature: Option<u32>,
    pub power_mw: Option<u32>,
    /// Whether the GPU has fallen off the bus.
    pub lost: bool,
    pub xids: Vec<u64>,
    pub ecc_errors: Option<u64>,
    pub pages_pending: Option<bool>,
    /// Remapped memory rows: corrected, uncorrected, pending and failed.
    pub remapped_rows: Option<[u32; 4]>,
    /// The slices of a GPU in MIG mode. `null` entries are unused slots.
    pub mig: Option<Vec<Option<Slice>>>,
    /// NVML topology level to each other GPU, by index: from 10 (same PCIe switch) to 50 (another socket).
    pub levels: Vec<u32>,
    /// PCI address of the GPU or switch at the other end of each NVLink, or `null` if the link is down.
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
    /// VRAM used in bytes, or `null` if the driver cannot report it.
    pub memory: Option<u64>,
    /// Lists the process even if its pid does not exist.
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
            cuda: 12_040,
            old_driver: false,
            process_entry: 24,
            faults: BTreeMap::new(),
            delays: Delays::default(),
            gpus: Vec::new(),
        }
    }
}

/// The default GPU is a healthy, idle A100.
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
            compute_mode: Some(0),
            fabric: None,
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
    /// Reads `state.json`. Aborts if the file is invalid, so that a typo cannot silently change what a test checks.
    pub fn read() -> State {
        let path = library_dir().join("state.json");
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

    /// Applies the fault configured for `function`: a library-wide fault if `gpu` is `None`, otherwise a fault of that GPU.
    pub fn inject_fault(&self, function: &str, gpu: Option<usize>) -> Result<(), nvmlReturn_t> {
        let Some(fault) = self.faults.get(function) else { return Ok(()) };
        let applies = match (&fault.gpus, gpu) {
            (None, None) => true,
            (Some(gpus), Some(gpu)) => gpus.contains(&gpu),
            (None, Some(_)) | (Some(_), None) => false,
        };
        if !applies {
            return Ok(());
        }
        let end = Instant::now() + Duration::from_millis(fault.hang_ms);
        while Instant::now() < end && State::read().faults.contains_key(function) {
            thread::sleep(
                end.saturating_duration_since(Instant::now()).min(Duration::from_millis(100)),
            );
        }
        if fault.code == 0 { Ok(()) } else { Err(fault.code) }
    }

    /// Starts the driver, unless another process has it open, and keeps it open.
    pub fn start(&self) {
        if self.delays.start_ms != [0; 2] {
            let open = lock_file("open");
            if open.try_lock().is_ok() {
                let _ = open.unlock();
                self.delay(self.delays.start_ms);
            }
            let _ = open.lock_shared();
            std::mem::forget(open);
        }
    }

    /// Waits until no context is being created, and then blocks others for a time within `bounds`.
    pub fn take_turn(&self, bounds: [u64; 2]) {
        if self.delays.context_ms != [0; 2] {
            let turn = lock_file("turn");
            let _ = turn.lock();
            self.delay(bounds);
        }
    }

    pub fn delay(&self, bounds: [u64; 2]) {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        thread::sleep(self.delays.draw(bounds, CALLS.fetch_add(1, Relaxed)));
    }

    /// Returns the processes on a GPU: those in `state.json`, and live processes that wrote `GPU BYTES` to `procs/PID`.
    pub fn processes(&self, gpu: usize) -> Vec<Process> {
        self.all_processes(gpu).into_iter().filter(|it| it.ghost || is_alive(it.pid)).collect()
    }

    fn all_processes(&self, gpu: usize) -> Vec<Process> {
        let files = fs::read_dir(library_dir().join("procs")).into_iter().flatten().flatten();
        let registered = files.filter_map(|file| {
            let pid = file.file_name().to_str()?.parse().ok()?;
            let text = fs::read_to_string(file.path()).ok()?;
            let (target, memory) = text.trim().split_once(' ')?;
            let is_here = target == self.gpus[gpu].uuid || target.parse() == Ok(gpu);
            let memory = Some(memory.parse().ok()?);
            is_here.then_some(Process { pid, memory, ghost: false, graphics: false, mps: false })
        });
        self.gpus[gpu].processes.iter().cloned().chain(registered).collect()
    }

    /// Whether the VRAM of an ended process is still in use. The time counts from the first call that misses the process.
    fn is_freeing(&self, pid: u32) -> bool {
        let delay = self.delays.draw(self.delays.free_ms, pid.into());
        let age = || {
            lock_file(&format!("ended-{pid}"))
                .metadata()?
                .modified()
                .map(|it| it.elapsed().unwrap_or_default())
        };
        !delay.is_zero() && age().is_ok_and(|it| it < delay)
    }

    pub fn used(&self, gpu: usize) -> u64 {
        let mut processes = self.all_processes(gpu);
        processes.retain(|it| it.ghost || is_alive(it.pid) || self.is_freeing(it.pid));
        let memory = processes.iter().filter_map(|process| process.memory);
        memory.fold(self.gpus[gpu].leaked, u64::saturating_add)
    }
}

/// Opens a file that all users of this driver share.
fn lock_file(name: &str) -> File {
    let path = library_dir().join("procs").join(name);
    File::create_new(&path)
        .or_else(|_| File::open(&path))
        .expect("the directory `procs` is writable")
}

/// Whether the process is alive. A zombie is not, because it has already released its VRAM.
fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    state.is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// Returns the library's directory. Each copy of the library simulates a separate machine.
pub fn library_dir() -> &'static Path {
    static HOME: OnceLock<PathBuf> = OnceLock::new();
    HOME.get_or_init(|| {
        let library =
            crate::own_path().map(|path: &CStr| Path::new(OsStr::from_bytes(path.to_bytes())));
        library.and_then(Path::parent).unwrap_or(Path::new(".")).to_owned()
    })
}
