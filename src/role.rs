//! Entry points that run a process as a controller, a worker or both.

mod allocator;

pub use allocator::Allocator;

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use anyhow::Context as _;
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::info;

use drigs_client::command_line::conceal_credentials;
use drigs_client::rpc::{secret::Secret, tls::TlsArgs};
use drigs_client::telemetry::{self, LogFormat, print_stderr};
use drigs_controller::{self as controller, ControllerArgs, GatewayArgs, StorageArgs};
use drigs_core::model::{Millis, Role};
use drigs_worker::agent::connection::identity::IdentityConflict;
use drigs_worker::agent::{driver::gpu_env::GpuIds, gpu::guard};
use drigs_worker::system::account::{Account, RunAs};
use drigs_worker::{self as worker, WorkerArgs};

/// Flags of `drigs server`, which runs a controller and a worker on one machine.
#[derive(Args, Clone, Debug)]
pub struct ServerArgs {
    /// Data directory of the controller and the worker
    #[arg(long, env = "DRIGS_DATA_DIR", value_name = "DIR", default_value = "drigs-data")]
    pub data_dir: PathBuf,
    /// gRPC listen address for clients and workers
    #[arg(long, env = "DRIGS_LISTEN", value_name = "ADDRESS", default_value = "127.0.0.1:7070")]
    pub listen: SocketAddr,
    /// HTTP listen address for the dashboard, the /v1 API and /metrics
    #[arg(long, env = "DRIGS_HTTP", value_name = "ADDRESS", default_value = "127.0.0.1:8000")]
    pub http: SocketAddr,
    /// Host part of --http, for compatibility with DRIGS 0.1
    #[arg(long, hide = true, conflicts_with = "http")]
    pub host: Option<IpAddr>,
    #[arg(long, hide = true, conflicts_with = "http")]
    pub port: Option<u16>,
    #[command(flatten, next_help_heading = "Security")]
    pub secret: Secret,
    #[command(flatten)]
    pub tls: TlsArgs,
    /// Allow unauthenticated access for anyone who can reach the port
    #[arg(long, env = "DRIGS_INSECURE", value_parser = clap::builder::BoolishValueParser::new())]
    pub insecure: bool,
    /// CPU cores to offer to jobs [default: all]
    #[arg(long, env = "DRIGS_CPUS", help_heading = "Worker")]
    pub cpus: Option<u32>,
    /// Memory to offer to jobs, such as 60G [default: all]
    #[arg(long, env = "DRIGS_MEMORY", help_heading = "Worker")]
    pub memory: Option<String>,
    /// GPUs to offer to jobs: auto (detect with the NVIDIA driver), none, or simulated:SPEC such as simulated:2xT4
    #[arg(long, env = "DRIGS_GPUS", help_heading = "Worker", default_value = "auto")]
    pub gpus: String,
    /// How CUDA_VISIBLE_DEVICES identifies a job's GPUs
    #[arg(long, env = "DRIGS_GPU_IDS", help_heading = "Worker", value_enum, default_value_t)]
    pub gpu_ids: GpuIds,
    /// Action to take when a job exceeds its VRAM share or uses a GPU that it was not allocated
    #[arg(long, env = "DRIGS_VRAM_GUARD", help_heading = "Worker", value_enum, default_value_t)]
    pub vram_guard: guard::Mode,
    /// User that jobs run as: same-name (the local account with the submitter's name), per-user (the same, but creates a private
    /// account for a user without a regular one), agent (the server's user, for everyone's jobs), or a user name
    /// [default: same-name if the server runs as root; otherwise the server's user, and only for --owner]
    #[arg(long, env = "DRIGS_RUN_AS", help_heading = "Worker", value_name = "USER")]
    pub run_as: Option<String>,
    /// Run only this user's jobs [default without root and --run-as: your account's name]
    #[arg(long, env = "DRIGS_OWNER", help_heading = "Worker", value_name = "USER")]
    pub owner: Option<String>,
    /// Log format
    #[arg(
        long,
        env = "DRIGS_LOG_FORMAT",
        help_heading = "Observability",
        value_name = "FORMAT",
        value_enum,
        default_value_t
    )]
    pub log_format: LogFormat,
    #[command(flatten)]
    pub gateway: GatewayArgs,
    #[command(flatten)]
    pub storage: StorageArgs,
    #[command(flatten)]
    pub history: controller::HistoryArgs,
}

