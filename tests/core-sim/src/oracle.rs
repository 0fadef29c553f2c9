//! Checks that every state transition is legal and matches what ran on the machines. The oracle keeps its own records, and its
//! checks share no code with the product.

use std::collections::{BTreeMap, BTreeSet};

use drigs_core::model::{
    AttemptId, Bytes, DependencyKind, EndReason, Ending, Epoch, IndexSet, JobId, JobSpec,
    LostAfter, MilliCpus, Phase, StopReason, TaskId, TaskState, Worker, WorkerId,
};
use drigs_core::state::{
    Batch, Change, Changes, Command, Conflict, Event, Outcome, State, SubmitJob, Target,
};

use super::machine::{EndKind, Process};
use super::world::World;

#[derive(Default)]
pub struct Oracle {
    /// The state after all committed entries.
    pub truth: State,
    /// The actual execution of each attempt on each machine.
    ran: BTreeMap<(AttemptId, usize), Execution>,
    /// Attempts on workers that an operator forgot. They may still run, so they are exempt from the checks for duplicates.
    forgotten: BTreeSet<(AttemptId, usize)>,
    /// Parts whose end was recorded before they started or ended on their machine, as during a download.
    closed_early: BTreeMap<(AttemptId, usize), Closed>,
    handed_over: BTreeSet<Target>,
    machine_of: BTreeMap<WorkerId, usize>,
    jobs: BTreeMap<JobId, JobAccount>,
    job_named: BTreeMap<String, JobId>,
    highest_number: BTreeMap<TaskId, u32>,
    finished: BTreeMap<JobId, IndexSet>,
    cancelled: BTreeMap<JobId, IndexSet>,
    /// The log index at which each attempt was ordered to stop.
    stops: BTreeMap<AttemptId, u64>,
    /// Attempts that a user requeued. Their end must not finish the task, unless a dependency has failed.
    must_requeue: BTreeSet<AttemptId>,
    /// The job id returned to the client, by submission name.
    acknowledged: BTreeMap<String, JobId>,
    /// Cancellations that are in the log.
    cancels: BTreeSet<Target>,
    /// The numbers of the keyed writes that took effect, by client.
    writes: BTreeMap<usize, BTreeSet<u64>>,
}

struct Execution {
    started: bool,
    live: bool,
    how: Option<EndKind>,
    ending: Option<Ending>,
    closed: Option<Closed>,
}

/// The kind of command that recorded an attempt's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closed {
    ByItsWorker,
    GivenUp,
    ByReboot,
    Forgotten,
}

#[derive(Default)]
struct JobAccount {
    unmet: BTreeMap<JobId, DependencyKind>,
    dependency_failed: bool,
    /// The final state, while the job is finished.
    outcome: Option<TaskState>,
    max_running: Option<u32>,
}

impl Oracle {
    pub fn ended(
        &mut self,
        attempt: AttemptId,
        machine: usize,
        ending: Option<Ending>,
        how: EndKind,
    ) {
        let ran = self.ran.entry((attempt, machine)).or_insert(Execution {
            started: false,
            live: false,
            how: None,
            ending: None,
            closed: self.closed_early.get(&(attempt, machine)).copied(),
        });
        assert!(ran.how.is_none(), "{attempt} ended twice on machine {machine}");
        ran.live = false;
        ran.how = Some(how);
        ran.ending = ending;
    }

    /// Returns the account of a job that starts to wait for its dependencies now.
    fn new_account(&self, spec: &JobSpec) -> JobAccount {
        let mut account = JobAccount {
            unmet: spec.dependencies.iter().map(|it| (it.job, it.kind)).collect(),
            max_running: spec.array.as_ref().and_then(|array| array.max_running),
            ..JobAccount::default()
        };
        for on in account.unmet.keys().copied().collect::<Vec<_>>() {
            if let Some(outcome) = self.jobs.get(&on).and_then(|job| job.outcome) {
                account.settle(on, outcome);
            }
        }
        account
    }

    fn is_forgotten(&self, attempt: AttemptId, machine: usize) -> bool {
        self.forgotten.contains(&(attempt, machine))
    }

