//! What an admin has decided about a worker's GPUs, with its flags and with the cluster's settings.

use drigs_core::model::{Gpu, GpuRules, Problem, ProblemKind};

#[derive(Debug, Default)]
pub struct Policy {
    /// The indices and UUIDs of `--withhold-gpus`.
    pub withheld: Vec<String>,
    pub cuda_check: bool,
    /// `None` until a leader has sent them.
    pub rules: Option<GpuRules>,
    /// See [`Gpu::MAINTENANCE`].
    pub maintenance: bool,
}

impl Policy {
    pub fn checks_cuda(&self) -> bool {
        self.cuda_check && self.rules.as_ref().is_some_and(|it| !it.skips_cuda_check)
    }

    /// Returns why a GPU is withheld, if it is.
    pub fn withholds(&self, gpu: &Gpu) -> Option<&str> {
        let by_command = self.rules.as_ref().and_then(|it| it.withheld.get(gpu.uuid.as_str()));
        let by_flag = self.withheld.iter().any(|it| names(it, gpu));
        by_command
            .map(String::as_str)
            .or(by_flag.then_some("the worker's --withhold-gpus names it"))
    }

    pub fn problem(&self, gpus: &[Gpu]) -> Option<Problem> {
        let unknown = self.withheld.iter().find(|it| !gpus.iter().any(|gpu| names(it, gpu)))?;
        let cause = format!("--withhold-gpus names `{unknown}`, which is none of its GPUs");
        Some(Problem::new(
            ProblemKind::Gpu,
            cause,
            "use an index or a UUID from `drigs gpus -o wide`",
        ))
    }
}

fn names(text: &str, gpu: &Gpu) -> bool {
    text == gpu.uuid.as_str() || text.trim_start_matches("gpu-").parse() == Ok(gpu.index)
}
