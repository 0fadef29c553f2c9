//! `drigs cluster upgrade`: orders one machine after another to try a new program. Each machine rolls back by itself, so the command
//! can be interrupted and repeated.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use tokio::time::{Instant, sleep};

use super::{
    machines::connect,
    package::{self, Program},
};
use crate::{Failure, Session};
use drigs_client::api::{
    ApiError, Consistency, ErrorKind,
    machines::{MachineReport, MachineView, ProgramChunk, UpgradeOrder},
};
use drigs_client::rpc::machines::MachineClient;
use drigs_core::model::counted;

#[derive(Args, Clone, Debug)]
pub struct UpgradeArgs {
    /// A DRIGS .deb or .tar.gz, or the program `drigs`
    file: PathBuf,
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for one machine to download and try a program.
const MACHINE_TIMEOUT: Duration = Duration::from_secs(900);
const CONTROLLERS_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn run(args: UpgradeArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let file = args.file.display();
    let program = package::read(&args.file)
        .map_err(|error| Failure::usage(format!("cannot use {file}: {error:#}")))?;
    let (client, _) = connect(session).await?;
    let machines = client.on_any(|at| client.list(at, &())).await?;
    if machines.iter().all(|it| it.report.architecture != program.architecture) {
        return Err(Failure::usage(format!(
            "{file} is for {}, and no machine has that architecture; use the package for {}",
            program.architecture,
            machines.first().map_or("theirs", |it| &it.report.architecture)
        )));
    }
    let workers = session.api.workers(Consistency::Linearizable).await?;
    for worker in workers.iter().filter(|it| machines.iter().all(|m| m.report.name != it.name)) {
        session.screen.note(format!("skipping {}: no machine agent reports it", worker.name));
    }
    let mut pending = Vec::new();
    for machine in machines {
        match reason_to_skip(&machine, &program) {
            Some(why) => session.screen.note(format!("skipping {}: {why}", machine.report.name)),
            None => pending.push(machine.report),
        }
    }
    if !pending.is_empty() {
        let leader = wait_for_controllers(session).await?;
        pending.sort_by_key(|it| it.controller == Some(leader));
        client.on_any(|at| upload(&client, at, &program)).await?;
    }
    let controllers = pending.iter().filter(|it| it.controller.is_some()).map(|it| (it, true));
    for (machine, controller_only) in controllers.chain(pending.iter().map(|it| (it, false))) {
        wait_for_controllers(session).await?;
        let (name, daemon) = (&machine.name, if controller_only { "controller" } else { "worker" });
        session.screen.note(format!("upgrading the {daemon} on {name}"));
        let (id, program) = (rand::random(), program.hash.clone());
        let order = UpgradeOrder { id, machine: machine.machine, program, controller_only };
        carry_out(&client, &order).await.map_err(|cause| {
            Failure::failed(format!("the upgrade stopped at the {daemon} on {name}: {cause}"))
        })?;
    }
    session.screen.note(format!("upgraded {}", counted(pending.len(), "machine")));
    Ok(())
}

fn reason_to_skip(machine: &MachineView, new: &Program) -> Option<String> {
    let MachineReport { program, architecture, accepts_upgrades, leaving, .. } = &machine.report;
    if *program == new.hash {
        Some(String::from("it already has this program"))
    } else if *leaving {
        Some(String::from("it is leaving"))
    } else if !accepts_upgrades {
        Some(String::from("it has opted out"))
    } else if architecture != new.architecture {
        Some(format!("it needs the package for {architecture}"))
    } else {
        machine.fault().map(|fault| format!("{fault}; repeat the upgrade when it works"))
    }
}

/// Returns the leader's id once all controllers answer, so that restarting one keeps the quorum.
async fn wait_for_controllers(session: &Session<'_>) -> Result<u64, Failure> {
    let deadline = Instant::now() + CONTROLLERS_TIMEOUT;
    loop {
        let cluster = session.api.cluster().await?;
        let down = cluster.members.iter().find(|it| it.reachable != Some(true));
        let cause = match (down, cluster.leader) {
            (None, Some(leader)) => return Ok(leader),
            (None, None) => String::from("there is no leader"),
            (Some(it), _) => format!("controller {} at {} is unreachable", it.id, it.address),
        };
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!(
                "an upgrade needs all controllers, and {cause}; repeat it when `drigs cluster status` shows them all"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn upload(client: &MachineClient, at: String, program: &Program) -> Result<(), ApiError> {
    for (index, data) in program.bytes.chunks(ProgramChunk::SIZE).enumerate() {
        let (offset, data) = ((index * ProgramChunk::SIZE) as u64, program.bytes.slice_ref(data));
        let chunk = ProgramChunk { program: program.hash.clone(), offset, data };
        client.put_program(at.clone(), &chunk).await?;
    }
    Ok(())
}

/// Repeats an order until the machine has a result and works again.
async fn carry_out(client: &MachineClient, order: &UpgradeOrder) -> Result<(), String> {
    let deadline = Instant::now() + MACHINE_TIMEOUT;
    loop {
        let status = match client.on_any(|at| client.upgrade(at, order)).await {
            Ok(view) => match (view.fault(), view.report.upgrade.filter(|it| it.id == order.id)) {
                (None, Some(result)) => return result.error.map_or(Ok(()), Err),
                (fault, result) => result.and_then(|it| it.error).or(fault),
            },
            // The only voter may be restarting.
            Err(error) if error.kind == ErrorKind::Unavailable => Some(error.message),
            Err(error) => return Err(error.message),
        };
        if Instant::now() >= deadline {
            let status = status.as_deref().unwrap_or("no result");
            return Err(format!("timed out ({status}); see `drigs cluster machines`"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
