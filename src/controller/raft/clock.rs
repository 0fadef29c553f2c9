//! Cluster time: a clock that a single controller with a wrong wall clock cannot move into the future.
//!
//! Cluster time is the latest time that a majority of the Raft voters' wall clocks have reached. With three voters, that is the
//! median. Voters include their time in each vote response, so an elected leader has readings from a majority. Between readings,
//! the time advances with `CLOCK_BOOTTIME`, which ignores wall clock changes and keeps counting during suspend.
//! Only a log entry sets it back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tracing::{info, warn};

use crate::raft::NodeId;
use drigs_core::model::{Collect as _, Millis, Sort as _, Timestamp};
use drigs_core::state::Counters;

/// This controller's estimate of cluster time: the latest time that a majority of the controllers' wall clocks have reached.
/// Clones share one clock.
#[derive(Clone, derive_more::Debug)]
#[debug("Clock {{ now: {:?}, .. }}", self.now())]
pub struct Clock {
    /// Reads this machine's wall clock, which is one of the voters' clocks from which the cluster's time is computed.
    wall: Read<Timestamp>,
    steady: Steady,
    readings: Arc<Mutex<Readings>>,
}

/// A clock for measuring intervals. It starts at the current time of a [`Clock`] and then advances only with elapsed time. A
/// [`Clock`] can jump forward to match other controllers; this one never jumps.
#[derive(Clone, derive_more::Debug)]
#[debug("Steady {{ now: {:?}, .. }}", self.now())]
pub struct Steady {
    boot: Read<Millis>,
    ahead: u64,
}

type Read<T> = Arc<dyn Fn() -> T + Send + Sync>;

#[derive(Default)]
struct Readings {
    /// Milliseconds to add to `CLOCK_BOOTTIME` to get cluster time.
    ahead: u64,
    /// The state's [total](drigs_core::state::TimeShifts::set_back), as far as `ahead` includes it.
    set_back: Millis,
    /// Whether `ahead` has ever included the clocks of a majority.
    is_confirmed: bool,
    own: NodeId,
    voters: BTreeSet<NodeId>,
    /// Each controller's wall clock, stored as an offset in milliseconds from this machine's `CLOCK_BOOTTIME`. Adding the current
    /// `CLOCK_BOOTTIME` to an offset estimates what that controller's clock shows now.
    offsets: BTreeMap<NodeId, u64>,
    /// The `CLOCK_BOOTTIME` at which each of `offsets` was measured.
    measured_at: BTreeMap<NodeId, Timestamp>,
    /// Controllers whose clocks are currently skewed. They are remembered so that each warning is logged only once.
    skewed: BTreeSet<NodeId>,
}

/// Clock skew, in milliseconds, above which a clock counts as wrong.
const MAX_SKEW_MS: u64 = 60_000;
/// Controllers probe each other every few seconds. An older reading is of one that is down, or whose clock may have changed.
const MAX_READING_AGE: Millis = Millis::from_secs(15);

impl Clock {
    pub fn start() -> Self {
        Clock::of(Arc::new(drigs_client::wall_clock), Arc::new(boot_time))
    }

    /// Creates a clock with custom time sources, which replace the system's wall clock and `CLOCK_BOOTTIME`.
    pub fn of(wall: Read<Timestamp>, boot: Read<Millis>) -> Self {
        let steady = Steady { boot, ahead: 0 };
        Clock { wall, steady, readings: Arc::default() }
    }

    pub fn now(&self) -> Timestamp {
        self.steady().now()
    }

    /// Returns the time, if this controller has read the clocks of a majority since it started. Until then, [`Clock::now`] continues
    /// from the last applied log entry, and can be behind by any amount.
    pub(crate) fn confirmed_now(&self) -> Option<Timestamp> {
        let is_confirmed = self.readings.lock().is_confirmed;
        is_confirmed.then(|| self.now())
    }

    /// Returns a clock for measuring intervals. It starts at the current time and never jumps, even if this clock is later set
    /// forward to match other controllers.
    pub fn steady(&self) -> Steady {
        Steady { ahead: self.readings.lock().ahead, ..self.steady.clone() }
    }

    /// Moves this clock forward to the timestamp `seen`, if the clock is behind it. Callers pass a timestamp from the replicated
    /// state, so that new events are never dated before stored ones.
    pub fn catch_up(&self, seen: Timestamp) {
        let mut readings = self.readings.lock();
        readings.ahead = readings.ahead.max(self.steady.offset_to(seen));
    }

    /// Catches up with the state, after going back by as much as the state has.
    pub(crate) fn follow(&self, counters: &Counters) {
        let (mut readings, total) = (self.readings.lock(), counters.time_shifts.set_back);
        if total > readings.set_back {
            readings.ahead = readings.ahead.saturating_sub(total.0 - readings.set_back.0);
            readings.set_back = total;
            readings.offsets.clear();
        }
        self.update(readings);
        self.catch_up(counters.now);
    }

