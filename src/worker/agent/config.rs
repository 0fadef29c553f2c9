//! The worker's command-line flags and their validation.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufRead as _, IsTerminal as _, Read as _},
    net::IpAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use clap::{ArgAction, Args, Subcommand, builder::BoolishValueParser};

use super::connection::{
    credential::{self, Credential},
    identity::Identity,
};
use super::driver::gpu_env::GpuIds;
use super::gpu::{Inventory, guard};
use crate::data::attempt_dir::{Hooks, Retention};
use crate::system::{account::RunAs, clock, machine};
use drigs_client::rpc::{
    account::current_user,
    connector::Connector,
    encryption::{self, Caller},
    join::{self, Audience, JoinString},
    proxy::Proxy,
    secret::Secret,
    tls::TlsSetting,
};
use drigs_client::telemetry::LogFormat;
use drigs_core::model::{
    Bytes, MilliCpus, Millis, Tenancy, Timestamp, UserName, WorkerName, check_user, tmp_disk,
    topology::Topology,
};

const DATA_DIR: &str = "drigs-data/worker";
const RESOURCES: &str = "Resources";
const JOBS: &str = "Running jobs";
const OUTPUT: &str = "Job output";
const SPOT: &str = "Spot and ephemeral machines";

/// Flags of `drigs-worker`.
#[derive(Args, Clone, Debug)]
pub struct WorkerArgs {
    #[command(subcommand)]
    pub action: Option<WorkerAction>,
    /// Join string from `drigs token create --role worker`, or controller addresses: host:7070,host:7070. `-` reads the value from
    /// standard input
    #[arg(long, env = "DRIGS_JOIN", hide_env_values = true, value_name = "LIST")]
    pub join: Option<String>,
    /// Directory for the worker's identity, job state and job output. Each worker needs its own
    #[arg(long, env = "DRIGS_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Worker name [default: the host name]
    #[arg(long, env = "DRIGS_NAME")]
    pub name: Option<String>,
    /// IP address that other workers use to reach this one in multi-node jobs [default: the source address of its connection to
    /// the controllers]
    #[arg(long, env = "DRIGS_ADDRESS", value_name = "IP")]
    pub address: Option<IpAddr>,
    #[command(flatten)]
    pub secret: Secret,
    #[command(flatten)]
    pub tls: TlsSetting,
    /// CA certificate that verifies the controllers [default: the CA of the join string, token or secret]
    #[arg(long, env = "DRIGS_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// HTTP proxy for connections to the controllers, such as `http://USER:PASSWORD@HOST:3128`
    #[arg(long, env = "DRIGS_PROXY", hide_env_values = true, value_name = "URL")]
    pub proxy: Option<String>,
    /// CPU cores available to jobs [default: all]
    #[arg(long, env = "DRIGS_CPUS", value_name = "N", help_heading = RESOURCES)]
    pub cpus: Option<u32>,
    /// Memory available to jobs, such as 60G [default: all but a reserve for the system]
    #[arg(long, env = "DRIGS_MEMORY", value_name = "SIZE", help_heading = RESOURCES)]
    pub memory: Option<String>,
    /// GPU source: auto (detect with the NVIDIA driver), none, simulated:SPEC (such as simulated:2xT4 or simulated:8xA100-80GB),
    /// or fake-nvml:SPEC (simulated GPUs behind a mock NVML library, for testing)
    #[arg(long, env = "DRIGS_GPUS", default_value = "auto", value_name = "SOURCE", help_heading = RESOURCES)]
    pub gpus: String,
    /// GPUs that get no jobs, such as a display card, by their index in `drigs gpus` or their UUID: 0,3
    #[arg(long, env = "DRIGS_WITHHOLD_GPUS", value_name = "LIST", value_delimiter = ',', value_parser = gpu_name, help_heading = RESOURCES)]
    pub withhold_gpus: Vec<String>,
    /// Test that CUDA starts on idle GPUs, and quarantine those on which it does not
    #[arg(long, env = "DRIGS_CUDA_CHECK", default_value_t = true, action = ArgAction::Set, value_name = "BOOL",
          value_parser = BoolishValueParser::new(), help_heading = RESOURCES)]
    pub cuda_check: bool,
    /// How CUDA_VISIBLE_DEVICES identifies a job's GPUs
    #[arg(long, env = "DRIGS_GPU_IDS", value_enum, default_value_t, value_name = "MODE", help_heading = RESOURCES)]
    pub gpu_ids: GpuIds,
    /// Action to take when a job exceeds its VRAM share or uses a GPU that is not allocated to it
    #[arg(long, env = "DRIGS_VRAM_GUARD", value_enum, default_value_t, value_name = "MODE", help_heading = JOBS)]
    pub vram_guard: guard::Mode,
    /// Worker label that jobs can select; repeatable or comma-separated: zone=a,disk=nvme
    #[arg(long = "label", env = "DRIGS_LABEL", value_name = "KEY=VALUE", value_delimiter = ',', help_heading = RESOURCES)]
    pub labels: Vec<String>,
    /// GPU topology: a file with the output of `nvidia-smi topo -m`
    #[arg(long, env = "DRIGS_TOPOLOGY", value_name = "FILE", help_heading = RESOURCES)]
    pub topology: Option<PathBuf>,
    /// Time until this machine terminates. Jobs that may run longer are not scheduled on it
    #[arg(long, env = "DRIGS_LIFETIME", value_name = "TIME", help_heading = SPOT)]
    pub lifetime: Option<String>,
    /// Time available to stop and requeue jobs after a termination notice (SIGUSR1 or --notice-file), or before --lifetime
    /// expires
    #[arg(long, env = "DRIGS_NOTICE", value_name = "TIME", default_value = "2m",
          visible_alias = "termination-grace", help_heading = SPOT)]
    pub notice: String,
    /// File whose creation signals that the machine is about to terminate. It may contain the time left, such as 30s
    #[arg(long, env = "DRIGS_NOTICE_FILE", value_name = "FILE", visible_alias = "termination-file", help_heading = SPOT)]
    pub notice_file: Option<PathBuf>,
    /// Mark the machine as temporary, like a spot instance: its jobs are requeued two minutes after it becomes unreachable
    #[arg(long, env = "DRIGS_EPHEMERAL", value_parser = BoolishValueParser::new(), help_heading = SPOT)]
    pub ephemeral: bool,
    /// Maximum output stored per attempt
    #[arg(long, env = "DRIGS_LOG_LIMIT", default_value = "64M", value_name = "SIZE", help_heading = OUTPUT)]
    pub log_limit: String,
    /// Maximum size of the cache of downloaded job files and inputs
    #[arg(long, env = "DRIGS_CACHE_SIZE", default_value = "10G", value_name = "SIZE", help_heading = OUTPUT)]
    pub cache_size: String,
    /// Size beyond which each of a user's caches, of downloads and of compilers, is emptied, once the user has no job that uses it
    #[arg(long, env = "DRIGS_USER_CACHE_SIZE", default_value = "50G", value_name = "SIZE", help_heading = OUTPUT)]
    pub user_cache_size: String,
    /// Total size of datasets beyond which the least recently used are evicted
    #[arg(long, env = "DRIGS_DATASET_CACHE_SIZE", default_value = "500G", value_name = "SIZE", help_heading = OUTPUT)]
    pub dataset_cache_size: String,
    /// Total size of Apptainer images beyond which the least recently used are evicted
    #[arg(long, env = "DRIGS_IMAGE_CACHE_SIZE", default_value = "100G", value_name = "SIZE", help_heading = OUTPUT)]
    pub image_cache_size: String,
    /// Size beyond which --checkpoint-sync leaves out a task's oldest checkpoints
    #[arg(long, env = "DRIGS_CHECKPOINT_BUDGET", default_value = "50G", value_name = "SIZE", help_heading = OUTPUT)]
    pub checkpoint_budget: String,
    /// Maximum time to keep the directories of finished jobs. `auto` is the cluster's retention period for those with output
    /// files, and 7d for the others
    #[arg(long, env = "DRIGS_KEEP_OUTPUT", value_name = "TIME", default_value = "auto", help_heading = OUTPUT)]
    pub keep_output: String,
    /// Maximum total size of finished jobs' directories, besides the output files that are kept; the newest stay
    #[arg(long, env = "DRIGS_KEEP_OUTPUT_SIZE", value_name = "SIZE", default_value = "10G", help_heading = OUTPUT)]
    pub keep_output_size: String,
    /// Enforce the memory and CPU requests of jobs with cgroups, where available
    #[arg(long, env = "DRIGS_LIMITS", default_value_t = true, action = ArgAction::Set, value_name = "BOOL",
          value_parser = BoolishValueParser::new(), visible_alias = "enforce-limits", help_heading = JOBS)]
    pub limits: bool,
    /// Account that jobs run as: same-name (the local user with the submitter's name), per-user (the same, but creates a private
    /// account for a user without a regular one), agent (the worker's own user, for everyone's jobs), or a user name
    /// [default: same-name if the worker runs as root; otherwise its own user, and it is personal]
    #[arg(long, env = "DRIGS_RUN_AS", value_name = "USER", help_heading = JOBS)]
    pub run_as: Option<String>,
    /// Take only the jobs of the user whom the join token or --owner names. It is the default without root, unless --run-as is given
    #[arg(long, env = "DRIGS_PERSONAL", value_parser = BoolishValueParser::new(), help_heading = JOBS)]
    pub personal: bool,
    /// Take only this user's jobs [default for a personal worker: the user of its join token; with the cluster secret, your account's name]
    #[arg(long, env = "DRIGS_OWNER", value_name = "USER", help_heading = JOBS)]
    pub owner: Option<String>,
    /// All jobs are one person's, as in `drigs lab`
    #[arg(long, env = "DRIGS_SINGLE_USER", value_parser = BoolishValueParser::new(), hide = true)]
    pub single_user: bool,
    /// Program to run as the worker's user before each job. The job starts only if the program succeeds
    #[arg(long, env = "DRIGS_PROLOG", value_name = "FILE", help_heading = JOBS)]
    pub prolog: Option<PathBuf>,
    /// Program to run as the worker's user after each job, regardless of the job's result
    #[arg(long, env = "DRIGS_EPILOG", value_name = "FILE", help_heading = JOBS)]
    pub epilog: Option<PathBuf>,
    /// Timeout for the prolog and for the epilog
    #[arg(long, env = "DRIGS_HOOK_TIMEOUT", value_name = "TIME", default_value = "1m", help_heading = JOBS)]
    pub hook_timeout: String,
    /// Log format
    #[arg(long, env = "DRIGS_LOG_FORMAT", value_enum, default_value_t, value_name = "FORMAT")]
    pub log_format: LogFormat,
}

