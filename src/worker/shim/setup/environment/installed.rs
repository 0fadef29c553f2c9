//! Reads the [records of installed packages](https://packaging.python.org/en/latest/specifications/recording-installed-packages/).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::build::Build;
use crate::{data::cache, shim::setup::command::SetupError};
use drigs_client::spec::dependency_file;

/// In a [`Saved`] script, stands for the environment's path.
const PLACEHOLDER: &str = "/drigs-virtual-environment";

/// A directory in the user's cache with hard links to the packages of one lock file, except those from the project's files.
pub struct Saved {
    path: PathBuf,
    venv: PathBuf,
}

impl Saved {
    pub fn of(build: &Build<'_>) -> Saved {
        let python = format!("{:?}", fs::canonicalize(build.python()).ok());
        let name = format!("{}-{:.8}", build.key, blake3::hash(python.as_bytes()).to_hex());
        Saved { path: build.cache.join("drigs-packages").join(name), venv: build.venv() }
    }

    /// Adds the packages to the environment. Returns whether they were saved.
    pub fn restore(&self) -> io::Result<bool> {
        link_packages(&self.path, &self.venv, PLACEHOLDER, &self.venv.to_string_lossy())?;
        Ok(self.path.exists())
    }

    pub fn save(&self) -> io::Result<()> {
        let draft = self.path.with_extension("draft");
        fs::create_dir_all(draft.with_file_name(""))?;
        let _lock = cache::lock(&self.path.with_extension("lock"), || ())?;
        if self.path.exists() {
            return Ok(());
        }
        crate::data::attempt_dir::remove_tree(&draft).and_then(|()| fs::create_dir(&draft))?;
        link_packages(&self.venv, &draft, &self.venv.to_string_lossy(), PLACEHOLDER)?;
        cache::sync(&draft)?;
        fs::rename(draft, &self.path)
    }
}

/// Returns the `.dist-info` directory of the package that was installed from `dir`.
pub fn from_dir(build: &Build<'_>, dir: &Path) -> Option<PathBuf> {
    let dir = dir.canonicalize().ok()?;
    from_dirs(&build.prefix()).find(|it| it.1 == dir).map(|it| it.0)
}

/// Returns the `.dist-info` directories of the packages that were installed from a directory, each with its canonical path.
pub fn from_dirs(prefix: &Path) -> impl Iterator<Item = (PathBuf, PathBuf)> + use<> {
    packages(prefix).filter_map(|package| {
        let source = local_source(&package)?.canonicalize().ok()?;
        source.is_dir().then_some((package, source))
    })
}

/// Returns the files of a package, relative to its `site-packages`.
pub fn files(package: &Path) -> io::Result<Vec<String>> {
    let mut rows = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .from_path(package.join("RECORD"))?;
    rows.records().map(|row| Ok(row?[0].to_owned())).collect()
}

/// Fails if the package from `dir` lacks one of the job's extras, about which pip and uv only warn.
pub fn require_extras(build: &Build<'_>, dir: &Path) -> Result<(), SetupError> {
    let metadata = from_dir(build, dir)
        .and_then(|it| fs::read_to_string(it.join("METADATA")).ok())
        .unwrap_or_default();
    let known =
        metadata.lines().filter_map(|it| it.strip_prefix("Provides-Extra: ").map(str::to_owned));
    dependency_file::require_extras(&build.wanted.extras, &Vec::from_iter(known))
        .map_err(SetupError::of_project)
}

/// Returns the `.dist-info` directories of an environment.
pub fn packages(venv: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    sites(venv).flat_map(list).filter(|it| it.extension().is_some_and(|it| it == "dist-info"))
}

/// Returns the `site-packages` directories of an environment.
pub fn sites(prefix: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let dirs = list(prefix.join("lib")).filter(|it| !it.is_symlink());
    dirs.map(|it| it.join("site-packages")).filter(|it| it.is_dir())
}

fn list(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    dir.read_dir().into_iter().flatten().flatten().map(|it| it.path())
}

/// Returns the file or directory from which a package was installed.
fn local_source(package: &Path) -> Option<PathBuf> {
    let origin: serde_json::Value =
        serde_json::from_slice(&fs::read(package.join("direct_url.json")).ok()?).ok()?;
    let path = origin["url"].as_str()?.strip_prefix("file://")?;
    Some(percent_encoding::percent_decode_str(path).decode_utf8_lossy().into_owned().into())
}

/// Links the files of the packages that have no [`local_source`]. Scripts are copied, with `new` in place of the path `old`.
fn link_packages(from: &Path, to: &Path, old: &str, new: &str) -> io::Result<()> {
    for package in packages(from).filter(|it| local_source(it).is_none()) {
        let site = package.strip_prefix(from).expect("it was listed there").with_file_name("");
        fs::create_dir_all(to.join(&site))?;
        for name in files(&package)? {
            let name = site.join(name);
            let (source, target) = (from.join(&name), to.join(&name));
            // Two packages can list one file, and one can list bytecode that was never written.
            if target.exists() || !source.is_file() {
                continue;
            }
            fs::create_dir_all(target.with_file_name(""))?;
            let script = name
                .with_file_name("")
                .ends_with("../bin")
                .then(|| fs::read_to_string(&source).ok())
                .flatten();
            if script.is_some() || fs::hard_link(&source, &target).is_err() {
                fs::copy(&source, &target)?;
            }
            script.into_iter().try_for_each(|text| fs::write(&target, text.replace(old, new)))?;
        }
    }
    Ok(())
}
