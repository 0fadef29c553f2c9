//! Parsers for job dependencies, lists of worker names, and parameter sweeps.

use std::collections::BTreeSet;

use crate::spec::value::Parsed;
use drigs_core::model::{
    Collect as _, Condition, Dependencies, Dependency, DependencyKind, JobId, JobSpec,
    MAX_LISTED_WORKERS, TaskId, WorkerName, text::whole_number,
};

/// Parses dependencies such as `afterok:12:13.2,aftercorr:14,singleton`. A job or task id alone means `afterok`.
pub fn dependencies(text: &str) -> Parsed<Dependencies> {
    let mut all = Dependencies::default();
    text.split(',').try_for_each(|part| add_dependencies(&mut all, part.trim()))?;
    Ok(all)
}

/// Whether `word` is a kind of dependency, such as `afterok`.
pub fn is_kind(word: &str) -> bool {
    DependencyKind::from_name(word).is_some() || matches!(word, "after" | "aftercorr")
}

fn add_dependencies(all: &mut Dependencies, part: &str) -> Parsed<()> {
    let words: Vec<&str> = part.split(':').collect();
    let is_id = |word: &str| word.parse::<JobId>().is_ok() || word.parse::<TaskId>().is_ok();
    let (name, ids) = match (words[0], &words[1..]) {
        ("singleton", []) => {
            all.conditions.push(Condition::Singleton);
            return Ok(());
        }
        (name, []) if is_kind(name) => {
            return Err(format!("`{part}` needs a job id (such as {name}:12)"));
        }
        (name, ids) if is_kind(name) => (name, ids),
        (id, _) if is_id(id) => (DependencyKind::AfterOk.as_str(), &words[..]),
        _ => {
            let examples =
                "afterok:12:13, afterany:14.2, afternotok:15, after:16, aftercorr:17 or singleton";
            return Err(format!("`{part}` is not a dependency (such as {examples})"));
        }
    };
    for id in ids {
        match (DependencyKind::from_name(name), id.parse(), format!("{name}:{id}").parse()) {
            (Some(kind), Ok(job), _) => all.jobs.push(Dependency { kind, job }),
            (.., Ok(condition)) => all.conditions.push(condition),
            _ if name == "aftercorr" => {
                return Err(format!("`{id}` in `{part}` is not a job id (a number such as 12)"));
            }
            _ => {
                return Err(format!(
                    "`{id}` in `{part}` is not a job or task id (such as 12 or 12.3)"
                ));
            }
        }
    }
    Ok(())
}

/// Parses comma-separated worker names. As in Slurm, `gpu[01-03,7]` means `gpu01,gpu02,gpu03,gpu7`.
///
/// # Errors
/// A name is empty or too long, a range is invalid, or there are too many names.
pub fn worker_names(text: &str) -> Parsed<BTreeSet<WorkerName>> {
    let error = || {
        format!(
            "`{text}` is not a list of at most {MAX_LISTED_WORKERS} workers (such as gpu1,gpu2 or gpu[1-4])"
        )
    };
    let mut in_range = false;
    let is_separator = |c: char| {
        in_range = c == '[' || (in_range && c != ']');
        c == ',' && !in_range
    };
    let mut names = Vec::new();
    for item in text.split(is_separator).map(str::trim) {
        add_names(&mut names, item).ok_or_else(error)?;
    }
    Ok(names.into_iter().map(WorkerName::new).into_set())
}

/// Adds one worker name to `names`, or all names of a pattern such as `gpu[01-03]`. Returns `None` if `item` is invalid or the list
/// gets too long.
fn add_names(names: &mut Vec<String>, item: &str) -> Option<()> {
    let mut add = |name: String| {
        let is_valid = (1..=JobSpec::MAX_NAME).contains(&name.len())
            && !name.contains(['[', ']'])
            && names.len() < MAX_LISTED_WORKERS;
        is_valid.then(|| names.push(name))
    };
    let Some((prefix, rest)) = item.split_once('[') else { return add(item.to_owned()) };
    let (ranges, suffix) = rest.split_once(']')?;
    for range in ranges.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let width = first.len();
        let numbers = whole_number(first)?..=whole_number(last)?;
        if numbers.is_empty() || width > 10 {
            return None;
        }
        numbers
            .into_iter()
            .try_for_each(|number: u32| add(format!("{prefix}{number:0width$}{suffix}")))?;
    }
    Some(())
}

/// Parses a sweep parameter written as `NAME=VALUE,VALUE`. The values stay as typed, except that `\,` is a comma within a value.
pub fn parameter(text: &str) -> Parsed<(String, Vec<String>)> {
    let (name, list) = text
        .split_once('=')
        .ok_or_else(|| format!("`{text}` is not NAME=VALUE,VALUE (such as lr=0.1,0.01)"))?;
    let mut values: Vec<String> = Vec::new();
    for part in list.split(',') {
        match values.last_mut().filter(|last| last.ends_with('\\')) {
            Some(last) => {
                last.pop();
                last.extend([",", part]);
            }
            None => values.push(part.to_owned()),
        }
    }
    match values.iter().any(String::is_empty) {
        true => Err(format!("`{text}` has an empty value; remove the extra comma, or add a value")),
        false => Ok((name.to_owned(), values)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_ranges_are_expanded() {
        let names = |text| {
            Some(
                worker_names(text)
                    .ok()?
                    .iter()
                    .map(WorkerName::as_str)
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };
        assert_eq!(names("b, a").as_deref(), Some("a b"));
        assert_eq!(names("g[08-10,3]x,a").as_deref(), Some("a g08x g09x g10x g3x"));
        for bad in ["", "a,,b", "g[1-", "g[2-1]", "g[a]", "g[1][2]", "g]", "g[0-4000000000]"] {
            assert_eq!(names(bad), None, "{bad}");
        }
    }

    #[test]
    fn sweep_values_stay_as_typed() {
        let (name, values) = parameter(r"x=1e-3,007, a b,k=v,[1\,2]").unwrap();
        assert_eq!((name.as_str(), values.join("|").as_str()), ("x", "1e-3|007| a b|k=v|[1,2]"));
        assert!(
            parameter("0.1,0.01").is_err()
                && parameter("x=").is_err()
                && parameter("x=1,,2").is_err()
        );
    }
}
