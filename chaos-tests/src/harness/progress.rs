//! The state that the clients of a run share with its faults.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use drigs_client::api::TaskCountsView;
use drigs_core::model::JobId;

pub struct Progress {
    /// The most recently acknowledged jobs, which all clients read and modify.
    jobs: Mutex<Vec<JobId>>,
    max_jobs: usize,
    pub acknowledged: AtomicU64,
    /// Set while the backlog is so large that clients must pause their submissions.
    backlogged: AtomicBool,
    /// Set when no new faults or submissions may start.
    pub finished: AtomicBool,
    /// Tells the clients and the health monitor to stop.
    pub closing: AtomicBool,
}

impl Progress {
    /// Clients will read and modify the latest `max_jobs` jobs.
    pub fn new(max_jobs: usize) -> Progress {
        Progress {
            jobs: Mutex::default(),
            max_jobs,
            acknowledged: AtomicU64::new(0),
            backlogged: AtomicBool::new(false),
            finished: AtomicBool::new(false),
            closing: AtomicBool::new(false),
        }
    }

    /// Pauses submissions while more than `max` tasks are unfinished.
    pub fn limit_backlog(&self, tasks: &TaskCountsView, max: u64) {
        let waiting = tasks.queued + tasks.scheduled + tasks.running + tasks.recovering;
        self.backlogged.store(waiting > max, Ordering::Relaxed);
    }

    pub fn is_backlogged(&self) -> bool {
        self.backlogged.load(Ordering::Relaxed)
    }

    pub fn is_finished(&self) -> bool {
        self.finished.load(Ordering::Relaxed)
    }

    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    pub fn add_job(&self, job: JobId) {
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        if jobs.len() == self.max_jobs {
            jobs.remove(0);
        }
        jobs.push(job);
    }

    /// Picks a recent job using the given random number.
    pub fn random_job(&self, drawn: usize) -> Option<JobId> {
        let jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        let index = drawn.checked_rem(jobs.len())?;
        Some(jobs[index])
    }
}