    /// Returns the [log time](drigs_core::state::TimeShifts).
    pub(super) fn log_time(&self) -> Timestamp {
        let readings = self.readings.lock();
        self.boot() + Millis(readings.ahead) + readings.set_back
    }

    /// Returns the time of each voter's clock that differs from cluster time.
    pub(crate) fn skewed(&self) -> BTreeMap<NodeId, Timestamp> {
        let readings = self.readings.lock();
        let skewed =
            readings.of_voters().filter(|(_, it)| it.abs_diff(readings.ahead) > MAX_SKEW_MS);
        skewed.map(|(id, offset)| (id, self.boot() + Millis(offset))).into_map()
    }

    /// Returns the time on which a majority of the voters agree, if all voters that answer are behind cluster time.
    pub(crate) fn earlier_time(&self) -> Option<Timestamp> {
        let readings = self.readings.lock();
        let common = quorum_time(&readings.voters, &readings.offsets)?;
        let agreeing =
            readings.of_voters().filter(|(_, it)| it.abs_diff(common) <= MAX_SKEW_MS).count();
        let are_behind =
            readings.of_voters().all(|(_, it)| readings.ahead.saturating_sub(it) > MAX_SKEW_MS);
        (are_behind && 2 * agreeing > readings.voters.len()).then(|| self.boot() + Millis(common))
    }

    /// Reads `CLOCK_BOOTTIME`.
    pub(super) fn boot(&self) -> Timestamp {
        Timestamp((self.steady.boot)().0)
    }

    /// Returns the local wall clock time, which is reported to peers.
    pub(super) fn wall(&self) -> Timestamp {
        (self.wall)()
    }

    /// Sets the Raft `voters`, whose wall clocks determine the cluster's time. `own` is this controller's ID.
    pub(super) fn set_voters(&self, own: NodeId, voters: BTreeSet<NodeId>) {
        let mut readings = self.readings.lock();
        (readings.own, readings.voters) = (own, voters);
        self.update(readings);
    }

    /// Records the wall clock time that another controller reported. A controller that is too old to report its time is assumed to
    /// agree with the local clock.
    pub(super) fn record_peer(&self, id: NodeId, reading: Option<Timestamp>) {
        let reading = reading.unwrap_or_else(|| self.wall());
        let mut readings = self.readings.lock();
        readings.offsets.insert(id, self.steady.offset_to(reading));
        readings.measured_at.insert(id, self.boot());
        self.update(readings);
    }

    fn update(&self, mut readings: parking_lot::MutexGuard<'_, Readings>) {
        let Readings { own, offsets, measured_at, .. } = &mut *readings;
        measured_at.retain(|_, at| self.boot().since(*at) <= MAX_READING_AGE);
        offsets.retain(|id, _| measured_at.contains_key(id));
        offsets.insert(*own, self.steady.offset_to(self.wall()));
        let Some(quorum_time) = quorum_time(&readings.voters, &readings.offsets) else { return };
        readings.ahead = readings.ahead.max(quorum_time);
        readings.is_confirmed = true;
        readings.log_skew();
    }
}

impl Steady {
    pub fn now(&self) -> Timestamp {
        Timestamp(self.ahead) + (self.boot)()
    }

    /// Converts a timestamp to an offset in milliseconds from this machine's `CLOCK_BOOTTIME`: adding the offset to the current
    /// reading of that clock gives the timestamp.
    fn offset_to(&self, time: Timestamp) -> u64 {
        time.0.saturating_sub((self.boot)().0)
    }
}

impl Readings {
    fn of_voters(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.voters.iter().filter_map(|id| Some((*id, *self.offsets.get(id)?)))
    }

    /// Logs once when a controller's clock becomes skewed, and once when it recovers.
    fn log_skew(&mut self) {
        let ahead = self.ahead;
        let is_skewed =
            |id: &NodeId| self.offsets.get(id).is_some_and(|it| it.abs_diff(ahead) > MAX_SKEW_MS);
        let skewed = self.voters.iter().copied().filter(is_skewed).into_set();
        for controller in skewed.difference(&self.skewed) {
            let offset = self.offsets[controller];
            let by = Millis(offset.abs_diff(ahead));
            let direction = if offset > ahead { "ahead of" } else { "behind" };
            warn!(
                controller,
                "a controller's clock is off: it is {by} {direction} cluster time and is ignored; `drigs status` shows which of them to correct"
            );
        }
        for controller in self.skewed.difference(&skewed).filter(|id| self.offsets.contains_key(id))
        {
            info!(controller, "a controller's clock is in sync again");
        }
        self.skewed = skewed;
    }
}

