//! The environment variables that tell a job which GPUs it has.

use super::Work;
use crate::system::env::{comma_separated, env_var};
use crate::{agent::gpu::guard, system::gpu::GpuSnapshot};

/// How `CUDA_VISIBLE_DEVICES` identifies GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum GpuIds {
    /// GPU indices as seen inside the job. Falls back to UUIDs for MIG instances, or if CUDA's device order is unknown
    #[default]
    Index,
    /// Always identify GPUs by UUID
    Uuid,
}

/// Which GPUs a job's processes can open. CUDA numbers only those, starting at 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    AllGpus,
    /// The job can open only its own GPUs, because it runs in a container or a device cgroup.
    OwnGpus,
}

impl GpuIds {
    /// Converts the UUIDs of a job's GPUs to the indices for its `CUDA_VISIBLE_DEVICES`. Returns `None` if the job must get UUIDs
    /// instead: the worker is configured to use UUIDs, a GPU is unknown or is a MIG instance, or CUDA's device order is uncertain.
    pub fn indices(
        self,
        granted: &[String],
        snapshot: &GpuSnapshot,
        visible: Visibility,
    ) -> Option<Vec<u32>> {
        let host_index = |uuid: &String| {
            let gpu = snapshot.gpus.iter().find(|gpu| gpu.uuid.as_str() == uuid)?;
            let is_mig_slice = snapshot.cards.get(&gpu.uuid).is_some_and(|card| card != uuid);
            (!is_mig_slice).then_some(gpu.index)
        };
        let on_host: Vec<u32> = granted.iter().map(host_index).collect::<Option<_>>()?;
        match (self, visible) {
            (GpuIds::Uuid, Visibility::AllGpus | Visibility::OwnGpus) => None,
            (GpuIds::Index, Visibility::AllGpus) => snapshot.order_is_certain.then_some(on_host),
            (GpuIds::Index, Visibility::OwnGpus) => {
                let rank = |index| on_host.iter().filter(|other| *other < index).count() as u32;
                Some(on_host.iter().map(rank).collect())
            }
        }
    }
}

/// Returns the environment variables that select a job's GPUs, such as `CUDA_VISIBLE_DEVICES`. A job without GPUs gets them too,
/// because CUDA uses all GPUs if they are unset.
pub fn variables(work: &Work) -> Vec<(String, String)> {
    let uuids = work.gpus.join(",");
    let for_cuda = work.gpu_indices.as_ref().map_or_else(|| uuids.clone(), comma_separated);
    let for_containers = if uuids.is_empty() { "void".to_owned() } else { uuids };
    let mut variables = vec![
        ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()),
        ("CUDA_VISIBLE_DEVICES", for_cuda),
        ("NVIDIA_VISIBLE_DEVICES", for_containers),
    ];
    if let Some(share) = work.vram {
        // A per-process limit that only NVIDIA's Multi-Process Service reads.
        let mib = guard::limit(share).0 >> 20;
        let limits = work.gpus.iter().map(|uuid| format!("{uuid}={mib}M"));
        variables.push(("CUDA_MPS_PINNED_DEVICE_MEM_LIMIT", comma_separated(limits)));
    }
    variables.into_iter().map(env_var).collect()
}

#[cfg(test)]
mod tests {
    use super::{
        Visibility::{AllGpus, OwnGpus},
        *,
    };
    use drigs_core::model::{Bytes, Gpu, GpuHealth};

    #[test]
    fn indices_are_those_that_cuda_uses_inside_the_job() {
        let gpu = |(index, uuid): (u32, &str)| Gpu {
            uuid: uuid.into(),
            index,
            model: String::from("A100"),
            memory: Bytes::from_gib(40),
            compute_capability: None,
            health: GpuHealth::Healthy,
        };
        for (granted, visible, order_is_certain, expected) in [
            ("b d", AllGpus, true, Some(vec![1, 3])),
            ("b d", AllGpus, false, None),
            ("b d", OwnGpus, false, Some(vec![0, 1])),
            ("d b", OwnGpus, true, Some(vec![1, 0])),
            ("a slice", OwnGpus, false, None),
            ("unknown", OwnGpus, true, None),
            ("", AllGpus, true, Some(vec![])),
        ] {
            let snapshot = GpuSnapshot {
                gpus: (0..).zip(["a", "b", "c", "d", "slice"]).map(gpu).collect(),
                cards: [("b".into(), "b".into()), ("slice".into(), "e".into())].into(),
                order_is_certain,
                ..GpuSnapshot::default()
            };
            let granted: Vec<String> = granted.split_whitespace().map(String::from).collect();
            assert_eq!(
                GpuIds::Index.indices(&granted, &snapshot, visible),
                expected,
                "{granted:?}"
            );
            assert_eq!(GpuIds::Uuid.indices(&granted, &snapshot, visible), None);
        }
    }
}