/// Maintenance commands that run on a worker's machine.
#[derive(Subcommand, Clone, Debug)]
pub enum WorkerAction {
    /// Stop all jobs that run from a data directory. Stop the worker first
    StopAll {
        /// The worker's data directory
        #[arg(long, env = "DRIGS_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Kill leftover processes of finished jobs, and list GPU processes that DRIGS did not start. Safe while the worker runs
    #[command(visible_alias = "cleanup")]
    Sweep {
        /// The worker's data directory
        #[arg(long, env = "DRIGS_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
        data_dir: PathBuf,
        /// List the processes without killing them
        #[arg(long)]
        dry_run: bool,
    },
}

/// The validated worker configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub join: Vec<String>,
    pub data_dir: PathBuf,
    pub name: WorkerName,
    pub address: Option<IpAddr>,
    pub token: Option<String>,
    pub ways: Connector,
    pub uses_plain_text: bool,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    /// The part of `memory` that jobs do not get under [protection](drigs_core::model::Settings::protection). Zero with `--memory`.
    pub reserved_memory: Bytes,
    pub gpus: Inventory,
    pub withhold_gpus: Vec<String>,
    pub cuda_check: bool,
    pub gpu_ids: GpuIds,
    pub vram_guard: guard::Mode,
    pub labels: BTreeMap<String, String>,
    pub topology: Option<Topology>,
    pub leaves_at: Option<Timestamp>,
    pub notice: Millis,
    pub notice_file: Option<PathBuf>,
    pub ephemeral: bool,
    pub log_limit: Bytes,
    pub cache_size: Bytes,
    pub cache_limits: crate::data::cache::Limits,
    pub checkpoint_budget: Bytes,
    pub retention: Retention,
    /// How long output files are kept, unless that is the cluster's retention period.
    pub output_age: Option<Millis>,
    pub limits: bool,
    pub run_as: RunAs,
    pub tenancy: Tenancy,
    /// Whether all jobs are one person's, although the worker takes them under any name.
    pub single_user: bool,
    pub hooks: Hooks,
}

