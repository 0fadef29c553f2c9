//! Installs the lock files of tools other than uv and pixi.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::{
    build::Build,
    extensions, hints, installed, installer, pip, requirements,
    steps::{Step, Steps},
    tool::{Tool, is_workers_fault, mentions},
    tool_cache::Layout,
    uv::{self, Venv},
    wheels,
};
use crate::shim::setup::command::{SetupError, cannot};
use drigs_client::spec::dependency_file::{Lock, Manifest};
use drigs_core::model::LockTool;

/// The directory of the environment with a link to the tool.
const TOOLS: &str = "drigs-tools";

/// Runs the first step of a lock's environment.
pub fn create_venv(
    build: &mut Build<'_>,
    steps: &mut Steps,
    is_seeded: bool,
) -> Result<(), SetupError> {
    let lock = Lock::read(Path::new("."), build.file).map_err(SetupError::of_project)?;
    uv::create_venv(
        build,
        steps,
        Venv { is_project: true, supported: lock.python.as_deref(), is_seeded },
    )
}

pub fn install_pylock(build: &Build<'_>) -> Result<(), SetupError> {
    let mut install = pip::install(build).arg("-r").arg(build.path()).args(build.extras("--extra"));
    install.command.env("UV_PREVIEW_FEATURES", "pylock");
    extensions::prepare(build, &[], Some(&install))?;
    installer::run(build, install)?;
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

/// Lets `tool` install its lock file. These tools unpack every package again, so the project's own package is a step of its own.
pub fn install(build: &mut Build<'_>, steps: &mut Steps, tool: LockTool) -> Result<(), SetupError> {
    // The older locks of Poetry and Pipenv leave out pip and setuptools.
    create_venv(build, steps, tool != LockTool::Pdm)?;
    configure(build, tool);
    let (manifest, link) =
        (Manifest::read(Path::new("."), build.file)?, build.venv().join(TOOLS).join(name(tool)));
    // PDM's hooks run for each job, and may import the project's package.
    let has_hooks = tool == LockTool::Pdm
        && manifest
            .list(&["tool", "pdm", "scripts"])
            .iter()
            .any(|it| it == "pre_install" || it == "post_install");
    let install = |build: &mut Build<'_>| {
        build.outcome.borrow_mut().is_partial = has_hooks;
        let (variable, lock) =
            (cache_variable(tool), fs::read_to_string(build.path()).unwrap_or_default());
        let main = PathBuf::from(build.variable(&variable).expect("`configure` sets it"));
        let layout = if tool == LockTool::Poetry { Layout::Poetry(&lock) } else { Layout::Pip };
        let program = wheels::with_cache(build, (&main, layout), &build.packages, &mut |cache| {
            install_dependencies(build, tool, (&variable, cache), has_hooks)
        })?;
        let linked = fs::create_dir(link.with_file_name("")).and_then(|()| symlink(program, &link));
        Ok(linked.map_err(|error| cannot("create", &link, &error))?)
    };
    steps.run(build, &Step::new("lock", &install))?;
    let install = |build: &mut Build<'_>| {
        match own_package(tool, &manifest) {
            Some(Installer::Tool) => {
                build.outcome.borrow_mut().runs_project = true;
                let program = link.read_link().map_err(|error| cannot("read", &link, &error))?;
                let install =
                    call(build, &program, "install").args(["--no-interaction", "--only-root"]);
                install.run().unwrap_or_else(|error| pip::skip_own_package(build, &error));
            }
            Some(Installer::Uv) | None => pip::try_own_package(build, false),
        }
        Ok(())
    };
    match own_package(tool, &manifest)
        .filter(|it| *it == Installer::Tool || pip::own_dir(build).is_some())
    {
        Some(installer) => steps.run(
            build,
            &Step { reveals_builds: installer == Installer::Uv, ..Step::new("project", &install) },
        ),
        None => Ok(()),
    }
}

/// What installs the project's own package.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Installer {
    Tool,
    Uv,
}

