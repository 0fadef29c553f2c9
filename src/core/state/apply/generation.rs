//! Resumes a cluster after a disaster recovery or a restore from backup. Each of these begins a new generation of the cluster.
//!
//! Both can lose the newest Raft log entries, so workers may be running attempts that the cluster has no record of. Three rules
//! keep a task from running twice:
//!
//! - A worker is "unreconciled" until it confirms that it runs only known attempts. Until then, its attempts never time out.
//! - Jobs that already existed are not scheduled while any worker is unreconciled, because that worker may be running them.
//! - New jobs and attempts get numbers that the lost log entries cannot have used.

use crate::level::REMOTE_LEVEL;
use crate::level::SKIPPED_JOB_IDS;
use crate::model::{Epoch, JobId, Link, Worker, WorkerId};
use crate::state::{Event, Outcome, Rejection, State};

/// After a recovery or restore, job ids jump ahead to a multiple of this number, so that the ids of lost jobs are not reused.
const JOBS_SKIPPED: u64 = 1_000_000;
const ATTEMPTS_SKIPPED: u32 = 1000;
/// Amount added to the count of the blob store's garbage collections after a recovery or restore. The count must never repeat a
/// value, and its latest increments may have been lost with the newest Raft log entries.
const GC_EPOCHS_SKIPPED: u64 = 1 << 20;

impl State {
    pub(super) fn begin_generation(&mut self, adopted: Option<String>) -> Outcome {
        self.begin_lineage();
        let now = self.counters.now;
        let workers: Vec<(WorkerId, Worker)> =
            self.workers.iter().map(|(id, worker)| (*id, worker.clone())).collect();
        for (id, worker) in workers {
            let link = match worker.link {
                Link::Connected => Link::Silent { since: now },
                silent @ Link::Silent { .. } => silent,
            };
            self.put_worker(id, Worker { link, estranged: true, ..worker });
        }
        let highest = self.tasks.values().map(|task| task.attempts);
        let highest = highest.chain(self.jobs.values().map(|job| job.highest_attempt)).max();
        let counters = &mut self.counters;
        let highest = highest.unwrap_or(0).max(counters.doubtful_attempts);
        counters.doubtful_attempts = highest.saturating_add(ATTEMPTS_SKIPPED);
        counters.doubtful_jobs = counters.jobs_submitted;
        // Leave at least half a step of ids for jobs in the lost log entries.
        let steps = (counters.jobs_submitted + JOBS_SKIPPED / 2) / JOBS_SKIPPED + 1;
        let next = steps * JOBS_SKIPPED;
        if counters.feature_level >= SKIPPED_JOB_IDS {
            let last = u32::try_from(next).unwrap_or(u32::MAX);
            if let Ok(first) = u32::try_from(counters.jobs_submitted + 1) {
                counters.skipped_jobs.insert_range(first, last);
            }
        }
        if counters.feature_level >= REMOTE_LEVEL {
            counters.gc_epoch += GC_EPOCHS_SKIPPED;
            counters.retention_restarted_at = counters.log_time().before(counters.retention_lag);
        }
        counters.jobs_submitted = next;
        counters.adopted_cluster = adopted.or(counters.adopted_cluster.take());
        self.unblock_if_reconciled();
        Ok(vec![Event::GenerationBegun])
    }

    /// Records that a worker has reconnected after a recovery or restore, and runs only attempts that the cluster knows about.
    pub(super) fn mark_reconciled(&mut self, id: WorkerId, epoch: Epoch) -> Outcome {
        let worker = self.worker_at_epoch(id, epoch)?;
        if !worker.estranged {
            return Ok(Vec::new());
        }
        self.put_worker(id, Worker { estranged: false, ..worker });
        self.unblock_if_reconciled();
        Ok(vec![Event::WorkerSettled(id)])
    }

    /// Lets jobs from before a recovery or restore be scheduled again, once every worker has confirmed which attempts it runs.
    pub(super) fn unblock_if_reconciled(&mut self) {
        if !self.workers.values().any(|worker| worker.estranged) {
            self.counters.doubtful_jobs = 0;
        }
    }

    pub(super) fn check_not_in_doubt(&self, job: JobId) -> Result<(), Rejection> {
        match self.is_in_doubt(job) {
            true => Err(Rejection::InDoubt(job)),
            false => Ok(()),
        }
    }
}
