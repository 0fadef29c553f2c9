//! A machine's simulated data directory, in which the worker's own code makes room. Each deletion is checked against what the data is.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use drigs_core::model::AttemptId;
use drigs_worker::data::room::order::{Cost, Item, Stores};
use drigs_worker::system::space::{Amount, Resource, Space};

use super::planted::Plant;
use super::world::{SECOND, Time};

pub const SIZE: u64 = 1000;
/// The free space below which the disk is low.
pub const MINIMUM: u64 = 50;
const WANTED_FOR: Time = 90 * SECOND;
/// Stands for the retention period of output files.
const RETENTION: Time = 120 * SECOND;

#[derive(Default)]
pub struct Storage {
    /// The size of the files that do not belong to DRIGS.
    pub foreign: u64,
    pub stored: BTreeMap<Key, Stored>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// Has the dataset's directory name.
    Dataset(String),
    Attempt(AttemptId),
}

#[derive(Clone, Debug, Default)]
pub struct Stored {
    pub size: u64,
    pub used_at: Time,
    /// When the download of a dataset ends.
    pub ready_at: Time,
    /// The attempts that have used this data. It is in use while one of them is unfinished.
    pub attempts: Vec<AttemptId>,
    pub owner: Option<String>,
    pub has_unsaved_results: bool,
    pub has_not_succeeded: bool,
}

/// The storage at one moment, as the worker sees it.
pub struct Listing<'a> {
    pub storage: RefCell<&'a mut Storage>,
    pub now: Time,
    pub unfinished: Vec<AttemptId>,
    pub plant: Option<Plant>,
    pub covered: RefCell<Vec<&'static str>>,
}

impl Storage {
    pub fn free(&self) -> u64 {
        SIZE - self.foreign - self.total(|_| true)
    }

    pub fn total(&self, is_counted: impl Fn(&Stored) -> bool) -> u64 {
        self.stored.values().filter(|it| is_counted(it)).map(|it| it.size).sum()
    }

    /// Returns the size of the largest download that fits once no job runs, without the loss of output files.
    pub fn room(&self) -> u64 {
        (SIZE - self.foreign - self.total(Stored::has_output)).saturating_sub(MINIMUM)
    }
}

impl Stored {
    fn has_output(&self) -> bool {
        self.has_unsaved_results || self.has_not_succeeded
    }
}

impl Listing<'_> {
    /// Returns the size of the idle data that has no output files to keep.
    pub fn expendable(&self) -> u64 {
        self.storage.borrow().total(|it| self.is_idle(it) && !it.has_output())
    }

    /// Deletes the output files whose retention period has ended.
    pub fn expire(&self) {
        self.storage.borrow_mut().stored.retain(|_, it| {
            let is_over = it.has_output() && self.is_idle(it) && self.now >= it.used_at + RETENTION;
            self.covered.borrow_mut().extend(is_over.then_some("output expired"));
            !is_over
        });
    }

    fn is_idle(&self, stored: &Stored) -> bool {
        stored.ready_at <= self.now
            && !stored.attempts.iter().any(|it| self.unfinished.contains(it))
    }

    fn cost(&self, key: &Key, stored: &Stored) -> Option<Cost> {
        let is_kept = stored.has_unsaved_results
            || (stored.has_not_succeeded && self.plant != Some(Plant::StoppedJobsAreNotKept));
        match key {
            Key::Dataset(_) if self.plant == Some(Plant::DatasetsAreNotEvicted) => None,
            Key::Dataset(_) if self.now < stored.used_at + WANTED_FOR => Some(Cost::WantedCache),
            Key::Dataset(_) => Some(Cost::IdleCache),
            Key::Attempt(_) if is_kept => None,
            Key::Attempt(_) => Some(Cost::JobFiles),
        }
    }
}

impl Stores for Listing<'_> {
    type Key = Key;

    fn list(&self, _: Resource, _: Cost) -> Vec<Item<Key>> {
        let item = |(key, it): (&Key, &Stored)| {
            let cost = self.cost(key, it).filter(|_| self.is_idle(it))?;
            let age = Duration::from_millis(self.now - it.used_at);
            Some(Item { key: key.clone(), cost, size: it.size, age })
        };
        self.storage.borrow().stored.iter().filter_map(item).collect()
    }

    fn delete(&self, Item { key, .. }: &Item<Key>) -> bool {
        let deleted = self.storage.borrow_mut().stored.remove(key).expect("it was listed");
        let what = match key {
            Key::Attempt(id) if deleted.has_output() => {
                panic!("the output of {id} is deleted to make room")
            }
            Key::Attempt(_) => "job files deleted",
            Key::Dataset(_) => "dataset evicted",
        };
        self.covered.borrow_mut().push(what);
        true
    }

    fn space(&self) -> Space {
        let (free, amount) = (self.storage.borrow().free(), |bytes| Amount { bytes, inodes: 0 });
        Space { used: amount(SIZE - free), free: amount(free), minimum: amount(MINIMUM) }
    }
}
