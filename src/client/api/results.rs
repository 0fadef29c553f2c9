//! What is derived from a task's results file or log: typed numbers, and curves. See `docs/internals/decisions/0073-curves.md`.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};
use serde_json::Number;

use drigs_core::model::{Collect as _, JobId};

/// Maximum number of tasks in a [`CurveFilter`]. Their curves fit in one message.
pub const MAX_TASKS: usize = 32;
/// Maximum number of curves of one task.
pub const MAX_CURVES: usize = 100;
/// The start of the results error of each task whose results the caller may not read.
pub const PRIVATE: &str = "the results are private";
/// The [axis](Curve::axis) of values in lines without a step.
pub const LINE_AXIS: &str = "line";
/// Maximum number of points of one curve.
pub const MAX_POINTS: usize = 1000;
const MAX_TOTAL_POINTS: usize = 12_000;

pub type Numbers = BTreeMap<String, Number>;

/// Selects the curves of some tasks of one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CurveFilter {
    pub job: JobId,
    /// The indices of at most [`MAX_TASKS`] tasks.
    pub tasks: Vec<u32>,
    /// If set, curves with other names are listed without their points.
    pub key: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct TaskCurves {
    pub task_id: String,
    /// Sorted by name and axis.
    pub curves: Vec<Curve>,
    /// Why curves or points are missing.
    pub error: Option<String>,
}

/// The values of one name in a results file or a log.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Curve {
    pub name: String,
    /// The name that gives the steps, or [`LINE_AXIS`].
    pub axis: String,
    /// Finite and sorted. Points with the same step are in the order in which they were written.
    #[serde(serialize_with = "shortest")]
    pub steps: Vec<f64>,
    /// One for each step. JSON has `null` for those that are not finite.
    #[serde(serialize_with = "shortest")]
    pub values: Vec<f64>,
    /// Whether points were dropped to bound the size.
    pub thinned: bool,
}

/// Returns those of a task's results that are [numbers](number).
pub fn numbers<'a>(values: impl IntoIterator<Item = (&'a String, &'a String)>) -> Numbers {
    values.into_iter().filter_map(|(name, text)| Some((name.clone(), number(text)?))).into_map()
}

/// Reads a number in JSON's syntax, or one such as the `.25` of `bc`. An integer is exact, and any other number is the nearest
/// float. Returns `None` for other text, such as `007` or `NaN`, and for a number that does not fit in 64 bits.
pub fn number(text: &str) -> Option<Number> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let (whole, rest) = digits.split_at(digits.bytes().take_while(u8::is_ascii_digit).count());
    let has_fraction =
        rest.strip_prefix('.').is_some_and(|it| it.starts_with(|it: char| it.is_ascii_digit()));
    if whole.len() > 1 && whole.starts_with('0') {
        None
    } else if rest.is_empty() {
        Number::from_i128(text.parse().ok()?)
    } else if has_fraction || !whole.is_empty() && rest.starts_with(['e', 'E']) {
        // The float parser of `serde_json` can be off in the last digit.
        Number::from_f64(text.parse().ok()?)
    } else {
        None
    }
}

impl TaskCurves {
    /// Adds the points of an earlier attempt that these curves do not [replace](Curve::continue_from).
    pub fn continue_from(&mut self, earlier: TaskCurves) {
        let mut is_used = self.curves.is_empty();
        for curve in earlier.curves {
            match self.curves.binary_search_by(|it| it.key().cmp(&curve.key())) {
                Ok(at) => is_used |= self.curves[at].continue_from(curve),
                Err(at) if self.curves.len() < MAX_CURVES => {
                    self.curves.insert(at, curve);
                    is_used = true;
                }
                Err(_) => _ = self.error.get_or_insert_with(|| {
                    format!("some curves of earlier attempts are left out: a task has at most {MAX_CURVES}")
                }),
            }
        }
        self.error = self.error.take().or(earlier.error.filter(|_| is_used));
        self.thin();
    }

