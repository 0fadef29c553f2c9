//! The state that the steps of one build share.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    path::{Path, PathBuf},
    process::Command,
};

use super::{inputs::Inputs, store::Store, tool::Tool};
use crate::data::settings::setup::{Setup, UserVariables};
use crate::shim::setup::key::hash;
use crate::shim::setup::{
    command::{cannot, notice},
    helper::Helper,
};
use crate::system::{clock::BootTime, env};
use drigs_core::model::{Collect as _, Environment, Millis, exports, submit_context::Variables};

/// For each package that was built from source, the [digests](Build::dependency_variables) of the variables of the job that built it.
pub type Built = BTreeMap<String, Variables>;

/// The build of one environment. Relative paths are in the job's working directory, which is the current one.
pub struct Build<'a> {
    pub setup: &'a Setup,
    pub wanted: &'a Environment,
    pub helper: &'a Helper,
    /// See [`Launch::project_job`](crate::data::attempt_dir::Launch::project_job).
    pub job: String,
    /// The dependency file, or the empty string if there is none.
    pub file: &'a str,
    pub inputs: Inputs,
    pub is_locked: bool,
    /// Set in a preparation, which only downloads.
    pub only_wheels: bool,
    /// Whether the working directory may have the files of an earlier attempt.
    pub continues: bool,
    /// The path at which the job sees its upload, which a build may record. One in the attempt's directory is relative to that.
    pub project_path: Option<&'a Path>,
    /// The time after which packages are ignored, unless a lock file has them.
    pub cutoff: Option<String>,
    pub idle_timeout: Millis,
    /// The package manager.
    pub program: &'a Path,
    /// [`Setup::dir`], through its alias.
    pub dir: PathBuf,
    pub cache: &'a Path,
    /// The directory of the tools' caches; see [`downloads`](crate::data::downloads).
    pub downloads: PathBuf,
    pub store: Store,
    /// The job's variables, as far as the build may see them.
    pub job_env: &'a Variables,
    /// The variables that the build and the job get in addition.
    pub added: Variables,
    /// The [packages](super::package_list) that the current step must install.
    pub list: Vec<String>,
    /// A hash of the packages against which dependencies are built.
    pub packages: String,
    /// Whether an earlier list can replace the resolution that is running, which therefore need not wait long for an index.
    pub has_fallback: bool,
    /// Whether the index could not be reached, so that the caches are tried first.
    pub is_offline: Cell<bool>,
    pub outage_began: Option<BootTime>,
    /// The packages for which the cutoff is ignored.
    pub undated: RefCell<BTreeSet<String>>,
    pub built: RefCell<Built>,
    pub outcome: RefCell<Outcome>,
}

/// What the current step knows about its result.
#[derive(Default)]
pub struct Outcome {
    /// Whether a later job must run the step again, for example because an optional part could not be downloaded.
    pub is_partial: bool,
    /// Whether the project's own code has run, even if that installed nothing.
    pub runs_project: bool,
    /// The notices that every job with this result gets.
    pub warnings: Vec<String>,
}

impl Build<'_> {
    /// Returns a hash of the path and the variables on which the project's own build depends.
    pub fn variables(&self) -> String {
        hash(&(self.project_variables(), self.project_path.map(Path::as_os_str)))
    }

    /// Returns a digest of each variable on which the project's own build depends: all that it gets, but those that DRIGS sets.
    pub fn project_variables(&self) -> Variables {
        let UserVariables { named, exported, secrets, sweep, .. } = &self.setup.variables;
        self.digests(&|name| {
            [named, exported, secrets, sweep].iter().any(|it| it.contains(name))
                || env::is_inherited(name) && name != env::TMPDIR
        })
    }

    /// Returns a digest of each variable on which the build of a dependency depends.
    pub fn dependency_variables(&self) -> Variables {
        let UserVariables { named, exported, sweep, .. } = &self.setup.variables;
        let is_exported =
            |name: &str| exported.contains(name) && exports::is_listed(exports::FOR_BUILDS, name);
        self.digests(&|name| (named.contains(name) || is_exported(name)) && !sweep.contains(name))
    }

    fn digests(&self, is_counted: &dyn Fn(&str) -> bool) -> Variables {
        let counted = self
            .job_env
            .iter()
            .filter(|(name, it)| is_counted(name) && !it.contains(env::TMPDIR_PREFIX));
        counted.map(|(name, it)| (name.clone(), hash(it))).into_map()
    }

    /// Returns a hash of the GPUs, for which an extension is compiled.
    pub fn gpus(&self) -> String {
        hash(&(BTreeSet::from_iter(&self.setup.gpu_models), self.setup.driver))
    }

    /// Whether this job may reuse a build of `job`. With `--rebuild`, it reuses only its own.
    pub fn may_use(&self, job: &str) -> bool {
        !self.wanted.rebuild || job == self.job
    }

    pub fn resolve_at(&self) -> u64 {
        self.wanted.resolve_at.map_or(0, |it| it.0)
    }

    /// Prints a notice about the environment, also for the jobs that reuse it.
    pub fn warn(&self, text: &str) {
        notice(text);
        self.outcome.borrow_mut().warnings.push(text.to_owned());
    }

    /// Returns the value that the tools get for a variable.
    pub fn variable(&self, name: &str) -> Option<&String> {
        self.added.get(name).or(self.job_env.get(name))
    }

    /// Returns a URL of the job's list with the credentials that the dependency files have for it.
    pub fn with_credentials(&self, url: &str) -> String {
        super::package_list::with_credentials(url, &self.inputs.text, &|it| self.inputs.expand(it))
    }

    /// Writes a requirements file for one step, and returns its path.
    pub fn write(&self, name: &str, lines: &[String]) -> Result<PathBuf, String> {
        let path = self.dir.join(name);
        std::fs::write(&path, lines.join("\n"))
            .map_err(|error| cannot("write to", &path, &error))?;
        Ok(path)
    }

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
