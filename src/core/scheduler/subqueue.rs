//! Index of jobs with waiting tasks. Each is in a subqueue of equivalent jobs, or blocked for a reason unrelated to capacity.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{Job, JobId, Millis, QueueName, TaskStatus, Timestamp, UserName, WaitReason},
    scheduler::{
        View,
        avoidance::{depends_on_room, may_avoid, paused_workers},
        class::ClassId,
        group::{Group, Privileges},
        hosts::ClassCache,
        order::{Rank, rank},
        runtime_estimator::RuntimeEstimator,
    },
    state::{JobMap, State},
};

/// Identifies equivalent waiting jobs: those with the same queue, user, requirements and time limit. If the first cannot
/// be placed, neither can the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subqueue {
    pub owner: Owner,
    pub class: ClassId,
    pub limit: Option<Millis>,
}

/// A small id for one (queue, user) pair that waiting jobs belong to. It is the pair's index in a list that `Subqueues` keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner(u32);

/// Identifies a [`Group`]: the subqueues that differ only in their time limit.
pub(super) type GroupId = (Owner, ClassId);

/// The scheduling status of a job with waiting tasks: queued for resources, or blocked by something else, such as a hold or a
/// dependency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitState {
    Queued(Subqueue, Rank),
    /// The job cannot start regardless of free capacity. Holds the reason and, if known, when the reason expires.
    Blocked(WaitReason, Option<Timestamp>),
}

#[derive(Debug, Default)]
pub(super) struct Subqueues {
    /// The jobs that wait for resources. No group is empty.
    groups: BTreeMap<GroupId, Group>,
    jobs: JobMap<WaitState>,
    owners: Vec<(QueueName, UserName)>,
    owner_ids: BTreeMap<(QueueName, UserName), Owner>,
    /// Number of blocked jobs by reason.
    blocked: BTreeMap<WaitReason, usize>,
    /// Jobs that are blocked until a known time, earliest first.
    timers: BTreeSet<(Timestamp, JobId)>,
    /// The waiting jobs that avoid a worker until a known time, each with the earliest such time.
    expiries: BTreeMap<JobId, Timestamp>,
    /// The waiting jobs that [may avoid](may_avoid) workers. Their class depends on the other workers.
    pub refused: BTreeSet<JobId>,
    /// Those among them whose class also depends on the workers' free resources.
    pub refused_widely: BTreeSet<JobId>,
}

impl Subqueue {
    pub fn group(&self) -> GroupId {
        (self.owner, self.class)
    }
}

impl Subqueues {
    pub fn wait_state(&self, job: JobId) -> Option<WaitState> {
        self.jobs.get(job).copied()
    }

    pub fn groups(&self) -> impl Iterator<Item = (GroupId, &Group)> {
        self.groups.iter().map(|(id, group)| (*id, group))
    }

    /// Returns a group that has waiting jobs. Panics for any other id.
    pub fn group(&self, id: GroupId) -> &Group {
        &self.groups[&id]
    }

    /// Whether the jobs that wait for resources belong to more than one user or queue.
    pub fn has_several_owners(&self) -> bool {
        // Groups are sorted by owner first.
        let mut owners = self.groups.keys().map(|(owner, _)| *owner);
        owners.next().zip(owners.next_back()).is_some_and(|(first, last)| first != last)
    }

    pub fn owner(&self, owner: Owner) -> &(QueueName, UserName) {
        &self.owners[owner.0 as usize]
    }

    pub fn intern_owner(&mut self, queue: &QueueName, user: &UserName) -> Owner {
        let key = (queue.clone(), user.clone());
        if let Some(owner) = self.owner_ids.get(&key) {
            return *owner;
        }
        let owner = Owner(self.owners.len() as u32);
        self.owners.push(key.clone());
        self.owner_ids.insert(key, owner);
        owner
    }

    pub fn blocked(&self) -> &BTreeMap<WaitReason, usize> {
        &self.blocked
    }

    /// Returns the earliest time at which a blocked job becomes eligible, or a job tries a worker again.
    pub fn next_change(&self) -> Option<Timestamp> {
        self.expiries.values().chain(self.timers.first().map(|(at, _)| at)).min().copied()
    }

    /// Returns the jobs whose [`Self::next_change`] has come.
    pub fn due(&self, now: Timestamp) -> Vec<JobId> {
        let expired = self.expiries.iter().filter(|(_, at)| **at <= now).map(|(job, _)| *job);
        self.timers.range(..=(now, JobId(u64::MAX))).map(|(_, job)| *job).chain(expired).collect()
    }

    /// Returns the jobs that wait for workers to reconnect after a cluster recovery or restore.
    pub fn unreconciled(&self) -> Vec<JobId> {
        if !self.blocked.contains_key(&WaitReason::Recovering) {
            return Vec::new();
        }
        let unreconciled = |it: &WaitState| *it == WaitState::Blocked(WaitReason::Recovering, None);
        self.jobs.iter().filter(|(_, it)| unreconciled(it)).map(|(id, _)| id).collect()
    }