const MIN_MEMORY: Bytes = Bytes::from_mib(1);
const MIN_OUTPUT: Bytes = Bytes::from_mib(1);
/// Maximum length of a worker name, label key or label value, in bytes.
const MAX_NAME_BYTES: usize = 128;

fn gpu_name(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    let is_uuid = text.starts_with("GPU-") || text.starts_with("MIG-");
    let is_valid = is_uuid || text.trim_start_matches("gpu-").parse::<u32>().is_ok();
    is_valid.then(|| text.to_owned()).ok_or("expected an index or a UUID from `drigs gpus -o wide`")
}

impl WorkerArgs {
    /// Validates the flags. An error names the flag and its accepted values.
    pub fn check(self) -> anyhow::Result<Config> {
        let (addresses, token, fingerprints) = self.connection()?;
        JoinString::reject_as_token(token.as_deref())?;
        let credential = token.clone().or_else(|| Credential::saved(&self.data_dir).ok().flatten());
        let caller = Caller {
            setting: self.tls.is_on,
            ca_file: self.tls_ca.as_deref(),
            fingerprints: &fingerprints,
            token: credential.as_deref(),
            addresses: &addresses,
        };
        let has_joined = Identity::read(&self.data_dir).is_ok_and(|it| it.cluster_id.is_some());
        if has_joined && caller.is_encrypted_by_default() {
            encryption::ensure_not_plain(&self.data_dir)?;
        }
        let (tls, join) = (caller.tls()?, caller.hosts());
        let proxy = Proxy::parse(self.proxy.as_deref().unwrap_or_default())?;
        let name = self.name.clone().unwrap_or_else(machine::host_name);
        check_name("--name", &name)?;
        let size =
            |flag: &'static str, text: &str| Bytes::parse(text, Bytes::from_mib(1)).context(flag);
        let memory = match &self.memory {
            Some(text) => size("--memory", text)?,
            None => machine::memory()?,
        };
        ensure!(
            memory >= MIN_MEMORY,
            "--memory {memory} is too small; the minimum is {MIN_MEMORY}"
        );
        let log_limit = size("--log-limit", &self.log_limit)?;
        ensure!(
            log_limit >= MIN_OUTPUT,
            "--log-limit {log_limit} is too small; the minimum is {MIN_OUTPUT}"
        );
        let age = Some(&self.keep_output).filter(|it| *it != "auto");
        let age = age.map(|it| Millis::parse(it, Millis::from_hours(24)));
        let output_age = age.transpose().context("--keep-output")?;
        let age = output_age.map_or(Retention::default().age, Millis::to_duration);
        let kept = size("--keep-output-size", &self.keep_output_size)?;
        let cpus = self.cpus.map_or_else(machine::cpus, u64::from);
        ensure!((1..=100_000).contains(&cpus), "--cpus {cpus} is out of range: 1 to 100000");
        let labels = self.labels.iter().map(|text| parse_label(text));
        let mut labels: BTreeMap<String, String> = labels.collect::<anyhow::Result<_>>()?;
        if let Some(size) = machine::tmp_disk() {
            labels.entry(tmp_disk::LABEL.to_owned()).or_insert_with(|| tmp_disk::text(size));
        }
        Ok(Config {
            tenancy: self.tenancy(token.as_deref())?,
            token,
            uses_plain_text: tls.is_none(),
            ways: Connector::new(tls, proxy),
            name: WorkerName::new(name),
            address: self.address,
            cpus: MilliCpus::from_cores(cpus),
            memory,
            reserved_memory: if self.memory.is_some() {
                Bytes(0)
            } else {
                crate::system::cgroup::reserved_memory(memory)
            },
            gpus: self.gpus.parse::<Inventory>().context("--gpus")?,
            withhold_gpus: self.withhold_gpus,
            cuda_check: self.cuda_check,
            gpu_ids: self.gpu_ids,
            vram_guard: self.vram_guard,
            labels,
            topology: self.topology.as_deref().map(read_topology).transpose()?,
            leaves_at: self.lifetime.as_deref().map(parse_lifetime).transpose()?,
            notice: Millis::parse(&self.notice, Millis::from_secs(1)).context("--notice")?,
            notice_file: self.notice_file,
            ephemeral: self.ephemeral,
            log_limit,
            cache_size: size("--cache-size", &self.cache_size)?,
            cache_limits: crate::data::cache::Limits {
                each_user: size("--user-cache-size", &self.user_cache_size)?,
                all_datasets: size("--dataset-cache-size", &self.dataset_cache_size)?,
                all_images: size("--image-cache-size", &self.image_cache_size)?,
            },
            checkpoint_budget: size("--checkpoint-budget", &self.checkpoint_budget)?,
            retention: Retention { age, bytes: kept.0, ..Retention::default() },
            output_age,
            limits: self.limits,
            single_user: self.single_user,
            run_as: RunAs::parse(self.run_as.as_deref()).context("--run-as")?,
            hooks: Hooks {
                prolog: self.prolog.map(hook_path).transpose().context("--prolog")?,
                epilog: self.epilog.map(hook_path).transpose().context("--epilog")?,
                patience: Millis::parse(&self.hook_timeout, Millis::from_secs(1))
                    .context("--hook-timeout")?,
            },
            data_dir: self.data_dir,
            join: require_controllers(join, self.join.is_some())?,
        })
    }

