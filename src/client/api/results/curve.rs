//! One curve: its points, and their thinning and smoothing.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer, ser::SerializeMap as _};
use serde_json::Number;

use drigs_core::model::{Collect as _, Sort as _};

/// The names that can give a row's step, in order of preference.
pub const AXES: [&str; 6] = ["global_step", "step", "_step", "iteration", "iter", "epoch"];
/// The [axis](Curve::axis) of values in lines without a step.
pub const LINE_AXIS: &str = "line";
/// The bounds on the points of a thinned curve.
pub const MAX_POINTS: usize = 1000;
const MIN_POINTS: usize = 8;

/// The values of one tag in one directory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Curve {
    /// The tag, after the part of the directory that tells it from the task's other curves.
    pub name: String,
    pub tag: String,
    /// The directory of the event files, or the path of another log.
    pub directory: String,
    /// The name that gives the steps, or [`LINE_AXIS`].
    pub axis: String,
    /// Sorted by step. Points with the same step are in the order in which they were written.
    pub points: Vec<Point>,
    /// The points that a rollback has left behind.
    pub abandoned: Vec<Point>,
    /// Whether points were dropped to bound the size.
    pub thinned: bool,
    /// See [`Curve::smooth`].
    pub smoothed: Option<Vec<f64>>,
    /// In a record: 0 for the attempt's own points, and otherwise the position of the earlier attempt that wrote them.
    pub section: u32,
    /// In a record, an entry without a tag says that the program has declared to resume its directory at this step.
    pub resumed_at: Option<f64>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Point {
    /// Finite.
    pub step: f64,
    pub value: f64,
    /// The number and the sum of the finite values that this point stands for: its own, and those that were dropped before it.
    pub count: u32,
    pub sum: f64,
    /// An index into [`TaskCurves::attempts`](super::TaskCurves::attempts).
    pub origin: u32,
    /// The point's steps on other [`AXES`].
    pub others: Vec<(&'static str, f64)>,
}

impl Point {
    pub fn new(step: f64, value: f64) -> Point {
        let (count, sum) = if value.is_finite() { (1, value) } else { (0, 0.0) };
        Point { step, value, count, sum, ..Point::default() }
    }

    pub fn on(&self, axis: &str) -> Option<f64> {
        self.others.iter().find(|it| it.0 == axis).map(|it| it.1)
    }

    /// What is equal for two readings of one written point.
    pub fn identity(&self) -> (u64, u64) {
        (self.step.to_bits(), self.value.to_bits())
    }
}

impl Curve {
    /// Adds a point after those with the same or a lower step.
    pub fn insert(&mut self, point: Point) {
        self.points.insert(self.points.partition_point(|it| it.step <= point.step), point);
    }

    /// Adds the points of another part of this curve, which were written later.
    pub fn append(&mut self, part: Curve) {
        for (own, new) in [(&mut self.points, part.points), (&mut self.abandoned, part.abandoned)] {
            own.extend(new);
            sort(own);
        }
        self.thinned |= part.thinned;
    }

    pub fn abandon(&mut self, is_abandoned: &dyn Fn(&Point) -> bool) {
        self.abandoned.extend(self.points.extract_if(.., |it| is_abandoned(it)));
        sort(&mut self.abandoned);
    }

    /// Drops points if this has more than `limit`, which must be at least 8. Keeps the first two points and the last. In each of some
    /// equal ranges, it keeps the lowest value, the highest, and the first that is not finite.
    pub fn thin(&mut self, limit: usize) {
        self.thinned |= thin(&mut self.points, limit) | thin(&mut self.abandoned, limit);
    }

    /// Returns the axis, and the others on which all points have a step.
    pub fn axes(&self) -> Vec<&str> {
        let points = || self.points.iter().chain(&self.abandoned);
        let has = |axis: &&str| !self.points.is_empty() && points().all(|it| it.on(axis).is_some());
        [self.axis.as_str()].into_iter().chain(AXES.into_iter().filter(has)).collect()
    }

    /// Changes to `axis`, if that is among the curve's [`axes`](Self::axes).
    pub fn use_axis(&mut self, axis: &str) {
        let Some(old) = AXES.into_iter().find(|it| *it == self.axis) else { return };
        if !self.axes()[1..].contains(&axis) {
            return;
        }
        for points in [&mut self.points, &mut self.abandoned] {
            for point in points.iter_mut() {
                for other in point.others.iter_mut().filter(|it| it.0 == axis) {
                    (*other, point.step) = ((old, point.step), other.1);
                }
            }
            sort(points);
        }
        axis.clone_into(&mut self.axis);
    }

    /// Gives each point the mean of the finite values that were written around it, including those that thinning has dropped. The
    /// window holds `share` of all values. It is cut off at the curve's ends, and widened to the next points that were kept.
    pub fn smooth(&mut self, share: f64) {
        let mut total = 0;
        let ends = Vec::from_iter(self.points.iter().map(|it| {
            total += u64::from(it.count);
            total
        }));
        let half = ((share * total as f64 / 2.0) as u64).max(1);
        let mean = |(point, end): (&Point, &u64)| {
            let before = end - u64::from(point.value.is_finite());
            let first = ends.partition_point(|it| *it <= before.saturating_sub(half));
            let last = ends.partition_point(|it| *it < end + half).min(ends.len() - 1);
            let window = || self.points[first.min(last)..=last].iter();
            window().map(|it| it.sum).sum::<f64>()
                / window().map(|it| f64::from(it.count)).sum::<f64>()
        };
        self.smoothed = Some(self.points.iter().zip(&ends).map(mean).collect());
    }

    /// Whether `key` is the tag, alone or after the last parts of the directory.
    pub fn has_key(&self, key: &str) -> bool {
        let Some(rest) = key.strip_suffix(&self.tag) else { return false };
        let is_end = |it: &str| std::path::Path::new(&self.directory).ends_with(it);
        rest.is_empty() || rest.strip_suffix('/').is_some_and(is_end)
    }
}

/// Returns the test for whether `key` means one of a task's `curves`: those of that name, or else all that [have it](Curve::has_key).
pub fn select<'a>(curves: &[Curve], key: &'a str) -> impl Fn(&Curve) -> bool + use<'a> {
    let is_name = curves.iter().any(|it| it.name == key);
    move |it| if is_name { it.name == key } else { it.has_key(key) }
}

