//! Finds the file that describes a project's environment, and reads what DRIGS needs from it. The `drigs` command reads a directory,
//! the HTTP API an upload, and a worker the files of a job that names no dependency file.

use std::{collections::BTreeSet, fmt, path::Path};

use toml::Value;

use super::project_files::{PYPROJECT, beside, lookup, parse};
pub use super::{
    manifest::{Lock, Manifest, require_extras},
    project_files::{Source, read, read_toml},
};
use crate::spec::{Draft, InputError, Span};
use drigs_core::model::{CudaVersion, DependencyFormat, LockTool, submit_context::SCRIPT};

const NONE_FOUND: &str = "this directory has no uv.lock or other lock file, pyproject.toml that describes a package, setup.py, requirements.txt or environment.yml";
/// Maximum number of files that a message names.
const MAX_NAMED: usize = 12;
/// Maximum number of subdirectories that are searched for a suggestion.
const MAX_SEARCHED: usize = 200;

/// The outcome of [`complete`].
#[derive(Debug)]
pub struct Choice {
    /// The place that asked for a project.
    pub span: Span,
    /// The files from which the environment is built.
    pub used: Vec<String>,
    /// The project's other dependency files.
    pub unused: Vec<String>,
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.used.is_empty() {
            true => write!(f, "the environment has only the packages of --with")?,
            false => write!(f, "the environment is built from {}", names(&self.used))?,
        }
        if !self.unused.is_empty() {
            write!(
                f,
                ", and not from {}; --project-file chooses another file",
                names(&self.unused)
            )?;
        }
        Ok(())
    }
}

/// Sets the dependency file of a project's job, and the CUDA version that it implies.
///
/// # Errors
/// As for [`find`], or nothing can be installed from the file, or the project lacks an extra.
pub fn complete(draft: &mut Draft, dir: &(impl Source + ?Sized)) -> Result<Choice, InputError> {
    let places = ["project_file", "project"].map(|field| draft.places.get(field).cloned());
    let span = places.into_iter().flatten().next().unwrap_or_else(|| Span::new("--project"));
    let command = match draft.env.get(SCRIPT) {
        Some(script) => vec![script.clone()],
        None => draft.command.iter().chain(&draft.args).flatten().cloned().collect(),
    };
    let (project, invalid) = (&mut draft.project, |cause: String| span.error(cause));
    project.file = match &project.file {
        Some(named) => Some(find_named(dir, named).map_err(invalid)?),
        None => find(dir, &command, !project.with.is_empty()).map_err(invalid)?,
    };
    let mut used = Vec::new();
    if let Some(file) = &project.file {
        project.min_cuda = project.min_cuda.or(implied_cuda(dir, file).map_err(invalid)?);
        used = files_of(dir, file);
        check_installable(dir, file).map_err(invalid)?;
    }
    let extras =
        check_extras(dir, project.file.as_deref(), &super::project::names(&project.extras));
    extras.map_err(|cause| draft.places.get("extras").unwrap_or(&span).error(cause))?;
    let own = project.file.as_ref().map(|it| beside(it, "")).unwrap_or_default();
    let parents = BTreeSet::from(["", "requirements/", &own]);
    let others = parents.into_iter().flat_map(|it| candidates(dir, it));
    Ok(Choice { unused: others.filter(|it| !used.contains(it)).collect(), used, span })
}

/// Returns the dependency file of the project in `dir` that runs `command`.
///
/// # Errors
/// There is no such file although one is needed, one cannot be read, or there are lock files of two programs.
pub fn find(
    dir: &(impl Source + ?Sized),
    command: &[String],
    is_optional: bool,
) -> Result<Option<String>, String> {
    if let Some(script) = script_of(command)
        && read(dir, script)?.is_some_and(|text| inline_metadata(&text).is_some())
    {
        return Ok(Some(script.to_owned()));
    }
    let found = find_in(dir, "")?;
    if found.is_some() || is_optional {
        return Ok(found);
    }
    let below = dir.list("").into_iter().filter(|it| it.ends_with('/')).take(MAX_SEARCHED);
    let others = Vec::from_iter(
        [String::new()].into_iter().chain(below).flat_map(|it| candidates(dir, &it)),
    );
    Err(match others.is_empty() {
        true => format!(
            "{NONE_FOUND}; name the packages with --with, as in `--with torch`, or change to the project's directory"
        ),
        false => format!(
            "{NONE_FOUND}; choose one of these with --project-file: {}. Or name the packages with --with",
            names(&others)
        ),
    })
}

