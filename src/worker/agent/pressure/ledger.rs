//! Finds the job that causes a shortage of memory or disk. No I/O.
//!
//! A job's *growth* is how far its highest use has risen in its *window*, the last quarter of its life. So a job that replaces a
//! checkpoint, repeats a burst or has finished loading does not grow. The *cause* is the job that grows most, unless the use outside
//! DRIGS has grown more in the same time.

use std::collections::{BTreeMap, VecDeque};

use crate::system::clock::BootTime;
use drigs_core::model::{AttemptId, Ending, Millis};

/// One measurement of a resource.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    pub at: BootTime,
    pub free: u64,
    /// The use of everything but the attempts.
    pub outside: u64,
    /// What each attempt holds beyond its request.
    pub held: BTreeMap<AttemptId, u64>,
    /// Less growth than this counts as none.
    pub negligible: u64,
    /// A job that holds less than this is never [`Blame::Own`].
    pub small: u64,
}

#[derive(Default)]
pub struct Ledger {
    last: Option<Sample>,
    jobs: BTreeMap<AttemptId, History>,
}

/// Why a job has run short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blame {
    /// This other job is the cause, and holds this amount.
    Job(AttemptId, u64),
    Outside,
    /// Nothing else is the cause, but the job holds too little to know that it cannot fit.
    Crowded,
    /// The job holds this amount, which is most of what it ever had room for.
    Own(u64),
}

/// A [`Blame`], with the explanation for the job's user.
pub type Verdict = (Blame, String);

struct History {
    first_seen: BootTime,
    last_seen: BootTime,
    /// The most that the job could have held at any time.
    room: u64,
    /// The last point before the window.
    before: Point,
    window: VecDeque<Point>,
    outside: u64,
}

/// The samples of a short period.
#[derive(Clone, Copy)]
struct Point {
    at: BootTime,
    /// The job's highest use in the period, and in its life until then.
    held: u64,
    peak: u64,
    outside: u64,
}

const POINTS_PER_LIFE: u64 = 64;
/// How long a job that has ended can still be judged.
const KEPT_FOR: Millis = Millis::from_secs(60);
/// Jobs that end within this time have suffered the same shortage.
const SAME_SHORTAGE: Millis = Millis::from_secs(1);

impl Ledger {
    /// What jobs hold in the first sample is no growth, because the worker may have restarted.
    pub fn record(&mut self, sample: Sample) {
        let last = self.last.as_ref().unwrap_or(&sample);
        for (attempt, held) in &sample.held {
            let new = || History::new(sample.at, last, *attempt);
            let history = self.jobs.entry(*attempt).or_insert_with(new);
            history.add(&sample, *held);
            // A process that has used up the memory may be gone by this sample.
            history.outside = sample.outside.max(last.outside);
        }
        self.jobs.retain(|_, it| sample.at.since(it.last_seen) <= KEPT_FOR);
        self.last = Some(sample);
    }

    /// Records that a job has held at least `held`, which the samples may have missed.
    pub fn raise(&mut self, attempt: AttemptId, held: u64) {
        let Some(last) = &self.last else { return };
        let history =
            self.jobs.entry(attempt).or_insert_with(|| History::new(last.at, last, attempt));
        let latest = history.latest();
        if held > latest.peak {
            history.window.push_back(Point { held, peak: held, ..latest });
        }
    }

    pub fn last(&self) -> Option<&Sample> {
        self.last.as_ref()
    }

    /// Returns the cause among the jobs of the last sample.
    pub fn cause(&self) -> Option<AttemptId> {
        self.cause_among(|attempt, _| self.last().is_some_and(|it| it.held.contains_key(&attempt)))
    }

