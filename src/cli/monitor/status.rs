//! `drigs status`: shows a summary of the cluster.

use std::time::Duration;

use crate::{Failure, Session, Watch};
use drigs_client::api::{Api, StatusView, TaskCountsView};
use drigs_core::model::counted;

/// Timeout for checking whether any controller responds. `drigs status` uses that check to tell a cluster without a leader from
/// one that is unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const HOW_TO_START: &str = "\
To start a cluster on this machine:  drigs server
To try DRIGS with simulated GPUs:    drigs lab
To use an existing cluster:          export DRIGS_CONTROLLERS=HOST:7070
To check this machine:               drigs doctor --local";

pub async fn run(watch: Watch, session: &mut Session<'_>) -> Result<(), Failure> {
    let result = watch
        .run(session, async |session| {
            let status = session.api.status(session.consistency).await?;
            session.screen.show(&status, |_| text(&status))
        })
        .await;
    if session.screen.is_table()
        && result.as_ref().is_err_and(Failure::is_unreachable)
        && !has_controller(session.api).await
    {
        let gpus = session.doctor.describe_gpus().await.join("\n             ");
        let text = format!("Cluster      not reachable\nLocal GPUs   {gpus}\n\n{HOW_TO_START}\n\n");
        // A closed stdout must not replace the exit code for an unreachable cluster.
        let _ = session.screen.print(&text);
    }
    result
}

async fn has_controller(api: &dyn Api) -> bool {
    matches!(tokio::time::timeout(PROBE_TIMEOUT, api.cluster()).await, Ok(Ok(_)))
}

fn text(status: &StatusView) -> String {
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
    text
}