/// Returns the program that installed them. `cache` is the tool's variable for its cache, and the value.
fn install_dependencies(
    build: &Build<'_>,
    tool: LockTool,
    cache: (&str, &Path),
    has_hooks: bool,
) -> Result<PathBuf, SetupError> {
    let call = |build, program: &Path, subcommand| {
        let mut tool = call(build, program, subcommand);
        tool.command.env(cache.0, cache.1);
        tool
    };
    let program = provide(
        build,
        tool,
        match tool {
            LockTool::Poetry => ">=2",
            // New versions of its dependencies break PDM, and this extra pins them.
            LockTool::Pdm => "[locked]>=2.26",
            LockTool::Pipenv => "",
        },
    )?;
    prepare(build, tool, &program)?;
    let install = |program: &Path| match tool {
        LockTool::Poetry => call(build, program, "install")
            .args(["--no-interaction", "--no-root"])
            .args(build.extras("--extras")),
        LockTool::Pdm => call(build, program, "install")
            .arg("--frozen-lockfile")
            .args((!has_hooks).then_some("--no-self"))
            .args(build.extras("--group")),
        LockTool::Pipenv => {
            call(build, program, "sync").args(match &*build.wanted.extras.join(" ") {
                "" => None,
                "dev" => Some(String::from("--dev")),
                names => Some(
                    format!("--categories=packages {names} ")
                        .replace(" dev ", " dev-packages ")
                        .trim_end()
                        .into(),
                ),
            })
        }
    };
    // A dry run downloads nothing, so its failure does not depend on the worker.
    let is_valid = |program: &Path| install(program).args(["--dry-run", "--quiet"]).check().is_ok();
    let Err(error) = install(&program).args((tool == LockTool::Pdm).then_some("--check")).run()
    else {
        return Ok(program);
    };
    match tool {
        LockTool::Pdm if mentions(&error.output, "run `pdm lock`") => {
            relock(build, install(&program)).map(|()| program)
        }
        LockTool::Pipenv => Err(error),
        LockTool::Poetry | LockTool::Pdm if is_valid(&program) => Err(error),
        LockTool::Pdm => Err(of_project(error)),
        // Poetry 1 ignores the table `project`, which Poetry 2 validates and includes in the lock's hash.
        LockTool::Poetry => {
            let is_old = fs::read_to_string(build.path())
                .is_ok_and(|it| !it.contains("generated by Poetry 2"));
            let older = is_old.then(|| provide(build, tool, "<2").ok()).flatten();
            let older = older.filter(|it| is_valid(it)).ok_or(of_project(error))?;
            install(&older).run().map(|()| older)
        }
    }
}

/// Does what precedes the installation of a lock.
fn prepare(build: &Build<'_>, tool: LockTool, program: &Path) -> Result<(), SetupError> {
    if tool == LockTool::Pdm
        && Path::new(call(build, program, "info").arg("--python").read()?.trim())
            .parent()
            .and_then(|it| it.canonicalize().ok())
            != build.venv().join("bin").canonicalize().ok()
    {
        // PDM makes an environment of its own instead of failing.
        return Err(SetupError::of_project("`requires-python` in pyproject.toml excludes this Python; choose another with --python".into()));
    }
    if tool == LockTool::Pipenv {
        // Older versions computed another hash of the same Pipfile.
        let older = build
            .manager("tool run")
            .arg("--directory")
            .arg(build.project_dir())
            .args(["pipenv<2025", "verify"]);
        call(build, program, "verify")
            .check()
            .or_else(|error| older.check().map_err(|_| of_project(error)))?;
    }
    extensions::prepare(build, &[], None)
}

