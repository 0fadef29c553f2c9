//! The controller replicates the state, serves clients and workers, and schedules jobs while it is the leader.
//!
//! This is an internal crate. Its API can change in any release.

pub mod auth;
mod blobs;
pub mod blocking;
mod calls;
mod daemon;
mod gateway;
mod history;
mod host;
pub mod leadership;
mod logs;
pub mod machines;
mod monitoring;
mod notify;
mod output_files;
pub mod raft;
pub mod rest;
mod secrets;
pub mod store;
pub mod workers;

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use axum::{response::IntoResponse as _, serve::ListenerExt as _};
use futures::future::BoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub use self::blobs::{StorageArgs, StorageConfig};
pub use self::daemon::config::{CALLS_PER_SECOND, Config, ControllerArgs, HistoryArgs};
pub use self::daemon::offline::Tools as OfflineTools;
pub use self::daemon::services::ControllerServices;
use self::daemon::{http, snapshots};
pub use self::gateway::address::GatewayArgs;
pub use self::history::History;
use self::raft::{Clock, Raft};
use self::{
    auth::{authentication::Authentication, rate_limiter::RateLimiter},
    daemon::{
        http::{HttpListener, HttpState},
        optional_ports::{OptionalPorts, Purpose},
        port::Port,
        services::Options,
    },
    gateway::start::Gateway,
    history::recorder::Recorder,
    machines::service::MachineService,
    monitoring::metrics::Metrics,
    notify::Notifications,
};
use drigs_client::api::ApiError;
use drigs_client::rpc::{
    account::current_user, connector::Connector, dialer::Dialer, discovery, encryption,
    known_cluster, peer::Peer, server,
};
use drigs_client::telemetry::traces;

/// How long a leader that shuts down waits for another to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to wait after a leadership transfer for the new leader to commit this controller's pending proposals.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time allowed for requests in flight to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);
/// Time allowed for all server tasks to finish at shutdown, including the wait for requests in flight.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1500);
/// Rate limit per address for the health and metrics endpoints, which need no token.
const ANONYMOUS_CALLS_PER_SECOND: u32 = 100;

/// Runs a controller until `shutdown`, then transfers leadership and stops.
///
/// # Errors
/// The controller cannot start, for example because its data directory or its gRPC port is in use.
/// Runs a controller until `shutdown`.
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(serve(config, shutdown))
}

