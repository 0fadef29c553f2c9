//! Compares what the jobs recorded about themselves with what the Raft log allowed.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Facts, Fault, Least,
    model::{Attempt, AttemptId, Part, Stop, TaskId},
};
use crate::history::{Micros, Says, Testimony};

/// The records of one job process, from first to last.
struct Life<'a> {
    attempt: AttemptId,
    worker: &'a str,
    pid: u32,
    first: &'a Testimony,
    last: &'a Testimony,
    starts: usize,
    words: Vec<&'a Testimony>,
}

/// One use of a GPU: start, end, VRAM, and a description of the process.
type Span = (Micros, Micros, u64, String);

/// Time after healing in which a fault can still end an attempt, through lease expiry and `lost_after`.
const AFTERMATH: Micros = 60_000_000;
/// Nemeses that may end attempts, because they disconnect a worker or kill its shims.
const ENDS_WORK: [&str; 5] =
    ["kill-worker", "kill-shim", "stop-worker", "partition-worker", "zombie-worker"];
const KILLS_SHIMS: [&str; 2] = ["kill-worker", "kill-shim"];
/// Nemeses that stop an agent. An attempt that it was about to start is lost and runs elsewhere.
const ENDS_AGENTS: [&str; 2] = ["kill-agent", "upgrade-worker"];
/// Nemeses that may separate workers from the leader for longer than a job's `lost_after`.
const ENDS_CONTACT: [&str; 12] = [
    "outage",
    "kill-all",
    "stop-leader",
    "partition-leader",
    "partition-pair",
    "bridge",
    "one-way",
    "port-only",
    "half-open",
    "delay",
    "loss",
    "kill-leader",
];

/// Checks that no task has overlapping attempts and that each attempt starts once.
pub fn exclusion(facts: &Facts, _: &Least) -> Vec<Fault> {
    const NAME: &str = "exclusion";
    let mut faults = Vec::new();
    let mut by_task: BTreeMap<TaskId, Vec<Life>> = BTreeMap::new();
    for life in lives(facts) {
        by_task.entry(life.attempt.task).or_default().push(life);
    }
    for (task, lives) in by_task {
        let mut once: BTreeMap<(u64, &str), &Life> = BTreeMap::new();
        for life in &lives {
            if life.starts != 1 {
                let what = format!("a process of job {} recorded {} starts", task.job, life.starts);
                faults.push(Fault::new(NAME, what).with(life.show()));
            }
            if let Some(other) = once.insert((life.attempt.number, life.worker), life) {
                let what = format!("{:?} was started twice", life.attempt);
                faults.push(Fault::new(NAME, what).with(other.show()).with(life.show()));
            }
        }
        for (number, one) in lives.iter().enumerate() {
            for other in &lives[number + 1..] {
                let (early, late) = if one.attempt.number < other.attempt.number {
                    (one, other)
                } else {
                    (other, one)
                };
                if early.attempt.number < late.attempt.number && early.last.at >= late.first.at {
                    let what =
                        format!("two attempts of task {} of job {} overlap", task.index, task.job);
                    faults.push(Fault::new(NAME, what).with(early.show()).with(late.show()));
                }
            }
        }
    }
    faults
}

/// Checks that an attempt runs only where it was placed, after its placement and before its end in the log.
pub fn fencing(facts: &Facts, _: &Least) -> Vec<Fault> {
    const NAME: &str = "fencing";
    let mut faults = Vec::new();
    for life in lives(facts) {
        let Some((attempt, part)) = placed(facts, &life) else {
            let what = format!(
                "{:?} ran on {}, but the log never placed it there",
                life.attempt, life.worker
            );
            faults.push(Fault::new(NAME, what).with(life.show()));
            continue;
        };
        let earliest = facts.bounds.earliest(attempt.placed);
        if life.first.at < earliest {
            let what = format!("{:?} ran before entry {} placed it", life.attempt, attempt.placed);
            faults.push(
                Fault::new(NAME, what).with(life.show()).with(format!("not before {earliest}")),
            );
        }
        let Some(end) = &part.end else { continue };
        let latest = facts.bounds.latest(end.index);
        if life.last.at > latest {
            let what =
                format!("{:?} kept running after entry {} had ended it", life.attempt, end.index);
            let shown = format!("committed by {latest}: {end:?}");
            faults.push(Fault::new(NAME, what).with(life.show()).with(shown));
        }
    }
    faults
}

