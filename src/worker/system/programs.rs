//! Finds the package managers on this machine.

use std::{env, path::PathBuf};

use crate::system::tool::on_path;
use drigs_core::model::Capabilities;

/// The directory into which `drigs init` and `drigs join` install the package managers that a machine lacks.
pub const DIRECTORY_VARIABLE: &str = "DRIGS_TOOLS_DIR";
pub const NAMES: [&str; 3] = ["uv", "pixi", "micromamba"];

/// Returns the program from [`DIRECTORY_VARIABLE`], or else from the worker's `PATH`.
pub fn find(name: &str) -> Option<PathBuf> {
    let own = env::var_os(DIRECTORY_VARIABLE).map(|dir| PathBuf::from(dir).join(name));
    let found = own.filter(|path| path.is_file()).or_else(|| on_path(name))?;
    // Jobs run in other directories.
    std::path::absolute(found).ok()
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
