//! Finds the job that causes a shortage of memory or disk. No I/O.
//!
//! A job's *growth* is how far its highest use has risen in its *window*, the last quarter of its life. So a job that replaces a
//! checkpoint, repeats a burst or has finished loading does not grow. Of the jobs that have grown more than the use outside DRIGS,
//! the *cause* is the one that has grown most in the shortest of their windows.

use std::collections::{BTreeMap, VecDeque};

use crate::system::clock::BootTime;
use drigs_core::model::{AttemptId, Millis};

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
    /// Whether a disk is low. A cause leaves its files there, so it remains the cause until a running job grows.
    pub is_low_disk: bool,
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
    /// Nothing has grown, or the job holds almost nothing.
    Crowded,
    /// The job is the cause, but this amount that it holds is too little to know that it fits nowhere.
    Cause(u64),
    /// The job holds this amount, which is most of what it ever had room for.
    Own(u64),
}

struct History {
    first_seen: BootTime,
    last_seen: BootTime,
    /// The most that the job could have held at any time.
    room: u64,
    /// The last point before the window.
    before: Point,
    window: VecDeque<Point>,
    /// Each rise of the highest use. Older ones are thinned out.
    peaks: Vec<(BootTime, u64)>,
    /// The use outside DRIGS before the job's first sample, and at its last.
    first_outside: u64,
    outside: u64,
}

/// The samples of a short period.
#[derive(Clone, Copy)]
struct Point {
    at: BootTime,
    /// The job's highest use during the period.
    held: u64,
    /// The job's highest use from its first sample to the end of the period.
    peak: u64,
    /// The use outside DRIGS at the start of the period.
    outside: u64,
}

