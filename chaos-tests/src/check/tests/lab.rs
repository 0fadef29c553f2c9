//! Tests the checkers on what only the record of a lab has: trials of `drigs status`, power cuts and restores.

use std::sync::Arc;

use serde_json::{Value, json};

use super::{Change, MINIMUMS, invalid::replace_fault, sample::*};
use crate::{
    check::{Run, check_all},
    history::{
        Answer, BlobRead, Committed, HistoryEvent, Micros, Op, POWER_OFF, Record, VOTER_LOSS,
        WitnessEvent, WitnessRecord,
    },
};

const SECOND: Micros = 1_000_000;
/// The first job after the restore, which is also the job of the trial.
const JOB: u64 = 1_000_001;
const FIREWALL: u64 = 2;
const LOSS: u64 = 3;
const SURVIVES: &str = "survives 1 controller failure (3 of 3 voters up)";

/// Each case has the checker that must detect it, a part of the message, and a change to the valid record.
#[rustfmt::skip]
const INVALID: &[(&str, &str, Change)] = &[
    ("redundancy", "no artifact was stored", |run| *trial(run).2 = failed()),
    ("redundancy", "wrong contents", |run| *trial(run).2 = BlobRead::Different),
    ("redundancy", "no job ran", |run| *trial(run).1 = None),
    ("redundancy", "no job ran", |run| *trial(run).1 = Some(1)),
    ("redundancy", "no job ran", |run| drop(run.witnesses.pop())),
    ("redundancy", "took 91 s", |run| {
        *trial(run).0 = 132 * SECOND;
        for fault in [FIREWALL, LOSS] { heal(run, fault, 133); }
    }),
    ("redundancy", "voter-loss was healed", |run| heal(run, LOSS, 43)),
    ("redundancy", "firewall-follower was healed", |run| heal(run, FIREWALL, 43)),
    ("redundancy", "has no result", |run| run.history.retain(|it| !matches!(it.what, HistoryEvent::Trial { .. }))),
    ("redundancy", "was not tried", |run| replace_fault(run, LOSS, POWER_OFF, "w2")),
    ("redundancy", "was not tried", |run| run.history.retain(|it| !matches!(it.what, HistoryEvent::Met { fault: LOSS, .. }))),
    ("redundancy", "was not tried", |run| claim(run, 70, SURVIVES)),
    ("redundancy", "not understood", |run| claim(run, 35, "fine")),
    ("redundancy", "made no claim", |run| run.history.retain(|it| !matches!(it.what, HistoryEvent::Status { .. }))),
    ("running work", "SIGTERM", |run| replace_fault(run, 0, POWER_OFF, "w1")),
    ("running work", "SIGTERM", |run| replace_fault(run, 0, "upgrade", "w1, w2")),
    ("replay", "final state of job 7", |run| run.end.jobs.push(seen(7, false, &[("COMPLETED", 1)]))),
    ("durable", "job 6", |run| drop(run.end.jobs.remove(5))),
    ("durable", "job 1000001", |run| clear_entry(run, LAST + 1)),
    ("replay", "final state of job 1000001", |run| clear_entry(run, LAST + 2)),
    ("replay", "final state of job 1000001", |run| log(run, LAST + 2, "ReconnectWorker", "SettleWorker")),
];

#[rustfmt::skip]
const VALID: &[(&str, Change)] = &[
    ("a claim while status may lag", |run| claim(run, 29, SURVIVES)),
    ("no claim of redundancy", |run| claim(run, 35, "survives no more controller failures (2 of 3 voters up)")),
    ("no quorum", |run| claim(run, 35, "no quorum (1 of 3 voters up)")),
    ("a power cut ends an attempt", |run| replace_fault(run, 0, POWER_OFF, "w2")),
];

#[test]
fn valid_lab_records_pass() {
    assert_eq!(check_all(&lab(), &MINIMUMS), []);
    for (name, change) in VALID {
        let mut run = lab();
        change(&mut run);
        assert_eq!(check_all(&run, &MINIMUMS), [], "{name}");
    }
}

