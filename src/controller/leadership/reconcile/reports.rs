//! Turns a worker's report into the commands that record it.

use super::assignments::run_lease;
use crate::leadership::{last_error, left_out};
use drigs_core::model::{
    AttemptId, AttemptReport, AttemptStage, BlobKind, Collect as _, EndReason, Hold, Job, Millis,
    Part, PartStatus, Phase, Progress, Sort as _, StopReason, WorkerId,
};
use drigs_core::scheduler::{handover, has_other_gpus, may_try_elsewhere};
use drigs_core::state::{Command, State};

/// How long an exited attempt keeps its resources if it uploads only its log, or if other tasks wait for its end. After a short
/// upload, those then compete for the resources by their priority.
const RELEASE_DELAY: Millis = Millis::from_secs(10);

/// Returns the commands that record a worker's report of its attempts in the cluster state. If the worker was marked unreachable,
/// the first command marks it as connected again.
pub fn commands_for(state: &State, worker: WorkerId, reports: &[AttemptReport]) -> Vec<Command> {
    let row = state.workers.get(&worker).filter(|row| !row.is_connected());
    let reconnect = row.map(|row| Command::ReconnectWorker { worker, epoch: row.epoch });
    let mut reports: Vec<&AttemptReport> = reports.iter().collect();
    // Ended attempts go first, because they free the capacity that prefetched attempts start in.
    reports.order_by_key(|report| !matches!(report.phase, Phase::Ended(_)));
    let updates = reports.into_iter().flat_map(|report| {
        let end = command_for(state, worker, report);
        let requeue = match &end {
            Some(Command::EndPart { attempt, ending, .. }) => {
                handover::requeue(state, *attempt, ending)
            }
            Some(_) | None => None,
        };
        [reinstatement(state, worker, report), requeue, end]
    });
    let updates = updates.flatten();
    reconnect.into_iter().chain(updates).collect()
}

/// Returns the command that evicts all attempts from a worker that is shutting down. Multi-node attempts stop on their other
/// nodes too.
pub fn vacate_command(state: &State, worker: WorkerId, leaving: bool) -> Option<Command> {
    let is_running = |attempt| state.live_attempt(attempt).is_some_and(|it| it.stop.is_none());
    let epoch = state.workers.get(&worker).filter(|_| leaving)?.epoch;
    let command = Command::VacateWorker { worker, epoch };
    state.attempts_on(worker).any(is_running).then_some(command)
}

/// Returns the commands that remove the run leases of the attempts that `worker` has reported as `unpausable`.
pub(crate) fn unpausable_commands(
    state: &State,
    worker: WorkerId,
    unpausable: &[AttemptId],
) -> Vec<Command> {
    let leased = unpausable.iter().copied().filter(|it| run_lease(state, *it, worker).is_some());
    let commands = leased.map(|attempt| Command::DropRunLease { attempt, worker });
    commands.collect()
}

/// Returns the commands for a worker's [`releasable`](drigs_client::rpc::session::Report::releasable) attempts.
pub fn release_commands(
    state: &State,
    worker: WorkerId,
    releasable: &[(AttemptId, Millis)],
) -> Vec<Command> {
    let commands = releasable.iter().filter_map(|&(id, since_exit)| {
        let (attempt, spec) = (state.live_attempt(id)?, &state.jobs.get(&id.task.job)?.spec);
        let epoch = attempt
            .part_on(worker)
            .filter(|it| it.is_allocated() && !it.slice.gpus.is_empty())?
            .slice
            .epoch;
        let has_results = spec.remote().checkpoint_sync || !spec.remote().artifacts.is_empty();
        let is_awaited = state.has_dependents(id.task.job)
            || attempt.stop == Some(StopReason::Requeue)
            || spec.array.as_ref().is_some_and(|it| it.max_running.is_some());
        (since_exit >= RELEASE_DELAY || has_results && !is_awaited)
            .then_some(Command::ReleasePart { attempt: id, worker, epoch })
    });
    commands.collect()
}

/// Returns the commands that record the stages of a worker's running attempts. They must follow the commands that start those.
pub fn stage_commands(
    state: &State,
    worker: WorkerId,
    reports: &[AttemptReport],
    in_setup: &[AttemptId],
) -> Vec<Command> {
    let commands =
        reports.iter().filter_map(|AttemptReport { attempt: id, phase, .. }| {
            let stage = match phase {
                Phase::Running if in_setup.contains(id) => AttemptStage::Setup,
                Phase::Running => AttemptStage::Command,
                Phase::Uploading(_) => AttemptStage::Upload,
                Phase::Ended(_) => return None,
            };
            let attempt = state.live_attempt(*id)?;
            let part = attempt.part_on(worker).filter(|it| it.is_live() && it.stage != stage)?;
            // The parts of a coordinated attempt leave their setup together, at its common start.
            if attempt.is_coordinated && stage != AttemptStage::Upload {
                return None;
            }
            // An attempt that gives way uses no retry, even if its command starts before the stop arrives.
            (attempt.stop.is_none() || part.stage != AttemptStage::Setup)
                .then_some(Command::SetStage { attempt: *id, worker, stage })
        });
    commands.collect()
}

/// Returns the commands that record the `progress` of a worker's coordinated attempts. They must follow the commands that start
/// those.
pub fn progress_commands(
    state: &State,
    worker: WorkerId,
    progress: &[(AttemptId, Progress)],
) -> Vec<Command> {
    let commands = progress.iter().filter_map(|&(attempt, progress)| {
        let part = state.live_attempt(attempt).filter(|it| it.is_coordinated)?.part_on(worker)?;
        let is_new = part.is_live() && part.progress != Some(progress);
        is_new.then_some(Command::SetProgress { attempt, worker, progress })
    });
    commands.collect()
}