/// Checks that jobs have exactly the GPUs granted to them, and that no GPU is overcommitted.
pub fn gpus(facts: &Facts, _: &Least) -> Vec<Fault> {
    const NAME: &str = "GPUs";
    let mut faults = Vec::new();
    let mut uses: BTreeMap<(&str, &str), Vec<Span>> = BTreeMap::new();
    let mut sizes: BTreeMap<&str, u64> = BTreeMap::new();
    for gpu in facts.model.workers.values().flat_map(|worker| &worker.gpus) {
        sizes.insert(&gpu.uuid, gpu.memory);
    }
    let all = lives(facts);
    for life in &all {
        let part = placed(facts, life).map(|(_, part)| part);
        let granted: BTreeSet<&str> =
            part.iter().flat_map(|part| &part.slice.gpus).map(|grant| grant.gpu.as_str()).collect();
        let had: BTreeSet<&str> = life.first.gpus.iter().map(String::as_str).collect();
        if part.is_some() && granted != had {
            let what = format!("{:?} was given {granted:?} but had {had:?}", life.attempt);
            faults.push(Fault::new(NAME, what).with(life.show()));
        }
        for gpu in had {
            let mut grants = part.iter().flat_map(|part| &part.slice.gpus);
            let share = grants.find(|grant| grant.gpu == gpu).and_then(|grant| grant.share);
            let size = sizes.get(gpu).copied().unwrap_or_default();
            let span = (life.first.at, life.last.at, share.unwrap_or(size), life.show());
            uses.entry((life.worker, gpu)).or_default().push(span);
        }
        for word in &life.words {
            let Says::GpuTaken { gpu, by } = &word.says else { continue };
            let mut grants = part.iter().flat_map(|part| &part.slice.gpus);
            if !grants.any(|grant| grant.gpu == *gpu && grant.share.is_some()) {
                let what = format!("{:?} found {gpu} taken by {by}", life.attempt);
                faults.push(Fault::new(NAME, what).with(show(word)));
            }
        }
    }
    for ((worker, gpu), mut spans) in uses {
        spans.sort();
        let size = sizes.get(gpu).copied().unwrap_or_default();
        let mut open: Vec<&Span> = Vec::new();
        for span in &spans {
            open.retain(|other| other.1 >= span.0);
            let used: u64 = open.iter().map(|other| other.2).sum();
            if !open.is_empty() && used + span.2 > size {
                let what = format!("{gpu} of {worker} was overcommitted");
                faults.push(Fault::new(NAME, what).with(open[0].3.clone()).with(span.3.clone()));
            }
            open.push(span);
        }
    }
    faults
}

/// Checks that each attempt ended by its own exit, a user's request or a worker fault. Controller faults may end only attempts
/// with `lost_after`.
pub fn running_work(facts: &Facts, _: &Least) -> Vec<Fault> {
    const NAME: &str = "running work";
    let mut faults = Vec::new();
    let all = lives(facts);
    let mut by_part: BTreeMap<(AttemptId, &str), Vec<&Life>> = BTreeMap::new();
    for life in &all {
        by_part.entry((life.attempt, life.worker)).or_default().push(life);
    }
    for (id, attempt) in &facts.model.attempts {
        for part in &attempt.parts {
            let lives = by_part.get(&(*id, part.worker.as_str()));
            let asked = facts.model.jobs.get(&id.task.job).is_some_and(|job| job.given_up_soon);
            let lives = lives.map_or(&[][..], Vec::as_slice);
            if let Err(why) = had_cause(facts, attempt, part, asked, lives) {
                let fault = Fault::new(NAME, format!("{id:?} on {}: {why}", part.worker));
                let shown = lives.iter().map(|life| life.show());
                faults.push(shown.fold(fault.with(format!("{:?}", part.end)), Fault::with));
            }
        }
    }
    faults
}

