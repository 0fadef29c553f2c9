//! Finds the highest feature level that all members support. The cluster's level never decreases.

use std::time::Duration;

use futures::future::join_all;

use crate::raft::{Fence, Raft, replica::others};
use crate::state::{Command, State};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of times that the leader of a new cluster probes the members before it serves at a lower feature level.
const INITIAL_PROBES: u32 = 3;

impl Raft {
    /// Raises an unused cluster to the highest level that all members support. A new leader calls this before it serves.
    ///
    /// Gives up after a few rounds, so that one unreachable member cannot block the cluster.
    pub async fn raise_level_of_new_cluster(&self, fence: &Fence) {
        for _ in 0..INITIAL_PROBES {
            if !self.read(State::is_new_cluster) {
                return;
            }
            let Some(level) = self.next_feature_level().await else { continue };
            let raise = vec![Command::RaiseFeatureLevel { level }];
            if let Err(error) = self.propose_fenced(fence.clone(), raise).await {
                tracing::warn!(level, %error, "cannot set the feature level of the new cluster");
            }
        }
    }

    /// Returns the feature level that the cluster can be raised to. `None` if no higher level is common or a member is
    /// unreachable.
    pub async fn next_feature_level(&self) -> Option<u32> {
        let current = self.read(|state| state.counters.feature_level);
        let own = self.inner.feature_level;
        if current >= own {
            return None;
        }
        let metrics = self.metrics();
        let members = others(self.inner.id, metrics.membership_config.membership());
        let probes = members.into_iter().map(|(id, address)| async move {
            let mut peer = self.inner.network.peer(id, &address).ok()?;
            Some(peer.probe(PROBE_TIMEOUT).await.ok()?.feature_level)
        });
        common_level(current, own, join_all(probes).await)
    }
}

/// Returns the highest level that all members support, if above `current`. An unreachable member (`None`) may run any version.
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
