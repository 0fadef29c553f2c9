//! Pure functions that compute the leader's next commands. They depend only on the current state, so a new leader needs no
//! recovery step.

use std::collections::BTreeMap;

use super::{autoscaler, last_error, left_out};
use crate::workers::lease::{Lease, Leases};
use drigs_core::level::WORKER_FAULTS_LEVEL;
use drigs_core::model::{
    AllocatedNode, Assignment, Attempt, AttemptId, AttemptReport, AttemptStage, Backend,
    BlobChange, BlobKind, Capabilities, Collect as _, EndReason, Hold, Job, JobSpec, LostAfter,
    Master, Millis, Part, PartStatus, Phase, Progress, RenewalGrant, RunLease, Sort as _,
    StopReason, Timestamp, Worker, WorkerId, submit_context,
};
use drigs_core::scheduler::{
    Destinations, Planner, View, handover, has_other_gpus, may_try_elsewhere,
};
use drigs_core::state::{Command, State};

/// Approximate maximum number of expired uploads (logs, artifacts and so on) that the leader deletes in one round of its reconcile
/// loop. The limit is checked between jobs, so a round can exceed it.
const EXPIRED_PER_ROUND: usize = 512;

/// How long an exited attempt keeps its resources if it uploads only its log, or if other tasks wait for its end. After a short
/// upload, those then compete for the resources by their priority.
const RELEASE_DELAY: Millis = Millis::from_secs(10);

/// Limits on the work per reconcile round and on the history kept in memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of tasks to place on workers in one scheduling round. With 0, the planner does not run.
    pub placements: usize,
    /// Finished jobs kept in memory, to within 1 %; older ones are read from the store.
    pub finished_jobs: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { placements: 512, finished_jobs: 10_000 }
    }
}

/// Returns the commands that the leader should propose next.
pub fn reconcile(
    planner: &mut Planner,
    state: &State,
    leases: &Leases,
    now: Timestamp,
    limits: Limits,
) -> Vec<Command> {
    if !leases.may_act(now) {
        return Vec::new();
    }
    let (mut commands, mut moves) = (Vec::new(), Moves::new(state, leases, now));
    let records_silence = state.counters.feature_level >= WORKER_FAULTS_LEVEL;
    for (id, worker) in state.workers.iter() {
        if leases.is_joining(worker.uuid) {
            continue;
        }
        if worker.is_connected() && leases.is_expired(*id, now) {
            commands.push(Command::SilenceWorker { worker: *id, epoch: worker.epoch });
        } else if !worker.is_connected() && leases.is_in_touch(*id, now) {
            commands.push(Command::ReconnectWorker { worker: *id, epoch: worker.epoch });
        } else if !worker.is_connected() && !worker.estranged {
            give_up_attempts(&mut moves, *id, worker, &mut commands);
            if records_silence && state.attempts_on(*id).next().is_some() {
                commands.extend(leases.silence_command(*id, worker, now));
            }
        } else if worker.is_connected() {
            commands.extend(leases.failover.renewers_command(*id, worker));
            commands.extend(leases.silence_command(*id, worker, now));
        }
    }
    retire_jobs(state, limits.finished_jobs, &mut commands);
    expire_blobs(state, now, &mut commands);
    let waited = state.expired_data_waits(now).take(EXPIRED_PER_ROUND);
    commands.extend(waited.map(|job| Command::EndDataWait { job }));
    if limits.placements == 0 {
        return commands;
    }
    commands.extend(autoscaler::commands(state, &leases.traffic, now));
    let plan = planner.plan(state, &view(state, leases, now), limits.placements);
    commands.extend(autoscaler::early_sleeps(state, plan.sleeps));
    commands.extend(plan.recalls.into_iter().map(|attempt| Command::RecallAttempt { attempt }));
    let preempted = plan.preemptions.into_iter();
    commands.extend(preempted.map(|attempt| Command::PreemptAttempt { attempt }));
    commands.extend(plan.placements.into_iter().map(Command::PlaceTask));
    commands
}