fn had_cause(
    facts: &Facts,
    attempt: &Attempt,
    part: &Part,
    asked_to_be_given_up: bool,
    lives: &[&Life],
) -> Result<(), String> {
    let Some(end) = &part.end else { return Ok(()) };
    let words = || lives.iter().flat_map(|life| &life.words);
    let stopped_with = |code: i64| {
        words().any(|word| matches!(word.says, Says::Stop { code: own } if i64::from(own) == code))
    };
    let struck = |nemeses: &[&str]| was_struck(facts, Some(&part.worker), end.index, nemeses);
    let was_lost = struck(&ENDS_WORK)
        || asked_to_be_given_up && was_struck(facts, None, end.index, &ENDS_CONTACT);
    let was_signalled = words().any(|word| matches!(word.says, Says::Signalled { .. }));
    if was_signalled && end.stop.is_none() && !was_lost {
        return Err(String::from("the attempt got SIGTERM although no stop was requested"));
    }
    let is_so = match end.ending.reason.as_str() {
        "SUCCESS" => stopped_with(0),
        "EXIT" => stopped_with(end.ending.exit_code.unwrap_or_default()),
        "USER" => end.stop == Some(Stop::Cancelled),
        "GANG_FAILED" => end.stop == Some(Stop::GangFailed) && attempt.parts.len() > 1,
        "PREEMPTED" => end.stop == Some(Stop::Recalled),
        "NODE_LOST" => was_lost || lives.is_empty() && struck(&ENDS_AGENTS),
        "SUPERVISOR_LOST" | "SIGNAL" => struck(&KILLS_SHIMS),
        _ => false,
    };
    if is_so {
        Ok(())
    } else {
        Err(format!("nothing explains why the attempt ended as {}", end.ending.reason))
    }
}

/// Returns whether one of `nemeses` could have caused entry `index`. With `worker`, only faults on that worker count.
fn was_struck(facts: &Facts, worker: Option<&str>, index: u64, nemeses: &[&str]) -> bool {
    let (earliest, latest) = (facts.bounds.earliest(index), facts.bounds.latest(index));
    facts.strikes.iter().any(|strike| {
        let mut words = strike.target.split(|c: char| !c.is_ascii_alphanumeric());
        let names_it = worker.is_none_or(|worker| words.any(|it| it == worker));
        nemeses.contains(&strike.nemesis.as_str())
            && names_it
            && strike.at <= latest
            && strike.healed.is_none_or(|healed| earliest <= healed + AFTERMATH)
    })
}

fn placed<'a>(facts: &'a Facts, life: &Life) -> Option<(&'a Attempt, &'a Part)> {
    let attempt = facts.model.attempts.get(&life.attempt)?;
    let part = attempt.parts.iter().find(|part| part.worker == life.worker)?;
    Some((attempt, part))
}

fn lives<'a>(facts: &'a Facts) -> Vec<Life<'a>> {
    let mut all: BTreeMap<(AttemptId, &str, u32), Vec<&Testimony>> = BTreeMap::new();
    for word in &facts.run.witnesses {
        let task = TaskId { job: word.job, index: word.task };
        let attempt = AttemptId { task, number: word.attempt };
        all.entry((attempt, &word.worker, word.pid)).or_default().push(word);
    }
    let life = |((attempt, worker, pid), words): (_, Vec<&'a Testimony>)| {
        let first = words.iter().min_by_key(|word| word.at).expect("a process has a record");
        let last = words.iter().max_by_key(|word| word.at).expect("a process has a record");
        let starts = words.iter().filter(|word| word.says == Says::Start).count();
        Life { attempt, worker, pid, first, last, starts, words }
    };
    all.into_iter().map(life).collect()
}

impl Life<'_> {
    fn show(&self) -> String {
        let AttemptId { task, number } = self.attempt;
        let Life { worker, pid, first, last, .. } = self;
        let (job, index) = (task.job, task.index);
        format!(
            "job {job}, task {index}, attempt {number} on {worker}, pid {pid}: {} to {}, {:?}",
            first.at, last.at, last.says
        )
    }
}

fn show(word: &Testimony) -> String {
    serde_json::to_string(word).unwrap_or_default()
}
