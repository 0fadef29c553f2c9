//! Points PyTorch's extensions and Numba to the attempt's [slot](crate::data::compile_caches). Both compare only the paths and times of
//! sources, so each set of packages has its own directory there.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::{ffi::OsStrExt as _, fs::symlink},
    path::{Path, PathBuf},
};

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{
    build::Build,
    installed, sources,
    store::{children, file_name, hash},
};
use drigs_core::model::Collect as _;

/// The file in a directory of Numba's that has the hashes of the modules from which it was compiled.
const MODULES: &str = "drigs-modules.json";

/// Sets the variables. `packages` is a hash of the installed packages. `is_private`: the working directory is the attempt's own.
pub fn configure(build: &mut Build<'_>, slot: &Path, packages: &str, is_private: bool) {
    // A setup command may patch any source, and a resumed job may have other sources at the same path.
    let job = (build.setup.command.is_some() || build.has_earlier_path).then_some(&build.job);
    let dir =
        slot.join(hash(&(packages, installed::own_contents(&build.prefix()), build.gpus(), job)));
    build.set_default("TORCH_EXTENSIONS_DIR", dir.join("extensions").display());
    let has_numba = installed::sites(&build.prefix()).any(|it| it.join("numba").is_dir());
    // After an error, Numba writes beside the sources, as by hand.
    if has_numba && (!is_private || link_project(&dir.join("numba")).is_ok()) {
        build.set_default("NUMBA_CACHE_DIR", dir.join("numba").display());
    }
}

/// Numba names a directory by the path of its sources, which differs for each attempt. Makes those names lead to lasting ones.
fn link_project(cache: &Path) -> io::Result<()> {
    fs::create_dir_all(cache)?;
    children(cache).filter(|it| it.is_symlink()).try_for_each(fs::remove_file)?;
    let mut dirs = BTreeMap::<PathBuf, BTreeMap<String, String>>::new();
    for (path, _) in sources::list(Path::new("."))?
        .into_iter()
        .filter(|(path, it)| it.is_file() && path.extension() == Some("py".as_ref()))
    {
        let module = file_name(&path).trim_end_matches("py").to_owned();
        dirs.entry(path.with_file_name(""))
            .or_default()
            .insert(module, blake3::hash(&fs::read(&path)?).to_string());
    }
    for (dir, modules) in dirs {
        let (lasting, absolute) =
            (cache.join(format!("project-{}", hash(&dir))), dir.canonicalize()?);
        let earlier: BTreeMap<String, String> = fs::read(lasting.join(MODULES))
            .ok()
            .and_then(|it| serde_json::from_slice(&it).ok())
            .unwrap_or_default();
        if earlier != modules {
            // Another project can have a module with the same name, size and time.
            let same = modules
                .iter()
                .filter(|(name, it)| earlier.get(*name) == Some(it))
                .map(|it| it.0)
                .into_set();
            children(&lasting)
                .filter(|it| !same.iter().any(|name| file_name(it).starts_with(*name)))
                .try_for_each(fs::remove_file)?;
            fs::create_dir_all(&lasting)
                .and_then(|()| fs::write(lasting.join(MODULES), serde_json::to_vec(&modules)?))?;
        }
        let sha1 = digest(&SHA1_FOR_LEGACY_USE_ONLY, absolute.as_os_str().as_bytes());
        let sha1 = String::from_iter(sha1.as_ref().iter().map(|it| format!("{it:02x}")));
        symlink(lasting, cache.join(format!("{}_{sha1}", file_name(&absolute))))?;
    }
    Ok(())
}
