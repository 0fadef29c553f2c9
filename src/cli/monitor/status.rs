//! `drigs status`: shows a summary of the cluster.

use std::{path::Path, time::Duration};

use crate::{Failure, Session, Watch};
use drigs_client::api::{Api, MemberView, StatusView, TaskCountsView};
use drigs_core::model::{Problem, counted};

/// Timeout for checking whether any controller responds. `drigs status` uses that check to tell a cluster without a leader from
/// one that is unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Exists on a machine that root has set up for a lab.
const LAB_MACHINE: &str = "/var/lib/drigs/machine.json";
const HOW_TO_PROTECT: &str = "\
Protection   off, so one job can take all of a machine's memory, processes or disk
             to turn it on: drigs settings set --protection true\n";
const HOW_TO_SET_UP: &str = "To set up a cluster for a lab:       sudo drigs init";
const HOW_TO_START: &str = "\
To start a cluster on this machine:  drigs server
To try DRIGS with simulated GPUs:    drigs lab
To use an existing cluster:          export DRIGS_CONTROLLERS=HOST:7070
To check this machine:               drigs doctor --local";

pub async fn run(watch: Watch, session: &mut Session<'_>) -> Result<(), Failure> {
    let result = watch
        .run(session, async |session| {
            let status = session.api.status(session.consistency).await?;
            if !session.screen.is_table() {
                return session.screen.report(&status);
            }
            let cluster = session.api.cluster().await?;
            let mut text = text(&status, &cluster.members);
            if !session.api.rules(session.consistency).await?.settings.protection {
                text += HOW_TO_PROTECT;
            }
            session.screen.print(&text)
        })
        .await;
    if session.screen.is_table()
        && result.as_ref().is_err_and(Failure::is_unreachable)
        && !has_controller(session.api).await
    {
        let advice = match session.remote.map(|(_, connection)| connection) {
            // A lab has an outage, and the error says what to do.
            _ if Path::new(LAB_MACHINE).exists() => String::new(),
            Some(it) if it.login.is_some() => String::new(),
            Some(it) if !it.is_unconfigured() => format!("\n{HOW_TO_START}\n"),
            Some(_) | None => format!("\n{HOW_TO_SET_UP}\n{HOW_TO_START}\n"),
        };
        let gpus = session.doctor.describe_gpus().await.join("\n             ");
        let text = format!("Cluster      not reachable\nLocal GPUs   {gpus}\n{advice}\n");
        // A closed stdout must not replace the exit code for an unreachable cluster.
        let _ = session.screen.print(&text);
    }
    result
}

async fn has_controller(api: &dyn Api) -> bool {
    matches!(tokio::time::timeout(PROBE_TIMEOUT, api.cluster()).await, Ok(Ok(_)))
}

/// Says how many more voters can fail before the cluster stops working. Only those count that could take over now.
fn redundancy(members: &[MemberView], problems: &[Problem]) -> String {
    let is_healthy =
        |member: &&MemberView| problems.iter().all(|it| it.controller != Some(member.id));
    let is_up = |member: &&MemberView| member.reachable == Some(true);
    let (learners, voters): (Vec<_>, Vec<_>) = members.iter().partition(|it| it.role == "LEARNER");
    let (all, up) = (voters.len(), voters.iter().copied().filter(is_up).count());
    let unhealthy = up - voters.into_iter().filter(is_up).filter(is_healthy).count();
    let more = if up < all { "more " } else { "" };
    let verdict = match up.checked_sub(all / 2 + 1).map(|spare| spare.saturating_sub(unhealthy)) {
        None => String::from("no quorum"),
        Some(0) => format!("survives no {more}controller failures"),
        Some(spare) => format!("survives {}", counted(spare, &format!("{more}controller failure"))),
    };
    let learners = learners.into_iter().filter(is_up).filter(is_healthy);
    let copies = match learners.filter(|it| it.applied.is_some()).count() {
        0 => String::new(),
        count => format!(", with a copy on {}", counted(count, "learner")),
    };
    let but = if unhealthy > 0 {
        format!(", but {unhealthy} could not take over")
    } else {
        String::new()
    };
    format!("{verdict} ({up} of {} up{but}{copies})", counted(all, "voter"))
}

fn text(status: &StatusView, members: &[MemberView]) -> String {
    let leader = status.leader.map_or_else(
        || String::from("no leader: no jobs start until one is elected"),
        |leader| format!("leader is {leader}"),
    );
    let TaskCountsView { scheduled, recovering, completed, failed, cancelled, .. } = status.tasks;
    let mut text = String::new();
    let mut line = |name: &str, value: String| text.push_str(&format!("{name:<12} {value}\n"));
    line("Cluster", format!("{}, version {}", status.cluster_id, status.version));
    line(
        "Controllers",
        format!("{} of {} reachable, {leader}", status.controllers_reachable, status.controllers),
    );
    line("Redundancy", redundancy(members, &status.problems));
    line("Workers", format!("{} of {} ready", status.workers_ready, status.workers));
    line("CPUs", format!("{} of {} in use", status.cpus_used, status.cpus));
    line("Memory", format!("{} of {} in use", status.memory_used, status.memory));
    line("GPUs", format!("{} of {} in use", status.gpus_used, status.gpus));
    let waiting = counted(status.tasks.queued, "task");
    line("Waiting", format!("{waiting}, and {} held or blocked", status.tasks.pending));
    let running = counted(status.tasks.running, "task");
    line("Running", format!("{running}, {scheduled} starting, {recovering} recovering"));
    line("Finished", format!("{completed} completed, {failed} failed, {cancelled} cancelled"));
    line("Submitted", format!("{} so far", counted(status.jobs_submitted, "job")));
    for problem in &status.problems {
        line("Problem", problem.headline().replace(char::is_control, " "));
        line("", format!("fix: {}", problem.remedy.replace(char::is_control, " ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_voters_count_towards_redundancy() {
        // V is a voter and L a learner; lower case means unreachable; U is a voter with a problem.
        let member = |it: char| MemberView {
            role: String::from(if "Ll".contains(it) { "LEARNER" } else { "VOTER" }),
            reachable: Some(it.is_uppercase()),
            applied: Some(1),
            id: u64::from(it == 'U'),
            ..MemberView::default()
        };
        for (members, expected) in [
            ("VL", "survives no controller failures (1 of 1 voter up, with a copy on 1 learner)"),
            ("Vl", "survives no controller failures (1 of 1 voter up)"),
            ("VVVVv", "survives 1 more controller failure (4 of 5 voters up)"),
            ("VVV", "survives 1 controller failure (3 of 3 voters up)"),
            (
                "VVU",
                "survives no controller failures (3 of 3 voters up, but 1 could not take over)",
            ),
            ("VvvL", "no quorum (1 of 3 voters up, with a copy on 1 learner)"),
        ] {
            let problems = [Problem { controller: Some(1), ..Problem::default() }];
            assert_eq!(
                redundancy(&Vec::from_iter(members.chars().map(member)), &problems),
                expected
            );
        }
    }
}