/// PDM has changed its format and its hash several times. `pdm install` then resolves again and prefers the locked versions, so the
/// lock is current if those suffice.
fn relock(build: &Build<'_>, install: Tool) -> Result<(), SetupError> {
    let before = installed::freeze(build);
    install.run().map_err(of_project)?;
    let locked = Lock::read(Path::new("."), build.file)?.packages;
    let locked =
        Vec::from_iter(locked.iter().filter_map(|(name, version)| {
            Some(format!("{}=={version}", requirements::name(name)?))
        }));
    let is_expected = |name: &str, pin: &String| {
        before.get(name) == Some(pin)
            || ["pip", "setuptools", "wheel"].contains(&name)
            || locked.iter().any(|it| it.split('+').next() == pin.split('+').next())
    };
    match installed::freeze(build).iter().find(|(name, pin)| !is_expected(name, pin)) {
        Some((_, pin)) => Err(SetupError::of_project(format!(
            "the project needs {pin}, so {}",
            hints::stale(build.file)
        ))),
        None => Ok(()),
    }
}

fn own_package(tool: LockTool, manifest: &Manifest) -> Option<Installer> {
    let text = |path: &[&str]| manifest.get(path).and_then(|it| it.as_str());
    let is_off = |path: &[&str]| manifest.get(path).and_then(|it| it.as_bool()) == Some(false);
    match tool {
        LockTool::Poetry if is_off(&["tool", "poetry", "package-mode"]) => None,
        // Poetry does not use the project's build backend, which may be missing or obsolete. Poetry 1 also ignores `project`.
        LockTool::Poetry
            if !manifest.is_package
                || manifest.has_project() && text(&["tool", "poetry", "name"]).is_some()
                || text(&["build-system", "build-backend"]) != Some("poetry.core.masonry.api") =>
        {
            Some(Installer::Tool)
        }
        LockTool::Pdm
            if is_off(&["tool", "pdm", "distribution"])
                || text(&["tool", "pdm", "package-type"]) == Some("application")
                || text(&["project", "name"]).is_none_or(str::is_empty) =>
        {
            None
        }
        LockTool::Poetry | LockTool::Pdm | LockTool::Pipenv => Some(Installer::Uv),
    }
}

fn of_project(error: SetupError) -> SetupError {
    SetupError { is_final: !is_workers_fault(&error.output), ..error }
}

fn call(build: &Build<'_>, program: &Path, subcommand: &str) -> Tool {
    let mut call = build.tool(program, subcommand);
    // Poetry ignores the active environment under conda's `base`.
    call.command.current_dir(build.project_dir()).env_remove("CONDA_DEFAULT_ENV");
    // Like uv, trust the certificate of a site's proxy.
    let variables = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"]
        .into_iter()
        .filter(|it| !build.job_env.contains_key(*it));
    call.command.envs(variables.zip(openssl_probe::probe().cert_file.iter().cycle()));
    call
}

fn cache_variable(tool: LockTool) -> String {
    format!("{}_CACHE_DIR", name(tool).to_uppercase())
}

fn name(tool: LockTool) -> &'static str {
    match tool {
        LockTool::Poetry => "poetry",
        LockTool::Pdm => "pdm",
        LockTool::Pipenv => "pipenv",
    }
}

/// Points the tool to the environment and the user's cache, and puts it on the job's `PATH`.
fn configure(build: &mut Build<'_>, tool: LockTool) {
    let (name, python) = (name(tool), build.python().display().to_string());
    let settings = match tool {
        // A keyring waits for a password (linkml/linkml#2210).
        LockTool::Poetry => vec![("POETRY_KEYRING_ENABLED", "false")],
        LockTool::Pdm => vec![("PDM_PYTHON", &*python), ("PDM_CHECK_UPDATE", "false")],
        LockTool::Pipenv => vec![("PIPENV_NOSPIN", "1")],
    };
    settings.into_iter().for_each(|(name, value)| build.set_default(name, value));
    build.set_default(&cache_variable(tool), build.downloads.join(name).display());
    build.set_default("UV_TOOL_DIR", build.downloads.join("uv-tools").display());
    build.append_to_path(&build.venv().join(TOOLS));
}

/// Installs the tool into the user's cache, and returns its path.
fn provide(build: &Build<'_>, tool: LockTool, version: &str) -> Result<PathBuf, SetupError> {
    let (name, python) = (name(tool), build.python().display().to_string());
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
    Ok(Path::new(prefix.trim()).join("bin").join(name))
}
