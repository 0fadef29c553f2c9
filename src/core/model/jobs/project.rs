//! What a worker prepares before a job's command starts: a Python environment, datasets and a setup command.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::model::{Capabilities, CudaVersion, DatasetUse, Timestamp, is_default};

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
    /// The CUDA version that the driver of the job's GPUs must support.
    #[serde(default, skip_serializing_if = "is_default")]
    pub min_cuda: Option<CudaVersion>,
    /// The state of the repository from which the job's files were uploaded.
    #[serde(default, skip_serializing_if = "is_default")]
    pub git: Option<GitState>,
}

/// A Python or conda environment that the worker builds from the job's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Environment {
    /// The dependency file, relative to the working directory. If `None`, the worker looks for one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub file: Option<String>,
    /// Without a lock file, packages that were published after this time are ignored, so that all attempts get the same versions.
    /// The state machine sets it at submission, unless the job has it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub resolve_at: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitState {
    pub commit: String,
    /// Whether the working tree had uncommitted changes or untracked files.
    pub dirty: bool,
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
}

/// The program that builds an environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackageManager {
    Uv,
    Pixi,
}

pub(crate) static NO_PROJECT: Project =
    Project { environment: None, setup: None, datasets: Vec::new(), min_cuda: None, git: None };

impl Project {
    /// Whether the worker has something to do before the job's command starts.
    pub fn needs_setup(&self) -> bool {
        self.environment.is_some() || self.setup.is_some() || !self.datasets.is_empty()
    }

    /// Whether the settings affect where or how the job runs. A Git commit alone does not.
    pub fn affects_run(&self) -> bool {
        self.needs_setup() || self.min_cuda.is_some()
    }

    /// Whether a dataset appears in the working directory, which must then be the job's own.
    pub fn links_datasets(&self) -> bool {
        self.datasets.iter().any(|it| it.link().is_some())
    }

    pub(crate) fn required_capabilities(&self) -> Capabilities {
        let file = self.environment.as_ref().and_then(|it| it.file.as_deref());
        let manager = file.and_then(DependencyFormat::of).map(|it| it.manager().capability());
        match self.needs_setup() {
            true => Capabilities::PROJECTS | manager.unwrap_or_default(),
            false => Capabilities::NONE,
        }
    }
}

impl DependencyFormat {
    /// The file names that [`Self::of`] accepts, for error messages.
    pub const NAMES: &str = "uv.lock, pyproject.toml, pixi.lock, a script (.py), a requirements file (.txt or .in) or a conda environment (.yml or .yaml)";

    /// Returns the format that the file's name stands for.
    pub fn of(file: &str) -> Option<DependencyFormat> {
        let path = Path::new(file);
        match (path.file_name()?.to_str()?, path.extension()?.to_str()?) {
            ("uv.lock" | "pyproject.toml", _) => Some(DependencyFormat::UvProject),
            ("pixi.lock", _) => Some(DependencyFormat::PixiLock),
            (_, "py") => Some(DependencyFormat::Script),
            (_, "txt" | "in") => Some(DependencyFormat::Requirements),
            (_, "yml" | "yaml") => Some(DependencyFormat::CondaEnvironment),
            _ => None,
        }
    }

    pub fn manager(self) -> PackageManager {
        match self {
            Self::UvProject | Self::Script | Self::Requirements => PackageManager::Uv,
            Self::PixiLock | Self::CondaEnvironment => PackageManager::Pixi,
        }
    }
}

impl PackageManager {
    pub const ALL: [PackageManager; 2] = [PackageManager::Uv, PackageManager::Pixi];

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
