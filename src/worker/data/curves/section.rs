//! Collects the values of one [section](super) of a log, in bounded memory.

use std::collections::{BTreeMap, BTreeSet};

use crate::data::results_format::Values;
use drigs_client::api::results::{
    AXES, Curve, LINE_AXIS, MAX_EXACT_POINTS, MAX_POINTS, Point, number,
};
use drigs_core::model::{Collect as _, Results};

/// The axis of TensorBoard's scalars.
const EVENT_AXIS: &str = "step";
/// Maximum number of names that are tracked in one section.
pub const MAX_NAMES: usize = 10_000;
pub const MAX_NAME_BYTES: usize = 200;
/// Maximum number of curves and last values in all sections of a task's logs.
const MAX_ITEMS: usize = 40_000;
/// The curves of all sections share about this many points.
const SHARED_POINTS: usize = 400_000;
/// The share of each curve if a task has the most curves.
const MIN_POINTS: usize = 120;
/// Lightning logs this tag with the value -1 if the program gives it no metric for its settings.
const PLACEHOLDER: &str = "hp_metric";

/// A curve's name and axis.
pub type Key = (String, &'static str);

/// Bounds what is kept of a task's logs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Budget<'a> {
    /// The number of curves and last values in all sections.
    pub items: usize,
    /// If set, only the tags with which this ends are kept, and their curves keep all points.
    pub key: Option<&'a str>,
}

