//! Simulated GPUs behind a mock NVML library, which exercises the real NVML code on a machine without GPUs.

use std::{
    env, fs,
    path::{Path, PathBuf},
    str::FromStr,
};

use anyhow::Context as _;
use serde_json::json;
use uuid::Uuid;

use super::simulated::Simulated;

/// GPUs for the mock NVML library: `2xT4`, or `2xT4@PATH` with the library's path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fake {
    gpus: Simulated,
    library: Option<PathBuf>,
}

const LIBRARY: &str = "libfake_nvml.so";
const DIRECTORY: &str = "nvml";

/// Returns the path at which a worker installs the mock NVML library.
pub fn library_path(data_dir: &Path) -> PathBuf {
    data_dir.join(DIRECTORY).join("libnvidia-ml.so.1")
}

impl Fake {
    /// Installs the mock library and its `state.json` in the worker's `nvml` directory. Editing that file changes the GPUs.
    pub fn install(&self, data_dir: &Path, worker: Uuid) -> anyhow::Result<PathBuf> {
        let installed = library_path(data_dir);
        let dir = data_dir.join(DIRECTORY);
        fs::create_dir_all(dir.join("procs"))
            .with_context(|| format!("cannot create {}", dir.display()))?;
        let library = self.library()?;
        // Replace the library by renaming, because an earlier helper process may still have it loaded.
        let temp = dir.join("library.new");
        fs::copy(&library, &temp)
            .and_then(|_| fs::rename(&temp, &installed))
            .with_context(|| format!("cannot copy {} to {}", library.display(), dir.display()))?;
        // The mock is also the CUDA driver. The link exists after the first start.
        let _ = std::os::unix::fs::symlink("libnvidia-ml.so.1", dir.join("libcuda.so.1"));
        let state = dir.join("state.json");
        if !state.exists() {
            fs::write(&state, self.state(worker))
                .with_context(|| format!("cannot write {}", state.display()))?;
        }
        Ok(installed)
    }

    fn state(&self, worker: Uuid) -> String {
        let gpus = self.gpus.gpus(worker).into_iter().map(|gpu| {
            let capability = gpu.compute_capability.map_or([0, 0], |it| [it.major, it.minor]);
            json!({
                "uuid": gpu.uuid,
                "name": gpu.model,
                "memory": gpu.memory,
                "capability": capability,
            })
        });
        let state = json!({ "gpus": gpus.collect::<Vec<_>>() });
        format!("{state:#}\n")
    }

    fn library(&self) -> anyhow::Result<PathBuf> {
        if let Some(library) = &self.library {
            return Ok(library.clone());
        }
        let program = env::current_exe().context("cannot find the path of this executable")?;
        let dir = program.parent().unwrap_or(Path::new("/"));
        // Cargo puts the library in `deps` when building it for tests.
        let paths = [dir.join(LIBRARY), dir.join("deps").join(LIBRARY)];
        let found = paths.into_iter().find(|path| path.exists());
        found.with_context(|| {
            format!(
                "{LIBRARY} was not found next to {}; build it with `cargo build -p fake-nvml`, or give its path",
                program.display()
            )
        })
    }
}

impl FromStr for Fake {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (gpus, library) = match text.split_once('@') {
            Some((gpus, library)) => (gpus, Some(PathBuf::from(library))),
            None => (text, None),
        };
        Ok(Fake { gpus: gpus.parse()?, library })
    }
}
