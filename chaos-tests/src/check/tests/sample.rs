//! A small valid record. Entry N is committed at N tenths of a second and was requested by call N. Reads are numbered from 100.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Value, json};

use crate::{
    check::Run,
    history::{
        Answer, BlobJob, BlobRead, BlobRecord, Committed, HistoryEvent, JobSeen, Micros, Node, Op,
        Outcome, Position, Record, Replica, WitnessEvent, WitnessRecord,
    },
};

pub const LAST: u64 = 31;

pub fn time(index: u64) -> Micros {
    index * 100_000
}

pub fn term(index: u64) -> u64 {
    if index < 14 { 1 } else { 2 }
}

pub fn valid() -> Run {
    let mut run = Run::default();
    let entries = entries();
    for node in 1..=3 {
        let entry = |(index, commands): (u64, &Vec<Value>)| {
            let batch = json!({"at": 1000 + index, "commands": commands});
            let payload = if commands.is_empty() { Value::Null } else { batch };
            Arc::new(Committed { index, term: term(index), payload })
        };
        run.logs.insert(node, (1..).zip(&entries).map(entry).collect());
        run.end.replicas.insert(node, Replica { applied: LAST, hash: format!("h{LAST}") });
        for index in 1..=LAST {
            let role = if node == term(index) { "LEADER" } else { "FOLLOWER" };
            let what = HistoryEvent::Health {
                node,
                role: role.to_owned(),
                term: term(index),
                applied: index,
                hash: Some(format!("h{index}")),
            };
            run.history.push(Record { at: time(index) + 5_000 + node, what });
        }
    }
    calls(&mut run);
    add_faults(&mut run);
    run.history.push(Record { at: time(32), what: HistoryEvent::AllHealed });
    let first_read = Some(BlobRead::Failed { message: String::from("no leader") });
    let final_read = Some(BlobRead::Correct);
    let job = BlobJob { job: 1, completed: true, deleted: false, first_read, final_read };
    run.end.blobs = Some(BlobRecord { jobs: vec![job], collected_chunks: 3 });
    run.history.sort_by_key(|record| record.at);
    witnesses(&mut run);
    let ended: [&[(&str, u64)]; 6] = [
        &[("COMPLETED", 1)],
        &[("COMPLETED", 1)],
        &[("COMPLETED", 1)],
        &[("CANCELLED", 1)],
        &[("CANCELLED", 1)],
        &[("COMPLETED", 2)],
    ];
    run.end.jobs = (1..).zip(ended).map(|(job, tasks)| seen(job, false, tasks)).collect();
    run
}

pub fn seen(job: u64, held: bool, tasks: &[(&str, u64)]) -> JobSeen {
    let tasks = tasks.iter().map(|(phase, count)| ((*phase).to_owned(), *count)).collect();
    JobSeen { job, name: format!("n{job}"), held, tasks }
}

pub fn submit(job: u64, more: Value) -> Value {
    let mut spec = json!({"name": format!("n{job}"), "array": null, "begin": null, "dependencies": [],
        "held": false, "retry": {"max": 0, "on": []}});
    for (name, value) in more.as_object().expect("an object") {
        spec[name] = value.clone();
    }
    json!({"SubmitJob": {"spec": spec, "user": "u", "key": format!("k{job}")}})
}

pub fn place(job: u64, index: u64, slices: &[(u64, &str)]) -> Value {
    let slice = |(worker, gpu): &(u64, &str)| {
        let gpus = if gpu.is_empty() { json!([]) } else { json!([{"gpu": gpu, "share": null}]) };
        json!({"worker": worker, "epoch": 1, "cpus": 100, "memory": 10, "gpus": gpus})
    };
    let slices: Vec<Value> = slices.iter().map(slice).collect();
    json!({"PlaceTask": {"task": {"job": job, "index": index}, "slices": slices, "prefetch": false}})
}

fn start(job: u64, worker: u64) -> Value {
    json!({"StartPart": {"attempt": attempt(job, 0, 1), "worker": worker, "epoch": 1}})
}

pub fn end(attempt: Value, worker: u64, reason: &str, code: i64) -> Value {
    let ending = json!({"reason": reason, "exit_code": code});
    json!({"EndPart": {"attempt": attempt, "worker": worker, "epoch": 1, "ending": ending}})
}

pub fn attempt(job: u64, index: u64, number: u64) -> Value {
    json!({"task": {"job": job, "index": index}, "number": number})
}

fn register(number: u64) -> Value {
    let gpus: Vec<Value> = ["a", "b"]
        .iter()
        .map(|it| json!({"uuid": format!("g{number}{it}"), "memory": 100}))
        .collect();
    json!({"RegisterWorker": {"uuid": format!("u{number}"), "name": format!("w{number}"), "epoch": 1,
        "cpus": 1000, "memory": 1000, "gpus": gpus}})
}

