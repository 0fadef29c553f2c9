//! Finds the packages that [`pip`] and [`uv`] would install now, with dry runs of their commands.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::{
    build::Build,
    extensions, installed, installer,
    package_list::{self, Source},
    pip, requirements,
    steps::Packages,
    store::children,
    tool::{self, Tool},
    uv,
};
use crate::data::attempt_dir::remove_tree;
use crate::shim::setup::command::{SetupError, cannot};
use drigs_client::spec::dependency_file::Manifest;

pub type Plan<'a> = &'a dyn Fn(&Build<'_>, Option<&Packages>) -> Result<Vec<String>, SetupError>;

/// Returns the list for what `plan` would install, and for what it has installed in order to find that out.
///
/// uv runs a package's build to learn its requirements. If those of the project's packages are `known`, it gets a copy of the project
/// that states them.
pub fn resolve(
    build: &Build<'_>,
    known: Option<&Packages>,
    plan: Plan<'_>,
) -> Result<Vec<String>, SetupError> {
    let unwritable = |error| cannot("write to", &build.dir, &error);
    let (here, copy) = (std::env::current_dir().map_err(unwritable)?, build.dir.join("project"));
    let before = installed::freeze(build);
    installer::write_pins(build)?;
    if let Some(packages) = known.filter(|it| !it.is_empty()) {
        remove_tree(&copy)
            .and_then(|()| mirror(Path::new("."), &here, &copy, packages))
            .map_err(unwritable)?;
        std::env::set_current_dir(&copy).map_err(unwritable)?;
    }
    let (planned, root) = (plan(build, known), std::env::current_dir());
    std::env::set_current_dir(&here).map_err(unwritable)?;
    let roots = [root.map_err(unwritable)?, here];
    let installed =
        installed::freeze(build).into_iter().filter(|(name, pin)| before.get(name) != Some(pin));
    let mut lines = Vec::from_iter(installed.map(|it| it.1));
    for line in planned? {
        lines.push(match line.split_once(" @ ") {
            Some((name, url)) => {
                with_hash(build, package_list::line(name, url, &roots, &build.inputs.private))?
            }
            None => line,
        });
    }
    let mut lines = package_list::merge(&lines);
    // The dependency files install the project's packages.
    lines.retain(|it| !it.contains(" @ ./"));
    Ok(lines)
}

/// Plans [`pip::install_requirements`].
pub fn requirements_file(
    build: &Build<'_>,
    known: Option<&Packages>,
) -> Result<Vec<String>, SetupError> {
    let (file, lines) =
        (installer::install(build).arg("-r").arg(build.path()), requirements::read(&build.path()));
    extensions::prepare(build, &lines, Some(&file))?;
    let is_same = |a: &Path, b: &Path| a.canonicalize().ok() == b.canonicalize().ok();
    let is_listed = |dir: &PathBuf| {
        lines.iter().filter_map(|it| requirements::directory(it)).any(|it| is_same(&it, dir))
    };
    let builds = |dir: &PathBuf| known.is_none_or(|it| it.keys().any(|it| is_same(it, dir)));
    let extras = &build.wanted.extras;
    let Some(dir) =
        pip::own_dir(build).filter(|it| (!is_listed(it) || !extras.is_empty()) && builds(it))
    else {
        return dry_run(build, &file);
    };
    let with_own = |tool: Tool| {
        dry_run(
            build,
            &pip::with_package(
                build,
                &pip::without_waiting(build, tool, &lines),
                &dir,
                extras,
                "-e ",
            )?,
        )
    };
    let error = match with_own(file.copy()) {
        Ok(plan) => return Ok(plan),
        Err(error) => error,
    };
    let is_unreachable = tool::is_unreachable(&error.output);
    if is_unreachable && !lines.is_empty() && !lines.iter().any(|it| it.starts_with("--no-index")) {
        return Err(error);
    }
    // The file's versions win, and the job may not need the package.
    let plan = dry_run(build, &file)?;
    let pins = build.write(
        "pins.txt",
        &Vec::from_iter(plan.iter().filter(|it| !it.contains(" @ file:")).cloned()),
    )?;
    let own = (!is_unreachable)
        .then(|| with_own(installer::install(build).arg("--overrides").arg(pins)).ok())
        .flatten();
    Ok([own.unwrap_or_default(), plan].concat())
}

/// Plans [`pip::install_package`].
pub fn package(build: &Build<'_>, _: Option<&Packages>) -> Result<Vec<String>, SetupError> {
    let manifest = Manifest::read(Path::new("."), build.file)?;
    let plan = |groups: &[String]| {
        let (call, dir) = (pip::package_call(build, groups), build.project_dir());
        let call = match manifest.is_virtual() {
            true => call.arg("-r").arg(dir.join("pyproject.toml")).args(build.extras("--extra")),
            false => pip::with_package(build, &call, &dir, &build.wanted.extras, "")?,
        };
        extensions::prepare(build, &[], Some(&call))?;
        dry_run(build, &call)
    };
    let groups = pip::optional_groups(build, &manifest);
    match plan(&groups) {
        Err(error) if !groups.is_empty() && !tool::is_unreachable(&error.output) => plan(&[]),
        result => result,
    }
}

/// Plans [`uv::sync`].
pub fn sync(build: &Build<'_>, is_script: bool) -> Result<Vec<String>, SetupError> {
    dry_run(build, &uv::sync_call(build, is_script)?).map_err(|it| uv::explain_python(build, it))
}

/// Plans the packages of `--with`.
pub fn additional(build: &Build<'_>, _: Option<&Packages>) -> Result<Vec<String>, SetupError> {
    dry_run(build, &pip::additional_call(build)?)
}

fn dry_run(build: &Build<'_>, tool: &Tool) -> Result<Vec<String>, SetupError> {
    Ok(installer::planned(&installer::output(build, tool, true)?).collect())
}

/// Adds the hash of its contents to the line of an archive, because the same URL may have others later.
fn with_hash(build: &Build<'_>, line: String) -> Result<String, SetupError> {
    let lines = [line.clone()];
    let url = match package_list::pins(&lines).next().map(|it| it.source) {
        Some(Source::Url(url))
            if package_list::commit(url).is_none() && !url.contains("sha256=") =>
        {
            url
        }
        Some(Source::Local(url))
            if package_list::local_path(url).is_some_and(|it| it.is_file()) =>
        {
            url
        }
        _ => return Ok(line),
    };
    let name = line.split(' ').next().unwrap_or_default();
    let file =
        build.write("archive.txt", &[format!("{name} @ {}", build.with_credentials(url))])?;
    let compile = build.manager("pip compile").args([
        "--quiet",
        "--no-deps",
        "--generate-hashes",
        "--python",
    ]);
    let output = compile
        .arg(build.python())
        .args((!build.is_on("UV_OFFLINE")).then_some("--refresh"))
        .arg(file)
        .read()?;
    let hash = output.split("--hash=sha256:").nth(1).and_then(|it| it.get(..64));
    let hash =
        hash.ok_or_else(|| format!("uv gives no hash for {name}; upgrade it on this worker"))?;
    Ok(package_list::with_fragment(&line, &format!("sha256={hash}")))
}

/// Makes `copy` a directory with links to the files of `dir`, in which each of the `packages` has a `pyproject.toml` with its metadata.
fn mirror(dir: &Path, here: &Path, copy: &Path, packages: &Packages) -> io::Result<()> {
    fs::create_dir(copy.join(dir).components().as_path())?;
    let metadata = packages.get(dir);
    for path in children(dir).filter(|it| metadata.is_none() || !it.ends_with("pyproject.toml")) {
        match packages.keys().any(|it| it.starts_with(&path)) {
            true => mirror(&path, here, copy, packages)?,
            false => symlink(here.join(&path), copy.join(&path))?,
        }
    }
    let Some(metadata) = metadata else { return Ok(()) };
    let manifest = Manifest::read(dir, "").map_err(io::Error::other)?;
    fs::write(copy.join(dir).join("pyproject.toml"), manifest.with_metadata(metadata))
}
