//! Installs what pip would, with uv: only for this machine and Python, and only the extras that the job names.

use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

pub use super::installer::install;
use super::{
    build::Build,
    extensions, hints, installed, installer, requirements,
    tool::{Tool, mentions},
};
use crate::shim::setup::command::{SetupError, cannot};
use drigs_client::spec::dependency_file::{self, Manifest};
use drigs_core::model::DependencyFormat as Format;

/// Prints the arguments for the wheels that `python -m venv` installs. Old code imports `pkg_resources` from them without declaring it.
const SEED_WHEELS: &str = "import os, sys, sysconfig
d = sysconfig.get_config_var('WHEEL_PKG_DIR') or sysconfig.get_path('stdlib') + '/ensurepip/_bundled'
found = {it.split('-')[0] for it in os.listdir(d)} if os.path.isdir(d) else ()
for name in ['pip', 'setuptools'][:1 + (sys.version_info < (3, 12))]:
    if name in found: print('--find-links', d, name, sep='\\n')";
/// Number of lines of output that are shown of a step that the job does without.
const SKIPPED_LINES: usize = 8;
/// What setuptools and Poetry say about a project of scripts.
const NO_PACKAGE: &str = "Multiple top-level|No file/folder found for package";
/// The settings of an optional step in a project that needs no index, whose worker may have none.
const SHORT_WAITS: [(&str, &str); 3] =
    [("UV_HTTP_RETRIES", "0"), ("UV_HTTP_CONNECT_TIMEOUT", "2"), ("UV_HTTP_TIMEOUT", "5")];
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

/// Installs the packages of `python -m venv`.
pub fn seed(build: &Build<'_>) -> Result<(), SetupError> {
    let wheels = build.tool(build.python(), "-ISc").arg(SEED_WHEELS).read()?;
    if !wheels.is_empty() {
        let mut seed = installer::unpinned(build).args(["--quiet", "--no-config", "--no-index"]);
        // The job's settings, such as required hashes, do not apply.
        let settings = build.job_env.keys().chain(build.added.keys());
        settings
            .filter(|it| it.starts_with("UV_") && *it != "UV_CACHE_DIR")
            .for_each(|it| _ = seed.command.env_remove(it));
        seed.args(wheels.lines()).run()?;
    }
    Ok(())
}

/// Returns the call that installs `pyproject.toml` or `setup.py` with these dependency groups, without the package itself.
pub fn package_call(build: &Build<'_>, groups: &[String]) -> Tool {
    install(build)
        .arg("--project")
        .arg(build.project_dir())
        .args(groups.iter().map(|it| format!("--group={it}")))
}

/// Returns the dependency groups that are installed if they can be. A job of 0.4.0, which used `uv sync`, may import them.
pub fn optional_groups(build: &Build<'_>, manifest: &Manifest) -> Vec<String> {
    let mut groups = manifest.default_groups();
    groups.retain(|_| {
        manifest.has_project() && !build.is_on("UV_NO_DEV") && !build.is_on("UV_NO_DEFAULT_GROUPS")
    });
    groups
}

/// Returns the directory of the project's own package.
pub fn own_dir(build: &Build<'_>) -> Option<PathBuf> {
    let package =
        dependency_file::package_of(Path::new("."), build.file).filter(|_| !build.only_wheels)?;
    Some(Path::new(".").join(package).with_file_name(""))
}

/// Adds the settings of an optional step, if the `lines` of the project need no index. Its worker may then have none.
pub fn without_waiting(build: &Build<'_>, mut tool: Tool, lines: &[String]) -> Tool {
    if lines.is_empty() || lines.iter().any(|it| it.starts_with("--no-index")) {
        tool.command.envs(SHORT_WAITS.into_iter().filter(|it| !build.job_env.contains_key(it.0)));
    }
    tool
}

