//! Builds an attempt's environment with uv or pixi.
//!
//! Each attempt has its own, because a project is installed into it as a link to the attempt's files. The packages are hard links
//! into the user's cache.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde::Deserialize;

use super::{
    Setup, cache,
    command::{cannot, check_status, notice, run},
};
use crate::{attempt_dir::Launch, driver::env::SHELL_PATH, system::clock::BootTime};
use drigs_client::api::json::rfc3339;
use drigs_client::spec::dependency_file;
use drigs_core::model::{
    DependencyFormat, Environment,
    submit_context::{SCRIPT, Variables},
};

/// The build of one environment. Relative paths are in the job's working directory, which is the current one.
struct Build<'a> {
    file: &'a str,
    is_locked: bool,
    /// The time after which packages are ignored, if there is no lock file.
    cutoff: Option<String>,
    program: &'a Path,
    dir: &'a Path,
    cache: &'a Path,
    job_env: &'a Variables,
    /// The variables that the build and the job get in addition.
    added: Variables,
}

/// The output of `pixi shell-hook --json`.
#[derive(Deserialize)]
struct Activation {
    environment_variables: Variables,
}

/// Builds the environment, and returns the variables that activate it.
pub fn build(setup: &Setup, wanted: &Environment, launch: &Launch) -> Result<Variables, String> {
    let script = launch.env.get(SCRIPT).map(std::slice::from_ref);
    let find = || dependency_file::find(Path::new("."), script.unwrap_or(&launch.argv));
    let file = wanted.file.clone().map_or_else(find, Ok);
    let file = file.map_err(|cause| format!("cannot build the environment: {cause}"))?;
    notice(&format!("building the environment from {file}"));
    let began = BootTime::now();
    let built = build_from(setup, wanted, &file, launch);
    let added =
        built.map_err(|cause| format!("cannot build the environment from {file}: {cause}"))?;
    notice(&format!("built the environment in {}", BootTime::now().since(began)));
    Ok(added)
}

fn build_from(
    setup: &Setup,
    wanted: &Environment,
    file: &str,
    launch: &Launch,
) -> Result<Variables, String> {
    let format = DependencyFormat::of(file).ok_or("the format is unknown")?;
    let name = format.manager().program();
    let program = setup.programs.get(name);
    let program =
        program.ok_or_else(|| format!("this worker has no {name}; see `drigs doctor` there"))?;
    let cache = launch.dirs.as_ref().and_then(|it| it.cache.as_ref());
    let cache = cache.ok_or("the job has no owner; upgrade the controllers")?.path();
    let lock = dependency_file::lock_of(Path::new("."), file);
    let first_build = first_build(cache, lock.as_deref().unwrap_or(file))?;
    let mut build = Build {
        file,
        is_locked: lock.is_some(),
        cutoff: wanted.resolve_at.filter(|_| lock.is_none()).map(|at| rfc3339(at.0)),
        program,
        dir: &setup.dir,
        cache,
        job_env: &launch.env,
        added: Variables::new(),
    };
    // The job's command may call the package manager itself.
    let path = launch.env.get("PATH").map_or(SHELL_PATH, String::as_str);
    build.set("PATH", format!("{path}:{}", program.with_file_name("").display()));
    match format {
        DependencyFormat::UvProject | DependencyFormat::Script | DependencyFormat::Requirements => {
            build.with_uv(format)?;
        }
        DependencyFormat::PixiLock => build.with_pixi_lock()?,
        DependencyFormat::CondaEnvironment => build.with_conda_file()?,
    }
    // Without the mark, later builds merely take turns.
    first_build.iter().for_each(|mut lock| _ = lock.write_all(b"built"));
    Ok(build.added)
}

/// Waits while another attempt does the first build from a file with the same contents. Returns the lock if this is the first.
fn first_build(cache: &Path, file: &str) -> Result<Option<File>, String> {
    let contents = fs::read(file).map_err(|error| cannot("read", Path::new(file), &error))?;
    let dir = cache.join("drigs-builds");
    let path = dir.join(&blake3::hash(&contents).to_hex()[..32]);
    let wait = || notice("waiting for another task that downloads the same packages");
    let lock = fs::create_dir_all(&dir).and_then(|()| cache::lock(&path, wait));
    let lock = lock.map_err(|error| cannot("write to", cache, &error))?;
    Ok(lock.metadata().is_ok_and(|it| it.len() == 0).then_some(lock))
}

