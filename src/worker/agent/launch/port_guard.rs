//! Decides how the port of a private service is [guarded](PortGuard), and whether the service may start without that.

use std::sync::LazyLock;

use rustix::process::geteuid;

use crate::agent::driver::{Work, docker::Docker, gang};
use crate::data::settings::port_guard::{Network, PortGuard};
use crate::system::account::RunAs;
use drigs_core::model::Assignment;

/// Whether this worker can keep its users from each other's ports. If not, private services wait for another one.
pub fn is_possible(run_as: &RunAs) -> bool {
    static HAS_FILTER: LazyLock<bool> = LazyLock::new(|| {
        // Nothing listens on port 0, and the table goes at once.
        let trial = PortGuard { port: 0, network: Network::Host { uid: 0 }, is_required: true };
        trial.load(&format!("drigs-trial-{:08x}", rand::random::<u32>())).is_ok()
    });
    !has_one_account(run_as) && *HAS_FILTER
}

fn has_one_account(run_as: &RunAs) -> bool {
    matches!(run_as, RunAs::Agent | RunAs::User(_))
}

/// Returns the guard of an attempt that runs in `docker` or else on the machine. It `is_required` on a worker that users share.
///
/// # Errors
/// The message for a service that must not start here.
pub fn plan(
    assignment: &Assignment,
    work: &Work,
    docker: Option<&Docker>,
    run_as: &RunAs,
    is_required: bool,
) -> Result<Option<PortGuard>, String> {
    let remote = assignment.spec.remote();
    let is_private = remote.service.as_ref().is_some_and(|it| !it.shared && !it.open_port);
    let port = remote.service_port(work.attempt);
    let Some(port) = port.filter(|_| is_private && !work.attempt.is_preparation()) else {
        return Ok(None);
    };
    let without_guard = |message| if is_required { Err(message) } else { Ok(None) };
    if is_required && has_one_account(run_as) {
        return Err(PortGuard::refusal("it runs the jobs of all users under one account"));
    }
    if let Some(cause) = docker.and_then(|it| it.guard_obstacle(work)) {
        return without_guard(PortGuard::refusal(cause));
    }
    if docker.is_some() && !work.needs_host_network() {
        let [a, b, c, d, e] = rand::random();
        // A locally administered address.
        let network = Network::Bridge { mac: [0x02, a, b, c, d, e] };
        return Ok(Some(PortGuard { port, network, is_required }));
    }
    // A guard closes the port to others, so a job gets one only for a port that it could take anyway.
    let uid = work.account.as_ref().map_or(geteuid().as_raw(), |it| it.uid);
    let obstacle = if uid != 0 && port < drigs_client::proc::first_unprivileged_port() {
        "is only for root"
    } else if gang::is_in_use(port) {
        "is already in use"
    } else {
        return Ok(Some(PortGuard { port, network: Network::Host { uid }, is_required }));
    };
    match assignment.node {
        0 => without_guard(format!(
            "the service's port {port} {obstacle} on this worker; leave out --port, and listen on DRIGS_SERVICE_PORT"
        )),
        // Only the first node has to listen.
        _ => Ok(None),
    }
}
