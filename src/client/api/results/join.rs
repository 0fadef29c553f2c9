//! Joins the records of a task's attempts into its curves. No point is replaced: one that a rollback has left behind is marked.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use super::{Curve, LINE_AXIS, Point, Start, TaskCurves};
use drigs_core::model::{Collect as _, Sort as _};

#[derive(Debug, Default)]
pub struct Joiner {
    /// By tag and axis.
    series: BTreeMap<(String, String), Vec<Series>>,
    /// For each directory, those whose series it has continued.
    continued: BTreeMap<String, BTreeSet<String>>,
    found: TaskCurves,
}

#[derive(Debug, Default)]
struct Series {
    curve: Curve,
    /// The directories in which it was written. A trainer may choose a new one at each start.
    directories: Vec<String>,
}

/// Where a point is in a run: its epoch, if that counts, and its step.
type Position = (f64, f64);

impl Joiner {
    /// Adds the record of an attempt that is later than those so far.
    pub fn add(&mut self, attempt: &str, mut record: TaskCurves) {
        let is_first = self.series.is_empty();
        if !record.curves.is_empty() || record.error.is_some() {
            self.found.error = record.error.take();
        }
        self.found.lacks_curves |= record.lacks_curves;
        // The attempt's own section comes last, and a declared resume comes first in its section. Late steps show best whether
        // their directory continues another.
        record.curves.order_by_key(|it| {
            (
                it.section.wrapping_sub(1),
                !it.tag.is_empty(),
                Reverse(it.points.last().map(|it| it.step as i64)),
            )
        });
        let written = record
            .curves
            .iter()
            .map(|it| (it.section, it.directory.clone(), it.tag.clone()))
            .into_set();
        let restored = record
            .curves
            .iter()
            .filter(|it| it.section > 0)
            .map(|it| (it.directory.clone(), it.tag.clone()))
            .into_set();
        for mut part in record.curves {
            let is_own = part.section == 0;
            if let Some(step) = part.resumed_at {
                let all = self.series.values_mut().flatten().filter(|_| is_own || is_first);
                all.filter(|it| it.directories.contains(&part.directory))
                    .for_each(|it| it.curve.abandon(&|it| it.step >= step));
                continue;
            }
            let (section, tag) = (part.section, part.tag.clone());
            let is_written = |dir: &String| written.contains(&(section, dir.clone(), tag.clone()));
            let all = self.series.entry((part.tag.clone(), part.axis.clone())).or_default();
            let continued = self.continued.entry(part.directory.clone()).or_default();
            let series = find(all, &part, record.start, continued, &is_written);
            continued.extend(series.directories.iter().cloned());
            if !is_own && !is_first && series.drop_known(&mut part) && part.points.is_empty() {
                continue;
            }
            let label = if is_own { attempt } else { "" };
            let origin =
                self.found.attempts.iter().position(|it| it == label).unwrap_or_else(|| {
                    self.found.attempts.push(label.to_owned());
                    self.found.attempts.len() - 1
                });
            part.points
                .iter_mut()
                .chain(&mut part.abandoned)
                .for_each(|it| it.origin = origin as u32);
            let has_new_lines = part.axis == LINE_AXIS && record.start == Start::Resumed && is_own;
            if has_new_lines && !restored.contains(&(part.directory.clone(), tag)) {
                series.number_lines_on(&mut part);
            }
            series.continue_with(part);
        }
    }

    /// Returns the directory under which the values of `tag` in `directory` are listed.
    pub fn directory_of<'a>(&'a self, tag: &str, directory: &'a str) -> &'a str {
        let with_tag =
            self.series.range((tag.to_owned(), String::new())..).take_while(|it| it.0.0 == tag);
        let mut all = with_tag.flat_map(|it| it.1);
        all.find(|it| it.directories.iter().any(|it| it == directory))
            .map_or(directory, |it| &it.curve.directory)
    }

    /// A single value without a step is a setting or a final result, and forms no curve.
    pub fn finish(self) -> TaskCurves {
        let mut curves = Vec::from_iter(self.series.into_values().flatten().map(|it| it.curve));
        curves.retain(|it| it.axis != LINE_AXIS || it.points.len() + it.abandoned.len() > 1);
        let mut names =
            prefixed_names(curves.iter().map(|it| (it.tag.as_str(), it.directory.as_str())));
        for curve in &mut curves {
            let name = names.get_mut(&(curve.tag.clone(), curve.directory.clone()));
            curve.name.clone_from(name.expect("each curve has a name"));
        }
        curves.order_by(|a, b| (&a.name, &a.axis).cmp(&(&b.name, &b.axis)));
        TaskCurves { curves, ..self.found }
    }
}

/// Names each pair of a tag and a directory. Where several directories have one tag, as the `train` and `validation` of Keras do, each
/// gets the part of its path that differs as a prefix.
pub fn prefixed_names<'a>(
    pairs: impl Iterator<Item = (&'a str, &'a str)>,
) -> BTreeMap<(String, String), String> {
    let mut users = BTreeMap::<&str, BTreeSet<&Path>>::new();
    pairs.for_each(|(tag, directory)| {
        _ = users.entry(tag).or_default().insert(Path::new(directory))
    });
    let mut names = BTreeMap::new();
    for (tag, all) in users {
        let ends = all.first().zip(all.last());
        let common = ends.map_or(0, |(a, b)| a.iter().zip(*b).take_while(|(a, b)| a == b).count());
        for directory in all {
            let prefix = PathBuf::from_iter(directory.iter().skip(common)).display().to_string();
            let name = if prefix.is_empty() { tag.to_owned() } else { format!("{prefix}/{tag}") };
            names.insert((tag.to_owned(), directory.display().to_string()), name);
        }
    }
    names
}

