//! Calls the pip of a conda environment, which must be active.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{build::Build, tool::Tool, tool_cache::Layout, wheels};
use crate::shim::setup::command::{SetupError, cannot};

/// Calls `work` with a requirements file that has these lines.
pub fn with_file<T>(
    build: &Build<'_>,
    lines: &[String],
    work: &dyn Fn(&Path) -> Result<T, SetupError>,
) -> Result<T, SetupError> {
    // pip finds `-r FILE` from this file, and `-e DIR` from its directory (mamba-org/mamba#1894).
    let dir = build.project_dir();
    let file = tempfile::NamedTempFile::new_in(&dir)
        .and_then(|it| fs::write(&it, lines.join("\n")).map(|()| it));
    work(file.map_err(|error| cannot("write to", &dir, &error))?.path())
}

/// Runs a call of `pip install`. What it builds from the sources of dependencies is kept for the job's [packages](Build::packages).
pub fn run(build: &Build<'_>, install: &dyn Fn() -> Tool) -> Result<(), SetupError> {
    let main =
        build.variable("PIP_CACHE_DIR").map_or_else(|| build.downloads.join("pip"), PathBuf::from);
    wheels::with_cache(build, (&main, Layout::Pip), &build.packages, &mut |cache| {
        with_cutoff(build, &|| {
            let mut install = install();
            install.command.env("PIP_CACHE_DIR", cache);
            install
        })
    })
}

pub fn with_cutoff(build: &Build<'_>, install: &dyn Fn() -> Tool) -> Result<(), SetupError> {
    const CUTOFF: &str = "PIP_UPLOADED_PRIOR_TO";
    let Some(cutoff) = build.cutoff.as_ref().filter(|_| !build.job_env.contains_key(CUTOFF)) else {
        return install().run();
    };
    let mut dated = install();
    dated.command.env(CUTOFF, cutoff);
    match dated.run() {
        Err(error) if error.output.contains("does not provide upload-time") => {
            build.warn("--resolve-at does not apply to pip, because an index has no upload times");
            install().run()
        }
        result => result,
    }
}

pub fn pip(build: &Build<'_>, subcommand: &str) -> Tool {
    let mut pip = build.tool(build.python(), &format!("-m pip {subcommand}"));
    // With the user's site directory, pip would leave out the packages that `~/.local` has now.
    pip.command.current_dir(build.project_dir()).envs([
        ("PYTHONNOUSERSITE", "1"),
        ("PIP_USER", "0"),
        ("PIP_REQUIRE_VIRTUALENV", "0"),
        ("PIP_COMPILE", "0"),
        ("PIP_DISABLE_PIP_VERSION_CHECK", "1"),
        ("PIP_ROOT_USER_ACTION", "ignore"),
        // Recent versions would trust a cached page of the index.
        ("PIP_REFRESH_PACKAGE", ":all:"),
    ]);
    let dirs =
        [("PIP_CACHE_DIR", build.downloads.join("pip")), ("PIP_SRC", build.dir.join("conda/src"))];
    pip.command.envs(dirs.into_iter().filter(|(name, _)| !build.job_env.contains_key(*name)));
    pip
}
