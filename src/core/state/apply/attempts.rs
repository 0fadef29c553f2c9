//! Commands for the lifecycle of an attempt: placement, start, end and retry.

use std::{collections::BTreeSet, iter, sync::Arc};

use crate::level::{
    ATTEMPTS_FROM_ONE, GANGS, GPU_FAULT_LIMIT, LENDING_LEVEL, LOG_TAILS, MACHINE_FAULT_FIRST,
    OOM_CAUSES, OVERLAP_LEVEL, PROJECTS_LEVEL, SHARED_CLUSTER_LEVEL, STAGES_LEVEL,
    USABLE_GPUS_LEVEL, WAITING_LEVEL, WORKER_TIMES,
};
use crate::level::{
    COORDINATED_GANGS, ENDING_FIELDS, EXIT_IMPLIES_START, OUTPUT_FILES_LEVEL, SNAPSHOTS_LEVEL,
};
use crate::model::{
    Attempt, AttemptId, AttemptStage, Batch, EndReason, Ending, Epoch, GpuFaults, Job, JobId,
    Millis, Part, PartStatus, Placement, Results, Slice, StopReason, Tail, Task, TaskId,
    TaskStatus, Timestamp, Worker, WorkerId,
};
use crate::state::{
    Conflict, Event, Outcome, Rejection, State,
    apply::{
        gpu_faults,
        late_results::GIVEN_UP,
        retries::{lacks_results, next_retry, record_shortage},
        vram::Demand,
    },
};

/// Maximum number of attempts that can be queued on one worker in advance (prefetched).
pub const MAX_PREFETCHED: usize = 256;

impl State {
    pub(super) fn place_task(&mut self, placement: Placement) -> Outcome {
        let Placement { task: id, slices, prefetch, revision, pinned, lender } = placement;
        let job = self.job(id.job)?;
        if revision != job.revision {
            return Err(Conflict::StalePlacement(id.job).into());
        }
        let task = self.waiting_task(id, job)?;
        if let Some(array) = &job.spec.array
            && array.max_running.is_some_and(|max| self.active_of(id.job) >= max)
        {
            return Err(Rejection::AtMaxRunning(id.job));
        }
        self.check_not_in_doubt(id.job)?;
        let prefetched = self.check_slices(id, &slices, prefetch)?;
        self.check_capabilities(job, &slices)?;
        self.check_allowed_workers(job, &slices)?;
        let adjustable = self.counters.feature_level >= SHARED_CLUSTER_LEVEL
            && slices.iter().all(|slice| self.can_adjust_time_limits(slice.worker));

        let is_new =
            self.counters.feature_level >= ATTEMPTS_FROM_ONE && self.is_after_recovery(id.job);
        let skipped = if is_new { 0 } else { self.counters.doubtful_attempts };
        let number = task.attempts.max(skipped) + 1;
        let mut job = job.clone();
        self.charge_wait(&job, &task, &slices);
        let is_coordinated = self.can_coordinate(&slices);
        let stage = if is_coordinated { AttemptStage::Setup } else { AttemptStage::Command };
        let attempt = Attempt {
            number,
            placed_at: self.now(),
            started_at: None,
            parts: slices
                .iter()
                .map(|slice| Part {
                    run_lease: self.run_lease_for(&job.spec, slice, &slices, &pinned),
                    slice: slice.clone(),
                    status: PartStatus::Assigned,
                    released_at: None,
                    stage,
                    setup_ended_at: None,
                    progress: None,
                })
                .collect(),
            stop: None,
            prefetched,
            adjustable,
            reinstated: false,
            sleeps: false,
            lender: lender.filter(|_| self.counters.feature_level >= LENDING_LEVEL),
            is_coordinated,
            common_start: None,
        };
        job.queued.remove(id.index);
        job.highest_attempt = job.highest_attempt.max(number);
        let status = TaskStatus::Active(attempt);
        self.put_task(id, Task { attempts: number, status, given_up: None, ..task });
        self.put_job(id.job, job);
        self.record_trial(id.job, &slices);
        Ok(vec![Event::AttemptPlaced(AttemptId { task: id, number })])
    }