impl ServerArgs {
    fn split(self) -> (ControllerArgs, WorkerArgs) {
        let controller = ControllerArgs {
            id: 1,
            peers: None,
            data_dir: self.data_dir.join("controller"),
            listen: self.listen,
            http: SocketAddr::new(
                self.host.unwrap_or(self.http.ip()),
                self.port.unwrap_or(self.http.port()),
            ),
            secret: self.secret.clone(),
            tls: self.tls.clone(),
            insecure: self.insecure,
            calls_per_second: controller::CALLS_PER_SECOND,
            lease: Millis::from_secs(20),
            heartbeat: Millis(60),
            election_min: Millis(200),
            election_max: Millis(400),
            keep_snapshots: 3,
            snapshot_every: Millis::from_hours(1),
            keep_log: false,
            max_feature_level: None,
            otlp: None,
            gateway: self.gateway,
            storage: self.storage,
            history: self.history,
            log_format: self.log_format,
        };
        // If the controller listens on all interfaces, the local worker joins over loopback.
        let join_address = match self.listen.ip().is_unspecified() {
            true => format!("127.0.0.1:{}", self.listen.port()),
            false => self.listen.to_string(),
        };
        let worker = WorkerArgs {
            action: None,
            proxy: None,
            join: Some(join_address),
            data_dir: self.data_dir.join("worker"),
            name: None,
            // Workers on other machines cannot reach this worker at a loopback address.
            address: self.listen.ip().is_unspecified().then(worker::outer_address).flatten(),
            secret: self.secret,
            tls: self.tls.setting,
            tls_ca: self.tls.tls_ca,
            cpus: self.cpus,
            memory: self.memory,
            gpus: self.gpus,
            withhold_gpus: Vec::new(),
            cuda_check: true,
            gpu_ids: self.gpu_ids,
            vram_guard: self.vram_guard,
            labels: Vec::new(),
            topology: None,
            lifetime: None,
            notice: String::from("2m"),
            notice_file: None,
            ephemeral: false,
            log_limit: String::from("64M"),
            user_cache_size: String::from("50G"),
            dataset_cache_size: String::from("500G"),
            image_cache_size: String::from("100G"),
            keep_output: String::from("auto"),
            keep_output_size: String::from("10G"),
            cache_size: String::from("10G"),
            checkpoint_budget: String::from("50G"),
            limits: true,
            // Other local users may not submit jobs that would run as the server's owner.
            single_user: matches!(self.run_as.as_deref(), Some("agent" | "root"))
                && [controller.listen, controller.http].iter().all(|it| it.ip().is_loopback()),
            run_as: self.run_as,
            personal: false,
            owner: self.owner,
            prolog: None,
            epilog: None,
            hook_timeout: String::from("1m"),
            log_format: self.log_format,
        };
        (controller, worker)
    }
}

/// Exit code for invalid flags.
const EXIT_USAGE: u8 = 2;
const EXIT_IDENTITY: u8 = 78;
/// Time that an exiting process waits for its blocking threads.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);

/// Runs a controller until SIGTERM or SIGINT.
pub fn controller(args: ControllerArgs) -> ExitCode {
    allocator::switch_to_mimalloc();
    telemetry::init(args.log_format);
    let config = match conceal_credentials().and_then(|()| args.check()) {
        Ok(config) => config,
        Err(error) => return usage_error("drigs-controller", &error),
    };
    run_until_signal("drigs-controller", |shutdown| controller::run(config, shutdown))
}

/// Runs a worker until SIGTERM or SIGINT. Its jobs keep running after it exits.
pub fn worker(args: WorkerArgs) -> ExitCode {
    telemetry::init(args.log_format);
    if let Some(action) = args.action.clone() {
        return run_until_signal("drigs-worker", |_| worker::act(action));
    }
    let config = match conceal_credentials().and_then(|()| args.check()) {
        Ok(config) => config,
        Err(error) => return usage_error("drigs-worker", &error),
    };
    run_until_signal("drigs-worker", |shutdown| worker::run(config, shutdown))
}

