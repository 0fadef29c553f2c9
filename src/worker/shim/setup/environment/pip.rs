//! Installs what pip would, with uv: only for this machine and Python, and only the extras that the job names.

use std::path::Path;

use super::{build::Build, hints, installed, tool::Tool, uv};
use crate::shim::setup::command::{SetupError, notice};
use drigs_client::spec::dependency_file::{self, Manifest};

/// Prints the arguments for the wheels that `python -m venv` installs. Old code imports `pkg_resources` from them without declaring it.
const SEED_WHEELS: &str = "import os, sys, sysconfig
d = sysconfig.get_config_var('WHEEL_PKG_DIR') or sysconfig.get_path('stdlib') + '/ensurepip/_bundled'
found = {it.split('-')[0] for it in os.listdir(d)} if os.path.isdir(d) else ()
for name in ['pip', 'setuptools'][:1 + (sys.version_info < (3, 12))]:
    if name in found: print('--find-links', d, name, sep='\\n')";
/// Number of lines of output that are shown of a step that the job does without.
const SKIPPED_LINES: usize = 8;

/// Creates an environment with the packages of `python -m venv`.
pub fn create_venv(build: &Build<'_>, is_project: bool) -> Result<(), SetupError> {
    uv::create_venv(build, is_project, None)?;
    seed(build)
}

/// Installs the packages of `python -m venv`, and those that builds without isolation need.
pub fn seed(build: &Build<'_>) -> Result<(), SetupError> {
    let wheels = build.tool(build.python(), "-ISc").arg(SEED_WHEELS).read()?;
    if !wheels.is_empty() {
        // The project's settings, such as required hashes, do not apply.
        let mut seed = install(build).args(["--quiet", "--no-config", "--no-index"]);
        seed.command
            .env_remove("UV_REQUIRE_HASHES")
            .env_remove("UV_CONSTRAINT")
            .env_remove("UV_EXCLUDE_NEWER");
        seed.args(wheels.lines()).run()?;
    }
    if build.is_on("UV_NO_BUILD_ISOLATION") {
        install(build).args(["setuptools>=64", "wheel"]).args(&build.wanted.with).run()?;
    }
    Ok(())
}

/// Installs `pyproject.toml` or `setup.py`.
pub fn install_package(build: &Build<'_>) -> Result<(), SetupError> {
    let manifest = Manifest::read(Path::new("."), build.file)?;
    let pyproject = build.project_dir().join("pyproject.toml");
    create_venv(build, true)?;
    let install_with = |groups: &[String]| {
        let install = || {
            install(build)
                .arg("--project")
                .arg(build.project_dir())
                .args(groups.iter().map(|it| format!("--group={it}")))
        };
        match manifest.is_virtual() || build.only_wheels {
            true => install().arg("-r").arg(&pyproject).args(build.extras("--extra")).run(),
            false => install_editable(&install, &pyproject, &build.wanted.extras),
        }
    };
    // A job of 0.4.0, which used `uv sync`, may import them.
    let mut groups = manifest.default_groups();
    groups.retain(|_| {
        manifest.has_project() && !build.is_on("UV_NO_DEV") && !build.is_on("UV_NO_DEFAULT_GROUPS")
    });
    match install_with(&groups) {
        Err(error) if !groups.is_empty() && !error.output.is_empty() => {
            install_with(&[])?;
            skip(&format!("the dependency group `{}`", groups.join("`, `")), &error, "");
        }
        result => result?,
    }
    match manifest.is_virtual() || build.only_wheels {
        true if manifest.is_package => try_own_package(build, false),
        true => {}
        false => installed::require_extras(build, &build.project_dir())?,
    }
    Ok(())
}

/// Installs a requirements file, and then the project's own package.
pub fn install_requirements(build: &mut Build<'_>) -> Result<(), SetupError> {
    if dependency_file::read(Path::new("."), build.file)?
        .is_some_and(|it| it.contains("--extra-index-url"))
    {
        // pip takes the best version of all indexes, and uv that of the first.
        build.set_default("UV_INDEX_STRATEGY", "unsafe-best-match");
    }
    create_venv(build, false)?;
    install(build).arg("-r").arg(build.path()).run()?;
    let package = dependency_file::package_of(Path::new("."), build.file);
    let Some(package) = package.filter(|_| !build.wanted.extras.is_empty() && !build.only_wheels)
    else {
        try_own_package(build, true);
        return Ok(());
    };
    let package = Path::new(".").join(package);
    install_editable(&|| install(build), &package, &build.wanted.extras)?;
    installed::require_extras(build, &package.with_file_name(""))
}

/// Installs the project's own package, if it has one and the dependency file did not. The job may not need it.
pub fn try_own_package(build: &Build<'_>, with_dependencies: bool) {
    let package =
        dependency_file::package_of(Path::new("."), build.file).map(|it| Path::new(".").join(it));
    let Some(package) = package.filter(|it| {
        !build.only_wheels && installed::from_dir(build, &it.with_file_name("")).is_none()
    }) else {
        return;
    };
    let install = || install(build).args((!with_dependencies).then_some("--no-deps"));
    if let Err(error) = install_editable(&install, &package, &[]) {
        let hint = hints::find(&error.output, "").map(|it| format!(": {it}")).unwrap_or_default();
        skip("the project's own package", &error, &hint);
    }
}

/// Installs the packages of `--with`.
pub fn install_additional(build: &Build<'_>) -> Result<(), SetupError> {
    let mut install =
        install(build).arg("--project").arg(build.project_dir()).args(&build.wanted.with);
    install.command.envs(build.cutoff.iter().map(|it| ("UV_EXCLUDE_NEWER", it)));
    install.name = String::from("the installation of --with");
    install.run()
}

pub fn install(build: &Build<'_>) -> Tool {
    build
        .manager("pip install")
        .arg("--python")
        .arg(build.python())
        .args(build.only_wheels.then_some("--no-build"))
}

/// Installs a package as a link to its files. Build backends from before 2022 can only install a copy.
fn install_editable(
    install: &dyn Fn() -> Tool,
    pyproject: &Path,
    extras: &[String],
) -> Result<(), SetupError> {
    let extras = if extras.is_empty() { String::new() } else { format!("[{}]", extras.join(",")) };
    let package = format!("{}{extras}", pyproject.parent().unwrap_or(pyproject).display());
    match install().args(["--editable", &package]).run() {
        Err(error) if error.is_final && !error.output.is_empty() => install().arg(package).run()?,
        result => return result,
    }
    notice(
        "installed a copy of the project's package, because its build backend cannot link to the files",
    );
    Ok(())
}

fn skip(what: &str, error: &SetupError, hint: &str) {
    let lines = Vec::from_iter(error.output.lines().filter(|it| !it.trim().is_empty()));
    let last = lines[lines.len().saturating_sub(SKIPPED_LINES)..]
        .iter()
        .map(|it| format!("\n  {}", it.trim()));
    notice(&format!(
        "warning: the job runs without {what}, for which {}{hint}{}",
        error.message,
        String::from_iter(last)
    ));
}