    /// Returns the record of a task that is waiting to be placed, or a new record if the task has never been placed.
    fn waiting_task(&self, id: TaskId, job: &Job) -> Result<Task, Rejection> {
        if !self.is_eligible(job, self.now()) || job.is_asleep(id.index) {
            return Err(Rejection::TaskNotQueued(id));
        }
        match self.tasks.get(&id) {
            Some(task) if task.attempt().is_none() => Ok(task.clone()),
            Some(_) => Err(Rejection::TaskNotQueued(id)),
            None if job.ready_tasks().contains(id.index) => Ok(Task {
                attempts: job.attempt_base,
                failures: 0,
                cluster_failures: 0,
                avoid: BTreeSet::new(),
                preemptions: 0,
                served: Millis(0),
                status: TaskStatus::Queued { not_before: Timestamp(0), last: None },
                given_up: None,
                unstarted: 0,
                needed_room: None,
                last_worker: None,
            }),
            None => Err(Rejection::TaskNotQueued(id)),
        }
    }

    /// Checks that each chosen worker has room for the task. With `prefetch`, a task that does not fit yet may instead wait on
    /// its worker until resources are free. Returns whether the task must wait.
    fn check_slices(
        &self,
        task: TaskId,
        slices: &[Slice],
        prefetch: bool,
    ) -> Result<bool, Rejection> {
        let mut waits = false;
        let mut workers = BTreeSet::new();
        for slice in slices {
            let id = slice.worker;
            let worker = self.workers.get(&id).ok_or(Rejection::UnknownWorker(id))?;
            if worker.epoch != slice.epoch {
                return Err(Rejection::StaleEpoch(id));
            }
            if !worker.is_ready() {
                return Err(Rejection::WorkerNotReady(id));
            }
            let free = self.free(id).expect("looked up above");
            let fits = free.has_room_for(slice, worker);
            let may_wait = prefetch && slices.len() == 1 && self.can_prefetch(task, slice);
            if !(fits || may_wait) || !workers.insert(id) {
                return Err(Rejection::NoRoom { task, worker: id });
            }
            waits = !fits;
        }
        match slices.is_empty() {
            true => Err(Rejection::TaskNotQueued(task)),
            false => Ok(waits),
        }
    }

    /// Rejects a placement on a worker that is too old for the job, because that worker would ignore the settings it does not know.
    fn check_capabilities(&self, job: &Job, slices: &[Slice]) -> Result<(), Rejection> {
        let needed = job.spec.required_capabilities();
        let is_too_old = |id: &WorkerId| {
            self.workers.get(id).is_some_and(|worker| !worker.capabilities.contains(needed))
        };
        let too_old = slices.iter().map(|slice| slice.worker).find(is_too_old);
        too_old.map_or(Ok(()), |id| Err(Rejection::WorkerNotReady(id)))
    }

    /// Rejects a placement on a worker that belongs to another user, or was removed from the job's queue after the placement was planned.
    fn check_allowed_workers(&self, job: &Job, slices: &[Slice]) -> Result<(), Rejection> {
        let limits = self.queue_limits(&job.spec.queue);
        let is_outside = |id: &WorkerId| {
            self.workers
                .get(id)
                .is_some_and(|it| !limits.allows_worker(&it.name) || !it.tenancy.admits(&job.user))
        };
        let outside = slices.iter().map(|slice| slice.worker).find(is_outside);
        outside.map_or(Ok(()), |id| Err(Rejection::WorkerNotReady(id)))
    }

    /// Whether a task can be queued on a busy worker, to start when one of the running attempts there ends. All of these must hold:
    ///
    /// - The task needs no GPU.
    /// - The worker's queue has room, and holds only tasks of the same job.
    /// - The worker runs an attempt of that job with at least as many CPUs and as much memory, so the task will fit in its place.
    fn can_prefetch(&self, task: TaskId, slice: &Slice) -> bool {
        let ahead = |id: AttemptId| {
            let Some(attempt) = self.live_attempt(id) else { return false };
            let Some(part) = attempt.part_on(slice.worker) else { return false };
            id.task.job == task.job
                && !attempt.prefetched
                && part.slice.cpus >= slice.cpus
                && part.slice.memory >= slice.memory
        };
        slice.gpus.is_empty()
            && self.prefetched_on(slice.worker) < MAX_PREFETCHED
            && self.prefetched(slice.worker).all(|other| other.task.job == task.job)
            && self.attempts_on(slice.worker).any(ahead)
    }

