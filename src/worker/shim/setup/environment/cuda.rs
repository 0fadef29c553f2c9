//! Compares an environment's CUDA packages with the worker's driver and the job's GPUs. It runs none of their code.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{fatbin, installed};
use crate::{
    data::settings::setup::CudaTarget,
    shim::setup::command::{SetupError, notice},
};
use drigs_client::spec::dependency_file::implied_cuda;
use drigs_core::model::{
    Collect as _, ComputeCapability, CudaCode, CudaVersion, Environment, submit_context::Variables,
};

/// Frameworks whose CUDA builds have another name.
const CPU_PACKAGES: [&str; 3] = ["onnxruntime", "paddlepaddle", "mxnet"];
/// The starts of the names of other packages that compute on a GPU. NVIDIA's libraries alone do not.
const GPU_PACKAGES: &str = "jax-cuda cupy pycuda numba-cuda cudf cuml tensorrt warp-lang mxnet-cu onnxruntime-gpu paddlepaddle-gpu faiss-gpu ctranslate2";

struct Package {
    /// In lower case, with `-` as separator.
    name: String,
    version: String,
    site: PathBuf,
    /// The build string of a conda package, such as `py3.9_cpu_0`. `None` for a wheel.
    build: Option<String>,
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
    let packages = packages(prefix.as_ref());
    if let Some(names) = without_cuda(&packages) {
        notice(&format!(
            "warning: this job has a GPU, but {names} can use only the CPU; install a CUDA build, such as `jax[cuda12]` or PyTorch from download.pytorch.org. --min-cuda none turns this check off"
        ));
    }
    let all = find(prefix.as_ref(), &packages, &|code| mismatch(code).is_none());
    match all.into_iter().find_map(|code| Some((format!("{code}, but {}", mismatch(&code)?), code)))
    {
        Some((message, code)) if !is_overridden() => {
            Err(SetupError { cuda_code: Some(code.into()), ..message.into() })
        }
        Some(_) | None => Ok(()),
    }
}

/// Names the installed frameworks, if there are some and none has CUDA.
fn without_cuda(packages: &[Package]) -> Option<String> {
    let frameworks = Vec::from_iter(packages.iter().filter_map(|it| Some((it, it.has_cuda()?))));
    let names = frameworks.iter().map(|(it, _)| format!("{} {}", it.name, it.version)).into_set();
    names
        .into_iter()
        .reduce(|all, it| format!("{all} and {it}"))
        .filter(|_| frameworks.iter().all(|it| !it.1))
}

/// Returns the code of PyTorch and JAX, or else what the CUDA runtime supports. Code that `suffices` may be incomplete.
fn find(
    prefix: &Path,
    packages: &[Package],
    suffices: &dyn Fn(&CudaCode) -> bool,
) -> Vec<CudaCode> {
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
        let conda = stem.rsplit_once('-').filter(|_| path.extension() == Some("json".as_ref()));
        let (name, version) = conda.map_or(stem, |it| it.0).rsplit_once('-')?;
        Some(Package {
            name: name.to_lowercase().replace('_', "-"),
            version: version.to_owned(),
            site: path.with_file_name(""),
            build: conda.map(|it| it.1.to_owned()),
        })
    };
    installed::packages(prefix).chain(conda).filter_map(parse).collect()
}

fn version(text: &str) -> Option<CudaVersion> {
    Vec::from_iter(text.split('.').take(2)).join(".").parse().ok()
}

impl Package {
    /// Returns `None` unless this is a framework. A build that cannot be identified counts as one with CUDA.
    fn has_cuda(&self) -> Option<bool> {
        let lacks = |file: &str, is_cpu: fn(&str) -> bool| {
            !fs::read_to_string(self.site.join(file)).is_ok_and(|it| it.lines().any(is_cpu))
        };
        Some(match (&*self.name, &self.build) {
            (name, _) if GPU_PACKAGES.split(' ').any(|it| name.starts_with(it)) => true,
            ("pytorch" | "jaxlib" | "tensorflow" | "onnxruntime", Some(build)) => {
                let has_cuda = build.contains("cuda") || build.contains("gpu");
                return (has_cuda || build.contains("cpu")).then_some(has_cuda);
            }
            (_, Some(_)) => return None,
            ("torch", None) => {
                lacks("torch/version.py", |it| it.starts_with("cuda") && it.ends_with("= None"))
            }
            ("jaxlib", None) => self.version.contains("cuda"),
            ("tensorflow" | "tensorflow-cpu" | "tensorflow-gpu", None) => {
                lacks("tensorflow/python/platform/build_info.py", |it| {
                    it.contains("'is_cuda_build', False") || it.contains("'is_cuda_build': False")
                })
            }
            (name, None) => return CPU_PACKAGES.contains(&name).then_some(false),
        })
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    /// pytorch/pytorch#160162: PyPI's wheels for Arm have no CUDA.
    #[test]
    fn the_warning_needs_a_framework_and_none_with_cuda() {
        let (torch, tensorflow) = ("torch/version.py", "tensorflow/python/platform/build_info.py");
        let all = [
            ("torch-2.8.0.dist-info", torch, "cuda: Optional[str] = None", Some(false)),
            ("torch-2.8.0.dist-info", torch, "cuda = '12.8'\nhip = None", Some(true)),
            ("tensorflow-2.19.dist-info", tensorflow, "[('is_cuda_build', False)]", Some(false)),
            ("tensorflow-2.19.dist-info", tensorflow, "[('is_cuda_build', True)]", Some(true)),
            ("jaxlib-0.6.dist-info", "a", "", Some(false)),
            ("jaxlib-0.4+cuda12.dist-info", "a", "", Some(true)),
            ("jax_cuda12_pjrt-0.6.dist-info", "b", "", Some(true)),
            ("cupy_cuda12x-13.dist-info", "c", "", Some(true)),
            ("nvidia_nccl_cu12-2.dist-info", "d", "", None),
            ("numpy-2.dist-info", "e", "", None),
            ("x", "../../../conda-meta/pytorch-1.13-py3.9_cpu_0.json", "", Some(false)),
            ("x", "../../../conda-meta/jaxlib-0.6-cuda126py312_200.json", "", Some(true)),
            ("x", "../../../conda-meta/cudatoolkit-11.3-h2_2.json", "", None),
        ];
        for (a, b) in
            all.iter().flat_map(|a| all.iter().map(move |b| (a, b))).filter(|(a, b)| a.1 < b.1)
        {
            let prefix = tempfile::tempdir().unwrap();
            let site = prefix.path().join("lib/python3/site-packages");
            for (package, file, text, _) in [a, b] {
                fs::create_dir_all(site.join(package)).unwrap();
                fs::create_dir_all(site.join(file).with_file_name("")).unwrap();
                fs::write(site.join(file), text).unwrap();
            }
            let is_warned = without_cuda(&packages(prefix.path())).is_some();
            assert_eq!(is_warned, a.3.max(b.3) == Some(false), "{a:?} {b:?}");
        }
    }
}