    /// Returns whether the committed state has a live part of `attempt` on `machine`.
    fn live_on(&self, attempt: AttemptId, machine: usize) -> bool {
        let Some(row) = self.truth.live_attempt(attempt) else { return false };
        let mut parts = row.parts.iter().filter(|part| part.is_live());
        parts.any(|part| self.machine_of.get(&part.slice.worker) == Some(&machine))
    }

    pub fn acknowledge_submission(&mut self, name: &str, job: JobId) {
        let before = self.acknowledged.insert(name.to_owned(), job);
        assert!(before.is_none_or(|before| before == job), "{name} was acknowledged twice");
    }

    pub fn acknowledge_cancel(&self, target: Target) {
        assert!(self.cancels.contains(&target), "the cancel of {target:?} is not in the log");
    }
}

impl World {
    // Checks of committed entries.

    /// Applies an entry to the oracle's own state and checks each command.
    pub fn observe(&mut self, batch: Batch) -> Vec<Outcome> {
        let time = self.oracle.truth.counters.now;
        let set_back = self.oracle.truth.counters.time_shifts.set_back;
        self.oracle.truth.advance(batch.at.before(set_back));
        assert!(self.oracle.truth.counters.now >= time, "time went backwards");
        self.oracle.truth.take_changes();
        batch.commands.into_iter().map(|command| self.observe_command(command)).collect()
    }

    fn observe_command(&mut self, proposed: Command) -> Outcome {
        let (write, command) = match &proposed {
            Command::Keyed { key, commands } => (Some(key.number), commands[0].clone()),
            command => (None, command.clone()),
        };
        let affected_parts = self.affected_parts(&command);
        let to_requeue = self.to_requeue(&command);
        let counters = self.oracle.truth.counters.clone();
        let outcome = self.oracle.truth.apply(proposed);
        let changes = self.oracle.truth.take_changes();
        self.oracle.truth.check_invariants();
        if let Some(number) = write {
            self.check_write(number, &outcome, !is_empty(&changes));
        }
        match &outcome {
            Ok(_) if write.is_some() && is_empty(&changes) => {}
            Ok(events) => {
                check_rows_leave_once(&changes);
                self.oracle.must_requeue.extend(to_requeue);
                self.check_command(&command, &affected_parts, events);
            }
            Err(rejection) => {
                self.cover("rejection");
                assert!(is_empty(&changes), "{command:?} was rejected and changed something");
                assert_eq!(counters, self.oracle.truth.counters, "{command:?} was rejected");
                self.note(|| format!("rejected: {rejection}"));
            }
        }
        outcome
    }

    /// Asserts that a write takes effect once and in its client's order, and that no other write is dropped.
    fn check_write(&mut self, number: u64, outcome: &Outcome, has_effect: bool) {
        let done = self.oracle.writes.entry(self.clients.author(number)).or_default();
        if has_effect {
            assert!(done.insert(number), "write {number} takes effect twice");
            assert!(
                done.last() == Some(&number),
                "write {number} takes effect after a later write"
            );
        } else if outcome.is_ok() {
            assert!(done.contains(&number), "write {number} is acknowledged without any effect");
            self.cover("repeated write");
        } else if *outcome == Err(Conflict::Superseded.into()) {
            assert!(done.last() > Some(&number), "write {number} is refused, but is the latest");
            self.cover("superseded write");
        }
    }

    fn cover_time_set_back(&mut self) {
        self.cover("time set back");
        let truth = &self.oracle.truth;
        let silent = truth
            .workers
            .iter()
            .filter(|(id, it)| !it.is_connected() && truth.attempts_on(**id).next().is_some());
        let situation = |it: &Worker| match it.connection.silence.fenced.is_empty() {
            true => "time set back during a silence",
            false => "time set back after a fence",
        };
        Vec::from_iter(silent.map(|(_, it)| situation(it)))
            .into_iter()
            .for_each(|it| self.cover(it));
    }

