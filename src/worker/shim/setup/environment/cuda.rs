//! Compares an environment's CUDA packages with the worker's driver and the job's GPUs. It runs none of their code.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{fatbin, installed};
use crate::{data::settings::setup::CudaTarget, shim::setup::command::SetupError};
use drigs_client::spec::dependency_file::implied_cuda;
use drigs_core::model::{
    Collect as _, ComputeCapability, CudaCode, CudaVersion, Environment, submit_context::Variables,
};

struct Package {
    /// In lower case, with `-` as separator.
    name: String,
    version: String,
    site: PathBuf,
}

/// `variables` are those that activate the environment.
pub fn check(
    wanted: &Environment,
    variables: &Variables,
    target: &CudaTarget,
) -> Result<(), SetupError> {
    let Some(prefix) = variables.get("CONDA_PREFIX").or(variables.get("VIRTUAL_ENV")) else {
        return Ok(());
    };
    let mismatch = |code: &CudaCode| {
        let driver = target.driver.filter(|_| !code.runs_under(target.driver));
        let driver = driver.map(|it| format!("the worker's driver supports only CUDA {it}"));
        let gpu = target.gpus.iter().find(|it| !code.runs_on(it.compute_capability));
        let gpu = gpu.and_then(|it| {
            Some(format!("the worker's {} has {}", it.model, it.compute_capability?))
        });
        driver.into_iter().chain(gpu).reduce(|driver, gpu| format!("{driver}, and {gpu}"))
    };
    // A `--min-cuda` below what the lock implies says that the user knows better.
    let is_overridden = || {
        let implied = wanted.file.as_ref().and_then(|it| implied_cuda(Path::new("."), it).ok()?);
        target.min_cuda.is_some() && target.min_cuda < implied
    };
    let all = find(prefix.as_ref(), &|code| mismatch(code).is_none());
    match all.into_iter().find_map(|code| Some((format!("{code}, but {}", mismatch(&code)?), code)))
    {
        Some((message, code)) if !is_overridden() => {
            Err(SetupError { cuda_code: Some(code.into()), ..message.into() })
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns the code of PyTorch and JAX, or else what the CUDA runtime supports. Code that `suffices` may be incomplete.
fn find(prefix: &Path, suffices: &dyn Fn(&CudaCode) -> bool) -> Vec<CudaCode> {
    let packages = packages(prefix);
    // Of several runtimes, any may be the one in use.
    let runtimes = Vec::from_iter(packages.iter().filter_map(|it| Some((it.runtime()?, it))));
    let best = |all: Vec<CudaCode>| all.into_iter().min_by_key(|it| (!suffices(it), it.cuda));
    let torch = packages.iter().find(|it| it.name == "torch").and_then(|torch| {
        let cuda = match fs::read_to_string(torch.site.join("torch/version.py")) {
            Ok(text) => {
                version(text.lines().find(|it| it.starts_with("cuda"))?.split(['\'', '"']).nth(1)?)?
            }
            Err(_) => runtimes.iter().map(|it| it.0).min()?,
        };
        let read = |dir: PathBuf| {
            fatbin::read(&dir.join("lib/libtorch_cuda.so"), torch.code(cuda.major), suffices)
        };
        // PyTorch's releases have no PTX for later GPUs.
        Some(
            read(torch.site.join("torch"))
                .or_else(|| read(prefix.to_owned()))
                .unwrap_or_else(|| torch.toolkit_binaries(cuda)),
        )
    });
    let jax = packages.iter().filter_map(|plugin| {
        let cuda = plugin.name.strip_prefix("jax-cuda")?.strip_suffix("-pjrt")?.parse().ok()?;
        let library = plugin.site.join(format!("jax_plugins/xla_cuda{cuda}/xla_cuda_plugin.so"));
        Some(
            fatbin::read(&library, plugin.code(cuda), suffices)
                .unwrap_or_else(|| plugin.toolkit_ptx(cuda)),
        )
    });
    match (torch, best(jax.collect())) {
        (None, None) => Vec::from_iter(best(
            runtimes.iter().map(|(cuda, it)| it.toolkit_ptx(cuda.major)).collect(),
        )),
        (torch, jax) => torch.into_iter().chain(jax).collect(),
    }
}

/// Lists the wheels, and then the conda packages.
fn packages(prefix: &Path) -> Vec<Package> {
    let conda =
        prefix.join("conda-meta").read_dir().into_iter().flatten().flatten().map(|it| it.path());
    let parse = |path: PathBuf| {
        let stem = path.file_stem()?.to_str()?;
        let without_build =
            if path.extension()? == "json" { stem.rsplit_once('-')?.0 } else { stem };
        let (name, version) = without_build.rsplit_once('-')?;
        Some(Package {
            name: name.to_lowercase().replace('_', "-"),
            version: version.to_owned(),
            site: path.with_file_name(""),
        })
    };
    installed::packages(prefix).chain(conda).filter_map(parse).collect()
}

fn version(text: &str) -> Option<CudaVersion> {
    Vec::from_iter(text.split('.').take(2)).join(".").parse().ok()
}

impl Package {
    fn runtime(&self) -> Option<CudaVersion> {
        let is_runtime = self.name.starts_with("nvidia-cuda-runtime")
            || ["cuda-cudart", "cudatoolkit"].contains(&&*self.name);
        // Lower versions are placeholders on PyPI.
        version(&self.version).filter(|it| is_runtime && it.major >= 9)
    }

    fn code(&self, cuda: u32) -> CudaCode {
        CudaCode {
            package: format!("{:.60} {:.60}", self.name, self.version),
            cuda,
            ..CudaCode::default()
        }
    }

    /// Assumes the widest support that is possible with a toolkit.
    fn toolkit_ptx(&self, cuda: u32) -> CudaCode {
        CudaCode { ptx: Some(oldest_target(cuda)), ..self.code(cuda) }
    }

    /// Assumes a binary for each GPU that a toolkit knows, according to its release notes.
    fn toolkit_binaries(&self, cuda: CudaVersion) -> CudaCode {
        let newest = match (cuda.major, cuda.minor) {
            (..11, _) => 7,
            (11, ..8) => 8,
            (11, _) | (12, ..8) => 9,
            _ => return self.toolkit_ptx(cuda.major),
        };
        let oldest = oldest_target(cuda.major);
        let binaries =
            (oldest.major..=newest).map(|major| ComputeCapability { major, minor: 0 }.max(oldest));
        CudaCode { binaries: binaries.into_set(), ..self.code(cuda.major) }
    }
}

fn oldest_target(cuda: u32) -> ComputeCapability {
    let (major, minor) = match cuda {
        ..11 => (3, 0),
        11 => (3, 5),
        12 => (5, 0),
        13.. => (7, 5),
    };
    ComputeCapability { major, minor }
}
