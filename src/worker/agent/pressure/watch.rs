//! Follows one resource of one file system: when to survey it, whom to stop, and what to tell the jobs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use super::{
    causes::Shortage,
    job::{Job, account_name},
    ledger::{Blame, Ledger, Sample},
    places::{self, Place},
    survey::Surveyor,
    verdict::Verdict,
};
use crate::data::attempt_dir::DataDir;
use crate::system::clock::BootTime;
use crate::system::space::{Resource, Space};
use drigs_core::model::{AttemptId, Bytes, JobId, Room, Sort as _, UserName};

pub struct Watch {
    pub place: Place,
    resource: Resource,
    space: Space,
    surveyor: Surveyor,
    ledger: Ledger,
    /// When the last survey ended, and how much longer than [`CHEAP_SURVEY`] it took.
    surveyed: (Instant, Duration),
    holders: String,
    /// When the file system was last not low, or was being filled by a job.
    unsettled_at: Instant,
    /// The verdicts on the jobs that used the file system while it was full.
    verdicts: BTreeMap<AttemptId, (Instant, Verdict)>,
    /// No other job is stopped before this one has ended.
    stopped: Option<AttemptId>,
    /// The attempts that have filled the disk of the data directory, and so can lose output files. A restart forgets them.
    causes: BTreeMap<AttemptId, Cause>,
    /// The jobs whose tasks have filled that disk together.
    filling_arrays: BTreeSet<JobId>,
}

struct Cause {
    /// The use outside DRIGS at that time.
    outside: u64,
    /// Whether the attempt has ended or was stopped. Until then, it is forgiven when the disk recovers.
    is_final: bool,
    /// Whether the disk has been low ever since.
    is_current: bool,
}

/// How long a job can take to exit after a failed write.
const EXCUSED_FOR: Duration = Duration::from_secs(60);
/// Longer than a stopped job takes to end.
const SETTLING_TIME: Duration = Duration::from_secs(6);
const CHEAP_SURVEY: Duration = Duration::from_millis(100);
/// Added to the use outside DRIGS, of which only changes count. With reflinks or compression, the attempts can add up to more than
/// the file system holds.
const OUTSIDE_OFFSET: u64 = 1 << 62;
/// The minimum divided by this is freed beyond a shortage. Once the use outside DRIGS has taken that, the causes lose no more files.
const MARGIN_DIVISOR: u64 = 8;
const MAX_NAMED_JOBS: usize = 3;

impl Watch {
    pub fn new(place: Place, resource: Resource) -> Watch {
        Watch {
            surveyor: Surveyor::new(place.device, resource),
            place,
            resource,
            space: Space::default(),
            ledger: Ledger::default(),
            surveyed: (Instant::now(), Duration::ZERO),
            holders: String::new(),
            unsettled_at: Instant::now(),
            verdicts: BTreeMap::new(),
            stopped: None,
            causes: BTreeMap::new(),
            filling_arrays: BTreeSet::new(),
        }
    }

    pub fn measure(&mut self) {
        self.space = Space::of(&self.place.path).unwrap_or_default();
        self.verdicts.retain(|_, (at, _)| at.elapsed() <= EXCUSED_FOR);
        if !self.is_low() {
            self.unsettled_at = Instant::now();
            self.causes.retain(|_, it| it.is_final);
            self.causes.values_mut().for_each(|it| it.is_current = false);
        }
    }

