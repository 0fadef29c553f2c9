//! Installs what pip would, with uv: only for this machine and Python, and only the extras that the job names.

use std::{
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

pub use super::installer::install;
use super::{
    build::Build,
    extensions, hints, installed, installer,
    memo::Memo,
    requirements,
    tool::{Tool, mentions},
    uv,
};
use crate::shim::setup::command::{SetupError, cannot, notice};
use drigs_client::spec::dependency_file::{self, Manifest, Source as _};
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

/// Creates an environment with the packages of `python -m venv`.
pub fn create_venv(build: &Build<'_>, is_project: bool) -> Result<(), SetupError> {
    uv::create_venv(build, is_project, None)?;
    seed(build)
}

/// Installs the packages of `python -m venv`.
pub fn seed(build: &Build<'_>) -> Result<(), SetupError> {
    let changed = build.python().metadata().and_then(|it| it.modified()).ok();
    let memo = Memo::new(build, "seed", &(build.python().canonicalize().ok(), changed));
    let find = || {
        build
            .tool(build.python(), "-ISc")
            .arg(SEED_WHEELS)
            .read()
            .inspect(|it| memo.set(it.as_bytes()))
    };
    let wheels = memo.text().map_or_else(find, Ok)?;
    if !wheels.is_empty() {
        // The project's settings, such as required hashes, do not apply.
        let mut seed = install(build).args(["--quiet", "--no-config", "--no-index"]);
        seed.command
            .env_remove("UV_REQUIRE_HASHES")
            .env_remove("UV_CONSTRAINT")
            .env_remove("UV_EXCLUDE_NEWER");
        seed.args(wheels.lines()).run()?;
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
        if manifest.is_virtual() || build.only_wheels {
            let install = install().arg("-r").arg(&pyproject).args(build.extras("--extra"));
            extensions::prepare(build, &[], Some(&install))?;
            return installer::run(build, install);
        }
        let (dir, extras) = (build.project_dir(), &build.wanted.extras);
        extensions::prepare(build, &[], Some(&with_package(build, &install(), &dir, extras, "")?))?;
        install_editable(build, &install(), &dir, extras)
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
    create_venv(build, false)?;
    install_file(build, &build.path())?;
    let package = dependency_file::package_of(Path::new("."), build.file);
    let Some(package) = package.filter(|_| !build.wanted.extras.is_empty() && !build.only_wheels)
    else {
        try_own_package(build, true);
        return Ok(());
    };
    let dir = Path::new(".").join(package).with_file_name("");
    install_editable(build, &install(build), &dir, &build.wanted.extras)?;
    installed::require_extras(build, &dir)
}

/// Does what `pip install -r` does.
pub fn install_file(build: &mut Build<'_>, file: &Path) -> Result<(), SetupError> {
    let lines = requirements::read(file);
    if lines.iter().any(|it| it.contains("--extra-index-url")) {
        // pip takes the best version of all indexes, and uv that of the first.
        build.set_default("UV_INDEX_STRATEGY", "unsafe-best-match");
    }
    let all = install(build).arg("-r").arg(file);
    extensions::prepare(build, &lines, Some(&all))?;
    let dir = |line: &String| Path::new(line.trim_start_matches("-e").trim()).to_owned();
    let (dirs, others): (Vec<_>, Vec<_>) =
        lines.into_iter().partition(|it| requirements::name(it).is_none() && dir(it).is_dir());
    if !dirs.is_empty() && requirements::is_plain(file) {
        install_saved_dependencies(
            build,
            &install(build),
            &Vec::from_iter(dirs.iter().map(dir)),
            others,
        )?;
    }
    installer::run(build, all)
}

/// Installs the project's own package, if it has one and the dependency file did not. The job may not need it.
pub fn try_own_package(build: &Build<'_>, with_dependencies: bool) {
    let package = dependency_file::package_of(Path::new("."), build.file);
    let Some(package) = package.filter(|_| !build.only_wheels) else { return };
    let dir = Path::new(".").join(package).with_file_name("");
    // An earlier job's package comes without its dependencies.
    if installed::from_dir(build, &dir).is_some()
        && !(with_dependencies && build.has_local_packages())
    {
        return;
    }
    let layout = (dir.list(""), dir.list("src/"), fs::read(dir.join("setup.cfg")).ok());
    let no_package = Memo::new(build, "no package", &layout);
    if no_package.get().is_none() {
        match install_own_package(build, &dir, with_dependencies) {
            Ok(()) => return,
            Err(error) if mentions(&error.output, NO_PACKAGE) => no_package.set(b""),
            Err(error) => return skip_own_package(build, &error),
        }
    }
    notice(
        "warning: the job runs without the project's own package, because its build backend cannot tell which files belong to it; if the job needs it, set `packages` in pyproject.toml",
    );
}

pub fn skip_own_package(build: &Build<'_>, error: &SetupError) {
    build.is_partial.set(!error.is_final);
    let hint = hints::find(&error.output, "").map(|it| format!(": {it}")).unwrap_or_default();
    skip("the project's own package", error, &hint);
}

/// Installs the packages of `--with`.
pub fn install_additional(build: &Build<'_>) -> Result<(), SetupError> {
    if build.file.is_empty() {
        extensions::prepare(build, &[], None)?;
    }
    let mut install =
        install(build).arg("--project").arg(build.project_dir()).args(&build.wanted.with);
    install.command.envs(build.cutoff.iter().map(|it| ("UV_EXCLUDE_NEWER", it)));
    install.name = String::from("the installation of --with");
    installer::run(build, install)
}

/// The user did not ask for this step, so it keeps the project's pins, and does not wait for an index that nothing else needs.
fn install_own_package(
    build: &Build<'_>,
    dir: &Path,
    with_dependencies: bool,
) -> Result<(), SetupError> {
    let installed = requirements::freeze(build);
    let frozen = Vec::from_iter(installed.values().cloned());
    let is_list = Format::of(build.file) == Some(Format::Requirements);
    let mut pins = if is_list { requirements::read(&build.path()) } else { frozen.clone() };
    let mut install = install(build);
    if pins.iter().any(|it| it.starts_with("--no-index"))
        || installed.keys().all(|it| it == "pip" || it == "setuptools")
    {
        install
            .command
            .envs(SHORT_WAITS.into_iter().filter(|it| !build.job_env.contains_key(it.0)));
    }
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
        _ => run(install.copy().arg(flag).arg(requirements::write(build, "pins.txt", lines)?)),
    };
    // As requirements, the pins also keep what their own packages pin.
    match run_with(if is_list { "-r" } else { "-c" }, &pins) {
        Err(error) if mentions(&error.output, "when resolving dependencies|conflicting URLs") => {
            run_with("--overrides", &frozen)?
        }
        result => return result,
    }
    notice(&format!(
        "warning: the project's own package asks for other versions than {}, whose versions are kept; --with replaces one",
        build.file
    ));
    Ok(())
}

/// If any package is missing, uv runs the build backends in `dirs` to learn their dependencies. To prevent that, this installs
/// `lines` and what an earlier job's builds require.
fn install_saved_dependencies(
    build: &Build<'_>,
    install: &Tool,
    dirs: &[PathBuf],
    mut lines: Vec<String>,
) -> Result<(), SetupError> {
    let mut is_dynamic = false;
    for dir in dirs.iter().filter(|_| build.has_local_packages()) {
        let manifest = Manifest::read(&**dir, "")?;
        let metadata = installed::from_dir(build, dir)
            .and_then(|it| fs::read_to_string(it.join("METADATA")).ok());
        let Some(metadata) =
            metadata.filter(|_| manifest.get(&["tool", "uv", "sources"]).is_none())
        else {
            return Ok(());
        };
        let required = metadata
            .lines()
            .take_while(|it| !it.is_empty())
            .filter_map(|it| it.strip_prefix("Requires-Dist: "));
        lines.extend(required.filter(|it| !it.contains("extra ==")).map(String::from));
        is_dynamic |= !manifest.has_project() || !manifest.list(&["project", "dynamic"]).is_empty();
    }
    // A path may be that of the earlier job.
    if !is_dynamic || lines.is_empty() || lines.iter().any(|it| it.contains("file:")) {
        return Ok(());
    }
    installer::run(
        build,
        install.copy().arg("-r").arg(requirements::write(build, "saved.txt", &lines)?),
    )
}

/// Adds the package in `dir` through a file, because uv always builds a directory on its command line again.
fn with_package(
    build: &Build<'_>,
    install: &Tool,
    dir: &Path,
    extras: &[String],
    option: &str,
) -> Result<Tool, String> {
    let extras = if extras.is_empty() { String::new() } else { format!("[{}]", extras.join(",")) };
    let dir = dir.canonicalize().map_err(|error| cannot("read", dir, &error))?;
    let line =
        format!("{option}file://{}{extras}", percent_encode(dir.as_os_str().as_bytes(), ESCAPED));
    Ok(install.copy().arg("-r").arg(requirements::write(build, "package.txt", &[line])?))
}

/// Installs a package as a link to its files. Build backends from before 2022 can only install a copy.
fn install_editable(
    build: &Build<'_>,
    install: &Tool,
    dir: &Path,
    extras: &[String],
) -> Result<(), SetupError> {
    let run = |option| installer::run(build, with_package(build, install, dir, extras, option)?);
    if extras.is_empty() && install.command.get_args().all(|it| it != "--no-deps") {
        install_saved_dependencies(build, install, &[dir.to_owned()], Vec::new())?;
    }
    let origin = installed::from_dir(build, dir)
        .and_then(|it| fs::read_to_string(it.join("direct_url.json")).ok());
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
    notice(
        "installed a copy of the project's package, because its build backend cannot link to the files",
    );
    Ok(())
}

/// Warns that an optional step has failed.
pub fn skip(what: &str, error: &SetupError, hint: &str) {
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