impl Build<'_> {
    fn with_uv(&mut self, format: DependencyFormat) -> Result<(), String> {
        let venv = self.dir.join("venv").display().to_string();
        self.set("PATH", format!("{venv}/bin:{}", self.added["PATH"]));
        self.set("VIRTUAL_ENV", &venv);
        self.set("UV_PROJECT_ENVIRONMENT", &venv);
        self.set_default("UV_CACHE_DIR", self.cache.join("uv").display());
        self.set_default("UV_PYTHON_INSTALL_DIR", self.cache.join("uv-python").display());
        // Like pip on most systems, trust the certificate of a site's proxy.
        self.set_default("UV_SYSTEM_CERTS", "true");
        // The environment has no pip, and the machine's own would install elsewhere.
        self.set_default("PIP_REQUIRE_VIRTUALENV", "true");
        if let Some(cutoff) = self.cutoff.clone()
            && !dependency_file::sets_exclude_newer(Path::new("."), self.file)?
        {
            self.set_default("UV_EXCLUDE_NEWER", cutoff);
        }
        // `--frozen` would accept a stale lock.
        let locked = self.is_locked.then_some("--locked");
        let file = Path::new(".").join(self.file);
        let mut command = self.command();
        match format {
            DependencyFormat::Script => {
                command.args(["sync", "--active", "--script"]).arg(file).args(locked);
            }
            DependencyFormat::Requirements => {
                run(self.command().args(["venv", "--quiet", "--no-project", &venv]), "`uv venv`")?;
                command.args(["pip", "install", "--python", &venv, "-r"]).arg(file);
                return run(&mut command, "`uv pip install`");
            }
            _ => _ = command.args(["sync", "--project"]).arg(file.with_file_name("")).args(locked),
        }
        run(&mut command, "`uv sync`")
    }

    fn with_pixi_lock(&mut self) -> Result<(), String> {
        let workspace = Path::new(".").join(self.file).with_file_name("");
        // pixi installs into `.pixi`, which would become part of the job's artifacts and retained files.
        let (link, target) = (workspace.join(".pixi"), self.dir.join("pixi"));
        let moved = match link.is_dir() {
            true => fs::rename(&link, &target),
            false => fs::create_dir(&target),
        };
        moved.and_then(|()| symlink(&target, &link)).map_err(|it| cannot("create", &link, &it))?;
        self.activate_pixi(workspace)
    }

    fn with_conda_file(&mut self) -> Result<(), String> {
        let workspace = self.dir.join("pixi");
        let file = Path::new(".").join(self.file);
        run(self.command().args(["init", "--import"]).arg(file).arg(&workspace), "`pixi init`")?;
        if let Some(cutoff) = &self.cutoff {
            let path = workspace.join("pixi.toml");
            let text = fs::read_to_string(&path).map_err(|error| cannot("read", &path, &error))?;
            let rest = text.strip_prefix("[workspace]\n");
            let rest =
                rest.ok_or("this worker's pixi writes no [workspace] table; upgrade pixi")?;
            let text = format!("[workspace]\nexclude-newer = \"{cutoff}\"\n{rest}");
            fs::write(&path, text).map_err(|error| cannot("write to", &path, &error))?;
        }
        self.activate_pixi(workspace)
    }

    /// Installs the workspace's default environment, and adds its variables.
    fn activate_pixi(&mut self, workspace: PathBuf) -> Result<(), String> {
        self.set_default("PIXI_CACHE_DIR", self.cache.join("pixi").display());
        self.set_default("PIXI_TLS_ROOT_CERTS", "system");
        let mut command = self.command();
        command.args(["shell-hook", "--json", "--manifest-path"]).arg(workspace);
        command.args(self.is_locked.then_some("--locked"));
        let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
        let (status, json) = match output {
            Ok(output) => (Ok(output.status), output.stdout),
            Err(error) => (Err(error), Vec::new()),
        };
        check_status(status, &command, "`pixi shell-hook`")?;
        let activation: Activation = serde_json::from_slice(&json)
            .map_err(|error| format!("cannot read the output of `pixi shell-hook`: {error}"))?;
        // The job's own variables, such as its GPUs and ranks, take precedence over the project's.
        for (name, value) in activation.environment_variables {
            let is_activation = name.ends_with("PATH") || name.starts_with("CONDA_");
            if is_activation { self.set(&name, value) } else { self.set_default(&name, value) }
        }
        Ok(())
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.program);
        command.env_clear().envs(self.job_env).envs(&self.added);
        command
    }

    fn set(&mut self, name: &str, value: impl ToString) {
        self.added.insert(name.to_owned(), value.to_string());
    }

    fn set_default(&mut self, name: &str, value: impl ToString) {
        if !self.job_env.contains_key(name) {
            self.set(name, value);
        }
    }
}
