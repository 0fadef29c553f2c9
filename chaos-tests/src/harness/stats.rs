//! Run statistics, computed while the history is written so that it need not be read again.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::history::{HistoryEvent, Micros, Op, Outcome, Record};

/// Running statistics. Memory is limited to pending calls, active faults and one number per past fault.
#[derive(Default)]
pub struct Stats {
    calls: HashMap<u64, &'static str>,
    ops: BTreeMap<&'static str, Ops>,
    faults: BTreeMap<String, Faults>,
    open: BTreeMap<u64, ActiveFault>,
    /// Time of the latest response that needed a quorum.
    last_success: Micros,
    longest: Micros,
}

/// Counts of one kind of call, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ops {
    pub called: u64,
    pub done: u64,
    pub refused: u64,
    pub unknown: u64,
}

/// Statistics of one nemesis.
#[derive(Clone, Debug, Default)]
struct Faults {
    injected: u64,
    observed: u64,
    gaps: Vec<Micros>,
}

/// A fault that stays active until the first successful call after it is healed.
struct ActiveFault {
    nemesis: String,
    began: Micros,
    is_observed: bool,
    is_healed: bool,
    longest: Micros,
}

/// Statistics of one nemesis, as written to `run.json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FaultsView {
    pub struck: u64,
    /// Number of faults with an observed effect.
    pub met: u64,
    /// Distribution of each fault's longest unavailability, in milliseconds. Concurrent faults in other lanes contribute to it,
    /// except that time during an `outage` counts only for the outage.
    pub gap_ms: Percentiles,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Percentiles {
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
}

impl Stats {
    pub fn record(&mut self, record: &Record) {
        let at = record.at;
        match &record.what {
            HistoryEvent::Invoke { call, op, .. } => {
                let name = name(op);
                self.ops.entry(name).or_default().called += 1;
                self.calls.insert(*call, name);
            }
            HistoryEvent::Return { call, outcome } => {
                let Some(name) = self.calls.remove(call) else { return };
                let ops = self.ops.entry(name).or_default();
                match outcome {
                    Outcome::Done { .. } => ops.done += 1,
                    Outcome::Refused { .. } => ops.refused += 1,
                    Outcome::Unknown { .. } => ops.unknown += 1,
                }
                if matches!(outcome, Outcome::Done { .. }) && name != STALE {
                    self.record_success(at);
                }
            }
            HistoryEvent::Fault { fault, nemesis, .. } => {
                self.faults.entry(nemesis.clone()).or_default().injected += 1;
                let open = ActiveFault {
                    nemesis: nemesis.clone(),
                    began: at,
                    is_observed: false,
                    is_healed: false,
                    longest: 0,
                };
                self.open.insert(*fault, open);
            }
            HistoryEvent::Met { fault, .. } => {
                let Some(open) = self.open.get_mut(fault) else { return };
                // A fault can have several pieces of evidence.
                if !open.is_observed {
                    open.is_observed = true;
                    self.faults.entry(open.nemesis.clone()).or_default().observed += 1;
                }
            }
            HistoryEvent::Healed { fault } => {
                if let Some(open) = self.open.get_mut(fault) {
                    open.is_healed = true;
                }
            }
            HistoryEvent::Resumed { .. }
            | HistoryEvent::Health { .. }
            | HistoryEvent::Status { .. }
            | HistoryEvent::Trial { .. }
            | HistoryEvent::Data(_)
            | HistoryEvent::AllHealed => {}
        }
    }

    fn record_success(&mut self, at: Micros) {
        let since = std::mem::replace(&mut self.last_success, at);
        self.longest = self.longest.max(at.saturating_sub(since));
        // An outage would hide the cost of concurrent faults.
        let in_outage = self.open.values().any(|open| open.nemesis == OUTAGE);
        for open in self.open.values_mut().filter(|it| !in_outage || it.nemesis == OUTAGE) {
            open.longest = open.longest.max(at.saturating_sub(since.max(open.began)));
        }
        self.open.retain(|_, open| {
            if open.is_healed {
                let faults = self.faults.entry(open.nemesis.clone()).or_default();
                faults.gaps.push(open.longest);
            }
            !open.is_healed
        });
    }

    pub fn ops(&self) -> BTreeMap<String, Ops> {
        self.ops.iter().map(|(name, ops)| ((*name).to_owned(), *ops)).collect()
    }

    pub fn faults(&self) -> BTreeMap<String, FaultsView> {
        let view = |it: &Faults| FaultsView {
            struck: it.injected,
            met: it.observed,
            gap_ms: Percentiles::new(it.gaps.clone()),
        };
        self.faults.iter().map(|(name, faults)| (name.clone(), view(faults))).collect()
    }

    /// Returns the number of faults with an observed effect.
    pub fn observed(&self) -> u64 {
        self.faults.values().map(|faults| faults.observed).sum()
    }

    /// Returns the total number of calls, and the longest unavailability since the previous report.
    pub fn progress(&mut self, now: Micros) -> (u64, Duration) {
        let called = self.ops.values().map(|ops| ops.called).sum();
        let longest = std::mem::take(&mut self.longest).max(now.saturating_sub(self.last_success));
        (called, Duration::from_micros(longest))
    }
}

