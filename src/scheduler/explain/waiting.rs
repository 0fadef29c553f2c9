//! Explains why a job's tasks have not been placed yet.

use super::{
    expected_time,
    infeasible::infeasible,
    latest_time,
    obstacle::{Obstacle, grouped, obstacle},
    relative_time,
    unavailable_gpus::unavailable_gpus,
    worker_name,
};
use crate::{
    model::{
        Job, JobId, Layout, Reservation, TaskId, TaskStatus, Timestamp, WaitReason, WorkerId,
        counted,
    },
    scheduler::{
        Reasons,
        backfill::{estimate_start, sort},
        capacity::{Allocation, Capacity, allocations, eligible_gpus},
        class::JobClass,
        gang::scale_request,
        time_window::TimeWindow,
    },
    state::State,
};

/// Maximum number of attempts, workers or dependencies listed individually.
const MAX_LISTED: usize = 5;

/// Builds the explanation for one job that has waiting tasks.
pub(super) struct Waiting<'a> {
    pub reasons: &'a Reasons<'a>,
    pub id: JobId,
    pub job: &'a Job,
}

impl Waiting<'_> {
    pub fn describe(&self, reason: WaitReason) -> Vec<String> {
        let (state, now) = (self.reasons.state, self.reasons.view.now);
        let id = self.id;
        match reason {
            WaitReason::Held => self.held(),
            WaitReason::Dependency => self.dependencies(),
            WaitReason::BeginTime => {
                let begin = self.job.spec.begin.unwrap_or(now);
                vec![format!("waiting for the begin time, {}", relative_time(begin, now))]
            }
            WaitReason::Quota => self.quota(),
            WaitReason::MaxRunning => vec![format!(
                "the array is at its limit of {}",
                counted(state.active_of(id), "running task")
            )],
            WaitReason::Backoff => self.backoff(),
            WaitReason::Infeasible => infeasible(state, &self.job.spec).into_iter().collect(),
            WaitReason::NoWorkers => self.no_workers(),
            WaitReason::Resources => self.resources(),
            WaitReason::Priority => {
                let mut lines =
                    vec![String::from("the free resources go to jobs ahead in the queue")];
                lines.extend(self.obstacles());
                lines
            }
            WaitReason::Reserved => self.reserved(),
            WaitReason::Recovering => vec![self.unreconciled()],
            WaitReason::Starting => {
                vec![String::from("the job will be placed in the next scheduling round")]
            }
        }
    }

    /// Returns the number of jobs that are scheduled before this one.
    pub fn ahead(&self, reason: WaitReason) -> Option<u64> {
        // An infeasible job would not start after the jobs ahead of it either.
        match reason {
            WaitReason::Infeasible => None,
            _ => self.reasons.ahead(self.id),
        }
    }

    /// Estimates the job's earliest start time. Other queued jobs may delay the start further.
    pub fn earliest_start(&self, reason: WaitReason) -> Option<Timestamp> {
        let (state, now) = (self.reasons.state, self.reasons.view.now);
        match reason {
            WaitReason::BeginTime => self.job.spec.begin,
            WaitReason::Backoff => {
                state.requeued_of(self.id).filter_map(|task| not_before(state, task)).min()
            }
            WaitReason::Resources | WaitReason::Priority | WaitReason::Reserved => {
                self.first_fit().filter(|at| *at > now)
            }
            WaitReason::Held
            | WaitReason::Dependency
            | WaitReason::Quota
            | WaitReason::MaxRunning
            | WaitReason::Infeasible
            | WaitReason::NoWorkers
            | WaitReason::Recovering
            | WaitReason::Starting => None,
        }
    }

    /// Returns when the job would fit if running jobs used their full time limits and no other job started.
    fn first_fit(&self) -> Option<Timestamp> {
        let (state, view) = (self.reasons.state, self.reasons.view);
        let class = JobClass::new(&self.job.spec);
        let (window, now) = (self.window(), view.now);
        let mut estimates: Vec<_> = (0..)
            .zip(&view.in_touch)
            .filter_map(|(slot, id)| {
                let worker = state.workers.get(id).filter(|row| view.accepts_tasks(*id, row))?;
                let eligible = eligible_gpus(&class, worker)?;
                let held = allocations(state, *id).into_iter();
                let held = held.map(|it| (it.deadline.until(now), it.resources)).collect();
                let capacity = Capacity::new(state, view, *id)?;
                let mut found =
                    estimate_start(&class.request, eligible, slot, &capacity, held, now)?;
                // A worker that is reserved for other users becomes available when the reservation ends.
                let ends =
                    self.reservations().filter(|it| it.1.workers.contains(id)).map(|it| it.1.until);
                let is_reserved = |at: &Timestamp| !window.may_start(*id, *at);
                let open = ends.max().filter(|_| found.at.is_none_or(|at| is_reserved(&at)));
                found.at = found.at.map(|at| open.map_or(at, |open| open.max(at)));
                window.may_start(*id, found.at.unwrap_or(now)).then_some(found)
            })
            .collect();
        sort(&mut estimates);
        estimates.get(class.nodes() - 1)?.at
    }

    fn unreconciled(&self) -> String {
        let workers = self.reasons.state.unreconciled();
        let mut names: Vec<&str> = workers.map(|(_, worker)| worker.name.as_str()).collect();
        let more = names.len().saturating_sub(MAX_LISTED);
        names.truncate(MAX_LISTED);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!(
            "the cluster was recovered or restored, and the job may already be running on a worker that has not reconnected: \
             {}{more}. Scheduling resumes when these workers reconnect; if one is gone, run `drigs worker forget NAME`",
            names.join(", ")
        )
    }

    fn held(&self) -> Vec<String> {
        let Some(hold) = &self.job.hold else { return Vec::new() };
        let since = relative_time(hold.at, self.reasons.view.now);
        vec![format!(
            "held by {} {since}; run `drigs release {}` to release the job",
            hold.by, self.id
        )]
    }

    fn dependencies(&self) -> Vec<String> {
        let state = self.reasons.state;
        let line = |(on, kind): (&JobId, &crate::model::DependencyKind)| {
            let status = state.jobs.get(on).map_or(String::from("no longer known"), |job| {
                state.counts(*on, job, self.reasons.view.now).summary().to_string()
            });
            format!("waiting for job {on} ({}), which is {status}", kind.as_str())
        };
        let mut lines: Vec<String> = self.job.waits_for.iter().take(MAX_LISTED).map(line).collect();
        let more = self.job.waits_for.len().saturating_sub(MAX_LISTED);
        if more > 0 {
            lines.push(format!("and {more} more in the dependency list"));
        }
        lines
    }

    fn quota(&self) -> Vec<String> {
        let state = self.reasons.state;
        let (queue, user) = (&self.job.spec.queue, &self.job.user);
        let requested =
            u64::from(self.job.spec.request.gpus.count) * u64::from(self.job.spec.nodes());
        let queue_quota = state.queues.get(queue).and_then(|row| row.max_gpus);
        let user_quota = state.rules().users.get(user).and_then(|rule| rule.max_gpus);
        let limits = [
            (
                format!("queue `{queue}`"),
                queue_quota,
                self.gpus_held(|job| job.spec.queue == *queue),
            ),
            (format!("user `{user}`"), user_quota, self.gpus_held(|job| job.user == *user)),
        ];
        let exceeded = limits.into_iter().filter_map(|(owner, max, held)| {
            let max = u64::from(max?);
            (held + requested > max).then(|| {
                let gpus = counted(max, "GPU");
                format!("{owner} is using {held} of its quota of {gpus}; this job needs {requested} more")
            })
        });
        exceeded.collect()
    }

    fn gpus_held(&self, by: impl Fn(&Job) -> bool) -> u64 {
        let state = self.reasons.state;
        let tasks =
            state.active_tasks().filter(|(id, ..)| state.jobs.get(&id.job).is_some_and(&by));
        let parts = tasks.flat_map(|(_, _, attempt)| &attempt.parts).filter(|part| part.is_live());
        parts.map(|part| part.slice.gpus.len() as u64).sum()
    }

    fn backoff(&self) -> Vec<String> {
        let (state, now) = (self.reasons.state, self.reasons.view.now);
        let line = |task: TaskId| {
            let row = state.tasks.get(&task)?;
            let TaskStatus::Queued { not_before, last } = &row.status else { return None };
            let ended =
                last.as_ref().map_or(String::new(), |ending| format!(" ({})", ending.reason));
            let retry = expected_time(*not_before, now);
            let why = last.as_ref().and_then(|ending| ending.message.as_ref());
            let why = why.map_or(String::new(), |message| format!(": {message}"));
            Some(format!("{task} failed{ended} and will be retried {retry}{why}"))
        };
        state.requeued_of(self.id).filter_map(line).take(MAX_LISTED).collect()
    }

    fn no_workers(&self) -> Vec<String> {
        match self.reasons.state.workers.is_empty() {
            true => vec![String::from("no worker has joined the cluster")],
            false => self.obstacles(),
        }
    }

    fn resources(&self) -> Vec<String> {
        let mut lines = self.time_conflicts();
        lines.extend(self.obstacles());
        let nodes = JobClass::new(&self.job.spec).nodes();
        let gpus = self.job.spec.request.gpus.count;
        if nodes > 1 {
            lines.insert(
                0,
                format!("the job needs free resources on {nodes} workers at the same time"),
            );
        } else if self.job.spec.layout == Layout::Anywhere && gpus > 1 {
            lines.insert(
                0,
                format!("the job needs {gpus} free GPUs on workers in the same network"),
            );
        }
        lines.extend(self.holders());
        lines
    }

    fn window(&self) -> TimeWindow<'_> {
        let (state, now) = (self.reasons.state, self.reasons.view.now);
        TimeWindow { state, user: &self.job.user, limit: self.job.spec.time_limit, now }
    }

    /// Returns the current and future advance reservations that exclude the job's user.
    fn reservations(&self) -> impl Iterator<Item = (&String, &Reservation)> {
        let (reservations, now) = (&self.reasons.state.rules().bookings, self.reasons.view.now);
        let user = &self.job.user;
        reservations.iter().filter(move |(_, it)| it.until > now && !it.users.contains(user))
    }

    /// Describes workers that are reserved for other users, or that shut down before the job's time limit.
    fn time_conflicts(&self) -> Vec<String> {
        let (state, now) = (self.reasons.state, self.reasons.view.now);
        let describe = |(name, reservation): (&String, &Reservation)| {
            let workers: Vec<String> =
                reservation.workers.iter().map(|id| worker_name(state, *id)).collect();
            let begin = match reservation.from > now {
                true => format!("begins {}, ", relative_time(reservation.from, now)),
                false => String::new(),
            };
            let (workers, end) = (workers.join(", "), relative_time(reservation.until, now));
            format!("{workers}: reserved for other users ({name}: {begin}ends {end})")
        };
        let limit = self.job.spec.time_limit;
        let window = self.window();
        let leaves = |(id, obstacle): (WorkerId, Obstacle)| {
            let worker = state.workers.get(&id)?;
            let is_eligible = matches!(obstacle, Obstacle::Available | Obstacle::Busy(_));
            let leaves_at = worker.leaves_at.filter(|at| *at > now && is_eligible)?;
            let limit = limit.filter(|_| !window.may_start(id, now))?;
            Some(format!(
                "{} shuts down {}, but the job's time limit is {limit}",
                worker.name,
                relative_time(leaves_at, now)
            ))
        };
        let leaving = self.worker_obstacles().into_iter().filter_map(leaves).take(MAX_LISTED);
        self.reservations().map(describe).chain(leaving).collect()
    }

    fn reserved(&self) -> Vec<String> {
        let state = self.reasons.state;
        let Some(reserved) = &self.reasons.reserved else {
            let mut lines = self.time_conflicts();
            lines.extend(self.obstacles());
            return lines;
        };
        let names: Vec<String> =
            reserved.workers.iter().map(|id| worker_name(state, *id)).collect();
        let until = reserved.at.map_or(String::new(), |at| {
            format!(" and starts {}", latest_time(at, self.reasons.view.now))
        });
        let mut lines = vec![format!(
            "resources on {} are reserved for job {}, which is ahead in the queue{until}",
            names.join(", "),
            reserved.job
        )];
        lines.extend(self.time_conflicts());
        lines.extend(self.obstacles());
        lines
    }

    fn obstacles(&self) -> Vec<String> {
        let (state, view) = (self.reasons.state, self.reasons.view);
        let obstacles = self.worker_obstacles();
        let mut lines = grouped(state, &obstacles);
        let full = obstacles.iter().filter(|(_, obstacle)| matches!(obstacle, Obstacle::Busy(_)));
        lines.extend(unavailable_gpus(
            state,
            view,
            &self.per_worker_class(),
            full.map(|(id, _)| *id),
        ));
        lines
    }

    fn worker_obstacles(&self) -> Vec<(WorkerId, Obstacle)> {
        let (state, view, class) = (self.reasons.state, self.reasons.view, self.per_worker_class());
        state.workers.keys().map(|id| (*id, obstacle(state, view, *id, &class))).collect()
    }

    /// Returns the smallest request that a worker must satisfy to take part in the job.
    fn per_worker_class(&self) -> JobClass {
        let mut class = JobClass::new(&self.job.spec);
        if class.layout == Layout::Anywhere {
            // With `--nodes any`, a worker may contribute a single GPU.
            class.request = scale_request(&class.request, 1);
        }
        class
    }

    /// Lists the attempts that use the resources this job needs, earliest deadline first.
    fn holders(&self) -> Vec<String> {
        let (state, now) = (self.reasons.state, self.reasons.view.now);
        let wants_gpus = self.job.spec.request.gpus.count > 0;
        let workers = self.worker_obstacles().into_iter();
        let mut holders: Vec<(Timestamp, WorkerId, Allocation)> = workers
            .filter(|(_, obstacle)| matches!(obstacle, Obstacle::Busy(_)))
            .flat_map(|(id, _)| allocations(state, id).into_iter().map(move |held| (id, held)))
            .map(|(id, held)| (held.deadline.until(now).unwrap_or(Timestamp(u64::MAX)), id, held))
            .filter(|(.., held)| !wants_gpus || !held.resources.gpus.is_empty())
            .collect();
        holders.sort_by_key(|(end, worker, held)| (*end, held.attempt, *worker));
        let mut lines: Vec<String> =
            holders.iter().take(MAX_LISTED).map(|holder| self.holder(holder)).collect();
        if holders.len() > MAX_LISTED {
            lines.push(format!(
                "and {} more using resources that this job needs",
                holders.len() - MAX_LISTED
            ));
        }
        lines
    }

    fn holder(&self, (end, worker, held): &(Timestamp, WorkerId, Allocation)) -> String {
        let (state, now) = (self.reasons.state, self.reasons.view.now);
        let gpus = match held.resources.gpus.len() {
            0 => String::new(),
            count => format!("{}, ", counted(count, "GPU")),
        };
        let end = match end.0 {
            u64::MAX => String::from("no time limit"),
            _ => format!("ends {}", latest_time(*end, now)),
        };
        let worker = worker_name(state, *worker);
        format!(
            "{} is using {gpus}{} on {worker}; {end}",
            held.attempt,
            counted(held.resources.cpus, "CPU")
        )
    }
}

pub(super) fn not_before(state: &State, task: TaskId) -> Option<Timestamp> {
    match &state.tasks.get(&task)?.status {
        TaskStatus::Queued { not_before, .. } => Some(*not_before),
        TaskStatus::Active(_) | TaskStatus::Ended { .. } => None,
    }
}
