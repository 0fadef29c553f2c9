//! `drigs cluster upgrade`: orders one machine after another to try a new program. Each machine rolls back by itself, so the command
//! can be interrupted and repeated.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use tokio::time::{Instant, sleep};

use super::machines::connect;
use crate::{Failure, Session};
use drigs_client::api::{
    ApiError, ClusterView, Consistency, ErrorKind,
    machines::{MachineReport, MachineRole, MachineView, ProgramChunk, UpgradeOrder},
};
use drigs_client::package::{self, Program};
use drigs_client::rpc::machines::MachineClient;
use drigs_core::model::{ProblemKind, Sort as _, counted};

#[derive(Args, Clone, Debug)]
pub struct UpgradeArgs {
    /// A DRIGS .deb or .tar.gz, or the program `drigs`
    file: PathBuf,
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for one machine to download and try a program.
const MACHINE_TIMEOUT: Duration = Duration::from_secs(900);
/// Time for which a controller that does not answer may be restarting.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for all machines to commit a program that they run.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(600);

pub async fn run(args: UpgradeArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let file = args.file.display();
    let program = package::read(&args.file)
        .map_err(|error| Failure::usage(format!("cannot use {file}: {error:#}")))?;
    let (client, _) = connect(session).await?;
    let (machines, cluster) = list_machines(&client, session).await?;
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
            None => pending.push(machine),
        }
    }
    if !pending.is_empty() {
        // A controller that is down goes first, because the others cannot restart without it.
        pending.order_by_key(|it| (it.controller_ready, it.report.controller == cluster.leader));
        client.on_any(|at| upload(&client, at, &program)).await?;
    }
    // A program that crashes as a controller would pass its probation on the other machines.
    let (first, others): (Vec<_>, Vec<_>) =
        pending.into_iter().partition(|it| it.report.controller.is_some());
    upgrade(&client, &first, &program, session).await?;
    if others.is_empty() { Ok(()) } else { upgrade(&client, &others, &program, session).await }
}

/// Upgrades the controllers of these machines and then their workers, and waits for the commit.
async fn upgrade(
    client: &MachineClient,
    machines: &[MachineView],
    program: &Program,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let controllers =
        machines.iter().filter(|it| it.report.controller.is_some()).map(|it| (it, true));
    for (view, controller_only) in controllers.chain(machines.iter().map(|it| (it, false))) {
        let machine = &view.report;
        if view.role == MachineRole::Voter {
            wait_for_other_voters(machine, session).await?;
        }
        let (name, daemon) = (&machine.name, if controller_only { "controller" } else { "worker" });
        session.screen.note(format!("upgrading the {daemon} on {name}"));
        let (id, program) = (rand::random(), program.hash.clone());
        let order = UpgradeOrder { id, machine: machine.machine, program, controller_only };
        carry_out(client, &order).await.map_err(|cause| {
            Failure::failed(format!("the upgrade stopped at the {daemon} on {name}: {cause}"))
        })?;
    }
    session.screen.note(format!("upgraded {}", counted(machines.len(), "machine")));
    wait_for_commits(client, machines, program, session).await
}