/// Returns the format of `file`. Only its header tells a script named `setup.py` from a package's.
pub fn format_of(dir: &(impl Source + ?Sized), file: &str) -> Option<DependencyFormat> {
    let has_header =
        || matches!(read(dir, file), Ok(Some(text)) if inline_metadata(&text).is_some());
    match DependencyFormat::of(file)? {
        DependencyFormat::Setuptools if has_header() => Some(DependencyFormat::Script),
        format => Some(format),
    }
}

/// Returns the lock file that belongs to the dependency file `file`, if the project has one.
pub fn lock_of(dir: &(impl Source + ?Sized), file: &str) -> Option<String> {
    use DependencyFormat as Format;
    let lock = match format_of(dir, file)? {
        Format::UvProject => return uv_lock_of(dir, file),
        Format::Script => format!("{file}.lock"),
        Format::PixiLock | Format::ToolLock(_) | Format::Pylock => file.to_owned(),
        Format::Requirements | Format::CondaEnvironment | Format::Setuptools => return None,
    };
    dir.has(&lock).then_some(lock)
}

/// Returns the `pyproject.toml`, which need not exist, of the project's own package: the one beside `file`, or else above it.
pub fn package_of(dir: &(impl Source + ?Sized), file: &str) -> Option<String> {
    let all =
        Path::new(file).ancestors().skip(1).map(|it| it.join(PYPROJECT).display().to_string());
    all.into_iter().find(|it| Manifest::read(dir, it).ok().is_none_or(|it| it.is_package))
}

/// Returns `file`, and the other dependency files that a build from it reads.
pub fn files_of(dir: &(impl Source + ?Sized), file: &str) -> Vec<String> {
    use DependencyFormat as Format;
    let (manifest, package) = match format_of(dir, file) {
        None | Some(Format::Script | Format::CondaEnvironment) => (None, None),
        Some(Format::PixiLock) if dir.has(&beside(file, "pixi.toml")) => (Some("pixi.toml"), None),
        Some(Format::ToolLock(LockTool::Pipenv)) => (Some("Pipfile"), package_of(dir, file)),
        Some(Format::Requirements | Format::Pylock) => (None, package_of(dir, file)),
        Some(Format::UvProject | Format::Setuptools | Format::PixiLock | Format::ToolLock(_)) => {
            (None, Some(file.to_owned()))
        }
    };
    let package =
        package.iter().flat_map(|it| [PYPROJECT, "setup.py"].map(|name| beside(it, name)));
    let more =
        lock_of(dir, file).into_iter().chain(manifest.map(|it| beside(file, it))).chain(package);
    [file.to_owned()].into_iter().chain(more.filter(|it| it != file && dir.has(it))).collect()
}

/// Whether a path is usual for a dependency file. Only messages depend on this.
pub fn has_usual_name(file: &str) -> bool {
    let has = |words: &[&str]| words.iter().any(|it| file.to_lowercase().contains(it));
    match DependencyFormat::of(file) {
        _ if file.ends_with('/') => false,
        None => has(&["pipfile", "pixi.toml"]) || has(&["requirements"]) && has(&[".lock"]),
        Some(DependencyFormat::Script) => false,
        Some(DependencyFormat::Requirements) => has(&["requirement", "reqs"]),
        Some(DependencyFormat::CondaEnvironment) => has(&["environment", "conda", "env."]),
        Some(_) => !file.ends_with("setup.cfg"),
    }
}

