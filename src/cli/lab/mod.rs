//! `drigs lab`: a local test cluster of real processes, contained in one directory.

/// Like `println!`, but ignores errors, so that a lab keeps running when stdout is closed.
macro_rules! say {
    ($($words:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($words)*);
    }};
}

mod args;
mod demo;
mod layout;
mod processes;

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tokio::{
    net::TcpStream,
    signal::unix::{SignalKind, signal},
};

pub use self::args::{LabAction, LabArgs};
use self::{
    layout::Layout,
    processes::{Processes, controller_name},
};
use drigs_client::api::{Api, ApiError, Consistency, WorkerView};
use drigs_client::rpc::{
    client::{Client, ClientConfig},
    encryption::Caller,
};
use drigs_core::model::counted;

/// Maximum time for the local test cluster to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `drigs lab`.
///
/// # Errors
/// The lab cannot start, or a check of the demo fails.
pub async fn run(args: LabArgs) -> anyhow::Result<()> {
    match &args.action {
        Some(LabAction::Stop { dir }) => {
            return processes::stop_detached(&Layout::load(dir)?).await;
        }
        Some(LabAction::Start { names, dir }) => return start(&Layout::load(dir)?, names).await,
        Some(LabAction::Status { dir }) => return status(&Layout::load(dir)?).await,
        None => {}
    }
    ensure!((1..=9).contains(&args.controllers), "--controllers must be 1 to 9");
    ensure!(args.workers <= 64, "--workers must be 0 to 64");
    ensure!(args.workers > 0 || !args.demo, "--demo needs at least one worker");
    let layout = Layout::create(&args)?;
    let running = processes::running_names(&layout);
    ensure!(
        running.is_empty(),
        "a local test cluster is already running in {0} ({1}); see `drigs lab status --dir {0}`, or stop it with `drigs lab stop --dir {0}`, which keeps its job queue",
        layout.dir.display(),
        running.join(", ")
    );
    let mut interrupted = Interrupt::listen()?;
    say!(
        "Starting {} and {} in {} …",
        counted(args.controllers, "controller"),
        counted(args.workers, "worker"),
        layout.dir.display()
    );
    let mut processes = Processes::start(&layout)?;
    let client = client(&layout)?;
    let ready = tokio::select! {
        ready = wait_until_ready(&client, args.workers, &mut processes) => ready,
        () = interrupted.wait() => Err(anyhow::anyhow!("interrupted")),
    };
    if let Err(error) = ready {
        let error = error.context(processes.log_tails());
        processes.stop().await;
        return Err(error);
    }
    processes.record(&layout)?;
    if args.detach {
        print_usage(&layout);
        processes.leave_running();
        return Ok(());
    }
    let outcome = if args.demo {
        tokio::select! {
            outcome = demo::run(&layout, &client, &mut processes) => outcome,
            () = interrupted.wait() => Err(anyhow::anyhow!("interrupted")),
        }
    } else {
        print_usage(&layout);
        say!("\nPress Ctrl-C to stop the lab.");
        interrupted.wait().await;
        Ok(())
    };
    say!("\nStopping the lab …");
    processes.stop().await;
    layout.remove_if_temporary();
    outcome
}

fn client(layout: &Layout) -> anyhow::Result<Client> {
    let config = ClientConfig {
        controllers: layout.controllers.iter().map(|it| it.grpc.clone()).collect(),
        token: Some(layout.token.clone()),
        deadline: Duration::from_secs(15),
    };
    let ca =
        std::env::var_os("DRIGS_TLS_CA").filter(|it| !it.is_empty()).map(std::path::PathBuf::from);
    let caller = Caller {
        ca_file: ca.as_deref(),
        token: Some(&layout.token),
        addresses: &config.controllers,
        ..Caller::default()
    };
    Ok(Client::over(caller.tls()?.into(), config)?)
}

/// Returns whether the test cluster has finished starting. Both of these must hold:
/// - The cluster has enabled all features that its controllers support.
/// - The given number of workers have joined and sent a heartbeat.
async fn has_started(client: &Client, workers: usize) -> Result<bool, ApiError> {
    let joined = client.workers(Consistency::Linearizable).await?;
    let cluster = client.cluster().await?;
    let supported = cluster.members.iter().map(|member| member.feature_level).min().flatten();
    let is_ready = |worker: &&WorkerView| {
        matches!(worker.status.as_str(), "READY" | "UNHEALTHY") && worker.confinement.is_some()
    };
    Ok(Some(cluster.feature_level) >= supported
        && joined.iter().filter(is_ready).count() >= workers)
}

