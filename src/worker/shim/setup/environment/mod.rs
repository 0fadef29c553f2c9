//! Builds an attempt's environment: from a lock what its own tool would install, and otherwise what pip would.
//!
//! Each attempt has its own, because a project is installed into it as a link to the attempt's files. The packages are hard links
//! into the user's cache, which [`overlay`](super::overlay) protects. [`bytecode`] and [`reuse`] keep the rest for later jobs.

mod build;
mod bytecode;
mod conda;
mod conda_pip;
mod conda_programs;
pub mod cuda;
mod extensions;
mod fatbin;
mod hints;
mod installed;
mod installer;
mod lock_tools;
mod memo;
mod micromamba;
mod pip;
mod pixi;
pub mod repository;
mod requirements;
mod reuse;
mod tool;
mod uv;

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use self::build::Build;
use super::alias;
use super::command::{SetupError, cannot, notice};
use crate::data::attempt_dir::Launch;
use crate::data::{cache, settings::setup::Setup};
use crate::system::{clock::BootTime, env::SHELL_PATH};
use drigs_client::api::json::rfc3339;
use drigs_client::spec::dependency_file::{self, Manifest};
use drigs_core::model::{
    DependencyFormat as Format, Environment, PackageManager,
    submit_context::{SCRIPT, Variables},
};

/// Builds the environment, and returns the variables that activate it.
pub fn build(
    setup: &Setup,
    wanted: &Environment,
    launch: &Launch,
) -> Result<Variables, SetupError> {
    let command = launch.env.get(SCRIPT).map_or(&launch.argv[..], std::slice::from_ref);
    let file = match &wanted.file {
        Some(file) => Some(file.clone()),
        None => dependency_file::find(Path::new("."), command, !wanted.with.is_empty()).map_err(
            |cause| SetupError::of_project(format!("cannot build the environment: {cause}")),
        )?,
    };
    let source = file.as_deref().unwrap_or("--with");
    notice(&format!("building the environment from {source}"));
    let began = BootTime::now();
    let added = build_from(setup, wanted, file.as_deref().unwrap_or_default(), launch).map_err(
        |mut error| {
            let hint =
                hints::find(&error.output, source).map(|it| format!(": {it}")).unwrap_or_default();
            error.message =
                format!("cannot build the environment from {source}: {}{hint}", error.message);
            if !error.output.is_empty() {
                notice(&error.message);
                let _ = io::stderr().write_all(error.output.as_bytes());
            }
            error
        },
    )?;
    notice(&format!("built the environment in {}", BootTime::now().since(began)));
    Ok(added)
}