    /// The live parts that this command may close, by attempt and machine.
    fn affected_parts(&self, command: &Command) -> Vec<(AttemptId, usize)> {
        let truth = &self.oracle.truth;
        let on = |worker: &WorkerId| {
            let machine = self.oracle.machine_of[worker];
            truth.attempts_on(*worker).map(move |attempt| (attempt, machine)).collect()
        };
        match command {
            Command::EndPart { attempt, worker, .. }
            | Command::GiveUpAttempt { attempt, worker } => {
                let machine = self.oracle.machine_of.get(worker);
                machine.map(|machine| (*attempt, *machine)).into_iter().collect()
            }
            Command::RegisterWorker(it) => {
                let known = truth.workers.iter().find(|(_, worker)| worker.uuid == it.uuid);
                known.map_or_else(Vec::new, |(id, _)| on(id))
            }
            Command::ForgetWorker { worker } if truth.workers.contains(worker) => on(worker),
            _ => Vec::new(),
        }
    }

    /// Returns the attempts that `command` requeues if it is accepted.
    fn to_requeue(&self, command: &Command) -> Vec<AttemptId> {
        let Command::RequeueTasks { target } = command else { return Vec::new() };
        let is_meant = |task: &TaskId| match target {
            Target::Job(job) => task.job == *job,
            Target::Task(only) => task == only,
        };
        let active = self.oracle.truth.active_tasks().filter(|(task, ..)| is_meant(task));
        active
            .filter(|(.., attempt)| attempt.stop != Some(StopReason::User))
            .map(|(task, _, attempt)| AttemptId { task, number: attempt.number })
            .collect()
    }

    fn check_command(
        &mut self,
        command: &Command,
        affected_parts: &[(AttemptId, usize)],
        events: &[Event],
    ) {
        if let Command::RegisterWorker(registration) = command {
            self.check_registration(registration.uuid, events);
        }
        let closed: Vec<_> = affected_parts
            .iter()
            .copied()
            .filter(|(attempt, machine)| !self.oracle.live_on(*attempt, *machine))
            .collect();
        match command {
            Command::EndPart { attempt, worker, ending, .. } => {
                self.check_end(*attempt, self.oracle.machine_of[worker], ending);
            }
            Command::GiveUpAttempt { .. } => {
                for (attempt, machine) in closed {
                    self.check_give_up(attempt, machine);
                }
            }
            Command::ReinstateAttempt { attempt, worker, .. } => {
                self.check_reinstatement(*attempt, self.oracle.machine_of[worker]);
            }
            Command::RegisterWorker(registration) => {
                for (attempt, machine) in closed {
                    self.check_reboot(attempt, machine, registration.epoch);
                }
            }
            Command::ForgetWorker { .. } => {
                self.cover("forget");
                for (attempt, machine) in closed {
                    self.oracle.forgotten.insert((attempt, machine));
                    self.close(attempt, machine, Closed::Forgotten);
                }
            }
            Command::StartPart { attempt, worker, .. } => {
                let machine = self.oracle.machine_of[worker];
                let ran = self.oracle.ran.get(&(*attempt, machine));
                assert!(ran.is_some_and(|ran| ran.started), "{attempt} never started there");
            }
            Command::SubmitJob(submission) => self.check_submission(submission, events),
            Command::CancelTasks { target, .. } => self.check_cancel(*target),
            Command::RequeueTasks { target } => {
                self.cover("requeue");
                let account = self.oracle.jobs.entry(target.job()).or_default();
                account.unmet.clear();
                account.dependency_failed = false;
            }
            Command::RequeueInStates { target, .. }
                if events.iter().any(|it| matches!(it, Event::AttemptStopping(_))) =>
            {
                self.cover("handover");
                assert!(
                    self.oracle.handed_over.insert(*target),
                    "{target:?} hands its GPUs over again"
                );
            }
            Command::PreemptAttempt { attempt }
                if self
                    .oracle
                    .truth
                    .live_attempt(*attempt)
                    .is_some_and(|it| it.is_before_command()) =>
            {
                self.cover("gave way")
            }
            Command::ReleasePart { attempt, worker, .. } => {
                self.cover("released during an upload");
                assert!(
                    !self.oracle.ran[&(*attempt, self.oracle.machine_of[worker])].live,
                    "{attempt} is released while it runs"
                );
            }
            Command::SetTimeBack { .. } => self.cover_time_set_back(),
            Command::RetireJobs { .. } => self.cover("retire"),
            Command::RecordSilence { silence, .. } if !silence.fenced.is_empty() => {
                self.cover("fence recorded");
            }
            _ => {}
        }
        for event in events {
            self.check_event(event);
        }
    }

