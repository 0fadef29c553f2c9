//! The messages of a gang's [rounds](super::round). Each node posts its whole note again and again on the leader's [`Board`], so a lost
//! message or a new leader needs no recovery.

use std::{
    collections::VecDeque,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use crate::agent::staging::client::Client;
use crate::agent::staging::gang::changes::{Micros, micros};
use crate::agent::staging::saves::level::Status;
use drigs_client::api::{ApiError, blob::Board};
use drigs_core::model::BlobHash;

/// The intervals between exchanges: around the instant, when a round is open or likely, and otherwise.
const INTERVALS: [Duration; 3] =
    [Duration::from_millis(15), Duration::from_millis(300), Duration::from_secs(2)];
/// A node that has not posted for this long is silent.
pub const SILENT_AFTER: Duration = Duration::from_secs(15);
/// The clock's offset is that of the quickest of this many exchanges.
const SAMPLES: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// Of the last scan, or of the instant while the node takes part in a round.
    pub status: Status,
    /// The last round that this node has opened, and its outcome.
    pub opened: Option<(Round, Option<Outcome>)>,
    /// How far the node has come in the round with this ID.
    pub step: (Micros, Step),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    pub id: Micros,
    pub suspends: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Step {
    #[default]
    Failed,
    Begun,
    Copied,
    Held,
    Fixed,
    Sent(BlobHash),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Stored {
        is_even: bool,
    },
    /// The previous snapshot is still the one to restore.
    Unchanged,
    /// The cluster has no room for it.
    Refused,
    /// The store may lack chunks of the layers.
    Failed,
}

/// Exchanges notes in a task of its own, so that a node that copies large files does not seem silent.
pub struct Link {
    pub view: watch::Receiver<View>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Clone, Default)]
pub struct View {
    /// It has no peers before the first exchange.
    pub board: Board,
    /// Each node's last note, also from an earlier leader, and when it was posted.
    pub notes: Vec<(Note, Option<Instant>)>,
    /// The durations of the latest exchanges, each with the clock's offset that it gave.
    samples: VecDeque<(Duration, i64)>,
}

impl Link {
    pub fn start(client: Client, mut posted: watch::Receiver<Note>) -> Link {
        let (seen, view) = watch::channel(View::default());
        let exchange = async move {
            let mut view = View::default();
            loop {
                let note = posted.borrow_and_update().clone();
                if view
                    .update(&client, serde_json::to_vec(&note).unwrap_or_default().into())
                    .await
                    .is_ok()
                {
                    seen.send_replace(view.clone());
                }
                let is_likely = |(it, _): &(Note, _)| {
                    it.open().is_some() || (it.status.is_dirty && it.status.is_whole)
                };
                let is_near = matches!(note.step.1, Step::Copied | Step::Held);
                let interval = INTERVALS
                    [if is_near { 0 } else { 2 - usize::from(view.notes.iter().any(is_likely)) }];
                let _ = tokio::time::timeout(interval, posted.changed()).await;
            }
        };
        Link { view, _task: AbortOnDropHandle::new(drigs_client::spawn(exchange)) }
    }
}

impl Note {
    pub fn open(&self) -> Option<Round> {
        self.opened.filter(|it| it.1.is_none()).map(|it| it.0)
    }
}

impl View {
    /// Posts `note`, unless it is empty, and reads the board.
    pub async fn update(&mut self, client: &Client, note: Bytes) -> Result<(), ApiError> {
        let began = Instant::now();
        self.board = client.exchange(note).await?;
        let (took, now) = (began.elapsed(), Instant::now());
        let middle = micros(SystemTime::now()) as i64 - took.as_micros() as i64 / 2;
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front((took, self.board.now.0 as i64 * 1000 - middle));
        self.notes.resize(self.board.peers.len(), Default::default());
        for (known, peer) in self.notes.iter_mut().zip(&self.board.peers) {
            if let Ok(note) = serde_json::from_slice(&peer.note) {
                *known = (note, now.checked_sub(peer.age.to_duration()));
            }
        }
        Ok(())
    }

    /// Returns what to add to this machine's time to get the cluster's.
    pub fn offset(&self) -> i64 {
        self.samples.iter().min().map_or(0, |it| it.1)
    }

    /// Returns the nodes that have not committed their last files, each with its note unless it is silent.
    pub fn running(&self) -> impl Iterator<Item = (usize, Option<&Note>)> {
        let all = self
            .board
            .peers
            .iter()
            .zip(&self.notes)
            .enumerate()
            .filter(|(_, it)| it.0.checkpoint_part.is_none());
        all.map(|(node, (peer, (note, at)))| {
            (
                node,
                Some(note).filter(|_| {
                    !peer.has_ended && at.is_some_and(|it| it.elapsed() < SILENT_AFTER)
                }),
            )
        })
    }
}
