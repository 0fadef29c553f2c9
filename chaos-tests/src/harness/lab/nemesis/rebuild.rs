//! `drigs init --restore` and `drigs init --recover`, which start a new lineage of the lab.
//!
//! A restore discards the log after its backup. So that the record stays one history, nothing is recorded between the backup and the
//! restore, and the old log is exported only up to the backup. The new log continues it.

use std::{collections::BTreeSet, fs, slice, thread, time::Duration};

use anyhow::{Context as _, ensure};
use drigs_client::api::Api as _;
use serde_json::Value;

use super::{Injection, firewall};
use crate::harness::{
    lab::{health, logs, machine::SCRATCH, operator::Lab, trial},
    process::run,
    target::Target as _,
};

#[derive(Clone, Copy, PartialEq)]
pub enum Recovery {
    Confirmed,
    /// The recovery is confirmed, and a user then writes to the recovered cluster.
    Used,
}

struct Backup {
    path: String,
    /// The index of its last log entry.
    index: u64,
}

/// How long the majority goes on working beside a recovered cluster.
const MAJORITY_AGE: Duration = Duration::from_secs(35);

/// All machines lose power, and one restores a backup. With a `count` of 2, a later backup is restored first.
pub fn restore(injection: &mut Injection, count: usize) -> anyhow::Result<()> {
    let backups = take_backups(injection.lab, count)?;
    let (leader, names) = (injection.leader()?, injection.lab.names());
    injection.begin(&names);
    injection.lab.power_off(&names)?;
    export_old_log(injection.lab, &leader, &backups[0])?;
    for backup in backups.iter().rev() {
        injection.lab.power_off(&names)?;
        let name = injection.any_machine();
        restore_on(injection, &name, backup)?;
        injection.lab.heal()?;
        health::wait_until_redundant(injection.lab)?;
    }
    resume_clients(injection.lab);
    Ok(())
}

/// Two voters reach only each other, and the third restores a backup. When the link returns, they must give way.
pub fn restore_beside_majority(injection: &mut Injection) -> anyhow::Result<()> {
    let backups = take_backups(injection.lab, 1)?;
    let voters = injection.voters(3)?;
    injection.begin(&voters);
    for (own, other) in [(1, 2), (2, 1)] {
        let machines = &injection.lab.machines;
        let condition = format!("ip saddr != {}", machines[&voters[other]].ip());
        firewall::block(&machines[&voters[own]], &condition)?;
    }
    injection.lab.power_off(&voters[..1])?;
    export_old_log(injection.lab, &voters[0], &backups[0])?;
    restore_on(injection, &voters[0], &backups[0])?;
    injection.pause(0.0..40.0);
    injection.lab.heal()?;
    health::wait_until_redundant(injection.lab)?;
    resume_clients(injection.lab);
    Ok(())
}

/// A voter boots without its link, and recovers the lab, while the others work. They must win: by themselves, or by
/// `drigs cluster choose` if the recovery has accepted a write.
pub fn recover_unplugged(injection: &mut Injection, recovery: Recovery) -> anyhow::Result<()> {
    let name = injection.voters(1)?.remove(0);
    injection.begin(slice::from_ref(&name));
    injection.lab.power_off(slice::from_ref(&name))?;
    trial::check_serves(injection.lab, injection.fault)?;
    let machine = injection.lab.power_on(&name)?;
    machine.start(&["init", "--recover", "--yes"], "")?;
    machine.wait_until_ready()?;
    injection.observed("the machine leads a cluster of its own");
    let lab = &mut *injection.lab;
    thread::sleep(MAJORITY_AGE);
    if recovery == Recovery::Used {
        // The replay checker reports this job if it is there at the end.
        health::within(30, || lab.access.run_on(&lab.machines[&name], &["submit", "--", "true"]))?;
    }
    // A client that reached the recovered controller would get answers that are rightly lost.
    lab.stop_clients()?;
    let has_written = recovery == Recovery::Used || has_stored_artifacts(lab, &name)?;
    lab.heal()?;
    if has_written {
        choose_majority(lab, &name)?;
    }
    let winner = health::within(health::RECOVERY_SECONDS, || only_lineage(lab, &name))?;
    lab.has_lost_history = winner != lab.access.cluster_id();
    // The checkers show what was lost.
    lab.access.follow(winner);
    health::wait_until_redundant(lab)?;
    lab.load.start();
    ensure!(!lab.has_lost_history, "the recovery replaced the working majority");
    Ok(())
}