#[derive(Clone, Debug, Default)]
pub struct Section {
    pub curves: BTreeMap<Key, Curve>,
    /// The hyperparameters from TensorBoard's `add_hparams`, by name.
    pub settings: BTreeMap<String, String>,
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
    /// The step of the last scalars with the name of an axis, such as `epoch`, and their values.
    logged_steps: (f64, Vec<(&'static str, f64)>),
}

impl Budget<'_> {
    /// Counts one more item beside `others` of its kind, if there is room.
    fn admits(&mut self, others: usize) -> bool {
        let has_room = others < MAX_NAMES && self.items < MAX_ITEMS;
        self.items += usize::from(has_room);
        has_room
    }

    fn points(&self) -> usize {
        match self.key {
            Some(_) => MAX_EXACT_POINTS,
            None => (2 * SHARED_POINTS / self.items.max(1)).clamp(MIN_POINTS, MAX_POINTS),
        }
    }
}

impl Section {
    /// Adds the values of a JSON object or a table's row. `number` counts the log's rows from 1.
    pub fn add_row(&mut self, values: Values, number: u64, budget: &mut Budget) {
        let mut others = steps_of(&values);
        let (axis, step) =
            if others.is_empty() { (LINE_AXIS, number as f64) } else { others.remove(0) };
        if let Some(epoch) = values.get("epoch").and_then(|it| float(it.as_deref()?)) {
            let last = self.position.replace((epoch, step));
            self.has_steps_per_epoch |= last.is_some_and(|it| epoch > it.0 && step < it.1);
        }
        for (name, text) in values {
            if let Some(value) = text.as_deref().and_then(float).filter(|_| name != axis) {
                let point = Point { others: others.clone(), ..Point::new(step, value) };
                self.add_point((name.clone(), axis), point, budget);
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
        if tag == PLACEHOLDER && value == -1.0 {
            return;
        }
        self.note_axis(&tag, step, value);
        let others =
            if self.logged_steps.0 == step { self.logged_steps.1.clone() } else { Vec::new() };
        self.add_point(
            (tag.clone(), EVENT_AXIS),
            Point { others, ..Point::new(step, value) },
            budget,
        );
        let text = match value {
            f64::INFINITY => String::from("Infinity"),
            f64::NEG_INFINITY => String::from("-Infinity"),
            _ => format!("{value:?}"),
        };
        self.set_latest(tag, time, Some(text), budget);
    }

    /// Abandons the points from `step` on, because the program has declared that it resumes there.
    pub fn restart_at(&mut self, time: f64, step: f64) {
        self.curves.values_mut().for_each(|curve| curve.abandon(&|it| it.step >= step));
        self.restart = self.restart.filter(|it| it.1 <= step).or(Some((time, step)));
    }

    /// Returns its share of [`Budget::items`].
    pub fn items(&self) -> usize {
        self.curves.len() + self.latest.len() + self.unclear.len()
    }

    /// Drops the points that `rewritten`, from a later version of the log, has again.
    pub fn drop_repeated(&mut self, rewritten: &Section) {
        for (key, new) in &rewritten.curves {
            let (Some(old), Some(first), Some(last)) =
                (self.curves.get_mut(key), new.points.first(), new.points.last())
            else {
                continue;
            };
            let (again, count) =
                (new.points.iter().map(Point::identity).into_set(), old.points.len());
            old.points.retain(|it| !again.contains(&it.identity()));
            // Thinning has kept different points of the two versions.
            if old.points.len() < count && (old.thinned || new.thinned) {
                old.points.retain(|it| !(first.step..=last.step).contains(&it.step));
            }
        }
    }

    /// Adds what a later version of the log had.
    pub fn extend(&mut self, later: Section) {
        for (key, curve) in later.curves {
            if self.curves.len() < MAX_NAMES || self.curves.contains_key(&key) {
                let own = self.curves.entry(key).or_default();
                own.append(curve);
                own.thin(MAX_POINTS);
            }
        }
        self.latest
            .extend(later.latest.into_iter().take(MAX_NAMES.saturating_sub(self.latest.len())));
        self.settings.extend(later.settings);
        self.ended_at = later.ended_at;
    }

    /// If `tag` ends in the name of an axis, its value is a step of all scalars that have the same `step`.
    fn note_axis(&mut self, tag: &str, step: f64, value: f64) {
        let axis =
            AXES.into_iter().find(|it| tag.rsplit('/').next() == Some(it) && *it != EVENT_AXIS);
        let Some(axis) = axis.filter(|_| value.is_finite()) else { return };
        if self.logged_steps.0 != step {
            self.logged_steps = (step, Vec::new());
        }
        self.logged_steps.1.retain(|it| it.0 != axis);
        self.logged_steps.1.push((axis, value));
        let last = self.curves.values_mut().filter_map(|it| it.points.last_mut());
        last.filter(|it| it.step == step && it.on(axis).is_none())
            .for_each(|it| it.others.push((axis, value)));
    }

    fn add_point(&mut self, key: Key, point: Point, budget: &mut Budget) {
        if budget.key.is_some_and(|it| !it.ends_with(&key.0)) {
            return;
        }
        let is_too_long = key.0.len() > MAX_NAME_BYTES && budget.key.is_none();
        if !self.curves.contains_key(&key) && (is_too_long || !budget.admits(self.curves.len())) {
            self.lacks_curves = true;
            return;
        }
        let curve = self.curves.entry(key).or_default();
        curve.insert(point);
        curve.thin(budget.points());
    }

    fn set_latest(&mut self, name: String, time: f64, text: Option<String>, budget: &mut Budget) {
        if budget.key.is_some() {
            return;
        }
        let fits = name.len() + text.as_ref().map_or(0, String::len) <= Results::MAX_SIZE;
        let has_room = self.latest.contains_key(&name) || fits && budget.admits(self.latest.len());
        self.lacks_values |= text.is_some() && !(fits && has_room);
        if has_room {
            self.latest.insert(name, (time, text.filter(|_| fits)));
        }
    }
}

fn steps_of(values: &Values) -> Vec<(&'static str, f64)> {
    AXES.into_iter()
        .filter_map(|axis| Some((axis, number(values.get(axis)?.as_deref()?)?.as_f64()?)))
        .collect()
}

/// Also reads words such as `NaN` and `-Infinity`, which show that a run has diverged.
pub fn float(text: &str) -> Option<f64> {
    let word = || text.parse::<f64>().ok().filter(|it| !it.is_finite());
    number(text).and_then(|it| it.as_f64()).or_else(word)
}