    pub(super) fn start_part(&mut self, id: AttemptId, worker: WorkerId, epoch: Epoch) -> Outcome {
        let mut task = self.task_with_live_part(id, worker, epoch)?;
        let now = self.now();
        let TaskStatus::Active(attempt) = &mut task.status else { unreachable!("checked above") };
        if attempt.prefetched && !self.fits_now(part_mut(attempt, worker)) {
            return Err(Rejection::NoRoom { task: id.task, worker });
        }
        let first = attempt.started_at.is_none();
        attempt.started_at.get_or_insert(now);
        attempt.prefetched = false;
        let part = part_mut(attempt, worker);
        if part.status == PartStatus::Running {
            return Ok(Vec::new());
        }
        part.status = PartStatus::Running;
        if first {
            self.emit_start(id, attempt);
        }
        self.put_task(id.task, task);
        self.record_job_start(id.task.job);
        self.mark_waiters(id.task.job, iter::once((id.task.index, id.task.index)));
        Ok(if first { vec![Event::AttemptStarted(id)] } else { Vec::new() })
    }

    /// Sets the job's start time, unless it is already set, and notifies the job's owner.
    fn record_job_start(&mut self, id: JobId) {
        let job = self.jobs.get(&id).expect("a task's job is in memory");
        let notifies = job.spec.notify.is_some();
        if job.started_at.is_none() {
            self.put_job(id, Job { started_at: Some(self.now()), ..job.clone() });
        }
        if notifies {
            self.notify_start(id);
        }
    }

    pub(super) fn record_warning(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        text: &str,
    ) -> Outcome {
        let attempt = self.live_attempt(id).ok_or(Rejection::StaleAttempt(id))?;
        attempt.part_on(worker).ok_or(Rejection::NoSuchPart(id, worker))?;
        let name = &self.workers.get(&worker).ok_or(Rejection::UnknownWorker(worker))?.name;
        let job = self.job(id.task.job)?;
        if job.warning.is_none() {
            let text = String::from_iter(text.chars().take(Job::MAX_WARNING_CHARS));
            let warning = Some(Arc::new(format!("attempt {id} on {name}: {text}")));
            self.put_job(id.task.job, Job { warning, ..job.clone() });
        }
        Ok(Vec::new())
    }

    fn batch_of(&self, id: AttemptId) -> &Batch {
        self.jobs.get(&id.task.job).expect("a task's job is in memory").spec.batch()
    }

    pub(super) fn release_part(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        epoch: Epoch,
    ) -> Outcome {
        let mut task = self.task_with_live_part(id, worker, epoch)?;
        let TaskStatus::Active(attempt) = &mut task.status else { unreachable!("checked above") };
        let part = part_mut(attempt, worker);
        if part.status != PartStatus::Running || part.slice.gpus.is_empty() {
            return Err(Rejection::NoSuchPart(id, worker));
        }
        part.released_at.get_or_insert(self.now());
        self.put_task(id.task, task);
        let mut events = Vec::new();
        self.promote_prefetched(worker, &mut events);
        Ok(events)
    }

    pub(super) fn end_part(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        epoch: Epoch,
        ending: Ending,
    ) -> Outcome {
        self.task_with_live_part(id, worker, epoch)?;
        let mut events = Vec::new();
        self.close_part(id, worker, ending, &mut events);
        self.promote_prefetched(worker, &mut events);
        Ok(events)
    }

