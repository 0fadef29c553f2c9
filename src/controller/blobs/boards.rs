//! The leader's [`Board`]s, on which the nodes of a gang agree on their snapshots.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;

use drigs_client::api::blob::{Board, NodeRoot, Peer};
use drigs_core::model::{AttemptId, BlobKey, BlobKind, EndReason, Millis, Part, Timestamp};
use drigs_core::state::State;

/// How long a note is kept without being posted again.
const MAX_AGE: Duration = Duration::from_secs(3600);

/// The latest note of each attempt and node. A new leader has none, until the nodes post theirs again.
#[derive(Default)]
pub struct Boards(Mutex<BTreeMap<(AttemptId, u32), (Instant, Bytes)>>);

impl Boards {
    pub fn post(&self, attempt: AttemptId, node: u32, note: Bytes) {
        self.0.lock().insert((attempt, node), (Instant::now(), note));
    }

    /// Returns the board of a running attempt. Also forgets the notes of those that have ended.
    pub fn read(&self, state: &State, attempt: AttemptId, now: Timestamp) -> Board {
        let mut notes = self.0.lock();
        notes
            .retain(|(id, _), (at, _)| state.live_attempt(*id).is_some() && at.elapsed() < MAX_AGE);
        let peer = |(node, part): (u32, &Part)| {
            let posted = notes.get(&(attempt, node));
            let stored =
                |kind| Some(state.blobs.get(&BlobKey::part(kind, attempt, node)?)?.tree.root);
            Peer {
                note: posted.map(|it| it.1.clone()).unwrap_or_default(),
                age: Millis(posted.map_or(0, |it| it.0.elapsed().as_millis() as u64)),
                has_ended: !part.is_live(),
                has_succeeded: part.ending().is_some_and(|it| it.reason == EndReason::Success),
                checkpoint_part: stored(BlobKind::Checkpoint),
                artifacts_part: stored(BlobKind::Artifacts),
            }
        };
        let parts = state.live_attempt(attempt).map_or(&[][..], |it| &it.parts);
        let snapshot = state.task_blobs(attempt.task, BlobKind::Checkpoint);
        Board {
            now,
            peers: (0..).zip(parts).map(peer).collect(),
            snapshot: snapshot
                .map(|(key, it)| NodeRoot { node: key.node, root: it.tree.root })
                .collect(),
            snapshot_sequence: state.gang_sequence(attempt, BlobKind::Checkpoint),
            artifacts_sequence: state.gang_sequence(attempt, BlobKind::Artifacts),
        }
    }
}
