//! Gives a project a Git repository that answers like the submitter's about its commit and tags, so that any build backend computes
//! the same version. Its commits are empty. A variable such as `SETUPTOOLS_SCM_PRETEND_VERSION` would serve only one backend, and
//! would also apply to dependencies (pypa/setuptools-scm#321).

use std::{fmt::Write as _, fs, io, os::unix::fs::symlink, path::Path};

use cap_std::{ambient_authority, fs::Dir};

use super::build::Build;
use crate::shim::setup::command::{SetupError, cannot};
use drigs_core::model::{GitHistory, GitState};

/// An empty file that stands for the submitter's untracked files, which some backends count as changes.
const UNTRACKED: &str = ".drigs-untracked";
const SCRIPT: &str = include_str!("repository.sh");

/// Creates the repositories of the project and its submodules beside the environment, and the links `.git` that point to them.
pub(super) fn create(build: &Build<'_>, git: &GitState) -> Result<(), SetupError> {
    for (number, (name, git)) in all(git).enumerate() {
        let (root, repository) = (Path::new(name), build.dir.join(format!("git{number}")));
        let Some(history) =
            git.history.as_ref().filter(|_| root.is_dir() && !root.join(".git").is_dir())
        else {
            continue;
        };
        let failed = |error: io::Error| cannot("create", &repository, &error);
        let _ = fs::remove_file(root.join(".git"));
        generate(build, root, &repository, git, history)?;
        if !repository.exists() {
            // The script has warned that there is no Git.
            break;
        }
        // Some builds ask Git only if this is a directory.
        symlink(&repository, root.join(".git")).map_err(failed)?;
        if needs_untracked(git) && root.join(UNTRACKED).symlink_metadata().is_err() {
            fs::write(root.join(UNTRACKED), "").map_err(failed)?;
        }
    }
    Ok(())
}

/// Deletes the repositories' files in the working directory, which must not be among the job's results.
pub fn remove(working_dir: &Path, git: &GitState) {
    // The job may have replaced a submodule by a link to another directory.
    let Ok(dir) = Dir::open_ambient_dir(working_dir, ambient_authority()) else { return };
    for (root, git) in all(git) {
        let [link, untracked] = [".git", UNTRACKED].map(|name| Path::new(root).join(name));
        let _ = dir.remove_file(link);
        // With contents, the file is the job's own.
        if needs_untracked(git) && dir.symlink_metadata(&untracked).is_ok_and(|it| it.len() == 0) {
            let _ = dir.remove_file(untracked);
        }
    }
}

fn needs_untracked(git: &GitState) -> bool {
    git.dirty && git.history.as_ref().is_some_and(|it| !it.modified)
}

/// Returns each repository with its path, parents first.
fn all(git: &GitState) -> impl Iterator<Item = (&str, &GitState)> {
    let submodules = git.history.iter().flat_map(|it| &it.submodules);
    [(".", git)].into_iter().chain(submodules.map(|(path, it)| (path.as_str(), it)))
}

fn generate(
    build: &Build<'_>,
    root: &Path,
    repository: &Path,
    git: &GitState,
    history: &GitHistory,
) -> Result<(), SetupError> {
    // See git-fast-import(1). The script replaces the last commit.
    let (mut stream, last) = (String::new(), history.commits.max(1));
    for age in (0..last).rev() {
        let time = history.time.saturating_sub(age.into());
        let _ = writeln!(stream, "commit refs/drigs\ncommitter drigs <> {time} +0000\ndata 0");
    }
    let path = build.dir.join("commits");
    fs::write(&path, stream).map_err(|error| cannot("write to", &path, &error))?;
    let mut script = build.tool("/bin/sh", "-ec").args([SCRIPT, "sh"]);
    script.name = String::from("the creation of the Git repository");
    script.command.env_clear().env("PATH", &build.added["PATH"]).env("dir", &build.dir).envs([
        ("commit", git.commit.to_lowercase()),
        ("time", history.time.to_string()),
        ("abbrev", history.abbrev.clamp(4, 40).to_string()),
        ("branch", history.branch.clone().unwrap_or_default()),
        ("modified", history.modified.to_string()),
        ("dirty", git.dirty.to_string()),
    ]);
    script.command.current_dir(root).env("repository", repository);
    let tags = history.tags.iter().map(|it| {
        [it.name.clone(), it.distance.min(last - 1).to_string(), it.annotated.to_string()]
    });
    script.args(tags.flatten()).run()
}
