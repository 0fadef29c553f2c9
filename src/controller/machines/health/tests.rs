use tokio::time::Instant;

use super::*;
use drigs_client::api::{blob::StorageStatus, machines::MachineHealth};

/// The voters a, b and c and the spare d, with 100 bytes of job data.
struct Lab {
    machines: Vec<Machine>,
    down: BTreeSet<NodeId>,
    survey: Survey,
}

const NOW: Timestamp = Timestamp(1_000_000_000);

impl Lab {
    fn new() -> Lab {
        let machine = |(id, name): (u64, &str)| {
            let health = MachineHealth {
                feature_level: 17,
                controller_program: "new".into(),
                room: Bytes(1000),
                ..MachineHealth::default()
            };
            let report = MachineReport {
                name: name.into(),
                address: Some(format!("host{id}")),
                controller: (id <= 3).then_some(id),
                architecture: std::env::consts::ARCH.into(),
                program: "new".into(),
                backup_at: Some(NOW),
                health: Some(health),
                ..MachineReport::default()
            };
            Machine::new(report, Some(Instant::now()))
        };
        let copy = |controller| StorageStatus {
            controller,
            used_bytes: Bytes(100),
            missing_chunks: Some(0),
            ..StorageStatus::default()
        };
        Lab {
            machines: (1..).zip(["a", "b", "c", "d"]).map(machine).collect(),
            down: BTreeSet::new(),
            survey: Survey { copies: (1..=3).map(copy).collect(), ports: BTreeMap::new() },
        }
    }

    fn health(&mut self, index: usize) -> &mut MachineHealth {
        self.machines[index].report.health.as_mut().unwrap()
    }

    fn power_off(&mut self, index: usize) {
        self.machines[index].heard_at = None;
        self.down.extend(self.machines[index].report.controller);
    }

    fn problems(&self) -> Vec<Problem> {
        let member = |id| Member {
            id,
            address: format!("host{id}"),
            voter: true,
            reachable: None,
            matched: None,
            lag: None,
        };
        let facts = Facts {
            machines: self.machines.iter().collect(),
            is_time_ahead: false,
            members: &Vec::from_iter((1..=3).map(member)),
            down: &self.down,
            dead_in: self.down.iter().map(|id| (*id, Duration::from_secs(120))).collect(),
            survey: &self.survey,
            level: 17,
            program: "new",
            backup_every: Millis::from_hours(1),
            now: NOW,
            uptime: Duration::from_secs(3600),
        };
        facts.problems()
    }
}

/// `expected` has each problem's key, and `!` if its controller could not take over.
#[track_caller]
fn check(change: impl FnOnce(&mut Lab), expected: &str) -> Vec<Problem> {
    let mut lab = Lab::new();
    change(&mut lab);
    let problems = lab.problems();
    let summary = |it: &Problem| it.key() + if it.controller.is_some() { "!" } else { "" };
    assert_eq!(Vec::from_iter(problems.iter().map(summary)).join(", "), expected);
    assert!(problems.iter().all(|it| !it.cause.is_empty() && !it.remedy.is_empty()));
    problems
}

#[test]
fn a_machine_is_healthy_only_if_it_could_take_over() {
    check(|_| {}, "");
    check(|it| it.health(1).feature_level = 16, "program b!");
    check(|it| it.health(1).room = Bytes(0), "storage b!");
    check(|it| it.health(1).room = Bytes(50), "");
    check(|it| it.health(3).room = Bytes(50), "storage d");
    check(|it| it.survey.copies[2].missing_chunks = Some(4), "storage c!");
    check(|it| it.health(1).unreachable = vec![3], "port c!");
    check(|it| it.survey.ports = [("host4".into(), false)].into(), "port d");
    check(|it| it.down = [2].into(), "controller b!");
}

#[test]
fn what_does_not_hinder_a_takeover_counts_against_no_voter() {
    check(|it| it.survey.copies.iter_mut().for_each(|it| it.missing_chunks = Some(4)), "");
    check(|it| it.health(3).unreachable = vec![3], "");
    check(|it| it.machines[1].report.program = "old".into(), "program b");
    check(|it| it.health(1).controller_program = "old".into(), "program b");
    let upgrading = |it: &mut Lab| {
        it.machines[1].report.program = "newer".into();
        it.health(1).on_probation = true;
    };
    check(upgrading, "");
}

#[test]
fn a_dead_voter_is_replaced_only_by_a_healthy_spare() {
    let found = check(|it| it.power_off(2), "offline c!");
    assert_eq!(found[0].cause, "it is offline, and a spare replaces its controller in 2m");
    let without_room = |it: &mut Lab| {
        it.power_off(2);
        it.health(3).room = Bytes(0);
    };
    let found = check(without_room, "offline c!, storage d");
    assert_eq!(found[0].cause, "it is offline, and no healthy spare can replace its controller");
}

#[test]
fn only_a_recent_backup_on_a_machine_that_is_online_counts() {
    let set = |lab: &mut Lab, hours: u64| {
        let at = Some(Timestamp(NOW.0 - Millis::from_hours(hours).0));
        lab.machines[..3].iter_mut().for_each(|it| it.report.backup_at = at);
        lab.power_off(3);
    };
    check(|it| set(it, 2), "offline d");
    assert_eq!(
        check(|it| set(it, 3), "offline d, backup ")[1].cause,
        "the newest backup is 3h old"
    );
    check(|it| it.machines.iter_mut().for_each(|it| it.report.backup_at = None), "backup ");
}

#[test]
fn a_wrong_clock_is_named_in_place_of_its_symptoms() {
    check(|it| it.machines[1].clock_offset = 30_000, "");
    check(|it| it.machines[1].rejects_dates = true, "");
    check(|it| (it.machines[1].clock_offset, it.down) = (90_000, [2].into()), "clock b!");
    let rejecting = |it: &mut Lab| {
        it.power_off(2);
        it.machines[2].rejects_dates = true;
    };
    check(rejecting, "clock c!");
    let slow_keeper = |it: &mut Lab| {
        it.machines.iter_mut().for_each(|it| it.report.backup_at = None);
        it.machines[3].clock_offset = -36_000_000;
        it.machines[3].report.backup_at = Some(Timestamp(NOW.0 - 36_000_000));
    };
    assert_eq!(check(slow_keeper, "clock d")[0].cause, "its clock is 10h behind cluster time");
}
