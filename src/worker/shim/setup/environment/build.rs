//! The state that the steps of one build share.

use std::{
    cell::Cell,
    ffi::OsStr,
    path::{Path, PathBuf},
    process::Command,
};

use super::tool::Tool;
use crate::data::settings::setup::Setup;
use drigs_core::model::{Environment, Millis, submit_context::Variables};

/// The build of one environment. Relative paths are in the job's working directory, which is the current one.
#[derive(Clone)]
pub struct Build<'a> {
    pub setup: &'a Setup,
    pub wanted: &'a Environment,
    /// The dependency file, or the empty string if there is none.
    pub file: &'a str,
    pub is_locked: bool,
    /// Set in a preparation. A package that is built without the job's GPUs may lack support for them, and would stay in the cache.
    pub only_wheels: bool,
    /// The time after which packages are ignored, unless a lock file has them.
    pub cutoff: Option<String>,
    /// A hash of the dependency files and the options.
    pub key: String,
    pub idle_timeout: Millis,
    /// The package manager.
    pub program: &'a Path,
    /// [`Setup::dir`], through its alias.
    pub dir: &'a Path,
    /// The directory of the earlier build that this one reuses.
    pub saved: Option<PathBuf>,
    /// Whether an optional part has failed, which a later build should try again.
    pub is_partial: Cell<bool>,
    pub cache: &'a Path,
    pub job_env: &'a Variables,
    /// The variables that the build and the job get in addition.
    pub added: Variables,
}

impl Build<'_> {
    /// Returns a call of the package manager.
    pub fn manager(&self, subcommand: &str) -> Tool {
        self.tool(self.program, subcommand)
    }

    pub fn tool(&self, program: impl AsRef<OsStr>, subcommand: &str) -> Tool {
        let name = Path::new(&program).file_name().unwrap_or_default().display().to_string();
        let mut command = Command::new(program);
        command.env_clear().envs(self.job_env).envs(&self.added).args(subcommand.split(' '));
        Tool {
            command,
            name: format!("`{name} {subcommand}`"),
            idle_timeout: self.idle_timeout,
            is_uv: name == "uv",
        }
    }

    /// Returns the dependency file as an argument that cannot be taken for an option.
    pub fn path(&self) -> PathBuf {
        Path::new(".").join(self.file)
    }

    pub fn project_dir(&self) -> PathBuf {
        Path::new(".").join(Path::new(self.file).parent().unwrap_or(Path::new("")))
    }

    pub fn venv(&self) -> PathBuf {
        self.dir.join("venv")
    }

    pub fn prefix(&self) -> PathBuf {
        self.added.get("CONDA_PREFIX").map_or_else(|| self.venv(), PathBuf::from)
    }

    pub fn python(&self) -> PathBuf {
        self.prefix().join("bin/python")
    }

    /// Returns `FLAG=NAME` for each extra.
    pub fn extras(&self, flag: &str) -> Vec<String> {
        self.wanted.extras.iter().map(|name| format!("{flag}={name}")).collect()
    }

    /// Whether the job turns on one of uv's switches.
    pub fn is_on(&self, name: &str) -> bool {
        self.job_env
            .get(name)
            .is_some_and(|it| ["1", "true", "yes", "on", "y", "t"].contains(&&*it.to_lowercase()))
    }

    pub fn append_to_path(&mut self, dir: &Path) {
        self.set("PATH", format!("{}:{}", self.added["PATH"], dir.display()));
    }

    pub fn set(&mut self, name: &str, value: impl ToString) {
        self.added.insert(name.to_owned(), value.to_string());
    }

    pub fn set_default(&mut self, name: &str, value: impl ToString) {
        if !self.job_env.contains_key(name) {
            self.set(name, value);
        }
    }
}
