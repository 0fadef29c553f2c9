//! Tests in a new process whether CUDA starts, and interprets the answer.

use std::{
    env,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use nvml_wrapper::{Nvml, error::NvmlError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
    time::{sleep, timeout},
};

use super::library::{CUDA, Cuda, Error, NVML, absence};
use crate::system::account::{Account, switch_user};
use crate::system::env::MPS;
use crate::system::gpu::device_groups;
use crate::system::gpu::snapshot::{ComputeMode, Modes};
use crate::system::sys;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Probe {
    /// The path of a mock driver.
    pub library: Option<PathBuf>,
    /// The account to switch to.
    pub account: Option<String>,
    /// Whether an earlier probe has loaded CUDA's library.
    pub had_library: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Depth {
    /// Only checks that the driver's libraries exist and match the kernel module, which is safe beside a running job.
    Versions,
    /// Initializes CUDA, without a context on any GPU.
    Driver,
    /// Creates a context on the GPU with this entry of `CUDA_VISIBLE_DEVICES`.
    Context(String),
}

pub type Answer = Result<(), Error>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Usable,
    /// The answer proves nothing, so the GPU stays in service.
    Unknown(String),
    Unusable {
        cause: String,
        remedy: &'static str,
    },
}

/// The process of a probe, which is killed when this is dropped.
struct Running(Depth, Option<Child>);

static KILLED: Mutex<Vec<(Depth, Child)>> = Mutex::new(Vec::new());

const ARGUMENT: &str = "__cuda-probe";
/// Initializing eight GPUs at once can take more than ten seconds.
const TIMEOUT: Duration = Duration::from_secs(30);
const REPEAT_AFTER: Duration = Duration::from_millis(250);
const NVML_INIT: &str = "nvmlInit";
const NVML_VERSION_MISMATCH: u32 = 18;
const RESET: &str = "run `drigs worker maintain` and `nvidia-smi -r`, or reboot";
const RELOAD_UVM: &str = "end the programs that use CUDA, and run `sudo rmmod nvidia_uvm; sudo modprobe nvidia_uvm`, or reboot";
const START_FABRIC: &str =
    "run `sudo systemctl start nvidia-fabricmanager`, whose version must equal the driver's";

impl Probe {
    /// An error of `cuInit` must occur in three processes. The second keeps the worker's rights: as root, CUDA loads a missing kernel
    /// module and creates its device nodes.
    pub async fn run(&self, depth: &Depth) -> Answer {
        let first = self.run_once(depth).await;
        if !is_init_error(&first) || concerns_all_gpus(&first) {
            return first;
        }
        sleep(REPEAT_AFTER).await;
        let privileged = Probe { account: None, ..self.clone() }.run_once(depth).await;
        sleep(REPEAT_AFTER).await;
        confirmed(self.run_once(depth).await, &privileged)
    }

    async fn run_once(&self, depth: &Depth) -> Answer {
        let other = |text: String| Error::Other(text);
        let request = serde_json::to_string(&(self, depth)).map_err(|it| other(it.to_string()))?;
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("drigs-cuda")
            .args([ARGUMENT, &request])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        command.env_clear().envs(env::vars_os().filter(|(name, _)| name == "LD_LIBRARY_PATH"));
        // MPS serves one account at a time, so a client of it could wait, and make jobs wait.
        command.env("CUDA_DEVICE_ORDER", "PCI_BUS_ID").env(MPS, "/nonexistent");
        if let Depth::Context(gpu) = depth {
            command.env("CUDA_VISIBLE_DEVICES", gpu);
        }
        let silent = || other(format!("no answer within {TIMEOUT:?}"));
        if Running::is_stuck(depth) {
            return Err(silent());
        }
        let cannot = |error| other(format!("cannot run a process: {error}"));
        let mut running = Running(depth.clone(), Some(command.spawn().map_err(cannot)?));
        let output = timeout(TIMEOUT, running.output()).await.map_err(|_| silent())?;
        let (output, status) = output.map_err(cannot)?;
        let last_line = output.trim_ascii().rsplit(|it| *it == b'\n').next().unwrap_or_default();
        serde_json::from_slice(last_line)
            .map_err(|_| other(format!("the test ended with {status}")))?
    }

    fn answer(&self, depth: &Depth) -> Answer {
        let library = self.library.as_deref();
        // A worker that never found CUDA may have jobs that do. It did find NVML, with its own rights, or it would have no GPUs.
        let had_library = self.had_library || absence(library.unwrap_or(Path::new(NVML))).is_some();
        self.switch_user()
            .map_err(|error| Error::Other(format!("cannot use a job's account: {error}")))?;
        if had_library && let Some(cause) = absence(library.unwrap_or(Path::new(CUDA))) {
            return Err(Error::Removed(cause));
        }
        match depth {
            Depth::Versions => {
                let mut builder = Nvml::builder();
                library.inspect(|it| _ = builder.lib_path(it.as_os_str()));
                match builder.init() {
                    Err(NvmlError::LibRmVersionMismatch) => {
                        Err(Error::Code { function: NVML_INIT.into(), code: NVML_VERSION_MISMATCH })
                    }
                    Ok(_) | Err(_) => Ok(()),
                }
            }
            Depth::Driver => Cuda::open(library).map(drop),
            Depth::Context(_) => Cuda::open(library)?.create_context().map(drop),
        }
    }

    fn switch_user(&self) -> io::Result<()> {
        let Some(name) = &self.account else { return Ok(()) };
        let mut account = Account::find(name)?
            .ok_or_else(|| io::Error::other(format!("there is no user `{name}`")))?;
        device_groups::add(&mut account, self.library.as_deref());
        switch_user(Some(&account))
    }
}

impl Running {
    /// Whether a killed probe of this kind has not exited. No second one starts then, so that they do not pile up.
    fn is_stuck(depth: &Depth) -> bool {
        let mut killed = KILLED.lock();
        killed.retain_mut(|(_, child)| matches!(child.try_wait(), Ok(None)));
        killed.iter().any(|(other, _)| other == depth)
    }

    async fn output(&mut self) -> io::Result<(Vec<u8>, ExitStatus)> {
        let (child, mut output) = (self.1.as_mut().expect("only `drop` takes it"), Vec::new());
        child.stdout.as_mut().expect("stdout is piped").read_to_end(&mut output).await?;
        Ok((output, child.wait().await?))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(mut child) = self.1.take().filter(|it| it.id().is_some()) {
            let _ = child.start_kill();
            KILLED.lock().push((self.0.clone(), child));
        }
    }
}

/// Runs the probe and exits, if this process was started as one.
pub fn run_if_asked() {
    let Some(mut arguments) = sys::helper_arguments(ARGUMENT) else { return };
    let request = arguments.next().unwrap_or_default();
    let Ok((probe, depth)) = serde_json::from_slice::<(Probe, Depth)>(request.as_encoded_bytes())
    else {
        sys::exit_now(2)
    };
    let answer =
        serde_json::to_string(&probe.answer(&depth)).expect("an answer serializes to JSON");
    sys::exit_now(writeln!(io::stdout(), "\n{answer}").is_err().into())
}

/// Whether the answer is an error of the driver's installation, and so applies to every GPU of the machine.
pub fn concerns_all_gpus(answer: &Answer) -> bool {
    matches!(answer, Err(Error::Code { code: 34 | 802 | 803, .. } | Error::Removed(_)))
}

/// Whether `cuInit` has failed, other than for lack of memory (2), another process's context (46) or a timeout (702, 909).
fn is_init_error(answer: &Answer) -> bool {
    matches!(answer, Err(Error::Code { function, code }) if function == "cuInit" && ![2, 46, 702, 909].contains(code))
}

/// Makes an undocumented error of `cuInit` prove nothing, unless the privileged process also had one.
fn confirmed(last: Answer, privileged: &Answer) -> Answer {
    let verdict = judge(&last, Modes::default());
    if is_init_error(privileged) || !matches!(verdict, Verdict::Unusable { remedy: RELOAD_UVM, .. })
    {
        return last;
    }
    last.map_err(|it| Error::Other(format!("{it}, but not in a process with the worker's rights")))
}

/// A GPU is unusable after an error of `cuInit`, or one that `cuda.h` or `nvml.h` describes as a state of the machine.
pub fn judge(answer: &Answer, modes: Modes) -> Verdict {
    if modes.compute == Some(ComputeMode::Prohibited) {
        return Verdict::Unusable {
            cause: "its compute mode is PROHIBITED".into(),
            remedy: "run `sudo nvidia-smi -c DEFAULT`",
        };
    }
    let Err(error) = answer else { return Verdict::Usable };
    let code = match error {
        Error::Code { function, .. } if function == NVML_INIT => Some(803),
        Error::Code { code, .. } => Some(*code),
        Error::Removed(_) => {
            return Verdict::Unusable {
                cause: format!("CUDA cannot start: the driver was removed ({error})"),
                remedy: "install the NVIDIA driver again",
            };
        }
        Error::Other(_) => None,
    };
    let (cause, remedy) = match (code, modes.compute) {
        (Some(34), _) => (
            "libcuda.so.1 is the toolkit's stub",
            "remove the `stubs` directory from the worker's library path",
        ),
        // Another process, such as the server of MPS, has the only context.
        (Some(46), Some(ComputeMode::Exclusive)) => return Verdict::Usable,
        (Some(46), Some(ComputeMode::Shared)) => ("the device is unavailable", RESET),
        (Some(100), _) => ("it finds no device", "check that jobs' accounts may open /dev/nvidia*"),
        (Some(102), _) => ("the virtual GPU has no licence", "check the service nvidia-gridd"),
        (Some(214), _) => ("uncorrectable ECC error", RESET),
        (Some(220), _) => ("uncorrectable NVLink error", RESET),
        (Some(802), _) => ("the system is not ready, as without Fabric Manager", START_FABRIC),
        (Some(803 | 804), _) => (
            "the driver's library and kernel module do not match, as after an upgrade",
            "reboot the machine, and remove any cuda-compat package if that does not help",
        ),
        _ if modes.lacks_fabric => ("the GPU has not joined its NVLink fabric", START_FABRIC),
        _ if is_init_error(answer) => {
            ("the driver fails in every new process, as after a suspend", RELOAD_UVM)
        }
        _ => return Verdict::Unknown(error.to_string()),
    };
    Verdict::Unusable { cause: format!("CUDA cannot start: {cause} ({error})"), remedy }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definite(compute: Option<ComputeMode>) -> Vec<u32> {
        let verdict = |code| {
            judge(
                &Err(Error::Code { function: "cuDevicePrimaryCtxRetain".into(), code }),
                Modes { compute, lacks_fabric: false },
            )
        };
        (1..2000).filter(|it| matches!(verdict(*it), Verdict::Unusable { .. })).collect()
    }

    /// Error 999 follows a suspend (pop-os/default-settings#64, JuliaGPU/CUDA.jl#605) or a missing module (pytorch/pytorch#49081).
    #[test]
    fn an_error_of_cu_init_counts_if_root_has_it_too() {
        let error = |code| Err(Error::Code { function: "cuInit".into(), code });
        let is_unusable = |code, root: &Answer| {
            matches!(
                judge(&confirmed(error(code), root), Modes::default()),
                Verdict::Unusable { .. }
            )
        };
        let spared = (1..2000).filter(|it| !is_unusable(*it, &error(*it)));
        assert_eq!(Vec::from_iter(spared), [2, 46, 702, 909]);
        for root in [Ok(()), error(2), Err(Error::Other("no answer".into()))] {
            let documented = (1..2000).filter(|it| is_unusable(*it, &root));
            assert_eq!(Vec::from_iter(documented), [34, 100, 102, 214, 220, 802, 803, 804]);
        }
    }

    /// Error 46 is normal under MPS (choderalab/openmmtools#768), and otherwise a fault (kubernetes-sigs/dra-driver-nvidia-gpu#982).
    #[test]
    fn only_documented_errors_of_a_context_make_a_gpu_unusable() {
        assert_eq!(
            definite(Some(ComputeMode::Shared)),
            [34, 46, 100, 102, 214, 220, 802, 803, 804]
        );
        for mode in [None, Some(ComputeMode::Exclusive)] {
            assert_eq!(definite(mode), [34, 100, 102, 214, 220, 802, 803, 804]);
        }
    }
}