/// Builds the scheduler's view of the workers. Only workers connected to this leader are eligible for placement.
pub fn view(state: &State, leases: &Leases, now: Timestamp) -> View {
    let in_touch = |id: &WorkerId| leases.is_reached(*id, now);
    let is_awaited = |(id, worker): &(&WorkerId, &Worker)| {
        !worker.is_connected() && state.attempts_on(**id).next().is_some()
    };
    let awaited = state.workers.iter().filter(is_awaited);
    View {
        now,
        in_touch: state.workers.keys().copied().filter(in_touch).into_set(),
        unwell: leases.readings.unhealthy().clone(),
        low_disk: leases.readings.low_disk().map(|(id, cause)| (id, cause.clone())).into_map(),
        full_for: leases.readings.full_for.clone(),
        leading_since: leases.leading_since(),
        lease: leases.lease().length,
        vram: leases.readings.vram().clone(),
        memory: leases.readings.memory.clone(),
        foreign_programs: Default::default(),
        countdowns: awaited.map(|(id, worker)| (*id, leases.countdown(*id, worker))).into_map(),
        idle: autoscaler::idle(state, &leases.traffic, now),
    }
}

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
    let is_supported = state.counters.feature_level >= command.level();
    (is_supported && state.attempts_on(worker).any(is_running)).then_some(command)
}

