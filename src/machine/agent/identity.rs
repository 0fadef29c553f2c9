//! Recognizes a machine whose disk was copied from another one. Its daemons would displace the original's, so they must not start.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::controller::MOVED_DATA_REMEDY;
use crate::{
    cluster::Cluster,
    layout::Layout,
    records::{Endpoint, Settings},
};
use drigs_client::spawn_blocking;
use drigs_worker::agent::connection::identity::Identity;

/// Time after which a machine that still counts as online has reported since this agent started.
const WATCH_PERIOD: Duration = Duration::from_secs(25);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns [`Endpoint::is_local`], or `None` if the name server is slow.
pub async fn has_address(endpoint: &Endpoint) -> Option<bool> {
    let endpoint = endpoint.clone();
    timeout(INTERVAL, spawn_blocking(move || endpoint.is_local())).await.ok()?.ok()
}

/// Whether another machine reports under this candidate's identity. A disk image differs from its original only by the address, so a
/// machine that has its own address does not ask.
pub async fn is_in_use(settings: &Settings, cluster: &Cluster) -> bool {
    let Some(endpoint) = &settings.endpoint else { return false };
    let client = &cluster.machines;
    stays_online(async || {
        if has_address(endpoint).await == Some(true) {
            return Some(false);
        }
        let all =
            timeout(CALL_TIMEOUT, client.on_any(|at| client.list(at, &()))).await.ok()?.ok()?;
        Some(all.iter().any(|it| it.online && it.report.machine == settings.machine))
    })
    .await
}

/// Whether `ask` says "online" throughout the [`WATCH_PERIOD`] and once after it. `None` is no answer. Earlier answers prove nothing,
/// because they can rest on this machine's own report from before a reboot.
async fn stays_online(mut ask: impl AsyncFnMut() -> Option<bool>) -> bool {
    let started = Instant::now();
    while started.elapsed() < WATCH_PERIOD {
        if ask().await == Some(false) {
            return false;
        }
        sleep(INTERVAL).await;
    }
    ask().await == Some(true)
}

/// Whether a worker reports after this call has begun. `silence` returns the age of its last report, unless it is unreachable.
pub async fn is_heard_again(mut silence: impl AsyncFnMut() -> Option<Duration>) -> bool {
    let started = Instant::now();
    while started.elapsed() < WATCH_PERIOD {
        let waited = started.elapsed();
        match silence().await {
            None => break,
            Some(age) if age < waited => return true,
            Some(_) => sleep(INTERVAL).await,
        }
    }
    false
}

/// Returns why the daemons must not start, given the result of [`is_in_use`].
pub fn conflict(layout: &Layout, is_in_use: bool) -> Option<String> {
    const REMEDY: &str = "To make this a machine of its own, run `drigs leave`, and join again";
    match Identity::check_home(&layout.worker()) {
        _ if is_in_use => {
            Some(format!("its disk was copied from a machine that is online. {REMEDY}"))
        }
        Err(_) => Some(format!(
            "{} was copied or moved; {MOVED_DATA_REMEDY}. A copy cannot run beside its original. {REMEDY}",
            layout.worker().display()
        )),
        Ok(()) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_report_from_before_a_move_shows_no_copy() {
        let stopped = Instant::now();
        assert!(!is_heard_again(async || Some(stopped.elapsed())).await);
        assert!(!is_heard_again(async || None).await);
        assert!(is_heard_again(async || Some(3 * INTERVAL)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_answer_after_the_watch_period_shows_a_copy() {
        let (online, offline) = (Some(true), Some(false));
        for (early, late, is_copy) in [
            (online, online, true),
            (None, online, true),
            (online, None, false),
            (online, offline, false),
            (offline, online, false),
            (None, None, false),
        ] {
            let started = Instant::now();
            let ask = async || if started.elapsed() < WATCH_PERIOD / 2 { early } else { late };
            assert_eq!(stays_online(ask).await, is_copy, "{early:?}, then {late:?}");
        }
    }
}
