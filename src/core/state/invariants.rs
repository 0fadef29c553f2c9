use std::collections::{BTreeMap, BTreeSet};

use crate::model::{
    Attempt, BlobKey, Bytes, Collect as _, IndexSet, JobId, MilliCpus, TaskStatus, Worker, WorkerId,
};
use crate::state::{MAX_PREFETCHED, State, blob_index::BlobIndex, indexes::Indexes, indexes::Used};

impl State {
    /// Checks the invariants that hold after every command. Used by tests and simulations.
    ///
    /// # Panics
    /// An invariant is violated, which means that `apply` has a bug.
    pub fn check_invariants(&self) {
        let rebuilt = Indexes::build(&self.workers, &self.jobs, &self.tasks, &self.keys);
        assert_eq!(
            self.indexes, rebuilt,
            "the state's indexes differ from those rebuilt from its workers, jobs and tasks"
        );
        self.check_every_task_has_one_state();
        self.check_allocations();
        self.check_prefetch_queues();
        self.check_gpus_have_one_user();
        self.check_blobs();
        self.check_outbox();
        let has_global_names = self.counters.feature_level < crate::level::PROTECTION_LEVEL;
        for name in self.service_names().filter(|_| has_global_names) {
            let owners = self.service_jobs(name).map(|(_, job)| &job.user).into_set();
            assert_eq!(owners.len(), 1, "service {name} has several owners");
        }
    }

    fn check_outbox(&self) {
        for (name, destination) in self.destinations.iter() {
            assert_eq!(
                self.backlog(name).count() as u64,
                destination.status.backlog,
                "{name} has a wrong backlog"
            );
        }
        let total: u64 = self.destinations.values().map(|it| it.status.backlog).sum();
        assert_eq!(self.outbox.len() as u64, total, "a notification has no destination");
    }

    fn check_blobs(&self) {
        let rebuilt = BlobIndex::build(&self.blobs, &self.retained_jobs, self.all_datasets());
        assert_eq!(
            self.blob_index, rebuilt,
            "the blob index differs from the one rebuilt from the state's blob records"
        );
        for key in self.blobs.keys().filter(|it| it.is_part()) {
            assert!(self.live_attempt(key.attempt_id()).is_some(), "{key:?} outlives its attempt");
        }
        let jobs = self.blobs.keys().map(|key| key.job);
        let finished =
            jobs.filter(|id| self.jobs.get(id).is_none_or(|job| job.is_finished())).into_set();
        assert!(
            self.retained_jobs.keys().eq(&finished),
            "the jobs with a retention period differ from the finished jobs that have stored data"
        );
        for (id, job) in self.jobs.iter().filter(|(_, job)| !job.is_finished()) {
            let stored = self.blobs.get(&BlobKey::files(*id)).map(|blob| blob.tree);
            assert_eq!(
                stored,
                job.spec.remote().files,
                "the stored files of unfinished job {id} differ from those in its spec"
            );
        }
    }

    fn check_every_task_has_one_state(&self) {
        let mut started: BTreeMap<JobId, IndexSet> = BTreeMap::new();
        for id in self.tasks.keys() {
            assert!(self.jobs.contains(&id.job), "{id} has no job");
            started.entry(id.job).or_default().insert(id.index);
        }
        for (id, job) in self.jobs.iter() {
            let mut all = IndexSet::new();
            let mut total = 0;
            let empty = IndexSet::new();
            let sets = [
                &job.queued,
                &job.completed,
                &job.failed,
                &job.cancelled,
                started.get(id).unwrap_or(&empty),
            ];
            for set in sets {
                all.extend(set);
                total += set.len();
            }
            assert_eq!(all, job.spec.indices(), "job {id} has missing or extra tasks");
            assert_eq!(
                total,
                all.len(),
                "a task of job {id} is recorded in two states at the same time"
            );
            assert_eq!(
                job.is_finished(),
                job.ended() == total,
                "job {id} has a wrong `finished_at`"
            );
            assert!(!job.is_finished() || job.waits_for.is_empty(), "job {id} ended while blocked");
            assert!(
                job.is_finished() || self.queues.contains(&job.spec.queue),
                "job {id} has no queue"
            );
            for (condition, blocker) in job.blockers.iter().flat_map(|it| it.iter()) {
                assert!(
                    !job.is_finished(),
                    "job {id} has finished, but is still recorded as waiting for the dependency {condition}"
                );
                let is_live = self.jobs.get(&blocker.job).is_some_and(|it| !it.is_finished());
                assert!(
                    is_live || self.pending().all(|it| it != *id),
                    "job {id} waits forever for {condition}"
                );
            }
        }
    }

