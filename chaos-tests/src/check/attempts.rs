//! Compares what the jobs recorded about themselves with what the Raft log allowed.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    facts::{Facts, Minimums, Violation},
    model::{Attempt, AttemptId, Part, Stop, TaskId},
    record::{Injection, Run},
};
use crate::history::{Micros, POWER_OFF, VOTER_LOSS, WitnessEvent, WitnessRecord};

/// The records of one job process, from first to last.
struct Process<'a> {
    attempt: AttemptId,
    worker: &'a str,
    pid: u32,
    first: &'a WitnessRecord,
    last: &'a WitnessRecord,
    /// Time of the last record, not counting those within [`RESUME_ALLOWANCE`].
    executed_until: Option<Micros>,
    starts: usize,
    records: Vec<&'a WitnessRecord>,
}

/// One use of a GPU: start, end, VRAM, and a description of the process.
type Span = (Micros, Micros, u64, String);

/// Time after healing in which a fault can still end an attempt, through lease expiry and `lost_after`.
const EFFECT_WINDOW: Micros = 60_000_000;
/// For how long a job may execute after `suspend-worker` has resumed its machine. The kernel resumes all processes at once, so the
/// job can run before the process that pauses it does. No other fault has such an allowance.
const RESUME_ALLOWANCE: Micros = 1_000_000;
const SUSPEND: &str = "suspend-worker";
/// Nemeses that may end attempts, because they disconnect a worker, kill its shims or cut its power.
const ENDS_WORK: [&str; 18] = [
    POWER_OFF,
    VOTER_LOSS,
    // The machine can report its reboot only when its link returns.
    "recover-forgotten",
    "recover-contested",
    "kill-worker",
    "kill-shim",
    "stop-worker",
    "partition-worker",
    "zombie-worker",
    "hung-worker-disk",
    "read-only-worker-disk",
    "full-worker-disk",
    SUSPEND,
    "isolate-worker",
    "sigcont",
    "kill-running-shim",
    "kill-paused-shim",
    "kill-agent-and-shim",
];
const KILLS_SHIMS: [&str; 5] =
    ["kill-worker", "kill-shim", "kill-running-shim", "kill-paused-shim", "kill-agent-and-shim"];