/// Returns the series among those of its tag to which `part` belongs, and adds it if there is none.
///
/// A new directory continues a series that the attempt no longer writes, if its steps go on from there, if it has `continued` that directory
/// with another tag, or if the attempt began afresh. A fold does none of these. Among several such series, the one whose path ends most alike counts.
fn find<'a>(
    all: &'a mut Vec<Series>,
    part: &Curve,
    start: Start,
    continued: &BTreeSet<String>,
    is_written: &dyn Fn(&String) -> bool,
) -> &'a mut Series {
    let continues = |it: &Series| {
        let first = it.curve.points.first().map(|it| it.step);
        let goes_on =
            resume_position(&it.curve, part).zip(first).is_some_and(|(at, first)| at.1 > first);
        let goes_on = goes_on || it.directories.iter().any(|it| continued.contains(it));
        !it.directories.iter().any(is_written)
            && (goes_on || start == Start::Afresh || it.curve.section == u32::MAX)
    };
    let likeness = |it: &Series| {
        let [a, b] = [&it.curve.directory, &part.directory].map(|it| Path::new(it).iter().rev());
        a.zip(b).take_while(|(a, b)| a == b).count()
    };
    let at = all.iter().position(|it| it.directories.contains(&part.directory)).or_else(|| {
        let candidates = Vec::from_iter((0..all.len()).filter(|it| continues(&all[*it])));
        let most = candidates.iter().map(|it| likeness(&all[*it])).max()?;
        let [only] =
            Vec::from_iter(candidates.into_iter().filter(|it| likeness(&all[*it]) == most))[..]
        else {
            return None;
        };
        all[only].directories.push(part.directory.clone());
        Some(only)
    });
    let at = at.unwrap_or_else(|| {
        let (tag, axis, directory) = (part.tag.clone(), part.axis.clone(), part.directory.clone());
        // A series from a record without directories goes on in any.
        let section = if start == Start::Unrecorded { u32::MAX } else { 0 };
        let curve = Curve { tag, axis, directory, section, ..Curve::default() };
        all.push(Series { directories: vec![curve.directory.clone()], curve });
        all.len() - 1
    });
    &mut all[at]
}

impl Series {
    /// If the record of an earlier attempt has the start of `part`, leaves only what follows that record, and returns `true`.
    fn drop_known(&self, part: &mut Curve) -> bool {
        let known = || self.curve.points.iter().chain(&self.curve.abandoned);
        let first =
            part.points.first().and_then(|new| known().find(|it| it.identity() == new.identity()));
        let Some(first) = first else { return false };
        let end = known()
            .filter(|it| it.origin >= first.origin)
            .map(|it| it.step)
            .fold(f64::MIN, f64::max);
        part.points.retain(|it| it.step > end);
        part.abandoned.clear();
        true
    }

    /// Makes the lines of a log that a resumed attempt has begun again follow the earlier ones.
    fn number_lines_on(&self, part: &mut Curve) {
        let end = self.curve.points.last().map_or(0.0, |it| it.step);
        part.points.iter_mut().for_each(|it| it.step += end);
    }

    fn continue_with(&mut self, part: Curve) {
        if let Some(resumed) = resume_position(&self.curve, &part) {
            let has_epochs = has_epochs(&self.curve, &part);
            self.curve.abandon(&|it| position(it, has_epochs) >= resumed);
        }
        // A trainer may write its whole history again.
        let repeated = part.points.iter().map(Point::identity).into_set();
        self.curve.abandoned.retain(|it| !repeated.contains(&it.identity()));
        self.curve.append(part);
    }
}

/// Returns the position from which `later` runs through the steps of `earlier` again.
///
/// Trainers log some values at their first step whenever they start. Such a point shows no rollback if the next one jumps over points of
/// `earlier`, or if there is no next one.
fn resume_position(earlier: &Curve, later: &Curve) -> Option<Position> {
    let has_epochs = has_epochs(earlier, later);
    let lowest_after = |curve: &Curve, bound: Position| {
        let all = curve.points.iter().map(|it| position(it, has_epochs)).filter(|it| *it > bound);
        all.reduce(|a, b| if b < a { b } else { a })
    };
    let none = (f64::NEG_INFINITY, 0.0);
    let first = lowest_after(later, none)?;
    if first > lowest_after(earlier, none)? {
        return Some(first);
    }
    let second = lowest_after(later, first)?;
    Some(if lowest_after(earlier, first).is_some_and(|it| it < second) { second } else { first })
}

/// Whether the steps may start again in each epoch.
fn has_epochs(earlier: &Curve, later: &Curve) -> bool {
    earlier.points.iter().chain(&later.points).all(|it| it.on("epoch").is_some())
}

fn position(point: &Point, has_epochs: bool) -> Position {
    (point.on("epoch").filter(|_| has_epochs).unwrap_or(0.0), point.step)
}
