//! Chooses a job's default for `OMP_NUM_THREADS`.

use crate::system::gpu::GpuSnapshot;
use drigs_core::model::submit_context::{DEFAULT_CPUS, WITH_LAUNCHER};
use drigs_core::model::{Collect as _, Gpu, GpuGrant, JobSpec, MilliCpus, Request};

/// Returns the threads for each process of a GPU job that named no CPUs, or `None` for any other job. The job gets the same share
/// of the worker's `cpus` as it has of the GPUs, and its `ranks` on this worker divide that.
pub fn by_gpu_share(
    spec: &JobSpec,
    grants: &[GpuGrant],
    ranks: u32,
    snapshot: &GpuSnapshot,
    cpus: MilliCpus,
) -> Option<u64> {
    // `drigs update` changes the request, and leaves the variable.
    let marker =
        spec.env.get(DEFAULT_CPUS).filter(|_| spec.request.cpus == Request::default().cpus)?;
    // `torchrun` passes the variable on to each of its ranks.
    let launched = if marker == WITH_LAUNCHER { grants.len() as u64 } else { 1 };
    // The millicore keeps a rounding error from costing a thread.
    let share = (cpus.0 as f64 * gpu_share(grants, snapshot)) as u64 + 1;
    Some(share / 1000 / launched.max(ranks.into()).max(1))
}

/// Returns the fraction of the machine's GPUs that `grants` are. Each card counts the same, and is divided by its VRAM.
fn gpu_share(grants: &[GpuGrant], snapshot: &GpuSnapshot) -> f64 {
    let card = |gpu: &Gpu| snapshot.cards.get(&gpu.uuid).cloned().unwrap_or(gpu.uuid.to_string());
    let of_card = |grant: &GpuGrant| {
        let gpu = snapshot.gpus.iter().find(|it| it.uuid == grant.gpu)?;
        let slices = snapshot.gpus.iter().filter(|it| card(it) == card(gpu));
        let total: u64 = slices.map(|it| it.memory.0.max(1)).sum();
        Some(grant.share.unwrap_or(gpu.memory).min(gpu.memory).0.max(1) as f64 / total as f64)
    };
    let cards = snapshot.gpus.iter().map(card).into_set().len().max(1);
    grants.iter().filter_map(of_card).sum::<f64>() / cards as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::{Bytes, GpuHealth, GpuUuid};

    /// The machine has 24 CPUs and three cards: `a` with 24G, `b` with 80G, and one with the MIG slices `c` and `d`.
    fn threads(spec: &JobSpec, grants: &[(&str, Option<u64>)], ranks: u32) -> Option<u64> {
        let gpu = |(name, gib): (&str, u64)| Gpu {
            uuid: GpuUuid::from(name),
            index: 0,
            model: String::from("T4"),
            memory: Bytes::from_gib(gib),
            compute_capability: None,
            health: GpuHealth::Healthy,
        };
        let snapshot = GpuSnapshot {
            gpus: [("a", 24), ("b", 80), ("c", 10), ("d", 30)].map(gpu).into(),
            cards: ["c", "d"].map(|it| (GpuUuid::from(it), String::from("mig"))).into(),
            ..GpuSnapshot::default()
        };
        let grants = Vec::from_iter(grants.iter().map(|(name, gib)| GpuGrant {
            gpu: GpuUuid::from(*name),
            share: gib.map(Bytes::from_gib),
        }));
        by_gpu_share(spec, &grants, ranks, &snapshot, MilliCpus::from_cores(24))
    }

    fn marked(value: &str) -> JobSpec {
        JobSpec { env: [(DEFAULT_CPUS.to_owned(), value.to_owned())].into(), ..JobSpec::default() }
    }

    #[test]
    fn threads_follow_the_share_of_the_cards() {
        let all = ["a", "b", "c", "d"].map(|it| (it, None));
        for (grants, ranks, expected) in [
            (&all[..], 1, 24),
            (&all[..1], 1, 8),
            (&all[..2], 2, 8),
            (&all[2..3], 1, 2),
            (&[("a", Some(12))], 1, 4),
            (&[("b", Some(1))], 1, 0),
        ] {
            assert_eq!(threads(&marked("1"), grants, ranks), Some(expected), "{grants:?}");
        }
    }

    /// pytorch/torchtitan#4031: ranks that each take all cores slow each other down.
    #[test]
    fn the_ranks_of_a_launcher_divide_the_threads() {
        assert_eq!(threads(&marked(WITH_LAUNCHER), &[("a", None), ("b", None)], 1), Some(8));
    }

    #[test]
    fn named_cpus_decide() {
        assert_eq!(threads(&JobSpec::default(), &[("a", None)], 1), None);
        let mut updated = marked("1");
        updated.request.cpus = MilliCpus::from_cores(2);
        assert_eq!(threads(&updated, &[("a", None)], 1), None);
    }
}