fn entries() -> Vec<Vec<Value>> {
    let worker = |command: &str| json!({command: {"worker": 2, "epoch": 1}});
    vec![
        vec![],
        vec![register(1), register(2)],
        vec![submit(1, json!({}))],
        vec![place(1, 0, &[(1, "")])],
        vec![start(1, 1)],
        vec![end(attempt(1, 0, 1), 1, "SUCCESS", 0)],
        vec![submit(2, json!({}))],
        vec![place(2, 0, &[(1, "g1a")])],
        vec![submit(3, json!({}))],
        vec![place(3, 0, &[(2, "g2a")])],
        vec![worker("SilenceWorker")],
        vec![json!({"GiveUpAttempt": {"attempt": attempt(3, 0, 1), "worker": 2}})],
        vec![worker("ReconnectWorker")],
        vec![place(3, 0, &[(1, "g1b")])],
        vec![end(attempt(2, 0, 1), 1, "SUCCESS", 0)],
        vec![end(attempt(3, 0, 2), 1, "SUCCESS", 0)],
        vec![submit(4, json!({}))],
        vec![json!({"HoldJob": {"job": 4, "by": "u"}})],
        vec![json!({"ReleaseJob": {"job": 4}})],
        vec![json!({"CancelTasks": {"target": {"Job": 4}, "by": "u"}})],
        vec![submit(5, json!({}))],
        vec![place(5, 0, &[(1, ""), (2, "")])],
        vec![json!({"CancelTasks": {"target": {"Job": 5}, "by": "u"}})],
        vec![end(attempt(5, 0, 1), 1, "USER", 143)],
        vec![end(attempt(5, 0, 1), 2, "USER", 143)],
        vec![submit(
            6,
            json!({"array": {"indices": "0-1", "max_running": null}, "retry": {"max": 1, "on": []}}),
        )],
        vec![place(6, 0, &[(1, "")]), place(6, 1, &[(1, "")])],
        vec![end(attempt(6, 0, 1), 1, "EXIT", 1), end(attempt(6, 1, 1), 1, "SUCCESS", 0)],
        vec![place(6, 0, &[(1, "")])],
        vec![end(attempt(6, 0, 2), 1, "SUCCESS", 0)],
        vec![submit(1, json!({}))],
    ]
}

pub fn call(
    run: &mut Run,
    id: u64,
    op: Op,
    index: u64,
    node: Node,
    span: (Micros, Micros),
    answer: Answer,
) {
    let at = Position { index, term: term(index), node };
    run.history
        .push(Record { at: span.0, what: HistoryEvent::Invoke { call: id, client: 1, node, op } });
    let outcome = Outcome::Done { at, answer };
    run.history.push(Record { at: span.1, what: HistoryEvent::Return { call: id, outcome } });
}

fn calls(run: &mut Run) {
    let submits = [(3, 1, 1), (7, 2, 1), (9, 3, 1), (17, 4, 1), (21, 5, 1), (26, 6, 2), (31, 1, 1)];
    let span = |index: u64| (time(index) - 20_000, time(index) + 10_000);
    for (index, job, tasks) in submits {
        let op = Op::Submit { key: format!("k{job}"), name: format!("n{job}"), tasks };
        call(run, index, op, index, 1, span(index), Answer::Submitted { job });
    }
    let acts = [
        (18, Op::Hold { job: 4 }),
        (19, Op::Release { job: 4 }),
        (20, Op::Cancel { job: 4 }),
        (23, Op::Cancel { job: 5 }),
    ];
    for (index, op) in acts {
        call(run, index, op, index, 1, span(index), Answer::Acted);
    }
    let reads: [(u64, bool, JobSeen); 9] = [
        (3, false, seen(1, false, &[("QUEUED", 1)])),
        (5, true, seen(1, false, &[("RUNNING", 1)])),
        (6, false, seen(1, false, &[("COMPLETED", 1)])),
        (11, true, seen(3, false, &[("RECOVERING", 1)])),
        (17, false, seen(4, false, &[("QUEUED", 1)])),
        (18, false, seen(4, true, &[("PENDING", 1)])),
        (20, false, seen(4, false, &[("CANCELLED", 1)])),
        (28, true, seen(6, false, &[("QUEUED", 1), ("COMPLETED", 1)])),
        (31, false, seen(6, false, &[("COMPLETED", 2)])),
    ];
    for (id, (index, stale, seen)) in (100..).zip(reads) {
        let op = Op::Read { job: seen.job, stale };
        let span = (time(index) + 20_000, time(index) + 40_000);
        call(run, id, op, index, 2, span, Answer::Job(seen));
    }
    let op = Op::Read { job: 99, stale: false };
    call(run, 120, op, LAST, 2, (time(33), time(34)), Answer::Missing);
}

fn add_faults(run: &mut Run) {
    let injections = [
        (0, "partition-worker", "worker w2 | all others", 10, 13),
        (1, "kill-leader", "leader, controller 1", 13, 14),
    ];
    for (fault, nemesis, target, from, to) in injections {
        let what =
            HistoryEvent::Fault { fault, nemesis: nemesis.to_owned(), target: target.to_owned() };
        run.history.push(Record { at: time(from) + 50_000, what });
        let what = HistoryEvent::Met { fault, evidence: String::from("observed") };
        run.history.push(Record { at: time(from) + 60_000, what });
        run.history.push(Record { at: time(to) + 50_000, what: HistoryEvent::Healed { fault } });
    }
}