    /// [Thins](Curve::thin) each curve to its share of the task's points.
    pub fn thin(&mut self) {
        let count = self.curves.iter().filter(|it| it.steps.len() > 1).count();
        let limit = MAX_POINTS.min(MAX_TOTAL_POINTS / count.clamp(1, MAX_CURVES));
        self.curves.iter_mut().for_each(|it| it.thin(limit));
    }
}

impl Curve {
    /// Adds a point after those with the same or a lower step.
    pub fn insert(&mut self, step: f64, value: f64) {
        let at = self.steps.partition_point(|it| *it <= step);
        self.steps.insert(at, step);
        self.values.insert(at, value);
    }

    /// Adds the points that an earlier attempt has before this curve's first step, and returns whether there are any. Each curve has
    /// its own first step, because trainers write some values at step 0 whenever they start.
    pub fn continue_from(&mut self, mut earlier: Curve) -> bool {
        earlier.truncate(self.steps.first().copied().unwrap_or(f64::INFINITY));
        let is_used = !earlier.steps.is_empty();
        self.steps.splice(..0, earlier.steps);
        self.values.splice(..0, earlier.values);
        self.thinned |= earlier.thinned && is_used;
        is_used
    }

    /// Drops points if this has more than `limit`, which must be at least 8. Keeps the first and the last point. In each of some
    /// equal ranges, it keeps the lowest value, the highest, and the first that is not finite.
    pub fn thin(&mut self, limit: usize) {
        if self.steps.len() <= limit {
            return;
        }
        let (last, values) = (self.steps.len() - 1, &self.values);
        let (start, span) = (self.steps[0], self.steps[last] - self.steps[0]);
        let mut ranges = vec![[None::<usize>; 3]; limit / 4];
        // Ranges of steps would leave most of the limit unused.
        let has_few_steps = self.steps.chunk_by(|a, b| a == b).count() < ranges.len();
        for (at, (step, value)) in self.steps.iter().zip(values).enumerate() {
            let position =
                if has_few_steps { at as f64 / last as f64 } else { (step - start) / span };
            let range = (position * (limit / 4) as f64) as usize;
            let [lowest, highest, other] = &mut ranges[range.min(limit / 4 - 1)];
            if !value.is_finite() {
                other.get_or_insert(at);
                continue;
            }
            *lowest = lowest.filter(|it| values[*it] <= *value).or(Some(at));
            *highest = highest.filter(|it| values[*it] >= *value).or(Some(at));
        }
        let kept = ranges.into_iter().flatten().flatten().chain([0, last]).into_set();
        (self.steps, self.values) = kept.iter().map(|at| (self.steps[*at], values[*at])).unzip();
        self.thinned = true;
    }

    fn key(&self) -> (&str, &str) {
        (&self.name, &self.axis)
    }

    /// Drops the points from `step` on.
    pub fn truncate(&mut self, step: f64) {
        let kept = self.steps.partition_point(|it| *it < step);
        self.steps.truncate(kept);
        self.values.truncate(kept);
    }
}

