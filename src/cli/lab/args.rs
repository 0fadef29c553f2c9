//! Command-line arguments of `drigs lab`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};

/// Flags of `drigs lab`.
#[derive(Args, Clone, Debug)]
pub struct LabArgs {
    #[command(subcommand)]
    pub action: Option<LabAction>,
    /// Directory for the test cluster's data and logs [default: a temporary directory, removed on exit]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Number of controllers
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub controllers: usize,
    /// Number of workers
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub workers: usize,
    /// CPU cores per worker
    #[arg(long, default_value_t = 4, value_name = "N")]
    pub cpus: u32,
    /// GPUs per worker
    #[arg(long, default_value = "simulated:2xT4")]
    pub gpus: String,
    /// Access the simulated GPUs through a mock NVML library, to test the driver code path
    #[arg(long, value_name = "LIBRARY", num_args = 0..=1, require_equals = true)]
    pub fake_nvml: Option<Option<PathBuf>>,
    /// Time without a heartbeat after which a worker is unreachable
    #[arg(long, default_value = "20s", value_name = "TIME")]
    pub lease: String,
    /// Run in the background; stop with `drigs lab stop --dir DIR`
    #[arg(long, requires = "dir")]
    pub detach: bool,
    /// Run a failover demo: kill the leader under load and verify that no job is lost or runs twice
    #[arg(long, conflicts_with = "detach")]
    pub demo: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub enum LabAction {
    /// Stop a test cluster that was started with --detach, and all its jobs
    Stop {
        /// Directory of the test cluster, as given to `drigs lab --dir`
        #[arg(long)]
        dir: PathBuf,
    },
    /// Restart the test cluster's controllers and workers that have exited
    Start {
        /// Process names, such as controller-1 [default: all that have exited]
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        /// Directory of the test cluster, as given to `drigs lab --dir`
        #[arg(long)]
        dir: PathBuf,
    },
    /// Show the test cluster's processes, leader and workers
    Status {
        /// Directory of the test cluster, as given to `drigs lab --dir`
        #[arg(long)]
        dir: PathBuf,
    },
}

impl LabArgs {
    /// Returns the value of the workers' `--gpus` flag.
    pub(super) fn worker_gpus(&self) -> anyhow::Result<String> {
        let Some(library) = &self.fake_nvml else { return Ok(self.gpus.clone()) };
        let spec = self.gpus.strip_prefix("simulated:");
        let spec = spec.context(
            "--fake-nvml needs simulated GPUs; pass, for example, --gpus simulated:2xT4",
        )?;
        let library = library.as_ref().map(|path| format!("@{}", path.display()));
        Ok(format!("fake-nvml:{spec}{}", library.unwrap_or_default()))
    }
}
