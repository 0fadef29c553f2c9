//! What the leader knows about the requests to the services that sleep, from the reports of all gateways.

use std::collections::{BTreeMap, BTreeSet};

use drigs_client::api::services::{JobTraffic, TrafficReport};
use drigs_core::model::{AttemptId, Collect as _, JobId, Millis, Timestamp};

/// The time without a report after which the leader assumes that a gateway has no requests.
pub const GATEWAY_TIMEOUT: Millis = Millis::from_secs(3);

#[derive(Clone, Debug, Default)]
pub struct Traffic {
    /// The start of the leader's term.
    since: Timestamp,
    members: BTreeSet<u64>,
    /// Each gateway's latest report, with the time of its arrival.
    reports: BTreeMap<u64, (Timestamp, BTreeMap<JobId, JobTraffic>)>,
    /// For each job and number of concurrent requests, the last time at which it had that many. Higher numbers have earlier times.
    peaks: BTreeMap<JobId, BTreeMap<u32, Timestamp>>,
}

/// The use of a job or an attempt, over all gateways.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Use {
    pub requests: u32,
    /// `None` if no gateway has seen a request or a ready task.
    pub last: Option<Timestamp>,
}

impl Traffic {
    pub fn new(since: Timestamp) -> Traffic {
        Traffic { since, ..Traffic::default() }
    }

    /// Records a gateway's report. `members` are the controllers that must report.
    pub fn record(&mut self, report: TrafficReport, members: BTreeSet<u64>, now: Timestamp) {
        let jobs = report.jobs.into_iter().map(|it| (it.job, it)).into_map();
        let before = Vec::from_iter(jobs.keys().map(|job| (*job, self.of_job(*job, now).requests)));
        self.reports.insert(report.controller, (now, jobs));
        self.reports.retain(|id, _| members.contains(id));
        self.members = members;
        for (job, before) in before {
            let requests = before.max(self.of_job(job, now).requests);
            let peaks = self.peaks.entry(job).or_default();
            *peaks = peaks.split_off(&requests);
            peaks.insert(requests, now);
        }
        self.peaks.retain(|job, _| self.reports.values().any(|(_, jobs)| jobs.contains_key(job)));
    }

    /// Returns the use of a job, including the requests that wait for it.
    pub fn of_job(&self, job: JobId, now: Timestamp) -> Use {
        self.total(job, now, |it| {
            let sent = it.attempts.iter().map(|attempt| attempt.requests);
            (sent.fold(it.waiting, u32::saturating_add), it.idle_for)
        })
    }

    pub fn of_attempt(&self, id: AttemptId, now: Timestamp) -> Use {
        self.total(id.task.job, now, |it| {
            let attempt = it.attempts.iter().find(|it| it.attempt == id);
            attempt.map_or((0, None), |it| (it.requests, Some(it.idle_for)))
        })
    }

    /// Whether it is certain that a job has had no request after `start`.
    pub fn is_unused_since(&self, job: JobId, start: Timestamp, now: Timestamp) -> bool {
        // A controller that failed may have served requests until this term began.
        let has_heard_all = self.members.iter().all(|id| self.reports.contains_key(id));
        let Use { requests, last } = self.of_job(job, now);
        requests == 0
            && last.is_some_and(|it| it <= start)
            && (has_heard_all || self.since <= start)
    }

    /// Returns the highest number of concurrent requests to a job after `start`, or `None` if this leader has not seen all that time.
    pub fn peak_since(&self, job: JobId, start: Timestamp) -> Option<u32> {
        let mut peaks = self.peaks.get(&job).filter(|_| self.since <= start)?.iter().rev();
        Some(peaks.find(|(_, at)| **at > start).map_or(0, |(requests, _)| *requests))
    }

    /// Whether every gateway obeys this version of a job's sleeping tasks, or has stopped reporting.
    pub fn all_obey(&self, job: JobId, version: u64, now: Timestamp) -> bool {
        let obeys = |id| match self.reports.get(id) {
            Some((at, jobs)) => {
                !is_fresh(*at, now) || jobs.get(&job).is_some_and(|it| it.version == version)
            }
            None => !is_fresh(self.since, now),
        };
        !self.members.is_empty() && self.members.iter().all(obeys)
    }

    /// Adds up the number of requests and the idle time that `select` finds in each gateway's report.
    fn total(
        &self,
        job: JobId,
        now: Timestamp,
        select: impl Fn(&JobTraffic) -> (u32, Option<Millis>),
    ) -> Use {
        let mut total = Use::default();
        for (at, jobs) in self.reports.values() {
            let Some((requests, idle_for)) = jobs.get(&job).map(&select) else { continue };
            let idle_for = if requests > 0 { Some(Millis(0)) } else { idle_for };
            total.last = total.last.max(idle_for.map(|it| Timestamp(at.0.saturating_sub(it.0))));
            if is_fresh(*at, now) {
                total.requests = total.requests.saturating_add(requests);
            }
        }
        total
    }
}

fn is_fresh(at: Timestamp, now: Timestamp) -> bool {
    now.since(at) < GATEWAY_TIMEOUT
}