    /// Surveys the file system if that is due, or if a job `has_ended` on a low disk. Returns the attempt to stop.
    pub fn survey(&mut self, data: &DataDir, has_ended: bool) -> Option<(AttemptId, Verdict)> {
        let (began, minimum) = (Instant::now(), self.minimum());
        if minimum == 0 || !(self.is_due() || has_ended && self.is_low()) {
            self.surveyor.forget_archived(data);
            return None;
        }
        let attempts = places::attempts(data.attempts());
        let jobs = Vec::from_iter(attempts.filter_map(|(_, it)| Job::read(data, it)));
        let free_before = self.free();
        let lost = self.ledger.last().map_or(0, |it| it.free.saturating_sub(free_before));
        let held = self.surveyor.take(data, &jobs, lost, self.is_filling());
        // What a job has written meanwhile counts as outside use now, and as its growth in the next survey.
        self.measure();
        let free = self.free();
        let of_attempts = held.values().sum::<u64>() + self.archived(data, &held);
        let outside =
            (OUTSIDE_OFFSET + self.resource.of(self.space.used)).saturating_sub(of_attempts);
        let (negligible, small) = (minimum / 16, self.resource.of(self.space.warning()));
        let (at, is_low_disk) = (BootTime::now(), self.is_low());
        self.ledger.record(Sample { at, free, outside, held, negligible, small, is_low_disk });
        self.holders = self.surveyor.holders(self.resource.of(self.space.used), negligible);
        self.surveyed = (Instant::now(), began.elapsed().saturating_sub(CHEAP_SURVEY));
        if lost > negligible && self.ledger.cause().is_some() {
            self.unsettled_at = Instant::now();
        }
        if self.place.has_data {
            self.update_causes(data, &jobs);
        }
        for job in jobs.iter().filter(|_| free.min(free_before) < minimum / 2) {
            let attempt = job.launch.attempt;
            if self.is_used_by(job) && !self.verdict_on(attempt).is_some_and(Verdict::is_own) {
                self.verdicts.insert(attempt, (Instant::now(), self.judge(attempt, &jobs)));
            }
        }
        let runs = |id| jobs.iter().any(|it| it.launch.attempt == id && it.ended_at.is_none());
        let victim = self.ledger.victim(minimum)?;
        (runs(victim) && !self.stopped.is_some_and(runs))
            .then(|| (victim, self.judge(victim, &jobs)))
    }

    /// Records that the worker stops `attempt`.
    pub fn stop(&mut self, attempt: AttemptId) {
        self.stopped = Some(attempt);
        if self.place.has_data && self.ledger.has_filled(attempt, |_| false) {
            self.causes.insert(
                attempt,
                Cause { outside: self.outside(), is_final: true, is_current: true },
            );
        }
    }

    /// Returns what the attempts that have filled the disk must free, unless a job is still filling it.
    pub fn shortage(&self) -> Option<Shortage> {
        let (resource, minimum) = (self.resource, self.minimum());
        let needed = minimum.max(self.ledger.room_for_saves(minimum, self.stopped));
        let margin = minimum / MARGIN_DIVISOR;
        // What was written since the last survey may be outside use.
        let is_known = self.ledger.last().is_some_and(|it| it.free <= self.free() + margin / 2);
        let causes =
            Vec::from_iter(self.causes.iter().filter(|it| self.is_liable(it.1)).map(|it| *it.0));
        (self.free() < needed && is_known && self.is_settled() && !causes.is_empty())
            .then_some(Shortage { resource, causes, needed, margin })
    }

    /// Returns the users whose output files take more than a filling disk has free, each with what to do about it. For an array that
    /// has filled the disk, the minimum does not count as free: its next tasks would only lose their files too.
    pub fn full_for(&self, data: &DataDir) -> Vec<(UserName, String)> {
        if !self.place.has_data || !self.is_filling() {
            return Vec::new();
        }
        let describe = |(user, jobs): (UserName, BTreeMap<_, _>)| {
            let mut jobs =
                Vec::from_iter(jobs.into_iter().map(|(id, it)| (id, self.resource.of(it))));
            let has_filled = jobs.iter().any(|it| self.filling_arrays.contains(&it.0));
            let room = self.free().saturating_sub(if has_filled { self.minimum() } else { 0 });
            let total = Some(jobs.iter().map(|it| it.1).sum()).filter(|it| *it > room)?;
            jobs.order_by_key(|it| std::cmp::Reverse(it.1));
            let largest = jobs.iter().take(MAX_NAMED_JOBS);
            let largest =
                largest.map(|(id, size)| format!("job {id} has {}", self.resource.show(*size)));
            let text = format!(
                "the output files of {user} take {}, more than is free for jobs on the disk ({}); fetch them with `drigs cp JOB: DIR`, and delete them with `drigs storage delete JOB`",
                self.resource.show(total),
                Vec::from_iter(largest).join(", ")
            );
            Some((user, text))
        };
        data.archive().held().into_iter().filter_map(describe).collect()
    }