    /// Marks an attempt as lost on a worker that has been unreachable for too long. A multi-node attempt is not marked lost on
    /// its other workers, where it may still be running.
    pub(super) fn give_up_attempt(&mut self, id: AttemptId, worker: WorkerId) -> Outcome {
        let attempt = self.live_attempt(id).ok_or(Rejection::StaleAttempt(id))?;
        if !attempt.part_on(worker).is_some_and(Part::is_live) {
            return Err(Rejection::NoSuchPart(id, worker));
        }
        if self.workers.get(&worker).is_some_and(Worker::is_connected) {
            return Err(Rejection::WorkerNotSilent(worker));
        }
        if self.workers.get(&worker).is_some_and(|row| row.estranged) {
            return Err(Rejection::WorkerEstranged(worker));
        }
        let mut events = Vec::new();
        let ending = self.node_lost(GIVEN_UP);
        self.close_part(id, worker, ending, &mut events);
        self.promote_prefetched(worker, &mut events);
        Ok(events)
    }

    /// Withdraws an attempt that was queued on a worker in advance, so that its task can be scheduled again. If the worker has
    /// already started the attempt and it succeeds, the task succeeds too.
    pub(super) fn recall_attempt(&mut self, id: AttemptId) -> Outcome {
        let attempt = self.live_attempt(id).filter(|attempt| attempt.prefetched);
        attempt.ok_or(Rejection::StaleAttempt(id))?;
        let mut events = Vec::new();
        self.stop_attempt(id.task, StopReason::Preempted, &mut events);
        Ok(events)
    }

    /// Stops an attempt gracefully and requeues its task. Once its command has begun, that needs a preemptible job within the
    /// policy's preemption limit.
    pub(super) fn preempt_attempt(&mut self, id: AttemptId) -> Outcome {
        let attempt = self.live_attempt(id).ok_or(Rejection::StaleAttempt(id))?;
        let may_stop = attempt.stop.is_none() && !attempt.prefetched;
        let task = self.tasks.get(&id.task).expect("a live attempt has a row");
        let below_limit = attempt.lender.is_some() || task.preemptions < self.policy().preemptions;
        let gives_way = self.counters.feature_level >= STAGES_LEVEL && attempt.is_before_command();
        if !(may_stop && (gives_way || below_limit && self.job(id.task.job)?.spec.preemptible)) {
            return Err(Rejection::NotPreemptible(id));
        }
        let mut events = Vec::new();
        self.stop_attempt(id.task, StopReason::Preempted, &mut events);
        Ok(events)
    }

    /// Preempts all attempts on a worker that is about to shut down.
    pub(super) fn vacate_worker(&mut self, worker: WorkerId, epoch: Epoch) -> Outcome {
        self.worker_at_epoch(worker, epoch)?;
        let mut events = Vec::new();
        for attempt in self.attempts_on(worker).collect::<Vec<_>>() {
            self.stop_attempt(attempt.task, StopReason::Preempted, &mut events);
        }
        Ok(events)
    }

    /// Marks everything that runs on `worker` as lost. The caller must be certain that those processes are gone.
    pub(super) fn lose_attempts_on(
        &mut self,
        worker: WorkerId,
        reason: &str,
        events: &mut Vec<Event>,
    ) {
        for id in self.attempts_on(worker).collect::<Vec<_>>() {
            self.close_part(id, worker, self.node_lost(reason), events);
        }
    }

    fn node_lost(&self, reason: &str) -> Ending {
        Ending { message: Some(reason.to_owned()), ..Ending::new(EndReason::NodeLost, self.now()) }
    }