/// Runs a controller and a worker in one process until SIGTERM or SIGINT.
pub fn server(args: ServerArgs) -> ExitCode {
    allocator::switch_to_mimalloc();
    telemetry::init(args.log_format);
    let (controller, mut worker) = args.split();
    let checked = conceal_credentials().and_then(|()| controller.check()).and_then(|controller| {
        worker.tls.is_on = Some(controller.tls.is_some());
        Ok((controller, worker.check()?))
    });
    let (mut controller, worker) = match checked {
        Ok(checked) => checked,
        Err(error) => return usage_error("drigs server", &error),
    };
    if runs_jobs_as_admin(&worker.run_as) {
        controller.local_user_role = controller.local_user_role.map(|_| Role::Viewer);
    }
    run_until_signal("drigs server", |shutdown| async move {
        let both = tokio::try_join!(
            controller::run(controller, shutdown.clone()),
            worker::run(worker, shutdown)
        );
        both.map(|_| ())
    })
}

/// Whether jobs run as root or as the user who runs `drigs server`. Both accounts can change the server's files, so anyone who can
/// submit a job then has full control of the server.
fn runs_jobs_as_admin(run_as: &RunAs) -> bool {
    match run_as {
        RunAs::Agent => true,
        RunAs::SameName | RunAs::PerUser => false,
        RunAs::User(name) => !matches!(Account::find(name), Ok(Some(account)) if account.uid != 0),
    }
}

fn usage_error(program: &str, error: &anyhow::Error) -> ExitCode {
    print_stderr(format_args!("{program}: {error:#}"));
    ExitCode::from(EXIT_USAGE)
}

fn run_until_signal<F>(program: &str, role: impl FnOnce(CancellationToken) -> F) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    let runtime = tokio::runtime::Runtime::new().context("cannot start the async runtime");
    let outcome = runtime.and_then(|runtime| {
        let outcome = runtime.block_on(async {
            let shutdown = CancellationToken::new();
            let signals = tokio::spawn(cancel_on_signal(shutdown.clone()));
            let outcome = role(shutdown).await;
            signals.abort();
            outcome
        });
        // Correctness does not depend on file I/O that is still running, so wait only briefly.
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        outcome
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_stderr(format_args!("{program}: {error:#}"));
            match error.is::<IdentityConflict>() {
                true => ExitCode::from(EXIT_IDENTITY),
                false => ExitCode::FAILURE,
            }
        }
    }
}

async fn cancel_on_signal(shutdown: CancellationToken) -> anyhow::Result<()> {
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
    info!("received a termination signal; shutting down");
    shutdown.cancel();
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    #[track_caller]
    fn check<A: Args>(role: &str) {
        let command = A::augment_args(Command::new("drigs"));
        let flags: Vec<&str> = command.get_arguments().filter_map(|it| it.get_long()).collect();
        assert!(flags.len() > 5);
        for flag in command.get_arguments().filter(|flag| !flag.is_hide_set()) {
            let long = flag.get_long().expect("every argument has a long flag");
            let variable = format!("DRIGS_{}", long.to_uppercase().replace('-', "_"));
            let known = flag.get_env().and_then(|name| name.to_str());
            assert_eq!(known, Some(variable.as_str()), "{role} --{long}");
            assert!(!flag.is_hide_env_set(), "the help of {role} --{long} hides its variable");
        }
    }

    #[test]
    fn server_accepts_legacy_host_and_port_flags() {
        let command = ServerArgs::augment_args(Command::new("server"));
        let matches = command.get_matches_from(["server", "--host", "127.0.0.2", "--port", "8123"]);
        let (controller, _) =
            ServerArgs::from_arg_matches(&matches).expect("the flags are valid").split();
        assert_eq!(controller.http.to_string(), "127.0.0.2:8123");
    }

    #[test]
    fn controller_accepts_flag_aliases() {
        let command = ControllerArgs::augment_args(Command::new("controller"));
        let matches = command.get_matches_from(["c", "--rate-limit=5", "--snapshot-interval=2s"]);
        let args = ControllerArgs::from_arg_matches(&matches).unwrap();
        assert_eq!((args.calls_per_second, args.snapshot_every), (5, Millis(2000)));
    }

    #[test]
    fn every_flag_has_a_variable_of_the_same_name_in_its_help() {
        check::<ControllerArgs>("controller");
        check::<WorkerArgs>("worker");
        check::<ServerArgs>("server");
    }
}
