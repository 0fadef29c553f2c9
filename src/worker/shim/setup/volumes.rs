//! Checks the volumes of a Docker job with its user's rights, because the daemon mounts them as root.

use std::{
    fs,
    io::ErrorKind,
    path::{Component, Path, PathBuf},
};

use super::command::{as_user, cannot};
use crate::data::settings::setup::JobDirs;
use crate::system::sys::SingleThreaded;

/// Fails unless the job's user can reach each volume. Creates a missing one as that user, before Docker does so as root.
pub fn check(
    proof: &SingleThreaded,
    JobDirs { account, volumes, .. }: &JobDirs,
) -> Result<(), String> {
    let Some(account) = account.as_ref().filter(|_| !volumes.is_empty()) else { return Ok(()) };
    let reach = |path: PathBuf| {
        let reached = match path.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => fs::create_dir_all(&path),
            found => found.map(drop),
        };
        reached.map_err(|error| {
            format!(
                "{}; choose a --volume that {} can reach",
                cannot("mount", &path, &error),
                account.name
            )
        })
    };
    as_user(proof, Some(account), || {
        volumes.iter().map(|it| as_docker_reads(it)).try_for_each(reach)
    })
}

/// Docker ends the path at a colon, and removes `..` before it follows any link.
fn as_docker_reads(volume: &str) -> PathBuf {
    let mut path = PathBuf::new();
    for component in Path::new(volume.split(':').next().unwrap_or(volume)).components() {
        match component {
            Component::ParentDir => _ = path.pop(),
            other => path.push(other),
        }
    }
    path
}
