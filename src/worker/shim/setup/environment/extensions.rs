//! Installs what a build without isolation imports, in the versions that the job will run with.

use std::path::Path;

use super::{
    build::Build,
    installed::freeze,
    installer::{self, install},
    requirements::{self, name},
    tool::Tool,
};
use crate::shim::setup::command::SetupError;
use drigs_client::spec::dependency_file::{self, Lock, Manifest};

/// Installs the build tools and the packages of `--with`, if the job turns isolation off. `lines` are those of the requirements
/// file, and `next` is the command that will install the project.
pub fn prepare(build: &Build<'_>, lines: &[String], next: Option<&Tool>) -> Result<(), SetupError> {
    if !build.is_on("UV_NO_BUILD_ISOLATION") {
        return Ok(());
    }
    installer::run(build, install(build).args(["setuptools>=64", "wheel"]))?;
    if build.wanted.with.is_empty() {
        return Ok(());
    }
    let mut pins = if lines.is_empty() { declared(build)? } else { lines.to_vec() };
    pins.retain(|it| requirements::is_option(it) || name(it).is_some());
    let replaced =
        Vec::from_iter(build.wanted.with.iter().filter(|it| it.contains("==")).map(|it| name(it)));
    pins.retain(|it| name(it).is_none() || !replaced.contains(&name(it)));
    let before = freeze(build);
    install_with(build, &pins)?;

    // Only a resolution finds the pins of dependencies and of setup.py, and it needs these packages to run setup.py.
    let Some(next) = next else { return Ok(()) };
    let mut added = freeze(build);
    added.retain(|it, _| !before.contains_key(it));
    let plan = installer::output(build, next, true)?;
    let planned = installer::planned(&plan);
    let replaced =
        Vec::from_iter(planned.filter(|it| name(it).is_some_and(|it| added.contains_key(&it))));
    if replaced.is_empty() {
        return Ok(());
    }
    pins.extend(replaced);
    build
        .manager("pip uninstall")
        .arg("--python")
        .arg(build.python())
        .args(added.keys())
        .check()?;
    install_with(build, &pins)
}

/// Returns the requirements of the lock, or else of `pyproject.toml`.
fn declared(build: &Build<'_>) -> Result<Vec<String>, String> {
    let here = Path::new(".");
    let Some(lock) = dependency_file::lock_of(here, build.file) else {
        return Ok(Manifest::read(here, build.file)?.list(&["project", "dependencies"]));
    };
    let all = Lock::read(here, &lock)?.packages;
    // A lock can have a version for each platform.
    let single = all.iter().filter(|(name, _)| all.iter().filter(|it| it.0 == *name).count() == 1);
    Ok(single.map(|(name, version)| format!("{name}=={version}")).collect())
}

fn install_with(build: &Build<'_>, pins: &[String]) -> Result<(), SetupError> {
    let pins = build.write("pins.txt", pins)?;
    let pinned = || install(build).arg("-c").arg(&pins);
    match installer::run(build, pinned().args(&build.wanted.with)) {
        Err(error) if error.is_final && !error.output.is_empty() => {}
        result => return result,
    }
    build.wanted.with.iter().try_for_each(|package| {
        match installer::run(build, pinned().arg(package)) {
            // It may be an extension itself, and is installed again after the project.
            Err(error) if error.output.contains("build backend") => Ok(()),
            // A version in `--with` replaces the project's.
            Err(_) if package.contains(['<', '>', '=', '@']) => {
                installer::run(build, installer::unpinned(build).arg(package))
            }
            result => result,
        }
    })
}