/// Adds the witness records of an attempt that starts after entry `from` and ends before entry `to`.
fn add_process(
    run: &mut Run,
    who: (u64, u64, u64),
    worker: &str,
    gpu: &str,
    (from, to): (u64, u64),
    says: WitnessEvent,
) {
    let (job, task, attempt) = who;
    let gpus = if gpu.is_empty() { Vec::new() } else { vec![gpu.to_owned()] };
    let pid = 1000 + run.witnesses.len() as u32;
    let (begins, ends) = (time(from) + 20_000, time(to) - 20_000);
    for (at, says) in
        [(begins, WitnessEvent::Start), (ends - 10_000, WitnessEvent::Beat), (ends, says)]
    {
        let (worker, gpus) = (worker.to_owned(), gpus.clone());
        run.witnesses.push(WitnessRecord {
            at,
            job,
            task,
            attempt,
            rank: 0,
            worker,
            pid,
            gpus,
            says,
        });
    }
}

fn witnesses(run: &mut Run) {
    let ended = |code| WitnessEvent::Stop { code };
    let signalled = || WitnessEvent::Signalled { signal: 15 };
    add_process(run, (1, 0, 1), "w1", "", (4, 6), ended(0));
    add_process(run, (2, 0, 1), "w1", "g1a", (8, 15), ended(0));
    add_process(run, (3, 0, 1), "w2", "g2a", (10, 12), signalled());
    add_process(run, (3, 0, 2), "w1", "g1b", (14, 16), ended(0));
    add_process(run, (5, 0, 1), "w1", "", (22, 24), signalled());
    add_process(run, (5, 0, 1), "w2", "", (22, 25), signalled());
    add_process(run, (6, 0, 1), "w1", "", (27, 28), ended(1));
    add_process(run, (6, 1, 1), "w1", "", (27, 28), ended(0));
    add_process(run, (6, 0, 2), "w1", "", (29, 30), ended(0));
}

/// Replaces a part of an entry's text, on every replica.
pub fn log(run: &mut Run, index: u64, from: &str, to: &str) {
    for node in 1..=3 {
        log_of(run, node, index, from, to);
    }
}

pub fn log_of(run: &mut Run, node: Node, index: u64, from: &str, to: &str) {
    let entry = entry(run, node, index);
    let text = entry.payload.to_string();
    assert!(text.contains(from), "{from} is not in {text}");
    entry.payload = serde_json::from_str(&text.replace(from, to)).expect("still JSON");
}

pub fn entry(run: &mut Run, node: Node, index: u64) -> &mut Committed {
    let log = run.logs.get_mut(&node).expect("a replica");
    Arc::make_mut(log.iter_mut().find(|entry| entry.index == index).expect("an entry"))
}

/// Removes all commands from an entry.
pub fn clear_entry(run: &mut Run, index: u64) {
    for node in 1..=3 {
        entry(run, node, index).payload = Value::Null;
    }
}

pub fn answer(run: &mut Run, id: u64) -> (&mut Micros, &mut Position, &mut Answer) {
    for Record { at, what } in &mut run.history {
        if let HistoryEvent::Return { call, outcome: Outcome::Done { at: position, answer } } = what
            && *call == id
        {
            return (at, position, answer);
        }
    }
    panic!("no call {id}");
}

pub fn outcome(run: &mut Run, id: u64) -> &mut Outcome {
    let mut found = run.history.iter_mut().filter_map(|record| match &mut record.what {
        HistoryEvent::Return { call, outcome } if *call == id => Some(outcome),
        _ => None,
    });
    found.next().expect("a call")
}

pub fn set_read(run: &mut Run, id: u64, held: bool, tasks: &[(&str, u64)]) {
    let (_, _, answer) = answer(run, id);
    let Answer::Job(job) = answer else { panic!("call {id} is not a read") };
    *job = seen(job.job, held, tasks);
}

/// Returns the start, heartbeat and exit records of the Nth process in [`witnesses`], counting from 0.
pub fn records(run: &mut Run, number: usize) -> &mut [WitnessRecord] {
    &mut run.witnesses[3 * number..3 * number + 3]
}

pub fn read(
    run: &mut Run,
    id: u64,
    job: u64,
    index: u64,
    span: (Micros, Micros),
    answer: Option<JobSeen>,
) {
    let answer = answer.map_or(Answer::Missing, Answer::Job);
    call(run, id, Op::Read { job, stale: false }, index, 2, span, answer);
}

pub fn phases(pairs: &[(&str, u64)]) -> BTreeMap<String, u64> {
    seen(0, false, pairs).tasks
}

pub fn blobs(run: &mut Run) -> &mut BlobRecord {
    run.end.blobs.as_mut().unwrap()
}
