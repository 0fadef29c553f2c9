//! Pure functions that decide which tasks of services [sleep](drigs_core::model::Sleep) and wake.

use std::{cmp::Reverse, collections::BTreeMap};

use super::traffic::{Traffic, Use};
use drigs_core::model::{
    AttemptId, IndexSet, Job, JobId, Service, Sleep, Sort as _, TaskId, Timestamp,
};
use drigs_core::state::{Command, State};

/// An unfinished task of a service that sleeps.
struct Replica {
    index: u32,
    is_asleep: bool,
    /// The task's attempt and its use, unless it has none or that is being stopped.
    attempt: Option<(AttemptId, Use)>,
    /// When the attempt was placed, if it has not been ready yet.
    starting_since: Option<Timestamp>,
    /// See [`Sleep::began`].
    slept_at: Option<Timestamp>,
}

/// Returns the commands that fit the number of awake tasks to the requests, and that stop the attempts which have drained.
pub fn commands(state: &State, traffic: &Traffic, now: Timestamp) -> Vec<Command> {
    let mut commands = Vec::new();
    for (id, job, service) in state.services() {
        let Some((sleep, after)) = job.sleep.as_ref().zip(service.sleep_after) else { continue };
        let (asleep, mut awake): (Vec<_>, Vec<_>) =
            replicas(state, traffic, id, job, now).partition(|it| it.is_asleep);
        if traffic.all_obey(id, sleep.version, now) {
            let drained = asleep.iter().filter_map(|it| it.attempt).filter(|it| it.1.requests == 0);
            commands.extend(drained.map(|(attempt, _)| Command::StopAsleep { attempt }));
        }
        // A start is no capacity if it takes longer than a request waits, or if another task has served and gone to sleep meanwhile.
        let timeout = service.wake_timeout.unwrap_or(Service::DEFAULT_WAKE_TIMEOUT);
        let slept_at = asleep.iter().chain(&awake).filter_map(|it| it.slept_at).max();
        awake.retain(|it| {
            it.starting_since.is_none_or(|at| now.since(at) < timeout && Some(at) >= slept_at)
        });
        let needed = tasks_for(service, traffic.of_job(id, now).requests);
        let start = Timestamp(now.0.saturating_sub(after.0));
        let kept = match traffic.peak_since(id, start) {
            _ if traffic.is_unused_since(id, start, now) => 0,
            Some(peak) => tasks_for(service, peak).max(needed).max(1),
            None => awake.len(),
        };
        let (tasks, asleep) = match needed > awake.len() {
            true => (to_wake(asleep, needed - awake.len()), false),
            false => (to_sleep(awake, kept), true),
        };
        commands.extend((!tasks.is_empty()).then_some(Command::SetAsleep {
            job: id,
            tasks,
            asleep,
        }));
    }
    commands
}

/// Returns the value of [`View::idle`](drigs_core::scheduler::View::idle).
pub fn idle(state: &State, traffic: &Traffic, now: Timestamp) -> BTreeMap<AttemptId, Timestamp> {
    let mut idle = BTreeMap::new();
    let models = state.services().filter(|(_, job, it)| job.sleep.is_some() && it.model.is_some());
    for (id, job, service) in models {
        let (asleep, awake): (Vec<_>, Vec<_>) =
            replicas(state, traffic, id, job, now).partition(|it| it.is_asleep);
        let unused = |it: &Replica| it.attempt.filter(|(_, used)| used.requests == 0);
        // These are about to stop anyway.
        idle.extend(asleep.iter().filter_map(unused).map(|(id, _)| (id, Timestamp(0))));
        let spare = count_ready(&awake)
            .saturating_sub(tasks_for(service, traffic.of_job(id, now).requests));
        let ready =
            awake.iter().rev().filter_map(unused).filter_map(|(id, it)| Some((id, it.last?)));
        idle.extend(ready.take(spare));
    }
    idle
}

/// Returns the commands that put the scheduler's choice of idle attempts to sleep.
pub fn early_sleeps(state: &State, attempts: Vec<AttemptId>) -> impl Iterator<Item = Command> {
    let is_awake = |id: &TaskId| state.jobs.get(&id.job).is_some_and(|it| !it.is_asleep(id.index));
    attempts.into_iter().map(|id| id.task).filter(is_awake).map(|TaskId { job, index }| {
        Command::SetAsleep { job, tasks: IndexSet::from_range(index, index), asleep: true }
    })
}

fn replicas(
    state: &State,
    traffic: &Traffic,
    id: JobId,
    job: &Job,
    now: Timestamp,
) -> impl Iterator<Item = Replica> {
    let placed = state.tasks_of(id).map(|(task, row)| (*task, Some(row)));
    let unplaced = job.queued.iter().map(move |index| (TaskId { job: id, index }, None));
    placed.chain(unplaced).map(move |(task, row)| {
        let live = row.and_then(|it| it.attempt()).filter(|it| it.stop.is_none());
        let id = live.map(|it| AttemptId { task, number: it.number });
        let attempt = id.map(|id| (id, traffic.of_attempt(id, now)));
        let is_starting = attempt.is_some_and(|(_, used)| used.last.is_none());
        Replica {
            index: task.index,
            is_asleep: job.is_asleep(task.index),
            attempt,
            starting_since: live.filter(|_| is_starting).map(|it| it.placed_at),
            slept_at: row.and_then(|it| Sleep::began(it, now)),
        }
    })
}

fn count_ready(replicas: &[Replica]) -> usize {
    replicas.iter().filter(|it| it.attempt.is_some() && it.starting_since.is_none()).count()
}

fn tasks_for(service: &Service, requests: u32) -> usize {
    let per_task = service.requests_per_task.unwrap_or(Service::DEFAULT_REQUESTS_PER_TASK);
    requests.div_ceil(per_task.max(1)) as usize
}

/// Chooses up to `count` tasks to wake, first those that still serve requests, and then those that have been ready.
fn to_wake(mut asleep: Vec<Replica>, count: usize) -> IndexSet {
    // A drained attempt stops first. Otherwise frequent requests could keep its GPUs from the job for which it went to sleep.
    asleep.retain(|it| it.attempt.is_none_or(|(_, used)| used.requests > 0));
    asleep.order_by_key(|it| (it.attempt.is_none(), it.slept_at.is_none(), it.index));
    indices(&asleep, count)
}

/// Chooses the tasks beyond `kept` to put to sleep: those without an attempt, and then those with the fewest requests.
fn to_sleep(mut awake: Vec<Replica>, kept: usize) -> IndexSet {
    // Only another ready task can replace a ready one.
    let unplaced = awake.iter().filter(|it| it.attempt.is_none()).count();
    let count =
        unplaced.min(awake.len().saturating_sub(kept)) + count_ready(&awake).saturating_sub(kept);
    // A start that is interrupted, such as a long download, might never finish.
    awake.retain(|it| it.starting_since.is_none());
    awake.order_by_key(|it| (it.attempt.map(|(_, used)| used.requests), Reverse(it.index)));
    indices(&awake, count)
}

fn indices(replicas: &[Replica], count: usize) -> IndexSet {
    let mut set = IndexSet::new();
    replicas.iter().take(count).for_each(|it| set.insert(it.index));
    set
}

#[cfg(test)]
mod tests;