    fn check_allocations(&self) {
        let mut held: BTreeMap<_, Used> = BTreeMap::new();
        for (id, task) in self.tasks.iter() {
            let waits_after = |it: &Attempt| task.attempt().is_none() && it.number == task.attempts;
            assert!(
                task.given_up.as_deref().is_none_or(waits_after),
                "{id} keeps a superseded attempt"
            );
            let attempt = match &task.status {
                TaskStatus::Queued { .. } => continue,
                TaskStatus::Ended { .. } => panic!(
                    "task {id} has finished, but was not removed from the in-memory task table"
                ),
                TaskStatus::Active(attempt) => attempt,
            };
            assert_eq!(attempt.number, task.attempts, "{id} runs an old attempt");
            assert!(attempt.parts.iter().any(|part| part.is_live()), "{id} has no live part");
            for part in attempt.parts.iter().filter(|part| part.is_live()) {
                let slice = &part.slice;
                let worker = self.workers.get(&slice.worker);
                let worker = worker.unwrap_or_else(|| panic!("{id} is on a removed worker"));
                assert_eq!(
                    slice.epoch, worker.epoch,
                    "attempt {id} is assigned to an earlier incarnation (epoch) of worker {}",
                    slice.worker
                );
                if !attempt.prefetched && part.is_allocated() {
                    held.entry(slice.worker).or_default().add(slice);
                }
            }
        }
        for (id, used) in &held {
            let worker = self.workers.get(id).expect("looked up above");
            for (gpu, usage) in &used.gpus {
                assert!(usage.exclusive <= 1, "{gpu} has two owners");
                assert!(usage.exclusive == 0 || usage.shares == 0, "{gpu} is exclusive and shared");
            }
            let added = self.allocated_since_registration(*id, worker);
            let fits = used.cpus <= worker.cpus || added.cpus == MilliCpus(0);
            assert!(fits, "the CPUs of {id} are overcommitted");
            let fits = used.memory <= worker.memory || added.memory == Bytes(0);
            assert!(fits, "the memory of worker {id} is overcommitted");
        }
    }

    /// Sums the resources of the attempts that were placed on a worker after its latest registration. The sum must fit the worker's
    /// capacity. Earlier attempts need not fit, because the worker may have had more capacity when they were placed.
    fn allocated_since_registration(&self, id: WorkerId, worker: &Worker) -> Used {
        let mut added = Used::default();
        let attempts = self.attempts_on(id).filter_map(|attempt| self.live_attempt(attempt));
        for attempt in attempts.filter(|it| !it.prefetched && it.placed_at > worker.registered_at) {
            if let Some(part) = attempt.part_on(id).filter(|it| it.is_allocated()) {
                added.add(&part.slice);
            }
        }
        added
    }

    /// Checks the invariants of prefetched attempts, which are queued on a busy worker to start once it has free resources. All
    /// attempts in a worker's queue must belong to one job. The worker must lack the resources for the first, or it would have
    /// started.
    fn check_prefetch_queues(&self) {
        for (id, worker) in self.workers.iter() {
            let mut jobs = BTreeSet::new();
            for waiting in self.prefetched(*id) {
                jobs.insert(waiting.task.job);
            }
            assert!(
                jobs.len() <= 1,
                "tasks of more than one job are queued in advance (prefetched) on worker {id}: {jobs:?}"
            );
            assert!(self.prefetched_on(*id) <= MAX_PREFETCHED, "too many prefetches on {id}");
            let Some(first) = self.prefetched(*id).next() else { continue };
            let part = self.live_attempt(first).and_then(|attempt| attempt.part_on(*id));
            let slice = &part.expect("the attempt is prefetched on this worker").slice;
            let free = self.free(*id).expect("listed by the loop");
            assert!(
                !free.has_room_for(slice, worker),
                "attempt {first} is still queued on worker {id}, although the worker has enough free resources for it"
            );
        }
    }

    /// After a recovery or restore, a GPU's former worker claims it again. No claimant can then connect until only one remains.
    fn check_gpus_have_one_user(&self) {
        let mut claimants: BTreeMap<_, Vec<WorkerId>> = BTreeMap::new();
        for (id, worker) in self.workers.iter().filter(|(id, _)| !self.is_abandoned(**id)) {
            worker.gpus.iter().for_each(|gpu| claimants.entry(&gpu.uuid).or_default().push(*id));
        }
        for (gpu, ids) in claimants.into_iter().filter(|(_, ids)| ids.len() > 1) {
            let is_connected = |id| self.workers.get(id).is_some_and(Worker::is_connected);
            let busy = ids.iter().filter(|id| self.attempts_on(**id).next().is_some());
            assert!(
                !ids.iter().any(is_connected) && busy.count() <= 1,
                "GPU {gpu} is claimed by the workers {ids:?}"
            );
        }
    }
}