/// Returns whether a job that was unfinished at the recovery has stored its artifact in the recovered cluster, which is a write.
fn has_stored_artifacts(lab: &Lab, recovered: &str) -> anyhow::Result<bool> {
    let log = logs::read(&lab.machines[recovered])?;
    let since_recovery = log.rsplit("BeginGeneration").next().unwrap_or_default();
    Ok(since_recovery
        .lines()
        .any(|it| it.contains(r#""Commit""#) && it.contains(r#""kind":"artifacts""#)))
}

/// Waits until both clusters list the conflict, and then keeps the one that the record follows.
fn choose_majority(lab: &Lab, recovered: &str) -> anyhow::Result<()> {
    let (id, status) = (lab.access.cluster_id(), ["status", "-o", "json"]);
    health::within(health::RECOVERY_SECONDS, || {
        let sides =
            [lab.access.run_drigs(&status)?, lab.access.run_on(&lab.machines[recovered], &status)?];
        let remedy = format!("drigs cluster choose {id}");
        ensure!(
            sides.iter().all(|it| it.contains(&remedy)),
            "a side does not list the conflict: {sides:?}"
        );
        Ok(())
    })?;
    lab.access.run_drigs(&["cluster", "choose", &id, "--yes"]).map(drop)
}

/// Returns the cluster id on which all controllers agree, once `name` runs none of another cluster.
fn only_lineage(lab: &Lab, name: &str) -> anyhow::Result<String> {
    let ids: BTreeSet<String> = lab.access.views().into_iter().map(|it| it.cluster_id).collect();
    ensure!(ids.len() == 1, "the lab is in the clusters {ids:?}");
    let id = ids.into_iter().next().expect("there is one");
    if id == lab.access.cluster_id() {
        health::reports(lab).with_context(|| format!("{name} has not returned"))?;
    }
    Ok(id)
}

/// Stops the clients, and keeps `count` of the lab's own backups, oldest first. Each is followed by a job that it lacks.
fn take_backups(lab: &mut Lab, count: usize) -> anyhow::Result<Vec<Backup>> {
    lab.stop_clients()?;
    lab.wait_for_jobs()?;
    lab.access.record_health(false);
    let mut backups = Vec::new();
    for number in 0..count {
        let leader = lab.roles()?.leader.context("no machine leads")?;
        let leader = lab.access.direct(&lab.machines[&leader].address())?;
        let end = lab.runtime.block_on(leader.cluster())?.last_log.context("the log is empty")?;
        let path = format!("{SCRATCH}/backup-{number}");
        backups.push(health::within(90, || copy_backup(lab, end, &path))?);
        // The replay checker reports this job if it is still there at the end.
        lab.access.run_drigs(&["submit", "--name", "after-backup", "--", "true"])?;
    }
    // Every voter must have the backups' entries, whichever log is exported.
    let last = backups.iter().map(|it| it.index).max();
    health::within(30, || {
        let members = lab.access.view()?.members;
        ensure!(members.iter().all(|it| it.applied > last), "a replica lags: {members:?}");
        Ok(())
    })?;
    Ok(backups)
}

/// Copies a machine's newest backup to `path`, if it has the log entry `index`.
fn copy_backup(lab: &Lab, index: u64, path: &str) -> anyhow::Result<Backup> {
    let dirs = lab.machines.values().filter_map(|it| fs::read_dir(it.dir().join("backups")).ok());
    // A complete backup is named by its time.
    let is_complete = |name: &str| name.ends_with(|it: char| it.is_ascii_digit());
    let all =
        dirs.flatten().flatten().filter(|it| it.file_name().to_str().is_some_and(is_complete));
    let newest = all.max_by_key(fs::DirEntry::file_name).context("no machine has a backup")?;
    let _ = fs::remove_dir_all(path);
    run("cp", &["-a", &newest.path().to_string_lossy(), path])?;
    let file = format!("{path}/cluster.drigs");
    let header = lab.access.run_drigs(&["cluster", "inspect-backup", "-o", "json", &file])?;
    let found = serde_json::from_str::<Value>(&header)?["applied_index"].as_u64();
    let found = found.context("the backup has no index")?;
    ensure!(found >= index, "the newest backup ends at entry {found}, before {index}");
    Ok(Backup { path: path.to_owned(), index: found })
}

fn resume_clients(lab: &mut Lab) {
    lab.access.record_health(true);
    lab.load.start();
}

fn export_old_log(lab: &mut Lab, name: &str, backup: &Backup) -> anyhow::Result<()> {
    lab.logs.save(&lab.machines[name], backup.index)
}

/// Restores a backup on a machine that is off, with confirmation if the program asks for one.
fn restore_on(injection: &mut Injection, name: &str, backup: &Backup) -> anyhow::Result<()> {
    let mut init = vec!["init", "--restore", &backup.path];
    if injection.has_flag("init", "--yes")? {
        init.push("--yes");
    }
    let machine = injection.lab.power_on(name)?;
    machine.plug()?;
    machine.start(&init, "")?;
    machine.wait_until_ready()?;
    injection.observed(format!("{name} restored the state at entry {}", backup.index));
    injection.lab.follow(name)
}
