//! Invalid histories. Each case has the checker that must detect it, a name, and a change to the valid sample.

use super::{Change, sample::*};
use crate::history::{Answer, BlobRead, HistoryEvent, Op, Outcome, Record, WitnessEvent};

#[rustfmt::skip]
pub const ALL: &[(&str, &str, Change)] = &[
    // Replicas.
    ("replicas", "two hashes at one entry", |run| health(run, 9, |_, _, hash| *hash = Some("x".into()))),
    ("replicas", "final hash differs", |run| run.end.replicas.get_mut(&2).unwrap().hash = "x".into()),
    ("replicas", "a replica lags at the end", |run| run.end.replicas.get_mut(&2).unwrap().applied = 30),
    ("replicas", "two leaders in a term", |run| health(run, 9, |role, _, _| *role = "LEADER".into())),
    ("replicas", "a term goes back", |run| health(run, 20, |_, term, _| *term = 1)),
    ("replicas", "an entry differs", |run| log_of(run, 2, 18, "\"job\":4", "\"job\":5")),
    ("replicas", "an entry of another term", |run| entry(run, 3, 13).term = 2),
    ("replicas", "a hole in one log", |run| drop(run.logs.get_mut(&2).unwrap().remove(8))),
    ("replicas", "a hole in all logs", |run| for log in run.logs.values_mut() { log.remove(8); }),
    ("replicas", "entries out of order", |run| run.logs.get_mut(&2).unwrap().swap(8, 9)),
    ("replicas", "entry terms decrease", |run| for node in 1..=3 { entry(run, node, 20).term = 1; }),
    ("replicas", "applied index beyond the log", |run| drop(run.logs.get_mut(&3).unwrap().pop())),
    ("replicas", "a log is missing", |run| drop(run.logs.remove(&3))),
    // Blobs.
    ("blobs", "a job could not get its files", |run| blobs(run).jobs[0].completed = false),
    ("blobs", "wrong contents during a fault", |run| blobs(run).jobs[0].first_read = Some(BlobRead::Different)),
    ("blobs", "a lost artifact", |run| blobs(run).jobs[0].final_read = Some(BlobRead::Failed { message: "gone".into() })),
    ("blobs", "nothing was read", |run| blobs(run).jobs.clear()),
    ("blobs", "nothing was collected", |run| blobs(run).collected_chunks = 0),
    // Replay.
    ("replay", "a read of another phase", |run| set_read(run, 101, false, &[("QUEUED", 1)])),
    ("replay", "a stale read of a state that never existed", |run| set_read(run, 107, false, &[("QUEUED", 2)])),
    ("replay", "a read that sees a hold", |run| set_read(run, 100, true, &[("QUEUED", 1)])),
    ("replay", "a read of another name", |run| {
        let Answer::Job(job) = answer(run, 101).2 else { panic!() };
        job.name = "other".into();
    }),
    ("replay", "an existing job is not found", |run| *answer(run, 101).2 = Answer::Missing),
    ("replay", "a read answered like a write", |run| *answer(run, 101).2 = Answer::Acted),
    ("replay", "a position of another term", |run| answer(run, 20).1.term = 1),
    ("replay", "a position that is not there", |run| answer(run, 120).1.index = 99),
    ("replay", "the command is not in the entry", |run| answer(run, 23).1.index = 24),
    ("replay", "the command had been rejected", |run| clear_entry(run, 17)),
    ("replay", "another job's id", |run| *answer(run, 7).2 = Answer::Submitted { job: 3 }),
    ("replay", "a rejected submission exists", |run| {
        let refused = Outcome::Refused { code: "INVALID".into(), message: "no".into() };
        *outcome(run, 26) = refused;
    }),
    ("replay", "wrong final state", |run| run.end.jobs[1].tasks = phases(&[("FAILED", 1)])),
    ("replay", "a job that was not submitted", |run| run.end.jobs.push(seen(7, false, &[("COMPLETED", 1)]))),
    ("replay", "a job listed twice", |run| run.end.jobs.push(run.end.jobs[0].clone())),
    ("replay", "a completion missing from the log", |run| clear_entry(run, 16)),
    ("replay", "an attempt on an unreachable worker", |run| {
        log(run, 13, "ReconnectWorker", "SilenceWorker");
        log(run, 14, "\"worker\":1", "\"worker\":2");
    }),
    ("replay", "an end of an old epoch", |run| log(run, 15, "\"epoch\":1", "\"epoch\":0")),
    ("replay", "an end of a finished attempt", |run| log(run, 16, "\"number\":2", "\"number\":1")),
    ("replay", "given up while connected", |run| clear_entry(run, 11)),
    ("replay", "a task placed twice at a time", |run| clear_entry(run, 12)),
    ("replay", "one GPU granted twice", |run| log(run, 14, "g1b", "g1a")),
    ("replay", "more CPUs than there are", |run| log(run, 8, "\"cpus\":100", "\"cpus\":2000")),
    ("replay", "a command that is unknown", |run| log(run, 5, "StartPart", "StartParty")),
    // Real time.
    ("real time", "writes in reverse order", |run| swap(run, 18, 19)),
    ("real time", "sequential writes share an entry", |run| answer(run, 19).1.index = 18),
    ("real time", "an old read", |run| answer(run, 106).1.index = 19),
    ("real time", "a read of an old term", |run| answer(run, 106).1.term = 1),
    ("real time", "a write of an old term", |run| answer(run, 20).1.term = 1),
    ("real time", "an entry is visible before its request", |run| answer(run, 101).1.index = 9),
    ("real time", "a stale read of the future", |run| answer(run, 103).1.index = 26),
    ("real time", "a replica that goes back", |run| {
        stale(run, 130, 30, time(30) + 20_000);
        stale(run, 131, 29, time(30) + 60_000);
    }),
    // Linearizable.
    ("linearizable", "a read sees a job before its submission", |run| read(run, 130, 1, 3, (1, 2), Some(seen(1, false, &[("QUEUED", 1)])))),
    ("linearizable", "missing after it was acknowledged", |run| *answer(run, 100).2 = Answer::Missing),
    ("linearizable", "a hold that is not seen", |run| set_read(run, 105, false, &[("PENDING", 1)])),
    ("linearizable", "a hold before it was asked for", |run| set_read(run, 104, true, &[("PENDING", 1)])),
    ("linearizable", "queued after a cancellation", |run| set_read(run, 106, false, &[("QUEUED", 1)])),
    ("linearizable", "a finished job runs again", |run|
        read(run, 130, 1, 8, (time(8), time(8) + 10), Some(seen(1, false, &[("RUNNING", 1)])))),
    ("linearizable", "a hold of a finished job", |run| {
        call(run, 130, Op::Hold { job: 1 }, 8, 1, (time(8), time(8) + 10), Answer::Acted);
    }),
    ("linearizable", "the final state changes", |run|
        read(run, 130, 1, 8, (time(8), time(8) + 10), Some(seen(1, false, &[("FAILED", 1)])))),
    // Durable.
    ("durable", "not in the log", |run| clear_entry(run, 26)),
    ("durable", "not there at the end", |run| drop(run.end.jobs.remove(2))),
    ("durable", "another name at the end", |run| run.end.jobs[2].name = "other".into()),
    ("durable", "wrong key in the log", |run| log(run, 21, "k5", "k50")),
    ("durable", "fewer tasks", |run| log(run, 26, "0-1", "0-0")),
    // Idempotent.
    ("idempotent", "a key with two jobs", |run| *answer(run, 31).2 = Answer::Submitted { job: 7 }),
    ("idempotent", "a job with two keys", |run| *answer(run, 9).2 = Answer::Submitted { job: 2 }),
    ("idempotent", "two jobs of one submission", |run| run.end.jobs.push({
        let mut twin = seen(7, false, &[("COMPLETED", 1)]);
        twin.name = "n1".into();
        twin
    })),
    ("idempotent", "a key that nobody used", |run| log(run, 31, "k1", "k9")),
    // Exclusion.
    ("exclusion", "two attempts at one time", |run| records(run, 2)[2].at = time(15)),
    ("exclusion", "attempts in reverse order", |run| records(run, 3).iter_mut().for_each(|it| it.at -= 450_000)),
    ("exclusion", "an attempt started twice", |run| {
        let twin = records(run, 0).to_vec();
        run.witnesses.extend(twin.into_iter().map(|mut it| { it.pid = 9; it }));
    }),
    ("exclusion", "two start records", |run| records(run, 0)[1].says = WitnessEvent::Start),
    ("exclusion", "no start record", |run| records(run, 0)[0].says = WitnessEvent::Beat),
    ("exclusion", "executing past the allowance after a resume", |run| resume(run, "suspend-worker", "worker w2", 1_000_001)),
    ("exclusion", "executing before the resume", |run| resume(run, "suspend-worker", "worker w2", -1)),
    ("exclusion", "executing after the resume of another machine", |run| resume(run, "suspend-worker", "worker w1", 10)),
    ("exclusion", "executing for a moment after another fault", |run| resume(run, "sigcont", "worker w2", 10)),
    // Fencing.
    ("fencing", "running past the allowance after a resume", |run| resume(run, "suspend-worker", "worker w2", 1_000_001)),
    ("fencing", "running after it was given up", |run| records(run, 2)[2].at = time(13)),
    ("fencing", "running after its end", |run| records(run, 0)[2].at = time(7)),
    ("fencing", "never placed", |run| records(run, 0).iter_mut().for_each(|it| it.attempt = 4)),
    ("fencing", "on another worker", |run| records(run, 0).iter_mut().for_each(|it| it.worker = "w2".into())),
    ("fencing", "before it was placed", |run| records(run, 8)[0].at = time(20)),
    ("fencing", "a job that nobody submitted", |run| records(run, 0).iter_mut().for_each(|it| it.job = 77)),
    // GPUs.
    ("GPUs", "wrong GPU", |run| records(run, 1).iter_mut().for_each(|it| it.gpus = vec!["g1b".into()])),
    ("GPUs", "a GPU without a grant", |run| records(run, 0).iter_mut().for_each(|it| it.gpus = vec!["g1a".into()])),
    ("GPUs", "a granted GPU is missing", |run| records(run, 1).iter_mut().for_each(|it| it.gpus.clear())),
    ("GPUs", "two jobs on one GPU", |run| records(run, 3).iter_mut().for_each(|it| it.gpus = vec!["g1a".into()])),
    ("GPUs", "a GPU lock is already held", |run| {
        records(run, 1)[1].says = WitnessEvent::GpuTaken { gpu: "g1a".into(), by: "9.0.1 pid 3".into() };
    }),
    ("GPUs", "shares exceed the VRAM", |run| {
        log(run, 8, "\"share\":null", "\"share\":60");
        log(run, 14, "\"share\":null", "\"share\":60");
        records(run, 3).iter_mut().for_each(|it| it.gpus = vec!["g1a".into()]);
    }),
    // Running work.
    ("running work", "lost without a worker fault", |run| replace_fault(run, 0, "partition-leader", "leader, controller 1")),
    ("running work", "lost after a fault on another worker", |run| replace_fault(run, 0, "partition-worker", "worker w1 | all others")),
    ("running work", "lost in an outage without lost_after", |run| replace_fault(run, 0, "outage", "all controllers")),
    ("running work", "killed with the agent alone", |run| replace_fault(run, 0, "kill-agent", "the agent of worker w2")),
    ("running work", "a failure reported as success", |run| records(run, 0)[2].says = WitnessEvent::Stop { code: 1 }),
    ("running work", "another exit code", |run| records(run, 6)[2].says = WitnessEvent::Stop { code: 3 }),
    ("running work", "a success that never ran", |run| drop(run.witnesses.drain(0..3))),
    ("running work", "unexplained SIGTERM", |run| records(run, 1)[1].says = WitnessEvent::Signalled { signal: 15 }),
    ("running work", "a cancellation that nobody asked for", |run| clear_entry(run, 23)),
    ("running work", "unexplained loss of the shim", |run| log(run, 15, "SUCCESS", "SUPERVISOR_LOST")),
    ("running work", "a failed start", |run| log(run, 15, "SUCCESS", "START_FAILED")),
    // Liveness.
    ("liveness", "a job that never ended", |run| run.end.jobs[0].tasks = phases(&[("RUNNING", 1)])),
    ("liveness", "a process that outlived its job", |run| run.end.left_over.push("12 sleep".into())),
    ("liveness", "never healed", |run| run.history.retain(|it| it.what != HistoryEvent::AllHealed)),
    ("liveness", "a job runs past the deadline", |run| records(run, 0)[2].at = time(3000)),
    ("liveness", "no call succeeds after healing", |run| *outcome(run, 120) = Outcome::Unknown { message: "no".into() }),
    ("liveness", "a call that never ended", |run|
        run.history.retain(|it| !matches!(it.what, HistoryEvent::Return { call: 120, .. }))),
    // Coverage.
    ("coverage", "a nemesis without an observed effect", |run|
        run.history.retain(|it| !matches!(it.what, HistoryEvent::Met { fault: 1, .. }))),
    ("coverage", "observed without evidence", |run| for record in &mut run.history {
        if let HistoryEvent::Met { evidence, .. } = &mut record.what { evidence.clear(); }
    }),
    ("coverage", "a fault that was not healed", |run|
        run.history.retain(|it| !matches!(it.what, HistoryEvent::Healed { fault: 1 }))),
    ("coverage", "no faults", |run| run.history.retain(|it|
        !matches!(it.what, HistoryEvent::Met { .. } | HistoryEvent::Healed { .. } | HistoryEvent::Fault { .. }))),
    ("coverage", "a nemesis that never ran", |run|
        run.about = serde_json::json!({"options": {"nemeses": ["kill-leader", "full-disk"]}})),
    ("coverage", "observed but never injected", |run|
        run.history.retain(|it| !matches!(it.what, HistoryEvent::Fault { fault: 1, .. }))),
    ("coverage", "only workers with cgroups", |run| replace_fault(run, 0, "sigcont", "worker w2, with cgroups")),
    ("coverage", "only workers without cgroups", |run| replace_fault(run, 0, "sigcont", "worker w2, without cgroups")),
    ("coverage", "no cancellation", |run| run.history.retain(|it| !matches!(it.what, HistoryEvent::Return { call: 20 | 23, .. }))),
    ("coverage", "no reads", |run| run.history.retain(|it| !matches!(it.what, HistoryEvent::Return { call: 100.., .. }))),
    ("coverage", "no jobs ran", |run| run.witnesses.clear()),
    ("coverage", "no leader change", |run| for log in run.logs.values_mut() {
        log.iter_mut().for_each(|entry| std::sync::Arc::make_mut(entry).term = 1);
    }),
];

