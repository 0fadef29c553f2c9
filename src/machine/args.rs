//! The command lines of `drigs init`, `drigs join` and `drigs leave`.

use std::{fmt, net::IpAddr, path::PathBuf};

use clap::{Args, Subcommand, builder::BoolishValueParser, value_parser};

use crate::service::Service;
use drigs_client::rpc::authority::MAX_LIFETIME;
use drigs_core::model::Millis;

#[derive(Subcommand)]
pub enum MachineCommand {
    /// Create a cluster on this machine, and print the line that adds others
    Init(InitArgs),
    /// Add this machine to a cluster, or change its settings
    Join(JoinArgs),
    /// Remove this machine from its cluster
    Leave(LeaveArgs),
    #[command(subcommand, hide = true)]
    Machine(Internal),
}

/// The commands that stored units, and the agent of the previous release, call, so they must keep working.
#[derive(Debug, Subcommand)]
pub enum Internal {
    /// Execute a service's current program
    Run {
        service: Service,
        #[arg(long)]
        dir: PathBuf,
        /// End when the parent process, which has this pid, ends
        #[arg(long)]
        parent: Option<u32>,
    },
    /// Run the machine agent
    Agent {
        #[arg(long)]
        dir: PathBuf,
    },
    /// Check that this program could be the machine agent
    Check {
        #[arg(long)]
        dir: PathBuf,
    },
}

const CLUSTER: &str = "Settings of a new cluster";
const REPAIRS: &str = "Repairs that need no quorum";
const NOT_WITH_REPAIRS: [&str; 6] =
    ["line", "address", "adopt", "worker_only", "controller", "ephemeral"];
const EXISTING: &str = "Existing clusters";

#[derive(Args)]
pub struct InitArgs {
    #[command(flatten)]
    pub(crate) machine: MachineArgs,
    /// Time after which an unreachable controller is replaced; longer than a reboot [default: 15m]
    #[arg(long, value_name = "TIME", value_parser = period, help_heading = CLUSTER)]
    pub(crate) replace_after: Option<Millis>,
    /// Lifetime of certificates, which are renewed after a third of it [default: 90d]
    #[arg(long, value_name = "TIME", value_parser = period, help_heading = CLUSTER)]
    pub(crate) certificate_lifetime: Option<Millis>,
    /// Interval between backups [default: 24h]
    #[arg(long, value_name = "TIME", value_parser = period, help_heading = CLUSTER)]
    pub(crate) backup_every: Option<Millis>,
    /// With --adopt: the file ca.key from `drigs cluster certificates`
    #[arg(long, value_name = "FILE", requires = "adopt", help_heading = EXISTING)]
    pub(crate) ca_key: Option<PathBuf>,
    /// Rebuild a lost cluster from one of the directories in a machine's DIR/backups or DIR/set-aside
    #[arg(long, value_name = "BACKUP", conflicts_with_all = ["adopt", "recover"], help_heading = EXISTING)]
    pub(crate) restore: Option<PathBuf>,
    /// Continue from this machine's copy of the state, after most voters are permanently lost
    #[arg(long, conflicts_with = "adopt", help_heading = EXISTING)]
    pub(crate) recover: bool,
    /// With --recover or --restore: confirm the loss without being asked
    #[arg(long, help_heading = EXISTING)]
    pub(crate) yes: bool,
}

#[derive(Args)]
pub struct JoinArgs {
    /// Join line from `drigs init` or `drigs cluster invite`. `-` reads it from standard input, where other users cannot see it
    #[arg(env = "DRIGS_JOIN", hide_env_values = true)]
    pub(crate) line: Option<String>,
    /// Only run jobs: never run a controller, and get none of the cluster's keys
    #[arg(long)]
    pub(crate) worker_only: bool,
    /// Fail unless this machine may run a controller
    #[arg(long, conflicts_with_all = ["worker_only", "ephemeral"])]
    pub(crate) controller: bool,
    /// The machine is temporary, like a spot instance. Implies --worker-only
    #[arg(long)]
    pub(crate) ephemeral: bool,
    /// Replace the program of this machine's services with a DRIGS .deb or .tar.gz, or the program `drigs`
    #[arg(long, value_name = "FILE", conflicts_with_all = NOT_WITH_REPAIRS, help_heading = REPAIRS)]
    pub(crate) program: Option<PathBuf>,
    /// The new addresses of the machines that may run a controller. Give every machine the same list
    #[arg(long, value_name = "NAME=HOST,...", value_delimiter = ',', value_parser = new_host, conflicts_with_all = NOT_WITH_REPAIRS, help_heading = REPAIRS)]
    pub(crate) moved: Vec<(String, String)>,
    /// Confirm that this machine's directory was moved to another disk, and that the original will never run again
    #[arg(long, conflicts_with_all = ["adopt", "program", "moved"], help_heading = REPAIRS)]
    pub(crate) moved_data: bool,
    #[command(flatten)]
    pub(crate) machine: MachineArgs,
}