fn build_from(
    setup: &Setup,
    wanted: &Environment,
    file: &str,
    launch: &Launch,
) -> Result<Variables, SetupError> {
    let here = Path::new(".");
    let format = dependency_file::format_of(here, file);
    let manager = format.map_or(PackageManager::Uv, Format::manager);
    let find = |name: &str| {
        setup
            .programs
            .get(name)
            .ok_or_else(|| format!("this worker has no {name}; see `drigs doctor` there"))
    };
    let only_wheels = launch.attempt.is_preparation();
    if only_wheels && (manager != PackageManager::Uv || matches!(format, Some(Format::ToolLock(_))))
    {
        return Err(String::from("its tool cannot be kept from building packages").into());
    }
    let program = match manager {
        PackageManager::Uv => find("uv")?,
        PackageManager::Pixi => find("pixi").or_else(|_| find("micromamba"))?,
    };
    let cache = launch.dirs.as_ref().and_then(|it| it.cache.as_ref());
    let cache =
        cache.ok_or_else(|| String::from("the job has no owner; upgrade the controllers"))?.path();
    let key = key(file, wanted)?;
    let unwritable = |error| cannot("write to", &setup.dir, &error);
    let dir = alias::create(&setup.dir, cache, &key).map_err(unwritable)?;
    let mut build = Build {
        setup,
        wanted,
        file,
        is_locked: dependency_file::lock_of(here, file).is_some(),
        only_wheels,
        cutoff: wanted.resolve_at.map(|at| rfc3339(at.0)),
        key,
        idle_timeout: tool::idle_timeout(&launch.env)?,
        program,
        dir: &dir,
        saved: None,
        is_partial: false.into(),
        cache,
        job_env: &launch.env,
        added: Variables::new(),
    };
    let first_build = first_build(cache, &build.key)?;
    // The job's command may call the package manager itself.
    build.set("PATH", launch.env.get("PATH").map_or(SHELL_PATH, String::as_str));
    build.append_to_path(&program.with_file_name(""));
    setup.git.iter().try_for_each(|git| repository::create(&build, git))?;
    if manager == PackageManager::Uv {
        uv::activate(&mut build)?;
    }
    let is_conda = format == Some(Format::CondaEnvironment);
    let may_reuse = (is_conda || manager == PackageManager::Uv) && launch.runs_in_its_files();
    match is_conda.then(|| conda_programs::micromamba(&build)).and_then(Result::err) {
        Some(missing) => pixi::install_conda_file(&mut build, &missing)?,
        None if may_reuse && !only_wheels && format != Some(Format::Script) => {
            reuse::install(&mut build, is_conda, &|build| install(build, format))?
        }
        None => install(&mut build, format)?,
    }
    if !wanted.with.is_empty() {
        build.program = find(PackageManager::Uv.program())?;
        uv::configure(&mut build);
        pip::install_additional(&build)?;
    }
    bytecode::install(&build.prefix(), cache).map_err(unwritable)?;
    // PyTorch compares only the times of an extension's sources, so it would not notice that a setup command has patched them.
    let job =
        setup.command.as_ref().map_or(String::new(), |_| format!("-{}", launch.attempt.task.job));
    let extensions = cache.join(format!("torch-extensions/{}{job}", build.key));
    build.set_default("TORCH_EXTENSIONS_DIR", extensions.display());
    // Without the mark, later builds merely take turns.
    first_build.iter().for_each(|mut lock| _ = lock.write_all(b"built"));
    installer::finish(&mut build);
    Ok(build.added)
}

fn install(build: &mut Build<'_>, format: Option<Format>) -> Result<(), SetupError> {
    match format {
        None => pip::create_venv(build, false)?,
        Some(Format::Script) => uv::sync(build, true)?,
        Some(Format::UvProject)
            if build.is_locked || Manifest::read(Path::new("."), build.file)?.is_uv_root() =>
        {
            uv::sync(build, false)?
        }
        Some(Format::UvProject | Format::Setuptools) => pip::install_package(build)?,
        Some(Format::Requirements) => pip::install_requirements(build)?,
        Some(Format::Pylock) => lock_tools::install_pylock(build)?,
        Some(Format::ToolLock(tool)) => lock_tools::install(build, tool)?,
        Some(Format::PixiLock) => pixi::install_lock(build)?,
        Some(Format::CondaEnvironment) => {
            if build.saved.is_none() {
                conda::create(build)?;
            }
            conda::activate(build)?
        }
    }
    Ok(())
}

/// Returns the value of [`Build::key`].
fn key(file: &str, wanted: &Environment) -> Result<String, String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(format!("{:?}", (&wanted.python, &wanted.extras, &wanted.with)).as_bytes());
    for name in dependency_file::files_of(Path::new("."), file).iter().filter(|it| !it.is_empty()) {
        hasher.update(&fs::read(name).map_err(|error| cannot("read", Path::new(name), &error))?);
    }
    Ok(hasher.finalize().to_hex()[..32].to_owned())
}

/// Waits while another attempt does the first build with the same key. Returns the lock if this is the first.
fn first_build(cache: &Path, key: &str) -> Result<Option<File>, String> {
    let dir = cache.join("drigs-builds");
    let wait = || notice("waiting for another task that downloads the same packages");
    let lock = fs::create_dir_all(&dir).and_then(|()| cache::lock(&dir.join(key), wait));
    let lock = lock.map_err(|error| cannot("write to", cache, &error))?;
    Ok(lock.metadata().is_ok_and(|it| it.len() == 0).then_some(lock))
}
