//! The worker's flags, checked.

use std::{
    collections::BTreeMap,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use clap::{ArgAction, Args, Subcommand, builder::BoolishValueParser};

use crate::model::{Bytes, MilliCpus, Millis, Timestamp, WorkerName, topology::Topology};
use crate::rpc::{
    secret::Secret,
    tls::{self, Tls},
    ways::Ways,
};
use crate::telemetry::LogFormat;
use crate::worker::{
    account::RunAs,
    attempt_dir::{Hooks, Retention},
    clock,
    driver::gpu_env::GpuIds,
    gpu::{Inventory, guard},
    machine,
};

/// Flags of `drigs-worker`.
#[derive(Args, Clone, Debug)]
pub struct WorkerArgs {
    #[command(subcommand)]
    pub action: Option<WorkerAction>,
    /// Controllers to join, any or all of them: host:7070,host:7070
    #[arg(long, env = "DRIGS_JOIN", value_name = "LIST")]
    pub join: Option<String>,
    /// Where attempts and their output are kept. Belongs to one worker for ever
    #[arg(long, env = "DRIGS_DATA_DIR", default_value = "drigs-data/worker")]
    pub data_dir: PathBuf,
    /// What people call this machine [default: its host name]
    #[arg(long, env = "DRIGS_NAME")]
    pub name: Option<String>,
    /// The IP address by which other workers reach this one, for jobs that span several [default: that from which it reaches
    /// the controllers]
    #[arg(long, env = "DRIGS_ADDRESS", value_name = "IP")]
    pub address: Option<IpAddr>,
    #[command(flatten)]
    pub secret: Secret,
    /// The certificate of the authority that vouches for the controllers, whose connections are encrypted
    #[arg(long, env = "DRIGS_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// CPU cores to offer [default: those of the machine]
    #[arg(long, env = "DRIGS_CPUS")]
    pub cpus: Option<u32>,
    /// Memory to offer, such as 60G [default: that of the machine]
    #[arg(long, env = "DRIGS_MEMORY")]
    pub memory: Option<String>,
    /// GPUs to offer: auto (what the NVIDIA driver has), none, or simulated:SPEC such as simulated:2xT4 or
    /// simulated:8xA100-80GB
    #[arg(long, env = "DRIGS_GPUS", default_value = "auto")]
    pub gpus: String,
    /// How CUDA_VISIBLE_DEVICES identifies a job's GPUs
    #[arg(long, env = "DRIGS_GPU_IDS", value_enum, default_value_t)]
    pub gpu_ids: GpuIds,
    /// What happens to a job that exceeds its VRAM share or uses a GPU that it was not given
    #[arg(long, env = "DRIGS_VRAM_GUARD", value_enum, default_value_t)]
    pub vram_guard: guard::Mode,
    /// A label that jobs can ask for; may be repeated, or hold several: zone=a,disk=nvme
    #[arg(long = "label", env = "DRIGS_LABEL", value_name = "KEY=VALUE", value_delimiter = ',')]
    pub labels: Vec<String>,
    /// How its GPUs are connected: a file with what `nvidia-smi topo -m` prints
    #[arg(long, env = "DRIGS_TOPOLOGY", value_name = "FILE")]
    pub topology: Option<PathBuf>,
    /// It goes away so long from now: nothing that may last longer is sent here
    #[arg(long, env = "DRIGS_LIFETIME", value_name = "TIME")]
    pub lifetime: Option<String>,
    /// How long the machine is still there once SIGUSR1, or --notice-file, announces its end: what runs here is given back
    /// in that time. The same before the end of --lifetime
    #[arg(long, env = "DRIGS_NOTICE", value_name = "TIME", default_value = "2m")]
    pub notice: String,
    /// A file that appears when the machine is to end soon. It may say in how long: 30s
    #[arg(long, env = "DRIGS_NOTICE_FILE", value_name = "FILE")]
    pub notice_file: Option<PathBuf>,
    /// This machine comes and goes: its jobs run elsewhere two minutes after it fell silent
    #[arg(long, env = "DRIGS_EPHEMERAL", value_parser = BoolishValueParser::new())]
    pub ephemeral: bool,
    /// How much of each attempt's output is kept
    #[arg(long, env = "DRIGS_LOG_LIMIT", default_value = "64M")]
    pub log_limit: String,
    /// How long the output of jobs that are over is kept here, at most
    #[arg(long, env = "DRIGS_KEEP_OUTPUT", value_name = "TIME", default_value = "7d")]
    pub keep_output: String,
    /// How much of it is kept, all together, the newest first
    #[arg(long, env = "DRIGS_KEEP_OUTPUT_SIZE", value_name = "SIZE", default_value = "10G")]
    pub keep_output_size: String,
    /// Whether jobs are held to the memory and CPUs that they asked for, as far as this machine's control groups allow it
    #[arg(long, env = "DRIGS_LIMITS", default_value_t = true, action = ArgAction::Set, value_name = "BOOL",
          value_parser = BoolishValueParser::new())]
    pub limits: bool,
    /// Whom jobs run as: same-name (the user of this machine who is called as whoever submitted the job), agent (the worker's
    /// own user), or a user's name [default: same-name where root starts the worker, or else agent]
    #[arg(long, env = "DRIGS_RUN_AS", value_name = "USER")]
    pub run_as: Option<String>,
    /// A program that is run as the worker's user before each job, which only starts if it succeeds
    #[arg(long, env = "DRIGS_PROLOG", value_name = "FILE")]
    pub prolog: Option<PathBuf>,
    /// The same after each job, whatever became of it
    #[arg(long, env = "DRIGS_EPILOG", value_name = "FILE")]
    pub epilog: Option<PathBuf>,
    /// How long prolog and epilog may take
    #[arg(long, env = "DRIGS_HOOK_TIMEOUT", value_name = "TIME", default_value = "1m")]
    pub hook_timeout: String,
    /// How log lines look
    #[arg(long, env = "DRIGS_LOG_FORMAT", value_enum, default_value_t)]
    pub log_format: LogFormat,
}