#[derive(Args, Debug)]
pub struct LeaveArgs {
    #[command(flatten)]
    pub(crate) dir: DirArg,
    /// Leave even if jobs run here, the cluster is unreachable, or no other machine can take over the controller
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Args)]
pub struct MachineArgs {
    #[command(flatten)]
    pub dir: DirArg,
    /// Run until interrupted, instead of installing systemd units
    #[arg(long)]
    pub foreground: bool,
    /// Name of this machine [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Fixed IP address or DNS name at which others reach this machine [default: the source address of the route to the cluster, or
    /// of the default route]
    #[arg(long, value_name = "HOST")]
    pub address: Option<String>,
    /// Controller's port for clients and other machines [default: 7070]
    #[arg(long, value_parser = value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Controller's port for the dashboard and the HTTP API [default: 8000, which is also vLLM's]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub http_port: Option<u16>,
    /// Controller's port for services [default: 61000 + (HTTP port modulo 4000)]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub gateway_port: Option<u16>,
    /// Variable of the worker, such as DRIGS_LABEL=disk=nvme; repeatable. An empty value removes it
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable)]
    pub worker_env: Vec<(String, String)>,
    /// Variable of the controller; repeatable. Those that create a cluster apply to all its machines
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable)]
    pub controller_env: Vec<(String, String)>,
    /// Whether `drigs cluster upgrade` may replace the programs here, which lets admins run any code as root [default: on]
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub upgrades: Option<bool>,
    /// Do not download uv, pixi and micromamba, which jobs with --project need
    #[arg(long, env = "DRIGS_NO_TOOLS", value_parser = BoolishValueParser::new())]
    pub no_tools: bool,
    /// Take over the controller and worker that controller.env and worker.env in this directory configure
    #[arg(long, value_name = "DIR", num_args = 0..=1, require_equals = true, default_missing_value = "/etc/drigs", help_heading = EXISTING)]
    pub adopt: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct DirArg {
    /// Directory of this machine's settings, programs and data, and of jobs' private homes and temporary files [default: that of the
    /// installed services, or /var/lib/drigs; without root, ~/.local/state/drigs/HOSTNAME]
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

/// Several rounds of the agent must fit into a period.
const MIN_PERIOD: Millis = Millis::from_secs(10);

fn period(text: &str) -> Result<Millis, String> {
    match Millis::parse(text, Millis::from_secs(1)) {
        Ok(time) if (MIN_PERIOD..=MAX_LIFETIME).contains(&time) => Ok(time),
        Ok(_) => Err(format!("the range is {MIN_PERIOD} to {MAX_LIFETIME}")),
        Err(error) => Err(error.to_string()),
    }
}

fn new_host(text: &str) -> Result<(String, String), &'static str> {
    let is_name =
        |host: &str| host.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it));
    match text.trim().split_once('=') {
        Some((name, host))
            if !host.is_empty() && (is_name(host) || host.parse::<IpAddr>().is_ok()) =>
        {
            Ok((name.to_owned(), host.to_owned()))
        }
        Some(_) | None => {
            Err("expected a machine's name, `=`, and its IP address or DNS name without a port")
        }
    }
}

pub fn variable(text: &str) -> Result<(String, String), &'static str> {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_')
    };
    let (name, value) =
        text.split_once('=').filter(|(name, _)| is_name(name)).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Join lines and variables are secret, so debug output omits the arguments.
macro_rules! opaque {
    ($($name:ident),+) => {$(
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(stringify!($name))
            }
        }
    )+};
}
opaque!(MachineCommand, InitArgs, JoinArgs);