    /// Records that an attempt has ended on one worker. Once it has ended on all its workers, ends the attempt as a whole.
    fn close_part(
        &mut self,
        id: AttemptId,
        worker: WorkerId,
        ending: Ending,
        events: &mut Vec<Event>,
    ) {
        let mut task = self.tasks.get(&id.task).expect("a live attempt has a row").clone();
        let TaskStatus::Active(attempt) = &mut task.status else {
            unreachable!("the attempt is live")
        };
        let level = self.counters.feature_level;
        // A lost worker cannot say what it has.
        let is_unknown = ending.reason == EndReason::NodeLost
            && !attempt.is_before_command()
            && self.jobs.get(&id.task.job).is_some_and(|it| it.spec.has_files());
        if ending.has_output || is_unknown {
            self.record_left_output(id.task);
        }
        let blameless = ending.blameless && level >= OOM_CAUSES;
        let tail = ending.tail.filter(|it| level >= LOG_TAILS && it.text.len() <= Tail::MAX_LEN);
        let ran_for = ending.ran_for.filter(|_| level >= WORKER_TIMES);
        let latest_end = part_mut(attempt, worker).released_at.unwrap_or(self.now());
        let run =
            ran_for.map(|length| run_interval(length, ending.at, attempt.placed_at, latest_end));
        let at = run.map_or(self.now(), |(_, end)| end);
        let (metrics, cuda_code) =
            (ending.metrics.map(|it| *it).unwrap_or_default(), ending.cuda_code);
        let results =
            ending.results.filter(|it| level >= PROJECTS_LEVEL && it.size() <= Results::MAX_SIZE);
        let ending = Ending {
            at,
            blameless,
            tail,
            ran_for: None,
            metrics: None,
            results,
            cuda_code: None,
            lacks_room: ending.lacks_room && level >= WAITING_LEVEL,
            needed_room: ending.needed_room.filter(|_| level >= OUTPUT_FILES_LEVEL),
            has_output: false,
            has_newer_files: ending.has_newer_files && level >= SNAPSHOTS_LEVEL,
            blames_peer: ending.blames_peer && level >= COORDINATED_GANGS,
            failed_before_stop: ending.failed_before_stop && level >= COORDINATED_GANGS,
            lacks_directory: ending.lacks_directory && level >= ENDING_FIELDS,
            grace_ended: ending.grace_ended.filter(|_| level >= ENDING_FIELDS),
            ..ending
        };
        let failed = !has_command_succeeded(&ending, level);
        match cuda_code.filter(|_| level >= USABLE_GPUS_LEVEL) {
            // The worker may have other GPUs that suit.
            Some(code) => self.change_findings(id.task.job, |it| _ = it.cuda_code.insert(*code)),
            None => self.record_refusal(id.task, worker, &ending),
        }
        // A part with an exit code or signal did run, even if its start was never reported.
        let has_run = ending.exit_code.or(ending.signal).is_some() || lacks_results(&ending, level);
        if has_run && level >= EXIT_IMPLIES_START {
            if attempt.started_at.is_none() {
                attempt.started_at = Some(ending.at);
                self.emit_start(id, attempt);
            }
            self.record_job_start(id.task.job);
            self.mark_waiters(id.task.job, iter::once((id.task.index, id.task.index)));
        }
        if let Some((start, _)) = run {
            self.correct_start(id.task.job, attempt, start);
        }
        let part = part_mut(attempt, worker);
        part.status = PartStatus::Ended(ending);
        let has_phases = level >= OVERLAP_LEVEL && !part.slice.gpus.is_empty();
        if has_phases && metrics.upload > Millis(0) {
            part.released_at.get_or_insert(at + metrics.upload.min(self.now().since(at)));
        }
        let start = run.map(|(start, _)| start).or(attempt.started_at).unwrap_or(at);
        let phases = has_phases
            .then(|| self.charge_phases(id.task.job, attempt, worker, (start, at), metrics.setup));
        self.record_metrics(id, attempt, worker, metrics, phases.unwrap_or_default());
        if attempt.parts.iter().any(Part::is_live) {
            // A job with steps has its only command on the first node. Its other nodes run until they are stopped.
            let stops_others = failed || self.batch_of(id).steps.is_some();
            if !stops_others {
                attempt.start_if_ready(self.now());
            }
            self.put_task(id.task, task);
            if stops_others {
                self.stop_attempt(id.task, StopReason::GangFailed, events);
            }
            return;
        }
        let attempt = attempt.clone();
        self.put_task(id.task, task);
        self.close_attempt(id, attempt, events);
    }

    /// Corrects the start time of an attempt and its job to the time that the worker measured. Until then, they hold the time at
    /// which the start was recorded in the Raft log. A job with several nodes or tasks keeps the earliest start.
    fn correct_start(&mut self, id: JobId, attempt: &mut Attempt, start: Timestamp) {
        let Some(logged) = attempt.started_at else { return };
        let start = if attempt.parts.len() == 1 { start } else { start.min(logged) };
        attempt.started_at = Some(start);
        let job = self.jobs.get(&id).expect("a task's job is in memory");
        let is_only_run = job.spec.tasks() == 1 && job.started_at == Some(logged);
        if is_only_run || job.started_at > Some(start) {
            self.put_job(id, Job { started_at: Some(start), ..job.clone() });
        }
    }

