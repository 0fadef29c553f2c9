//! Builds a conda environment with pixi.

use std::{fs, os::unix::fs::symlink, path::Path};

use serde::Deserialize;

use super::{build::Build, conda_programs, store::Key, tool_cache::Layout, wheels};
use crate::shim::setup::command::{SetupError, cannot, notice};
use drigs_core::model::submit_context::Variables;

/// The output of `pixi shell-hook --json`.
#[derive(Deserialize)]
struct Activation {
    environment_variables: Variables,
}

pub fn install_lock(build: &mut Build<'_>) -> Result<(), SetupError> {
    let workspace = build.project_dir();
    // pixi installs into `.pixi`, which would become part of the job's artifacts and retained files.
    let (link, target) = (workspace.join(".pixi"), build.dir.join("pixi"));
    let moved = match link.is_dir() {
        true => fs::rename(&link, &target),
        false => fs::create_dir(&target),
    };
    moved.and_then(|()| symlink(&target, &link)).map_err(|it| cannot("create", &link, &it))?;
    activate(build, &workspace)
}

/// Installs a conda file on a worker that cannot get micromamba, such as an upgraded one without access to conda-forge.
pub fn install_conda_file(build: &mut Build<'_>, missing: &SetupError) -> Result<(), SetupError> {
    notice(&format!(
        "warning: {missing}. pixi takes its place, which can choose other builds than conda, and leaves out the project's own package"
    ));
    let workspace = build.dir.join("pixi");
    build.manager("init").arg("--import").args([&build.path(), &workspace]).run()?;
    if let Some(cutoff) = &build.cutoff {
        let path = workspace.join("pixi.toml");
        let text = fs::read_to_string(&path).map_err(|error| cannot("read", &path, &error))?;
        let rest = text.strip_prefix("[workspace]\n");
        let rest = rest.ok_or_else(|| {
            String::from("this worker's pixi writes no [workspace] table; upgrade pixi")
        })?;
        let text = format!("[workspace]\nexclude-newer = \"{cutoff}\"\n{rest}");
        fs::write(&path, text).map_err(|error| cannot("write to", &path, &error))?;
    }
    if let Some(cuda) = conda_programs::cuda(build).filter(|it| !it.is_empty()) {
        let add = build.manager("workspace system-requirements add cuda").arg(&cuda);
        add.arg("--manifest-path").arg(&workspace).check()?;
        build.set("CONDA_OVERRIDE_CUDA", cuda);
    }
    activate(build, &workspace)
}

/// Installs the workspace's default environment, and adds its variables.
fn activate(build: &mut Build<'_>, workspace: &Path) -> Result<(), SetupError> {
    build.set_default("PIXI_CACHE_DIR", build.downloads.join("pixi").display());
    build.set_default("PIXI_TLS_ROOT_CERTS", "system");
    let program = conda_programs::pixi(build)?;
    if program != build.program {
        build.append_to_path(&program.with_file_name(""));
    }
    let hook = || {
        build
            .tool(&program, "shell-hook")
            .args(["--json", "--manifest-path"])
            .arg(workspace)
            .args(build.is_locked.then_some("--locked"))
    };
    // Checking a lock downloads nothing, so its failure does not depend on the worker.
    let is_invalid = || build.is_locked && hook().arg("--no-install").check().is_err();
    // An empty entry says that the packages were downloaded. Until then, the tasks take turns.
    let key =
        Key { kind: "pixi", group: build.inputs.request.clone(), name: build.inputs.all.clone() };
    let is_new = || build.store.find::<()>(&key, &mut |_| true).is_none();
    let lock = is_new().then(|| build.store.lock(&key.name)).transpose();
    let lock = lock.map_err(|error| cannot("write to", build.cache, &error))?.filter(|_| is_new());
    let main = Path::new(build.variable("PIXI_CACHE_DIR").expect("it is set above"));
    let json = wheels::with_cache(build, (main, Layout::Pixi), &build.inputs.all, &mut |cache| {
        let mut hook = hook();
        hook.command.env("PIXI_CACHE_DIR", cache);
        hook.read()
    });
    let json =
        json.map_err(|error| SetupError { is_final: error.is_final || is_invalid(), ..error })?;
    // Without the entry, later tasks merely take turns.
    lock.iter().for_each(|_| _ = build.store.save(&key, &mut |_| Ok(())));
    drop(lock);
    let activation: Activation = serde_json::from_str(&json)
        .map_err(|error| format!("cannot read the output of `pixi shell-hook`: {error}"))?;
    // The job's own variables, such as its GPUs and ranks, take precedence over the project's.
    for (name, value) in activation.environment_variables {
        let is_activation = name.ends_with("PATH") || name.starts_with("CONDA_");
        if is_activation { build.set(&name, value) } else { build.set_default(&name, value) }
    }
    Ok(())
}