    /// Returns the job to stop on a file system with this [minimum](crate::system::space::Space::minimum), if that helps.
    pub fn victim(&self, minimum: u64) -> Option<AttemptId> {
        let (cause, last) = (self.cause()?, self.last()?);
        let others = last.held.iter().filter(|(attempt, _)| **attempt != cause);
        let next_save = others.map(|(attempt, held)| self.size(*attempt).saturating_sub(*held));
        let needed = match self.blame(cause) {
            Blame::Own(_) => next_save.max().unwrap_or(0) / 4 * 5 + minimum / 4,
            // Without a smaller job, the disk would still be too full for any other.
            Blame::Crowded if self.size(cause) >= minimum => minimum / 16,
            Blame::Crowded | Blame::Job(..) | Blame::Outside => 0,
        };
        (last.free < needed).then_some(cause)
    }

    pub fn blame(&self, attempt: AttemptId) -> Blame {
        let Some((own, last)) = self.jobs.get(&attempt).zip(self.last()) else {
            return Blame::Crowded;
        };
        let is_beside = |it: &History| own.last_seen.since(it.last_seen) <= SAME_SHORTAGE;
        if let Some(other) = self.cause_among(|_, it| is_beside(it)).filter(|it| *it != attempt) {
            return Blame::Job(other, self.size(other));
        }
        if own.outside_growth() > own.growth().max(last.negligible) {
            return Blame::Outside;
        }
        let all: u64 = self.jobs.values().filter(|it| is_beside(it)).map(History::size).sum();
        match own.size() > last.small.max(all / 4).max(own.room / 4 * 3) {
            true => Blame::Own(own.size()),
            false => Blame::Crowded,
        }
    }

    /// Returns the highest use in the job's window.
    pub fn size(&self, attempt: AttemptId) -> u64 {
        self.jobs.get(&attempt).map_or(0, History::size)
    }

    /// Returns the use outside DRIGS when the job was last seen.
    pub fn outside(&self, attempt: AttemptId) -> u64 {
        self.jobs.get(&attempt).map_or(0, |it| it.outside)
    }

    pub fn knows(&self, attempt: AttemptId) -> bool {
        self.jobs.contains_key(&attempt)
    }

    fn cause_among(&self, counts: impl Fn(AttemptId, &History) -> bool) -> Option<AttemptId> {
        let negligible = self.last()?.negligible;
        let growing = self.jobs.iter().filter(|(attempt, it)| {
            counts(**attempt, it) && it.growth() > it.outside_growth().max(negligible)
        });
        growing.max_by_key(|(_, it)| it.growth()).map(|(attempt, _)| *attempt)
    }
}

impl Blame {
    /// Lets the task run again without a retry, unless the shortage was its own.
    pub fn apply(self, outcome: &mut Ending) {
        outcome.blameless = !matches!(self, Blame::Own(_));
        outcome.lacks_room = self == Blame::Crowded;
    }
}

impl History {
    fn new(at: BootTime, previous: &Sample, attempt: AttemptId) -> History {
        let (held, outside) = (previous.held.get(&attempt).copied().unwrap_or(0), previous.outside);
        let (before, window) = (Point { at, held, peak: held, outside }, VecDeque::new());
        History { first_seen: at, last_seen: at, room: previous.free, before, window, outside }
    }

    fn add(&mut self, Sample { at, free, outside, .. }: &Sample, held: u64) {
        let (life, peak) = (at.since(self.first_seen).0, held.max(self.latest().peak));
        (self.last_seen, self.room) = (*at, self.room.max(free + held));
        match self.window.back_mut().filter(|it| at.since(it.at).0 < life / POINTS_PER_LIFE) {
            Some(point) => (point.held, point.peak) = (point.held.max(held), peak),
            None => self.window.push_back(Point { at: *at, held, peak, outside: *outside }),
        }
        while let Some(old) = self.window.front().filter(|it| at.since(it.at).0 > life / 4) {
            self.before = *old;
            self.window.pop_front();
        }
    }

    fn latest(&self) -> Point {
        *self.window.back().unwrap_or(&self.before)
    }

    fn size(&self) -> u64 {
        self.window.iter().map(|it| it.held).fold(self.before.held, u64::max)
    }

    fn growth(&self) -> u64 {
        self.latest().peak - self.before.peak
    }

    fn outside_growth(&self) -> u64 {
        self.outside.saturating_sub(self.before.outside)
    }
}
