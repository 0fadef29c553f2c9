//! Finds the package managers on this machine.

use std::{
    collections::BTreeMap,
    env,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use parking_lot::Mutex;

use crate::system::tool;
use drigs_core::model::Capabilities;

/// The directory into which `drigs init` and `drigs join` install the package managers that a machine lacks.
pub const DIRECTORY_VARIABLE: &str = "DRIGS_TOOLS_DIR";
pub const NAMES: [&str; 3] = ["uv", "pixi", "micromamba"];
/// The first uv that can exempt a package from `--exclude-newer` (astral-sh/uv#16854).
pub const MIN_UV: &str = "0.9.25";
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// A file's inode and the time of its last change.
type Stamp = (u64, i64);

/// The result of [`is_supported`] for each file.
static CHECKED: Mutex<BTreeMap<PathBuf, (Stamp, bool)>> = Mutex::new(BTreeMap::new());

/// Returns the first of the [`candidates`] that is supported.
pub fn find(name: &str) -> Option<PathBuf> {
    candidates(name).find(|it| is_supported(name, it))
}

/// Returns the files with this name in [`DIRECTORY_VARIABLE`], and then in the worker's `PATH`.
pub fn candidates(name: &str) -> impl Iterator<Item = PathBuf> {
    let path = Vec::from_iter(env::var_os("PATH").iter().flat_map(env::split_paths));
    let dirs = env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from).into_iter().chain(path);
    // Jobs run in other directories.
    dirs.filter_map(move |dir| std::path::absolute(dir.join(name)).ok()).filter(|it| it.is_file())
}

/// Whether `path` is a file, and in the case of uv has at least the version [`MIN_UV`]. A new or changed uv is run to find out.
pub fn is_supported(name: &str, path: &Path) -> bool {
    let Some(file) = path.metadata().ok().filter(|it| it.is_file()) else { return false };
    let stamp = (file.ino(), file.ctime());
    match CHECKED.lock().get(path) {
        _ if name != "uv" => return true,
        Some((checked, result)) if *checked == stamp => return *result,
        Some(_) | None => {}
    }
    let Ok(text) = tool::output(Command::new(path).arg("--version"), VERSION_TIMEOUT) else {
        return false;
    };
    let numbers =
        |text: &str| Vec::from_iter(text.split('.').map_while(|it| it.parse::<u32>().ok()));
    let result = numbers(text.split_whitespace().nth(1).unwrap_or_default()) >= numbers(MIN_UV);
    CHECKED.lock().insert(path.to_owned(), (stamp, result));
    result
}

pub fn all() -> impl Iterator<Item = (&'static str, PathBuf)> {
    NAMES.into_iter().filter_map(|it| Some((it, find(it)?)))
}

/// Returns the capability of a worker that has the program. pixi and micromamba share one, because each can download the other.
pub fn capability(name: &str) -> Capabilities {
    if name == "uv" { Capabilities::UV } else { Capabilities::PIXI }
}

/// Returns everything that this worker supports.
pub fn capabilities() -> Capabilities {
    all().fold(Capabilities::ALL | Capabilities::LAYERS | Capabilities::SHELL, |set, (name, _)| {
        set | capability(name)
    })
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::*;

    #[test]
    fn only_a_uv_with_a_known_version_is_supported() {
        let dir = tempfile::tempdir().unwrap();
        let versions =
            ["0.4.30", "0.9.5", "0.9.25 (38fcac0f3 2026-01-13)", "0.12.21", "1.0.0", "", "main"];
        let supported = versions.map(|version| {
            let (script, path) =
                (dir.path().join("script"), dir.path().join(format!("uv{version}")));
            fs::write(&script, format!("#!/bin/sh\necho 'uv {version}'")).unwrap();
            fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
            // A file that this process has written may be open in another test's child, and then cannot be executed.
            assert!(Command::new("cp").args([&script, &path]).status().unwrap().success());
            is_supported("uv", &path)
        });
        assert_eq!(supported, [false, false, true, true, true, false, false]);
    }
}