    fn tenancy(&self, token: Option<&str>) -> anyhow::Result<Tenancy> {
        if let Some(owner) = &self.owner {
            check_user(owner).context("--owner")?;
            return Ok(Tenancy::Owned(UserName::new(owner.as_str())));
        }
        // Without root, all jobs share the worker's account.
        let lacks_root = !rustix::process::geteuid().is_root();
        Ok(if !(self.personal || lacks_root && self.run_as.is_none()) {
            Tenancy::Shared
        } else if credential::has_own_token(&self.data_dir, token) {
            Tenancy::Unclaimed
        } else {
            // A client with the same credentials submits its jobs under this name.
            Tenancy::Owned(current_user())
        })
    }

    /// Returns the controller addresses, token and CA fingerprints with which the worker connects.
    ///
    /// If `--join` is a join string from `drigs token create`, all three come from that string. `DRIGS_TOKEN` is then ignored,
    /// because it may hold a user's token. `--tls-ca` still takes precedence over the string's CA fingerprint, so that the CA can
    /// be replaced.
    fn connection(&self) -> anyhow::Result<(Vec<String>, Option<String>, Vec<String>)> {
        let given = match self.join.as_deref() {
            Some("-") => Some(read_stdin().context("--join: cannot read standard input")?),
            _ => self.join.clone(),
        };
        let Some(text) = given.as_deref().filter(|text| JoinString::resembles(text)) else {
            let names = given
                .iter()
                .flat_map(|it| it.split(','))
                .map(str::trim)
                .filter(|it| !it.is_empty());
            return Ok((names.map(String::from).collect(), self.secret.read()?, Vec::new()));
        };
        let join = JoinString::parse(text, Audience::Worker).context("--join")?;
        if let Some(warning) = join.loopback_warning() {
            tracing::warn!("{warning}");
        }
        Ok((join.controllers, Some(join.token), join.ca))
    }
}

