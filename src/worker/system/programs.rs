//! Finds the package managers on this machine.

use std::{env, path::PathBuf};

use crate::system::tool::on_path;
use drigs_core::model::{Capabilities, PackageManager};

/// The directory into which `drigs init` and `drigs join` install the package managers that a machine lacks.
pub const DIRECTORY_VARIABLE: &str = "DRIGS_TOOLS_DIR";

/// Returns the program from [`DIRECTORY_VARIABLE`], or else from the worker's `PATH`.
pub fn find(manager: PackageManager) -> Option<PathBuf> {
    let own = env::var_os(DIRECTORY_VARIABLE).map(|dir| PathBuf::from(dir).join(manager.program()));
    let found = own.filter(|path| path.is_file()).or_else(|| on_path(manager.program()))?;
    // Jobs run in other directories.
    std::path::absolute(found).ok()
}

pub fn all() -> impl Iterator<Item = (PackageManager, PathBuf)> {
    PackageManager::ALL.into_iter().filter_map(|it| Some((it, find(it)?)))
}

/// Returns everything that this worker supports.
pub fn capabilities() -> Capabilities {
    all().fold(Capabilities::ALL, |set, (manager, _)| set | manager.capability())
}
