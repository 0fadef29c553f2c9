//! Creates a virtual environment with uv, and installs uv's own projects.

use std::{os::unix::fs::MetadataExt as _, path::Path};

use super::{
    build::Build,
    extensions, installed, installer,
    package_list::{self, Source},
    pip, requirements,
    steps::{Step, Steps},
    tool::Tool,
};
use crate::data::attempt_dir::remove_tree;
use crate::shim::setup::command::{SetupError, cannot};
use crate::shim::setup::key::hash;
use drigs_client::spec::dependency_file;
use drigs_core::model::DependencyFormat as Format;

/// Sets the variables of the virtual environment, which need not exist yet.
pub fn activate(build: &mut Build<'_>) -> Result<(), SetupError> {
    let venv = build.venv().display().to_string();
    build.set("PATH", format!("{venv}/bin:{}", build.added["PATH"]));
    build.set("VIRTUAL_ENV", &venv);
    build.set("UV_PROJECT_ENVIRONMENT", &venv);
    configure(build);
    // The environment may have no pip, and the machine's own would install elsewhere.
    build.set_default("PIP_REQUIRE_VIRTUALENV", "true");
    let has_other_lock =
        matches!(Format::of(build.file), Some(Format::Pylock | Format::ToolLock(_)));
    if has_other_lock || !build.wanted.with.is_empty() {
        // `uv run` would replace these versions.
        build.set_default("UV_NO_SYNC", "true");
    }
    let is_list = Format::of(build.file) == Some(Format::Requirements);
    if is_list
        && requirements::read(&build.path()).iter().any(|it| it.contains("--extra-index-url"))
    {
        // pip takes the best version of all indexes, and uv that of the first.
        build.set_default("UV_INDEX_STRATEGY", "unsafe-best-match");
    }
    if let Some(version) = &build.wanted.python {
        build.set("UV_PYTHON", version);
    }
    if build.job_env.contains_key("UV_EXCLUDE_NEWER")
        || !build.file.is_empty()
            && dependency_file::sets_exclude_newer(Path::new("."), build.file)?
    {
        build.cutoff = None;
    }
    if let Some(cutoff) = build.cutoff.clone().filter(|_| !build.is_locked) {
        build.set("UV_EXCLUDE_NEWER", cutoff);
    }
    Ok(())
}

/// Sets the variables that uv needs in any environment.
pub fn configure(build: &mut Build<'_>) {
    build.set_default("UV_CACHE_DIR", build.downloads.join("uv").display());
    build.set_default("UV_PYTHON_INSTALL_DIR", build.downloads.join("uv-python").display());
    // Like pip on most systems, trust the certificate of a site's proxy.
    build.set_default("UV_SYSTEM_CERTS", "true");
}

pub fn sync(build: &Build<'_>, is_script: bool) -> Result<(), SetupError> {
    let pins = package_list::pins(&build.list).filter(|it| it.source == Source::Index);
    let sync =
        sync_call(build, is_script)?.args(pins.map(|it| format!("--upgrade-package={}", it.line)));
    installer::run(build, sync).map_err(|error| explain_python(build, error))
}

/// Returns the call of `uv sync`, after what must precede it.
pub fn sync_call(build: &Build<'_>, is_script: bool) -> Result<Tool, SetupError> {
    // `--frozen` would accept a stale lock.
    let sync = build.manager("sync").args(build.is_locked.then_some("--locked"));
    let sync = sync
        .args(build.only_wheels.then_some("--no-build"))
        .args((build.only_wheels && !is_script).then_some("--no-install-local"));
    if is_script {
        return Ok(sync.args(["--active", "--script"]).arg(build.path()));
    }
    let sync = sync.arg("--project").arg(build.project_dir()).args(build.extras("--extra"));
    extensions::prepare(build, &[], Some(&sync)).map(|()| sync)
}

/// How a virtual environment begins.
#[derive(Clone, Copy, Default)]
pub struct Venv<'a> {
    /// Whether `pyproject.toml` may choose the Python.
    pub is_project: bool,
    /// The Python versions that the lock supports.
    pub supported: Option<&'a str>,
    /// Whether it has the packages of `python -m venv`.
    pub is_seeded: bool,
}

/// Runs the first step of a virtual environment. Its key has only the Python, so all projects share it.
pub fn create_venv(
    build: &mut Build<'_>,
    steps: &mut Steps,
    venv: Venv<'_>,
) -> Result<(), SetupError> {
    let probe = build.dir.join("probe");
    create_at(build, &probe, venv)?;
    let python = probe.join("bin/python").canonicalize().and_then(|it| Ok((it.metadata()?, it)));
    let (metadata, python) = python.map_err(|error| cannot("read", &probe, &error))?;
    let settings = std::fs::read_to_string(probe.join("pyvenv.cfg")).unwrap_or_default();
    steps.kind = installed::kind_of_worker(&probe);
    remove_tree(&probe).map_err(|error| cannot("delete", &probe, &error))?;
    let install = |build: &mut Build<'_>| {
        create_at(build, &build.venv(), venv)?;
        if venv.is_seeded { pip::seed(build) } else { Ok(()) }
    };
    steps.python = hash(&(python.as_os_str(), metadata.mtime(), metadata.mtime_nsec()));
    let inputs = Some(hash(&(&steps.python, settings, venv.is_seeded)));
    steps.run(build, &Step { inputs, reveals_builds: true, ..Step::new("python", &install) })
}

/// Creates an empty environment. Its Python is the first of these: the job's, that of `.python-version`, the supported one, and that of
/// `pyproject.toml`.
fn create_at(
    build: &Build<'_>,
    path: &Path,
    Venv { is_project, supported, .. }: Venv<'_>,
) -> Result<(), SetupError> {
    let is_chosen = build.wanted.python.is_some()
        || build.job_env.contains_key("UV_PYTHON")
        || build.project_dir().ancestors().any(|it| it.join(".python-version").is_file());
    let venv = build.manager("venv").arg("--quiet").arg(path);
    let venv = venv.args(supported.filter(|_| !is_chosen).map(|it| format!("--python={it}")));
    let venv = if is_project {
        venv.arg("--project").arg(build.project_dir())
    } else {
        venv.arg("--no-project")
    };
    venv.run().map_err(|error| explain_python(build, error))
}

/// Explains the error of a step that looks for Python. No other worker has a version that uv does not know.
pub fn explain_python(build: &Build<'_>, error: SetupError) -> SetupError {
    let is_unknown = |version: &str| {
        let mut list = build.manager("python list").args(["--no-config", version]);
        list.command.env_remove("UV_PYTHON_DOWNLOADS");
        !version.contains('/') && list.read().is_ok_and(|it| it.is_empty())
    };
    match &build.wanted.python {
        Some(version) if is_unknown(version) => SetupError::of_project(format!(
            "there is no Python {version} on this worker or for download; give --python a version such as 3.12"
        )),
        Some(_) | None => error,
    }
}