    fn check_event(&mut self, event: &Event) {
        match event {
            Event::AttemptPlaced(attempt) => {
                self.check_placement(*attempt);
                self.cancel_if_endless(attempt.task);
            }
            Event::AttemptPromoted(_) => self.cover("promotion"),
            Event::AttemptStopping(attempt) => {
                let index = self.log.entries.len() as u64;
                self.oracle.stops.entry(*attempt).or_insert(index);
            }
            Event::TaskEnded(task, ending) => {
                let finished = self.oracle.finished.entry(task.job).or_default();
                assert!(!finished.contains(task.index), "{task} ended twice");
                finished.insert(task.index);
                let number = self.oracle.highest_number.get(task).copied().unwrap_or(0);
                let attempt = AttemptId { task: *task, number };
                let mut parts = self.oracle.ran.range((attempt, 0)..=(attempt, usize::MAX));
                let lacked_room =
                    parts.any(|(_, ran)| ran.ending.as_ref().is_some_and(|it| it.lacks_room));
                assert!(
                    !lacked_room || ending.reason != EndReason::NodeLost,
                    "{task} fails for lack of room"
                );
                // A requeued task waits for its dependencies again, and those may have been requeued too.
                let cannot_run = || {
                    let job = self.oracle.truth.jobs.get(&task.job).expect("its task has ended");
                    ending.reason == EndReason::DependencyFailed
                        && self.oracle.new_account(&job.spec).dependency_failed
                };
                assert!(
                    !self.oracle.must_requeue.contains(&attempt) || cannot_run(),
                    "{task} ended by {} although it was to run again",
                    ending.reason
                );
            }
            Event::TaskRequeued(_) => self.cover("retry"),
            Event::TasksQueuedAgain(job, indices) => {
                for set in [&mut self.oracle.finished, &mut self.oracle.cancelled] {
                    let set = set.entry(*job).or_default();
                    indices.ranges().for_each(|(first, last)| set.remove_range(first, last));
                }
                self.oracle.jobs.entry(*job).or_default().outcome = None;
            }
            Event::JobFinished(job, state) => {
                self.oracle.jobs.entry(*job).or_default().outcome = Some(*state);
                for account in self.oracle.jobs.values_mut() {
                    account.settle(*job, *state);
                }
            }
            Event::WorkerSilent(_) => self.cover("worker unreachable"),
            Event::WorkerBack(_) => self.cover("return"),
            _ => {}
        }
    }

    fn check_registration(&mut self, uuid: uuid::Uuid, events: &[Event]) {
        let machine = self.machines.iter().position(|machine| machine.uuid() == uuid);
        let machine = machine.expect("only machines register");
        for event in events {
            if let Event::WorkerRegistered(worker) = event {
                self.oracle.machine_of.insert(*worker, machine);
            }
        }
    }

    fn check_submission(&mut self, submission: &SubmitJob, events: &[Event]) {
        let Some(Event::JobSubmitted(job)) = events.first() else {
            panic!("a submission without a job")
        };
        let name = submission.spec.name.clone();
        if let Some(before) = self.oracle.job_named.insert(name.clone(), *job) {
            assert_eq!(before, *job, "one submission, {name}, made two jobs");
            return self.cover("repeated submission");
        }
        let account = self.oracle.new_account(&submission.spec);
        self.oracle.jobs.insert(*job, account);
    }

    fn check_cancel(&mut self, target: Target) {
        self.cover("cancel");
        let spec = self.oracle.truth.jobs.get(&target.job()).expect("the job exists").spec.clone();
        let indices = match target {
            Target::Job(_) => spec.indices(),
            Target::Task(task) => IndexSet::from_range(task.index, task.index),
        };
        self.oracle.must_requeue.retain(|attempt| {
            attempt.task.job != target.job() || !indices.contains(attempt.task.index)
        });
        self.oracle.cancelled.entry(target.job()).or_default().extend(&indices);
        self.oracle.cancels.insert(target);
    }