/// Nemeses that stop an agent. An attempt that it was about to start is lost and runs elsewhere.
const ENDS_AGENTS: [&str; 6] = [
    "kill-agent",
    "upgrade-worker",
    "upgrade",
    "upgrade-power-cut",
    "upgrade-missed",
    "upgrade-crash",
];
/// Nemeses that may separate workers from the leader for longer than a job's `lost_after`.
const ENDS_CONTACT: [&str; 18] = [
    POWER_OFF,
    VOTER_LOSS,
    "firewall-leader",
    "firewall-between-voters",
    "new-addresses",
    "upgrade-crash",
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
pub fn exclusion(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    const NAME: &str = "exclusion";
    let mut violations = Vec::new();
    let mut by_task: BTreeMap<TaskId, Vec<Process>> = BTreeMap::new();
    for process in processes(facts) {
        by_task.entry(process.attempt.task).or_default().push(process);
    }
    for (task, processes) in by_task {
        let mut once: BTreeMap<(u64, &str), &Process> = BTreeMap::new();
        for process in &processes {
            if process.starts != 1 {
                let message =
                    format!("a process of job {} recorded {} starts", task.job, process.starts);
                violations.push(Violation::new(NAME, message).with(process.show()));
            }
            if let Some(other) = once.insert((process.attempt.number, process.worker), process) {
                let message = format!("{:?} was started twice", process.attempt);
                violations
                    .push(Violation::new(NAME, message).with(other.show()).with(process.show()));
            }
        }
        for (number, one) in processes.iter().enumerate() {
            for other in &processes[number + 1..] {
                let (early, late) = if one.attempt.number < other.attempt.number {
                    (one, other)
                } else {
                    (other, one)
                };
                if early.attempt.number < late.attempt.number
                    && early.executed_until >= Some(late.first.at)
                {
                    let message =
                        format!("two attempts of task {} of job {} overlap", task.index, task.job);
                    violations
                        .push(Violation::new(NAME, message).with(early.show()).with(late.show()));
                }
            }
        }
    }
    violations
}

/// Checks that an attempt runs only where it was placed, after its placement and before its end in the log.
pub fn fencing(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    const NAME: &str = "fencing";
    let mut violations = Vec::new();
    for process in processes(facts) {
        let Some((attempt, part)) = placed(facts, &process) else {
            let message = format!(
                "{:?} ran on {}, but the log never placed it there",
                process.attempt, process.worker
            );
            violations.push(Violation::new(NAME, message).with(process.show()));
            continue;
        };
        let earliest = facts.bounds.earliest(attempt.placed);
        if process.first.at < earliest {
            let message =
                format!("{:?} ran before entry {} placed it", process.attempt, attempt.placed);
            violations.push(
                Violation::new(NAME, message)
                    .with(process.show())
                    .with(format!("not before {earliest}")),
            );
        }
        let Some(end) = &part.end else { continue };
        let latest = facts.bounds.latest(end.index);
        if process.executed_until > Some(latest) {
            let message = format!(
                "{:?} kept running after entry {} had ended it",
                process.attempt, end.index
            );
            let shown = format!("committed by {latest}: {end:?}");
            violations.push(Violation::new(NAME, message).with(process.show()).with(shown));
        }
    }
    violations
}

/// Checks that jobs have exactly the GPUs granted to them, and that no GPU is overcommitted.
pub fn gpus(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    const NAME: &str = "GPUs";
    let mut violations = Vec::new();
    let mut uses: BTreeMap<(&str, &str), Vec<Span>> = BTreeMap::new();
    let sizes = &facts.model.gpu_sizes;
    let all = processes(facts);
    for process in &all {
        let part = placed(facts, process).map(|(_, part)| part);
        let granted: BTreeSet<&str> =
            part.iter().flat_map(|part| &part.slice.gpus).map(|grant| grant.gpu.as_str()).collect();
        let had: BTreeSet<&str> = process.first.gpus.iter().map(String::as_str).collect();
        if part.is_some() && granted != had {
            let message = format!("{:?} was given {granted:?} but had {had:?}", process.attempt);
            violations.push(Violation::new(NAME, message).with(process.show()));
        }
        for gpu in had {
            let mut grants = part.iter().flat_map(|part| &part.slice.gpus);
            let share = grants.find(|grant| grant.gpu == gpu).and_then(|grant| grant.share);
            let size = sizes.get(gpu).copied().unwrap_or_default();
            let span = (process.first.at, process.last.at, share.unwrap_or(size), process.show());
            uses.entry((process.worker, gpu)).or_default().push(span);
        }
        for record in &process.records {
            let WitnessEvent::GpuTaken { gpu, by } = &record.says else { continue };
            let mut grants = part.iter().flat_map(|part| &part.slice.gpus);
            if !grants.any(|grant| grant.gpu == *gpu && grant.share.is_some()) {
                let message = format!("{:?} found {gpu} taken by {by}", process.attempt);
                violations.push(Violation::new(NAME, message).with(show(record)));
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
                let message = format!("{gpu} of {worker} was overcommitted");
                violations.push(
                    Violation::new(NAME, message).with(open[0].3.clone()).with(span.3.clone()),
                );
            }
            open.push(span);
        }
    }
    violations
}

/// Checks that each attempt ended by its own exit, a user's request or a worker fault. Controller faults may end only attempts
/// with `lost_after`.
pub fn running_work(facts: &Facts, _: &Minimums) -> Vec<Violation> {
    const NAME: &str = "running work";
    let mut violations = Vec::new();
    let all = processes(facts);
    let mut by_part: BTreeMap<(AttemptId, &str), Vec<&Process>> = BTreeMap::new();
    for process in &all {
        by_part.entry((process.attempt, process.worker)).or_default().push(process);
    }
    for (id, attempt) in &facts.model.attempts {
        for part in &attempt.parts {
            let processes = by_part.get(&(*id, part.worker.as_str()));
            let has_lost_after =
                facts.model.jobs.get(&id.task.job).is_some_and(|job| job.has_lost_after);
            let processes = processes.map_or(&[][..], Vec::as_slice);
            if let Err(reason) = check_cause(facts, attempt, part, has_lost_after, processes) {
                let violation =
                    Violation::new(NAME, format!("{id:?} on {}: {reason}", part.worker));
                let shown = processes.iter().map(|process| process.show());
                violations
                    .push(shown.fold(violation.with(format!("{:?}", part.end)), Violation::with));
            }
        }
    }
    violations
}

fn check_cause(
    facts: &Facts,
    attempt: &Attempt,
    part: &Part,
    has_lost_after: bool,
    processes: &[&Process],
) -> Result<(), String> {
    let Some(end) = &part.end else { return Ok(()) };
    let records = || processes.iter().flat_map(|process| &process.records);
    let stopped_with = |code: i64| {
        records().any(|record| matches!(record.says, WitnessEvent::Stop { code: own } if i64::from(own) == code))
    };
    let hit = |nemeses: &[&str]| was_hit(facts, Some(&part.worker), end.index, nemeses);
    let was_lost =
        hit(&ENDS_WORK) || has_lost_after && was_hit(facts, None, end.index, &ENDS_CONTACT);
    let was_signalled =
        records().any(|record| matches!(record.says, WitnessEvent::Signalled { .. }));
    if was_signalled && end.stop.is_none() && !was_lost {
        return Err(String::from("the attempt got SIGTERM although no stop was requested"));
    }
    let is_explained = match end.ending.reason.as_str() {
        "SUCCESS" => stopped_with(0),
        "EXIT" => stopped_with(end.ending.exit_code.unwrap_or_default()),
        "USER" => end.stop == Some(Stop::Cancelled),
        "GANG_FAILED" => end.stop == Some(Stop::GangFailed) && attempt.parts.len() > 1,
        "PREEMPTED" => end.stop == Some(Stop::Recalled),
        "NODE_LOST" => was_lost || processes.is_empty() && hit(&ENDS_AGENTS),
        "SUPERVISOR_LOST" | "SIGNAL" => hit(&KILLS_SHIMS),
        _ => false,
    };
    if is_explained {
        Ok(())
    } else {
        Err(format!("nothing explains why the attempt ended as {}", end.ending.reason))
    }
}

/// Returns whether one of `nemeses` could have caused entry `index`. With `worker`, only faults on that worker count.
fn was_hit(facts: &Facts, worker: Option<&str>, index: u64, nemeses: &[&str]) -> bool {
    let (earliest, latest) = (facts.bounds.earliest(index), facts.bounds.latest(index));
    facts.injections.iter().any(|injection| {
        injection.at <= latest
            && injection.healed.is_none_or(|healed| earliest <= healed + EFFECT_WINDOW)
            && nemeses.contains(&injection.nemesis.as_str())
            && worker.is_none_or(|worker| injection.names_worker(worker))
    })
}

/// Returns the times at which the machine of `worker` resumed from suspend.
fn resumes(injections: &[Injection], worker: &str) -> impl Iterator<Item = Micros> {
    let is_suspend = move |it: &&Injection| {
        it.resumed.is_some() && it.nemesis == SUSPEND && it.names_worker(worker)
    };
    injections.iter().filter(is_suspend).filter_map(|it| it.resumed)
}

/// Describes how much of [`RESUME_ALLOWANCE`] the jobs used, if the run suspended any machine.
pub fn resume_summary(run: &Run) -> Option<String> {
    let starts = run.witnesses.iter().filter(|it| it.says == WitnessEvent::Start);
    let starts: BTreeMap<_, _> =
        starts.map(|it| ((it.job, it.task, it.attempt, it.pid), it.at)).collect();
    let mut delays = Vec::new();
    for injection in run.injections().iter().filter(|it| it.nemesis == SUSPEND) {
        let Some(resumed) = injection.resumed else { continue };
        let allowed = resumed..=resumed + RESUME_ALLOWANCE;
        let is_on_it =
            |it: &&WitnessRecord| allowed.contains(&it.at) && injection.names_worker(&it.worker);
        let was_suspended = |it: &&WitnessRecord| {
            starts.get(&(it.job, it.task, it.attempt, it.pid)).is_some_and(|start| *start < resumed)
        };
        let times = run.witnesses.iter().filter(is_on_it).filter(was_suspended).map(|it| it.at);
        delays.push(times.max().map(|at| at - resumed));
    }
    let longest = delays.iter().max()?.unwrap_or_default();
    Some(format!(
        "A job executed after {} of {} resumes, at most {} ms later; {} ms are allowed",
        delays.iter().flatten().count(),
        delays.len(),
        longest / 1000,
        RESUME_ALLOWANCE / 1000
    ))
}

fn placed<'a>(facts: &'a Facts, process: &Process) -> Option<(&'a Attempt, &'a Part)> {
    let attempt = facts.model.attempts.get(&process.attempt)?;
    let part = attempt.parts.iter().find(|part| part.worker == process.worker)?;
    Some((attempt, part))
}

