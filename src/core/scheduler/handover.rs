//! A handover gives the GPUs of an attempt that waits for a slow download to later tasks. Its own task keeps its place in the queue,
//! and the download continues.
//!
//! Only a task's first attempt hands over, so that the task makes progress. It does so only for tasks that have much less to fetch,
//! because the GPUs would otherwise stay idle.

use super::{Planner, Scenario, View, lending::is_short, order::priority};
use crate::{
    model::{
        AttemptId, DatasetSource, EndReason, Ending, Job, PartStatus, Placement, Slice, StateSet,
        TaskState, WorkerId,
    },
    state::{Command, State, Target},
};

/// Maximum number of attempts that one search for a handover examines. Each needs a copy of the state.
const MAX_TRIED: usize = 4;
const MAX_PLACEMENTS: usize = 512;

/// An attempt that should end, and the placements that are committed together with its end.
#[derive(Clone, Debug)]
pub struct Handover {
    pub attempt: AttemptId,
    pub placements: Vec<Placement>,
}

/// The [directory names](crate::model::Dataset::directory_name) of a worker's datasets.
#[derive(Clone, Debug, Default)]
pub struct Datasets {
    /// Those whose download will still take long.
    pub slow: Vec<String>,
    pub complete: Vec<String>,
}

/// Returns the attempts on `worker` that could hand over, because they wait for a slow dataset.
pub fn stalled(state: &State, worker: WorkerId, datasets: &Datasets) -> Vec<AttemptId> {
    let waits = |id: &AttemptId| {
        let job = state.jobs.get(&id.task.job).filter(|it| it.hold.is_none());
        job.is_some_and(|job| id.number == job.attempt_base + 1 && datasets.delays(job))
            && unstarted(state, *id).is_some()
    };
    let mut found = Vec::from_iter(state.attempts_on(worker).filter(waits));
    found.dedup_by_key(|it| it.task.job);
    found.truncate(MAX_TRIED);
    found
}

/// Returns the command that must precede `ending` if that is a handover, so that it counts towards none of the task's limits.
pub fn requeue(state: &State, id: AttemptId, ending: &Ending) -> Option<Command> {
    let has_run = ending.ran_for.is_some() || ending.exit_code.or(ending.signal).is_some();
    let command = Command::RequeueInStates {
        target: Target::Task(id.task),
        states: StateSet::from(vec![TaskState::Scheduled]),
    };
    let is_handover = ending.reason == EndReason::Preempted && !has_run;
    (is_handover && unstarted(state, id).is_some()).then_some(command)
}

/// Returns a handover for one of the [`stalled`] attempts, if other tasks can use its GPUs now.
pub fn find(scenario: Scenario, worker: WorkerId, datasets: &Datasets) -> Option<Handover> {
    let Scenario { state, planner, view, .. } = scenario;
    let mut state = state?;
    state.rebuild();
    state.advance(view.now);
    stalled(&state, worker, datasets).into_iter().find_map(|attempt| {
        let placements = successors(state.clone(), planner.fork(), &view, attempt, datasets)?;
        Some(Handover { attempt, placements })
    })
}

fn successors(
    mut state: State,
    mut planner: Planner,
    view: &View,
    attempt: AttemptId,
    datasets: &Datasets,
) -> Option<Vec<Placement>> {
    let Slice { worker, epoch, gpus, .. } = unstarted(&state, attempt)?.clone();
    let own = state.jobs.get(&attempt.task.job)?;
    let (rank, download) = (priority(&state, own), datasets.missing(own).0);
    let ending = Ending::new(EndReason::Preempted, view.now);
    state.apply(requeue(&state, attempt, &ending)?).ok()?;
    state.apply(Command::EndPart { attempt, worker, epoch, ending }).ok()?;

    // A long job on some of the GPUs would leave the others reserved and idle.
    let suits = |state: &State, job: &Job| {
        !datasets.delays(job)
            && matches!(datasets.missing(job), (bytes, false) if bytes <= download / 2)
            && priority(state, job) >= rank
            && (job.spec.request.gpus.count as usize >= gpus.len() || is_short(job.spec.time_limit))
    };
    // A wider job stays in the queue, so that its reservation holds.
    let is_skipped = |job: &Job| {
        let width = job.spec.request.gpus.count as usize * job.spec.nodes() as usize;
        job.hold.is_none() && !suits(&state, job) && width <= gpus.len()
    };
    let skipped =
        Vec::from_iter(state.pending().filter(|id| state.jobs.get(id).is_some_and(is_skipped)));
    for job in skipped.iter().copied() {
        state.apply(Command::HoldJob { job, by: "DRIGS".into() }).ok()?;
    }
    planner.load(&state, view);
    let mut placements = planner.plan(&state, view, MAX_PLACEMENTS).placements;
    placements.retain(|it| {
        let mut taken = it.slices.iter().flat_map(|slice| &slice.gpus);
        !it.prefetch
            && taken.any(|grant| gpus.iter().any(|freed| freed.gpu == grant.gpu))
            && state.jobs.get(&it.task.job).is_some_and(|job| suits(&state, job))
    });
    placements.first()?;

    // The requeued task must not preempt in turn.
    let placed = placements.iter().cloned().map(Command::PlaceTask);
    for command in placed.chain(skipped.into_iter().map(|job| Command::ReleaseJob { job })) {
        state.apply(command).ok()?;
    }
    planner.plan(&state, view, MAX_PLACEMENTS).preemptions.is_empty().then_some(placements)
}

/// Returns the resources of a single-node attempt that holds GPUs and has not started.
fn unstarted(state: &State, id: AttemptId) -> Option<&Slice> {
    let attempt = state.live_attempt(id).filter(|it| it.stop.is_none() && !it.prefetched)?;
    let [part] = &attempt.parts[..] else { return None };
    (part.status == PartStatus::Assigned && !part.slice.gpus.is_empty()).then_some(&part.slice)
}

impl Datasets {
    fn delays(&self, job: &Job) -> bool {
        let mut used = job.spec.project().datasets.iter().flat_map(|it| &it.resolved);
        used.any(|it| self.slow.contains(&it.directory_name()))
    }

    /// Returns the bytes of the job's files and of its stored datasets that the worker lacks, and whether a dataset's command must run.
    fn missing(&self, job: &Job) -> (u64, bool) {
        let used = job.spec.project().datasets.iter().flat_map(|it| &it.resolved);
        let mut missing = used.filter(|it| !self.complete.contains(&it.directory_name()));
        let trees = missing.clone().filter_map(|it| it.tree()).chain(job.spec.remote().files);
        let bytes = trees.fold(0, |sum: u64, it| sum.saturating_add(it.size.0));
        (bytes, missing.any(|it| matches!(it.source, DatasetSource::Command(_))))
    }
}