/// Reads the value of `--join -`: one line from a terminal, or else all of standard input.
pub fn read_stdin() -> anyhow::Result<String> {
    let (mut input, mut bytes) = (io::stdin().lock().take(join::MAX_LEN), Vec::new());
    match io::stdin().is_terminal() {
        true => input.read_until(b'\n', &mut bytes)?,
        false => input.read_to_end(&mut bytes)?,
    };
    drigs_core::model::text::decode(&bytes).map_err(|error| anyhow!("it {error}"))
}

/// Returns the absolute path of a prolog or epilog program, because these run in a different working directory.
fn hook_path(path: PathBuf) -> anyhow::Result<String> {
    let found = path.canonicalize().with_context(|| path.display().to_string())?;
    ensure!(found.is_file(), "{} is not a file", found.display());
    found.into_os_string().into_string().map_err(|path| anyhow!("{path:?} is not UTF-8"))
}

fn read_topology(path: &Path) -> anyhow::Result<Topology> {
    let text = fs::read_to_string(path)
        .with_context(|| format!("--topology: cannot read {}", path.display()))?;
    Topology::from_nvidia_smi(&text).with_context(|| format!("--topology {}", path.display()))
}

fn parse_lifetime(text: &str) -> anyhow::Result<Timestamp> {
    let length = Millis::parse(text, Millis::from_secs(60)).context("--lifetime")?;
    Ok(clock::wall_clock() + length)
}

