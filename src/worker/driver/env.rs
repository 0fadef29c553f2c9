//! Defines which environment variables a job inherits from the agent, and which of a job's variables must not reach the Docker
//! client.

/// The variable that marks a job of `drigs shell`, whose command runs on a terminal once the client has connected.
pub const INTERACTIVE: &str = "DRIGS_INTERACTIVE";
/// The variable that tells a service's job on which port to listen.
pub const SERVICE_PORT: &str = "DRIGS_SERVICE_PORT";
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
/// The variable that locates an NVIDIA Multi-Process Service started by the administrator.
const MPS: &str = "CUDA_MPS_PIPE_DIRECTORY";
/// Prefixes of environment variables that affect the Docker client or its dynamic loader. The client has the agent's privileges,
/// so a job must not set these variables for it.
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
