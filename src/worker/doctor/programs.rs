//! Checks the package managers that `--project` needs. Every function here may block.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use super::{Check, tool_output};
use crate::system::programs;
use drigs_client::api::WorkerView;

pub fn checks(worker: Option<&WorkerView>) -> [Check; 3] {
    programs::NAMES.map(|name| check(name, worker))
}

fn check(name: &'static str, worker: Option<&WorkerView>) -> Check {
    let capability = programs::capability(name);
    let install = format!("install {name} in /usr/local/bin, and restart the worker");
    let announced = worker.map(|it| it.capabilities.contains(capability));
    let found = programs::find(name);
    if let (None, Some(old)) =
        (&found, programs::candidates(name).next().filter(|_| announced != Some(true)))
    {
        let message = format!(
            "{} is not {name} {} or later, so jobs do not use it",
            old.display(),
            programs::MIN_UV
        );
        return Check::warning(name, message, format!("run `sudo drigs join` again, or {install}"));
    }
    let path = match (found, announced) {
        (None, _) if programs::capabilities().contains(capability) => {
            return Check::skipped(
                name,
                format!(
                    "{name} is not installed; a job that needs it downloads it from conda-forge"
                ),
            );
        }
        (None, Some(true)) => {
            return Check::ok(name, format!("the running worker takes jobs that need {name}"));
        }
        (None, _) => {
            return Check::skipped(
                name,
                format!("{name} is not installed; only jobs with --project need it"),
            );
        }
        (Some(path), Some(false)) => {
            let message =
                format!("{} exists, but the running worker has not found it", path.display());
            return Check::warning(name, message, &install);
        }
        (Some(path), Some(true) | None) => path,
    };
    match tool_output(&path.to_string_lossy(), &["--version"]) {
        Err(error) => Check::error(name, format!("{} fails: {error}", path.display()), &install),
        Ok(_) if rustix::process::geteuid().is_root() && !is_public(&path) => Check::warning(
            name,
            format!("jobs of other users cannot run {}", path.display()),
            &install,
        ),
        Ok(version) => Check::ok(name, format!("{} at {}", version.trim(), path.display())),
    }
}

fn is_public(path: &Path) -> bool {
    let allows = |it: &Path| fs::metadata(it).is_ok_and(|it| it.permissions().mode() & 0o001 != 0);
    path.ancestors().all(allows) && path.canonicalize().is_ok_and(|it| it.ancestors().all(allows))
}
