//! Follows one resource of one file system: when to survey it, whom to stop, and what to tell the jobs.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{
    job::{Job, account_name},
    ledger::{Blame, Ledger, Sample, Verdict},
    places::{self, Place},
    survey::Surveyor,
};
use crate::data::attempt_dir::DataDir;
use crate::system::clock::BootTime;
use crate::system::space::{Resource, Space};
use drigs_core::model::AttemptId;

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
    pub stopped: Option<AttemptId>,
}

/// How long a job can take to exit after a failed write.
const EXCUSED_FOR: Duration = Duration::from_secs(60);
/// Longer than a stopped job takes to end.
const SETTLING_TIME: Duration = Duration::from_secs(6);
const CHEAP_SURVEY: Duration = Duration::from_millis(100);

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
        }
    }

    pub fn measure(&mut self) {
        self.space = Space::of(&self.place.path).unwrap_or_default();
        self.verdicts.retain(|_, (at, _)| at.elapsed() <= EXCUSED_FOR);
        if !self.is_low() {
            self.unsettled_at = Instant::now();
        }
    }

    /// Surveys the file system if that is due, or if a job `has_failed`. Returns the attempt to stop.
    pub fn survey(&mut self, data: &DataDir, has_failed: bool) -> Option<(AttemptId, Verdict)> {
        let (began, minimum) = (Instant::now(), self.minimum());
        if minimum == 0 || !(self.is_due() || has_failed && self.is_low()) {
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
        let outside = self.resource.of(self.space.used).saturating_sub(held.values().sum());
        let (negligible, small) = (minimum / 16, self.resource.of(self.space.warning()));
        self.ledger.record(Sample { at: BootTime::now(), free, outside, held, negligible, small });
        self.holders = self.surveyor.holders(self.resource.of(self.space.used), negligible);
        self.surveyed = (Instant::now(), began.elapsed().saturating_sub(CHEAP_SURVEY));
        if lost > negligible && self.ledger.cause().is_some() {
            self.unsettled_at = Instant::now();
        }
        for job in jobs.iter().filter(|_| free.min(free_before) < minimum / 2) {
            let attempt = job.launch.attempt;
            if self.is_used_by(job) && !matches!(self.verdict_on(attempt), Some((Blame::Own(_), _)))
            {
                self.verdicts.insert(attempt, (Instant::now(), self.judge(attempt, &jobs)));
            }
        }
        let runs = |id| jobs.iter().any(|it| it.launch.attempt == id && it.ended_at.is_none());
        let victim = self.ledger.victim(minimum)?;
        (runs(victim) && !self.stopped.is_some_and(runs))
            .then(|| (victim, self.judge(victim, &jobs)))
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

    fn is_used_by(&self, Job { launch, .. }: &Job) -> bool {
        let dirs = launch.env.get("HOME").into_iter().chain(&launch.preferred_dir);
        !self.place.is_optional
            || self.ledger.size(launch.attempt) > 0
            || places::devices(dirs.chain([&launch.working_dir])).contains(&self.place.device)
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
            Blame::Outside | Blame::Crowded => {
                let size = show(self.ledger.size(attempt));
                format!("this job held only {size} of it{}; this uses no retry", self.holders)
            }
        };
        let (path, free) = (self.place.path.display(), show(self.free()));
        (blame, format!("the disk of {path} had {free} free, and {reason}"))
    }

    fn free(&self) -> u64 {
        self.resource.of(self.space.free)
    }

    fn minimum(&self) -> u64 {
        self.resource.of(self.space.minimum)
    }
}
