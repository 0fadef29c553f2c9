//! Keeps a node's note on the leader's [`Board`], and follows the notes of the others.

use std::{
    collections::VecDeque,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use tokio::{sync::watch, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::super::changes::{Micros, SECOND, micros};
use super::rounds::Note;
use crate::agent::staging::client::Client;
use drigs_client::api::{ApiError, blob::Board};

/// Interval between exchanges during a round, or when one is likely. Otherwise each scan causes one.
const ROUND_INTERVAL: Duration = Duration::from_millis(300);
const IDLE_INTERVAL: Duration = Duration::from_secs(3);
/// A round is likely for this long after a save.
const AFTER_SAVE: Micros = 6 * SECOND;
/// A node that has not posted for this long is silent.
const SILENT_AFTER: Duration = Duration::from_secs(15);
/// The clock's offset is that of the quickest of this many exchanges.
const SAMPLES: usize = 16;

/// Exchanges notes in a task of its own, so that a node that copies large files does not seem silent.
pub struct Link {
    pub note: watch::Sender<Note>,
    pub view: watch::Receiver<View>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Clone, Default)]
pub struct View {
    /// It has no peers before the first exchange.
    pub board: Board,
    /// Each node's last note, also from an earlier leader, and when it was posted.
    notes: Vec<(Note, Option<Instant>)>,
    /// The durations of the latest exchanges, each with the clock's offset that it gave.
    samples: VecDeque<(Duration, i64)>,
}

impl Link {
    pub fn start(client: Client) -> Link {
        let ((note, mut posted), (seen, view)) =
            (watch::channel(Note::default()), watch::channel(View::default()));
        let exchange = async move {
            let mut view = View::default();
            loop {
                let note = serde_json::to_vec(&*posted.borrow_and_update()).unwrap_or_default();
                if view.update(&client, note.into()).await.is_ok() {
                    seen.send_replace(view.clone());
                }
                let interval = if view.expects_round() { ROUND_INTERVAL } else { IDLE_INTERVAL };
                let _ = tokio::time::timeout(interval, posted.changed()).await;
            }
        };
        Link { note, view, _task: AbortOnDropHandle::new(drigs_client::spawn(exchange)) }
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

    fn expects_round(&self) -> bool {
        self.notes.iter().any(|(Note { status, open, .. }, _)| {
            let is_recent = |at: Micros| status.has_changed && status.at < at + AFTER_SAVE;
            open.is_some() || status.series.values().any(|it| is_recent(it.written_at))
        })
    }

    /// Returns a node's last note, and whether the node still posts.
    pub fn note_of(&self, node: usize) -> (&Note, bool) {
        let (note, at) = &self.notes[node];
        (
            note,
            !self.board.peers[node].has_ended && at.is_some_and(|it| it.elapsed() < SILENT_AFTER),
        )
    }
}
