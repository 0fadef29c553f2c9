//! Points PyTorch's extensions and Numba to the attempt's [slot](crate::data::compile_caches). Both compare only the paths and times of
//! sources, so each set of packages has its own directory there.

use std::{
    fs, io,
    os::unix::{ffi::OsStrExt as _, fs::symlink},
    path::Path,
};

use data_encoding::HEXLOWER;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{
    build::Build,
    installed, sources,
    store::{children, file_name},
};
use crate::shim::setup::key::hash;
use drigs_core::model::Collect as _;

/// Sets the variables. `packages` is a hash of the installed packages. `is_private`: the working directory is the attempt's own.
pub fn configure(build: &mut Build<'_>, slot: &Path, packages: &str, is_private: bool) {
    // A setup command may patch any source, and a resumed job may have other sources at the same path.
    let job = (build.setup.command.is_some() || build.continues).then_some(&build.job);
    let dir =
        slot.join(hash(&(packages, installed::own_contents(&build.prefix()), build.gpus(), job)));
    build.set_default("TORCH_EXTENSIONS_DIR", dir.join("extensions").display());
    if let Some(path) = build.project_path.filter(|it| it.is_absolute()) {
        remove_extensions(&dir.join("extensions"), path);
    }
    let has_numba = installed::sites(&build.prefix()).any(|it| it.join("numba").is_dir());
    // After an error, Numba writes beside the sources, as by hand.
    if has_numba && (!is_private || link_project(&dir.join("numba")).is_ok()) {
        build.set_default("NUMBA_CACHE_DIR", dir.join("numba").display());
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

/// Numba names a directory by the path of its sources, which can differ for each attempt. Makes those names lead to lasting ones.
fn link_project(cache: &Path) -> io::Result<()> {
    fs::create_dir_all(cache)?;
    children(cache).filter(|it| it.is_symlink()).try_for_each(fs::remove_file)?;
    let files = sources::list(Path::new("."))?.into_keys();
    let modules = files.filter(|it| it.extension() == Some("py".as_ref()));
    for dir in modules.map(|it| it.with_file_name("")).into_set() {
        let (lasting, absolute) =
            (cache.join(format!("project-{}", hash(&dir.as_os_str()))), dir.canonicalize()?);
        fs::create_dir_all(&lasting)?;
        let sha1 = digest(&SHA1_FOR_LEGACY_USE_ONLY, absolute.as_os_str().as_bytes());
        let sha1 = HEXLOWER.encode(sha1.as_ref());
        symlink(lasting, cache.join(format!("{}_{sha1}", file_name(&absolute))))?;
    }
    Ok(())
}
