//! A change feed for code that maintains its own indexes of the state, such as the scheduler.

use std::{collections::VecDeque, sync::Arc};

use crate::model::{JobId, WorkerId};

/// Number of recent state changes that the change feed keeps. A consumer, such as the scheduler, that falls further behind rebuilds
/// its index from the whole state, which costs about as much as processing this many changes.
const CAPACITY: usize = 1 << 18;

/// An object in the state that has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Touched {
    /// The job or one of its tasks changed.
    Job(JobId),
    /// The worker was added, updated or removed.
    Worker(WorkerId),
    /// The allocations on the worker changed.
    Room(WorkerId),
}

/// A consumer's position in the feed of state changes. Valid only for the feed that it came from.
#[derive(Clone, Debug)]
pub struct Bookmark {
    feed: Arc<()>,
    next: u64,
}

/// The most recent state changes, in order. Not replicated.
#[derive(Debug, Default)]
pub(super) struct Feed {
    /// Identifies this change feed, so that a read position saved from a different feed can be recognized and rejected.
    identity: Arc<()>,
    dropped: u64,
    latest: VecDeque<Touched>,
}

impl Feed {
    pub fn push(&mut self, touched: Touched) {
        if self.latest.len() == CAPACITY {
            self.latest.pop_front();
            self.dropped += 1;
        }
        self.latest.push_back(touched);
    }

    pub fn end(&self) -> Bookmark {
        Bookmark { feed: self.identity.clone(), next: self.dropped + self.latest.len() as u64 }
    }

    pub fn since(&self, bookmark: &Bookmark) -> Option<impl Iterator<Item = Touched> + '_> {
        let is_mine = Arc::ptr_eq(&self.identity, &bookmark.feed);
        let skipped = bookmark.next.checked_sub(self.dropped).filter(|_| is_mine)?;
        Some(self.latest.range(skipped as usize..).copied())
    }
}

/// Cloning returns a new, empty change feed. The cloned cluster state will change independently of the original, so read positions
/// in the original's feed must not be valid for it.
impl Clone for Feed {
    fn clone(&self) -> Self {
        Feed::default()
    }
}
