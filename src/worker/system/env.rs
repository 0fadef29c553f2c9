//! Defines which environment variables a job inherits from the worker, and which of a job's variables must not reach the Docker
//! client.

/// The environment variable that marks a job started by `drigs shell`. Such a job's command runs on a terminal once the user
/// connects.
pub const INTERACTIVE: &str = "DRIGS_INTERACTIVE";
/// The environment variable that tells a job that runs a network service which port to listen on.
pub const SERVICE_PORT: &str = "DRIGS_SERVICE_PORT";
/// The environment variable that tells a service the path `/USER/NAME` under which the gateways serve it.
pub(crate) const SERVICE_PREFIX: &str = "DRIGS_SERVICE_PREFIX";
/// The environment variable that names the job's owner.
pub const JOB_USER: &str = "DRIGS_JOB_USER";
/// The worker's variable that names the user whose login is saved in the worker's account. Other users' jobs do not use that login.
pub const LOGIN_OWNER: &str = "DRIGS_LOGIN_OWNER";
/// The variable with the random value that marks an attempt's processes.
pub const NONCE: &str = "DRIGS_ATTEMPT_NONCE";
pub const TMPDIR: &str = "TMPDIR";
/// The start of a `TMPDIR`'s name. The path is short, because programs create sockets below it, whose paths have at most 107 bytes.
pub(crate) const TMPDIR_PREFIX: &str = "drigs-tmp-";
/// The only directory in which a `TMPDIR` can be a link to another disk.
pub(crate) const TMPDIR_LINKS: &str = "/tmp";
/// The search path of a job that has no `PATH`.
pub const SHELL_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// The agent's environment variables that jobs inherit, in addition to `LC_*`. The allowlist keeps out secrets, loader settings
/// (`LD_PRELOAD`, `PYTHONHOME`) and the variables of an outer scheduler (`CUDA_*`, `NCCL_*`, `SLURM_*`, `RANK`, …).
const INHERITED: [&str; 11] =
    ["PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "TZ", "TERM", "TMPDIR", LIBRARY_PATH, MPS];
/// The variable that lists where shared libraries are found. Jobs inherit it from the worker, because hosted notebook machines
/// need it to find the GPU driver.
pub const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";
/// Proxy variables, which jobs inherit from the agent in lower or upper case.
const PROXIES: [&str; 5] = ["http_proxy", "https_proxy", "ftp_proxy", "all_proxy", "no_proxy"];
/// The environment variable through which jobs find an NVIDIA Multi-Process Service (MPS) daemon that the administrator started.
pub const MPS: &str = "CUDA_MPS_PIPE_DIRECTORY";
/// The socket of an MPS daemon that was started without [`MPS`].
pub(crate) const DEFAULT_MPS_SOCKET: &str = "/tmp/nvidia-mps/control";
/// Prefixes of environment variables that affect the Docker client or its dynamic loader. The client runs with the worker's
/// privileges, so a job must not be able to set these variables for it.
const CLIENT_VARIABLES: [&str; 28] = [
    "BUILDKIT_",
    "BUILDX_",
    "DOCKER_",
    "GCONV_PATH",
    "GETCONF_DIR",
    "GLIBC_",
    "GOCOVERDIR",
    "GODEBUG",
    "GOGC",
    "GOMAXPROCS",
    "GOMEMLIMIT",
    "GOTRACEBACK",
    "HOME",
    "HOSTALIASES",
    "LD_",
    "LOCALDOMAIN",
    "LOCPATH",
    "MALLOC_",
    "NIS_PATH",
    "NLSPATH",
    "OTEL_",
    "PATH",
    "RESOLV_",
    "RES_OPTIONS",
    "SSH_",
    "SSL_CERT_",
    "TMPDIR",
    "XDG_",
];
/// Prefixes of environment variables that refer to software on the submitter's machine, and so are not copied into containers.
const HOST_SOFTWARE: [&str; 7] =
    ["BASH_", "CONDA_", "CUDA_HOME", "CUDA_PATH", "PYTHONHOME", "PYTHONPATH", "VIRTUAL_ENV"];
pub const CONTAINER_HOME: &str = drigs_client::spec::container_home::TEMPORARY;
/// The cache directory in a container. It is outside `HOME`, which is temporary, so that downloaded models go to the user's cache on
/// the worker.
pub const CONTAINER_CACHE: &str = "/tmp/.cache";

/// Whether a variable of a shell on the host is also valid in a container.
pub fn is_portable(name: &str) -> bool {
    !is_inherited(name)
        && !affects_client(name)
        && !HOST_SOFTWARE.iter().any(|it| name.starts_with(it))
}

/// Whether jobs inherit the variable `name` from the agent by default.
pub fn is_inherited(name: &str) -> bool {
    INHERITED.contains(&name) || name.starts_with("LC_")
}

pub fn is_proxy(name: &str) -> bool {
    PROXIES.iter().any(|proxy| proxy.eq_ignore_ascii_case(name))
}

pub fn affects_client(name: &str) -> bool {
    CLIENT_VARIABLES.iter().any(|prefix| name.starts_with(prefix))
        || name.to_ascii_uppercase().ends_with("_PROXY")
}

pub fn env_var((name, value): (&str, String)) -> (String, String) {
    (name.to_owned(), value)
}

/// Joins GPU UUIDs with commas, for `CUDA_VISIBLE_DEVICES`. Unlike indices, UUIDs name the same GPUs inside and outside the job's
/// container or cgroup.
pub fn uuid_list(gpus: &[drigs_core::model::GpuUuid]) -> String {
    comma_separated(gpus)
}

pub fn comma_separated(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}
