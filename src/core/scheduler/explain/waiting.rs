//! Explains why a job's tasks have not been placed yet.

use super::unavailable_gpus::unavailable_gpus;
use crate::{
    model::{
        Blocker, Condition, EndReason, Job, JobId, Layout, Millis, Reservation, Sort as _, TaskId,
        TaskStatus, Timestamp, WaitReason, WorkerId, counted,
    },
    scheduler::{
        Reasons,
        avoidance::job_class,
        capacity::{Allocation, allocations},
        class::JobClass,
        format::{MAX_LISTED, expected_time, latest_time, more, names, relative_time},
        gang::scale_request,
        infeasible::infeasible,
        lending::Terms,
        obstacle::{Obstacle, grouped, obstacle},
        quota::gpu_quotas,
        time_window::TimeWindow,
    },
    state::State,
};

/// Builds the explanation for one job that has waiting tasks.
pub(super) struct Waiting<'a> {
    pub state: &'a State,
    pub now: Timestamp,
    pub reasons: &'a Reasons<'a>,
    pub id: JobId,
    pub job: &'a Job,
}

impl Waiting<'_> {
    pub fn describe(&self, reason: WaitReason) -> Vec<String> {
        let Waiting { state, now, id, .. } = *self;
        match reason {
            WaitReason::Held => self.held(),
            WaitReason::Dependency => self.dependencies(),
            WaitReason::BeginTime => {
                let begin = self.job.spec.begin.unwrap_or(now);
                vec![format!("waiting for the begin time (--begin), {}", relative_time(begin, now))]
            }
            WaitReason::Quota => self.quota(),
            WaitReason::MaxRunning => vec![format!(
                "the job array is at its concurrency limit of {}",
                counted(state.active_of(id), "running task")
            )],
            WaitReason::Backoff => self.backoff(),
            WaitReason::Infeasible => {
                infeasible(state, &self.job.user, &self.job.spec).into_iter().collect()
            }
            WaitReason::NoWorkers if state.workers.is_empty() => {
                vec![String::from("no worker has joined the cluster")]
            }
            WaitReason::NoWorkers => self.obstacles(),
            WaitReason::Resources => [
                self.gang_needs(),
                self.full_workers(),
                self.time_conflicts(),
                self.obstacles(),
                self.holders(),
            ]
            .concat(),
            WaitReason::Priority => {
                let summary = String::from(
                    "the job is waiting because the free resources go to jobs ahead in the queue",
                );
                [vec![summary], self.obstacles()].concat()
            }
            WaitReason::Reserved => {
                [self.backfill(), self.time_conflicts(), self.obstacles()].concat()
            }
            WaitReason::Recovering => vec![self.unreconciled()],
            WaitReason::Starting => {
                vec![String::from("the job will be placed in the next scheduling round")]
            }
        }
    }

    fn unreconciled(&self) -> String {
        let workers = self.state.unreconciled();
        let mut names: Vec<&str> = workers.map(|(_, worker)| worker.name.as_str()).collect();
        let more = names.len().saturating_sub(MAX_LISTED);
        names.truncate(MAX_LISTED);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!(
            "the cluster was recovered or restored, and the job may already be running on a worker that has not reconnected: \
             {}{more}. Scheduling resumes when these workers reconnect; if one is gone, run `drigs worker delete NAME`",
            names.join(", ")
        )
    }

    fn held(&self) -> Vec<String> {
        let Some(hold) = &self.job.hold else { return Vec::new() };
        let (id, since) = (self.id, relative_time(hold.at, self.now));
        vec![format!("held by {} {since}; run `drigs release {id}` to release the job", hold.by)]
    }

    fn dependencies(&self) -> Vec<String> {
        let lines = self.job.waits_for.iter().take(MAX_LISTED).map(|(id, kind)| {
            let counts = self.state.jobs.get(id).map(|job| self.state.counts(*id, job, self.now));
            let status = counts.map_or("no longer known".into(), |it| it.summary().to_string());
            format!("waiting for job {id} ({}), which is {status}", kind.as_str())
        });
        let blockers = self.job.blockers.iter().flat_map(|it| it.iter());
        let total = self.job.waits_for.len() + blockers.clone().count();
        let lines =
            lines.chain(blockers.map(|(condition, blocker)| self.condition(*condition, blocker)));
        let output = self.job.awaited_output().filter(|_| total == 0).map(str::to_owned);
        lines.take(MAX_LISTED).chain(more(total, "in the dependency list")).chain(output).collect()
    }

    fn condition(&self, condition: Condition, Blocker { job, tasks }: &Blocker) -> String {
        let awaited = match condition.index() {
            Some(index) => format!("task {job}.{index}"),
            None => format!("job {job}"),
        };
        match condition {
            Condition::Started { .. } => {
                format!("waiting for {awaited} to start (dependency type `after`)")
            }
            Condition::Task { kind, .. } => format!("waiting for {awaited} to finish ({kind})"),
            Condition::Corresponding(_) => format!(
                "waiting for {} of {awaited} to succeed (aftercorr); each task of this job can start when the task with the same index has succeeded",
                counted(tasks.len(), "task")
            ),
            Condition::Singleton => format!(
                "waiting for {awaited}, which has the same name and user, to finish (singleton)"
            ),
        }
    }

    fn quota(&self) -> Vec<String> {
        let (queue, user) = (&self.job.spec.queue, &self.job.user);
        let requested = JobClass::new(self.state, &self.job.user, &self.job.spec).total_gpus();
        let owners = [
            (format!("queue `{queue}`"), self.gpus_held(|job| job.spec.queue == *queue)),
            (format!("user `{user}`"), self.gpus_held(|job| job.user == *user)),
        ];
        let line = |((owner, held), max): ((String, u64), Option<u64>)| {
            let gpus = counted(max.filter(|max| held + requested > *max)?, "GPU");
            Some(format!(
                "{owner} is using {held} of its quota of {gpus}; this job needs {requested} more"
            ))
        };
        owners.into_iter().zip(gpu_quotas(self.state, queue, user)).filter_map(line).collect()
    }

    fn gpus_held(&self, by: impl Fn(&Job) -> bool) -> u64 {
        let state = self.state;
        let tasks =
            state.active_tasks().filter(|(id, ..)| state.jobs.get(&id.job).is_some_and(&by));
        let parts =
            tasks.flat_map(|(_, _, attempt)| &attempt.parts).filter(|part| part.is_allocated());
        parts.map(|part| part.slice.gpus.len() as u64).sum()
    }

    fn backoff(&self) -> Vec<String> {
        let (state, now) = (self.state, self.now);
        let line = |task: TaskId| {
            let row = state.tasks.get(&task)?;
            let TaskStatus::Queued { not_before, last } = &row.status else { return None };
            let ended =
                last.as_ref().map_or(String::new(), |ending| format!(" ({})", ending.reason));
            let retry = expected_time(*not_before, now);
            let why = last.as_ref().and_then(|ending| ending.display_message());
            let why = why.map_or(String::new(), |message| format!(": {message}"));
            if let Some(last) = last.as_ref().filter(|it| it.lacks_room && !it.is_crowded_out()) {
                let is_memory = last.reason == EndReason::OutOfMemoryHost;
                let what = if is_memory { "free memory" } else { "disk space" };
                return Some(format!("{task} waits for {what}, and tries again {retry}{why}"));
            }
            if last.as_ref().is_some_and(|it| it.lacks_directory || it.says_it_lacks_directory()) {
                return Some(format!(
                    "{task} waits for its directory, and tries again {retry}{why}"
                ));
            }
            Some(format!("{task} failed{ended} and will be retried {retry}{why}"))
        };
        state.requeued_awake(self.id).filter_map(line).take(MAX_LISTED).collect()
    }

    fn full_workers(&self) -> Vec<String> {
        let line = |task: TaskId| {
            let row = self.state.tasks.get(&task)?;
            let TaskStatus::Queued { last: Some(last), .. } = &row.status else { return None };
            let workers = last.lacks_room.then(|| names(self.state, &row.avoid))?;
            let verb = if last.is_crowded_out() { "finish" } else { "start" };
            Some(format!("{task} could not {verb} on {workers}: {}", last.display_message()?))
        };
        self.state.requeued_awake(self.id).filter_map(line).take(MAX_LISTED).collect()
    }

    fn gang_needs(&self) -> Vec<String> {
        let nodes = JobClass::new(self.state, &self.job.user, &self.job.spec).nodes();
        let gpus = self.job.spec.request.gpus.count;
        if nodes > 1 {
            vec![format!("the job needs free resources on {nodes} workers at the same time")]
        } else if self.job.spec.layout == Layout::Anywhere && gpus > 1 {
            vec![format!("the job needs {gpus} free GPUs on workers in the same network")]
        } else {
            Vec::new()
        }
    }

    fn window(&self) -> TimeWindow<'_> {
        TimeWindow { state: self.state, job: self.job, now: self.now }
    }

    /// Returns the current and future advance reservations that exclude the job's user.
    fn reservations(&self) -> impl Iterator<Item = (&String, &Reservation)> {
        let reservations = self.state.rules().bookings.iter();
        reservations.filter(|(_, it)| it.until > self.now && !it.users.contains(&self.job.user))
    }

    /// Describes workers that are reserved for other users, or that shut down before the job's time limit.
    fn time_conflicts(&self) -> Vec<String> {
        let (state, now) = (self.state, self.now);
        let describe = |(name, reservation): (&String, &Reservation)| {
            let workers = names(state, &reservation.workers);
            let begin = match reservation.from > now {
                true => format!("begins {}, ", relative_time(reservation.from, now)),
                false => String::new(),
            };
            let end = relative_time(reservation.until, now);
            format!("{workers}: reserved for other users (reservation {name}: {begin}ends {end})")
        };
        let leaves = |(id, obstacle): (WorkerId, Obstacle)| {
            let worker = state.workers.get(&id)?;
            let is_eligible = matches!(obstacle, Obstacle::Available | Obstacle::Busy(_));
            let leaves_at = worker.leaves_at.filter(|at| *at > now && is_eligible)?;
            let limit = self.job.spec.time_limit.filter(|_| !self.window().may_start(id, now))?;
            let at = relative_time(leaves_at, now);
            Some(format!(
                "{} shuts down {at}, but the job's time limit is {limit}, so the job might not finish there in time",
                worker.name
            ))
        };
        let leaving = self.worker_obstacles().into_iter().filter_map(leaves).take(MAX_LISTED);
        self.reservations().map(describe).chain(leaving).collect()
    }

    fn backfill(&self) -> Vec<String> {
        let Some(reserved) = &self.reasons.reserved else { return Vec::new() };
        let (workers, job) = (names(self.state, &reserved.workers), reserved.job);
        let start = reserved.at.map(|at| format!(" and starts {}", latest_time(at, self.now)));
        let start = start.unwrap_or_default();
        let summary = format!(
            "resources on {workers} are reserved for job {job}, which is ahead in the queue{start}"
        );
        let advice = self.state.jobs.get(&job).and_then(|lender| {
            Terms::new(self.state, (lender, reserved.at), self.job, self.now).advice(&self.job.spec)
        });
        let spec = &self.job.spec;
        // Whole minutes, with one to spare, so that the advice still holds when the user follows it.
        let minutes = reserved.at.map_or(0, |at| at.since(self.now + spec.stop.grace).0 / 60_000);
        let limit = Millis::from_secs(minutes.saturating_sub(1) * 60);
        let shorter =
            (limit > Millis(0) && spec.time_limit.is_none_or(|it| it > limit)).then(|| {
                format!("with a time limit (-t) of at most {limit}, this job would end before then")
            });
        [summary].into_iter().chain(shorter).chain(advice).collect()
    }

    fn obstacles(&self) -> Vec<String> {
        let (obstacles, class) = (self.worker_obstacles(), self.per_worker_class());
        let busy = obstacles.iter().filter(|(_, obstacle)| matches!(obstacle, Obstacle::Busy(_)));
        let gpus = unavailable_gpus(self.state, self.reasons.view, &class, busy.map(|(id, _)| *id));
        [grouped(self.state, &obstacles), gpus].concat()
    }

    fn worker_obstacles(&self) -> Vec<(WorkerId, Obstacle)> {
        let (state, view, class) = (self.state, self.reasons.view, self.per_worker_class());
        state.workers.keys().map(|id| (*id, obstacle(state, view, *id, &class))).collect()
    }

    /// Returns what one worker must provide to run part of the job. This is the per-node request or, for a `--nodes any` job, one
    /// GPU with its share of the CPUs and memory.
    fn per_worker_class(&self) -> JobClass {
        let mut class = job_class(self.state, self.id, self.job, self.now);
        if class.layout == Layout::Anywhere {
            // With `--nodes any`, a worker may contribute a single GPU.
            class.request = scale_request(&class.request, 1);
        }
        class
    }

    /// Returns lines for `drigs explain` that list the attempts holding resources that the waiting job needs. The attempts that
    /// must end soonest come first.
    fn holders(&self) -> Vec<String> {
        let (state, now) = (self.state, self.now);
        let wants_gpus = self.job.spec.request.gpus.count > 0;
        let workers = self.worker_obstacles().into_iter();
        let mut holders: Vec<(Timestamp, WorkerId, Allocation)> = workers
            .filter(|(_, obstacle)| matches!(obstacle, Obstacle::Busy(_)))
            .flat_map(|(id, _)| {
                allocations(state, self.reasons.view, id).into_iter().map(move |held| (id, held))
            })
            .map(|(id, held)| (held.deadline.until(now).unwrap_or(Timestamp(u64::MAX)), id, held))
            .filter(|(.., held)| !wants_gpus || !held.resources.gpus.is_empty())
            .collect();
        holders.order_by_key(|(end, worker, held)| (*end, held.attempt, *worker));
        let lines = holders.iter().take(MAX_LISTED).map(|holder| self.holder(holder));
        lines.chain(more(holders.len(), "task(s) using resources that this job needs")).collect()
    }

    fn is_before_command(&self, held: &Allocation) -> bool {
        let job = self.state.jobs.get(&held.attempt.task.job);
        let attempt = self.state.live_attempt(held.attempt).filter(|it| it.stop.is_none());
        job.zip(attempt).is_some_and(|(job, it)| job.spec.has_lead_time() && it.is_before_command())
    }

    fn holder(&self, (end, worker, held): &(Timestamp, WorkerId, Allocation)) -> String {
        let gpus = match held.resources.gpus.len() {
            0 => String::new(),
            count => format!("{}, ", counted(count, "GPU")),
        };
        let end = match end.0 {
            u64::MAX => String::from("no time limit"),
            _ if self.is_before_command(held) => {
                format!("ends at most {} after its downloads and setup", end.since(self.now))
            }
            _ => format!("ends {}", latest_time(*end, self.now)),
        };
        let (cpus, worker) = (counted(held.resources.cpus, "CPU"), names(self.state, [worker]));
        format!("{} is using {gpus}{cpus} on {worker}; {end}", held.attempt)
    }
}
