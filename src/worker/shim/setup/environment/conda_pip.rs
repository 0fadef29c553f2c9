//! Installs into a conda environment with its own pip, which knows the packages that conda has installed.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use super::{build::Build, installed, pip::skip, tool::Tool};
use crate::shim::setup::command::{SetupError, cannot, notice};
use drigs_client::spec::dependency_file;

/// An entry of `pip list`.
#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    /// For an editable package of an old pip, which has no `.dist-info`, this is in the project.
    #[serde(default)]
    location: PathBuf,
}

/// Installs the `lines` of the `pip:` section, and then the project's own package. The environment must be active.
pub fn install(build: &Build<'_>, lines: &[String]) -> Result<(), SetupError> {
    if !lines.is_empty() {
        notice("installing the pip section");
        let is_old =
            |it: &Package| it.version.split('.').next().and_then(|it| it.parse().ok()) < Some(26);
        if list(build).is_ok_and(|all| all.iter().any(|it| it.name == "pip" && is_old(it))) {
            notice("--resolve-at does not apply to pip, because its version is below 26");
        }
        // pip finds `-r FILE` from this file, and `-e DIR` from its directory (mamba-org/mamba#1894).
        let dir = build.project_dir();
        let file = tempfile::NamedTempFile::new_in(&dir)
            .and_then(|it| fs::write(&it, lines.join("\n")).map(|()| it))
            .map_err(|error| cannot("write to", &dir, &error))?;
        run_with_cutoff(build, &|| pip(build, "install").arg("-r").arg(file.path()))?;
    }
    let package = dependency_file::package_of(Path::new("."), build.file);
    let dir = package.and_then(|it| Path::new(".").join(it).parent()?.canonicalize().ok());
    let dir = dir.filter(|it| build.python().exists() && installed::from_dir(build, it).is_none());
    if let Some(Err(error)) = dir.map(|it| install_own_package(build, &it)) {
        build.is_partial.set(true);
        skip("the project's own package", &error, "");
    }
    Ok(())
}

/// Installs the package in `dir`, and the dependencies that it lacks. Replaces no version.
fn install_own_package(build: &Build<'_>, dir: &Path) -> Result<(), SetupError> {
    let before = list(build)?;
    if before.iter().any(|it| it.location == dir || it.location == dir.join("src")) {
        return Ok(());
    }
    let pins = build.dir.join("conda-pins.txt");
    let text = String::from_iter(before.iter().map(|it| format!("{}==={}\n", it.name, it.version)));
    fs::write(&pins, text).map_err(|error| cannot("write to", &pins, &error))?;
    let install = || pip(build, "install").args(["--retries=0", "--timeout=10", "-c"]).arg(&pins);
    let own = |flags: &[&str]| install().arg("--no-deps").args(flags).arg(dir);
    // This needs no index, and builds extensions against the installed versions.
    let mut offline = own(&["--no-index", "--no-build-isolation", "-e"]);
    offline.command.env("PIP_CHECK_BUILD_DEPENDENCIES", "1");
    match offline.check().or_else(|_| run_with_cutoff(build, &|| own(&["-e"]))) {
        Err(error) if error.output.contains("editable mode") => {
            run_with_cutoff(build, &|| own(&[]))?
        }
        result => result?,
    }
    for own in list(build)?.iter().filter(|it| before.iter().all(|old| old.name != it.name)) {
        let pin = format!("{}==={}", own.name, own.version);
        if let Err(error) = run_with_cutoff(build, &|| install().arg(&pin)) {
            build.is_partial.set(true);
            skip("the other dependencies of the project's own package", &error, "");
        }
    }
    Ok(())
}

fn run_with_cutoff(build: &Build<'_>, install: &dyn Fn() -> Tool) -> Result<(), SetupError> {
    const CUTOFF: &str = "PIP_UPLOADED_PRIOR_TO";
    let Some(cutoff) = build.cutoff.as_ref().filter(|_| !build.job_env.contains_key(CUTOFF)) else {
        return install().run();
    };
    let mut dated = install();
    dated.command.env(CUTOFF, cutoff);
    match dated.run() {
        Err(error) if error.output.contains("does not provide upload-time") => {
            notice("--resolve-at does not apply to pip, because an index has no upload times");
            install().run()
        }
        result => result,
    }
}

fn list(build: &Build<'_>) -> Result<Vec<Package>, SetupError> {
    let mut list = pip(build, "list").args(["--verbose", "--format=json"]);
    list.command.current_dir(build.dir).env_remove("PIP_QUIET").env_remove("PYTHONPATH");
    let list = serde_json::from_str(&list.read()?);
    Ok(list.map_err(|error| format!("cannot read the output of `pip list`: {error}"))?)
}

fn pip(build: &Build<'_>, subcommand: &str) -> Tool {
    let mut pip = build.tool(build.python(), &format!("-m pip {subcommand}"));
    // With the user's site directory, pip would leave out the packages that `~/.local` has now.
    pip.command.current_dir(build.project_dir()).envs([
        ("PYTHONNOUSERSITE", "1"),
        ("PIP_USER", "0"),
        ("PIP_REQUIRE_VIRTUALENV", "0"),
        ("PIP_COMPILE", "0"),
        ("PIP_DISABLE_PIP_VERSION_CHECK", "1"),
        ("PIP_ROOT_USER_ACTION", "ignore"),
    ]);
    let dirs =
        [("PIP_CACHE_DIR", build.cache.join("pip")), ("PIP_SRC", build.dir.join("conda/src"))];
    pip.command.envs(dirs.into_iter().filter(|(name, _)| !build.job_env.contains_key(*name)));
    pip
}
