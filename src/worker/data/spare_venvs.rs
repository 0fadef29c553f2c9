//! Passes the virtual environment of an array's task to a later task, which saves resolving, linking and deleting its packages.
//!
//! A *spare* is such an environment in the user's cache. It was below an overlay, so it has none of the first task's changes.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use super::attempt_dir::remove_tree;
use drigs_core::model::{AttemptId, submit_context::Variables};

const PREFIX: &str = "drigs-spare-";
/// The file in an environment that has the inputs of its build, and the variables that activate it.
const LABEL: &str = "drigs-build.json";
const KEPT_SECONDS: u64 = 60;

/// Allows `venv` to become a spare.
pub fn label(venv: &Path, inputs: &str, variables: &Variables) -> io::Result<()> {
    fs::write(venv.join(LABEL), serde_json::to_vec(&(inputs, variables))?)
}

/// Root can call this, because the user can replace neither `cache` nor the parent of `venv`. After an error, the next task builds its own.
pub fn put(venv: &Path, cache: &Path, attempt: AttemptId) {
    if venv.join(LABEL).symlink_metadata().is_ok() {
        let _ = fs::rename(venv, cache.join(format!("{PREFIX}{attempt}")));
    }
}

/// Moves a spare with these inputs to `venv`, and returns its variables.
pub fn take(venv: &Path, cache: &Path, inputs: &str) -> Option<Variables> {
    list(cache).find_map(|spare| {
        let (own, variables): (String, _) =
            serde_json::from_slice(&fs::read(spare.join(LABEL)).ok()?).ok()?;
        // `prune` gives a spare this name before it deletes any file.
        let is_whole = spare.extension() != Some("old".as_ref());
        (own == inputs && is_whole && fs::rename(spare, venv).is_ok()).then_some(variables)
    })
}

/// Deletes the spares that no task has taken. Blocks.
pub fn prune(cache: &Path, now: SystemTime) {
    let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let is_old = |it: &PathBuf| {
        it.symlink_metadata().is_ok_and(|it| now.abs_diff(it.ctime().unsigned_abs()) > KEPT_SECONDS)
    };
    for spare in Vec::from_iter(list(cache).filter(is_old)) {
        let old = spare.with_extension("old");
        let _ = fs::rename(spare, &old).and_then(|()| remove_tree(&old));
    }
}

fn list(cache: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = cache.read_dir().into_iter().flatten().flatten();
    entries.filter(|it| it.file_name().to_string_lossy().starts_with(PREFIX)).map(|it| it.path())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_spare_is_taken_once_with_its_own_inputs_or_expires() {
        let dir = tempfile::tempdir().unwrap();
        let (cache, venv, attempt) =
            (dir.path(), &dir.path().join("venv"), "1.0.1".parse().unwrap());
        fs::create_dir(venv).unwrap();
        put(venv, cache, attempt);
        label(venv, "a", &Variables::new()).expect("one without a label stays");
        put(venv, cache, attempt);
        prune(cache, SystemTime::now());
        assert_eq!(["b", "a", "a"].map(|it| take(venv, cache, it).is_some()), [false, true, false]);
        put(venv, cache, attempt);
        fs::create_dir(cache.join("uv")).unwrap();
        prune(cache, SystemTime::now() + Duration::from_secs(2 * KEPT_SECONDS));
        assert_eq!(
            Vec::from_iter(cache.read_dir().unwrap().map(|it| it.unwrap().file_name())),
            ["uv"]
        );
    }
}
