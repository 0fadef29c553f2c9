//! Installs the lock files of tools other than uv and pixi.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::{build::Build, installed::Saved, pip, tool::Tool, uv};
use crate::shim::setup::command::{SetupError, cannot, notice};
use drigs_client::spec::dependency_file::{Lock, Manifest};
use drigs_core::model::LockTool;

pub fn install_pylock(build: &Build<'_>) -> Result<(), SetupError> {
    create_venv(build)?;
    let mut install = pip::install(build).arg("-r").arg(build.path()).args(build.extras("--extra"));
    install.command.env("UV_PREVIEW_FEATURES", "pylock");
    install.run()?;
    if Manifest::read(Path::new("."), build.file)?.has_static_dependencies() {
        // The format has no hash of its inputs. Without an index, only what is installed can satisfy them.
        let check =
            pip::install(build).args(["--quiet", "--dry-run", "--no-index", "--no-sources", "-r"]);
        let name = String::from("the comparison with pyproject.toml");
        Tool { name, ..check }.arg(build.project_dir().join("pyproject.toml")).check()?;
    }
    pip::try_own_package(build, false);
    Ok(())
}

/// Lets `tool` install its lock file. These tools unpack every package again, so what they installed is [`Saved`].
pub fn install(build: &mut Build<'_>, tool: LockTool) -> Result<(), SetupError> {
    create_venv(build)?;
    let program = provide(build, tool)?;
    let build = &*build;
    // Like uv, trust the certificate of a site's proxy.
    let certificates = openssl_probe::probe().cert_file;
    let variables = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"]
        .into_iter()
        .filter(|it| !build.job_env.contains_key(*it));
    let call = |subcommand| {
        let mut call = build.tool(&program, subcommand);
        // Poetry ignores the active environment under conda's `base`.
        call.command.current_dir(build.project_dir()).env_remove("CONDA_DEFAULT_ENV");
        call.command.envs(variables.clone().zip(certificates.iter().cycle()));
        call
    };
    let install = || match tool {
        LockTool::Poetry => call("install").arg("--no-interaction").args(build.extras("--extras")),
        LockTool::Pdm => {
            call("install").args(["--check", "--frozen-lockfile"]).args(build.extras("--group"))
        }
        LockTool::Pipenv => call("sync").args(match &*build.wanted.extras.join(" ") {
            "" => None,
            "dev" => Some(String::from("--dev")),
            names => Some(
                format!("--categories=packages {names} ")
                    .replace(" dev ", " dev-packages ")
                    .trim_end()
                    .into(),
            ),
        }),
    };
    let of_project = |error| SetupError { is_final: true, ..error };
    let saved = Saved::of(build);
    let is_cached = saved.restore().map_err(|error| cannot("write to", build.dir, &error))?;
    if tool != LockTool::Pdm && !is_cached {
        // Their older locks leave out pip and setuptools.
        pip::seed(build)?;
    }
    // PDM makes an environment of its own instead of failing.
    if tool == LockTool::Pdm
        && !is_cached
        && Path::new(call("info").arg("--python").read()?.trim()) != build.python()
    {
        return Err(SetupError::of_project("`requires-python` in pyproject.toml excludes this Python; choose another with --python".into()));
    }
    if tool == LockTool::Pipenv && !is_cached {
        // Older versions computed another hash of the same Pipfile.
        let older = build
            .manager("tool run")
            .arg("--directory")
            .arg(build.project_dir())
            .args(["pipenv<2025", "verify"]);
        call("verify").check().or_else(|error| older.check().map_err(|_| of_project(error)))?;
    }
    // A dry run downloads nothing, so its failure does not depend on the worker.
    let is_invalid =
        || tool != LockTool::Pipenv && install().args(["--dry-run", "--quiet"]).check().is_err();
    install().run().map_err(|error| if is_invalid() { of_project(error) } else { error })?;
    if !is_cached && let Err(error) = saved.save() {
        notice(&format!(
            "warning: later jobs install these packages again: {}",
            cannot("write to", build.cache, &error)
        ));
    }
    if tool == LockTool::Pipenv {
        pip::try_own_package(build, false);
    }
    Ok(())
}

fn create_venv(build: &Build<'_>) -> Result<(), SetupError> {
    let lock = Lock::read(Path::new("."), build.file).map_err(SetupError::of_project)?;
    uv::create_venv(build, true, lock.python.as_deref())
}

/// Installs the tool into the user's cache, points it to the environment, and puts it on the job's `PATH`.
fn provide(build: &mut Build<'_>, tool: LockTool) -> Result<PathBuf, SetupError> {
    let python = build.python().display().to_string();
    let (name, version, settings) = match tool {
        // A keyring waits for a password (linkml/linkml#2210).
        LockTool::Poetry => ("poetry", ">=2", vec![("POETRY_KEYRING_ENABLED", "false")]),
        // New versions of its dependencies break PDM, and this extra pins them.
        LockTool::Pdm => {
            ("pdm", "[locked]>=2.26", vec![("PDM_PYTHON", &*python), ("PDM_CHECK_UPDATE", "false")])
        }
        LockTool::Pipenv => ("pipenv", "", vec![("PIPENV_NOSPIN", "1")]),
    };
    settings.into_iter().for_each(|(name, value)| build.set_default(name, value));
    build.set_default(
        &format!("{}_CACHE_DIR", name.to_uppercase()),
        build.cache.join(name).display(),
    );
    build.set_default("UV_TOOL_DIR", build.cache.join("uv-tools").display());
    // Pipenv runs its pip in the environment, so the two need the same Python.
    let own_python = if tool == LockTool::Pipenv { &python } else { ">=3.10" };
    let find = build.manager("tool run").args([
        "--quiet",
        &format!("--python={own_python}"),
        &format!("--from={name}{version}"),
    ]);
    let mut find = Tool { name: format!("the installation of {name}"), is_uv: false, ..find };
    find.command.env_remove("UV_EXCLUDE_NEWER");
    let prefix = find.args(["python", "-Ic", "import sys; print(sys.prefix)"]).read()?;
    let (program, dir) = (Path::new(prefix.trim()).join("bin").join(name), build.dir.join("tools"));
    fs::create_dir(&dir)
        .and_then(|()| symlink(&program, dir.join(name)))
        .map_err(|error| cannot("create", &dir, &error))?;
    build.append_to_path(&dir);
    Ok(program)
}