/// Thins `curves` to about `total` points. Curves whose tags differ only in their digits, as those of a model's layers do, have one share.
pub fn thin_all(curves: &mut [Curve], total: usize) {
    let long = curves.iter().filter(|it| it.points.len() + it.abandoned.len() > MIN_POINTS);
    let families = count(long.map(|it| family(&it.tag)));
    for curve in curves {
        let Some(size) = families.get(&family(&curve.tag)) else { continue };
        curve.thin((total / families.len() / size).clamp(MIN_POINTS, MAX_POINTS));
    }
}

/// Returns a key by which to keep some of `names`, lowest first. A loss has few similar names, and the statistics of layers have many.
pub fn prominence<'a>(
    names: impl Iterator<Item = &'a str> + Clone,
) -> impl Fn(&str) -> [usize; 3] + 'static {
    let group = |name: &str| family(name.split(['/', '.']).next().unwrap_or_default());
    let (families, groups) = (count(names.clone().map(family)), count(names.map(group)));
    move |name| {
        let size = |sizes: &BTreeMap<String, usize>, key| sizes.get(&key).copied().unwrap_or(0);
        [
            size(&families, family(name)),
            size(&groups, group(name)),
            name.matches(['.', '/']).count(),
        ]
    }
}

fn family(name: &str) -> String {
    name.replace(|it: char| it.is_ascii_digit(), "")
}

fn count(keys: impl Iterator<Item = String>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    keys.for_each(|key| *counts.entry(key).or_default() += 1);
    counts
}

fn sort(points: &mut [Point]) {
    points.order_by(|a, b| a.step.total_cmp(&b.step));
}

fn thin(points: &mut Vec<Point>, limit: usize) -> bool {
    if points.len() <= limit {
        return false;
    }
    let (last, count) = (points.len() - 1, (limit - 1) / 4);
    let (start, span) = (points[0].step, points[last].step - points[0].step);
    let mut ranges = vec![[None::<usize>; 3]; count];
    // Ranges of steps would leave most of the limit unused.
    let has_few_steps = points.chunk_by(|a, b| a.step == b.step).count() < count;
    for (at, Point { step, value, .. }) in points.iter().enumerate() {
        let position = if has_few_steps { at as f64 / last as f64 } else { (step - start) / span };
        let [lowest, highest, other] =
            &mut ranges[((position * count as f64) as usize).min(count - 1)];
        if !value.is_finite() {
            other.get_or_insert(at);
            continue;
        }
        *lowest = lowest.filter(|it| points[*it].value <= *value).or(Some(at));
        *highest = highest.filter(|it| points[*it].value >= *value).or(Some(at));
    }
    let kept = ranges.into_iter().flatten().flatten().chain([0, 1, last]).into_set();
    let (mut at, mut dropped) = (0, (0, 0.0));
    points.retain_mut(|point| {
        (point.count, point.sum) = (point.count.saturating_add(dropped.0), point.sum + dropped.1);
        let is_kept = kept.contains(&at);
        (at, dropped) = (at + 1, if is_kept { (0, 0.0) } else { (point.count, point.sum) });
        is_kept
    });
    true
}

/// The JSON form has a list for each field of the points.
impl Serialize for Curve {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let lists = |points: &[Point]| {
            let list = |get: fn(&Point) -> f64| Shortest(points.iter().map(get).collect());
            [
                ("steps", list(|it| it.step)),
                ("values", list(|it| it.value)),
                ("origins", list(|it| it.origin.into())),
            ]
        };
        let mut map = serializer.serialize_map(None)?;
        for (key, text) in [
            ("name", &self.name),
            ("tag", &self.tag),
            ("directory", &self.directory),
            ("axis", &self.axis),
        ] {
            map.serialize_entry(key, text)?;
        }
        map.serialize_entry("axes", &self.axes())?;
        lists(&self.points).iter().try_for_each(|(key, list)| map.serialize_entry(key, list))?;
        map.serialize_entry("thinned", &self.thinned)?;
        if !self.abandoned.is_empty() {
            map.serialize_entry("abandoned", &BTreeMap::from(lists(&self.abandoned)))?;
        }
        if let Some(smoothed) = &self.smoothed {
            map.serialize_entry("smoothed", &Shortest(smoothed.clone()))?;
        }
        map.end()
    }
}

/// In JSON, whole numbers have no fraction, as a task writes its steps, and those that are not finite are `null`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Shortest(pub Vec<f64>);

impl Serialize for Shortest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|it| match it.fract() == 0.0 && it.abs() < 9e15 {
            true => Some(Number::from(*it as i64)),
            false => Number::from_f64(*it),
        }))
    }
}