/// Changes the health record of controller 3 at the given applied index.
fn health(
    run: &mut crate::check::Run,
    index: u64,
    change: impl Fn(&mut String, &mut u64, &mut Option<String>),
) {
    for Record { what, .. } in &mut run.history {
        if let HistoryEvent::Health { node: 3, applied, role, term, hash } = what
            && *applied == index
        {
            change(role, term, hash);
        }
    }
}

fn swap(run: &mut crate::check::Run, one: u64, other: u64) {
    let first = *answer(run, one).1;
    let second = std::mem::replace(answer(run, other).1, first);
    *answer(run, one).1 = second;
}

fn stale(run: &mut crate::check::Run, id: u64, index: u64, at: u64) {
    let answer = Answer::Job(seen(1, false, &[("COMPLETED", 1)]));
    call(run, id, Op::Read { job: 1, stale: true }, index, 3, (at, at + 10_000), answer);
}

/// Resumes `target` while the second attempt of job 3 runs. The first attempt, on w2, logs its last record `delay` µs later.
pub fn resume(run: &mut crate::check::Run, nemesis: &str, target: &str, delay: i64) {
    replace_fault(run, 0, nemesis, target);
    run.history.push(Record { at: time(15), what: HistoryEvent::Resumed { fault: 0 } });
    records(run, 2)[2].at = time(15).saturating_add_signed(delay);
}

/// Replaces the nemesis and target of a recorded fault.
pub fn replace_fault(run: &mut crate::check::Run, number: u64, name: &str, new_target: &str) {
    for record in &mut run.history {
        if let HistoryEvent::Fault { fault, nemesis, target } = &mut record.what
            && *fault == number
        {
            (*nemesis, *target) = (name.to_owned(), new_target.to_owned());
        }
    }
}