fn processes<'a>(facts: &'a Facts) -> Vec<Process<'a>> {
    let mut all: BTreeMap<(AttemptId, &str, u32), Vec<&WitnessRecord>> = BTreeMap::new();
    for record in &facts.run.witnesses {
        let task = TaskId { job: record.job, index: record.task };
        let attempt = AttemptId { task, number: record.attempt };
        all.entry((attempt, &record.worker, record.pid)).or_default().push(record);
    }
    let process = |((attempt, worker, pid), records): (_, Vec<&'a WitnessRecord>)| {
        let first = records.iter().min_by_key(|record| record.at).expect("a process has a record");
        let last = records.iter().max_by_key(|record| record.at).expect("a process has a record");
        let starts = records.iter().filter(|record| record.says == WitnessEvent::Start).count();
        let resumes: Vec<Micros> = resumes(&facts.injections, worker).collect();
        let is_allowed =
            |at: &Micros| resumes.iter().any(|it| (*it..=it + RESUME_ALLOWANCE).contains(at));
        let executed_until = records.iter().map(|it| it.at).filter(|at| !is_allowed(at)).max();
        Process { attempt, worker, pid, first, last, executed_until, starts, records }
    };
    all.into_iter().map(process).collect()
}

impl Process<'_> {
    fn show(&self) -> String {
        let AttemptId { task, number } = self.attempt;
        let Process { worker, pid, first, last, .. } = self;
        let (job, index) = (task.job, task.index);
        format!(
            "job {job}, task {index}, attempt {number} on {worker}, pid {pid}: {} to {}, {:?}",
            first.at, last.at, last.says
        )
    }
}

fn show(record: &WitnessRecord) -> String {
    serde_json::to_string(record).unwrap_or_default()
}