    /// If a GPU fault ended the attempt, records the fault on the job. Returns whether the job has now had so many GPU faults
    /// that it must end instead of being retried.
    fn count_gpu_fault(&mut self, id: JobId, attempt: &Attempt) -> bool {
        let mut endings = attempt.parts.iter().filter_map(Part::ending);
        let is_counted = self.counters.feature_level >= GPU_FAULT_LIMIT
            && !matches!(attempt.stop, Some(StopReason::User | StopReason::Requeue))
            && endings.any(|ending| ending.reason == EndReason::GpuFault);
        if !is_counted {
            return false;
        }
        let job = self.jobs.get(&id).expect("a task's job is in memory");
        let faults = gpu_faults::record(job.gpu_faults.as_deref(), attempt, self.now());
        let is_fatal = faults == GpuFaults::LimitReached;
        self.put_job(id, Job { gpu_faults: Some(Box::new(faults)), ..job.clone() });
        is_fatal
    }

    /// Finishes or requeues a task after its attempt has ended on all workers.
    fn close_attempt(&mut self, id: AttemptId, attempt: Attempt, events: &mut Vec<Event>) {
        let level = self.counters.feature_level;
        self.delete_parts(id);
        let has_run = attempt.started_at.is_some() && level >= SNAPSHOTS_LEVEL;
        if has_run {
            self.record_newest_files(id, &attempt);
        }
        let mut ending = attempt_outcome(&attempt, self.batch_of(id).steps.is_some(), level);
        let succeeded = ending.reason == EndReason::Success;
        if let Some(refusal) = self.deciding_refusal(&attempt).filter(|_| !succeeded) {
            ending = Ending { at: ending.at, ..refusal };
        }
        let sleeps = attempt.sleeps && attempt.stop == Some(StopReason::Requeue);
        if sleeps {
            let message = Some(String::from(crate::model::Sleep::MESSAGE));
            ending = Ending { message, ..Ending::new(EndReason::Preempted, ending.at) };
        }
        if let Some(cause) = self.why_it_gave_way(id.task.job, &attempt).filter(|_| !succeeded) {
            ending.append_message(&cause);
        }
        let tries_elsewhere = self.is_refusal(&ending) && std::mem::take(&mut ending.blameless);
        let cannot_start = self.is_refusal(&ending)
            && !tries_elsewhere
            && matches!(attempt.stop, None | Some(StopReason::GangFailed));
        if cannot_start {
            self.blame_task(id.task, &mut ending);
        }
        events.push(Event::AttemptEnded(id, ending.clone()));
        if attempt.stop == Some(StopReason::User) && (!succeeded || level >= STAGES_LEVEL) {
            if succeeded {
                ending.append_message("the command had already succeeded");
            }
            ending.reason = EndReason::User;
        }
        self.count_quick_failure(id.task.job, &attempt, &ending);
        let is_fatal = self.count_gpu_fault(id.task.job, &attempt);
        if is_fatal {
            ending.append_message("two GPUs failed under this job, so the job is not retried; if the hardware was at fault, use `drigs requeue`");
        }
        let mut task = self.tasks.get(&id.task).expect("put by the caller").clone();
        let is_unstarted = attempt.started_at.is_none() && ending.reason != EndReason::StartFailed;
        task.unstarted = match is_unstarted && level >= STAGES_LEVEL {
            true => task.unstarted.saturating_add(1),
            false => 0,
        };
        let job = self.jobs.get(&id.task.job).expect("a task's job is in memory");
        let demand = self.demand_after(&ending, &attempt, &job.spec);
        let retry = &job.spec.retry;
        let next = match tries_elsewhere && attempt.stop != Some(StopReason::User) {
            true => Some(self.now()),
            false => next_retry(&mut task, &attempt, &ending, retry, demand, self.now(), level),
        };
        let is_interrupted = ending.is_clusters_fault()
            || attempt.stop == Some(StopReason::Preempted)
            || (tries_elsewhere && attempt.parts.len() > 1);
        let forbids_requeue = job.spec.batch().no_requeue
            && is_interrupted
            && attempt.started_at.is_some()
            && !(attempt.stop == Some(StopReason::Preempted) && attempt.is_before_command())
            && attempt.stop != Some(StopReason::Requeue);
        let next = next.filter(|_| !is_fatal && !forbids_requeue);
        if has_run && job.spec.has_files() {
            task.last_worker = (attempt.parts.len() == 1).then(|| attempt.parts[0].slice.worker);
            // A worker that returns from a reboot has the newest files.
            if job.spec.remote().resumable
                && ending.reason == EndReason::NodeLost
                && !ending.lacks_room
            {
                task.avoid.retain(|it| Some(*it) != task.last_worker);
            }
        }
        // A reinstated attempt was charged when it was given up.
        if !attempt.reinstated {
            let is_wasted = !sleeps && (next.is_some() || ending.is_clusters_fault());
            self.charge(id.task.job, &attempt, is_wasted);
            self.charge_share(id.task.job, &attempt);
        }
        if level >= OUTPUT_FILES_LEVEL {
            record_shortage(&mut task, &mut ending);
        }
        self.emit_end(id, &attempt, &ending, next.is_some());
        match next {
            Some(not_before) => {
                if let Demand::More(memory) = demand {
                    self.raise_vram(id.task.job, memory);
                    ending.append_message(&format!("its next try asks for {memory} of VRAM"));
                }
                task.status = TaskStatus::Queued { not_before, last: Some(ending) };
                task.given_up = self.keep_if_given_up(attempt);
                self.put_task(id.task, task);
                events.push(Event::TaskRequeued(id.task));
            }
            None => {
                if demand == Demand::Unsatisfiable {
                    ending.append_message("no GPU has more VRAM than it had");
                }
                self.put_task(id.task, task);
                self.record_task_end(id.task, Some(attempt), ending, events);
                if cannot_start {
                    self.fail_unstartable(id.task.job, events);
                }
                self.finish_if_done(id.task.job, events);
            }
        }
        self.fail_blocked_tasks(id.task.job, events);
    }

