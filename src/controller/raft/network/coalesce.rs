//! Saves the replication messages that only announce a commit.
//!
//! openraft sends such a message to every follower after each commit. Under load, the next entry follows within moments and carries
//! the same information.

use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout_at};

use crate::raft::types::Types;

/// Time for which a request without entries waits for a later request. A follower applies the newest entry that much later.
const DELAY: Duration = Duration::from_millis(2);

/// Drops each request without entries that another request follows within [`DELAY`]. The first request is never delayed, because it
/// tests whether the follower's log matches.
pub fn coalesce(
    requests: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin,
) -> impl Stream<Item = AppendEntriesRequest<Types>> + Send {
    stream::unfold((requests.fuse(), true), |(mut requests, is_first)| async move {
        let mut request = requests.next().await?;
        let deadline = Instant::now() + DELAY;
        while !is_first && request.entries.is_empty() {
            // The later request continues from the same entry, and its commit position is at least as new.
            let Ok(Some(later)) = timeout_at(deadline, requests.next()).await else { break };
            request = later;
        }
        Some((request, (requests, false)))
    })
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::raft::{
        types::{Entry, Vote},
        wire::log_id,
    };

    fn request(committed: u64, entries: u64) -> AppendEntriesRequest<Types> {
        let entry = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: (0..entries).map(entry).collect(),
            leader_commit: Some(log_id(1, committed)),
        }
    }

    #[tokio::test]
    async fn only_a_commit_that_no_later_request_carries_is_sent_alone() {
        let requests = [(1, 0), (2, 0), (3, 0), (4, 2), (5, 1), (6, 0), (7, 0)];
        let requests =
            stream::iter(requests.map(|(committed, entries)| request(committed, entries)));
        let sent = coalesce(requests.chain(stream::pending())).take(4);
        let commits: Vec<u64> = sent.map(|it| it.leader_commit.unwrap().index).collect().await;
        assert_eq!(commits, [1, 4, 5, 7]);
    }
}