/// Returns the dependency file that `--project-file` stands for.
fn find_named(dir: &(impl Source + ?Sized), named: &str) -> Result<String, String> {
    if DependencyFormat::of(named).is_some() {
        return Ok(named.to_owned());
    }
    if Path::new(named).ends_with("Pipfile") {
        return Err(format!(
            "a Pipfile is installed from its lock; run `pipenv lock`, and name {named}.lock"
        ));
    }
    let prefix = if named == "." { String::new() } else { format!("{named}/") };
    let found = if dir.has(named) { None } else { find_in(dir, &prefix)? };
    found.ok_or_else(|| {
        format!("`{named}` is not {}, or a directory with one", DependencyFormat::NAMES)
    })
}

/// Returns the dependency file in the directory `prefix`, which is empty or ends in `/`.
fn find_in(dir: &(impl Source + ?Sized), prefix: &str) -> Result<Option<String>, String> {
    let existing = |names: &[&str]| {
        Vec::from_iter(names.iter().map(|it| format!("{prefix}{it}")).filter(|it| dir.has(it)))
    };
    let first = |names: &[&str]| existing(names).into_iter().next();
    // A project with a lock of each group ran in 0.4.0.
    for locks in
        [&["uv.lock", "pixi.lock"][..], &["poetry.lock", "pdm.lock", "pylock.toml", "Pipfile.lock"]]
    {
        match &existing(locks)[..] {
            [] => {}
            [lock] => return Ok(Some(lock.clone())),
            [a, b, ..] => {
                return Err(format!(
                    "the project has both {a} and {b}; choose one with --project-file"
                ));
            }
        }
    }
    let manifest = Manifest::read(dir, prefix)?;
    if first(&["pixi.toml"]).is_some() || manifest.has_tool("pixi") {
        let pip = format!(", or install what pip would with `--project-file {prefix}{PYPROJECT}`");
        let pip = if manifest.has_project() { pip.as_str() } else { "" };
        return Err(format!("the pixi project has no pixi.lock; run `pixi lock`{pip}"));
    }
    let list = first(&["requirements.txt", "environment.yml", "environment.yaml"]);
    let own = match manifest.has_project() || manifest.has_tool("poetry") {
        true => first(&[PYPROJECT]),
        false => first(&["setup.py", PYPROJECT]).filter(|_| manifest.is_package),
    };
    match list.filter(|_| !manifest.lists_dependencies()).or(own) {
        None if first(&["Pipfile"]).is_some() => {
            Err(String::from("the Pipenv project has no Pipfile.lock; run `pipenv lock`"))
        }
        found => Ok(found),
    }
}

/// Returns the files in the directory `prefix` that seem to be dependency files.
fn candidates(dir: &(impl Source + ?Sized), prefix: &str) -> Vec<String> {
    let describes_project = |file: &str| {
        Manifest::read(dir, file).is_ok_and(|it| {
            it.has_project()
                || it.has_tool("poetry")
                || it.is_package && !dir.has(&beside(file, "setup.py"))
        })
    };
    let all = dir.list(prefix).into_iter().map(|name| format!("{prefix}{name}"));
    all.filter(|it| has_usual_name(it) && (!it.ends_with(PYPROJECT) || describes_project(it)))
        .collect()
}

/// Rejects a file from which an empty environment would be built.
fn check_installable(dir: &(impl Source + ?Sized), file: &str) -> Result<(), String> {
    let is_manifest = matches!(
        format_of(dir, file),
        Some(DependencyFormat::UvProject | DependencyFormat::Setuptools)
    );
    if !is_manifest || lock_of(dir, file).is_some() {
        return Ok(());
    }
    match Manifest::read(dir, file)? {
        it if it.is_package || it.has_project() || it.is_uv_root() => Ok(()),
        it if it.has_tool("poetry") => Err(String::from(
            "only Poetry can install this project, and it needs poetry.lock; run `poetry lock`",
        )),
        _ => Err(format!(
            "`{file}` describes no package and lists no dependencies; name another file, or the packages with --with"
        )),
    }
}

