//! Builds an attempt's environment: from a lock what its own tool would install, and otherwise what pip would.
//!
//! A job without a lock first gets its list of packages ([`agreement`]). The environment is then built in [`steps`], or taken from the
//! [`store`]. Each attempt has its own view of it, which [`overlay`] protects, because a project is installed as a link to the
//! attempt's files.

mod agreement;
mod build;
mod bytecode;
mod compilers;
mod conda;
mod conda_pip;
mod conda_programs;
mod conda_resolver;
pub mod cuda;
mod extensions;
mod fatbin;
mod hints;
mod inputs;
mod installed;
mod installer;
mod lock_tools;
mod micromamba;
mod package_list;
mod pip;
mod pip_call;
mod pixi;
pub mod repository;
mod requirements;
mod resolver;
mod snapshot;
mod sources;
mod steps;
mod store;
mod tool;
mod tool_cache;
mod uv;
mod wheels;

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use self::{
    build::Build,
    inputs::Inputs,
    steps::{Install, Packages, Step, Steps},
    store::Store,
    tool_cache::Layout,
    uv::Venv,
};
use super::command::{SetupError, cannot, notice};
use super::{alias, helper::Helper, overlay, shell};
use crate::data::attempt_dir::Launch;
use crate::data::{downloads, settings::setup::Setup};
use crate::system::clock::{BootTime, boot_id};
use crate::system::env::SHELL_PATH;
use drigs_client::api::json::rfc3339;
use drigs_client::spec::dependency_file::{self, Manifest};
use drigs_core::model::{
    DependencyFormat as Format, Environment, PackageManager,
    submit_context::{SCRIPT, Variables},
};

/// Runs the job's setup command with these further variables.
pub type RunCommand<'a> = &'a dyn Fn(&Variables) -> Result<(), SetupError>;

/// Builds the environment, and runs the setup command in it. Returns the variables that activate it.
pub fn build(
    setup: &Setup,
    wanted: &Environment,
    launch: &Launch,
    helper: &Helper,
    run_command: RunCommand<'_>,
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
    // The build of an earlier session may have been interrupted.
    let _ = helper.unmount();
    let began = BootTime::now();
    let mut visible = launch.env.clone();
    for (name, workers) in &setup.variables.hidden {
        visible.remove(name);
        visible.extend(workers.clone().map(|it| (name.clone(), it)));
    }
    visible.retain(|name, _| !(wanted.build_once && setup.variables.sweep.contains(name)));
    let built =
        begin(setup, wanted, file.as_deref().unwrap_or_default(), (launch, &visible), helper)
            .and_then(|mut build| install(&mut build, launch).map(|()| build));
    let mut build = built.map_err(|mut error| {
        let hint =
            hints::find(&error.output, source).map(|it| format!(": {it}")).unwrap_or_default();
        error.message =
            format!("cannot build the environment from {source}: {}{hint}", error.message);
        if !error.output.is_empty() {
            notice(&error.message);
            let _ = io::stderr().write_all(error.output.as_bytes());
        }
        error
    })?;
    notice(&format!("built the environment in {}", BootTime::now().since(began)));
    finish(&mut build, run_command).map(|()| build.added)
}

