//! Judges a lab's machines. A candidate is *healthy* if it could take over a controller now: it has a program that supports the
//! cluster's feature level, the job data or room for it, and a port that the others can call.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{registry::Machine, survey::Survey};
use crate::raft::{Member, NodeId};
use drigs_client::api::machines::MachineReport;
use drigs_client::firewall::Firewall;
use drigs_core::model::{Bytes, Millis, Problem, ProblemKind, Timestamp, counted};

/// What a controller knows about the lab.
pub struct Facts<'a> {
    pub machines: Vec<&'a Machine>,
    /// Whether cluster time is ahead of the voters' clocks, which is a problem of its own.
    pub is_time_ahead: bool,
    pub members: &'a [Member],
    /// The members that do not answer.
    pub down: &'a BTreeSet<NodeId>,
    /// The time until each of those counts as dead. Only the leader knows it.
    pub dead_in: BTreeMap<NodeId, Duration>,
    pub survey: &'a Survey,
    pub level: u32,
    /// The hash of this controller's program.
    pub program: &'a str,
    pub backup_every: Millis,
    pub now: Timestamp,
    /// Time since this controller started.
    pub uptime: Duration,
}

/// Time for which a controller that has just started collects reports before it draws conclusions from missing ones.
pub const WARM_UP: Duration = Duration::from_secs(15);
/// Time that a backup may be late beyond one missed interval, and that the first may take.
const BACKUP_GRACE: Millis = Millis::from_secs(120);
/// The largest difference between two clocks that is no problem.
pub const MAX_CLOCK_OFFSET: Millis = Millis::from_secs(60);
const SET_CLOCK: &str = "compare `date` on the machines, and run `timedatectl set-ntp true` where it is wrong; the machine then continues by itself";
const UPGRADE: &str =
    "run `drigs cluster upgrade FILE`, or `sudo drigs join --program FILE` on that machine";

