//! `drigs cluster http-port`.

use std::time::Duration;

use clap::{Args, value_parser};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::machines::connect;
use crate::{Failure, Session};
use drigs_client::api::{
    ApiError, ErrorKind,
    machines::{HttpPortOrder, MachineRole, MachineView},
};
use drigs_client::rpc::machines::MachineClient;
use drigs_core::model::ProblemKind;

#[derive(Args, Clone, Debug)]
pub struct HttpPortArgs {
    /// The new port, from 1024 up
    #[arg(value_parser = value_parser!(u16).range(i64::from(HttpPortOrder::MIN_PORT)..))]
    port: u16,
    /// Names of the machines [default: all that may run a controller]
    #[arg(value_name = "MACHINE")]
    machines: Vec<String>,
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which the order is repeated, because a change of the leader loses it.
const ORDER_TIME: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn run(args: HttpPortArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let HttpPortArgs { port, machines: names } = args;
    let (client, _) = connect(session).await?;
    let mut machines = client.on_any(|at| client.list(at, &())).await?;
    machines.retain(|it| {
        it.report.address.is_some() && (names.is_empty() || names.contains(&it.report.name))
    });
    if let Some(name) = names.iter().find(|name| machines.iter().all(|it| it.report.name != **name))
    {
        let message =
            format!("{name} is no machine that may run a controller; see `drigs cluster machines`");
        return Err(ApiError::new(ErrorKind::NotFound, message).into());
    }
    machines.iter().try_for_each(check)?;
    for view in &machines {
        // Each controller restarts, so one at a time.
        let order = HttpPortOrder { machine: view.report.machine, port };
        move_port(&client, &view.report.name, &order).await?;
        session.screen.note(format!("{} has the HTTP port {port}", view.report.name));
    }
    session.screen.note(format!(
        "Open that port in any firewall, and give `--http-port {port}` to machines that join later."
    ));
    let moved = Vec::from_iter(machines.iter().map(|it| &it.report.name));
    session.screen.report(&json!({ "port": port, "machines": moved }))
}

fn check(view: &MachineView) -> Result<(), Failure> {
    let cause = match view.report.health.as_ref().and_then(|it| it.http_port) {
        _ if !view.online => "is offline; start it",
        None => "has not reported yet; try again",
        Some(_) => return Ok(()),
    };
    let name = &view.report.name;
    Err(Failure::failed(format!(
        "nothing was changed, because {name} {cause}, or name only the other machines"
    )))
}

/// Returns once the machine's controller has tried the port, and works again.
async fn move_port(
    client: &MachineClient,
    name: &str,
    order: &HttpPortOrder,
) -> Result<(), Failure> {
    let (started, mut ordered) = (Instant::now(), None::<Instant>);
    while started.elapsed() < TIMEOUT {
        let machines = unless_restarting(client.on_any(|at| client.list(at, &())).await)?;
        let view = machines.iter().flatten().find(|it| it.report.machine == order.machine);
        let health = view.and_then(|it| it.report.health.as_ref());
        if let Some(health) = health.filter(|it| it.http_port == Some(order.port)) {
            let mut problems = health.problems.iter().filter(|it| it.is(ProblemKind::Port));
            if let Some(problem) =
                problems.find(|it| it.cause.contains(&format!(" port {}:", order.port)))
            {
                return Err(Failure::failed(format!("{name}: {problem}")));
            }
            if view.is_some_and(|it| it.controller_ready || it.role == MachineRole::Spare) {
                return Ok(());
            }
        } else if ordered.is_none_or(|at| at.elapsed() >= ORDER_TIME) {
            let sent =
                unless_restarting(client.on_any(|at| client.move_http_port(at, order)).await)?;
            ordered = sent.map(|()| Instant::now());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::failed(format!("{name} has not confirmed the new port; see `drigs status`")))
}

fn unless_restarting<T>(result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    result
        .map(Some)
        .or_else(|error| if error.kind == ErrorKind::Unavailable { Ok(None) } else { Err(error) })
}
