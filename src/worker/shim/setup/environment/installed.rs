//! Reads the [records of installed packages](https://packaging.python.org/en/latest/specifications/recording-installed-packages/).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Component, Path, PathBuf},
    time::SystemTime,
};

use serde::{Serialize, Serializer};
use serde_json::Value;

use super::{build::Build, package_list::local_path, requirements, snapshot, store::children};
use crate::shim::setup::{command::SetupError, key::hash};
use drigs_client::spec::{
    dependency_file,
    list_key::{option, string},
};
use drigs_core::model::Collect as _;

/// Where an installed package comes from.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub enum Origin {
    Index,
    /// A directory on this machine that serves as an index, as with `--find-links`. Only uv tells it from others.
    LocalIndex,
    Conda,
    Archive,
    /// With its commit, if that is recorded.
    Repository(Option<String>),
    /// A file or directory in the working directory.
    Project(#[serde(serialize_with = "serialize_path")] PathBuf),
    /// Any other directory.
    Directory,
}

fn serialize_path<S: Serializer>(path: &Path, to: S) -> Result<S::Ok, S::Error> {
    path.as_os_str().serialize(to)
}

pub fn origin(package: &Path, prefix: &Path) -> Origin {
    if fs::read(package.join("INSTALLER")).is_ok_and(|it| it.starts_with(b"conda")) {
        return Origin::Conda;
    }
    let Some(record) = direct_url(package) else {
        return if package.join("uv_cache.json").exists() {
            Origin::LocalIndex
        } else {
            Origin::Index
        };
    };
    let source = local_source(package).and_then(|it| it.canonicalize().ok());
    let below = |dir: &Path| {
        Some(Path::new(".").join(source.as_ref()?.strip_prefix(dir.canonicalize().ok()?).ok()?))
    };
    match (record["vcs_info"]["commit_id"].as_str(), below(Path::new("."))) {
        (Some(commit), _) => Origin::Repository(Some(commit.to_owned())),
        // pip keeps the clone of an editable package there.
        _ if below(prefix).is_some() => Origin::Repository(None),
        (None, Some(path)) => Origin::Project(path),
        (None, None) if record.get("dir_info").is_some() => Origin::Directory,
        (None, None) => Origin::Archive,
    }
}

/// Returns the normalized name of the package with this `.dist-info` directory.
pub fn name(package: &Path) -> Option<String> {
    requirements::name(package.file_stem()?.to_str()?.rsplit_once('-')?.0)
}

/// Returns the headers of a package's `METADATA`.
pub fn metadata(package: &Path) -> String {
    let text = fs::read_to_string(package.join("METADATA")).unwrap_or_default();
    String::from_iter(text.lines().take_while(|it| !it.is_empty()).map(|it| format!("{it}\n")))
}

/// Returns each `.dist-info` directory, with a number that changes when the package is installed again.
pub fn versions(prefix: &Path) -> BTreeSet<(PathBuf, u64)> {
    packages(prefix)
        .map(|it| (it.clone(), it.join("RECORD").metadata().map_or(0, |it| it.ino())))
        .into_set()
}

/// Returns a text that differs for environments with other versions or commits.
pub fn summary(prefix: &Path) -> String {
    let packages = packages(prefix)
        .map(|it| hash(&(it.strip_prefix(prefix).ok().map(Path::as_os_str), origin(&it, prefix))));
    String::from_iter(packages.into_set())
}

/// Returns a text that differs if the project's packages have installed other files. Editable ones install none of their sources.
pub fn own_contents(prefix: &Path) -> String {
    let mut files = BTreeSet::new();
    for (package, source) in from_dirs(prefix) {
        let is_editable = direct_url(&package).is_some_and(|it| it["dir_info"]["editable"] == true);
        let record = fs::read_to_string(package.join("RECORD")).unwrap_or_default();
        // Scripts and metadata have the attempt's path, as have the files that point to an editable package.
        for row in record.lines().filter(|it| !it.starts_with("../") && !it.contains(".dist-info/"))
        {
            let (name, hash) = row.split_once(',').unwrap_or_default();
            if !is_editable && !hash.starts_with(',') {
                files.insert(row.to_owned());
            } else if !name.ends_with(".pyc") {
                let contents = fs::read(package.with_file_name(name)).unwrap_or_default();
                let contents = snapshot::replace(&contents, &source.to_string_lossy(), "");
                files.insert(format!("{name},{}", blake3::hash(&contents)));
            }
        }
    }
    String::from_iter(files)
}

