//! `drigs cluster set-aside`.

use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::machines::connect;
use crate::{Failure, Session, Table};
use drigs_client::api::{
    ApiError, ErrorKind,
    machines::{MachineView, SetAside, SetAsideId},
};
use drigs_client::rpc::machines::MachineClient;

#[derive(Clone, Debug, Subcommand)]
pub enum Action {
    /// List each machine's set-aside directories, with their sizes and contents
    List,
    /// Delete one set-aside directory for good
    Delete {
        /// Name of the machine
        machine: String,
        /// Name of the directory, as `list` shows it
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time within which a machine gets an order and reports on it.
const ORDER_TIME: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(600);

pub async fn run(action: Action, session: &mut Session<'_>) -> Result<(), Failure> {
    let (client, _) = connect(session).await?;
    let machines = client.on_any(|at| client.list(at, &())).await?;
    let Action::Delete { machine, name, yes } = action else { return list(&machines, session) };
    let view = named(&machines, &machine)?;
    let Some(SetAside { size, note, .. }) = directories(view)?.iter().find(|it| it.name == name)
    else {
        return Err(not_found(format!("{machine} has no set-aside directory {name}")));
    };
    session.screen.note(format!("{name} on {machine} holds {size}: {note}."));
    session.screen.confirm("Delete it for good?", yes)?;
    delete(&client, &machine, &SetAsideId { machine: view.report.machine, name: name.clone() })
        .await?;
    session.screen.note(format!("deleted {name} on {machine}"));
    session.screen.report(&json!({ "machine": machine, "name": name, "size_bytes": size.0 }))
}

fn list(machines: &[MachineView], session: &mut Session<'_>) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for view in machines {
        match directories(view) {
            Ok(found) => rows.extend(found.iter().map(|it| (&view.report.name, it))),
            Err(failure) => session.screen.note(format!("warning: {}", failure.message)),
        }
    }
    let document = Vec::from_iter(rows.iter().map(|(machine, it)| {
        json!({ "machine": machine, "name": it.name, "size_bytes": it.size.0, "note": it.note })
    }));
    session.screen.show(&document, |screen| {
        Table::new(&rows)
            .column("MACHINE", |it| it.0)
            .column("NAME", |it| &it.1.name)
            .column(">SIZE", |it| it.1.size.to_string())
            .column("~CONTENTS", |it| &it.1.note)
            .draw(screen)
    })
}

/// Repeats the order, which a change of the leader loses, until the directory is gone.
async fn delete(client: &MachineClient, machine: &str, id: &SetAsideId) -> Result<(), Failure> {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        client.on_any(|at| client.delete_set_aside(at, id)).await?;
        let ordered = Instant::now();
        let error = loop {
            sleep(POLL_INTERVAL).await;
            let machines = client.on_any(|at| client.list(at, &())).await?;
            match directories(named(&machines, machine)?)?.iter().find(|it| it.name == id.name) {
                None => return Ok(()),
                Some(found) if ordered.elapsed() >= ORDER_TIME => break found.error.clone(),
                Some(_) => {}
            }
        };
        if let Some(error) = error {
            return Err(Failure::failed(format!("{machine}: {error}")));
        }
    }
    Err(Failure::failed(format!(
        "{machine} is still deleting it; see `drigs cluster set-aside list`"
    )))
}

fn named<'a>(machines: &'a [MachineView], name: &str) -> Result<&'a MachineView, Failure> {
    let found = machines.iter().filter(|it| it.report.name == name).max_by_key(|it| it.online);
    found.ok_or_else(|| not_found(format!("there is no machine {name}")))
}

fn directories(view: &MachineView) -> Result<&[SetAside], Failure> {
    let cause = match &view.report.health {
        _ if !view.online => "it is offline; start it",
        Some(health) => return Ok(&health.set_aside),
        None => "it has not reported yet; try again",
    };
    Err(Failure::failed(format!(
        "the set-aside data of {} is unknown, because {cause}",
        view.report.name
    )))
}

fn not_found(cause: String) -> Failure {
    ApiError::new(ErrorKind::NotFound, format!("{cause}; see `drigs cluster set-aside list`"))
        .into()
}