/// Returns the commands that remove the run leases of the attempts that `worker` has reported as `unpausable`.
pub(crate) fn unpausable_commands(
    state: &State,
    worker: WorkerId,
    unpausable: &[AttemptId],
) -> Vec<Command> {
    let leased = unpausable.iter().copied().filter(|it| run_lease(state, *it, worker).is_some());
    let commands = leased.map(|attempt| Command::DropRunLease { attempt, worker });
    commands.filter(|command| state.counters.feature_level >= command.level()).collect()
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
    commands.filter(|command| state.counters.feature_level >= command.level()).collect()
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
    commands.filter(|command| state.counters.feature_level >= command.level()).collect()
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
    commands.filter(|command| state.counters.feature_level >= command.level()).collect()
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

/// Returns the command that stores a worker's supported features in the cluster state. Returns `None` if they are already stored,
/// or if the controllers cannot store them yet. Workers that registered before a controller upgrade need this, because their
/// features were not stored at registration.
pub(crate) fn capabilities_command(
    state: &State,
    worker: WorkerId,
    capabilities: Capabilities,
) -> Option<Command> {
    let row = state.workers.get(&worker).filter(|row| row.capabilities != capabilities)?;
    let command = Command::SetCapabilities { worker, epoch: row.epoch, capabilities };
    (state.counters.feature_level >= command.level()).then_some(command)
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
    let is_final = std::mem::take(&mut ending.is_final);
    let code = ending
        .cuda_code
        .take()
        .filter(|_| state.counters.feature_level >= drigs_core::level::USABLE_GPUS_LEVEL);
    if ending.reason == EndReason::StartFailed {
        let (job, is_mismatch) = (state.jobs.get(&attempt.task.job), code.is_some());
        ending.cuda_code = code.filter(|code| {
            job.zip(part).is_some_and(|(job, part)| has_other_gpus(state, job, &part.slice, code))
        });
        ending.blameless = match is_mismatch {
            true => ending.cuda_code.is_some(),
            false => {
                state.counters.feature_level >= WORKER_FAULTS_LEVEL
                    && !is_final
                    && may_try_elsewhere(state, attempt.task, worker)
            }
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

/// Returns the attempts that are assigned to a worker: first those to run now, then those that are queued on the worker until it
/// has free capacity.
///
/// Returns `None` while the worker is marked unreachable. The leader may already have proposed to declare one of its attempts lost.
/// If the worker were told to keep running that attempt, the task could run twice, here and as a retry elsewhere. The risk ends
/// when the worker's reconnection is committed: by then, the proposal has either been applied or can no longer be.
pub fn orders(state: &State, worker: WorkerId, lease: Lease) -> Option<Vec<Assignment>> {
    orders_at(state, worker, lease, state.counters.now)
}

/// Like [`orders`], at a time `now` after the last log entry.
pub fn orders_at(
    state: &State,
    worker: WorkerId,
    lease: Lease,
    now: Timestamp,
) -> Option<Vec<Assignment>> {
    state.workers.get(&worker).filter(|row| row.is_connected())?;
    let waiting = state.prefetched(worker).into_set();
    let immediate = state.attempts_on(worker).filter(|attempt| !waiting.contains(attempt));
    let all = immediate.chain(state.prefetched(worker));
    Some(all.filter_map(|attempt| order(state, worker, attempt, lease, now)).collect())
}

fn order(
    state: &State,
    id: WorkerId,
    attempt_id: AttemptId,
    lease: Lease,
    now: Timestamp,
) -> Option<Assignment> {
    let worker = state.workers.get(&id)?;
    let attempt = state.live_attempt(attempt_id)?;
    let job = state.jobs.get(&attempt_id.task.job)?;
    let spec = job.spec.clone();
    let node = attempt.parts.iter().position(|part| part.slice.worker == id)?;
    let lost_after = lease.effective(lost_after(spec.lost_after, worker));
    Some(Assignment {
        attempt: attempt_id,
        slice: attempt.parts[node].slice.clone(),
        spec,
        lost_after,
        run_lease: attempt.parts[node].run_lease,
        stop: attempt.stop,
        prefetched: attempt.prefetched,
        node: node as u32,
        nodes: attempt.parts.len() as u32,
        world_size: attempt.parts.iter().map(|part| part.slice.ranks).sum(),
        begun: attempt.reinstated || state.predates_recovery(attempt_id),
        master: master(state, attempt_id, attempt),
        user: Some(job.user.clone()),
        idle_gpus: state.queues.get(&job.spec.queue).map(|it| it.idle_gpus).unwrap_or_default(),
        read_ahead: Vec::new(),
        is_coordinated: attempt.is_coordinated,
        common: attempt.common_progress(now),
        needed_room: state.tasks.get(&attempt_id.task)?.needed_room.clone(),
        node_list: match job.spec.batch().steps.is_some()
            || (2..=MAX_CHECKED_NODES).contains(&attempt.parts.len())
        {
            true => node_list(state, attempt),
            false => Vec::new(),
        },
    })
}

/// Up to this many nodes, each checks that it can connect to all others.
const MAX_CHECKED_NODES: usize = 64;

/// Describes each node of an attempt. A removed worker is listed by its id, so that the other nodes keep their positions.
fn node_list(state: &State, attempt: &Attempt) -> Vec<AllocatedNode> {
    let node = |Part { slice, .. }: &Part| {
        let worker = state.workers.get(&slice.worker);
        AllocatedNode {
            worker: slice.worker,
            name: worker
                .map_or_else(|| slice.worker.to_string().as_str().into(), |it| it.name.clone()),
            address: worker.map(|it| it.address.clone()).unwrap_or_default(),
            cpus: slice.cpus,
            memory: slice.memory,
            gpus: slice.gpus.len() as u32,
        }
    };
    attempt.parts.iter().map(node).collect()
}

/// Returns the rendezvous address of a distributed attempt. It derives from the attempt ID and the worker of rank 0, so every
/// leader computes the same address.
fn master(state: &State, id: AttemptId, attempt: &Attempt) -> Option<Master> {
    let spec = &state.jobs.get(&id.task.job)?.spec;
    if attempt.parts.len() == 1 && spec.backend != Backend::Distributed {
        return None;
    }
    let requested = spec.distribution.as_ref();
    let first = state.workers.get(&attempt.parts.first()?.slice.worker)?;
    // Releases accepted addresses of any length. One that is cut is still too long to resolve.
    let cut = |address: &String| address.chars().take(JobSpec::MAX_ADDRESS + 1).collect();
    let address = requested.and_then(|it| it.master_addr.as_ref()).map(cut);
    Some(Master {
        address: address.unwrap_or_else(|| first.address.clone()),
        port: requested
            .and_then(|it| it.master_port)
            .or_else(|| submit_context::master_port(spec))
            .unwrap_or_else(|| master_port(id, first)),
    })
}

/// Chooses a distributed job's port from [`Master::PORTS`]. Concurrent jobs rarely get the same port, even across clusters on one
/// machine. If they do, the retry uses another port.
fn master_port(AttemptId { task, number }: AttemptId, first: &Worker) -> u16 {
    const COUNT: u64 = (Master::PORTS.end - Master::PORTS.start) as u64;
    let steps = [
        first.uuid.as_u64_pair().0 % COUNT,
        task.job.0 % COUNT * 211,
        u64::from(task.index),
        u64::from(number) * 3_571,
    ];
    Master::PORTS.start + (steps.iter().sum::<u64>() % COUNT) as u16
}

fn lost_after(requested: Option<LostAfter>, worker: &Worker) -> LostAfter {
    requested.unwrap_or_else(|| worker.default_lost_after())
}

fn give_up_attempts(moves: &mut Moves, id: WorkerId, worker: &Worker, commands: &mut Vec<Command>) {
    let Moves { state, leases, now, .. } = *moves;
    let has_passed = |end: Option<Timestamp>| end.is_some_and(|end| end < now);
    for attempt in state.attempts_on(id) {
        let Some(job) = state.jobs.get(&attempt.task.job) else { continue };
        let stopped = leases.given_up_at(id, lost_after(job.spec.lost_after, worker), worker.lease);
        let frozen = run_lease(state, attempt, id).and_then(|it| leases.frozen_at(id, worker, it));
        if has_passed(stopped) || has_passed(frozen) && moves.has_destination(attempt) {
            commands.push(Command::GiveUpAttempt { attempt, worker: id });
        }
    }
}

fn run_lease(state: &State, attempt: AttemptId, worker: WorkerId) -> Option<Millis> {
    state.live_attempt(attempt)?.part_on(worker)?.run_lease
}

/// Decides which attempts of unreachable workers could restart elsewhere now.
struct Moves<'a> {
    state: &'a State,
    leases: &'a Leases,
    now: Timestamp,
    /// Built on first use, because most rounds have no attempt to move.
    destinations: Option<Destinations<'a>>,
}

impl<'a> Moves<'a> {
    fn new(state: &'a State, leases: &'a Leases, now: Timestamp) -> Self {
        Moves { state, leases, now, destinations: None }
    }

    /// Whether the scheduler could run the attempt's task on workers that have been connected for a whole lease. After a network
    /// outage, workers reconnect within seconds of each other, and the first must not take the tasks of the others.
    fn has_destination(&mut self, attempt: AttemptId) -> bool {
        let Moves { state, leases, now, .. } = *self;
        let destinations = self.destinations.get_or_insert_with(|| {
            let mut view = view(state, leases, now);
            let is_stable =
                |id| state.workers.get(&id).is_some_and(|it| leases.is_stable(id, it, now));
            view.in_touch.retain(|id| is_stable(*id));
            Destinations::new(state, view)
        });
        destinations.can_run(attempt.task.job)
    }
}

/// Returns the requests that the leader must send before it can restart the tasks of unreachable workers elsewhere. For each
/// controller ID, lists the workers whose [run lease](drigs_core::model::RunLease) that controller must be told to stop renewing.
pub fn pending_fences(
    state: &State,
    leases: &Leases,
    now: Timestamp,
) -> BTreeMap<u64, Vec<(WorkerId, RunLease)>> {
    let mut pending: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    let mut moves = Moves::new(state, leases, now);
    for (id, worker) in state.workers.iter().filter(|(_, it)| !it.is_connected() && !it.estranged) {
        let can_move = |it| run_lease(state, it, *id).is_some() && moves.has_destination(it);
        if !state.attempts_on(*id).any(can_move) {
            continue;
        }
        let lease = RunLease { worker: worker.uuid, version: worker.renewers.version };
        for controller in worker.renewers.all() {
            if leases.failover.fenced_at(*id, controller, lease.version).is_none() {
                pending.entry(controller).or_default().push((*id, lease));
            }
        }
    }
    pending
}

/// Returns the controllers that `worker` may ask to renew its [run lease](drigs_core::model::RunLease). `members` has the address
/// of each controller.
pub fn renewal_grant(worker: &Worker, members: &BTreeMap<u64, String>) -> RenewalGrant {
    let with_address = |id: &u64| Some((*id, members.get(id)?.clone()));
    let controllers = worker.renewers.controllers.iter().filter_map(with_address).into_map();
    RenewalGrant { version: worker.renewers.version, controllers }
}

/// Proposes to move the finished jobs beyond `keep` out of memory. Waits until they exceed 1 % of `keep`, so that one command
/// covers many jobs.
fn retire_jobs(state: &State, keep: usize, commands: &mut Vec<Command>) {
    let excess = state.finished_count().saturating_sub(keep);
    if excess > keep / 100 {
        let jobs = state.finished().take(excess).map(|(_, job)| job).into_set();
        commands.push(Command::RetireJobs { jobs });
    }
}

/// Proposes to delete the stored data of jobs that are past their retention period, a limited amount per round.
fn expire_blobs(state: &State, now: Timestamp, commands: &mut Vec<Command>) {
    let mut budget = EXPIRED_PER_ROUND;
    for job in state.expiry_checks(now) {
        commands.push(Command::ChangeBlobs(BlobChange::Expire { job }));
        budget -= state.blobs_of(job, None).take(budget).count();
        if budget == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod failover_tests;
#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod late_result_tests;
#[cfg(test)]
mod refusal_tests;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use drigs_core::state::testing::World;

    const LONG: Lease = Lease { length: Millis::from_secs(90) };
    const SHORT: Lease = Lease { length: Millis::from_secs(4) };

    fn run(world: &mut World, lines: &[&str]) {
        for line in lines {
            let output = world.run(line);
            assert!(!output.contains("NO"), "{output}");
        }
    }

    /// Returns how long a new leader with the given lease length waits for an unreachable worker before it declares the attempt
    /// lost.
    fn give_up_delay(world: &World, lease: Lease) -> Millis {
        let leases = Leases::new(lease, world.now);
        let gives_up = |after: &Millis| {
            let now = world.now + *after;
            let mut leases = leases.clone();
            leases.quorum_acknowledged(now);
            let commands =
                reconcile(&mut Planner::default(), &world.state, &leases, now, Limits::default());
            commands.iter().any(|command| matches!(command, Command::GiveUpAttempt { .. }))
        };
        (0..600).map(Millis::from_secs).find(gives_up).expect("given up within 10 minutes")
    }

    #[test]
    fn a_hold_for_room_ends_even_if_it_follows_the_upload() {
        let mut world = World::default();
        run(
            &mut world,
            &["level 18", "worker a capable", "job j artifacts array 0-9", "place 1.0 on a"],
        );
        let attempt = "1.0.1".parse().unwrap();
        let hold = room_commands(&world.state, WorkerId(1), &[attempt], &[]).remove(0);
        run(&mut world, &["blob artifacts 1.0.1 x 1M"]);
        world.apply(hold).unwrap();
        for (reason, releases) in [(EndReason::Exit, false), (EndReason::Success, true)] {
            let phase = Phase::Ended(drigs_core::model::Ending::new(reason, world.now));
            let report = AttemptReport { attempt, epoch: drigs_core::model::Epoch(1), phase };
            let expected =
                Vec::from_iter(releases.then_some(Command::ReleaseJob { job: attempt.task.job }));
            assert_eq!(room_commands(&world.state, WorkerId(1), &[], &[report]), expected);
        }
    }

    #[test]
    fn capabilities_are_recorded_once_the_cluster_supports_them() {
        let mut world = World::default();
        let command =
            |world: &World| capabilities_command(&world.state, WorkerId(1), Capabilities::ALL);
        run(&mut world, &["level 8", "worker a"]);
        assert_eq!(command(&world), None);
        run(&mut world, &["level 9"]);
        world.apply(command(&world).unwrap()).unwrap();
        assert_eq!(command(&world), None);
    }

    #[test]
    fn finished_jobs_leave_memory_in_batches() {
        let mut world = World::default();
        let mut retired = Vec::new();
        for job in 1..=102 {
            run(&mut world, &["job one", &format!("cancel {job}")]);
            retire_jobs(&world.state, 100, &mut retired);
        }
        let jobs = [1, 2].map(drigs_core::model::JobId).into_iter().collect();
        assert_eq!(retired, [Command::RetireJobs { jobs }]);
    }

    #[test]
    fn registering_worker_is_not_marked_unreachable() {
        let mut world = World::default();
        let mut leases = Leases::new(SHORT, world.now);
        run(&mut world, &["+1h", "worker a"]);
        leases.quorum_acknowledged(world.now);
        let commands = |leases: &Leases| {
            reconcile(&mut Planner::default(), &world.state, leases, world.now, Limits::default())
        };
        assert!(matches!(commands(&leases)[..], [Command::SilenceWorker { .. }]));
        let uuid = world.state.workers.get(&WorkerId(1)).unwrap().uuid;
        leases.begin_to_join(uuid);
        assert_eq!(commands(&leases), []);
        leases.end_to_join(uuid);
        leases.renew(WorkerId(1), world.now);
        assert_eq!(commands(&leases), []);
    }

    /// Two training jobs on one machine must not use the same port (pytorch/pytorch#126510, meta-pytorch/torchtune#392).
    #[test]
    fn report_46_concurrent_gangs_get_distinct_ports() {
        let mut world = World::default();
        run(&mut world, &["worker a cpus 99", "worker b cpus 99"]);
        for job in 1..=50 {
            run(&mut world, &["job gang nodes 2", &format!("place {job}.0 on a on b")]);
        }
        let ports = |worker| -> Vec<u16> {
            let orders = orders(&world.state, WorkerId(worker), LONG).unwrap();
            orders
                .into_iter()
                .map(|order| order.master.expect("a gang has a master").port)
                .collect()
        };
        assert_eq!(ports(1), ports(2), "all workers of a gang get the same port");
        assert_eq!(BTreeSet::from_iter(ports(1)).len(), 50);
    }

    #[test]
    fn longer_lease_of_an_earlier_leader_is_respected() {
        let mut world = World::default();
        run(&mut world, &["worker a lease 90s", "job one lost 1s", "place 1.0 on a"]);
        let order = &orders(&world.state, WorkerId(1), LONG).unwrap()[0];
        assert_eq!(order.lost_after, LostAfter::After(LONG.worker_part()));
        // The previous leader may have replied until its quorum lease expired, and stopping the attempt takes time.
        let until = LONG.quorum_part() + LONG.worker_part() + LostAfter::GRACE;
        run(&mut world, &["silence a"]);
        assert!(give_up_delay(&world, SHORT) > until);

        // The worker registers with the new leader while the attempt still runs.
        run(&mut world, &["worker a lease 4s", "silence a"]);
        assert!(give_up_delay(&world, SHORT) > until);

        run(&mut world, &["worker a lease 4s", "end 1.0.1 exit 1", "worker a lease 4s"]);
        run(&mut world, &["job two lost 1s", "place 2.0 on a", "silence a"]);
        assert!(give_up_delay(&world, SHORT) < until, "no attempt from the longer lease remains");
    }
}