    /// Gives a worker's freed resources to the attempts that were sent to it early and are waiting there, in queue order.
    pub(super) fn promote_prefetched(&mut self, worker: WorkerId, events: &mut Vec<Event>) {
        loop {
            let Some(id) = self.prefetched(worker).next() else { return };
            let mut task = self.tasks.get(&id.task).expect("a live attempt has a row").clone();
            let TaskStatus::Active(attempt) = &mut task.status else {
                unreachable!("the attempt is live")
            };
            if !self.fits_now(part_mut(attempt, worker)) {
                return;
            }
            attempt.prefetched = false;
            self.put_task(id.task, task);
            events.push(Event::AttemptPromoted(id));
        }
    }

    /// Whether the resources that an attempt needs on one worker are free there now.
    pub(super) fn fits_now(&self, part: &Part) -> bool {
        let id = part.slice.worker;
        let (Some(worker), Some(free)) = (self.workers.get(&id), self.free(id)) else {
            return false;
        };
        free.has_room_for(&part.slice, worker)
    }

    fn task_with_live_part(
        &self,
        id: AttemptId,
        worker: WorkerId,
        epoch: Epoch,
    ) -> Result<Task, Rejection> {
        let attempt = self.live_attempt(id).ok_or(Rejection::StaleAttempt(id))?;
        let part = attempt.part_on(worker).ok_or(Rejection::NoSuchPart(id, worker))?;
        if part.slice.epoch != epoch {
            return Err(Rejection::StaleEpoch(worker));
        }
        if !part.is_live() {
            return Err(Rejection::StaleAttempt(id));
        }
        Ok(self.tasks.get(&id.task).expect("a live attempt has a row").clone())
    }
}