impl Facts<'_> {
    pub fn problems(&self) -> Vec<Problem> {
        let of_machines = self.machines.iter().flat_map(|it| self.problems_of(it));
        of_machines.chain(self.old_backup()).collect()
    }

    pub fn problems_of(&self, machine: &Machine) -> Vec<Problem> {
        let (report, member) = (&machine.report, machine.member(self.members));
        let controller = member.map(|it| it.id);
        let mut problems = match machine.is_online() {
            _ if report.leaving => return Vec::new(),
            true => {
                let stopped = self.stopped(machine, member);
                [self.obstacles(machine), Vec::from_iter(stopped)].concat()
            }
            false if machine.rejects_dates => {
                let cause = "it cannot report, because by its clock the controller's certificate has expired or is not valid yet";
                vec![Problem::new(ProblemKind::Clock, cause, SET_CLOCK)]
            }
            false => Vec::from_iter(self.offline(machine, member)),
        };
        problems.iter_mut().for_each(|it| it.controller = controller);
        if machine.is_online() {
            if problems.iter().all(|it| !it.is(ProblemKind::Program)) {
                problems.extend(self.other_program(report));
            }
            let failure = machine.failure.as_ref().map(|(_, cause)| cause);
            problems.extend(
                failure.map(|it| Problem::new(ProblemKind::Port, it, self.open_port(machine))),
            );
            problems.extend(reported(report));
            problems.extend(self.wrong_clock(machine, controller));
            // A known cause replaces the guess that a port is closed.
            if problems.iter().any(|it| {
                it.controller.is_some() && (it.is(ProblemKind::Crash) || it.is(ProblemKind::Clock))
            }) {
                let guess = self.open_port(machine);
                problems.retain(|it| !it.is(ProblemKind::Controller) && it.remedy != guess);
            }
        }
        problems.into_iter().map(|it| it.on(&report.name)).collect()
    }

    /// Returns why an online candidate is not healthy.
    pub fn obstacles(&self, machine: &Machine) -> Vec<Problem> {
        let MachineReport { address: Some(address), health, .. } = &machine.report else {
            return Vec::new();
        };
        let (member, mut found) = (machine.member(self.members), Vec::new());
        if let Some(level) =
            health.as_ref().map(|it| it.feature_level).filter(|it| *it < self.level)
        {
            let cause = format!(
                "its program supports feature level {level}, and the cluster is at {}",
                self.level
            );
            found.push(Problem::new(ProblemKind::Program, cause, UPGRADE));
        }
        let needed = if member.is_some() { Bytes(0) } else { self.survey.used() };
        let lacking = member.and_then(|it| self.survey.lacking(it.id)).unwrap_or(0);
        if let Some(room) = health.as_ref().map(|it| it.room).filter(|room| *room <= needed) {
            let cause = match member {
                Some(_) => String::from("its disk has no room for more job data"),
                None => format!("its disk has room for {room} of job data, and there is {needed}"),
            };
            found.push(Problem::new(ProblemKind::Storage, cause, "free space on that disk"));
        } else if lacking > 0 {
            let cause = format!("it lacks {} of job data", counted(lacking, "chunk"));
            let remedy = "`drigs storage status` says why it cannot copy them";
            found.push(Problem::new(ProblemKind::Storage, cause, remedy));
        }
        let caller = match member {
            Some(member) => self.failed_caller(member),
            None => (self.survey.ports.get(address) == Some(&false)).then_some("the leader"),
        };
        found.extend(caller.map(|caller| {
            Problem::new(
                ProblemKind::Port,
                format!("{caller} cannot call {address}"),
                self.open_port(machine),
            )
        }));
        found
    }

    fn wrong_clock(&self, machine: &Machine, controller: Option<NodeId>) -> Option<Problem> {
        let offset = machine.clock_offset;
        if self.is_time_ahead || offset.unsigned_abs() <= MAX_CLOCK_OFFSET.0 {
            return None;
        }
        let by = Millis::from_secs((offset.unsigned_abs() + 500) / 1000);
        let cause = format!(
            "its clock is {by} {} cluster time",
            if offset > 0 { "ahead of" } else { "behind" }
        );
        let controller = controller.filter(|it| self.down.contains(it));
        Some(Problem { controller, ..Problem::new(ProblemKind::Clock, cause, SET_CLOCK) })
    }

    fn open_port(&self, machine: &Machine) -> String {
        let is_starting = |it: &&Machine| {
            it.is_online()
                && it.online_since.elapsed() < WARM_UP
                && it.member(self.members).is_some()
        };
        if machine.member(self.members).is_some() && self.machines.iter().any(is_starting) {
            return String::from("wait a few seconds, because a machine has just started");
        }
        let others = self.machines.iter().filter(|it| it.report.name != machine.report.name);
        let others = others.filter_map(|it| it.report.address.as_ref()?.parse().ok());
        let commands =
            Firewall::allow_in_any(&Vec::from_iter(others.map(|it: std::net::SocketAddr| it.ip())));
        format!(
            "check that the other machines can reach that port; to open a firewall, run there {commands}"
        )
    }

    /// Returns a voter's machine that cannot call a member which runs.
    fn failed_caller(&self, member: &Member) -> Option<&str> {
        let fails = |it: &&&Machine| {
            it.is_online()
                && it.member(self.members).is_some_and(|own| own.voter && own.id != member.id)
                && it.report.health.as_ref().is_some_and(|it| it.unreachable.contains(&member.id))
        };
        let caller = self.machines.iter().find(fails).filter(|_| !self.down.contains(&member.id));
        caller.map(|it| it.report.name.as_str())
    }

    fn stopped(&self, machine: &Machine, member: Option<&Member>) -> Option<Problem> {
        let member = member.filter(|it| self.down.contains(&it.id))?;
        let cause =
            format!("its controller at {} is unreachable{}", member.address, self.outlook(member));
        let remedy = match &machine.report.health {
            Some(health) if health.unreachable.contains(&member.id) => String::from(
                "its own machine cannot call it either; if this lasts, `sudo drigs join` there shows the cause",
            ),
            Some(_) | None => format!(
                "{}; `sudo drigs join` on that machine shows other causes",
                self.open_port(machine)
            ),
        };
        Some(Problem::new(ProblemKind::Controller, cause, remedy))
    }

    /// A machine that is no candidate is covered by its worker's problem.
    fn offline(&self, machine: &Machine, member: Option<&Member>) -> Option<Problem> {
        let MachineReport { name, address, .. } = &machine.report;
        if address.is_none() || machine.heard_at.is_none() && self.uptime < WARM_UP {
            return None;
        }
        let cause = match member {
            Some(member) if !self.down.contains(&member.id) => {
                String::from("its agent does not report")
            }
            Some(member) => format!("it is offline{}", self.outlook(member)),
            None => String::from("it is offline"),
        };
        let replace =
            if member.is_some() { "; then have a spare, or join another machine" } else { "" };
        let remedy = start_or_forget(name) + replace;
        Some(Problem::new(ProblemKind::Offline, cause, remedy))
    }

    /// Says when a member that does not answer will be replaced.
    fn outlook(&self, member: &Member) -> String {
        let is_successor = |it: &&Machine| {
            let is_free = it.member(self.members).is_none_or(|own| !own.voter && own != member);
            is_free && it.is_candidate() && self.obstacles(it).is_empty()
        };
        match self.dead_in.get(&member.id).map(Duration::as_secs) {
            None => String::new(),
            Some(_) if !self.machines.iter().any(is_successor) => {
                String::from(", and no healthy spare can replace its controller")
            }
            Some(0) => String::from(", and a spare is replacing its controller"),
            Some(wait) => {
                format!(", and a spare replaces its controller in {}", Millis::from_secs(wait))
            }
        }
    }

    /// Programs for two architectures can only be compared by their versions.
    fn other_program(&self, report: &MachineReport) -> Option<Problem> {
        let controller =
            report.health.as_ref().map_or(&report.program, |it| &it.controller_program);
        let own_version = env!("CARGO_PKG_VERSION");
        let is_same = match report.architecture == std::env::consts::ARCH {
            true => report.program == self.program && controller == self.program,
            false => report.version == own_version,
        };
        if is_same || self.machines.iter().any(|it| it.is_online() && it.is_upgrading()) {
            return None;
        }
        let program = if report.program == self.program { controller } else { &report.program };
        let error = report.upgrade.as_ref().and_then(|it| it.error.as_ref());
        let cause = format!(
            "it runs {} ({program:.8}), and the leading controller {own_version} ({:.8}){}",
            report.version,
            self.program,
            error.map_or_else(String::new, |it| format!("; its last upgrade failed: {it:.1000}"))
        );
        Some(Problem::new(ProblemKind::Program, cause, UPGRADE))
    }

    fn old_backup(&self) -> Option<Problem> {
        let online = self.machines.iter().filter(|it| it.is_online());
        // Each machine dates its backups by its own clock.
        let taken_at = |it: &&Machine| {
            Some(Timestamp(
                it.report.backup_at?.0.saturating_add_signed(it.clock_offset.saturating_neg()),
            ))
        };
        let cause = match online.filter_map(taken_at).max() {
            _ if self.uptime < WARM_UP => return None,
            None if self.uptime < BACKUP_GRACE.to_duration() => return None,
            None => String::from("no machine that is online has a complete backup"),
            Some(at) if self.now.since(at).0 <= 2 * self.backup_every.0 + BACKUP_GRACE.0 => {
                return None;
            }
            Some(at) => {
                format!(
                    "the newest backup is {} old",
                    Millis::from_secs(self.now.since(at).0 / 1000)
                )
            }
        };
        let remedy = "`drigs cluster machines` shows why backups fail; meanwhile, run `drigs cluster backup FILE`";
        Some(Problem::new(ProblemKind::Backup, cause, remedy))
    }
}

/// Returns the remedy for a machine that does not answer.
pub fn start_or_forget(name: &str) -> String {
    format!(
        "start it; only if it is gone for good, run `drigs worker delete {name}`, which gives up its running jobs and unsaved results, and runs jobs twice if it is merely cut off"
    )
}

/// Returns the problems that a machine's agent has found. A controller that keeps exiting cannot take over.
fn reported(report: &MachineReport) -> Vec<Problem> {
    let Some(health) = &report.health else {
        let remedy = "see the log of the machine's agent";
        return report
            .problems
            .iter()
            .map(|it| Problem::new(ProblemKind::Agent, it, remedy))
            .collect();
    };
    let own =
        |it: &Problem| Problem { controller: it.controller.and(report.controller), ..it.clone() };
    health.problems.iter().map(own).collect()
}

#[cfg(test)]
mod tests;