    /// Updates a job's entry in the index of waiting jobs: marks it as queued or blocked, or removes it if none of its tasks
    /// wait.
    pub fn reload(
        &mut self,
        state: &State,
        classes: &mut ClassCache,
        estimator: Option<&RuntimeEstimator>,
        id: JobId,
        view: &View,
    ) {
        let (job, now) = (state.jobs.get(&id), view.now);
        let wait_state = job.and_then(|job| {
            let retry = retry_times(state, id).min();
            if job.queued_awake().is_empty() && retry.is_none() {
                return None;
            }
            blocked_state(state, id, job, retry, now).or_else(|| {
                let owner = self.intern_owner(&job.spec.queue, &job.user);
                let class = classes.intern(state, id, job, view);
                let subqueue = Subqueue { owner, class, limit: job.spec.time_limit };
                Some(WaitState::Queued(subqueue, rank(state, estimator, id, job)))
            })
        });
        self.refused.remove(&id);
        self.refused_widely.remove(&id);
        self.expiries.remove(&id);
        if let Some(job) = job.filter(|_| wait_state.is_some()) {
            let paused = paused_workers(state, id, job, now);
            self.expiries.extend(paused.iter().map(|(_, end, _)| (id, *end)).min());
            let depends_on_workers = may_avoid(job) || !paused.is_empty();
            self.refused.extend(depends_on_workers.then_some(id));
            self.refused_widely.extend(depends_on_room(job).then_some(id));
        }
        let old = match wait_state {
            Some(wait_state) => self.jobs.insert(id, wait_state),
            None => self.jobs.remove(id),
        };
        if let Some(old) = old.filter(|old| Some(*old) != wait_state) {
            self.remove(id, old);
        }
        let Some((job, new)) = job.zip(wait_state) else { return };
        match new {
            // An update can change a job's privileges without changing its position.
            WaitState::Queued(subqueue, rank) => {
                let group = self.groups.entry(subqueue.group()).or_default();
                group.insert(subqueue.limit, (rank, id), Privileges::new(&job.spec));
            }
            WaitState::Blocked(..) if old == wait_state => {}
            WaitState::Blocked(reason, until) => {
                *self.blocked.entry(reason).or_default() += 1;
                self.timers.extend(until.map(|at| (at, id)));
            }
        }
    }

    fn remove(&mut self, id: JobId, wait_state: WaitState) {
        match wait_state {
            WaitState::Queued(subqueue, rank) => {
                let group = self.groups.entry(subqueue.group()).or_default();
                group.remove(subqueue.limit, (rank, id));
                if group.is_empty() {
                    self.groups.remove(&subqueue.group());
                }
            }
            WaitState::Blocked(reason, until) => {
                let count = self.blocked.entry(reason).or_default();
                *count -= 1;
                if *count == 0 {
                    self.blocked.remove(&reason);
                }
                if let Some(at) = until {
                    self.timers.remove(&(at, id));
                }
            }
        }
    }
}

/// Returns the reason, such as a hold or a dependency, why a job's waiting tasks could not start even with free capacity. Returns
/// `None` if there is none. `retry` is the earliest time at which one of its requeued tasks may run again.
fn blocked_state(
    state: &State,
    id: JobId,
    job: &Job,
    retry: Option<Timestamp>,
    now: Timestamp,
) -> Option<WaitState> {
    let is_at_limit = || max_running(job).is_some_and(|max| state.active_of(id) as usize >= max);
    let has_ready = !job.ready_tasks().is_empty();
    let (reason, until) = match () {
        () if state.is_in_doubt(id) => (WaitReason::Recovering, None),
        () if job.hold.is_some() => (WaitReason::Held, None),
        () if job.is_blocked() || (!has_ready && retry.is_none()) => (WaitReason::Dependency, None),
        () if job.spec.begin > Some(now) => (WaitReason::BeginTime, job.spec.begin),
        () if is_at_limit() => (WaitReason::MaxRunning, None),
        () if !has_ready && retry > Some(now) => (WaitReason::Backoff, retry),
        () => return None,
    };
    Some(WaitState::Blocked(reason, until))
}

/// Returns the time at which each requeued task of the job may be retried.
pub(super) fn retry_times(state: &State, id: JobId) -> impl Iterator<Item = Timestamp> {
    state.requeued_awake(id).filter_map(|task| match &state.tasks.get(&task)?.status {
        TaskStatus::Queued { not_before, .. } => Some(*not_before),
        TaskStatus::Active(_) | TaskStatus::Ended { .. } => None,
    })
}

/// Returns the array's limit on simultaneously running tasks.
pub(super) fn max_running(job: &Job) -> Option<usize> {
    Some(job.spec.array.as_ref()?.max_running? as usize)
}