/// What can be done on a worker's machine.
#[derive(Subcommand, Clone, Debug)]
pub enum WorkerAction {
    /// End everything that still runs from this data directory, on which no worker runs
    StopAll {
        #[arg(long, env = "DRIGS_DATA_DIR", default_value = "drigs-data/worker")]
        data_dir: PathBuf,
    },
    /// End what is left of jobs that are over, and name strangers that have VRAM. The worker may run meanwhile
    Sweep {
        #[arg(long, env = "DRIGS_DATA_DIR", default_value = "drigs-data/worker")]
        data_dir: PathBuf,
        /// Only say what there is
        #[arg(long)]
        dry_run: bool,
    },
}

/// What a worker needs to know before it starts.
#[derive(Clone, Debug)]
pub struct Config {
    pub join: Vec<String>,
    pub data_dir: PathBuf,
    pub name: WorkerName,
    pub address: Option<IpAddr>,
    pub token: Option<String>,
    pub ways: Ways,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub gpus: Inventory,
    pub gpu_ids: GpuIds,
    pub vram_guard: guard::Mode,
    pub labels: BTreeMap<String, String>,
    pub topology: Option<Topology>,
    pub leaves_at: Option<Timestamp>,
    pub notice: Millis,
    pub notice_file: Option<PathBuf>,
    pub ephemeral: bool,
    pub log_limit: Bytes,
    pub retention: Retention,
    pub limits: bool,
    pub run_as: RunAs,
    pub hooks: Hooks,
}

const LEAST_MEMORY: Bytes = Bytes::from_mib(1);
const LEAST_OUTPUT: Bytes = Bytes::from_mib(1);
/// The longest name of a worker, and of a label's key or value.
const LONGEST_NAME: usize = 128;

