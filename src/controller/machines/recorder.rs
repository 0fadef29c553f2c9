//! Keeps the lab's replicated records in line with what the leader sees.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::registry::{Machine, Registry};
use crate::{host::Host, raft::Member};
use drigs_client::api::machines::{MachineReport, UpgradeOrder};
use drigs_core::model::contest::{Counts, excess};
use drigs_core::model::{LabChange, LabProgram, Lineage, MachineRecord, Problem};
use drigs_core::state::State;

/// The problems of one term of leadership by key, with the times at which each was first and last seen.
pub struct Alerts {
    started: Instant,
    seen: BTreeMap<String, (Problem, Instant, Instant)>,
}

/// Time for which a problem must last before the admins are alerted, and be gone before it counts as new again.
const ALERT_AFTER: Duration = Duration::from_secs(60);

/// Returns the changes to the records of the machines, the program and the lineage.
pub fn changes(
    state: &State,
    registry: &Registry,
    members: &[Member],
    host: &Host,
    lineage: Lineage,
) -> Vec<LabChange> {
    let (lab, mut changes) = (&state.counters.lab, Vec::new());
    let has_worker = |machine| state.worker_of(machine).is_some();
    for Machine { report, .. } in registry.all().filter(|it| it.is_online()) {
        let (machine, old) = (report.machine, state.machines.get(&report.machine));
        let record = record(report, old, lab.program.as_ref());
        if has_worker(machine) && old != Some(&record) {
            changes.push(LabChange::PutMachine { machine, record: Some(record) });
        }
    }
    let removed = state.machines.keys().filter(|it| !has_worker(**it));
    changes.extend(removed.map(|&machine| LabChange::PutMachine { machine, record: None }));
    let architecture = std::env::consts::ARCH;
    let has_committed = |voter: &Member| {
        registry.all().filter(|it| it.is_online() && it.runs(voter.id, &voter.address)).any(|it| {
            let is_exempt = !it.report.accepts_upgrades || it.report.architecture != architecture;
            is_exempt || it.report.program == host.program && !it.is_upgrading()
        })
    };
    let mut voters = members.iter().filter(|it| it.voter && it.reachable == Some(true));
    if lab.program.as_ref().is_none_or(|it| it.hash != host.program)
        && !host.is_on_probation()
        && voters.all(has_committed)
    {
        changes.push(LabChange::SetProgram(LabProgram {
            hash: host.program.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            architecture: architecture.to_owned(),
            since: state.counters.now,
        }));
    }
    if lab.lineage.as_ref() != Some(&lineage) {
        changes.push(LabChange::SetLineage(lineage));
    }
    changes
}

/// Returns the next change to the records that decide between lineages.
pub fn work(
    state: &State,
    earlier: &Counts,
    replaces: Counts,
    is_clock_wrong: bool,
) -> Option<LabChange> {
    let lab = &state.counters.lab;
    if is_clock_wrong && (lab.work.is_dated || lab.work.rebuilt_at.is_some()) {
        return Some(LabChange::DistrustTimes);
    }
    let is_new = excess(earlier, &lab.work.earlier) > 0
        || replaces.iter().any(|(id, count)| lab.replaces.get(id) < Some(count));
    is_new.then(|| LabChange::Supersede { earlier: earlier.clone(), replaces })
}

/// Returns the order that gives a machine the lab's program. There is none during another upgrade, and none for a machine that has
/// had this program, has tried it, or has a later version.
pub fn missed_upgrade(state: &State, host: &Host, report: &MachineReport) -> Option<UpgradeOrder> {
    let program = state.counters.lab.program.as_ref().filter(|it| it.hash == host.program)?;
    let numbers =
        |version: &str| Vec::from_iter(version.split('.').map(|it| it.parse::<u64>().ok()));
    let (machine, id) = (report.machine, program.since.0);
    let is_due = report.accepts_upgrades
        && !report.leaving
        && report.program != program.hash
        && report.architecture == program.architecture
        && numbers(&report.version) <= numbers(&program.version)
        && report.upgrade.as_ref().is_none_or(|it| it.id != id)
        && state.machines.get(&machine).is_none_or(|it| it.upgraded_to != Some(program.since));
    is_due.then(|| UpgradeOrder {
        id,
        machine,
        program: program.hash.clone(),
        controller_only: false,
    })
}

fn record(
    report: &MachineReport,
    old: Option<&MachineRecord>,
    lab: Option<&LabProgram>,
) -> MachineRecord {
    let MachineReport { name, address, version, architecture, program, backup_at, .. } =
        report.clone();
    let upgraded_to = lab.filter(|it| it.hash == program).map(|it| it.since);
    let upgraded_to = upgraded_to.or(old.and_then(|it| it.upgraded_to));
    MachineRecord { name, address, version, architecture, program, upgraded_to, backup_at }
}

impl Alerts {
    pub fn new() -> Alerts {
        Alerts { started: Instant::now(), seen: BTreeMap::new() }
    }

    /// Notes the current problems, and returns the lasting ones if they differ from those in the state.
    pub fn update(&mut self, current: Vec<Problem>, state: &State) -> Option<LabChange> {
        let (now, alerted) = (Instant::now(), &state.counters.lab.alerted);
        for problem in current {
            let first = self.seen.get(&problem.key()).map_or(now, |(_, first, _)| *first);
            self.seen.insert(problem.key(), (problem, first, now));
        }
        self.seen.retain(|key, (_, _, last)| {
            *last == now || alerted.contains(key) && now - *last < ALERT_AFTER
        });
        let lasting = self
            .seen
            .iter()
            .filter(|(key, (_, first, _))| alerted.contains(*key) || now - *first >= ALERT_AFTER);
        let problems: Vec<Problem> = lasting.map(|(_, (problem, ..))| problem.clone()).collect();
        let is_same = problems.iter().map(Problem::key).eq(alerted.iter().cloned());
        (now - self.started >= ALERT_AFTER && !is_same)
            .then_some(LabChange::SetProblems { problems })
    }
}

#[cfg(test)]
mod tests;
