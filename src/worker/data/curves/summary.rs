//! Turns the sections of an attempt's [logs](super) into its last values and its record of curves.
//!
//! A *run* is a directory of event files, or one log of another format.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use super::{
    log::{CURRENT, Log},
    section::{MAX_NAME_BYTES, Section},
};
use drigs_client::api::results::{
    Curve, Joiner, LINE_AXIS, MAX_CURVES, Start, TaskCurves, prefixed_names, prominence, thin_all,
};
use drigs_core::model::{Collect as _, Results, Sort as _};

#[derive(Debug, Default)]
pub struct Summary {
    /// The last value of each name.
    pub values: BTreeMap<String, String>,
    pub lacks_values: bool,
    pub has_numbers: bool,
    /// Whether the record has more than one row's values, which may be settings or final results.
    pub has_curves: bool,
    /// Its error names only the limits, not the [problems](Log::problem) of the logs.
    pub record: TaskCurves,
}

/// A section with the position of its attempt, and its run.
type Placed<'a> = (usize, &'a str, Cow<'a, Section>);

/// A stored record must fit in a record of the log.
const MAX_RECORD_BYTES: usize = 1_000_000;
const MAX_RECORD_POINTS: usize = 20_000;

/// Joins `logs`, each of which comes with its path.
pub fn summarize(logs: &[(&str, &Log)], start: Start) -> Summary {
    let mut sections: Vec<Placed<'_>> = Vec::new();
    for (path, log) in logs {
        let run = Path::new(path)
            .parent()
            .filter(|_| log.is_events())
            .and_then(Path::to_str)
            .unwrap_or(path);
        sections.extend(log.sections().map(|(attempt, it)| (attempt, run, it)));
    }
    sections.order_by(|a, b| a.0.cmp(&b.0).then(a.2.ended_at.total_cmp(&b.2.ended_at)));
    let (scores, runs): (Vec<_>, Vec<_>) =
        sections.iter().partition(|it| is_hparams_run(it, &sections));
    let (curves, overlap) = parts(&runs);
    let error = problem(&runs, overlap);
    let lacks_curves = runs.iter().any(|it| it.2.lacks_curves);
    let record = TaskCurves { curves, error, lacks_curves, start, ..TaskCurves::default() };

    let mut joiner = Joiner::default();
    joiner.add("", record.clone());
    let mut values = last_values(&runs, &joiner);
    let tags = runs.iter().flat_map(|it| it.2.latest.keys()).into_set();
    let name_of =
        |name: &String| if tags.contains(name) { format!("hparam/{name}") } else { name.clone() };
    for (name, (_, text)) in scores.iter().flat_map(|it| &it.2.latest) {
        values.extend(text.clone().map(|it| (name_of(name), it)));
    }
    // Settings give way to results, and leave room for a warning.
    let mut room = (Results::MAX_SIZE - 512)
        .saturating_sub(values.iter().map(|it| it.0.len() + it.1.len()).sum());
    let mut lacks_values = sections.iter().any(|it| it.2.lacks_values);
    let mut settings = Vec::from_iter(sections.iter().flat_map(|it| &it.2.settings).into_map());
    settings.order_by_key(|it| it.1.len() / 32);
    for (name, text) in settings {
        let name = if values.contains_key(name) { format!("hparam/{name}") } else { name_of(name) };
        match room.checked_sub(name.len() + text.len()) {
            Some(left) => (room, _) = (left, values.insert(name, text.clone())),
            None => lacks_values = true,
        }
    }
    let has_rows = start == Start::Resumed
        || logs.iter().any(|(_, it)| it.is_events() || it.has_rows())
        || logs.iter().map(|(_, it)| it.rows()).sum::<u64>() > 1;
    Summary {
        values,
        lacks_values,
        has_numbers: sections.iter().any(|it| !it.2.curves.is_empty()),
        has_curves: has_rows && !joiner.finish().curves.is_empty(),
        record,
    }
}

/// Returns the stored form of a record. Keeps as many curves as an attempt may have: first those with several points, and then the most
/// [prominent](prominence).
pub fn encode(mut record: TaskCurves) -> Vec<u8> {
    let rank =
        prominence(Vec::from_iter(record.curves.iter().map(|it| it.tag.as_str())).into_iter());
    record
        .curves
        .sort_by_cached_key(|it| (it.resumed_at.is_none(), it.points.len() == 1, rank(&it.tag)));
    let (mut curves, mut points) = (MAX_CURVES, MAX_RECORD_POINTS);
    loop {
        let left_out = record.curves.get(curves).map(|it| format!(", such as `{}`", it.tag));
        record.lacks_curves |= left_out.is_some();
        if record.lacks_curves {
            record.error = Some(format!(
                "some curves are left out{}: an attempt stores at most {MAX_CURVES}, with names of up to {MAX_NAME_BYTES} bytes. Ask for another by its name",
                left_out.unwrap_or_default()
            ));
        }
        record.curves.truncate(curves);
        thin_all(&mut record.curves, points);
        let bytes = record.encode();
        if bytes.len() <= MAX_RECORD_BYTES {
            return bytes;
        }
        (curves, points) = if points > MAX_RECORD_POINTS / 8 {
            (curves, points / 2)
        } else {
            (curves * 3 / 4, points)
        };
    }
}