    fn check_placement(&mut self, attempt: AttemptId) {
        let AttemptId { task, number } = attempt;
        let highest = self.oracle.highest_number.insert(task, number).unwrap_or(0);
        assert!(number > highest, "{attempt} follows attempt {highest}");
        let contains = |sets: &BTreeMap<JobId, IndexSet>| {
            sets.get(&task.job).is_some_and(|set| set.contains(task.index))
        };
        assert!(!contains(&self.oracle.finished), "{attempt} is placed after the end of its task");
        assert!(!contains(&self.oracle.cancelled), "{attempt} is placed after its cancel");
        let account = &self.oracle.jobs[&task.job];
        assert!(account.unmet.is_empty(), "{attempt} waits for {:?}", account.unmet);
        assert!(!account.dependency_failed, "{attempt}: its dependency failed");
        let job = self.oracle.truth.jobs.get(&task.job).expect("its attempt was placed");
        assert!(job.hold.is_none(), "{attempt} is held");
        let active = self.oracle.truth.active_of(task.job);
        assert!(account.max_running.is_none_or(|max| active <= max), "too many of {}", task.job);
        let row = self.oracle.truth.live_attempt(attempt).expect("the placement was applied");
        let (gang, prefetched) = (row.parts.len() > 1, row.prefetched);
        for part in &row.parts {
            let worker = self
                .oracle
                .truth
                .workers
                .get(&part.slice.worker)
                .expect("the placement was applied");
            assert!(worker.is_ready(), "{attempt} is placed where nothing may start");
        }
        if gang {
            self.cover("gang");
        }
        if prefetched {
            self.cover("prefetch");
        }
    }

    fn close(&mut self, attempt: AttemptId, machine: usize, closed: Closed) {
        if let Some(ran) = self.oracle.ran.get_mut(&(attempt, machine)) {
            assert!(ran.closed.is_none(), "{attempt} was closed twice");
            ran.closed = Some(closed);
        } else {
            self.oracle.closed_early.insert((attempt, machine), closed);
        }
    }

    /// Asserts that a committed end belongs to a finished process and matches its real outcome.
    fn check_end(&mut self, attempt: AttemptId, machine: usize, reported: &Ending) {
        let ran = self.oracle.ran.get(&(attempt, machine));
        let ran = ran.unwrap_or_else(|| panic!("{attempt} ended on a machine that never had it"));
        assert!(!ran.live, "{attempt} is recorded as ended but still runs");
        let Some(ending) = &ran.ending else { panic!("{attempt} has no outcome to report") };
        let same = (ending.reason, ending.exit_code, ending.signal)
            == (reported.reason, reported.exit_code, reported.signal);
        assert!(same, "{attempt} ended by {}, recorded as {}", ending.reason, reported.reason);
        self.close(attempt, machine, Closed::ByItsWorker);
    }

    /// Asserts that an abandoned attempt has no processes, and that its deadline guarantees this.
    fn check_give_up(&mut self, attempt: AttemptId, machine: usize) {
        self.cover("give-up");
        let it = &self.machines[machine];
        let process = it.processes.get(&attempt);
        assert!(
            process.is_none_or(|it| it.frozen_since.is_some())
                || self.oracle.is_forgotten(attempt, machine),
            "{attempt} is given up and lives on machine {machine}"
        );
        let is_frozen = process.is_some();
        if it.up {
            let end = match process {
                Some(frozen) => it.executes_until(frozen.lost_after, frozen.run_lease),
                None => it.runs_until(self.lost_after(attempt)),
            };
            if let Some(end) = end {
                let gone = it.when(end + LostAfter::GRACE.0);
                assert!(
                    it.disk.contact.is_none() || self.now > gone,
                    "{attempt} is given up {} ms too soon",
                    gone - self.now
                );
            }
        }
        if is_frozen {
            self.cover("frozen attempt given up");
        }
        self.close(attempt, machine, Closed::GivenUp);
    }

    /// Asserts that a reinstated attempt was given up, has ended on its machine and has no successor.
    fn check_reinstatement(&mut self, attempt: AttemptId, machine: usize) {
        self.cover("late result");
        assert_eq!(self.oracle.highest_number[&attempt.task], attempt.number, "it has a successor");
        let ran = self.oracle.ran.get_mut(&(attempt, machine));
        let ran = ran.unwrap_or_else(|| panic!("{attempt} is reinstated where it never was"));
        assert!(!ran.live && ran.ending.is_some(), "{attempt} is reinstated without a result");
        assert_eq!(ran.closed.take(), Some(Closed::GivenUp), "{attempt} was not given up");
    }