/// Maps the name of each installed package to `NAME==VERSION`. Leaves out packages from a directory or repository.
pub fn freeze(build: &Build<'_>) -> BTreeMap<String, String> {
    let pin = |path: PathBuf| {
        let (package, version) = path.file_stem()?.to_str()?.rsplit_once('-')?;
        let (package, origin) =
            (requirements::name(package)?, fs::read_to_string(path.join("direct_url.json")).ok());
        // conda's packages record the directory in which they were built.
        let is_release = origin.is_none_or(|it| it.contains("\"archive_info\""))
            || fs::read(path.join("INSTALLER")).is_ok_and(|it| it.starts_with(b"conda"));
        is_release.then(|| (package.clone(), format!("{package}=={version}")))
    };
    packages(&build.prefix()).filter_map(pin).into_map()
}

/// Describes the Python in `prefix` and the system, for which packages are chosen.
pub fn kind_of_worker(prefix: &Path) -> String {
    let python = sites(prefix).next().and_then(|it| Some(it.parent()?.file_name()?.to_owned()));
    let python = option(python.map(|it| string(&it.to_string_lossy())));
    format!("{python} {} {}", std::env::consts::ARCH, crate::system::sys::libc_version())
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

/// Returns the files of a package, relative to `prefix`.
pub fn paths(package: &Path, prefix: &Path) -> Vec<PathBuf> {
    let rows = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .from_path(package.join("RECORD"));
    let site = package.strip_prefix(prefix).unwrap_or(package).with_file_name("");
    let resolve = |row: csv::StringRecord| {
        Path::new(&row[0]).components().fold(site.clone(), |path, it| match it {
            Component::ParentDir => path.parent().unwrap_or(&path).to_owned(),
            other => path.join(other),
        })
    };
    rows.into_iter().flat_map(csv::Reader::into_records).flatten().map(resolve).collect()
}

/// Writes the current timestamps of `source` to the `uv_cache.json` of `package`, so that `uv run` does not build it again.
pub fn mark_current(package: &Path, source: &Path) -> io::Result<()> {
    let path = package.join("uv_cache.json");
    let mut info: serde_json::Map<_, _> = serde_json::from_slice(&fs::read(&path)?)?;
    for file in
        ["setup.py", "pyproject.toml"].map(|it| source.join(it)).iter().filter(|it| it.exists())
    {
        // uv takes the latest change among several files, so this makes one the latest.
        fs::set_permissions(file, file.metadata()?.permissions())?;
        let stat = file.metadata()?;
        let time = std::time::Duration::new(stat.ctime().unsigned_abs(), stat.ctime_nsec() as u32);
        info.insert("timestamp".into(), serde_json::to_value(SystemTime::UNIX_EPOCH + time)?);
    }
    for (name, time) in
        info.get_mut("directories").and_then(|it| it.as_object_mut()).into_iter().flatten()
    {
        if let Ok(stat) = source.join(name).metadata() {
            *time = stat.created().map_or(Ok(stat.ino().into()), serde_json::to_value)?;
        }
    }
    // The file may be a link to the saved one.
    fs::remove_file(&path)?;
    fs::write(path, serde_json::to_vec(&info)?)
}

/// Fails if the package from `dir` lacks one of the job's extras, about which pip and uv only warn.
pub fn require_extras(build: &Build<'_>, dir: &Path) -> Result<(), SetupError> {
    let metadata = from_dir(build, dir).map(|it| metadata(&it)).unwrap_or_default();
    let known =
        metadata.lines().filter_map(|it| it.strip_prefix("Provides-Extra: ").map(str::to_owned));
    dependency_file::require_extras(&build.wanted.extras, &Vec::from_iter(known))
        .map_err(SetupError::of_project)
}

/// Returns the `.dist-info` directories of an environment.
pub fn packages(venv: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    sites(venv)
        .flat_map(|it| children(&it))
        .filter(|it| it.extension().is_some_and(|it| it == "dist-info"))
}

/// Returns the `site-packages` directories of an environment.
pub fn sites(prefix: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let dirs = children(&prefix.join("lib")).filter(|it| !it.is_symlink());
    dirs.map(|it| it.join("site-packages")).filter(|it| it.is_dir())
}

fn direct_url(package: &Path) -> Option<Value> {
    serde_json::from_slice(&fs::read(package.join("direct_url.json")).ok()?).ok()
}

/// Returns the file or directory from which a package was installed.
fn local_source(package: &Path) -> Option<PathBuf> {
    local_path(direct_url(package).filter(|it| it.get("vcs_info").is_none())?["url"].as_str()?)
}
