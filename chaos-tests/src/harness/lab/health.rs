//! Waits for the states that a lab must reach.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use super::operator::Lab;
use crate::{harness::target::Target as _, history::survives_failure};

/// Time allowed for the lab to recover from a fault.
pub const RECOVERY_SECONDS: u64 = 150;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Repeats `attempt` until it succeeds. After `seconds`, returns its last error.
pub fn within<T>(
    seconds: u64,
    mut attempt: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => return result.with_context(|| format!("after {seconds} s")),
        }
    }
}

/// Waits until the lab is one cluster with all its voters, and all its machines work.
pub fn wait_until_settled(lab: &Lab) -> anyhow::Result<()> {
    within(RECOVERY_SECONDS, || check_settled(lab)).context("the lab did not recover")
}

/// Also waits until `drigs status` says that the lab survives a failure, unless it has only one voter.
pub fn wait_until_redundant(lab: &Lab) -> anyhow::Result<()> {
    let check = || {
        check_settled(lab)?;
        if lab.full_strength().1 == 1 {
            return Ok(());
        }
        let line = redundancy(lab)?;
        if survives_failure(&line) != Some(true) {
            let status: Value =
                serde_json::from_str(&lab.access.run_drigs(&["status", "-o", "json"])?)?;
            bail!("`drigs status` says: {line}; problems: {}", status["problems"]);
        }
        Ok(())
    };
    within(RECOVERY_SECONDS, check).context("the lab did not recover")
}

/// Returns what `drigs status` prints after the word `Redundancy`.
pub fn redundancy(lab: &Lab) -> anyhow::Result<String> {
    // The exit code may tell of other problems.
    let output = lab.access.command(&["status"], 15).output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let line = printed.lines().find_map(|line| line.strip_prefix("Redundancy"));
    let error = String::from_utf8_lossy(&output.stderr);
    Ok(line
        .with_context(|| format!("`drigs status` has no redundancy: {error}"))?
        .trim()
        .to_owned())
}

/// Returns the entry of `drigs cluster machines` for each machine of the lab.
pub fn reports(lab: &Lab) -> anyhow::Result<Vec<Value>> {
    let listed = lab.access.run_drigs(&["cluster", "machines", "-o", "json"])?;
    let listed: Vec<Value> = serde_json::from_str(&listed)?;
    let find = |name: &String| {
        let found = listed.iter().find(|it| it["name"] == **name && it["online"] == true);
        found.cloned().with_context(|| format!("{name} is not online"))
    };
    lab.machines.keys().map(find).collect()
}

fn check_settled(lab: &Lab) -> anyhow::Result<()> {
    let (views, own) = (lab.access.views(), lab.access.view()?);
    for view in &views {
        let id = view.answered_by;
        ensure!(view.cluster_id == own.cluster_id, "controller {id} is in another cluster");
        ensure!(view.leader == own.leader, "controller {id} follows {:?}", view.leader);
    }
    let roles = lab.roles()?;
    ensure!(roles.leader.is_some(), "no machine leads");
    let (controllers, voters) = lab.full_strength();
    let is_complete =
        [views.len(), own.members.len(), roles.voters.len()] == [controllers, controllers, voters];
    ensure!(is_complete, "{} controllers answer, of {:?}", views.len(), own.members);
    for report in reports(lab)? {
        let worker = &report["worker"];
        let works = worker["last_heartbeat_ms_ago"].is_u64() && worker["fault"].is_null();
        let has_role = report["controller"].is_null() || report["controller_ready"] == true;
        ensure!(works && has_role && report["roles_settled"] == true, "not ready: {report}");
    }
    Ok(())
}
