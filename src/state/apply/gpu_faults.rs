//! Stops a job from breaking one GPU after another.

use crate::model::{Attempt, GpuFaults, GpuUuid, Timestamp};

/// Returns a job's fault record after `attempt` ended with a GPU fault.
///
/// The second fault reaches the limit, unless the hardware explains it: the attempt was already placed when the first fault was
/// recorded (one failing machine ends many tasks at once), or both attempts had only the same GPU.
pub(super) fn record(before: Option<&GpuFaults>, attempt: &Attempt, now: Timestamp) -> GpuFaults {
    let grants = attempt.parts.iter().flat_map(|part| &part.slice.gpus);
    let gpus: Vec<&GpuUuid> = grants.map(|grant| &grant.gpu).collect();
    let only_gpu = if let [gpu] = gpus[..] { Some(gpu.clone()) } else { None };
    match before {
        None => GpuFaults::One { at: now, only_gpu },
        Some(first @ GpuFaults::One { at, only_gpu: first_gpu })
            if attempt.placed_at < *at || (only_gpu.is_some() && only_gpu == *first_gpu) =>
        {
            first.clone()
        }
        Some(GpuFaults::One { .. } | GpuFaults::LimitReached) => GpuFaults::LimitReached,
    }
}