fn require_controllers(addresses: Vec<String>, is_given: bool) -> anyhow::Result<Vec<String>> {
    ensure!(
        is_given,
        "no controllers to join: pass --join HOST:PORT,HOST:PORT or set DRIGS_JOIN \
         (`drigs workers` lists workers, `drigs worker drain|resume|delete NAME` manages one)",
    );
    ensure!(!addresses.is_empty(), "--join is empty; expected HOST:PORT,HOST:PORT");
    Ok(addresses)
}

fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) =
        text.split_once('=').with_context(|| format!("--label {text} is not KEY=VALUE"))?;
    check_name("--label", key)?;
    ensure!(
        value.len() <= MAX_NAME_BYTES,
        "--label {key}: the value is longer than {MAX_NAME_BYTES} bytes"
    );
    Ok((key.to_owned(), value.to_owned()))
}

/// Fails unless `name` is a valid worker name or label key.
pub fn check_name(flag: &str, name: &str) -> anyhow::Result<()> {
    let fits = (1..=MAX_NAME_BYTES).contains(&name.len());
    let plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    ensure!(
        fits && plain,
        "{flag} {name:?} is not a valid name: use 1 to {MAX_NAME_BYTES} letters, digits, '-', '_' or '.'"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    #[test]
    fn aliases_are_accepted() {
        let line = "worker --termination-grace 9s --termination-file f --enforce-limits no cleanup";
        let command = WorkerArgs::augment_args(Command::new("worker"));
        let matches = command.try_get_matches_from(line.split(' ')).unwrap();
        let args = WorkerArgs::from_arg_matches(&matches).unwrap();
        assert_eq!((&*args.notice, args.notice_file, args.limits), ("9s", Some("f".into()), false));
        assert!(matches!(args.action, Some(WorkerAction::Sweep { .. })));
    }
}
