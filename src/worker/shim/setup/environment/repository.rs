//! Gives a project a Git repository that answers like the submitter's about its commit and tags, so that any build backend computes
//! the same version. Its commits are empty. A variable such as `SETUPTOOLS_SCM_PRETEND_VERSION` would serve only one backend, and
//! would also apply to dependencies (pypa/setuptools-scm#321).

use std::{fmt::Write as _, fs, path::Path};

use super::build::Build;
use crate::shim::setup::command::{SetupError, cannot};
use drigs_core::model::GitState;

/// An empty file that stands for the submitter's untracked files, which some backends count as changes.
const UNTRACKED: &str = ".drigs-untracked";

/// Creates the repository beside the environment, and the link `.git` that points to it.
pub(super) fn create(build: &Build<'_>, git: &GitState) -> Result<(), SetupError> {
    let Some(history) = git.history.as_ref().filter(|_| !Path::new(".git").is_dir()) else {
        return Ok(());
    };
    // See git-fast-import(1). The script replaces the last commit.
    let (mut stream, last) = (String::new(), history.commits.max(1));
    for age in (0..last).rev() {
        let time = history.time.saturating_sub(age.into());
        let _ = writeln!(stream, "commit refs/drigs\ncommitter drigs <> {time} +0000\ndata 0");
    }
    let path = build.dir.join("commits");
    fs::write(&path, stream).map_err(|error| cannot("write to", &path, &error))?;
    let mut script = build.tool("/bin/sh", "-ec").args([include_str!("repository.sh"), "sh"]);
    script.name = String::from("the creation of the Git repository");
    script.command.env_clear().env("PATH", &build.added["PATH"]).env("dir", build.dir).envs([
        ("commit", git.commit.to_lowercase()),
        ("time", history.time.to_string()),
        ("abbrev", history.abbrev.clamp(4, 40).to_string()),
        ("branch", history.branch.clone().unwrap_or_default()),
        ("modified", history.modified.to_string()),
        ("untracked", UNTRACKED.into()),
        ("dirty", git.dirty.to_string()),
    ]);
    let tags = history.tags.iter().map(|it| {
        [it.name.clone(), it.distance.min(last - 1).to_string(), it.annotated.to_string()]
    });
    script.args(tags.flatten()).run()
}

/// Deletes the repository's files in the working directory, which must not be among the job's results.
pub fn remove(working_dir: &Path) {
    let _ = [".git", UNTRACKED].map(|name| fs::remove_file(working_dir.join(name)));
}
