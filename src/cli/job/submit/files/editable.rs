//! Finds the ways in which a job's Python would import the originals of its uploaded files.
//!
//! The job is not redirected to the copy: that lacks ignored build products, and `PYTHONPATH` would also hide other packages.

use std::{
    collections::BTreeSet,
    env,
    ffi::OsString,
    fs,
    os::unix::ffi::OsStringExt as _,
    path::{Component, Path, PathBuf},
};

use percent_encoding::percent_decode_str;

use drigs_client::spec::files::Selection;
use drigs_core::model::{Collect as _, JobSpec, submit_context};

/// The start of the names that setuptools gives to its link trees and import hooks. Its hook yields to `PYTHONPATH`.
const SETUPTOOLS_PREFIX: &str = "__editable__";

/// A directory on this machine from which Python imports.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    directory: PathBuf,
    /// What makes Python import from it.
    origin: String,
    /// Whether an import hook or a tree of links decides where the packages are, so that `PYTHONPATH` may not override it.
    has_hook: bool,
}

/// Returns a warning for each editable install and `PYTHONPATH` entry that leads to the original of an uploaded module.
pub fn warnings(spec: &JobSpec, selection: &Selection) -> Vec<String> {
    let is_module = |path: &Path| path.extension().is_some_and(|it| it == "py");
    let modules = || selection.files.iter().filter(move |(name, _)| is_module(name));
    if spec.uses_container() || modules().next().is_none() {
        return Vec::new();
    }
    let search_path: Vec<PathBuf> =
        variable(spec, "PYTHONPATH").iter().flat_map(env::split_paths).collect();
    let mut sources = BTreeSet::new();
    for prefix in prefixes(spec) {
        sources.extend(site_directories(&prefix).flat_map(|site| installs(&site, &prefix)));
    }
    let absolute = search_path.iter().filter(|it| it.is_absolute());
    sources.extend(absolute.flat_map(fs::canonicalize).map(|directory| Source {
        directory,
        origin: String::from("an entry of PYTHONPATH"),
        has_hook: false,
    }));
    let warning = |Source { directory, origin, has_hook }| {
        let (name, below) = modules()
            .find_map(|(name, it)| Some((name, it.path.strip_prefix(&directory).ok()?)))?;
        let copy = name.ancestors().nth(below.iter().count()).filter(|_| name.ends_with(below));
        let remedy = match copy {
            Some(copy) if !has_hook => {
                let mut leading = search_path.iter().take_while(|it| {
                    it.is_relative() || !fs::canonicalize(it).is_ok_and(|it| it == directory)
                });
                if leading.any(|it| it.is_relative() && without_dots(it) == copy) {
                    return None;
                }
                let copy = if copy.as_os_str().is_empty() { Path::new(".") } else { copy };
                format!("add -e PYTHONPATH={}", copy.display())
            }
            Some(_) | None => String::from("upload the whole project and install it in the job"),
        };
        Some(format!(
            "`{}` is {origin}, so the job may import your original files, with later edits. To import the uploaded copy, {remedy}",
            directory.display()
        ))
    };
    sources.into_iter().filter_map(warning).collect()
}

fn without_dots(path: &Path) -> PathBuf {
    path.components().filter(|it| *it != Component::CurDir).collect()
}

fn variable(spec: &JobSpec, name: &str) -> Option<String> {
    let captured = || submit_context::captured(&spec.env).find(|it| it.0 == name).map(|it| it.1);
    spec.env.get(name).cloned().or_else(captured)
}

/// Returns the roots of the Python installations that the job may use: its environment, or else the user's and the machine's
/// packages, and those whose `bin` is in its command or `PATH`.
fn prefixes(spec: &JobSpec) -> BTreeSet<PathBuf> {
    let names =
        [submit_context::VIRTUAL_ENV, "VIRTUAL_ENV", submit_context::CONDA_PREFIX, "CONDA_PREFIX"];
    let mut prefixes = match names.iter().find_map(|name| variable(spec, name)) {
        Some(root) => vec![PathBuf::from(root)],
        None => env::home_dir()
            .iter()
            .map(|it| it.join(".local"))
            .chain(["/usr/local".into()])
            .collect(),
    };
    let words = spec.command.iter().flat_map(|it| it.split_whitespace());
    let mut directories: Vec<_> =
        words.filter_map(|it| Some(Path::new(it).parent()?.to_owned())).collect();
    directories.extend(variable(spec, "PATH").iter().flat_map(env::split_paths));
    let bins = directories.iter().filter(|it| it.is_absolute() && it.ends_with("bin"));
    prefixes.extend(bins.filter_map(|it| it.parent().map(Path::to_owned)));
    prefixes.iter().flat_map(fs::canonicalize).into_set()
}