    /// Whether a useful amount has been freed since the last survey.
    pub fn has_recovered(&self) -> bool {
        self.ledger.last().is_some_and(|it| self.free() >= it.free + self.minimum() / 2)
    }

    pub fn verdict_on(&self, attempt: AttemptId) -> Option<&Verdict> {
        self.verdicts.get(&attempt).map(|(_, it)| it)
    }

    pub fn was_full(&self) -> bool {
        !self.verdicts.is_empty()
    }

    pub fn is_low(&self) -> bool {
        self.free() < self.minimum()
    }

    pub fn is_filling(&self) -> bool {
        self.free() < self.resource.of(self.space.warning())
    }

    pub fn is_settled(&self) -> bool {
        !self.is_low() || self.unsettled_at.elapsed() > SETTLING_TIME
    }

    pub fn describe(&self) -> String {
        let [free, minimum] = [self.free(), self.minimum()].map(|it| self.resource.show(it));
        let Watch { place: Place { path, is_optional, .. }, holders, .. } = self;
        let (path, jobs) = (path.display(), if *is_optional { "jobs that use it" } else { "jobs" });
        match self.is_low() {
            true => {
                format!("the disk of {path} has {free} free, and {jobs} need {minimum}{holders}")
            }
            false => format!(
                "the disk of {path} has only {free} free, and below {minimum} no {jobs} will start{holders}"
            ),
        }
    }

    /// The pause after a survey is a multiple of its duration, and shrinks as the matter gets more urgent.
    fn is_due(&self) -> bool {
        let Some(last) = self.ledger.last() else { return true };
        let (free, (at, cost)) = (self.free(), self.surveyed);
        let moved = free.abs_diff(last.free);
        let pause = match () {
            () if moved > 0 && self.is_filling() && free <= last.free / 2 => Duration::ZERO,
            () if moved > (free / 8).max(last.negligible) => 20 * cost,
            () if self.is_low() => Duration::from_secs(2) + 20 * cost,
            () if moved > self.minimum() => 200 * cost,
            () if self.is_filling() => Duration::from_secs(30) + 200 * cost,
            () => return false,
        };
        at.elapsed() >= pause
    }

    /// Returns what the finished attempts take, besides what `held` has of those that were archived during the survey.
    fn archived(&self, data: &DataDir, held: &BTreeMap<AttemptId, u64>) -> u64 {
        if !self.place.has_data {
            return 0;
        }
        let total: u64 = data.archive().sizes().into_values().map(|it| self.resource.of(it)).sum();
        let twice =
            held.iter().map(|(id, it)| self.resource.of(data.archive().size_of(*id)).min(*it));
        total.saturating_sub(twice.sum())
    }