/// Waits briefly until the machines of all controllers that answer have reported, because the leader may have just started.
async fn list_machines(
    client: &MachineClient,
    session: &Session<'_>,
) -> Result<(Vec<MachineView>, ClusterView), Failure> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let machines = client.on_any(|at| client.list(at, &())).await?;
        let cluster = session.api.cluster().await?;
        let has_reported =
            |id| machines.iter().any(|it| it.online && it.report.controller == Some(id));
        let mut running = cluster.members.iter().filter(|it| it.reachable == Some(true));
        if running.all(|it| has_reported(it.id)) || Instant::now() >= deadline {
            return Ok((machines, cluster));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn reason_to_skip(machine: &MachineView, new: &Program) -> Option<String> {
    let MachineReport { program, architecture, accepts_upgrades, leaving, health, .. } =
        &machine.report;
    let has_controller = health.as_ref().is_none_or(|it| it.controller_program == new.hash);
    let crashes = health.iter().flat_map(|it| &it.problems).any(|it| it.is(ProblemKind::Crash));
    if *program == new.hash && has_controller {
        Some(String::from("it already has this program"))
    } else if *leaving {
        Some(String::from("it is leaving"))
    } else if !accepts_upgrades {
        Some(String::from("it has opted out"))
    } else if architecture != new.architecture {
        Some(format!("it needs the package for {architecture}"))
    } else {
        // The program may be the cause of these faults.
        let is_suspect = crashes || machine.role == MachineRole::Voter && !machine.controller_ready;
        let fault = machine.fault().filter(|_| !(is_suspect && machine.online));
        fault.map(|fault| format!("{fault}; it gets the program when it works again"))
    }
}

/// Waits until the other voters answer, so that restarting this machine's controller keeps the quorum.
async fn wait_for_other_voters(
    machine: &MachineReport,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + RESTART_TIMEOUT;
    loop {
        let cluster = session.api.cluster().await?;
        let mut others = cluster
            .members
            .iter()
            .filter(|it| it.role != "LEARNER" && Some(it.id) != machine.controller);
        let cause = match (others.find(|it| it.reachable != Some(true)), cluster.leader) {
            (None, Some(_)) => return Ok(()),
            (None, None) => String::from("there is no leader"),
            (Some(it), _) => format!("controller {} at {} is unreachable", it.id, it.address),
        };
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!(
                "restarting the voter on {} needs the other voters, and {cause}; repeat the upgrade when `drigs status` shows them all, \
                 or run `sudo drigs join --program FILE` on each machine",
                machine.name
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until no machine has the program on probation. Fails if one of the `upgraded` has returned to its previous program.
async fn wait_for_commits(
    client: &MachineClient,
    upgraded: &[MachineView],
    program: &Program,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let (deadline, mut has_waited) = (Instant::now() + COMMIT_TIMEOUT, false);
    loop {
        let machines = match client.on_any(|at| client.list(at, &())).await {
            Err(error) if error.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                continue;
            }
            machines => machines?,
        };
        // A controller that has just started may not know them all.
        let is_unknown =
            |it: &&MachineView| machines.iter().all(|m| m.report.machine != it.report.machine);
        let mut waiting =
            Vec::from_iter(upgraded.iter().filter(is_unknown).map(|it| it.report.name.as_str()));
        for MachineView { report, online, .. } in &machines {
            let is_upgraded = upgraded.iter().any(|it| it.report.machine == report.machine);
            let error = report.upgrade.as_ref().and_then(|it| it.error.as_ref());
            if let Some(error) = error.filter(|_| is_upgraded && report.program != program.hash) {
                return Err(Failure::failed(format!(
                    "the upgrade failed on {}: {error}",
                    report.name
                )));
            }
            let on_probation = report.health.as_ref().is_some_and(|it| it.on_probation);
            match *online && report.program == program.hash {
                true if !on_probation => {}
                false if !is_upgraded => {}
                true | false => waiting.push(report.name.as_str()),
            }
        }
        if waiting.is_empty() {
            if has_waited {
                session.screen.note("the upgrade is committed");
            }
            return Ok(());
        }
        if !std::mem::replace(&mut has_waited, true) {
            session.screen.note("waiting until the program has run for a minute; a machine on which it crashes returns to its previous one");
        }
        if Instant::now() >= deadline {
            let names = waiting.join(", ");
            return Err(Failure::failed(format!(
                "the upgrade is not committed on {names}; see `drigs status`"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn upload(client: &MachineClient, at: String, program: &Program) -> Result<(), ApiError> {
    for (index, data) in program.bytes.chunks(ProgramChunk::SIZE).enumerate() {
        let (offset, data) = ((index * ProgramChunk::SIZE) as u64, program.bytes.slice_ref(data));
        let chunk = ProgramChunk { program: program.hash.clone(), offset, data };
        // A controller that keeps crashing still has the earlier chunks when it returns.
        let deadline = Instant::now() + RESTART_TIMEOUT;
        while let Err(error) = client.put_program(at.clone(), &chunk).await {
            if index == 0 || error.kind != ErrorKind::Unavailable || Instant::now() >= deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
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
                // The worker may need the new program to work.
                (_, Some(result))
                    if order.controller_only && view.controller_ready && result.error.is_none() =>
                {
                    return Ok(());
                }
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