/// `visible` are the variables that the build gets.
fn begin<'a>(
    setup: &'a Setup,
    wanted: &'a Environment,
    file: &'a str,
    (launch, visible): (&'a Launch, &'a Variables),
    helper: &'a Helper,
) -> Result<Build<'a>, SetupError> {
    let here = Path::new(".");
    let format = dependency_file::format_of(here, file);
    let manager = format.map_or(PackageManager::Uv, Format::manager);
    let only_wheels = launch.attempt.is_preparation();
    if only_wheels
        && (manager != PackageManager::Uv
            || matches!(format, Some(Format::ToolLock(_)))
            || wanted.rebuild)
    {
        return Err(String::from("its packages cannot be downloaded in advance").into());
    }
    let program = match manager {
        PackageManager::Uv => find(setup, "uv")?,
        PackageManager::Pixi => find(setup, "pixi").or_else(|_| find(setup, "micromamba"))?,
    };
    let cache = launch.dirs.as_ref().and_then(|it| it.cache.as_ref());
    let cache =
        cache.ok_or_else(|| String::from("the job has no owner; upgrade the controllers"))?.path();
    let included = (format == Some(Format::CondaEnvironment)).then(|| conda::included(file));
    let inputs =
        Inputs::read(file, wanted, included.unwrap_or_default(), visible, &setup.variables);
    let unwritable = |error| cannot("write to", cache, &error);
    let downloads =
        boot_id().and_then(|it| downloads::open(cache, &it, launch.fresh_for().as_deref()));
    Ok(Build {
        setup,
        wanted,
        helper,
        job: launch.project_job().unwrap_or_default(),
        file,
        is_locked: dependency_file::lock_of(here, file).is_some(),
        only_wheels,
        continues: launch.dirs.as_ref().is_some_and(|it| it.logs.continues),
        project_path: launch
            .scratch
            .project
            .as_ref()
            .map(|it| it.path.strip_prefix(setup.dir.with_file_name("")).unwrap_or(&it.path)),
        cutoff: wanted.resolve_at.map(|at| rfc3339(at.0)),
        idle_timeout: tool::idle_timeout(visible)?,
        program,
        dir: alias::create(&setup.dir, cache, &inputs.request).map_err(unwritable)?,
        inputs,
        cache,
        downloads: downloads.map_err(unwritable)?,
        store: Store::open(cache, &setup.dir, launch.attempt).map_err(unwritable)?,
        job_env: visible,
        added: Variables::new(),
        list: Vec::new(),
        packages: String::new(),
        has_fallback: false,
        is_offline: false.into(),
        outage_began: None,
        undated: Default::default(),
        built: Default::default(),
        outcome: Default::default(),
    })
}

/// Installs the packages, and separates them from the cache.
fn install(build: &mut Build<'_>, launch: &Launch) -> Result<(), SetupError> {
    let (setup, format) = (build.setup, dependency_file::format_of(Path::new("."), build.file));
    // The job's command may call the package manager itself.
    build.set("PATH", launch.env.get("PATH").map_or(SHELL_PATH, String::as_str));
    build.append_to_path(&build.program.with_file_name(""));
    setup.git.iter().try_for_each(|git| repository::create(build, git))?;
    let is_conda = format == Some(Format::CondaEnvironment);
    let missing = is_conda.then(|| conda_programs::micromamba(build)).and_then(Result::err);
    let prefix = if is_conda { build.dir.join("conda") } else { build.venv() };
    let mut steps = Steps::new(build, prefix, launch.runs_at_top())?;
    if format.is_none_or(|it| it.manager() == PackageManager::Uv) {
        uv::activate(build)?;
    }
    match (format, &missing) {
        (Some(Format::PixiLock), _) => pixi::install_lock(build).map(|()| steps.adopt(build))?,
        (_, Some(missing)) => {
            pixi::install_conda_file(build, missing).map(|()| steps.adopt(build))?
        }
        (Some(Format::CondaEnvironment), None) => conda::install(build, &mut steps)?,
        (Some(Format::ToolLock(tool)), _) => lock_tools::install(build, &mut steps, tool)?,
        (format, _) => install_with_uv(build, &mut steps, format)?,
    }
    let is_conda = is_conda && missing.is_none();
    if is_conda {
        steps.show(build)?;
        conda::activate(build);
    }
    if !build.wanted.with.is_empty() {
        build.program = find(setup, PackageManager::Uv.program())?;
        uv::configure(build);
        let install = |build: &mut Build<'_>| installer::run(build, pip::additional_call(build)?);
        run_uv_step(build, &mut steps, "--with", Some(&resolver::additional), &install)?;
    }
    let is_mounted = steps.show(build)?;
    let unwritable = |error| cannot("write to", &setup.dir, &error);
    bytecode::install(&build.prefix(), build.cache).map_err(unwritable)?;
    if launch.runs_in_its_files() {
        let here = std::env::current_dir().map_err(unwritable)?;
        // If this fails, `uv run` builds the package again.
        installed::from_dirs(&build.prefix())
            .filter(|it| it.1.starts_with(&here))
            .for_each(|it| _ = installed::mark_current(&it.0, &it.1));
    }
    if let Some((slot, _)) = launch.dirs.as_ref().and_then(|it| it.compiled.as_ref()) {
        compilers::configure(build, slot.path(), &steps.packages);
    }
    installer::finish(build);
    let shell = shell::install(&setup.dir, launch.env.get("SHELL").map(String::as_str))
        .map_err(unwritable)?;
    build.added.extend(shell.map(|it| (String::from("SHELL"), it)));
    // What the job installs later must not be linked either.
    build.set_default("UV_LINK_MODE", "copy");
    let may_share =
        build.only_wheels || build.variable("UV_LINK_MODE").is_some_and(|it| it == "hardlink");
    if !is_mounted && !build.helper.mount(None) && !may_share {
        notice("copying the packages, because this worker cannot mount an overlay");
        overlay::copy_links(&setup.dir).map_err(unwritable)?;
    }
    Ok(())
}