/// Returns the median of the Raft voters' clocks (the earlier one for an even count), so that a minority of fast clocks cannot move
/// the cluster's time forward. A voter that has not reported its time counts as the slowest. Returns `None` unless a majority has
/// reported.
///
/// The clocks and the result are all given as offsets from this machine's `CLOCK_BOOTTIME`.
fn quorum_time(voters: &BTreeSet<NodeId>, offsets: &BTreeMap<NodeId, u64>) -> Option<u64> {
    let mut times: Vec<u64> = voters.iter().filter_map(|id| offsets.get(id).copied()).collect();
    times.order_by_key(|time| std::cmp::Reverse(*time));
    times.get(voters.len() / 2).copied()
}

fn boot_time() -> Millis {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    Millis(seconds * 1000 + nanos / 1_000_000)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Runs `script` on controller 1 and asserts cluster time after each step, in hours. The script starts with the local clock.
    /// `2 100` is a peer's reading (`-` for none), `seen 40` a timestamp in the state, and `pass 2` elapsed time.
    #[track_caller]
    fn check(voters: u64, script: &str, expected: &str) {
        const HOUR: u64 = 3_600_000;
        let passed = Arc::new(AtomicU64::new(0));
        let (mut words, mut shown) = (script.split_whitespace(), Vec::new());
        let own: u64 = words.next().unwrap().parse().unwrap();
        let (by_wall, by_boot) = (passed.clone(), passed.clone());
        let clock = Clock::of(
            Arc::new(move || Timestamp(own * HOUR + by_wall.load(Ordering::Relaxed))),
            Arc::new(move || Millis(by_boot.load(Ordering::Relaxed))),
        );
        clock.set_voters(1, (1..=voters).collect());
        let mut show = || shown.push((clock.now().0 / HOUR).to_string());
        show();
        while let Some(word) = words.next() {
            let hours = words.next().unwrap();
            let time = hours.parse().ok().map(|hours: u64| hours * HOUR);
            match word {
                "seen" => clock.catch_up(Timestamp(time.unwrap())),
                "pass" => drop(passed.fetch_add(time.unwrap(), Ordering::Relaxed)),
                peer => clock.record_peer(peer.parse().unwrap(), time.map(Timestamp)),
            }
            show();
        }
        assert_eq!(shown.join(" "), expected, "{script}");
    }

    #[test]
    fn minority_cannot_advance_time() {
        // The local clock or a peer's clock is a day ahead.
        check(3, "124 2 100 3 100", "0 100 100");
        check(3, "100 2 124 3 100", "0 100 100");
        // With one controller down and two disagreeing, the earlier time wins.
        check(3, "124 2 100 pass 5", "0 100 105");
        check(5, "100 2 900 3 900 4 100 5 100", "0 0 100 100 100");
    }

    #[test]
    fn time_catches_up_after_long_downtime() {
        check(3, "168 seen 1 2 168", "0 1 168");
        // Controller 2 is a week behind, and controller 3 is correct.
        check(3, "168 seen 1 2 0 pass 1 3 169", "0 1 1 2 169");
        check(1, "168 seen 1", "168 168");
    }

    #[test]
    fn readings_never_set_the_time_back() {
        check(3, "100 seen 110 2 100 3 100 pass 3", "0 110 110 110 113");
        check(3, "100 2 100 2 50 3 50", "0 100 100 100");
    }

    /// Returns the clock of controller 1, of three, after cluster time has reached hour 900 and the voters have shown `hours`.
    fn after_jump(hours: &[u64]) -> Clock {
        let at = |hours| Timestamp(0) + Millis::from_hours(hours);
        let own = at(hours[0]);
        let clock = Clock::of(Arc::new(move || own), Arc::new(Millis::default));
        clock.set_voters(1, (1..=3).collect());
        clock.catch_up(at(900));
        (2..).zip(&hours[1..]).for_each(|(id, hours)| clock.record_peer(id, Some(at(*hours))));
        clock
    }

    #[test]
    fn time_returns_only_to_a_majority_that_no_voter_contradicts() {
        let earlier = |hours: &[u64]| after_jump(hours).earlier_time().map(|it| it.0 / 3_600_000);
        assert_eq!(
            [&[100, 100, 100][..], &[100, 100], &[5, 100, 100]].map(earlier),
            [Some(100); 3]
        );
        assert_eq!(
            [&[100][..], &[100, 5], &[100, 100, 900], &[900, 900, 900]].map(earlier),
            [None; 4]
        );
    }

    /// mlflow/mlflow#25199 and apache/jackrabbit-oak#453: a change of the clock changed the length of a lease.
    #[test]
    fn the_return_moves_neither_leases_nor_log_time_and_drops_old_readings() {
        let clock = after_jump(&[100, 900, 900]);
        let (steady, before) = (clock.steady(), clock.now());
        let mut counters = Counters { now: clock.wall(), ..Counters::default() };
        counters.time_shifts.set_back = Millis::from_hours(800);
        for _ in 0..2 {
            clock.follow(&counters);
            assert_eq!(
                [clock.now(), steady.now(), clock.log_time()],
                [clock.wall(), before, before]
            );
        }
    }

    #[test]
    fn peer_without_a_reading_counts_as_agreeing() {
        check(3, "100 2 -", "0 100");
    }
}
