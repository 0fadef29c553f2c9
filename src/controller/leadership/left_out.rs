//! Tells the owner of a failed job about the paths that its upload left out.

use std::path::Path;

use drigs_core::model::{EndReason, Ending, JobSpec};

const MAX_NAMED: usize = 3;

/// Returns a hint about the paths that the failure names. A program need not name what it misses, so an error exit gets one anyway.
pub fn hint(spec: &JobSpec, ending: &Ending) -> Option<String> {
    let has_exited = ending.reason == EndReason::Exit && ending.exit_code.is_some();
    if !has_exited && ending.reason != EndReason::StartFailed {
        return None;
    }
    let datasets = spec.project().datasets.iter().filter_map(|it| it.dir.as_ref());
    let inputs = spec.remote().inputs.iter().filter_map(|it| it.dest.as_ref());
    let provided = datasets.chain(inputs);
    let is_missing = |path: &&String| !provided.clone().any(|it| Path::new(path).starts_with(it));
    let texts = ending.tail.iter().map(|it| &it.text).chain(&ending.message);
    let all = spec.project().left_out.iter().filter(is_missing);
    let (named, mut others): (Vec<_>, Vec<_>) =
        all.partition(|path| texts.clone().any(|it| names(it, path)));
    others.retain(|path| has_exited && !spec.remote().artifacts.contains(path));
    let paths = if named.is_empty() { others } else { named };
    let first = shlex::try_quote(paths.first()?).ok()?;
    let mut list =
        Vec::from_iter(paths.iter().take(MAX_NAMED).map(|it| format!("`{it}`"))).join(", ");
    if paths.len() > MAX_NAMED {
        list += " and more";
    }
    Some(format!(
        "the upload left out {list} by an ignore rule; if the job reads that, add --files {first}, or use --dataset for large data"
    ))
}

/// Whether `text` has `path` as whole components of a path or as a word.
fn names(text: &str, path: &str) -> bool {
    let continues = |c: char| c.is_alphanumeric() || "_-".contains(c);
    text.match_indices(path).any(|(at, _)| {
        !text[..at].ends_with(continues) && !text[at + path.len()..].starts_with(continues)
    })
}
