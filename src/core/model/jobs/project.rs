//! What a worker prepares before a job's command starts: a Python environment, datasets and a setup command.

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, Serialize};

use crate::model::{Capabilities, CudaVersion, DatasetUse, JobId, Timestamp, is_default};

/// A job's environment, datasets and origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    #[serde(default, skip_serializing_if = "is_default")]
    pub environment: Option<Environment>,
    /// A shell command that runs on each node after the environment is built.
    #[serde(default, skip_serializing_if = "is_default")]
    pub setup: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub datasets: Vec<DatasetUse>,
    /// The CUDA version that the driver of the job's GPUs must support. [`CudaVersion::NONE`] also turns off the check of its packages.
    #[serde(default, skip_serializing_if = "is_default")]
    pub min_cuda: Option<CudaVersion>,
    /// The state of the repository from which the job's files were uploaded.
    #[serde(default, skip_serializing_if = "is_default")]
    pub git: Option<GitState>,
    /// Paths that an ignore file kept out of the upload, for a hint after a failure.
    #[serde(default, skip_serializing_if = "is_default")]
    pub left_out: Vec<String>,
    /// The other `--files` of a job that uploads its current directory. A path inside that directory is relative to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub added_files: Vec<String>,
}

/// A Python or conda environment that the worker builds from the job's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Environment {
    /// The dependency file, relative to the working directory. If `None`, the worker looks for one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub file: Option<String>,
    /// Without a lock file, packages that were published after this time are ignored.
    /// The state machine sets it at submission, unless the job has it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub resolve_at: Option<Timestamp>,
    /// The Python version, as a request for uv.
    #[serde(default, skip_serializing_if = "is_default")]
    pub python: Option<String>,
    /// The project's optional features to install.
    #[serde(default, skip_serializing_if = "is_default")]
    pub extras: Vec<String>,
    /// Requirements that are installed after the project's, and replace their versions.
    #[serde(default, skip_serializing_if = "is_default")]
    pub with: Vec<String>,
    /// Whether the build does not see the parameters of a sweep, so that all tasks can share it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub build_once: bool,
    /// Whether the job uses no download, build or compiled code of earlier jobs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rebuild: bool,
    /// The job that this one repeats with the same `resolve_at`, and whose [packages](crate::model::PackageList) it gets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rerun_of: Option<JobId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitState {
    pub commit: String,
    /// Whether the working tree had uncommitted changes or untracked files.
    pub dirty: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub history: Option<GitHistory>,
}

/// What build tools ask Git about a commit in order to compute a version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GitHistory {
    /// The number of commits up to and including this one.
    pub commits: u32,
    /// The commit's time, in seconds since 1970.
    pub time: u64,
    /// The length of an abbreviated hash.
    pub abbrev: u32,
    /// `None` for a detached `HEAD`.
    pub branch: Option<String>,
    /// Whether tracked files had uncommitted changes.
    pub modified: bool,
    /// The nearest tag of each naming pattern, such as `v1.2` and `docs-3`, in the order in which `git describe` prefers them.
    pub tags: Vec<GitTag>,
    /// The repositories in the upload that have a Python package, by their paths. Nested ones are listed here too.
    #[serde(skip_serializing_if = "is_default")]
    pub submodules: BTreeMap<String, GitState>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitTag {
    pub name: String,
    /// The number of commits since the tag.
    pub distance: u32,
    pub annotated: bool,
}

/// The format of a dependency file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DependencyFormat {
    /// `uv.lock` or `pyproject.toml`.
    UvProject,
    /// A script with inline metadata (PEP 723).
    Script,
    Requirements,
    PixiLock,
    CondaEnvironment,
    /// `setup.py` or `setup.cfg`.
    Setuptools,
    /// `pylock.toml` (PEP 751).
    Pylock,
    ToolLock(LockTool),
}

/// A program that installs its own lock file. Workers get it through uv.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockTool {
    Poetry,
    Pdm,
    Pipenv,
}

/// The program that builds an environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackageManager {
    Uv,
    Pixi,
}

pub(crate) static NO_PROJECT: Project = Project {
    environment: None,
    setup: None,
    datasets: Vec::new(),
    min_cuda: None,
    git: None,
    left_out: Vec::new(),
    added_files: Vec::new(),
};

impl GitHistory {
    pub const MAX_COMMITS: u32 = 2_000_000;
    pub const MAX_TAGS: usize = 32;
    pub const MAX_SUBMODULES: usize = 16;
}

impl Environment {
    /// Whether the job chooses a Python version, extras or packages.
    pub fn has_options(&self) -> bool {
        self.python.is_some() || !self.extras.is_empty() || !self.with.is_empty()
    }
}

