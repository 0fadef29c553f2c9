//! Decides how far a leader can raise the feature level.
//!
//! The feature level is the version of the replicated state machine, and never decreases. Above the [`FLOOR`], it rises only when all
//! controllers support the new level.

use std::time::Duration;

use crate::raft::{NodeId, peers::Peers, status::voters};
use drigs_client::rpc::proto::ProbeRequest;
use drigs_core::level::{FLOOR, FLOOR_RELEASE};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A controller that answers, and keeps its cluster below the [`FLOOR`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "controller {id} at {address} runs DRIGS {version} with feature level {level}, and this release needs {FLOOR}: stop that controller and replace its program, or upgrade all controllers to DRIGS {FLOOR_RELEASE} first"
)]
pub struct TooOld {
    id: NodeId,
    address: String,
    version: String,
    level: u32,
}

/// Returns the level above `current` to which the cluster can be raised. The peers are asked for their maximum; `own` is this
/// controller's.
///
/// A cluster below the [`FLOOR`] does not serve, so it reaches the floor without the controllers that do not answer. If one of those is
/// older, it exits when it returns. A higher level needs every controller, and in a lab none may be on probation. A learner that does
/// not answer is left out there, because its machine gets the lab's program when it returns.
pub async fn next_level(peers: &Peers, current: u32, own: u32) -> Result<Option<u32>, TooOld> {
    let floor = (current < FLOOR).then_some(FLOOR);
    let is_on_probation = peers.network.is_on_probation();
    if current >= own || (is_on_probation && floor.is_none()) {
        return Ok(None);
    }
    let metrics = peers.metrics();
    let (mut others, voters) = (peers.others(&metrics), voters(&metrics));
    let probe = ProbeRequest::default();
    let mut replies = peers.network.probe_all(others.clone(), probe, PROBE_TIMEOUT).await;
    let too_old = others.iter().find_map(|(id, address)| {
        let reply = replies.get(id).filter(|it| it.feature_level < FLOOR)?;
        let (address, version) = (address.clone(), reply.version.clone());
        Some(TooOld { id: *id, address, version, level: reply.feature_level })
    });
    if let Some(too_old) = too_old {
        return Err(too_old);
    }
    if peers.network.host.is_some() {
        others.retain(|(id, _)| voters.contains(id) || replies.contains_key(id));
    }
    replies.retain(|_, it| !it.on_probation);
    let levels = others.iter().map(|(id, _)| Some(replies.get(id)?.feature_level));
    Ok(common_level(current, own, levels).filter(|_| !is_on_probation).or(floor))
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
        check(1, &[Some(3), None], None);
        check(3, &[Some(3), Some(3)], None);
    }
}
