//! Unusual but valid histories, which no checker may reject.

use super::{
    Change,
    invalid::{replace_fault, resume},
    sample::*,
};
use crate::history::{Answer, HistoryEvent, Op, Outcome, Record, WitnessEvent};

#[rustfmt::skip]
pub const ALL: &[(&str, Change)] = &[
    ("a successful submission whose response was lost", |run| *outcome(run, 26) = unknown()),
    ("a hold whose answer was lost, and that took effect", |run| {
        *outcome(run, 18) = unknown();
        call(run, 150, Op::Hold { job: 4 }, 18, 1, (time(18) - 9_000, time(18) + 9_000), Answer::Acted);
    }),
    ("a submission that never arrived", |run| {
        let op = Op::Submit { key: "k8".into(), name: "n8".into(), tasks: 1 };
        run.history.push(Record { at: 1, what: HistoryEvent::Invoke { call: 150, client: 2, node: 1, op } });
        run.history.push(Record { at: 9, what: HistoryEvent::Return { call: 150, outcome: unknown() } });
    }),
    ("a refused submission", |run| {
        let op = Op::Submit { key: "k8".into(), name: "n8".into(), tasks: 1 };
        run.history.push(Record { at: 1, what: HistoryEvent::Invoke { call: 150, client: 2, node: 1, op } });
        let outcome = Outcome::Refused { code: "INVALID".into(), message: "no".into() };
        run.history.push(Record { at: 9, what: HistoryEvent::Return { call: 150, outcome } });
    }),
    ("a stale read that is old", |run| stale(run, 150, 4, time(25))),
    ("a replica that lags after it was killed", |run| {
        stale(run, 150, 13, time(13) + 20_000);
        stale(run, 151, 12, time(14) + 20_000);
    }),
    ("a read while the job is submitted that does not see it", |run| {
        read(run, 150, 1, 2, (time(3) - 10_000, time(3) + 1_000), None);
    }),
    ("a read while the hold is under way that does not see it", |run| {
        let queued = seen(4, false, &[("QUEUED", 1)]);
        read(run, 150, 4, 17, (time(18) - 10_000, time(18) + 8_000), Some(queued));
    }),
    ("a read that waited longer than the writes after it", |run| *answer(run, 104).0 = time(25)),
    ("a log truncated by a snapshot", |run| drop(run.logs.get_mut(&3).unwrap().drain(0..20))),
    ("a replica without a hash", |run| for record in &mut run.history {
        if let HistoryEvent::Health { hash, node: 2, .. } = &mut record.what { *hash = None; }
    }),
    ("a replica that lags for long", |run| run.history.retain(|it|
        !matches!(it.what, HistoryEvent::Health { node: 3, applied: 5..=25, .. }))),
    ("a deposed leader that still claims to lead", |run| for record in &mut run.history {
        if let HistoryEvent::Health { node: 1, role, term, applied: 14, .. } = &mut record.what {
            (*role, *term) = ("LEADER".into(), 1);
        }
    }),
    ("a job that was killed without a final record, and given up", |run| {
        run.witnesses.remove(8);
    }),
    ("an attempt that was placed and never began", |run| drop(run.witnesses.drain(6..9))),
    ("a job that records SIGTERM twice", |run| records(run, 4)[1].says = WitnessEvent::Signalled { signal: 15 }),
    ("a job with lost_after is lost in an outage", |run| {
        replace_fault(run, 0, "outage", "all controllers");
        log(run, 9, "\"name\":\"n3\"", "\"lost_after\":{\"after\":10000},\"name\":\"n3\"");
    }),
    ("a start that was lost with its agent", |run| {
        replace_fault(run, 0, "kill-agent", "the agent of worker w2");
        drop(run.witnesses.drain(6..9));
    }),
    ("a moved job executes for a moment after its machine resumes", |run| resume(run, "suspend-worker", "worker w2", 1_000_000)),
    ("a nemesis that hits both kinds of worker", |run| {
        replace_fault(run, 0, "sigcont", "worker w2, with cgroups");
        replace_fault(run, 1, "sigcont", "worker w1, without cgroups");
    }),
    ("two tasks of one array at one time", |run| records(run, 7)[0].at -= 1_000),
    ("half a GPU each", |run| {
        log(run, 8, "\"share\":null", "\"share\":50");
        log(run, 14, "\"share\":null", "\"share\":50");
        log(run, 14, "g1b", "g1a");
        records(run, 3).iter_mut().for_each(|it| it.gpus = vec!["g1a".into()]);
        records(run, 3)[0].says = WitnessEvent::Start;
    }),
    ("only one of two faults of a nemesis has an effect", |run| {
        let (nemesis, target) = ("kill-leader".to_owned(), "leader, controller 2".to_owned());
        run.history.push(Record { at: time(20), what: HistoryEvent::Fault { fault: 9, nemesis, target } });
        run.history.push(Record { at: time(21), what: HistoryEvent::Healed { fault: 9 } });
    }),
    ("clients that ended before all was healed", |run| run.history.retain(|it| !matches!(it.what,
        HistoryEvent::Invoke { call: 120, .. } | HistoryEvent::Return { call: 120, .. }))),
    ("a command asked for twice by one call", |run| {
        log(run, 18, "{\"HoldJob\":{\"by\":\"u\",\"job\":4}}", "{\"HoldJob\":{\"job\":4}},{\"HoldJob\":{\"job\":4}}");
    }),
    ("a wall clock that jumps back", |run| log(run, 20, "\"at\":1020", "\"at\":3")),
];

fn unknown() -> Outcome {
    Outcome::Unknown { message: "no answer".into() }
}

fn stale(run: &mut crate::check::Run, id: u64, index: u64, at: u64) {
    let answer = match index {
        4 => seen(1, false, &[("SCHEDULED", 1)]),
        _ => seen(1, false, &[("COMPLETED", 1)]),
    };
    let op = Op::Read { job: 1, stale: true };
    call(run, id, op, index, 3, (at, at + 10_000), Answer::Job(answer));
}