fn site_directories(prefix: &Path) -> impl Iterator<Item = PathBuf> {
    let versions = entries(&prefix.join("lib")).into_iter();
    let versions = versions.filter(|it| starts_with(it, "python") || starts_with(it, "pypy"));
    versions
        .flat_map(|it| [it.join("site-packages"), it.join("dist-packages")])
        .flat_map(fs::canonicalize)
}

/// Returns the directories in a site directory's `.pth` files, and the projects that are editable by other means (PEP 610).
fn installs(site: &Path, prefix: &Path) -> Vec<Source> {
    let origin = format!("an editable install in `{}`", prefix.display());
    let source = |directory, has_hook| Source { directory, origin: origin.clone(), has_hook };
    let (entries, mut sources) = (entries(site), Vec::new());
    sources.extend(entries.iter().flat_map(|it| listed(it, site)).map(|it| source(it, false)));
    for info in &entries {
        let Some(project) = editable_project(info) else { continue };
        let record = fs::read_to_string(info.join("RECORD")).unwrap_or_default();
        let files = record.lines().filter_map(|line| line.split(',').next());
        let files: Vec<&str> = files.filter(|it| !it.contains('/')).collect();
        match files.iter().find(|it| it.ends_with(".py")) {
            Some(hook) => match mapped(&site.join(hook)) {
                Some(directories) => {
                    sources.extend(directories.into_iter().map(|it| source(it, false)))
                }
                None => sources.push(source(project, true)),
            },
            None if files.iter().all(|it| listed(&site.join(it), site).is_empty()) => {
                sources.push(source(project, true));
            }
            None => {}
        }
    }
    sources
}

/// Returns the directories that hold the packages of a setuptools import hook, or `None` for another hook or a renamed package.
fn mapped(hook: &Path) -> Option<Vec<PathBuf>> {
    let text = fs::read_to_string(hook).ok().filter(|_| starts_with(hook, SETUPTOOLS_PREFIX))?;
    let line = text.lines().find(|it| it.starts_with("MAPPING") && !it.contains(['"', '\\']))?;
    let strings: Vec<&str> = line.split('\'').skip(1).step_by(2).collect();
    let parent = |[name, path]: &[&str; 2]| {
        fs::canonicalize(path.strip_suffix(&format!("/{}", name.replace('.', "/")))?).ok()
    };
    strings.as_chunks::<2>().0.iter().map(parent).collect()
}

/// Returns the directories outside `site` that `file` adds to the search path, if it is a `.pth` file.
fn listed(file: &Path, site: &Path) -> Vec<PathBuf> {
    let is_pth = file.extension().is_some_and(|it| it == "pth");
    let text = if is_pth { fs::read_to_string(file).unwrap_or_default() } else { String::new() };
    let paths = text.lines().flat_map(|line| fs::canonicalize(site.join(line.trim_end())));
    paths.filter(|it| !it.starts_with(site) && !starts_with(it, SETUPTOOLS_PREFIX)).collect()
}

fn editable_project(dist_info: &Path) -> Option<PathBuf> {
    let json = fs::read(dist_info.join("direct_url.json")).ok()?;
    let json: serde_json::Value = serde_json::from_slice(&json).ok()?;
    let url = json["url"].as_str().filter(|_| json["dir_info"]["editable"] == true)?;
    let path = percent_decode_str(url.strip_prefix("file://")?).collect();
    fs::canonicalize(OsString::from_vec(path)).ok()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()).collect()
}

fn starts_with(path: &Path, prefix: &str) -> bool {
    path.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(prefix.as_bytes()))
}