impl WorkerArgs {
    /// # Errors
    /// Says which flag is wrong and what would be right.
    pub fn check(self) -> anyhow::Result<Config> {
        let (token, encrypted) = (self.secret.read()?, self.tls_ca.is_some());
        let name = self.name.clone().unwrap_or_else(machine::host_name);
        check_name("--name", &name)?;
        let memory = match &self.memory {
            Some(text) => Bytes::parse(text, Bytes::from_mib(1)).context("--memory")?,
            None => machine::memory()?,
        };
        ensure!(memory >= LEAST_MEMORY, "--memory {memory} is too little: at least {LEAST_MEMORY}");
        let log_limit = Bytes::parse(&self.log_limit, Bytes::from_mib(1)).context("--log-limit")?;
        ensure!(
            log_limit >= LEAST_OUTPUT,
            "--log-limit {log_limit} is too little: at least {LEAST_OUTPUT}"
        );
        let age =
            Millis::parse(&self.keep_output, Millis::from_hours(24)).context("--keep-output")?;
        let kept = Bytes::parse(&self.keep_output_size, Bytes::from_mib(1));
        let kept = kept.context("--keep-output-size")?;
        let cpus = self.cpus.map_or_else(machine::cpus, u64::from);
        ensure!((1..=100_000).contains(&cpus), "--cpus {cpus} is out of range: 1 to 100000");
        Ok(Config {
            token,
            ways: self.tls_ca.map(Tls::towards).transpose()?.into(),
            name: WorkerName::new(name),
            address: self.address,
            cpus: MilliCpus::from_cores(cpus),
            memory,
            gpus: self.gpus.parse::<Inventory>().context("--gpus")?,
            gpu_ids: self.gpu_ids,
            vram_guard: self.vram_guard,
            labels: self
                .labels
                .iter()
                .map(|text| parse_label(text))
                .collect::<anyhow::Result<_>>()?,
            topology: self.topology.as_deref().map(read_topology).transpose()?,
            leaves_at: self.lifetime.as_deref().map(end_of_life).transpose()?,
            notice: Millis::parse(&self.notice, Millis::from_secs(1)).context("--notice")?,
            notice_file: self.notice_file,
            ephemeral: self.ephemeral,
            log_limit,
            retention: Retention { age: age.to_duration(), bytes: kept.0, ..Retention::default() },
            limits: self.limits,
            run_as: RunAs::parse(self.run_as.as_deref()).context("--run-as")?,
            hooks: Hooks {
                prolog: self.prolog.map(program).transpose().context("--prolog")?,
                epilog: self.epilog.map(program).transpose().context("--epilog")?,
                patience: Millis::parse(&self.hook_timeout, Millis::from_secs(1))
                    .context("--hook-timeout")?,
            },
            data_dir: self.data_dir,
            join: parse_join(self.join.as_deref(), encrypted)?,
        })
    }
}

/// A program by its whole path: it is run from elsewhere.
fn program(path: PathBuf) -> anyhow::Result<String> {
    let found = path.canonicalize().with_context(|| path.display().to_string())?;
    ensure!(found.is_file(), "{} is no file", found.display());
    found.into_os_string().into_string().map_err(|path| anyhow!("{path:?} is not UTF-8"))
}

fn read_topology(path: &Path) -> anyhow::Result<Topology> {
    let text = fs::read_to_string(path)
        .with_context(|| format!("--topology: cannot read {}", path.display()))?;
    Topology::from_nvidia_smi(&text).with_context(|| format!("--topology {}", path.display()))
}

fn end_of_life(text: &str) -> anyhow::Result<Timestamp> {
    let length = Millis::parse(text, Millis::from_secs(60)).context("--lifetime")?;
    Ok(clock::wall_clock() + length)
}

fn parse_join(text: Option<&str>, encrypted: bool) -> anyhow::Result<Vec<String>> {
    let text = text.context(
        "a worker joins controllers: --join HOST:PORT,HOST:PORT or DRIGS_JOIN names them \
         (`drigs workers` lists workers, `drigs worker drain|resume|forget NAME` looks after one)",
    )?;
    let names = text.split(',').map(str::trim).filter(|it| !it.is_empty());
    let names = names.map(|name| tls::address(name, encrypted));
    let names: Vec<String> = names.collect::<anyhow::Result<_>>()?;
    ensure!(!names.is_empty(), "--join names no controller: write HOST:PORT,HOST:PORT");
    Ok(names)
}

fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) =
        text.split_once('=').with_context(|| format!("--label {text} is not KEY=VALUE"))?;
    check_name("--label", key)?;
    ensure!(
        value.len() <= LONGEST_NAME,
        "--label {key}: its value is longer than {LONGEST_NAME} bytes"
    );
    Ok((key.to_owned(), value.to_owned()))
}

fn check_name(flag: &str, name: &str) -> anyhow::Result<()> {
    let fits = (1..=LONGEST_NAME).contains(&name.len());
    let plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    ensure!(
        fits && plain,
        "{flag} {name:?} is not a name: 1 to {LONGEST_NAME} letters, digits, '-', '_' or '.'"
    );
    Ok(())
}