/// Writes whole numbers without a fraction, as a task writes its steps.
fn shortest<S: Serializer>(all: &[f64], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(all.iter().map(|it| match it.fract() == 0.0 && it.abs() < 9e15 {
        true => Some(Number::from(*it as i64)),
        false => Number::from_f64(*it),
    }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn curve(name: &str, points: impl IntoIterator<Item = (u32, f64)>) -> Curve {
        let mut curve = Curve { name: name.into(), axis: "step".into(), ..Curve::default() };
        for (step, value) in points {
            curve.insert(step.into(), value);
            curve.thin(MAX_POINTS);
        }
        curve
    }

    #[test]
    fn only_exact_numbers_are_typed() {
        for (text, json) in [
            ("1e-05", "0.00001"),
            ("-0.10", "-0.1"),
            ("-.25", "-0.25"),
            ("1.0", "1.0"),
            ("0", "0"),
            ("9007199254740993", "9007199254740993"),
            ("18446744073709551615", "18446744073709551615"),
            ("-9223372036854775808", "-9223372036854775808"),
        ] {
            assert_eq!(number(text).map(|it| it.to_string()).as_deref(), Some(json), "{text}");
        }
        let texts = "007|-01.5|+1|1.|1.e3|.|-||e5|1e|1e999|0x10|1_000| 1|1.5 |1.2.3|NaN|inf|true|18446744073709551616";
        for text in texts.split('|') {
            assert_eq!(number(text), None, "{text}");
        }
    }

    /// Other downsamplers lost gaps (sveinn-steinarsson/highcharts-downsample#2), or let one replace the minimum
    /// (home-assistant/frontend#53580).
    #[test]
    fn thinning_keeps_the_ends_the_extremes_and_a_nan() {
        let special = [(31_001, 9e9), (52_002, f64::NAN), (52_003, -9e9)];
        let value = |step| special.iter().find(|it| it.0 == step).map(|it| it.1);
        let all = (0..100_000).map(|step| (step, value(step).unwrap_or(f64::from(step % 7))));
        let Curve { steps, values, thinned, .. } = curve("loss", all);
        assert!(thinned && (250..=MAX_POINTS).contains(&steps.len()));
        assert_eq!((steps[0], steps[steps.len() - 1]), (0.0, 99_999.0));
        assert!(steps.windows(2).all(|it| it[0] < it[1] && it[1] - it[0] < 2000.0));
        for (step, value) in special {
            let at = steps.iter().position(|it| *it == f64::from(step)).unwrap();
            assert_eq!(values[at].to_bits(), value.to_bits());
        }
    }

    #[test]
    fn thinning_keeps_the_shape_of_a_curve_with_one_step() {
        let Curve { values, .. } = curve("loss", (0..1001).map(|it| (0, f64::from(it))));
        assert!(values.len() >= 500 && values.is_sorted());
    }

    #[test]
    fn a_later_attempt_replaces_the_steps_of_each_curve_from_its_first_on() {
        let of = |curves| TaskCurves { curves, ..TaskCurves::default() };
        let flat =
            |name, steps: std::ops::Range<u32>, value| curve(name, steps.map(|it| (it, value)));
        let earlier = of(vec![flat("a", 0..4, 1.0), flat("b", 1..4, 1.0), flat("c", 2..4, 1.0)]);
        let mut later = of(vec![flat("b", 2..4, 2.0)]);
        later.continue_from(earlier.clone());
        assert_eq!(
            later.curves,
            [
                flat("a", 0..4, 1.0),
                curve("b", [(1, 1.0), (2, 2.0), (3, 2.0)]),
                flat("c", 2..4, 1.0)
            ]
        );
        let mut empty = TaskCurves::default();
        empty.continue_from(earlier.clone());
        assert_eq!(empty, earlier);
    }

    proptest! {
        #[test]
        fn a_float_keeps_all_its_bits(value in prop::num::f64::NORMAL) {
            prop_assert_eq!(number(&format!("{value:?}")).and_then(|it| it.as_f64()), Some(value));
        }

        /// A resumed run drew a line backwards (tensorflow/tensorboard#3732), or its new values were dropped (allenai/tango#152,
        /// wandb/wandb#4482, wandb/wandb#6728).
        #[test]
        fn each_step_appears_once_with_its_last_value(runs in prop::collection::vec((0..30u32, 1..30u32), 1..6)) {
            let (mut found, mut expected) = (Curve::default(), Vec::new());
            for (run, (lost, length)) in (0u32..).zip(runs) {
                let start = (expected.len() as u32).saturating_sub(lost);
                expected.truncate(start as usize);
                expected.extend((0..length).map(|_| f64::from(run)));
                let later = curve("loss", (start..start + length).map(|step| (step, f64::from(run))));
                let earlier = std::mem::replace(&mut found, later);
                found.continue_from(earlier);
            }
            prop_assert_eq!(found.steps, Vec::from_iter((0..expected.len() as u32).map(f64::from)));
            prop_assert_eq!(found.values, expected);
        }
    }
}
