//! Finds the machine's directory.

use std::{os::unix::fs::MetadataExt as _, path::Path};

use anyhow::ensure;

use crate::{is_root, layout::Layout, unit_files::UnitFiles};

/// Returns the directory that a command means: the given one, or that of an existing installation, or the default. Fails if the caller
/// has only forgotten `sudo`.
pub fn layout(given: Option<&Path>) -> anyhow::Result<Layout> {
    let layout = match given {
        Some(dir) => Layout::at(dir.canonicalize().or_else(|_| std::path::absolute(dir))?),
        None => {
            let default = if is_root() { Layout::system() } else { Layout::personal()? };
            let units = [UnitFiles::of_host()?, UnitFiles::plain()?, UnitFiles::system()];
            let [own, plain, of_root] = units.map(|it| it.installed());
            let known = [Some(default.clone()), own, plain, Some(Layout::system()), of_root];
            known.into_iter().flatten().find(|it| it.settings().exists()).unwrap_or(default)
        }
    };
    ensure!(
        is_root() || !layout.settings().metadata().is_ok_and(|it| it.uid() == 0),
        "root has set up this machine in {}; repeat the command with sudo",
        layout.root.display()
    );
    Ok(layout)
}
