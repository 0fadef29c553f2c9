//! Joins the sections of a task's [logs](super) into its results and curves.
//!
//! A *run* is a directory of event files, or one log of another format. Where two runs of one attempt use the same name, as the
//! `train` and `validation` of Keras do, each gets the part of its path that differs as a prefix.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use super::{
    log::Log,
    section::{Key, MAX_NAME_BYTES, MAX_NAMES, Section},
};
use drigs_client::api::results::{Curve, LINE_AXIS, MAX_CURVES, MAX_POINTS, TaskCurves};
use drigs_core::model::{Collect as _, Sort as _};

#[derive(Debug, Default)]
pub struct Summary {
    /// The last value of each name.
    pub values: BTreeMap<String, String>,
    pub lacks_values: bool,
    pub has_numbers: bool,
    /// Its error names only the limits, not the [problems](Log::problem) of the logs.
    pub curves: TaskCurves,
}

/// A section with the position of its attempt, and its run.
type Placed<'a> = (usize, &'a Path, &'a Section);

/// Joins `logs`, each of which comes with its path. A value without a step, or in a task's only row, is a setting or a final result
/// rather than a curve. `continues` says that an earlier attempt may have other rows.
pub fn summarize(logs: &[(&Path, &Log)], continues: bool) -> Summary {
    let mut sections: Vec<Placed<'_>> = Vec::new();
    for (path, log) in logs {
        let run = path.parent().filter(|_| log.is_events()).unwrap_or(path);
        sections.extend(log.sections().iter().map(|(attempt, it)| (*attempt, run, it)));
    }
    sections.order_by(|a, b| a.0.cmp(&b.0).then(a.2.ended_at.total_cmp(&b.2.ended_at)));
    let prefixes = prefixes(&sections);
    let name_of = |run: &Path, name: &str| match prefixes.get(&(run, name)) {
        Some(prefix) => format!("{}/{name}", prefix.display()),
        None => name.to_owned(),
    };

    let (mut values, mut joined) = (BTreeMap::new(), BTreeMap::<Key, (usize, Curve)>::new());
    for of_attempt in sections.chunk_by(|a, b| a.0 == b.0) {
        let (mut latest, mut curves) = (BTreeMap::new(), BTreeMap::<Key, (usize, Curve)>::new());
        for placed @ (_, run, section) in of_attempt {
            for (name, (time, text)) in &section.latest {
                let known = latest.entry(name_of(run, name)).or_insert((*time, text));
                *known = if *time < known.0 { *known } else { (*time, text) };
            }
            let end = restart_after(placed, &sections);
            for ((name, axis), (position, curve)) in &section.curves {
                let entry = curves.entry((name_of(run, name), axis));
                merge(&mut entry.or_insert((*position, Curve::default())).1, curve, end);
            }
        }
        values.extend(latest.into_iter().map(|(name, (_, text))| (name, text.clone())));
        for (key, (position, mut curve)) in curves {
            let (position, earlier) = joined.remove(&key).unwrap_or((position, Curve::default()));
            curve.continue_from(earlier);
            joined.insert(key, (position, curve));
        }
    }

    let has_steps = continues
        || logs.iter().any(|(_, it)| it.is_events())
        || logs.iter().map(|(_, it)| it.rows()).sum::<u64>() > 1;
    let min_points = |axis| if has_steps && axis != LINE_AXIS { 1 } else { 2 };
    joined.retain(|(_, axis), (_, curve)| curve.steps.len() >= min_points(*axis));
    Summary {
        values: values.into_iter().filter_map(|(name, it)| Some((name, it?))).into_map(),
        lacks_values: sections.iter().any(|it| it.2.lacks_values),
        has_numbers: sections.iter().any(|it| !it.2.curves.is_empty()),
        curves: choose(joined, &sections),
    }
}

/// Returns the prefix of each name in a run that needs one.
fn prefixes<'a>(sections: &[Placed<'a>]) -> BTreeMap<(&'a Path, &'a str), PathBuf> {
    let mut users = BTreeMap::<(usize, &str), BTreeSet<&Path>>::new();
    for (attempt, run, section) in sections {
        for name in section.latest.keys().chain(section.curves.keys().map(|it| &it.0)) {
            users.entry((*attempt, name)).or_default().insert(run);
        }
    }
    let mut prefixes = BTreeMap::new();
    for ((_, name), runs) in users.into_iter().filter(|(_, runs)| runs.len() > 1) {
        let ends = runs.first().zip(runs.last());
        let common = ends.map_or(0, |(a, b)| a.iter().zip(*b).take_while(|(a, b)| a == b).count());
        let own =
            runs.into_iter().map(|run| ((run, name), PathBuf::from_iter(run.iter().skip(common))));
        prefixes.extend(own.filter(|(_, prefix)| !prefix.as_os_str().is_empty()));
    }
    prefixes
}

/// Returns the lowest step from which its run has resumed after a section had ended. A writer that went on is not affected.
fn restart_after((attempt, run, section): &Placed<'_>, all: &[Placed<'_>]) -> f64 {
    let others = all
        .iter()
        .filter(|it| it.2.restart.is_some() && it.1 == *run && !std::ptr::eq(it.2, *section));
    let restarts = others.filter_map(|(later, _, other)| {
        let (time, step) = other.restart?;
        ((*later, time) > (*attempt, section.ended_at)).then_some(step)
    });
    restarts.fold(f64::INFINITY, f64::min)
}

/// Adds the points that `part` has before the step `end`.
fn merge(curve: &mut Curve, part: &Curve, end: f64) {
    for (step, value) in part.steps.iter().zip(&part.values).take_while(|it| *it.0 < end) {
        curve.insert(*step, *value);
    }
    curve.thinned |= part.thinned;
    curve.thin(MAX_POINTS);
}

/// Keeps as many curves as a task may have. Prefers those with several points, then the least nested, and then the earliest.
fn choose(joined: BTreeMap<Key, (usize, Curve)>, sections: &[Placed<'_>]) -> TaskCurves {
    let count = joined.len();
    let mut kept =
        Vec::from_iter(joined.into_iter().filter(|((name, _), _)| name.len() <= MAX_NAME_BYTES));
    kept.order_by_key(|((name, _), (position, curve))| {
        (curve.steps.len() == 1, name.matches(['.', '/']).count(), *position)
    });
    kept.truncate(MAX_CURVES);
    let keys = sections.iter().flat_map(|it| it.2.curves.keys());
    let numeric = keys.flat_map(|(name, axis)| [name.as_str(), axis]).into_set();
    let mixed =
        sections.iter().flat_map(|it| &it.2.unclear).find(|it| numeric.contains(it.as_str()));
    let error = if kept.len() < count || sections.iter().any(|it| it.2.lacks_curves) {
        Some(format!(
            "some curves are left out: a task has at most {MAX_CURVES} among its first {MAX_NAMES} names, which have at most {MAX_NAME_BYTES} bytes"
        ))
    } else if let Some(name) = mixed {
        Some(format!(
            "points are missing, because `{name}` is text in some lines; write it as a plain number"
        ))
    } else {
        sections.iter().any(|it| it.2.has_steps_per_epoch).then(|| {
            String::from("the step starts again in each epoch, so the epochs lie on top of each other; add a `global_step` to each line")
        })
    };
    let curves = kept.into_iter().into_map().into_iter();
    let curves =
        curves.map(|((name, axis), (_, curve))| Curve { name, axis: axis.into(), ..curve });
    let mut found = TaskCurves { curves: curves.collect(), error, ..TaskCurves::default() };
    found.thin();
    found
}