#[test]
fn each_invalid_lab_record_fails_its_checker() {
    for (number, (checker, message, change)) in INVALID.iter().enumerate() {
        let mut run = lab();
        change(&mut run);
        let found = check_all(&run, &MINIMUMS);
        let is_found =
            found.iter().any(|it| it.checker == *checker && it.message.contains(message));
        assert!(is_found, "case {number}, {checker}: {message}, found: {found:#?}");
    }
}

/// Continues the valid sample with a restore, a firewall at 10 s, a claim at 40 s, and its trial.
fn lab() -> Run {
    let mut run = valid();
    run.about = json!({"kind": "lab"});
    run.history.retain(|it| it.what != HistoryEvent::AllHealed);
    append(&mut run, json!({"BeginGeneration": {"adopted": "c"}}));
    append(&mut run, json!({"ReconnectWorker": {"worker": 1, "epoch": 1}}));
    append(&mut run, json!({"ForgetWorker": {"worker": 2}}));
    let index = append(&mut run, submit(JOB, json!({})));
    append(&mut run, place(JOB, 0, &[(1, "")]));
    append(&mut run, end(attempt(JOB, 0, 1), 1, "SUCCESS", 0));
    let op = Op::Submit { key: format!("k{JOB}"), name: format!("n{JOB}"), tasks: 1 };
    let span = (42 * SECOND, 43 * SECOND);
    call(&mut run, 200, op, index, 1, span, Answer::Submitted { job: JOB });
    run.end.jobs.push(seen(JOB, false, &[("COMPLETED", 1)]));
    for says in [WitnessEvent::Start, WitnessEvent::Stop { code: 0 }] {
        let first = run.witnesses[0].clone();
        run.witnesses.push(WitnessRecord { at: 44 * SECOND, job: JOB, says, ..first });
    }
    for (fault, nemesis, target, at) in
        [(FIREWALL, "firewall-follower", "w3", 10), (LOSS, VOTER_LOSS, "w2", 41)]
    {
        let (nemesis, target) = (nemesis.to_owned(), target.to_owned());
        add(&mut run, at, HistoryEvent::Fault { fault, nemesis, target });
        add(&mut run, at, HistoryEvent::Met { fault, evidence: String::from("observed") });
        heal(&mut run, fault, 46);
    }
    claim(&mut run, 40, SURVIVES);
    add(&mut run, 45, HistoryEvent::Trial { fault: LOSS, job: Some(JOB), read: BlobRead::Correct });
    add(&mut run, 140, HistoryEvent::AllHealed);
    run
}

/// Appends an entry to all logs, and returns its index.
fn append(run: &mut Run, command: Value) -> u64 {
    let index = run.logs[&1].len() as u64 + 1;
    let payload = json!({"at": 1000 + index, "commands": [command]});
    let entry = Arc::new(Committed { index, term: term(index), payload });
    run.logs.values_mut().for_each(|log| log.push(entry.clone()));
    index
}

fn add(run: &mut Run, second: u64, what: HistoryEvent) {
    run.history.push(Record { at: second * SECOND, what });
    run.history.sort_by_key(|record| record.at);
}

fn heal(run: &mut Run, fault: u64, second: u64) {
    run.history.retain(|it| it.what != HistoryEvent::Healed { fault });
    add(run, second, HistoryEvent::Healed { fault });
}

fn claim(run: &mut Run, second: u64, line: &str) {
    let (asked, line) = (second * SECOND, line.to_owned());
    add(run, second, HistoryEvent::Status { fault: FIREWALL, asked, line });
}

fn trial(run: &mut Run) -> (&mut Micros, &mut Option<u64>, &mut BlobRead) {
    let mut found = run.history.iter_mut().filter_map(|Record { at, what }| match what {
        HistoryEvent::Trial { job, read, .. } => Some((at, job, read)),
        _ => None,
    });
    found.next().expect("a trial")
}

fn failed() -> BlobRead {
    BlobRead::Failed { message: String::from("no quorum") }
}