/// Rejects an extra that the project is known to lack. The worker checks those that only a build can list.
fn check_extras(
    dir: &(impl Source + ?Sized),
    file: Option<&str>,
    wanted: &[String],
) -> Result<(), String> {
    use DependencyFormat as Format;
    let known = match file.and_then(|it| Some((it, format_of(dir, it)?))) {
        _ if wanted.is_empty() => None,
        None | Some((_, Format::Script)) => Some(Vec::new()),
        Some((file, Format::UvProject | Format::Setuptools)) => Manifest::read(dir, file)?.extras(),
        Some((file, Format::Requirements)) => package_of(dir, file).is_none().then(Vec::new),
        Some((file, Format::Pylock | Format::ToolLock(LockTool::Pipenv))) => {
            Some(Lock::read(dir, file)?.extras)
        }
        Some((file, Format::ToolLock(LockTool::Pdm))) => {
            // Old locks have all groups, and do not list them.
            let locked = Some(Lock::read(dir, file)?.extras).filter(|it| !it.is_empty());
            let checked = locked.map_or(Ok(()), |known| require_extras(wanted, &known));
            return checked
                .map_err(|cause| format!("by {file}, {cause}, and more after `pdm lock -G :all`"));
        }
        Some((
            _,
            Format::ToolLock(LockTool::Poetry) | Format::PixiLock | Format::CondaEnvironment,
        )) => None,
    };
    known.map_or(Ok(()), |known| require_extras(wanted, &known))
}

fn names(files: &[String]) -> String {
    match files.split_at(files.len().min(MAX_NAMED)) {
        (all, []) => all.join(", "),
        (first, rest) => format!("{} and {} more", first.join(", "), rest.len()),
    }
}

/// Returns the CUDA version that the packages of `file` need: the lowest major version of the CUDA runtimes that it or its lock
/// file lists. Minor versions are compatible with each other.
///
/// # Errors
/// The file does not exist or cannot be read.
pub fn implied_cuda(
    dir: &(impl Source + ?Sized),
    file: &str,
) -> Result<Option<CudaVersion>, String> {
    let lock = lock_of(dir, file);
    let name = lock.as_deref().unwrap_or(file);
    let text = read(dir, name)?.ok_or_else(|| format!("`{file}` does not exist"))?;
    let majors: Vec<u32> = match (DependencyFormat::of(file), &lock) {
        (Some(DependencyFormat::PixiLock), _) => text.lines().filter_map(pixi_runtime).collect(),
        (Some(DependencyFormat::Requirements), _) => {
            let pins = text.split(['\r', '\n']).filter_map(|line| line.split_once("=="));
            pins.filter_map(|(name, version)| runtime_major(name, version)).collect()
        }
        (_, Some(_)) => {
            let packages = Lock::parse(name, &text)?.packages;
            packages.iter().filter_map(|(name, version)| runtime_major(name, version)).collect()
        }
        (_, None) => Vec::new(),
    };
    Ok(majors.into_iter().min().map(|major| CudaVersion { major, minor: 0 }))
}

/// Whether the project's own settings for uv have `exclude-newer`.
///
/// # Errors
/// A file cannot be read.
pub fn sets_exclude_newer(dir: &Path, file: &str) -> Result<bool, String> {
    let beside = dir.join(file).with_file_name("");
    let header = read(dir, file)?.as_deref().and_then(inline_metadata);
    let header = header.map(|text| parse(file, &text)).transpose()?;
    let projects = [header, read_toml(&*beside, PYPROJECT)?];
    let settings =
        projects.iter().flatten().filter_map(|it| lookup(it, &["tool", "uv"])?.as_table());
    let own = read_toml(&*beside, "uv.toml")?;
    Ok(settings.chain(&own).any(|it| it.contains_key("exclude-newer")))
}