/// Returns the commands that record the `warnings` of a worker's attempts in the jobs that have none yet. They must precede the
/// commands that end those attempts.
pub(crate) fn warning_commands(
    state: &State,
    worker: WorkerId,
    warnings: &[(AttemptId, String)],
) -> Vec<Command> {
    let new = warnings.iter().filter(|(attempt, _)| {
        state.live_attempt(*attempt).is_some_and(|it| it.part_on(worker).is_some())
            && state.jobs.get(&attempt.task.job).is_some_and(|job| job.warning.is_none())
    });
    let commands = new.map(|(attempt, text)| {
        let text = text.chars().take(Job::MAX_WARNING_CHARS).collect();
        Command::RecordWarning { attempt: *attempt, worker, text }
    });
    commands.collect()
}

/// Returns the commands that [hold](Hold::FOR_ROOM) the arrays whose results wait for room, so that their other tasks do not occupy
/// further GPUs. A hold can be committed just after the upload that would have ended it, so a task's success ends it too.
pub(crate) fn room_commands(
    state: &State,
    worker: WorkerId,
    waiting: &[AttemptId],
    reports: &[AttemptReport],
) -> Vec<Command> {
    let releases = reports.iter().filter_map(|AttemptReport { attempt, phase, .. }| {
        let Phase::Ended(ending) = phase else { return None };
        let hold = state.assigned_node(*attempt, worker)?.1.hold.as_ref()?;
        (ending.reason == EndReason::Success && hold.by.as_str() == Hold::FOR_ROOM)
            .then_some(Command::ReleaseJob { job: attempt.task.job })
    });
    let jobs = waiting.iter().filter_map(|attempt| {
        let (_, job) = state.assigned_node(*attempt, worker)?;
        // The report can be older than the upload that ended an earlier hold.
        let mut stored = state.task_blobs(attempt.task, BlobKind::Artifacts);
        let waits = stored.all(|(key, _)| key.attempt != attempt.number);
        (waits && job.hold.is_none() && !job.queued.is_empty()).then_some(attempt.task.job)
    });
    let hold = |job| Command::HoldJob { job, by: Hold::FOR_ROOM.into() };
    jobs.into_set().into_iter().map(hold).chain(releases).collect()
}

/// Returns the command that lets a worker receive tasks again after the cluster was restored from a backup. Until then, the worker
/// may be running tasks that the restored state does not know about. Returns `None` if the worker has not yet reported that those
/// are gone, or if it is not blocked.
pub fn settle_command(state: &State, worker: WorkerId, settled: bool) -> Option<Command> {
    let row = state.workers.get(&worker).filter(|row| row.estranged && settled)?;
    Some(Command::SettleWorker { worker, epoch: row.epoch })
}

/// Returns the command that reinstates an attempt which was given up, if `report` has a result that the task can still take.
fn reinstatement(state: &State, worker: WorkerId, report: &AttemptReport) -> Option<Command> {
    let &AttemptReport { attempt, epoch, ref phase } = report;
    let (Phase::Uploading(ending) | Phase::Ended(ending)) = phase else { return None };
    let command = Command::ReinstateAttempt { attempt, worker, epoch };
    state.accepts_late(attempt, worker, ending).then_some(command)
}

fn command_for(state: &State, worker: WorkerId, report: &AttemptReport) -> Option<Command> {
    let &AttemptReport { attempt, epoch, ref phase } = report;
    let part = state.live_attempt(attempt).and_then(|it| it.part_on(worker));
    let Phase::Ended(ending) = phase else {
        let start = Command::StartPart { attempt, worker, epoch };
        return (part?.status == PartStatus::Assigned).then_some(start);
    };
    if !part.is_some_and(Part::is_live) && !state.accepts_late(attempt, worker, ending) {
        return None;
    }
    let mut ending = ending.clone();
    // A worker of the previous release lacks the field.
    ending.lacks_directory |= ending.says_it_lacks_directory();
    let is_final = std::mem::take(&mut ending.is_final);
    ending.is_final = is_final
        && ending.reason != EndReason::StartFailed
        && state.counters.feature_level >= drigs_core::level::SHELL_LEVEL;
    let code = ending.cuda_code.take();
    if ending.reason == EndReason::StartFailed {
        let (job, is_mismatch) = (state.jobs.get(&attempt.task.job), code.is_some());
        ending.cuda_code = code.filter(|code| {
            job.zip(part).is_some_and(|(job, part)| has_other_gpus(state, job, &part.slice, code))
        });
        ending.blameless = match is_mismatch {
            true => ending.cuda_code.is_some(),
            false => !is_final && may_try_elsewhere(state, attempt.task, worker),
        };
        if is_mismatch && !ending.blameless {
            ending.append_message("no other worker that the job may use suits either: install a build for these GPUs and drivers, or pass --min-cuda none if the job does not use that package on the GPU");
        }
    }
    if ending.reason != EndReason::Success {
        last_error::put_first(&mut ending, &last_error::Context::of(state, attempt, worker));
    }
    if let Some(hint) =
        state.jobs.get(&attempt.task.job).and_then(|job| left_out::hint(&job.spec, &ending))
    {
        ending.append_message(&hint);
    }
    Some(Command::EndPart { attempt, worker, epoch, ending })
}
