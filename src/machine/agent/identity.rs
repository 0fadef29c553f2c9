//! Recognizes a machine whose disk was copied from another one. Its daemons would displace the original's, so they must not start.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::{cluster::Cluster, layout::Layout, records::Settings};
use drigs_worker::connection::identity::Identity;

/// Time after which a machine that still counts as online has reported since this agent started.
const WATCH_PERIOD: Duration = Duration::from_secs(25);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(1);

/// Whether another machine reports under this candidate's identity. A disk image differs from its original only by the address, so a
/// machine that has its own address does not ask.
pub async fn is_in_use(settings: &Settings, cluster: &Cluster) -> bool {
    let Some(endpoint) = &settings.endpoint else { return false };
    let (client, started, mut was_online) = (&cluster.machines, Instant::now(), false);
    while !endpoint.is_local() && started.elapsed() < WATCH_PERIOD {
        if let Ok(Ok(all)) = timeout(CALL_TIMEOUT, client.on_any(|at| client.list(at, &()))).await {
            was_online = all.iter().any(|it| it.online && it.report.machine == settings.machine);
            if !was_online {
                break;
            }
        }
        sleep(INTERVAL).await;
    }
    was_online && !endpoint.is_local()
}

/// Returns why the daemons must not start, given the result of [`is_in_use`].
pub fn conflict(layout: &Layout, is_in_use: bool) -> Option<String> {
    const REMEDY: &str = "To make this a machine of its own, run `drigs leave`, and join again";
    match Identity::check_home(&layout.worker()) {
        _ if is_in_use => {
            Some(format!("its disk was copied from a machine that is online. {REMEDY}"))
        }
        Err(copied) => Some(format!("{copied}. {REMEDY}")),
        Ok(()) => None,
    }
}