/// Installs `pyproject.toml` or `setup.py`.
pub fn install_package(build: &Build<'_>) -> Result<(), SetupError> {
    let manifest = Manifest::read(Path::new("."), build.file)?;
    let pyproject = build.project_dir().join("pyproject.toml");
    let install_with = |groups: &[String]| {
        let install = || package_call(build, groups);
        if manifest.is_virtual() || build.only_wheels {
            let install = install().arg("-r").arg(&pyproject).args(build.extras("--extra"));
            extensions::prepare(build, &[], Some(&install))?;
            return installer::run(build, install);
        }
        let (dir, extras) = (build.project_dir(), &build.wanted.extras);
        extensions::prepare(build, &[], Some(&with_package(build, &install(), &dir, extras, "")?))?;
        install_editable(build, &install(), &dir, extras)
    };
    let groups = optional_groups(build, &manifest);
    match install_with(&groups) {
        Err(error) if !groups.is_empty() && !error.output.is_empty() => {
            install_with(&[])?;
            skip(build, &format!("the dependency group `{}`", groups.join("`, `")), &error, "");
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
pub fn install_requirements(build: &Build<'_>) -> Result<(), SetupError> {
    let all = install(build).arg("-r").arg(build.path());
    extensions::prepare(build, &requirements::read(&build.path()), Some(&all))?;
    installer::run(build, all)?;
    let Some(dir) = own_dir(build).filter(|_| !build.wanted.extras.is_empty()) else {
        try_own_package(build, true);
        return Ok(());
    };
    install_editable(build, &install(build), &dir, &build.wanted.extras)?;
    installed::require_extras(build, &dir)
}

/// Installs the project's own package, if it has one and the dependency file did not. The job may not need it.
pub fn try_own_package(build: &Build<'_>, with_dependencies: bool) {
    let Some(dir) = own_dir(build).filter(|it| installed::from_dir(build, it).is_none()) else {
        return;
    };
    build.outcome.borrow_mut().runs_project = true;
    match install_own_package(build, &dir, with_dependencies) {
        Ok(()) => {}
        Err(error) if mentions(&error.output, NO_PACKAGE) => build.warn(
            "warning: the job runs without the project's own package, because its build backend cannot tell which files belong to it; if the job needs it, set `packages` in pyproject.toml",
        ),
        Err(error) => skip_own_package(build, &error),
    }
}

pub fn skip_own_package(build: &Build<'_>, error: &SetupError) {
    let hint = hints::find(&error.output, "").map(|it| format!(": {it}")).unwrap_or_default();
    skip(build, "the project's own package", error, &hint);
}

/// Returns the call that installs the packages of `--with`, after what must precede it.
pub fn additional_call(build: &Build<'_>) -> Result<Tool, SetupError> {
    if build.file.is_empty() {
        extensions::prepare(build, &[], None)?;
    }
    let mut install =
        install(build).arg("--project").arg(build.project_dir()).args(&build.wanted.with);
    install.command.envs(build.cutoff.iter().map(|it| ("UV_EXCLUDE_NEWER", it)));
    install.name = String::from("the installation of --with");
    Ok(install)
}

/// The user did not ask for this step, so it keeps the project's pins, and does not wait for an index that nothing else needs.
fn install_own_package(
    build: &Build<'_>,
    dir: &Path,
    with_dependencies: bool,
) -> Result<(), SetupError> {
    let installed = installed::freeze(build);
    let frozen = Vec::from_iter(installed.values().cloned());
    let is_list = Format::of(build.file) == Some(Format::Requirements);
    let mut pins = if is_list { requirements::read(&build.path()) } else { frozen.clone() };
    let needs_index = installed.keys().any(|it| it != "pip" && it != "setuptools");
    let install = without_waiting(build, install(build), if needs_index { &pins } else { &[] });
    let run = |install: Tool| install_editable(build, &install, dir, &[]);
    if !with_dependencies {
        return match run(install.copy().args(["--no-deps", "--offline"])) {
            Err(error) if mentions(&error.output, "No solution found|connectivity is disabled") => {
                run(install.arg("--no-deps"))
            }
            result => result,
        };
    }
    pins.retain(|it| requirements::name(it).is_some_and(|it| installed.contains_key(&it)));
    let run_with = |flag, lines: &[String]| match lines {
        [] => run(install.copy()),
        _ => run(install.copy().arg(flag).arg(build.write("pins.txt", lines)?)),
    };
    // A requirements file does not list its packages' dependencies. With `-r`, uv also obeys the versions that those packages require,
    // which it would not do for constraints (`-c`).
    match run_with(if is_list { "-r" } else { "-c" }, &pins) {
        Err(error) if mentions(&error.output, "when resolving dependencies|conflicting URLs") => {
            run_with("--overrides", &frozen)?
        }
        result => return result,
    }
    build.warn(&format!(
        "warning: the project's own package asks for other versions than {}, whose versions are kept; --with replaces one",
        build.file
    ));
    Ok(())
}

/// Adds the package in `dir` through a file, because uv always builds a directory on its command line again.
pub fn with_package(
    build: &Build<'_>,
    install: &Tool,
    dir: &Path,
    extras: &[String],
    option: &str,
) -> Result<Tool, String> {
    let extras = if extras.is_empty() { String::new() } else { format!("[{}]", extras.join(",")) };
    let dir = dir.canonicalize().map_err(|error| cannot("read", dir, &error))?;
    let line = format!("{option}{}{extras}", file_url(&dir));
    Ok(install.copy().arg("-r").arg(build.write("package.txt", &[line])?))
}

pub fn file_url(path: &Path) -> String {
    format!("file://{}", percent_encode(path.as_os_str().as_bytes(), ESCAPED))
}

/// Installs a package as a link to its files. Build backends from before 2022 can only install a copy.
fn install_editable(
    build: &Build<'_>,
    install: &Tool,
    dir: &Path,
    extras: &[String],
) -> Result<(), SetupError> {
    let run = |option| installer::run(build, with_package(build, install, dir, extras, option)?);
    let origin = installed::from_dir(build, dir)
        .and_then(|it| std::fs::read_to_string(it.join("direct_url.json")).ok());
    if origin.is_some_and(|it| !it.replace(' ', "").contains("\"editable\":true")) {
        return run("");
    }
    match run("-e ") {
        Err(error)
            if mentions(&error.output, "build backend|build_editable")
                && !mentions(&error.output, NO_PACKAGE) =>
        {
            run("")?
        }
        result => return result,
    }
    build.warn(
        "installed a copy of the project's package, because its build backend cannot link to the files",
    );
    Ok(())
}

/// Warns that an optional part has failed. Unless the project is the cause, later jobs try it again.
pub fn skip(build: &Build<'_>, what: &str, error: &SetupError, hint: &str) {
    let lines = Vec::from_iter(error.output.lines().filter(|it| !it.trim().is_empty()));
    let last = lines[lines.len().saturating_sub(SKIPPED_LINES)..]
        .iter()
        .map(|it| format!("\n  {}", it.trim()));
    build.outcome.borrow_mut().is_partial |= !error.is_final;
    build.warn(&format!(
        "warning: the job runs without {what}, for which {}{hint}{}",
        error.message,
        String::from_iter(last)
    ));
}