async fn wait_until_ready(
    client: &Client,
    workers: usize,
    processes: &mut Processes,
) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    loop {
        if let Some(dead) = processes.first_exited() {
            bail!("{dead} exited while the local test cluster was starting");
        }
        match tokio::time::timeout_at(deadline, has_started(client, workers)).await {
            Ok(Ok(true)) => return Ok(()),
            Ok(Ok(false) | Err(_)) if tokio::time::Instant::now() < deadline => {}
            _ => bail!("the local test cluster is not ready after {} s", START_TIMEOUT.as_secs()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Restarts the exited controllers and workers of a local test cluster, and waits until they are ready.
async fn start(layout: &Layout, names: &[String]) -> anyhow::Result<()> {
    let mut processes = Processes::restart(layout, names).await?;
    let (started, began) = (processes.all(), Instant::now());
    if started.is_empty() {
        say!("All processes of the local test cluster are already running.");
    }
    let client = client(layout)?;
    for (name, pid) in started {
        while !is_ready(layout, &client, &name, began).await {
            if let Some(dead) = processes.first_exited() {
                bail!("{dead} exited during startup; {}", processes.log_tails());
            }
            let log = layout.log_file(&name);
            ensure!(
                began.elapsed() < START_TIMEOUT,
                "{name} (pid {pid}) is not ready after {} s; see {}",
                START_TIMEOUT.as_secs(),
                log.display()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        say!("Restarted {name} (pid {pid}).");
    }
    Ok(())
}

/// Returns whether a restarted process is ready: a controller must accept connections, and a worker must have sent a new
/// heartbeat.
async fn is_ready(layout: &Layout, client: &Client, name: &str, began: Instant) -> bool {
    let ports = layout.controllers.iter().find(|it| controller_name(it.id) == name);
    if let Some(ports) = ports {
        return TcpStream::connect(&ports.grpc).await.is_ok();
    }
    let workers = client.workers(Consistency::Linearizable).await.unwrap_or_default();
    let heartbeat = workers.iter().find(|it| it.name == name).and_then(|it| it.heard_ms_ago);
    heartbeat.is_some_and(|ago| Duration::from_millis(ago) < began.elapsed())
}

fn print_usage(layout: &Layout) {
    let env = layout.env_file();
    say!("The lab is ready: {}", layout.url());
    say!();
    say!("  . {}        # point `drigs` at the test cluster", env.display());
    say!("  drigs submit -G 1 -- printenv CUDA_VISIBLE_DEVICES");
    say!("  drigs submit -a 0-9 -- sh -c 'echo task $DRIGS_TASK_ID; sleep 2'");
    say!("  drigs jobs --watch");
    if let (true, Some(worker)) = (layout.gpus.starts_with("fake-nvml:"), layout.workers.first()) {
        let state = layout.data_dir(worker).join("nvml/state.json");
        say!("  $EDITOR {}        # edit the mock driver's readings", state.display());
    }
    say!("  drigs cluster status");
    say!("  kill -9 <the leader's pid from {}>", layout.pids_file().display());
    say!("  drigs lab start --dir {}        # restart killed processes", layout.dir.display());
}

async fn status(layout: &Layout) -> anyhow::Result<()> {
    let mut exited = Vec::new();
    for (name, pid) in processes::recorded(layout)? {
        let ports = layout.controllers.iter().find(|it| controller_name(it.id) == name);
        let url = ports.map_or(String::new(), |ports| format!("  http://{}", ports.http));
        match processes::is_running(pid, layout) {
            true => say!("{name:<14} pid {pid:<8} running{url}"),
            false => {
                say!("{name:<14} pid {pid:<8} gone");
                exited.push(name);
            }
        }
    }
    match client(layout)?.status(Consistency::Linearizable).await {
        Ok(status) => say!(
            "leader: controller {}; {} of {} ready; {} queued, {} running",
            status.leader.map_or(String::from("none"), |leader| leader.to_string()),
            status.workers_ready,
            counted(status.workers, "worker"),
            counted(status.tasks.queued, "task"),
            status.tasks.running
        ),
        Err(error) if exited.is_empty() => return Err(error.into()),
        Err(error) => say!("{}", error.message),
    }
    ensure!(
        exited.is_empty(),
        "these processes of the test cluster are not running: {}; restart with `drigs lab start --dir {}`",
        exited.join(", "),
        layout.dir.display()
    );
    Ok(())
}

/// Listens for SIGINT and SIGTERM.
struct Interrupt {
    int: tokio::signal::unix::Signal,
    term: tokio::signal::unix::Signal,
}

impl Interrupt {
    fn listen() -> anyhow::Result<Self> {
        Ok(Interrupt {
            int: signal(SignalKind::interrupt()).context("cannot listen for Ctrl-C")?,
            term: signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?,
        })
    }

    async fn wait(&mut self) {
        tokio::select! {
            _ = self.int.recv() => {}
            _ = self.term.recv() => {}
        }
    }
}
