//! What the agent tells the shim about an attempt's Apptainer containers.

use std::{env, path::PathBuf};

use serde::{Deserialize, Serialize};

use drigs_core::model::{Container, submit_context::Variables};

/// The flags of every `apptainer exec`. `--userns` makes a setuid installation behave like the others.
pub(crate) const EXEC: [&str; 7] = [
    "--quiet",
    "--nocolor",
    "exec",
    "--userns",
    "--cleanenv",
    "--no-eval",
    "--no-mount=home,cwd,tmp,hostfs",
];

/// An installation of Apptainer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Apptainer {
    pub program: PathBuf,
    /// The name of the Unix user that the worker runs as.
    pub(crate) agent_user: String,
}

/// The settings of an attempt that runs in Apptainer, or whose steps may.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub apptainer: Apptainer,
    pub data_dir: PathBuf,
    /// The directory with the home and temporary directories of the attempt's containers.
    pub scratch: PathBuf,
    /// Whether the attempt has real GPUs, and so needs the driver's libraries.
    pub(crate) has_gpus: bool,
    /// The container of the process; `None` if it runs on the host.
    pub instance: Option<Instance>,
    /// The worker's variables for a pull. The shim has none of its own.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub(crate) pull_variables: Variables,
}

/// One container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub container: Container,
    /// The mounts that DRIGS adds to the user's, from host path to container path.
    pub(crate) volumes: Vec<(String, String)>,
    /// The host path of the user's cache.
    pub(crate) cache: Option<String>,
    pub(crate) working_dir: Option<String>,
    /// Whether the image's entry point precedes the command.
    pub uses_entrypoint: bool,
    /// The names in `srun --container-env`, if the container runs [one step](crate::shim::apptainer::step). `None` for a job's container.
    pub(crate) step_variables: Option<Vec<String>>,
}

/// An unpacked image on this worker.
#[derive(Clone, Debug)]
pub struct Image {
    pub root: PathBuf,
    /// The file with the [`ImageConfig`], if the worker unpacked the image.
    pub config: Option<PathBuf>,
}

/// The settings of an image that Apptainer does not apply. The names are those of the OCI Image Format Specification.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageConfig {
    pub entrypoint: Option<Vec<String>>,
    pub working_dir: Option<String>,
    pub variables: Variables,
}

impl Apptainer {
    /// Returns the environment of Apptainer itself. It has none of the job's variables, some of which Apptainer reads as flags.
    pub fn environment(&self) -> Variables {
        // Apptainer calls `unsquashfs`, which conda installs beside it, and `ldconfig`.
        let (beside, own) = (self.program.with_file_name(""), env::var("PATH").unwrap_or_default());
        [(String::from("PATH"), format!("{}:{own}:/usr/sbin:/sbin", beside.display()))].into()
    }
}
