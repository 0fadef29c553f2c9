//! A controller: replicates the state, answers people and workers, and, while it leads, decides.

// Pure, like the core: they decide, and leave the acting to others.
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod lease;
#[deny(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod reconcile;

mod admission;
mod authentication;
mod config;
mod events;
mod front;
mod http;
mod hub;
mod leader;
mod local;
mod logs;
mod meter;
mod metrics;
mod offline;
mod output;
mod port;
mod remains;
mod seat;
mod snapshots;
mod spans;
mod toll;
mod upgrade;
mod usage;
mod views;
mod watchdog;

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub use self::config::{CALLS_PER_SECOND, Config, ControllerArgs};
pub use self::offline::Tools as OfflineTools;
pub use self::seat::Seat;
use self::{
    authentication::Authentication,
    http::{Door, Site},
    metrics::Metrics,
    port::Port,
    toll::Toll,
};
use crate::raft::{self, Clock, Raft};
use crate::rpc::{account::present_user, peer::Peer, server, ways::Ways};
use crate::telemetry::traces;

/// How long a leader that shuts down waits for another to take over.
const HAND_OVER: Duration = Duration::from_secs(2);
/// How long one that has handed over waits for the next leader to commit what it was proposed.
const SETTLE: Duration = Duration::from_millis(500);
/// How long requests under way may take to end at shutdown.
const DRAIN: Duration = Duration::from_millis(800);
/// How long everything that serves may take to end, with those requests.
const END: Duration = Duration::from_millis(1500);
/// What one address may see without a token.
const LOOKS_PER_SECOND: u32 = 100;

/// Runs a controller until `shutdown`, then hands over what it leads and ends.
///
/// # Errors
/// When it cannot start: the data directory is another's, a port is taken, …
pub async fn run(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    raise_the_limit_of_files();
    if let Some(endpoint) = &config.otlp {
        traces::tell(endpoint, "drigs-controller", config.id)?;
    }
    let (port, http) = (Port::take(config.listen).await?, Port::take(config.http).await?);
    let clock = Clock::start();
    let raft = Raft::open(raft_config(&config, clock.clone())).await?;
    let authentication = Authentication::prepare(&config)?;
    let look_up_uids = authentication.uses_uids();
    let (listener, http) = (port.open()?, http.open()?);
    let stopping = CancellationToken::new();
    let (ways, tls) = (Ways::from(config.tls.clone()), config.tls.clone());
    let (lease, calls) = (config.lease, config.calls_per_second);
    let seat = Seat::start(raft.clone(), clock, lease, authentication, calls, ways, &stopping);
    let services = seat.services;
    let serving = tokio::spawn(server::serve(
        listener,
        services,
        tls.clone(),
        stopping.clone().cancelled_owned(),
        DRAIN,
    ));
    let site = Site {
        local: seat.local,
        people: seat.people,
        metrics: seat.metrics.clone(),
        toll: Toll::per_second(LOOKS_PER_SECOND),
        user: present_user(),
    };
    let site = http::router(site).into_make_service_with_connect_info::<Peer>();
    let web = axum::serve(Door::new(http, tls, look_up_uids), site)
        .with_graceful_shutdown(stopping.clone().cancelled_owned());
    let web = tokio::spawn(web.into_future());
    let (leading, upgrading) = (seat.leading, seat.upgrading);
    let counting = tokio::spawn(count_leader_changes(raft.clone(), seat.metrics, stopping.clone()));
    let keeping = tokio::spawn(snapshots::keep(
        raft.clone(),
        config.data_dir.join("snapshots"),
        config.snapshot_every.to_duration(),
        config.keep_snapshots,
        stopping.clone(),
    ));
    info!(id = config.id, listen = %config.listen, http = %config.http, "controller serves");
    if let Some(tls) = config.tls {
        tokio::spawn(stopping.clone().run_until_cancelled_owned(tls.watch_over_own()));
    }

    shutdown.cancelled().await;
    if raft.leadership().borrow().is_me {
        step_down(&raft).await;
    }
    raft.leave();
    stopping.cancel();
    let tasks = [
        serving.abort_handle(),
        leading.abort_handle(),
        web.abort_handle(),
        counting.abort_handle(),
        keeping.abort_handle(),
        upgrading.abort_handle(),
    ];
    let ended = async { tokio::join!(serving, leading, web, counting, keeping, upgrading) };
    if tokio::time::timeout(END, ended).await.is_err() {
        info!("some requests did not end in time and are cut off");
        tasks.iter().for_each(tokio::task::AbortHandle::abort);
    }
    if let Some(traces) = traces::traces() {
        // It knows by itself when to give up.
        let _ = tokio::task::spawn_blocking(|| traces.finish()).await;
    }
    raft.shutdown().await.context("the log was not closed in order")
}

/// Before the port closes: it is there that the next leader tells of what it has committed of this one's.
async fn step_down(raft: &Raft) {
    let handed_over = tokio::time::timeout(HAND_OVER, raft.transfer_leadership(None))
        .await
        .map_err(anyhow::Error::from)
        .and_then(|done| Ok(done?));
    if let Err(error) = handed_over {
        warn!(%error, "nobody took over the leadership");
    } else if tokio::time::timeout(SETTLE, raft.settle()).await.is_err() {
        warn!(
            "what became of some proposals is not known yet: whoever made them asks the next leader"
        );
    }
}

/// Every client and worker is a file, and the usual soft limit of 1,024 is there for programs that use `select`.
fn raise_the_limit_of_files() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        warn!(%error, "the limit of open files stays as it is");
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
