//! Installs into a conda environment with its own pip, which knows the packages that conda has installed.
//!
//! pip is slow, so the packages from directories are steps of their own. Another build of the project then installs nothing else again.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use super::{
    build::Build,
    conda_resolver, installed,
    package_list::{self, Pin, Source},
    pip::{self as own, skip},
    pip_call::{self, pip, run},
    requirements,
    steps::{Packages, Step, Steps},
    tool::{self, Tool},
};
use crate::shim::setup::command::{SetupError, cannot, notice};

/// The file in the environment with the requirement for the project's own package, if pip installed it without its dependencies.
const OWN: &str = "conda-meta/drigs-own-package";

/// Calls a function while the environment is active.
pub type WhileActive<'a> = &'a dyn Fn(&mut Build<'_>, &mut dyn FnMut(&Build<'_>));

/// An entry of `pip list`.
#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    /// For an editable package of an old pip, which has no `.dist-info`, this is in the project.
    #[serde(default)]
    location: PathBuf,
}

/// Installs the `lines` of the `pip:` section, and then the project's own package.
pub fn install(
    build: &mut Build<'_>,
    steps: &mut Steps,
    lines: &[String],
    active: WhileActive<'_>,
) -> Result<(), SetupError> {
    fn with<T>(
        build: &mut Build<'_>,
        active: WhileActive<'_>,
        work: &dyn Fn(&Build<'_>) -> T,
    ) -> T {
        let mut result = None;
        active(build, &mut |build| result = Some(work(build)));
        result.expect("it calls its function")
    }
    let (mut local, resolves_by_installing) =
        (Vec::new(), conda_resolver::must_install(steps.list()));
    if !lines.is_empty() {
        let resolve = |build: &mut Build<'_>, _: Option<&Packages>| {
            with(build, active, &|it| conda_resolver::resolve(it, lines, &|| pip(it, "install")))
        };
        let install = |build: &mut Build<'_>| with(build, active, &|it| install_section(it, lines));
        let step =
            Step { resolve: Some(&resolve), resolves_by_installing, ..Step::new("pip", &install) };
        steps.run(build, &step)?;
        local = Vec::from_iter(
            package_list::pins(steps.list())
                .filter(|it| matches!(it.source, Source::Local(_)))
                .map(|it| it.line.to_owned()),
        );
    }
    let dir = own::own_dir(build).and_then(|it| it.canonicalize().ok());
    if local.is_empty() && dir.is_none() {
        return Ok(());
    }
    let install = |build: &mut Build<'_>| {
        with(build, active, &|it| install_local(it, lines, &local, dir.as_deref()))
    };
    steps.run(build, &Step::new("project", &install))?;
    if dir.is_none() {
        return Ok(());
    }
    let resolve = |build: &mut Build<'_>, _: Option<&Packages>| {
        with(build, active, &resolve_own_dependencies)
    };
    let install = |build: &mut Build<'_>| with(build, active, &install_own_dependencies);
    steps.run(
        build,
        &Step {
            resolve: Some(&resolve),
            resolves_by_installing,
            ..Step::new("its dependencies", &install)
        },
    )
}

/// Installs the job's list for the `pip:` section, without the packages from directories.
fn install_section(build: &Build<'_>, lines: &[String]) -> Result<(), SetupError> {
    notice("installing the pip section");
    if conda_resolver::version(&build.prefix()) < Some((26, 0)) {
        build.warn("--resolve-at does not apply to pip, because its version is below 26");
    }
    if build.list.iter().any(|it| it == conda_resolver::UNKNOWN) {
        build.outcome.borrow_mut().is_partial = true;
        build.warn("warning: each attempt resolves the pip section by itself, because pip before 20.1 does not record URLs; ask for a later pip");
        return pip_call::with_file(build, lines, &|file| {
            run(build, &|| pip(build, "install").arg("-r").arg(file))
        });
    }
    install_pins(
        build,
        lines,
        &Vec::from_iter(
            package_list::pins(&build.list).filter(|it| !matches!(it.source, Source::Local(_))),
        ),
    )
}

/// Installs the `local` lines of the list, and then the package in `dir`, unless that is among them.
fn install_local(
    build: &Build<'_>,
    lines: &[String],
    local: &[String],
    dir: Option<&Path>,
) -> Result<(), SetupError> {
    build.outcome.borrow_mut().runs_project = true;
    install_pins(build, lines, &Vec::from_iter(package_list::pins(local)))?;
    let dir = dir.filter(|it| build.python().exists() && installed::from_dir(build, it).is_none());
    if let Some(Err(error)) = dir.map(|it| install_own_package(build, it)) {
        skip(build, "the project's own package", &error, "");
    }
    Ok(())
}

