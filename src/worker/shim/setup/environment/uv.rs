//! Creates a virtual environment with uv, and installs uv's own projects.

use std::path::Path;

use super::{build::Build, extensions, installer};
use crate::shim::setup::command::SetupError;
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
    build.set_default("UV_CACHE_DIR", build.cache.join("uv").display());
    build.set_default("UV_PYTHON_INSTALL_DIR", build.cache.join("uv-python").display());
    // Like pip on most systems, trust the certificate of a site's proxy.
    build.set_default("UV_SYSTEM_CERTS", "true");
}

pub fn sync(build: &Build<'_>, is_script: bool) -> Result<(), SetupError> {
    // `--frozen` would accept a stale lock.
    let sync = build.manager("sync").args(build.is_locked.then_some("--locked"));
    let sync = sync
        .args(build.only_wheels.then_some("--no-build"))
        .args((build.only_wheels && !is_script).then_some("--no-install-local"));
    let sync = match is_script {
        true => sync.args(["--active", "--script"]).arg(build.path()),
        false => sync.arg("--project").arg(build.project_dir()).args(build.extras("--extra")),
    };
    if !is_script && (build.has_local_packages() || build.is_on("UV_NO_BUILD_ISOLATION")) {
        create_venv(build, true, None)?;
        extensions::prepare(build, &[], Some(&sync))?;
    }
    installer::run(build, sync).map_err(|error| explain_python(build, error))
}

/// Creates an empty environment. Its Python is the first of these: the job's, that of `.python-version`, `supported`, and if
/// `is_project` that of `pyproject.toml`.
pub fn create_venv(
    build: &Build<'_>,
    is_project: bool,
    supported: Option<&str>,
) -> Result<(), SetupError> {
    let is_chosen = build.wanted.python.is_some()
        || build.job_env.contains_key("UV_PYTHON")
        || build.project_dir().ancestors().any(|it| it.join(".python-version").is_file());
    let venv = build.manager("venv").arg("--quiet").arg(build.venv());
    let venv = venv.args(supported.filter(|_| !is_chosen).map(|it| format!("--python={it}")));
    let venv = if is_project {
        venv.arg("--project").arg(build.project_dir())
    } else {
        venv.arg("--no-project")
    };
    venv.run().map_err(|error| explain_python(build, error))?;
    build.restore_local_packages()?;
    Ok(())
}

/// Explains the error of a step that looks for Python. No other worker has a version that uv does not know.
fn explain_python(build: &Build<'_>, error: SetupError) -> SetupError {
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
