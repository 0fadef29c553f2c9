//! What is derived from a task's logs: typed numbers, and curves. Every interface uses this one implementation. See
//! `docs/internals/decisions/0073-curves.md`.

pub mod compare;
mod curve;
pub mod groups;
mod join;
mod patterns;
mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::Number;

pub use self::curve::{AXES, Curve, LINE_AXIS, MAX_POINTS, Point, prominence, select, thin_all};
pub use self::join::{Joiner, prefixed_names};
pub use self::patterns::Patterns;
pub use self::record::{Start, TaskCurves};
use drigs_core::model::{Collect as _, JobId};

/// Maximum number of tasks in a [`CurveFilter`].
pub const MAX_TASKS: usize = 32;
/// Maximum number of curves that an attempt stores.
pub const MAX_CURVES: usize = 2000;
/// Maximum number of points of one task with [`CurveFilter::all_points`].
pub const MAX_EXACT_POINTS: usize = 200_000;
/// The start of the results error of each task whose results the caller may not read.
pub const PRIVATE: &str = "the results are private";

pub type Numbers = BTreeMap<String, Number>;

/// Selects the curves of some tasks of one job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CurveFilter {
    pub job: JobId,
    /// The indices of at most [`MAX_TASKS`] tasks.
    pub tasks: Vec<u32>,
    /// If set, the curves that this does not [`select`] are listed without their points.
    pub key: Option<String>,
    /// Whether the workers read the logs again, so that nothing is thinned. It needs a key and a single task.
    pub all_points: bool,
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

/// Returns the shortest text that reads back as `number`.
pub fn text(number: f64) -> String {
    let mut text = format!("{number:?}");
    text.truncate(text.trim_end_matches(".0").len());
    text
}
