//! Decides when a rolling upgrade can enable new features.
//!
//! The feature level is the version of the replicated state machine. It is raised only when all controllers support the new
//! level, and never decreases.

use std::time::Duration;

use crate::raft::{peers::Peers, status::voters};
use drigs_client::rpc::proto::ProbeRequest;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks whether a rolling upgrade can enable new features. Returns the highest [feature level](drigs_core::level) that all
/// controllers support, if it exceeds the cluster's `current` level. The peers are asked for their maximum; `own` is this
/// controller's.
///
/// In a lab, no controller may be on probation. A learner that does not answer is left out there, because its machine gets the
/// lab's program when it returns.
pub async fn next_level(peers: &Peers, current: u32, own: u32) -> Option<u32> {
    if current >= own || peers.network.is_on_probation() {
        return None;
    }
    let metrics = peers.metrics();
    let (mut others, voters) = (peers.others(&metrics), voters(&metrics));
    let probe = ProbeRequest::default();
    let mut replies = peers.network.probe_all(others.clone(), probe, PROBE_TIMEOUT).await;
    if peers.network.host.is_some() {
        others.retain(|(id, _)| voters.contains(id) || replies.contains_key(id));
    }
    replies.retain(|_, it| !it.on_probation);
    common_level(current, own, others.iter().map(|(id, _)| Some(replies.get(id)?.feature_level)))
}

/// Returns the highest [feature level](drigs_core::level) that all controllers support, if it exceeds the current one. Returns
/// `None` if a controller did not answer, since it may run an older version.
fn common_level(
    current: u32,
    own: u32,
    others: impl IntoIterator<Item = Option<u32>>,
) -> Option<u32> {
    let lowest = others.into_iter().try_fold(own, |lowest, level| Some(lowest.min(level?)))?;
    (lowest > current).then_some(lowest)
}

#[cfg(test)]
mod tests {
    use super::common_level;

    #[track_caller]
    fn check(current: u32, others: &[Option<u32>], expected: Option<u32>) {
        assert_eq!(common_level(current, 3, others.iter().copied()), expected);
    }

    #[test]
    fn level_rises_only_when_all_members_support_it() {
        check(1, &[Some(3), Some(3)], Some(3));
        check(1, &[Some(2), Some(4)], Some(2));
        check(1, &[Some(3), Some(1)], None);
        // Versions that predate feature levels report 0.
        check(1, &[Some(3), Some(0)], None);
        check(1, &[Some(3), None], None);
        check(3, &[Some(3), Some(3)], None);
    }
}
