//! Carries a job's [added files](drigs_core::model::Project::added_files) over to a rerun with new code.

use std::path::Path;

use drigs_client::spec::{Draft, absolute};
use drigs_core::model::Project;

/// If `draft` uploads `directory`, adds the paths that an earlier job added, and records them with the user's own. Returns warnings.
/// Call it before a project selects its files.
pub fn renew(draft: &mut Draft, directory: &str) -> Vec<String> {
    let is_new_project = draft.is_project() && draft.remote.files.is_none();
    if draft.files.is_empty() && !is_new_project {
        return Vec::new();
    }
    let earlier = std::mem::take(&mut draft.project.added_files);
    let mut paths = Vec::from_iter(draft.files.iter().filter_map(|it| shorten(it, directory)));
    if !is_new_project && !paths.iter().any(String::is_empty) {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    // The earlier job may be another user's, so it must not choose files elsewhere on this machine.
    let here = Path::new(directory).canonicalize();
    let is_here = |path: &str| {
        let path = Path::new(directory).join(path).canonicalize();
        matches!((path, &here), (Ok(path), Ok(here)) if path.starts_with(here))
    };
    let earlier = earlier.iter().filter_map(|it| shorten(it, directory));
    let (found, missing): (Vec<_>, Vec<_>) =
        earlier.filter(|it| !paths.contains(it)).partition(|it| is_here(it));
    if !found.is_empty() {
        let names = found.join("`, `");
        warnings.push(format!("also uploading `{names}`, as the original job did"));
    }
    if !missing.is_empty() {
        warnings.push(format!(
            "the original job also got `{}`, which this directory lacks; name what the job needs with --files",
            missing.join("`, `")
        ));
    }
    draft.files.extend(found.iter().cloned());
    paths.extend(found.into_iter().chain(missing));
    paths.retain(|it| !it.is_empty());
    let count = paths.len();
    paths.retain(|it| {
        it.len() <= Project::MAX_NAME && it == it.trim() && !it.contains(char::is_control)
    });
    paths.truncate(Project::MAX_ADDED_FILES);
    if paths.len() < count {
        warnings.push(format!(
            "a rerun with new code remembers only {} of these {count} paths, so give --files again then",
            paths.len()
        ));
    }
    draft.project.added_files = paths;
    warnings
}

/// Returns `path` relative to `directory` if it is inside, and otherwise absolute.
fn shorten(path: &str, directory: &str) -> Option<String> {
    let path = absolute(path, Some(directory)).ok()?;
    let inside = Path::new(&path).strip_prefix(directory).ok().and_then(Path::to_str);
    Some(inside.unwrap_or(&path).to_owned())
}