fn install_with_uv(
    build: &mut Build<'_>,
    steps: &mut Steps,
    format: Option<Format>,
) -> Result<(), SetupError> {
    let is_script = format == Some(Format::Script);
    let is_synced = is_script
        || format == Some(Format::UvProject)
            && (build.is_locked || Manifest::read(Path::new("."), build.file)?.is_uv_root());
    if format == Some(Format::Pylock) {
        lock_tools::create_venv(build, steps, false)?;
        return run_uv_step(build, steps, "packages", None, &|it| lock_tools::install_pylock(it));
    }
    let is_project = matches!(format, Some(Format::UvProject | Format::Setuptools));
    uv::create_venv(build, steps, Venv { is_project, supported: None, is_seeded: !is_synced })?;
    let sync = |build: &Build<'_>, _: Option<&Packages>| resolver::sync(build, is_script);
    let (plan, install): (resolver::Plan<'_>, Install<'_>) = match format {
        None => return Ok(()),
        Some(_) if is_synced => (&sync, &|it| uv::sync(it, is_script)),
        Some(_) if is_project => (&resolver::package, &|it| pip::install_package(it)),
        Some(_) => (&resolver::requirements_file, &|it| pip::install_requirements(it)),
    };
    let plan = Some(plan).filter(|_| !build.is_locked);
    run_uv_step(build, steps, "packages", plan, install)
}

/// Runs a step of uv's. `plan` is `None` if a lock has the packages.
fn run_uv_step(
    build: &mut Build<'_>,
    steps: &mut Steps,
    name: &str,
    plan: Option<resolver::Plan<'_>>,
    install: Install<'_>,
) -> Result<(), SetupError> {
    if build.only_wheels {
        return steps.run_unsaved(build, install);
    }
    let resolve = plan.map(|plan| {
        move |build: &mut Build<'_>, known: Option<&Packages>| resolver::resolve(build, known, plan)
    });
    let install = |build: &mut Build<'_>| installer::with_pins(build, install);
    let step = Step {
        resolve: resolve.as_ref().map(|it| it as steps::Resolve<'_>),
        resolves_by_installing: build.is_on("UV_NO_BUILD_ISOLATION"),
        reveals_builds: true,
        ..Step::new(name, &install)
    };
    steps.run(build, &step)
}

/// Runs the setup command, and gives the job a cache for uv in which no earlier job has built anything.
fn finish(build: &mut Build<'_>, run_command: RunCommand<'_>) -> Result<(), SetupError> {
    let main = build.added.get("UV_CACHE_DIR").map(PathBuf::from);
    match (&main, &build.setup.command) {
        (Some(main), Some(command)) => {
            let packages = super::key::hash(&(installed::summary(&build.prefix()), command));
            let layout = Layout::Uv { has_new_pages: false, has_builds: false };
            wheels::with_cache(build, (main, layout), &packages, &mut |cache| {
                let mut variables = build.added.clone();
                variables.insert("UV_CACHE_DIR".into(), cache.display().to_string());
                run_command(&variables)
            })?
        }
        _ => run_command(&build.added)?,
    }
    if let Some(main) = main {
        let view =
            wheels::view(build, &main, Layout::Uv { has_new_pages: false, has_builds: false })?;
        build.set("UV_CACHE_DIR", view.keep().display());
    }
    Ok(())
}

fn find<'a>(setup: &'a Setup, name: &str) -> Result<&'a Path, String> {
    let program = setup.programs.get(name).map(PathBuf::as_path);
    program.ok_or_else(|| format!("this worker has no {name}; see `drigs doctor` there"))
}