/// The nemesis that makes the cluster unavailable on purpose.
const OUTAGE: &str = "outage";
const STALE: &str = "read_stale";

fn name(op: &Op) -> &'static str {
    match op {
        Op::Submit { .. } => "submit",
        Op::Cancel { .. } => "cancel",
        Op::Hold { .. } => "hold",
        Op::Release { .. } => "release",
        Op::Read { stale: false, .. } => "read",
        Op::Read { stale: true, .. } => STALE,
    }
}

impl Percentiles {
    /// Computes nearest-rank percentiles. They are zero for an empty input.
    fn new(mut values: Vec<Micros>) -> Percentiles {
        values.sort_unstable();
        let at = |percent: usize| {
            let rank = (values.len() * percent).div_ceil(100).max(1);
            values.get(rank - 1).map_or(0.0, |micros| *micros as f64 / 1000.0)
        };
        Percentiles { p50: at(50), p99: at(99), max: at(100) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Position};

    fn invoke(call: u64, op: Op) -> HistoryEvent {
        HistoryEvent::Invoke { call, client: 1, node: 1, op }
    }

    fn done(call: u64) -> HistoryEvent {
        let at = Position { index: 1, term: 1, node: 1 };
        HistoryEvent::Return { call, outcome: Outcome::Done { at, answer: Answer::Acted } }
    }

    fn fault(fault: u64, nemesis: &str) -> HistoryEvent {
        HistoryEvent::Fault { fault, nemesis: nemesis.to_owned(), target: String::new() }
    }

    fn stats(records: impl IntoIterator<Item = (Micros, HistoryEvent)>) -> Stats {
        let mut stats = Stats::default();
        records.into_iter().for_each(|(at, what)| stats.record(&Record { at, what }));
        stats
    }

    #[test]
    fn gap_lasts_until_the_first_success_after_healing() {
        let cancel = || Op::Cancel { job: 1 };
        let read = Op::Read { job: 1, stale: true };
        let mut stats = stats([
            (0, invoke(1, cancel())),
            (1_000, done(1)),
            (2_000, fault(7, "kill-leader")),
            (2_500, HistoryEvent::Met { fault: 7, evidence: "gone".to_owned() }),
            (2_600, HistoryEvent::Met { fault: 7, evidence: "as well".to_owned() }),
            (3_000, invoke(2, read)),
            // A stale read needs no quorum, so it does not end the gap.
            (4_000, done(2)),
            (5_000, HistoryEvent::Healed { fault: 7 }),
            (5_000, invoke(3, cancel())),
            (9_000, done(3)),
            (9_000, invoke(4, cancel())),
            // This gap starts after the fault has ended.
            (99_000, done(4)),
        ]);
        let faults = &stats.faults()["kill-leader"];
        assert_eq!((faults.struck, faults.met), (1, 1));
        assert_eq!(faults.gap_ms, Percentiles { p50: 7.0, p99: 7.0, max: 7.0 });
        assert_eq!(stats.observed(), 1);
        assert_eq!(stats.progress(99_000), (4, Duration::from_micros(90_000)));
        assert_eq!(stats.progress(104_000).1, Duration::from_millis(5), "an ongoing gap counts");
    }

    #[test]
    fn outage_does_not_count_for_concurrent_faults() {
        let cancel = || Op::Cancel { job: 1 };
        let stats = stats([
            (0, invoke(1, cancel())),
            (0, invoke(2, cancel())),
            (1_000, fault(1, "delay")),
            (3_000, done(1)),
            (3_000, fault(2, "outage")),
            (60_000, HistoryEvent::Healed { fault: 1 }),
            (99_000, HistoryEvent::Healed { fault: 2 }),
            (103_000, done(2)),
        ]);
        assert_eq!(stats.faults()["delay"].gap_ms.max, 2.0);
        assert_eq!(stats.faults()["outage"].gap_ms.max, 100.0);
    }

    #[test]
    fn calls_are_counted_by_how_they_ended() {
        let unknown = Outcome::Unknown { message: String::new() };
        let stats = stats([
            (0, invoke(1, Op::Hold { job: 1 })),
            (1, invoke(2, Op::Hold { job: 1 })),
            (2, invoke(3, Op::Hold { job: 1 })),
            (3, done(2)),
            (4, HistoryEvent::Return { call: 3, outcome: unknown }),
        ]);
        let wanted = Ops { called: 3, done: 1, refused: 0, unknown: 1 };
        assert_eq!(stats.ops(), BTreeMap::from([("hold".to_owned(), wanted)]));
    }

    #[test]
    fn percentiles_use_nearest_rank() {
        let percentiles = Percentiles::new((1..=100).map(|it| it * 1000).collect());
        assert_eq!(percentiles, Percentiles { p50: 50.0, p99: 99.0, max: 100.0 });
        assert_eq!(Percentiles::new(Vec::new()), Percentiles::default());
    }
}
