//! Points PyTorch's extensions to the attempt's [slot](crate::data::compile_caches). PyTorch compares only the paths and times of sources,
//! so each set of packages has its own directory there.

use std::{fs, path::Path};

use super::{build::Build, installed, store::children};
use crate::shim::setup::key::hash;

/// Sets the variable. `packages` is a hash of the installed packages.
pub fn configure(build: &mut Build<'_>, slot: &Path, packages: &str) {
    // A setup command may patch any source, and a resumed job may have other sources at the same path.
    let job = (build.setup.command.is_some() || build.continues).then_some(&build.job);
    let dir =
        slot.join(hash(&(packages, installed::own_contents(&build.prefix()), build.gpus(), job)));
    build.set_default("TORCH_EXTENSIONS_DIR", dir.join("extensions").display());
    if let Some(path) = build.project_path.filter(|it| it.is_absolute()) {
        remove_extensions(&dir.join("extensions"), path);
    }
}

/// Deletes the extensions that were built from the project's files. Another upload may have had other sources with later times at `path`.
fn remove_extensions(cache: &Path, path: &Path) {
    let uses_project = |dir: &Path| {
        let text = fs::read_to_string(dir.join("build.ninja")).unwrap_or_default();
        path.parent().and_then(Path::to_str).is_some_and(|it| text.contains(it))
    };
    let all = children(cache).flat_map(|it| children(&it).chain([it.clone()]).collect::<Vec<_>>());
    all.filter(|it| uses_project(it)).for_each(|it| _ = fs::remove_dir_all(it));
}
