//! Provides micromamba and pixi. On a worker that has only one, it downloads the other into the user's cache.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{build::Build, tool::Tool};
use crate::data::{attempt_dir::remove_tree, cache};
use crate::shim::setup::command::{SetupError, cannot, notice};

pub fn micromamba(build: &Build<'_>) -> Result<PathBuf, SetupError> {
    provide(build, "micromamba", "2.9.0", &|spec, dir| {
        let mut pixi = build.manager("exec").args(["--channel=conda-forge", "--spec", spec]);
        pixi.command.env("PIXI_CACHE_DIR", dir).env("PIXI_TLS_ROOT_CERTS", "system");
        pixi.args(["--", "sh", "-c", r#"ln -s "$CONDA_PREFIX" "$PIXI_CACHE_DIR/env""#])
    })
}

pub fn pixi(build: &Build<'_>) -> Result<PathBuf, SetupError> {
    provide(build, "pixi", "0.69.0", &|spec, dir| {
        let create = create(build, build.program, dir, &dir.join("env"));
        create.args(["--override-channels", "--channel=conda-forge", spec])
    })
}

/// Returns a call of `micromamba create` that has its cache in `root`.
pub fn create(build: &Build<'_>, program: &Path, root: &Path, prefix: &Path) -> Tool {
    let mut tool =
        build.tool(program, "create").args(["--yes", "--no-pyc", "--prefix"]).arg(prefix);
    tool.command.env("MAMBA_ROOT_PREFIX", root).env("CONDA_PKGS_DIRS", root.join("pkgs"));
    // It would ask `nvidia-smi`, which may be missing, or see no GPU in this job.
    tool.command.envs(cuda(build).map(|it| ("CONDA_OVERRIDE_CUDA", it)));
    // It fails unless it can list the environment in `~/.conda`.
    let list = build.job_env.get("HOME").map(|it| Path::new(it).join(".conda"));
    if list
        .is_none_or(|it| fs::create_dir_all(&it).and_then(|()| tempfile::tempfile_in(it)).is_err())
    {
        tool.command.env("HOME", build.cache);
    }
    tool
}

/// Returns the CUDA version for which packages are chosen. An empty one means no driver.
pub fn cuda(build: &Build<'_>) -> Option<String> {
    let driver = build.setup.driver.map(|it| it.to_string());
    build.job_env.get("CONDA_OVERRIDE_CUDA").cloned().or(driver)
}

/// `download` installs a package into `env` in an empty directory.
fn provide(
    build: &Build<'_>,
    name: &str,
    version: &str,
    download: &dyn Fn(&str, &Path) -> Tool,
) -> Result<PathBuf, SetupError> {
    if let Some(program) = build.setup.programs.get(name) {
        return Ok(program.clone());
    }
    let dir = build.downloads.join(format!("drigs-{name}-{version}"));
    let unwritable = |error| cannot("write to", &dir, &error);
    let _lock = cache::lock(&build.cache.join("drigs-programs.lock"), || ()).map_err(unwritable)?;
    if !dir.join("complete").exists() {
        notice(&format!("downloading {name} from conda-forge, because this worker lacks it"));
        remove_tree(&dir).map_err(unwritable)?;
        download(&format!("{name}={version}"), &dir).check().map_err(|_| {
            format!("this worker has no {name}, and cannot download it from conda-forge; install it in /usr/local/bin there")
        })?;
        cache::sync(&dir).and_then(|()| fs::write(dir.join("complete"), "")).map_err(unwritable)?;
    }
    Ok(dir.join("env/bin").join(name))
}