/// Returns the start and end time of an attempt, from the duration and end time that its worker reported. The worker's clock may be
/// wrong, so the interval is shifted, and shortened if necessary, to lie between the attempt's placement and the current time.
fn run_interval(
    length: Millis,
    reported_end: Timestamp,
    placed_at: Timestamp,
    now: Timestamp,
) -> (Timestamp, Timestamp) {
    let length = length.min(now.since(placed_at));
    let end = reported_end.max(placed_at + length).min(now);
    (Timestamp(end.0 - length.0), end)
}

fn part_mut(attempt: &mut Attempt, worker: WorkerId) -> &mut Part {
    attempt
        .parts
        .iter_mut()
        .find(|part| part.slice.worker == worker)
        .expect("the caller checked that the part exists")
}

/// Whether the job's command succeeded, whatever became of its artifacts.
fn has_command_succeeded(ending: &Ending, level: u32) -> bool {
    ending.reason == EndReason::Success || lacks_results(ending, level)
}

/// Combines the results of an attempt's nodes into one outcome.
///
/// If several nodes failed, returns the failure that most likely caused the others. Exit code 1 is the least likely cause, because
/// a process also exits with 1 when one of its peers dies. An error that [says so](Ending::blames_peer) is less likely still.
///
/// A job with [steps](crate::model::Steps) runs its command only on the first node, and succeeds if that command does.
fn attempt_outcome(attempt: &Attempt, has_steps: bool, level: u32) -> Ending {
    let rank = |ending: &&Ending| match ending.reason {
        EndReason::Success => 5,
        EndReason::Exit if lacks_results(ending, level) => 4,
        EndReason::GangFailed => 3,
        EndReason::Exit if ending.blames_peer => 2,
        EndReason::Exit if level >= GANGS && ending.exit_code == Some(1) => 1,
        // Other ranks often abort before the failure of a machine is reported.
        EndReason::NodeLost | EndReason::GpuFault | EndReason::SupervisorLost
            if level >= MACHINE_FAULT_FIRST =>
        {
            -1
        }
        EndReason::DiskFull if ending.blameless && level >= OUTPUT_FILES_LEVEL => -1,
        _ => 0,
    };
    let endings = attempt.parts.iter().filter_map(Part::ending);
    let last_end = endings.clone().map(|ending| ending.at).max().filter(|_| level >= WORKER_TIMES);
    let success = endings.clone().next().filter(|it| has_steps && has_command_succeeded(it, level));
    let root_cause = success.or_else(|| endings.min_by_key(|ending| (rank(ending), ending.at)));
    let root_cause = root_cause.expect("every part ended");
    // The log tail and the results stay with the part, because millions of requeued tasks can keep their last outcome in memory.
    Ending {
        tail: None,
        results: None,
        at: last_end.unwrap_or(root_cause.at),
        message: outcome_message(attempt, root_cause, level),
        blames_peer: false,
        failed_before_stop: false,
        has_newer_files: false,
        ..root_cause.clone()
    }
}

/// Returns the message of an attempt whose outcome is that of the node with `ending`. Another node may have the error that caused it,
/// or a save that was cut short.
fn outcome_message(attempt: &Attempt, ending: &Ending, level: u32) -> Option<String> {
    let endings = attempt.parts.iter().filter_map(Part::ending);
    let causes = endings.clone().filter(|it| it.failed_before_stop && ending.blames_peer);
    let cause = causes.min_by_key(|it| it.at).unwrap_or(ending);
    let mut outcome =
        Ending { message: cause.message.clone(), ..Ending::new(ending.reason, ending.at) };
    let cut_short = |it: &Ending| {
        if level >= ENDING_FIELDS {
            return it.grace_ended.map(Ending::describe_grace_end);
        }
        let mut clauses = it.message.as_deref()?.split("; ");
        clauses.find(|it| it.starts_with(Ending::GRACE_ENDED)).map(str::to_owned)
    };
    // After a failure, the other nodes usually wait for the failed one until they are killed.
    let mut stopped = endings.filter(|it| it.reason == ending.reason);
    if level >= COORDINATED_GANGS
        && cut_short(cause).is_none()
        && let Some(clause) = stopped.find_map(cut_short)
    {
        outcome.append_message(&clause);
    }
    outcome.message
}