    /// An attempt counts only if its user holds more than is free, and half of the minimum. A smaller one has merely written last.
    fn update_causes(&mut self, data: &DataDir, jobs: &[Job]) {
        self.causes.retain(|id, _| data.find(*id).is_some());
        if !self.is_filling() {
            self.filling_arrays.clear();
        }
        if !self.is_low() {
            return;
        }
        let (kept, least) = (data.archive().held(), self.free().max(self.minimum() / 2));
        for job in jobs {
            let own = jobs.iter().filter(|it| it.user() == job.user()).map(|it| it.launch.attempt);
            let kept = job.user().and_then(|it| kept.get(&UserName::from(it)));
            let kept = kept.into_iter().flatten().map(|(_, it)| self.resource.of(*it));
            let total: u64 = own.clone().map(|it| self.ledger.size(it)).chain(kept).sum();
            let attempt = job.launch.attempt;
            if total > least
                && self.ledger.has_filled(attempt, |other| own.clone().any(|it| it == other))
            {
                self.add_cause(attempt);
            }
        }
        // The tasks of a job may each be too small to be blamed. They count together, unless another job is the cause.
        for job in jobs {
            let (attempt, id) = (job.launch.attempt, job.launch.attempt.task.job);
            let running = jobs.iter().map(|it| it.launch.attempt);
            let kept = kept.values().find_map(|it| it.get(&id)).map(|it| self.resource.of(*it));
            let siblings = running.filter(|it| it.task.job == id && *it != attempt);
            let others: u64 = siblings.map(|it| self.ledger.size(it)).chain(kept).sum();
            if others > self.minimum() / 2
                && self.ledger.is_adding(attempt)
                && !self.causes.iter().any(|(other, it)| it.is_current && other.task.job != id)
            {
                self.add_cause(attempt);
                self.filling_arrays.insert(id);
            }
            if let Some(cause) = self.causes.get_mut(&attempt) {
                cause.is_final |= job.ended_at.is_some();
            }
        }
    }

    fn add_cause(&mut self, attempt: AttemptId) {
        if !self.causes.get(&attempt).is_some_and(|it| self.is_liable(it)) {
            self.causes.insert(
                attempt,
                Cause { outside: self.outside(), is_final: false, is_current: true },
            );
        }
    }

    /// Whether the use outside DRIGS has not taken the margin. One survey can overstate that use, so this is never final.
    fn is_liable(&self, cause: &Cause) -> bool {
        self.outside() <= cause.outside + self.minimum() / MARGIN_DIVISOR
    }

    fn outside(&self) -> u64 {
        self.ledger.last().map_or(0, |it| it.outside)
    }

    fn is_used_by(&self, Job { launch, .. }: &Job) -> bool {
        let dirs = launch.env.get("HOME").into_iter().chain(&launch.preferred_dir);
        !self.place.is_optional
            || self.ledger.size(launch.attempt) > 0
            || places::devices(dirs.chain([launch.host_working_dir()])).contains(&self.place.device)
    }

    fn judge(&self, attempt: AttemptId, jobs: &[Job]) -> Verdict {
        let (blame, show) = (self.ledger.blame(attempt), |amount| self.resource.show(amount));
        let reason = match blame {
            Blame::Own(size) => format!(
                "this job was its largest writer, with {}; write less, or to another disk",
                show(size)
            ),
            Blame::Job(other, size) => {
                let job = jobs.iter().find(|it| it.launch.attempt == other);
                let owner = job.map(|it| format!(" of {}", account_name(it.uid())));
                let (job, owner, size) = (other.task.job, owner.unwrap_or_default(), show(size));
                format!("job {job}{owner} had filled it with {size}; this uses no retry")
            }
            Blame::Cause(size) => {
                format!("this job was its fastest writer, with {}{}", show(size), self.holders)
            }
            Blame::Outside | Blame::Crowded => {
                let size = show(self.ledger.size(attempt));
                format!("this job held only {size} of it{}; this uses no retry", self.holders)
            }
        };
        let (path, free) = (self.place.path.display(), show(self.free()));
        let room = Room { path: path.to_string(), ..Room::default() };
        let text = format!("the disk of {path} had {free} free, and {reason}");
        Verdict::new(blame, text, |amount| match self.resource {
            Resource::Bytes => Room { disk: Bytes(amount), ..room },
            Resource::Inodes => Room { inodes: amount, ..room },
        })
    }

    fn free(&self) -> u64 {
        self.resource.of(self.space.free)
    }

    fn minimum(&self) -> u64 {
        self.resource.of(self.space.minimum)
    }
}