async fn serve(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    raise_open_file_limit();
    if let Some(endpoint) = &config.otlp {
        traces::init(endpoint, "drigs-controller", config.id)?;
    }
    let port = Port::bind(config.listen).await?;
    let clock = Clock::start();
    store::reserve::install();
    let raft = Raft::open(raft_config(&config, clock.clone())).await?;
    encryption::record(&config.data_dir, config.tls.is_none())
        .with_context(|| format!("cannot write to {}", config.data_dir.display()))?;
    let _reserve =
        store::reserve::hold(&config.data_dir, &Default::default()).inspect_err(|error| {
            warn!(%error, "cannot reserve disk space, so a full disk will stop this controller");
        });
    let authentication = Authentication::prepare(&config)?;
    let look_up_uids = authentication.uses_uids();
    let (listener, ports) = (port.listen()?, OptionalPorts::new(raft.clone(), config.http));
    let http = ports.open(Purpose::Http, config.http).await;
    let stopping = CancellationToken::new();
    let (connector, tls) = (Connector::from(config.tls.clone()), config.tls.clone());
    let (lease, calls) = (config.lease, config.calls_per_second);
    let storage = Some(config.storage.clone());
    let options = Options { lease, authentication, calls, connector, storage };
    let started = ControllerServices::start_with(raft.clone(), clock.clone(), options, &stopping);
    let recorder = Recorder::start(
        started.events.clone(),
        started.router.clone(),
        clock,
        started.metrics.clone(),
        config.history.history_max_size,
    )?;
    let gateway = Gateway::start(&config, &started, &ports, look_up_uids).await?;
    let dialer = Dialer::new(tls.clone().into(), Vec::new(), config.token.as_deref()).ok();
    let publishing = ports.clone().publish(started.local.port_problems.clone(), dialer);
    drigs_client::spawn(stopping.clone().run_until_cancelled_owned(publishing));
    Notifications { replica: started.replica.clone(), secrets: started.secrets.clone() }
        .start(&stopping);
    let machines = Arc::new(MachineService::start(&started, &stopping)?);
    let services = started.secrets.start(started.services, started.admission.clone(), &stopping);
    let services = services.mount(discovery::routes(started.clients.clone(), config.listen, ports));
    let services = services.mount(drigs_client::rpc::machines::routes(machines.clone()));
    let services =
        services.check_known_cluster(machines.client_check()).http1(machines.downloads());
    let serving = drigs_client::spawn(server::serve(
        listener,
        services,
        tls.clone(),
        stopping.clone().cancelled_owned(),
        DRAIN_TIMEOUT,
    ));
    let app = HttpState {
        replica: started.replica,
        clients: started.clients,
        local: started.local,
        metrics: started.metrics.clone(),
        limiter: RateLimiter::per_second(ANONYMOUS_CALLS_PER_SECOND),
        user: current_user(),
    };
    let refuse = |error: ApiError| rest::Problem::from(error).into_response();
    let app = gateway.with_sign_in(http::router(app));
    let app = known_cluster::guard(app, machines.client_check(), refuse)
        .into_make_service_with_connect_info::<Peer>();
    let web_stopping = stopping.clone();
    let web = drigs_client::spawn(async move {
        let Some(http) = web_stopping.run_until_cancelled(http).await else { return Ok(()) };
        // axum passes a listener's own address type to the handlers only through `tap_io`.
        let web = axum::serve(HttpListener::new(http, tls, look_up_uids).tap_io(|_| ()), app);
        web.with_graceful_shutdown(web_stopping.cancelled_owned()).await
    });
    let (leading, upgrading) = (started.leading, started.upgrading);
    let counting =
        drigs_client::spawn(count_leader_changes(raft.clone(), started.metrics, stopping.clone()));
    let snapshots = drigs_client::spawn(snapshots::run(
        raft.clone(),
        config.data_dir.join("snapshots"),
        config.snapshot_every.to_duration(),
        config.keep_snapshots,
        stopping.clone(),
    ));
    info!(id = config.id, listen = %config.listen, http = %config.http, "controller started");
    // The machine agent renews the certificate of a managed controller.
    if let Some(tls) = config.tls.filter(|_| !machines.is_managed()) {
        drigs_client::spawn(stopping.clone().run_until_cancelled_owned(tls.monitor_expiry()));
    }

    shutdown.cancelled().await;
    if raft.leadership().borrow().is_me {
        step_down(&raft).await;
    }
    raft.leave();
    stopping.cancel();
    drop(gateway);
    let tasks = [
        serving.abort_handle(),
        leading.abort_handle(),
        web.abort_handle(),
        counting.abort_handle(),
        snapshots.abort_handle(),
        upgrading.abort_handle(),
    ];
    let ended = async { tokio::join!(serving, leading, web, counting, snapshots, upgrading) };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await.is_err() {
        info!("aborting requests that did not finish before shutdown");
        tasks.iter().for_each(tokio::task::AbortHandle::abort);
    }
    if let Some(traces) = traces::traces() {
        // `finish` has its own timeout.
        let _ = drigs_client::spawn_blocking(|| traces.finish()).await;
    }
    let closed = raft.shutdown().await;
    machines.save_final_work().await;
    recorder.finish().await;
    closed.context("cannot close the Raft log cleanly")
}

/// Hands leadership to another controller at shutdown. Call it while the gRPC port is still open, so that the new leader can
/// confirm this controller's pending writes.
async fn step_down(raft: &Raft) {
    let handed_over = tokio::time::timeout(TRANSFER_TIMEOUT, raft.transfer_leadership(None))
        .await
        .map_err(anyhow::Error::from)
        .and_then(|done| Ok(done?));
    if let Err(error) = handed_over {
        warn!(%error, "leadership transfer failed; shutting down anyway");
    } else if tokio::time::timeout(SETTLE_TIMEOUT, raft.settle()).await.is_err() {
        warn!(
            "shutting down with unconfirmed writes; clients will retry them with the next leader"
        );
    }
}

/// Raises the open file limit, because every client and worker connection needs a file descriptor. The usual soft limit of 1,024
/// exists only for programs that use `select`.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        warn!(%error, "cannot raise the open file limit; fewer clients and workers can connect");
    }
}

fn raft_config(config: &Config, clock: Clock) -> raft::Config {
    raft::Config {
        heartbeat: config.heartbeat.to_duration(),
        election_min: config.election_min.to_duration(),
        election_max: config.election_max.to_duration(),
        keep_log: config.keep_log,
        feature_level: config.max_feature_level,
        clock,
        ways: config.tls.clone().into(),
        ..raft::Config::new(
            config.id,
            config.data_dir.clone(),
            config.peers.clone(),
            config.token.clone(),
        )
    }
}

async fn count_leader_changes(raft: Raft, metrics: Arc<Metrics>, stopping: CancellationToken) {
    let mut leadership = raft.leadership();
    let mut last = None;
    loop {
        let leader = leadership.borrow_and_update().leader;
        if leader.is_some() && leader != last {
            metrics.leader_changes.inc();
            info!(leader, "leader changed");
            last = leader;
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            () = stopping.cancelled() => return,
        }
    }
}