    /// Returns the attempt's effective `lost_after`, or the shortest possible one if its job sets none.
    fn lost_after(&self, attempt: AttemptId) -> LostAfter {
        let spec = self.oracle.truth.jobs.get(&attempt.task.job).map(|job| job.spec.lost_after);
        match spec.flatten() {
            Some(requested) => self.lease.effective(requested),
            None => self.lease.effective(LostAfter::After(drigs_core::model::Millis(0))),
        }
    }

    /// Asserts that no process survived a reboot and that no result on disk was lost.
    fn check_reboot(&mut self, attempt: AttemptId, machine: usize, epoch: Epoch) {
        self.cover("lost to a reboot");
        let it = &self.machines[machine];
        assert!(it.epoch >= epoch, "machine {machine} has not reached that epoch");
        assert!(!it.processes.contains_key(&attempt), "{attempt} survived a reboot");
        let owed = it.disk.results.get(&attempt).filter(|it| matches!(it.phase, Phase::Ended(_)));
        let ran = self.oracle.ran.get(&(attempt, machine));
        let how = ran.and_then(|ran| ran.how);
        assert!(
            owed.is_none() && matches!(how, None | Some(EndKind::PowerCut)),
            "the end of {attempt} was lost in a reboot"
        );
        self.close(attempt, machine, Closed::ByReboot);
    }

    // Checks of events on machines.

    pub fn observe_start(&mut self, number: usize, attempt: AttemptId, process: &Process) {
        let machine = &self.machines[number];
        if !self.oracle.is_forgotten(attempt, number) {
            assert!(
                self.oracle.live_on(attempt, number),
                "{attempt} starts on machine {number} and is not to run there"
            );
            if let Some(stop) = self.oracle.stops.get(&attempt) {
                assert!(
                    machine.disk.stamp.index < *stop,
                    "{attempt} starts by orders that follow its cancel"
                );
            }
            for (other, elsewhere) in self.live_processes() {
                assert!(
                    other.task != attempt.task
                        || other.number == attempt.number
                        || self.oracle.is_forgotten(other, elsewhere),
                    "{other} on machine {elsewhere} and {attempt} run concurrently"
                );
            }
        }
        assert!(
            !machine.processes.contains_key(&attempt),
            "{attempt} is already running on machine {number}"
        );
        let fresh = Execution { started: true, live: true, how: None, ending: None, closed: None };
        let before = self.oracle.ran.insert((attempt, number), fresh);
        assert!(before.is_none(), "{attempt} is run again on machine {number}");
        self.check_capacity(number, process);
    }

    /// Checks that no node of an attempt whose command begins is still downloading or in its setup.
    pub fn observe_common_start(&mut self, attempt: AttemptId) {
        self.cover("common start");
        for part in self.oracle.truth.live_attempt(attempt).iter().flat_map(|it| &it.parts) {
            let number = self.oracle.machine_of[&part.slice.worker];
            let process = self.machines[number].processes.get(&attempt);
            assert!(
                self.oracle.ran.get(&(attempt, number)).is_some_and(|it| it.started)
                    && process.is_none_or(|it| it.setup_ends_at.is_none()),
                "{attempt} begins its command before machine {number} is ready"
            );
        }
    }

    /// Asserts that an attempt that thaws has not been given up.
    pub fn observe_thaw(&mut self, number: usize, attempt: AttemptId) {
        self.cover("thaw");
        assert!(
            self.oracle.live_on(attempt, number) || self.oracle.is_forgotten(attempt, number),
            "{attempt} thaws on machine {number} after it was given up"
        );
    }