const POINTS_PER_LIFE: u64 = 64;
/// The time between two [peaks](History::peaks) that are kept is at most their age divided by this.
const PEAKS_PER_AGE: u64 = 8;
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
        self.jobs.retain(|_, it| {
            sample.at.since(it.last_seen) <= KEPT_FOR
                || sample.is_low_disk && it.growth() > sample.negligible
        });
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
            history.peaks.push((last.at + Millis(1), held));
        }
    }

    pub fn last(&self) -> Option<&Sample> {
        self.last.as_ref()
    }

    /// Returns the cause among the jobs of the last sample.
    pub fn cause(&self) -> Option<AttemptId> {
        let is_held = |attempt| self.last().is_some_and(|it| it.held.contains_key(&attempt));
        self.cause_among(|attempt, _| is_held(attempt)).filter(|it| is_held(*it))
    }

    /// Returns the job to stop on a file system with this [minimum](crate::system::space::Space::minimum), if that helps.
    pub fn victim(&self, minimum: u64) -> Option<AttemptId> {
        let (cause, last) = (self.cause()?, self.last()?);
        let needed = match self.blame(cause) {
            Blame::Own(_) => self.room_for_saves(minimum, Some(cause)),
            // Without a smaller job, the disk would still be too full for any other.
            Blame::Cause(size) if size < minimum => 0,
            Blame::Cause(_) if last.held.len() > 1 => minimum / 4,
            Blame::Cause(_) => minimum / 16,
            Blame::Crowded | Blame::Job(..) | Blame::Outside => 0,
        };
        (last.free < needed).then_some(cause)
    }

    /// Returns what must be free for any job but `except` to reach its [size](Self::size) again, as it does with its next save.
    pub fn room_for_saves(&self, minimum: u64, except: Option<AttemptId>) -> u64 {
        let others = self.last().into_iter().flat_map(|it| &it.held);
        let others = others.filter(|(attempt, _)| Some(**attempt) != except);
        let next_save = others.map(|(attempt, held)| self.size(*attempt).saturating_sub(*held));
        next_save.max().unwrap_or(0) / 4 * 5 + minimum / 4
    }

    /// Whether the job grows, and is to blame or runs beside a cause for which `is_same_user` holds. The use outside DRIGS must have
    /// grown by less than the job's size in its whole life.
    pub fn has_filled(&self, attempt: AttemptId, is_same_user: impl Fn(AttemptId) -> bool) -> bool {
        let Some(own) = self.jobs.get(&attempt) else { return false };
        let is_cause = match self.blame(attempt) {
            Blame::Own(_) | Blame::Cause(_) => true,
            Blame::Job(other, _) => is_same_user(other),
            Blame::Outside | Blame::Crowded => false,
        };
        is_cause
            && self.is_growing(own)
            && own.outside.saturating_sub(own.first_outside) < own.size()
    }

    /// Whether the job still grows in proportion to its size, and the use outside DRIGS has grown by less than that size in its life.
    pub fn is_adding(&self, attempt: AttemptId) -> bool {
        self.jobs.get(&attempt).is_some_and(|it| {
            it.growth() > it.size() / 8 && it.outside.saturating_sub(it.first_outside) < it.size()
        })
    }

    pub fn blame(&self, attempt: AttemptId) -> Blame {
        let Some((own, last)) = self.jobs.get(&attempt).zip(self.last()) else {
            return Blame::Crowded;
        };
        let is_beside = |it: &History| own.last_seen.since(it.last_seen) <= SAME_SHORTAGE;
        let cause = self.cause_among(|_, it| is_beside(it));
        if let Some(other) = cause.filter(|it| *it != attempt) {
            return Blame::Job(other, self.size(other));
        }
        if own.outside_growth() > own.growth().max(last.negligible) {
            return Blame::Outside;
        }
        let all: u64 = self.jobs.values().filter(|it| is_beside(it)).map(History::size).sum();
        let (size, fills_room) = (own.size(), own.size() > own.room / 4 * 3);
        match () {
            () if fills_room && size > last.small.max(all / 4) => Blame::Own(size),
            () if (fills_room || cause.is_some()) && size > last.negligible => Blame::Cause(size),
            () => Blame::Crowded,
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

    /// Prefers a job that `counts`. Any other is returned only for a [low disk](Sample::is_low_disk).
    fn cause_among(&self, counts: impl Fn(AttemptId, &History) -> bool) -> Option<AttemptId> {
        let last = self.last()?;
        let growing = self.jobs.iter().filter(|(attempt, it)| {
            (last.is_low_disk || counts(**attempt, it)) && self.is_growing(it)
        });
        let start = growing.clone().map(|(_, it)| it.before.at).max()?;
        let rank = |(attempt, it): &(&AttemptId, &History)| {
            let growth = it.growth_since(start);
            (growth > last.negligible && counts(**attempt, it), growth, it.growth())
        };
        growing.max_by_key(rank).map(|it| *it.0)
    }

    fn is_growing(&self, job: &History) -> bool {
        self.last().is_some_and(|it| job.growth() > job.outside_growth().max(it.negligible))
    }
}

impl History {
    fn new(at: BootTime, previous: &Sample, attempt: AttemptId) -> History {
        let (held, outside) = (previous.held.get(&attempt).copied().unwrap_or(0), previous.outside);
        History {
            first_seen: at,
            last_seen: at,
            room: previous.free,
            before: Point { at: previous.at, held, peak: held, outside },
            window: VecDeque::new(),
            peaks: vec![(previous.at, held)],
            first_outside: outside,
            outside,
        }
    }

    fn add(&mut self, Sample { at, free, outside, .. }: &Sample, held: u64) {
        let (life, peak) = (at.since(self.first_seen).0, held.max(self.latest().peak));
        if peak > self.latest().peak {
            self.add_peak(*at, peak);
        }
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

    fn add_peak(&mut self, at: BootTime, peak: u64) {
        self.peaks.push((at, peak));
        let is_dense =
            |it: &[(BootTime, u64)]| it[2].0.since(it[0].0).0 < at.since(it[2].0).0 / PEAKS_PER_AGE;
        while let Some(index) = self.peaks.windows(3).position(is_dense) {
            self.peaks.remove(index + 1);
        }
    }

    fn growth_since(&self, start: BootTime) -> u64 {
        let earlier = self.peaks.iter().rfind(|(at, _)| *at <= start).unwrap_or(&self.peaks[0]);
        self.latest().peak - earlier.1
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
