//! Counts this gateway's requests to the services that sleep, and reports them to the leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tracing::debug;

use drigs_client::api::services::{AttemptTraffic, JobTraffic, TrafficReport};
use drigs_client::api::{Api, ApiError, ErrorKind};
use drigs_core::model::{AttemptId, JobId, Millis};

/// Maximum number of requests that wait for one job on one gateway.
const MAX_WAITING: u32 = 256;
/// Maximum number of requests that wait on one gateway. It leaves connections for the services that are ready.
const MAX_WAITING_TOTAL: u32 = 2048;
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(20);
const MAX_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// One lock covers both the counts and which attempts take requests, so a report never misses a request to a draining attempt.
#[derive(Debug, Default)]
pub struct Load {
    jobs: Mutex<BTreeMap<JobId, JobLoad>>,
    changed: Notify,
    /// Wakes the waiting requests, when a task may have become available.
    pub available: Notify,
}

/// What the replicated state says about a job that sleeps.
#[derive(Debug)]
pub struct JobState {
    pub version: u64,
    pub live: BTreeSet<AttemptId>,
    /// The live attempts whose tasks are awake.
    pub awake: BTreeSet<AttemptId>,
    /// Whether a task's last attempt went to sleep, which only one that was ready does.
    pub has_slept: bool,
}

/// Counts one request as waiting or as in progress, until it is dropped.
#[derive(Debug)]
pub struct Counted {
    load: Arc<Load>,
    /// The job, and the attempt once the request is sent.
    place: Option<(JobId, Option<AttemptId>)>,
}

#[derive(Debug)]
struct JobLoad {
    state: JobState,
    waiting: u32,
    used: Option<Instant>,
    was_ready: bool,
    /// The number of requests and the last use of each attempt that has been ready.
    attempts: BTreeMap<AttemptId, (u32, Instant)>,
}

impl Load {
    /// Replaces the set of jobs that sleep.
    pub fn follow(&self, states: BTreeMap<JobId, JobState>) {
        let mut jobs = self.jobs.lock();
        let mut old = std::mem::take(&mut *jobs);
        for (id, state) in states {
            let before = old.remove(&id);
            if before.as_ref().is_none_or(|it| it.state.version != state.version) {
                self.changed.notify_one();
            }
            let mut job = match before {
                Some(before) => JobLoad { state, ..before },
                None => {
                    // Before its restart, this gateway may have served the job until just now.
                    let used = (!state.live.is_empty()).then(Instant::now);
                    JobLoad { state, waiting: 0, used, was_ready: false, attempts: BTreeMap::new() }
                }
            };
            job.was_ready |= job.state.has_slept || !job.attempts.is_empty();
            job.attempts.retain(|id, _| job.state.live.contains(id));
            jobs.insert(id, job);
        }
    }

    /// Records that an attempt has passed a readiness check. The first time starts its idle time.
    pub fn record_ready(&self, id: AttemptId) {
        if let Some(job) = self.jobs.lock().get_mut(&id.task.job)
            && !job.attempts.contains_key(&id)
        {
            let now = Instant::now();
            job.attempts.insert(id, (0, now));
            job.used = Some(now);
            self.changed.notify_one();
        }
        self.available.notify_waiters();
    }

    /// Whether a task of the job is known to have been ready, as of the last [`follow`](Self::follow).
    pub fn was_ready(&self, id: JobId) -> bool {
        self.jobs.lock().get(&id).is_some_and(|job| job.was_ready)
    }

    pub fn has_waiting(&self) -> bool {
        self.jobs.lock().values().any(|job| job.waiting > 0)
    }

    /// Sends reports to the leader through `api`, while there are jobs that sleep. Never returns.
    pub async fn report(self: Arc<Self>, controller: u64, api: Arc<dyn Api>) {
        loop {
            let jobs = self.traffic();
            if jobs.is_empty() {
                self.changed.notified().await;
                continue;
            }
            if let Err(error) = api.report_traffic(TrafficReport { controller, jobs }).await {
                debug!(%error, "cannot report service traffic to the leader");
            }
            tokio::time::sleep(MIN_REPORT_INTERVAL).await;
            let _ = tokio::time::timeout(MAX_REPORT_INTERVAL, self.changed.notified()).await;
        }
    }

    fn traffic(&self) -> Vec<JobTraffic> {
        let age = |at: Instant| Millis(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX));
        let attempt = |(id, (requests, used)): (&AttemptId, &(u32, Instant))| AttemptTraffic {
            attempt: *id,
            requests: *requests,
            idle_for: age(*used),
        };
        let job = |(id, job): (&JobId, &JobLoad)| JobTraffic {
            job: *id,
            version: job.state.version,
            waiting: job.waiting,
            idle_for: job.used.map(age),
            attempts: job.attempts.iter().map(attempt).collect(),
        };
        self.jobs.lock().iter().map(job).collect()
    }
}

impl Counted {
    /// Returns a request that is not counted yet.
    pub fn new(load: Arc<Load>) -> Counted {
        Counted { load, place: None }
    }

    /// Counts the request as waiting for `job`, which makes the leader wake it.
    ///
    /// # Errors
    /// `Overloaded` if too many requests wait.
    pub fn wait_for(&mut self, id: JobId) -> Result<(), ApiError> {
        if self.place == Some((id, None)) {
            return Ok(());
        }
        let mut jobs = self.load.jobs.lock();
        release(&mut jobs, self.place.take());
        let total: u32 = jobs.values().map(|job| job.waiting).sum();
        let Some(job) = jobs.get_mut(&id) else { return Ok(()) };
        if job.waiting >= MAX_WAITING || total >= MAX_WAITING_TOTAL {
            let message = format!(
                "at most {MAX_WAITING} requests can wait for a service to start, and {MAX_WAITING_TOTAL} for all services; retry later"
            );
            return Err(ApiError::new(ErrorKind::Overloaded, message));
        }
        job.waiting += 1;
        self.place = Some((id, None));
        self.load.changed.notify_one();
        Ok(())
    }

    /// Counts the request as in progress on an attempt. Returns false, and changes nothing, if the attempt's task is asleep.
    pub fn send_to(&mut self, id: AttemptId) -> bool {
        let mut jobs = self.load.jobs.lock();
        let place = match jobs.get_mut(&id.task.job) {
            None => None,
            Some(job) if !job.state.awake.contains(&id) => return false,
            Some(job) => {
                job.attempts.entry(id).or_insert((0, Instant::now())).0 += 1;
                Some((id.task.job, Some(id)))
            }
        };
        if place.or(self.place).is_some() {
            release(&mut jobs, std::mem::replace(&mut self.place, place));
            self.load.changed.notify_one();
        }
        true
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        if self.place.is_some() {
            release(&mut self.load.jobs.lock(), self.place);
            self.load.changed.notify_one();
        }
    }
}

fn release(jobs: &mut BTreeMap<JobId, JobLoad>, place: Option<(JobId, Option<AttemptId>)>) {
    let Some((job, attempt)) = place.and_then(|(id, it)| Some((jobs.get_mut(&id)?, it))) else {
        return;
    };
    let now = Instant::now();
    job.used = Some(now);
    match attempt.map(|id| job.attempts.get_mut(&id)) {
        // The job may have finished and been requeued since.
        None => job.waiting = job.waiting.saturating_sub(1),
        Some(Some((requests, used))) => (*requests, *used) = (requests.saturating_sub(1), now),
        Some(None) => {}
    }
}