/// Returns the flags that `[tool.drigs]` in the directory's `pyproject.toml` stands for, or `None` if there is no such table.
///
/// # Errors
/// The table is invalid.
pub fn default_flags(dir: &Path) -> Result<Option<Vec<String>>, String> {
    // A file without the table has no effect on a job, even if it is unreadable or invalid.
    let text = read(dir, PYPROJECT).ok().flatten().filter(|text| text.contains("drigs"));
    let Some(text) = text else { return Ok(None) };
    let pyproject = match parse(PYPROJECT, &text) {
        Err(_) if !text.contains("tool.drigs") => return Ok(None),
        parsed => parsed?,
    };
    let Some(table) = lookup(&pyproject, &["tool", "drigs"]) else { return Ok(None) };
    let mut flags = Vec::new();
    for (name, value) in table.as_table().ok_or("`tool.drigs` must be a table")? {
        for item in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
            match item {
                Value::Boolean(true) => flags.push(format!("--{name}")),
                Value::Boolean(false) if name == "project" => flags.push("--no-project".into()),
                Value::Boolean(false) => {}
                Value::String(text) => flags.push(format!("--{name}={text}")),
                Value::Integer(number) => flags.push(format!("--{name}={number}")),
                Value::Float(_) if name == "python" => {
                    return Err(String::from(
                        "put the version of `python` in quotes, because TOML reads 3.10 as 3.1",
                    ));
                }
                Value::Float(number) => flags.push(format!("--{name}={number}")),
                Value::Datetime(_) | Value::Array(_) | Value::Table(_) => {
                    return Err(format!(
                        "`{name}` must be a string, a number, true, or a list of strings, as for the flag --{name}"
                    ));
                }
            }
        }
    }
    Ok(Some(flags))
}

/// Returns the first word of `command` that ends in `.py`, unless it is outside the project.
fn script_of(command: &[String]) -> Option<&str> {
    let script = command.iter().find(|word| word.ends_with(".py"))?;
    let is_inside = !script.starts_with('/') && !script.split('/').any(|part| part == "..");
    is_inside.then(|| script.trim_start_matches("./"))
}

/// Returns the `uv.lock` beside `file`, or else that of the uv workspace whose member it describes.
fn uv_lock_of(dir: &(impl Source + ?Sized), file: &str) -> Option<String> {
    let locks = Path::new(file).ancestors().skip(1).map(|it| it.join("uv.lock"));
    let mut locks = locks.filter_map(|it| it.to_str().map(str::to_owned)).enumerate();
    let (depth, lock) = locks.find(|(_, it)| dir.has(it))?;
    let is_member = || {
        let (project, locked) = (read_toml(dir, file).ok()??, read_toml(dir, &lock).ok()??);
        let name = lookup(&project, &["project", "name"])?.as_str()?;
        let name = name.to_lowercase().replace(['_', '.'], "-");
        Some(lookup(&locked, &["manifest", "members"])?.as_array()?.contains(&name.into()))
    };
    (depth == 0 || is_member() == Some(true)).then_some(lock)
}

/// Returns the TOML text of a script's `script` block (<https://peps.python.org/pep-0723/>).
pub fn inline_metadata(script: &str) -> Option<String> {
    let lines = script.lines().skip_while(|line| *line != "# /// script");
    let comments: Vec<&str> = lines.skip(1).map_while(|line| line.strip_prefix('#')).collect();
    let end = comments.iter().rposition(|line| *line == " ///")?;
    Some(comments[..end].join("\n"))
}

fn runtime_major(package: &str, version: &str) -> Option<u32> {
    let package = package.trim().replace('_', "-");
    let is_runtime = ["nvidia-cuda-runtime", "cuda-version", "cudatoolkit"].contains(&&*package)
        || package.starts_with("nvidia-cuda-runtime-cu");
    version.trim().split('.').next()?.parse().ok().filter(|_| is_runtime)
}

