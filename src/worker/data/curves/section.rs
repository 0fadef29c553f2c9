//! Collects the values of one [section](super) of a log, in bounded memory.

use std::collections::{BTreeMap, BTreeSet};

use crate::data::results_format::Values;
use drigs_client::api::results::{Curve, LINE_AXIS, MAX_POINTS, number};
use drigs_core::model::Results;

/// The names that can give a row's step, in order of preference.
pub const AXES: [&str; 6] = ["global_step", "step", "_step", "iteration", "iter", "epoch"];
/// The axis of TensorBoard's scalars.
const EVENT_AXIS: &str = "step";
/// Maximum number of names that are tracked in one section.
pub const MAX_NAMES: usize = 1000;
pub const MAX_NAME_BYTES: usize = 200;
/// Maximum number of curves and last values in all sections of a task's logs.
const MAX_ITEMS: usize = 40_000;
/// The curves of all sections share about this many points.
const SHARED_POINTS: usize = 400_000;
/// The share of each curve if a task has the most curves.
const MIN_POINTS: usize = 120;

/// A curve's name and axis.
pub type Key = (String, &'static str);

/// The number of curves and last values in all sections of a task's logs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Budget(pub(super) usize);

#[derive(Debug, Default)]
pub struct Section {
    /// Each curve, with its position among the section's.
    pub curves: BTreeMap<Key, (usize, Curve)>,
    /// The last text of each name, with the time of its event. `None` stands for `null`.
    pub latest: BTreeMap<String, (f64, Option<String>)>,
    /// The names that had a text with digits, such as `tensor(0.5)`, which may have been meant as a number.
    pub unclear: BTreeSet<String>,
    /// The time of the last event.
    pub ended_at: f64,
    /// The time and the lowest step at which the program has declared that it resumes.
    pub restart: Option<(f64, f64)>,
    pub lacks_curves: bool,
    pub lacks_values: bool,
    /// Whether a row had a higher epoch but a lower step than the one before it.
    pub has_steps_per_epoch: bool,
    /// The epoch and the step of the last row that had both.
    position: Option<(f64, f64)>,
}

impl Budget {
    /// Counts one more item beside `others` of its kind, if there is room.
    fn admits(&mut self, others: usize) -> bool {
        let has_room = others < MAX_NAMES && self.0 < MAX_ITEMS;
        self.0 += usize::from(has_room);
        has_room
    }
}

impl std::iter::Sum for Budget {
    fn sum<I: Iterator<Item = Budget>>(all: I) -> Budget {
        Budget(all.map(|it| it.0).sum())
    }
}

impl Section {
    /// Adds the values of a JSON object or a table's row. `number` counts the log's rows from 1.
    pub fn add_row(&mut self, values: Values, number: u64, budget: &mut Budget) {
        let (axis, step) = step_of(&values).unwrap_or((LINE_AXIS, number as f64));
        if let Some(epoch) = values.get("epoch").and_then(|it| float(it.as_deref()?)) {
            let last = self.position.replace((epoch, step));
            self.has_steps_per_epoch |= last.is_some_and(|it| epoch > it.0 && step < it.1);
        }
        for (name, text) in values {
            if let Some(value) = text.as_deref().and_then(float).filter(|_| name != axis) {
                self.add_point((name.clone(), axis), step, value, budget);
            }
            let is_unclear = |it: &str| it.contains(char::is_numeric) && float(it).is_none();
            if text.as_deref().is_some_and(is_unclear)
                && name.len() <= MAX_NAME_BYTES
                && !self.unclear.contains(&name)
                && budget.admits(self.unclear.len())
            {
                self.unclear.insert(name.clone());
            }
            self.set_latest(name, 0.0, text, budget);
        }
    }

    pub fn add_scalar(
        &mut self,
        tag: String,
        time: f64,
        step: f64,
        value: f64,
        budget: &mut Budget,
    ) {
        self.ended_at = time;
        self.add_point((tag.clone(), EVENT_AXIS), step, value, budget);
        let text = match value {
            f64::INFINITY => String::from("Infinity"),
            f64::NEG_INFINITY => String::from("-Infinity"),
            _ => format!("{value:?}"),
        };
        self.set_latest(tag, time, Some(text), budget);
    }

    /// Drops the points from `step` on, because the program has declared that it resumes there.
    pub fn restart_at(&mut self, time: f64, step: f64) {
        self.curves.values_mut().for_each(|(_, curve)| curve.truncate(step));
        self.restart = self.restart.filter(|it| it.1 <= step).or(Some((time, step)));
    }

    pub fn budget(&self) -> Budget {
        Budget(self.curves.len() + self.latest.len() + self.unclear.len())
    }

    fn add_point(&mut self, key: Key, step: f64, value: f64, budget: &mut Budget) {
        let count = self.curves.len();
        if !self.curves.contains_key(&key)
            && (key.0.len() > MAX_NAME_BYTES || !budget.admits(count))
        {
            self.lacks_curves = true;
            return;
        }
        let (_, curve) = self.curves.entry(key).or_insert_with(|| (count, Curve::default()));
        curve.insert(step, value);
        curve.thin((2 * SHARED_POINTS / budget.0.max(1)).clamp(MIN_POINTS, MAX_POINTS));
    }

    fn set_latest(&mut self, name: String, time: f64, text: Option<String>, budget: &mut Budget) {
        let fits = name.len() + text.as_ref().map_or(0, String::len) <= Results::MAX_SIZE;
        let has_room = self.latest.contains_key(&name) || fits && budget.admits(self.latest.len());
        self.lacks_values |= text.is_some() && !(fits && has_room);
        if has_room {
            self.latest.insert(name, (time, text.filter(|_| fits)));
        }
    }
}

fn step_of(values: &Values) -> Option<(&'static str, f64)> {
    AXES.into_iter().find_map(|axis| Some((axis, number(values.get(axis)?.as_deref()?)?.as_f64()?)))
}

/// Also reads words such as `NaN` and `-Infinity`, which show that a run has diverged.
pub fn float(text: &str) -> Option<f64> {
    let word = || text.parse::<f64>().ok().filter(|it| !it.is_finite());
    number(text).and_then(|it| it.as_f64()).or_else(word)
}
