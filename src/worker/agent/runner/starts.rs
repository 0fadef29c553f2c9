//! Decides whether an attempt's start is still safe, and how soon the leader must learn of it.

use crate::data::attempt_dir::DataDir;
use crate::data::contact::{Contact, last_renewal};
use crate::system::clock::BootTime;
use drigs_core::model::{Assignment, LostAfter, Millis};

/// Whether the worker has heard from the controllers recently enough to start this attempt. If not, they may already have declared the
/// attempt lost and restarted its task on another worker.
pub fn is_leased(assignment: &Assignment, contact: &Contact, dir: &DataDir, boot_id: &str) -> bool {
    let silence = BootTime::now().since(contact.last());
    let is_renewed = |length: Millis| {
        let renewed = || last_renewal(dir, boot_id).unwrap_or_default();
        silence < length || BootTime::now().since(renewed()) < length
    };
    !matches!(assignment.lost_after, LostAfter::After(limit) if silence >= limit)
        && assignment.run_lease.is_none_or(is_renewed)
}

/// Whether a start must be reported at once, because `srun` may be waiting to start a step.
pub fn is_urgent(assignment: Option<&Assignment>) -> bool {
    assignment.is_none_or(|it| it.spec.batch().steps.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_job_with_steps_is_reported_at_once() {
        for has_steps in [false, true] {
            let mut spec = drigs_core::model::JobSpec::default();
            spec.batch_mut().steps = has_steps.then(Default::default);
            let assignment = drigs_client::rpc::samples::order(0, std::sync::Arc::new(spec));
            assert_eq!(is_urgent(Some(&assignment)), has_steps);
        }
    }
}
