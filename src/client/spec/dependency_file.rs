//! Finds the file that describes a project's environment, and reads what DRIGS needs from it. The `drigs` command reads a directory,
//! the HTTP API an upload, and a worker the files of a job that names no dependency file.

use std::{fs::File, io::Read as _, path::Path};

use toml::{Table, Value};

use crate::spec::{Draft, InputError, Span};
use drigs_core::model::{CudaVersion, DependencyFormat, submit_context::SCRIPT};

const PYPROJECT: &str = "pyproject.toml";
/// Maximum size of a dependency file in bytes.
const MAX_SIZE: u64 = 16 << 20;

/// The files of a project.
pub trait Source {
    /// Returns the first `limit` bytes of a regular file, or `None` if there is none.
    ///
    /// # Errors
    /// The file cannot be read.
    fn read(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>, String>;

    fn has(&self, name: &str) -> bool {
        self.read(name, 0) != Ok(None)
    }
}

impl Source for Path {
    fn read(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>, String> {
        let (path, mut bytes) = (self.join(name), Vec::new());
        let read = || File::open(&path)?.take(limit).read_to_end(&mut bytes);
        let found = path.is_file().then(read).transpose().map_err(|it| it.to_string())?;
        Ok(found.map(|_| bytes))
    }
}

/// Sets the dependency file of a project's job, and the CUDA version that it implies. Returns the place that asked for a project.
///
/// # Errors
/// As for [`find`], or the file has an unknown format.
pub fn complete(draft: &mut Draft, dir: &(impl Source + ?Sized)) -> Result<Span, InputError> {
    let places = ["project_file", "project"].map(|field| draft.places.get(field).cloned());
    let span = places.into_iter().flatten().next().unwrap_or_else(|| Span::new("--project"));
    let command = match draft.env.get(SCRIPT) {
        Some(script) => vec![script.clone()],
        None => draft.command.iter().chain(&draft.args).flatten().cloned().collect(),
    };
    let found = draft.project.file.clone().map_or_else(|| find(dir, &command), Ok);
    let file = found.map_err(|cause| span.error(cause))?;
    if DependencyFormat::of(&file).is_none() {
        return Err(span.error(format!("`{file}` is not {}", DependencyFormat::NAMES)));
    }
    let implied = implied_cuda(dir, &file).map_err(|cause| span.error(cause))?;
    draft.project.min_cuda = draft.project.min_cuda.or(implied);
    draft.project.file = Some(file);
    Ok(span)
}

/// Returns the dependency file of the project in `dir` that runs `command`.
///
/// # Errors
/// There is no such file, one cannot be read, or there are lock files of two programs.
pub fn find(dir: &(impl Source + ?Sized), command: &[String]) -> Result<String, String> {
    if let Some(script) = script_of(command)
        && read(dir, script)?.is_some_and(|text| inline_metadata(&text).is_some())
    {
        return Ok(script.to_owned());
    }
    let has = |name: &&str| dir.has(name);
    match ["uv.lock", "pixi.lock"].into_iter().filter(has).collect::<Vec<_>>()[..] {
        [] => {}
        [lock] => return Ok(lock.to_owned()),
        _ => {
            return Err(String::from(
                "the project has both uv.lock and pixi.lock; choose one with --project-file",
            ));
        }
    }
    let pyproject = read_toml(dir, PYPROJECT)?;
    let get = |path: &[&str]| lookup(pyproject.as_ref()?, path);
    if has(&"pixi.toml") || get(&["tool", "pixi"]).is_some() {
        return Err(String::from("the pixi project has no pixi.lock; run `pixi lock`"));
    }
    let dynamic = get(&["project", "dynamic"]).and_then(Value::as_array);
    let lists_dependencies = get(&["project", "dependencies"]).is_some()
        || dynamic.is_some_and(|keys| keys.contains(&Value::from("dependencies")));
    let others = ["requirements.txt", "environment.yml", "environment.yaml"];
    let other = others.into_iter().find(has).filter(|_| !lists_dependencies);
    other.or(get(&["project"]).map(|_| PYPROJECT)).map(str::to_owned).ok_or_else(|| {
        String::from(
            "this directory has no uv.lock, pixi.lock, pyproject.toml with a [project] table, requirements.txt or environment.yml, and the command names no script with a `# /// script` header; change to the project's directory, name a file with --project-file, or use --files .",
        )
    })
}

/// Returns the lock file that belongs to the dependency file `file`, if the project has one.
pub fn lock_of(dir: &(impl Source + ?Sized), file: &str) -> Option<String> {
    let lock = match DependencyFormat::of(file)? {
        DependencyFormat::UvProject => return uv_lock_of(dir, file),
        DependencyFormat::Script => format!("{file}.lock"),
        DependencyFormat::PixiLock => file.to_owned(),
        DependencyFormat::Requirements | DependencyFormat::CondaEnvironment => return None,
    };
    dir.has(&lock).then_some(lock)
}

/// Returns the CUDA version that the packages of `file` need: the lowest major version of the CUDA runtimes that it or its lock
/// file lists. Minor versions are compatible with each other.
///
/// # Errors
/// The file does not exist or cannot be read.
fn implied_cuda(dir: &(impl Source + ?Sized), file: &str) -> Result<Option<CudaVersion>, String> {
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
            let lock = parse(name, &text)?;
            let packages = lock.get("package").and_then(Value::as_array).into_iter().flatten();
            let major =
                |it: &Value| runtime_major(it.get("name")?.as_str()?, it.get("version")?.as_str()?);
            packages.filter_map(major).collect()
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
fn inline_metadata(script: &str) -> Option<String> {
    let lines = super::strip_bom(script).lines().skip_while(|line| *line != "# /// script");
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

fn lookup<'a>(table: &'a Table, path: &[&str]) -> Option<&'a Value> {
    let (first, rest) = path.split_first()?;
    rest.iter().try_fold(table.get(*first)?, |value, key| value.get(key))
}

fn read_toml(dir: &(impl Source + ?Sized), name: &str) -> Result<Option<Table>, String> {
    read(dir, name)?.map(|text| parse(name, &text)).transpose()
}

fn parse(name: &str, text: &str) -> Result<Table, String> {
    let text = super::strip_bom(text);
    text.parse().map_err(|error: toml::de::Error| {
        let before = text.as_bytes().iter().take(error.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|byte| **byte == b'\n').count();
        format!("line {line} of `{name}` is not valid TOML: {}", error.message())
    })
}

/// Reads a file of the project. Returns `None` if there is none.
fn read(dir: &(impl Source + ?Sized), name: &str) -> Result<Option<String>, String> {
    let bytes = dir.read(name, MAX_SIZE + 1);
    let Some(bytes) = bytes.map_err(|error| format!("cannot read `{name}`: {error}"))? else {
        return Ok(None);
    };
    if bytes.len() as u64 > MAX_SIZE {
        return Err(format!("`{name}` is larger than the limit of 16 MiB"));
    }
    // `pip freeze` in PowerShell writes UTF-16, and a script may have any encoding.
    let text = drigs_core::model::text::decode(&bytes);
    Ok(Some(text.unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned())))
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
            (&[(PYPROJECT, "[tool.poetry]")], "sh", "this directory has no"),
        ] {
            let words = Vec::from_iter(command.split(' ').map(String::from));
            let found = find(project(files).path(), &words).unwrap_or_else(|error| error);
            assert!(found.starts_with(expected), "{files:?} {command}: {found}");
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