    /// Returns the attempts that execute, which excludes frozen ones, with their machines.
    fn live_processes(&self) -> impl Iterator<Item = (AttemptId, usize)> + '_ {
        self.machines.iter().flat_map(|machine| {
            let executing = machine.processes.iter().filter(|(_, it)| it.frozen_since.is_none());
            executing.map(|(attempt, _)| (*attempt, machine.number))
        })
    }

    /// Asserts that starting `fresh` does not overcommit the machine.
    fn check_capacity(&self, number: usize, fresh: &Process) {
        let machine = &self.machines[number];
        let live = || machine.processes.values().chain([fresh]);
        let cpus = live().fold(MilliCpus(0), |sum, it| sum + it.slice.cpus);
        let memory = live().fold(Bytes(0), |sum, it| sum + it.slice.memory);
        assert!(cpus <= machine.cpus, "the CPUs of machine {number} are over-committed");
        assert!(memory <= machine.memory, "the memory of machine {number} is over-committed");
        for gpu in &machine.gpus {
            let grants = live().flat_map(|it| &it.slice.gpus).filter(|it| it.gpu == gpu.uuid);
            let shares: Vec<Option<Bytes>> = grants.map(|grant| grant.share).collect();
            let whole = shares.iter().filter(|share| share.is_none()).count();
            assert!(whole == 0 || shares.len() == 1, "{} has two owners", gpu.uuid);
            let shared = shares.into_iter().flatten().fold(Bytes(0), |sum, share| sum + share);
            assert!(shared <= gpu.memory, "{} is shared out twice", gpu.uuid);
        }
    }

    /// Asserts that a process that is killed as unassigned is not live in the committed state.
    pub fn observe_unassigned(&mut self, number: usize, attempt: AttemptId) {
        assert!(
            !self.oracle.live_on(attempt, number),
            "{attempt} is killed on machine {number} although it is assigned there"
        );
    }

    // Checks of the final state.

    pub fn is_all_finished(&self) -> bool {
        let truth = &self.oracle.truth;
        truth.jobs.values().all(|job| job.is_finished())
            && self.machines.iter().all(|it| it.processes.is_empty())
            && self.clients_are_done()
    }

    pub fn check_final_state(&mut self) {
        self.check_time_has_returned();
        for controller in 0..self.controllers.len() {
            self.catch_up(controller);
        }
        let truth = &self.oracle.truth;
        for (id, job) in truth.jobs.iter() {
            let tasks: Vec<_> = truth.tasks_of(*id).collect();
            assert!(job.is_finished(), "job {id} never ended: {job:?}\n{tasks:?}");
        }
        assert!(truth.tasks.is_empty(), "tasks are left");
        for (name, job) in &self.oracle.acknowledged {
            assert_eq!(self.oracle.job_named.get(name), Some(job), "{name} was lost");
        }
        for (id, worker) in truth.workers.iter() {
            let free = truth.free(*id).expect("the entry exists");
            assert_eq!(free.cpus, worker.cpus, "{id} still holds CPUs");
            let machine = &self.machines[self.oracle.machine_of[id]];
            assert!(worker.is_connected() || machine.lost, "{id} never came back");
        }
        for machine in self.machines.iter().filter(|machine| !machine.lost) {
            let left: Vec<_> = machine.disk.results.keys().collect();
            assert!(left.is_empty(), "machine {} still reports {left:?}", machine.number);
        }
        for ((attempt, machine), ran) in &self.oracle.ran {
            // Delayed assignments can start an attempt after its worker was forgotten, which has already recorded its end.
            let is_recorded = ran.closed.is_some() || self.oracle.is_forgotten(*attempt, *machine);
            assert!(is_recorded, "{attempt} on machine {machine} was never recorded");
        }
        for (number, controller) in self.controllers.iter().enumerate() {
            assert!(controller.state == *truth, "replica {number} differs at the end");
        }
    }
}

impl JobAccount {
    fn settle(&mut self, on: JobId, outcome: TaskState) {
        let Some(kind) = self.unmet.remove(&on) else { return };
        let ok = outcome == TaskState::Completed;
        let met = match kind {
            DependencyKind::AfterOk => ok,
            DependencyKind::AfterAny => true,
            DependencyKind::AfterNotOk => !ok,
        };
        self.dependency_failed |= !met;
    }
}

fn is_empty(changes: &Changes) -> bool {
    changes.jobs.is_empty()
        && changes.tasks.is_empty()
        && changes.workers.is_empty()
        && changes.queues.is_empty()
        && changes.keys.is_empty()
}

/// Asserts that no archived task has a live attempt.
fn check_rows_leave_once(changes: &Changes) {
    for (id, change) in &changes.tasks {
        if let Change::Archive(task) = change {
            assert!(task.attempt().is_none(), "{id} left memory while it ran");
        }
    }
}
