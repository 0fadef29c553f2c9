//! Tells the owner of a failed job if the file that it missed is one that its upload left out.

use std::path::Path;

use drigs_client::last_error;
use drigs_core::model::{EndReason, Ending, JobSpec};

/// Returns a hint if the failure's error says that a path is missing, and the upload left out that path.
pub fn hint(spec: &JobSpec, ending: &Ending) -> Option<String> {
    spec.project().left_out.first()?;
    let output = ending.tail.as_ref().map_or("", |it| &it.text);
    let errors = if ending.reason == EndReason::StartFailed {
        format!("{output}\n{}", ending.message.as_deref().unwrap_or_default())
    } else if ending.reason == EndReason::Exit && ending.exit_code.is_some() {
        last_error::find(output)?
    } else {
        return None;
    };
    let errors = errors.lines().filter(|it| last_error::reports_missing(it));
    let datasets = spec.project().datasets.iter().filter_map(|it| it.dir.as_ref());
    let inputs = spec.remote().inputs.iter().filter_map(|it| it.dest.as_ref());
    let provided = datasets.chain(inputs);
    let path = spec.project().left_out.iter().find(|path| {
        !provided.clone().any(|it| Path::new(path).starts_with(it))
            && errors.clone().any(|it| names(it, path))
    })?;
    let quoted = shlex::try_quote(path).ok()?;
    Some(format!(
        "the upload left out `{path}` by an ignore rule; if the job reads that, add --files {quoted}, or use --dataset for large data"
    ))
}

/// Whether `text` names `path` or something below it, in the job's directory.
fn names(text: &str, path: &str) -> bool {
    let continues = |c: char| c.is_alphanumeric() || "_-".contains(c);
    text.match_indices(path).any(|(at, _)| {
        let (before, after) = (&text[..at], &text[at + path.len()..]);
        // A worker unpacks the upload into a directory named `files`.
        let starts = !before.ends_with(|c| continues(c) || "./".contains(c))
            || ["./", "/files/"].iter().any(|it| before.ends_with(it));
        // A word in the middle of a sentence is no path, except as in "data does not exist".
        let is_word = before.ends_with(' ')
            && after.starts_with(' ')
            && !after.split(' ').take(3).any(|it| it == "not");
        let ends = !after.strip_prefix('.').unwrap_or(after).starts_with(continues);
        starts && ends && (!is_word || path.contains(['.', '/']))
    })
}

#[cfg(test)]
mod tests {
    use super::{
        super::last_error::tests::{TRACEBACK, failure},
        *,
    };

    fn blames(ending: &Ending) -> bool {
        let mut spec = JobSpec::default();
        spec.project_mut().left_out = vec!["logs".into(), "results".into()];
        hint(&spec, ending).inspect(|it| assert!(it.contains("--files results,"), "{it}")).is_some()
    }

    #[test]
    fn a_missing_path_that_was_left_out_gets_the_hint() {
        for error in [
            "cat: results/a: No such file or directory",
            "FileNotFoundError: [Errno 2] No such file or directory: './results/model.txt'",
            "FileNotFoundError: Unable to find '/var/lib/drigs/attempts/1.0.1/files/results/a.csv'",
            "ModuleNotFoundError: No module named 'results'",
            "ValueError: the directory does not exist: results.",
            "ValueError: the directory results does not exist",
        ] {
            assert!(blames(&failure(&format!("{TRACEBACK}{error}\n"))), "{error}");
        }
        let message = Some(String::from("command `./results/run` was not found"));
        assert!(blames(&Ending { reason: EndReason::StartFailed, message, ..failure("") }));
    }

    #[test]
    fn other_failures_get_no_hint() {
        for error in [
            "",
            "IndexError: list index out of range",
            "KeyError: 'results'",
            "ValueError: cannot find any results for this query",
            "FileNotFoundError: results.json",
            "FileNotFoundError: old_results/a",
            "FileNotFoundError: /scratch/results/a",
            "PermissionError: [Errno 13] Permission denied: 'results/a'",
            "results/last.pt not found, starting from scratch\nZeroDivisionError: division by zero",
        ] {
            assert!(!blames(&failure(&format!("{TRACEBACK}{error}\n"))), "{error}");
        }
        let missing = failure("cat: results/a: No such file or directory");
        assert!(!blames(&Ending { reason: EndReason::Timeout, ..missing }));
    }
}
