//! Run statistics, computed while the history is written so that it need not be read again.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::history::{Micros, Op, Outcome, Record, What};

/// Running statistics. Memory is limited to pending calls, active faults and one number per past fault.
#[derive(Default)]
pub struct Tally {
    calls: HashMap<u64, &'static str>,
    ops: BTreeMap<&'static str, Ops>,
    faults: BTreeMap<String, Faults>,
    open: BTreeMap<u64, Open>,
    /// Time of the latest response that needed a quorum.
    answered: Micros,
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
    struck: u64,
    met: u64,
    gaps: Vec<Micros>,
}

/// A fault that stays active until the first successful call after it is healed.
struct Open {
    nemesis: String,
    began: Micros,
    is_met: bool,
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
    pub gap_ms: Spread,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Spread {
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
}

impl Tally {
    pub fn see(&mut self, record: &Record) {
        let at = record.at;
        match &record.what {
            What::Invoke { call, op, .. } => {
                let name = name(op);
                self.ops.entry(name).or_default().called += 1;
                self.calls.insert(*call, name);
            }
            What::Return { call, outcome } => {
                let Some(name) = self.calls.remove(call) else { return };
                let ops = self.ops.entry(name).or_default();
                match outcome {
                    Outcome::Done { .. } => ops.done += 1,
                    Outcome::Refused { .. } => ops.refused += 1,
                    Outcome::Unknown { .. } => ops.unknown += 1,
                }
                if matches!(outcome, Outcome::Done { .. }) && name != STALE {
                    self.answer(at);
                }
            }
            What::Fault { fault, nemesis, .. } => {
                self.faults.entry(nemesis.clone()).or_default().struck += 1;
                let open = Open {
                    nemesis: nemesis.clone(),
                    began: at,
                    is_met: false,
                    is_healed: false,
                    longest: 0,
                };
                self.open.insert(*fault, open);
            }
            What::Met { fault, .. } => {
                let Some(open) = self.open.get_mut(fault) else { return };
                // A fault can have several pieces of evidence.
                if !open.is_met {
                    open.is_met = true;
                    self.faults.entry(open.nemesis.clone()).or_default().met += 1;
                }
            }
            What::Healed { fault } => {
                if let Some(open) = self.open.get_mut(fault) {
                    open.is_healed = true;
                }
            }
            What::Health { .. } | What::AllHealed => {}
        }
    }

    fn answer(&mut self, at: Micros) {
        let since = std::mem::replace(&mut self.answered, at);
        self.longest = self.longest.max(at.saturating_sub(since));
        // An outage would hide the cost of concurrent faults.
        let all_are_away = self.open.values().any(|open| open.nemesis == OUTAGE);
        for open in self.open.values_mut().filter(|it| !all_are_away || it.nemesis == OUTAGE) {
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
            struck: it.struck,
            met: it.met,
            gap_ms: Spread::of(it.gaps.clone()),
        };
        self.faults.iter().map(|(name, faults)| (name.clone(), view(faults))).collect()
    }

    /// Returns the number of faults with an observed effect.
    pub fn met(&self) -> u64 {
        self.faults.values().map(|faults| faults.met).sum()
    }

    /// Returns the total number of calls, and the longest unavailability since the previous report.
    pub fn progress(&mut self, now: Micros) -> (u64, Duration) {
        let called = self.ops.values().map(|ops| ops.called).sum();
        let longest = std::mem::take(&mut self.longest).max(now.saturating_sub(self.answered));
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

impl Spread {
    /// Computes nearest-rank percentiles. They are zero for an empty input.
    fn of(mut values: Vec<Micros>) -> Spread {
        values.sort_unstable();
        let at = |percent: usize| {
            let rank = (values.len() * percent).div_ceil(100).max(1);
            values.get(rank - 1).map_or(0.0, |micros| *micros as f64 / 1000.0)
        };
        Spread { p50: at(50), p99: at(99), max: at(100) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Position};

    fn invoke(call: u64, op: Op) -> What {
        What::Invoke { call, client: 1, node: 1, op }
    }

    fn done(call: u64) -> What {
        let at = Position { index: 1, term: 1, node: 1 };
        What::Return { call, outcome: Outcome::Done { at, answer: Answer::Acted } }
    }

    fn fault(fault: u64, nemesis: &str) -> What {
        What::Fault { fault, nemesis: nemesis.to_owned(), target: String::new() }
    }

    fn tally(records: impl IntoIterator<Item = (Micros, What)>) -> Tally {
        let mut tally = Tally::default();
        records.into_iter().for_each(|(at, what)| tally.see(&Record { at, what }));
        tally
    }

    #[test]
    fn a_gap_is_what_a_fault_and_its_aftermath_made_longer() {
        let cancel = || Op::Cancel { job: 1 };
        let read = Op::Read { job: 1, stale: true };
        let mut tally = tally([
            (0, invoke(1, cancel())),
            (1_000, done(1)),
            (2_000, fault(7, "kill-leader")),
            (2_500, What::Met { fault: 7, evidence: "gone".to_owned() }),
            (2_600, What::Met { fault: 7, evidence: "as well".to_owned() }),
            (3_000, invoke(2, read)),
            // A stale read needs no quorum, so it does not end the gap.
            (4_000, done(2)),
            (5_000, What::Healed { fault: 7 }),
            (5_000, invoke(3, cancel())),
            (9_000, done(3)),
            (9_000, invoke(4, cancel())),
            // This gap starts after the fault has ended.
            (99_000, done(4)),
        ]);
        let faults = &tally.faults()["kill-leader"];
        assert_eq!((faults.struck, faults.met), (1, 1));
        assert_eq!(faults.gap_ms, Spread { p50: 7.0, p99: 7.0, max: 7.0 });
        assert_eq!(tally.met(), 1);
        assert_eq!(tally.progress(99_000), (4, Duration::from_micros(90_000)));
        assert_eq!(tally.progress(104_000).1, Duration::from_millis(5), "an ongoing gap counts");
    }

    #[test]
    fn what_an_outage_costs_is_not_laid_to_the_weather() {
        let cancel = || Op::Cancel { job: 1 };
        let tally = tally([
            (0, invoke(1, cancel())),
            (0, invoke(2, cancel())),
            (1_000, fault(1, "delay")),
            (3_000, done(1)),
            (3_000, fault(2, "outage")),
            (60_000, What::Healed { fault: 1 }),
            (99_000, What::Healed { fault: 2 }),
            (103_000, done(2)),
        ]);
        assert_eq!(tally.faults()["delay"].gap_ms.max, 2.0);
        assert_eq!(tally.faults()["outage"].gap_ms.max, 100.0);
    }

    #[test]
    fn calls_are_counted_by_how_they_ended() {
        let unknown = Outcome::Unknown { message: String::new() };
        let tally = tally([
            (0, invoke(1, Op::Hold { job: 1 })),
            (1, invoke(2, Op::Hold { job: 1 })),
            (2, invoke(3, Op::Hold { job: 1 })),
            (3, done(2)),
            (4, What::Return { call: 3, outcome: unknown }),
        ]);
        let wanted = Ops { called: 3, done: 1, refused: 0, unknown: 1 };
        assert_eq!(tally.ops(), BTreeMap::from([("hold".to_owned(), wanted)]));
    }

    #[test]
    fn ranks_are_the_nearest() {
        let spread = Spread::of((1..=100).map(|it| it * 1000).collect());
        assert_eq!(spread, Spread { p50: 50.0, p99: 99.0, max: 100.0 });
        assert_eq!(Spread::of(Vec::new()), Spread::default());
    }
}