impl Project {
    pub const MAX_LEFT_OUT: usize = 32;
    pub const MAX_ADDED_FILES: usize = 256;
    /// Maximum length in bytes of a path in [`Self::left_out`] or [`Self::added_files`], and of a name in a [`GitHistory`].
    pub const MAX_NAME: usize = 255;

    /// Whether the environment needs a worker with [`Capabilities::ENVIRONMENTS`].
    fn needs_environments_level(&self) -> bool {
        use DependencyFormat::{Pylock, Setuptools, ToolLock};
        self.environment.as_ref().is_some_and(|it| {
            it.has_options()
                || matches!(
                    it.file.as_deref().and_then(DependencyFormat::of),
                    Some(Pylock | Setuptools | ToolLock(_))
                )
        })
    }

    /// Whether the job has an option that changes which builds are reused.
    pub fn has_build_options(&self) -> bool {
        self.environment.as_ref().is_some_and(|it| it.build_once || it.rebuild)
    }

    /// Whether the worker has something to do before the job's command starts.
    pub fn needs_setup(&self) -> bool {
        self.environment.is_some() || self.setup.is_some() || !self.datasets.is_empty()
    }

    /// Whether the settings affect where or how the job runs. A Git commit alone does not.
    pub fn affects_run(&self) -> bool {
        self.needs_setup() || self.min_cuda > Some(CudaVersion::NONE)
    }

    /// Whether a dataset appears in the working directory, which must then be the job's own.
    pub fn links_datasets(&self) -> bool {
        self.datasets.iter().any(|it| it.link().is_some())
    }

    pub(crate) fn required_capabilities(&self) -> Capabilities {
        let file = self.environment.as_ref().and_then(|it| it.file.as_deref());
        let manager = file.and_then(DependencyFormat::of).map(|it| it.manager().capability());
        let needed = match self.needs_setup() {
            true if self.needs_environments_level() => {
                Capabilities::PROJECTS
                    | Capabilities::ENVIRONMENTS
                    | Capabilities::UV
                    | manager.unwrap_or_default()
            }
            true => Capabilities::PROJECTS | manager.unwrap_or_default(),
            false => Capabilities::NONE,
        };
        if self.has_build_options() { needed | Capabilities::BUILDS } else { needed }
    }
}

impl DependencyFormat {
    /// The file names that [`Self::of`] accepts, for error messages.
    pub const NAMES: &str = "uv.lock, pyproject.toml, pixi.lock, poetry.lock, pdm.lock, pylock.toml, Pipfile.lock, setup.py, setup.cfg, a script (.py), a requirements file (.txt or .in) or a conda environment (.yml or .yaml)";

    /// Returns the format that the file's name stands for.
    pub fn of(file: &str) -> Option<DependencyFormat> {
        let path = Path::new(file);
        match (path.file_name()?.to_str()?, path.extension()?.to_str()?) {
            ("uv.lock" | "pyproject.toml", _) => Some(DependencyFormat::UvProject),
            ("pixi.lock", _) => Some(DependencyFormat::PixiLock),
            ("poetry.lock", _) => Some(DependencyFormat::ToolLock(LockTool::Poetry)),
            ("pdm.lock", _) => Some(DependencyFormat::ToolLock(LockTool::Pdm)),
            ("Pipfile.lock", _) => Some(DependencyFormat::ToolLock(LockTool::Pipenv)),
            ("setup.py" | "setup.cfg", _) => Some(DependencyFormat::Setuptools),
            (name, "toml") if name.starts_with("pylock.") => Some(DependencyFormat::Pylock),
            (_, "py") => Some(DependencyFormat::Script),
            (_, "txt" | "in") => Some(DependencyFormat::Requirements),
            (_, "yml" | "yaml") => Some(DependencyFormat::CondaEnvironment),
            _ => None,
        }
    }

    pub fn manager(self) -> PackageManager {
        match self {
            Self::UvProject
            | Self::Script
            | Self::Requirements
            | Self::Setuptools
            | Self::Pylock
            | Self::ToolLock(_) => PackageManager::Uv,
            Self::PixiLock | Self::CondaEnvironment => PackageManager::Pixi,
        }
    }
}

impl PackageManager {
    pub fn program(self) -> &'static str {
        match self {
            PackageManager::Uv => "uv",
            PackageManager::Pixi => "pixi",
        }
    }

    /// Returns the capability of a worker that has the program.
    pub fn capability(self) -> Capabilities {
        match self {
            PackageManager::Uv => Capabilities::UV,
            PackageManager::Pixi => Capabilities::PIXI,
        }
    }
}
