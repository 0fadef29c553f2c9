//! Replaces the names of jobs by their IDs in inputs and dependencies. The parsers of those settings take only IDs.

use crate::api::TargetRef;
use crate::spec::{
    constraints::is_kind,
    node::{Node, Value},
};

/// Returns the ID of the job or task that a name means.
pub type Ids<'a> = &'a mut dyn FnMut(&str) -> String;

/// Replaces the names in the value of a flag or job file key. Returns `None` if that setting takes no jobs.
pub fn replace(setting: &str, text: &str, ids: Ids<'_>) -> Option<String> {
    match setting.trim_start_matches('-') {
        "input" | "inputs" => Some(in_input(text, ids)),
        "dependency" | "depends_on" => {
            Some(Vec::from_iter(text.split(',').map(|it| in_dependency(it, ids))).join(","))
        }
        _ => None,
    }
}

/// Replaces the names in a job file. Returns whether it had any.
pub(super) fn replace_in_file(root: &mut Node, ids: Ids<'_>) -> bool {
    let Value::Table(entries) = &mut root.value else { return false };
    let mut has_names = false;
    for (key, _, node) in entries {
        let items = match &mut node.value {
            Value::List(items) => items.iter_mut().map(|it| &mut it.value).collect(),
            single => vec![single],
        };
        for item in items {
            if let Value::Text(text) = item
                && let Some(replaced) = replace(key, text.trim(), ids)
            {
                has_names |= replaced != text.trim();
                *text = replaced;
            }
        }
    }
    has_names
}

fn is_name(word: &str) -> bool {
    word.parse::<TargetRef>().is_err() && word.contains(char::is_alphabetic)
}

fn in_input(text: &str, ids: Ids<'_>) -> String {
    let (source, dest) = text.rsplit_once('=').unwrap_or((text, ""));
    let (job, path) = source.split_once(':').unwrap_or((source, ""));
    if !is_name(job) {
        return text.to_owned();
    }
    // The job's command cannot know the ID, which names the default directory.
    let dest = if dest.is_empty() { format!("inputs/{job}") } else { dest.to_owned() };
    format!("{}:{path}={dest}", ids(job))
}

fn in_dependency(part: &str, ids: Ids<'_>) -> String {
    let words = Vec::from_iter(part.trim().split(':'));
    // A mistyped kind, as in `afterokk:12`, is not taken for a name.
    let is_keyword = |word: &str| {
        is_kind(word) || matches!(word, "singleton" | "none") || (words.len() > 1 && is_name(word))
    };
    let skipped = usize::from(is_keyword(words[0]));
    let mut replace = |word: &str| if is_name(word) { ids(word) } else { word.to_owned() };
    let jobs = words[skipped..].iter().map(|it| replace(it));
    Vec::from_iter(words[..skipped].iter().map(|it| (*it).to_owned()).chain(jobs)).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_are_replaced() {
        for (setting, text, expected) in [
            ("--input", "12.3:out=data", "12.3:out=data"),
            ("--input", "prep", "<prep>:=inputs/prep"),
            ("inputs", "prep.3:a:b=c", "<prep.3>:a:b=c"),
            (
                "--dependency",
                "prep,afterany:12:a.1,singleton",
                "<prep>,afterany:12:<a.1>,singleton",
            ),
            ("depends_on", "after:after,12_3:b", "after:<after>,12_3:<b>"),
            ("--dependency", "afterokk:12,afterok,none", "afterokk:12,afterok,none"),
        ] {
            let replaced = replace(setting, text, &mut |name| format!("<{name}>"));
            assert_eq!(replaced.as_deref(), Some(expected));
        }
    }
}
