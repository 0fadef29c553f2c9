//! Counts the GPU faults of each job. A job that keeps causing them fails, so that its retries cannot break one GPU after
//! another.

use crate::model::{Attempt, GpuFaults, GpuUuid, Timestamp};

/// Adds the GPU fault that ended `attempt` to its job's record of GPU faults, and returns the new record.
///
/// A second fault gives `LimitReached`, which fails the job, because the job is probably causing the faults. A later fault does not
/// count as a second one if:
///
/// - both attempts ran on the same single GPU, or
/// - the attempt was placed before the first fault, because one failing machine ends many tasks at once.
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