/// `add_hparams` writes its settings and final scores as a run of their own, below that of its writer.
fn is_hparams_run((_, run, section): &Placed<'_>, all: &[Placed<'_>]) -> bool {
    !section.settings.is_empty()
        && section.curves.values().all(|it| it.points.len() == 1)
        && all.iter().any(|it| Path::new(run).parent() == Some(Path::new(it.1)))
}

/// Returns a part of a curve for each attempt, run and name. Also returns a tag for which two files of a run have the same steps.
fn parts<'a>(sections: &[&'a Placed<'_>]) -> (Vec<Curve>, Option<&'a str>) {
    let (mut parts, mut restarts, mut overlap) = (BTreeMap::<_, Curve>::new(), Vec::new(), None);
    let restarting = Vec::from_iter(sections.iter().filter(|it| it.2.restart.is_some()));
    for (attempt, run, section) in sections {
        let number = if *attempt == CURRENT { 0 } else { *attempt as u32 + 1 };
        let blank = Curve { directory: (*run).to_owned(), section: number, ..Curve::default() };
        restarts.extend(
            section.restart.map(|(_, step)| Curve { resumed_at: Some(step), ..blank.clone() }),
        );
        // A writer that went on after another has resumed is not affected.
        let later = restarting
            .iter()
            .filter(|it| (it.0, it.1) == (*attempt, *run) && !std::ptr::eq(&*it.2, &**section));
        let end = later
            .filter_map(|it| it.2.restart)
            .filter(|it| it.0 > section.ended_at)
            .map(|it| it.1)
            .reduce(f64::min);
        for ((tag, axis), curve) in &section.curves {
            let new = || Curve {
                name: tag.clone(),
                tag: tag.clone(),
                axis: (*axis).to_owned(),
                ..blank.clone()
            };
            let (part, mut curve) =
                (parts.entry((number, *run, tag, axis)).or_insert_with(new), curve.clone());
            end.into_iter().for_each(|end| curve.abandon(&|it| it.step >= end));
            let range = |it: &Curve| Some((it.points.first()?.step, it.points.last()?.step));
            if *axis != LINE_AXIS
                && range(part).zip(range(&curve)).is_some_and(|(a, b)| a.0.max(b.0) < a.1.min(b.1))
            {
                overlap = Some(tag.as_str());
            }
            part.append(curve);
        }
    }
    (restarts.into_iter().chain(parts.into_values()).collect(), overlap)
}

fn last_values(sections: &[&Placed<'_>], joiner: &Joiner) -> BTreeMap<String, String> {
    let mut latest = BTreeMap::new();
    for (attempt, run, section) in sections {
        for (name, (time, text)) in &section.latest {
            let new = ((*attempt, *time), text);
            let known =
                latest.entry((name.as_str(), joiner.directory_of(name, run))).or_insert(new);
            *known = if new.0 < known.0 { *known } else { new };
        }
    }
    let mut names = prefixed_names(latest.keys().copied());
    let mut named = |(name, run): (&str, &str)| names.remove(&(name.to_owned(), run.to_owned()));
    latest.into_iter().filter_map(|(key, (_, text))| named(key).zip(text.clone())).into_map()
}

fn problem(sections: &[&Placed<'_>], overlap: Option<&str>) -> Option<String> {
    let keys = sections.iter().flat_map(|it| it.2.curves.keys());
    let numeric: BTreeSet<&str> = keys.flat_map(|(name, axis)| [name.as_str(), axis]).collect();
    let mixed =
        sections.iter().flat_map(|it| &it.2.unclear).find(|it| numeric.contains(it.as_str()));
    if let Some(name) = mixed {
        Some(format!(
            "points are missing, because `{name}` is text in some lines; write it as a plain number"
        ))
    } else if sections.iter().any(|it| it.2.has_steps_per_epoch) {
        Some(String::from(
            "the step starts again in each epoch, so the epochs lie on top of each other; add a `global_step` to each line",
        ))
    } else {
        overlap.map(|tag| format!("`{tag}` was logged twice over the same steps, so its curve has both runs; give each its own directory"))
    }
}