/// Reads a line of `pixi.lock` that has a package's URL.
fn pixi_runtime(line: &str) -> Option<u32> {
    let (_, file) = line.rsplit_once('/')?;
    match line.trim_start_matches([' ', '-']).split_once(':')?.0 {
        // NAME-VERSION-BUILD.conda, where the name can contain `-`.
        "conda" => file.rsplit_once('-')?.0.rsplit_once('-').and_then(|(a, b)| runtime_major(a, b)),
        "pypi" => file.split_once('-').and_then(|(name, rest)| runtime_major(name, rest)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INLINE: &str =
        "#!/usr/bin/env python\r\n# /// script\r\n# dependencies = []\r\n# ///\r\n";
    const LISTED: &str = "[project]\nname = 'a'\ndependencies = []";

    fn project(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, text)| std::fs::write(dir.path().join(name), text).unwrap());
        dir
    }

    #[test]
    fn the_dependency_file_is_chosen_in_the_documented_order() {
        let requirements = ("requirements.txt", "");
        for (files, command, expected) in [
            (&[("a.py", INLINE), ("uv.lock", "")][..], "python3.12 -u ./a.py", "a.py"),
            (&[("a.py", INLINE), ("uv.lock", "")], "torchrun --nnodes 2 a.py", "a.py"),
            (&[("a.py", INLINE), ("uv.lock", "")], "python b.py a.py", "uv.lock"),
            (
                &[("a.py", "# /// script\nimport a"), requirements],
                "python a.py",
                "requirements.txt",
            ),
            (&[(PYPROJECT, LISTED), requirements], "sh", PYPROJECT),
            (&[(PYPROJECT, "[tool.ruff]"), requirements], "sh", "requirements.txt"),
            (&[(PYPROJECT, "[project]\nname = 'a'"), requirements], "sh", "requirements.txt"),
            (
                &[(PYPROJECT, "[project]\ndynamic = ['dependencies']"), requirements],
                "sh",
                PYPROJECT,
            ),
            (&[("environment.yaml", "")], "sh", "environment.yaml"),
            (&[("uv.lock", ""), ("pixi.lock", "")], "sh", "the project has both"),
            (&[("pixi.toml", "")], "sh", "the pixi project has no pixi.lock"),
            (&[(PYPROJECT, "a = 1\n[")], "sh", "line 2 of `pyproject.toml` is not valid TOML"),
            (&[(PYPROJECT, "[tool.poetry]")], "sh", PYPROJECT),
            (&[(PYPROJECT, "[tool.ruff]")], "sh", "this directory has no"),
            (&[(PYPROJECT, "[tool.ruff]"), ("setup.py", "")], "sh", "setup.py"),
            (&[(PYPROJECT, "[build-system]"), ("setup.cfg", "[metadata]")], "sh", PYPROJECT),
            (&[("setup.py", ""), requirements], "sh", "requirements.txt"),
            (&[(PYPROJECT, LISTED), ("pdm.lock", "")], "sh", "pdm.lock"),
            (&[("uv.lock", ""), ("poetry.lock", "")], "sh", "uv.lock"),
            (&[("pdm.lock", ""), ("poetry.lock", "")], "sh", "the project has both"),
            (&[("Pipfile", "")], "sh", "the Pipenv project has no Pipfile.lock"),
        ] {
            let words = Vec::from_iter(command.split(' ').map(String::from));
            let found = find(project(files).path(), &words, false)
                .map_or_else(|error| error, Option::unwrap);
            assert!(found.starts_with(expected), "{files:?} {command}: {found}");
        }
    }

    #[test]
    fn every_dependency_file_of_any_project_is_used_or_named() {
        let names = "uv.lock poetry.lock pdm.lock pylock.toml Pipfile setup.py requirements.txt dev-requirements.in environment.yml";
        let all = Vec::from_iter(
            names
                .split(' ')
                .map(|it| (it, ""))
                .chain([(PYPROJECT, LISTED), ("Pipfile.lock", "{}")]),
        );
        for set in 0..1_u32 << all.len() {
            let files =
                Vec::from_iter((0..all.len()).filter(|it| set >> it & 1 == 1).map(|it| all[it]));
            match complete(&mut Draft::default(), project(&files).path()) {
                Ok(Choice { used, unused, .. }) => {
                    assert_eq!(
                        used.len() + unused.len(),
                        files.len(),
                        "{files:?}: {used:?} {unused:?}"
                    );
                    assert_eq!(
                        used[0].contains("lock"),
                        files.iter().any(|it| it.0.contains("lock"))
                    );
                }
                Err(error) => {
                    let has_remedy = ["--project-file", "--with", "`pipenv lock`"]
                        .map(|it| error.to_string().contains(it));
                    assert!(has_remedy.contains(&true), "{files:?}: {error}");
                }
            }
        }
    }

    /// A driver that is too old for the locked PyTorch fails only at run time (pytorch/pytorch#190385).
    #[test]
    fn a_lock_implies_the_lowest_major_version_of_its_cuda_runtimes() {
        let uv = |name, version| format!("[[package]]\nname = '{name}'\nversion = '{version}'\n");
        let (old, new) =
            (uv("nvidia-cuda-runtime-cu12", "12.8.90"), uv("nvidia-cuda-runtime", "13.2"));
        let both = format!("{old}{new}");
        let conda = "- conda: https://example.org/noarch/cuda-version-12.9-h4f385c5_3.conda";
        let wheel = "  - pypi: https://example.org/nvidia_cuda_runtime-13.0.96-py3-none-any.whl";
        for (file, text, major) in [
            ("uv.lock", new.as_str(), Some(13)),
            ("uv.lock", &both, Some(12)),
            ("poetry.lock", &old, Some(12)),
            ("pylock.toml", &new.replace("package", "packages"), Some(13)),
            (
                "Pipfile.lock",
                r#"{"default": {"nvidia-cuda-runtime-cu11": {"version": "==11.8"}}}"#,
                Some(11),
            ),
            ("uv.lock", &uv("nvidia-ml-py", "13.5"), None),
            ("pixi.lock", conda, Some(12)),
            ("pixi.lock", wheel, Some(13)),
            ("requirements.txt", "nvidia-cuda-runtime-cu11==11.8.89 \\\n", Some(11)),
            ("requirements.txt", "# nvidia-cuda-runtime==13.0\ntorch", None),
        ] {
            let found = implied_cuda(project(&[(file, text)]).path(), file).unwrap();
            assert_eq!(found.map(|it| it.major), major, "{text}");
        }
    }

    #[test]
    fn only_the_drigs_table_gives_default_flags() {
        let flags = |text| default_flags(project(&[(PYPROJECT, text)]).path());
        assert_eq!(flags("[project]\nname = 'drigs'"), Ok(None));
        assert_eq!(flags("not TOML, drigs"), Ok(None));
        let table = "[tool.drigs]\ngpus = 1\nenv = ['A=1', 'B=-x']\nhold = true\nproject = false";
        let expected = "--env=A=1 --env=B=-x --gpus=1 --hold --no-project";
        assert_eq!(flags(table).unwrap().unwrap().join(" "), expected);
        assert!(flags("[tool.drigs]\nenv = {A = 1}").unwrap_err().contains("`env` must be"));
        assert!(flags("[tool.drigs]\ngpus =").unwrap_err().contains("line 2"));
    }

    #[test]
    fn a_projects_own_cutoff_is_found() {
        let setting = "[tool.uv]\nexclude-newer = '2024-01-01'";
        let header = "# /// script\n# [tool.uv]\n# exclude-newer = '2024-01-01'\n# ///";
        let sets = |name, text| sets_exclude_newer(project(&[(name, text)]).path(), name).unwrap();
        assert!(sets(PYPROJECT, setting) && sets("a.py", header));
        assert!(!sets(PYPROJECT, LISTED) && !sets("a.py", INLINE));
    }
}