/// Installs exactly these packages, with the options that the `lines` of the `pip:` section have.
fn install_pins(build: &Build<'_>, lines: &[String], pins: &[Pin<'_>]) -> Result<(), SetupError> {
    if pins.is_empty() {
        return Ok(());
    }
    let written = pip_call::with_file(build, lines, &|file| Ok(requirements::read_whole(file)))?;
    let requirement = |pin: &Pin<'_>| {
        let editable = if pin.is_editable { "-e " } else { "" };
        let own = written.iter().find(|it| requirements::name(it).as_deref() == Some(pin.name));
        let options = own
            .into_iter()
            .flat_map(|it| it.split(" --").skip(1))
            .filter(|it| !it.starts_with("hash"));
        let package = match pin.source {
            Source::Index => pin.line.to_owned(),
            Source::Local(path) if path.starts_with('.') => format!(
                "{editable}{}",
                own::file_url(&std::path::absolute(path).unwrap_or_default())
            ),
            Source::Local(url) => format!("{editable}{url}"),
            Source::Url(url) => format!(
                "{editable}{}",
                package_list::with_fragment(
                    &build.with_credentials(url),
                    &format!("egg={}", pin.name)
                )
            ),
        };
        package + &String::from_iter(options.map(|it| format!(" --{it}")))
    };
    let options = written.iter().filter(|it| requirements::is_option(it)).cloned();
    let all = Vec::from_iter(options.chain(pins.iter().map(requirement)));
    // A hash in a URL is checked, and does not make pip ask for those of all packages.
    pip_call::with_file(build, &all, &|file| {
        run(build, &|| pip(build, "install").args(["--no-deps", "-r"]).arg(file))
    })
}

/// Installs the package in `dir` without its dependencies.
fn install_own_package(build: &Build<'_>, dir: &Path) -> Result<(), SetupError> {
    let before = list(build)?;
    if before.iter().any(|it| it.location == dir || it.location == dir.join("src")) {
        return Ok(());
    }
    let own = |flags: &[&str]| optional(build).arg("--no-deps").args(flags).arg(dir);
    // This needs no index, and builds extensions against the installed versions.
    let mut offline = own(&["--no-index", "--no-build-isolation", "-e"]);
    offline.command.env("PIP_CHECK_BUILD_DEPENDENCIES", "1");
    match offline.check().or_else(|_| run(build, &|| own(&["-e"]))) {
        Err(error) if error.output.contains("editable mode") => run(build, &|| own(&[]))?,
        result => result?,
    }
    let new = list(build)?.into_iter().filter(|it| before.iter().all(|old| old.name != it.name));
    let path = build.prefix().join(OWN);
    Ok(fs::write(&path, pins(new)).map_err(|error| cannot("write to", &path, &error))?)
}

/// Finds the dependencies that the project's own package lacks. If that fails, the installation says why.
fn resolve_own_dependencies(build: &Build<'_>) -> Result<Vec<String>, SetupError> {
    let Some(lines) = own_requirements(build)? else { return Ok(Vec::new()) };
    match conda_resolver::resolve(build, &lines, &|| optional(build)) {
        Err(error) if !(build.has_fallback && tool::is_unreachable(&error.output)) => {
            Ok(Vec::new())
        }
        result => result,
    }
}

fn install_own_dependencies(build: &Build<'_>) -> Result<(), SetupError> {
    let Some(lines) = own_requirements(build)? else { return Ok(()) };
    let installed = match build.list.iter().all(|it| it.starts_with('#')) {
        true => pip_call::with_file(build, &lines, &|file| {
            run(build, &|| optional(build).arg("-r").arg(file))
        }),
        false => install_pins(build, &[], &Vec::from_iter(package_list::pins(&build.list))),
    };
    if let Err(error) = installed {
        // An index that lacks a package today may have it tomorrow.
        build.outcome.borrow_mut().is_partial = true;
        skip(build, "the other dependencies of the project's own package", &error, "");
    }
    Ok(())
}

/// Returns the lines that ask for the project's own package, and replace no installed version.
fn own_requirements(build: &Build<'_>) -> Result<Option<Vec<String>>, SetupError> {
    let Ok(own) = fs::read_to_string(build.prefix().join(OWN)) else { return Ok(None) };
    let versions = build.write("conda-pins.txt", &[pins(list(build)?.into_iter())])?;
    Ok(Some(vec![own, format!("-c {}", own::file_url(&versions))]))
}

fn pins(packages: impl Iterator<Item = Package>) -> String {
    String::from_iter(packages.map(|it| format!("{}==={}\n", it.name, it.version)))
}

/// Returns a call of `pip install` for a part that the user did not ask for, which does not wait long for an index.
fn optional(build: &Build<'_>) -> Tool {
    pip(build, "install").args(["--retries=0", "--timeout=10"])
}

fn list(build: &Build<'_>) -> Result<Vec<Package>, SetupError> {
    let mut list = pip(build, "list").args(["--verbose", "--format=json"]);
    list.command.current_dir(&build.dir).env_remove("PIP_QUIET").env_remove("PYTHONPATH");
    let list = serde_json::from_str(&list.read()?);
    Ok(list.map_err(|error| format!("cannot read the output of `pip list`: {error}"))?)
}
