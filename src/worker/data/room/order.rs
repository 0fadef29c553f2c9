//! Chooses what a worker deletes when it needs room. No I/O.
//!
//! Data goes in the order of its [`Cost`]. An only copy goes last, and only if only copies are what fills the disk.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use crate::system::space::{Resource, Space};
use drigs_core::model::Sort as _;

/// The data that a worker keeps between jobs, on a real or a simulated disk.
pub trait Stores {
    type Key;

    /// Lists the data that no running job uses. Items that cost more than `up_to` may be left out.
    fn list(&self, resource: Resource, up_to: Cost) -> Vec<Item<Self::Key>>;
    /// Returns whether the item is gone.
    fn delete(&self, item: &Item<Self::Key>) -> bool;
    fn space(&self) -> Space;
}

/// What it takes to get deleted data back, cheapest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cost {
    /// Chunks that the store has, and cache entries that are incomplete or outdated.
    Copy,
    /// Datasets, images and users' caches that no job needs.
    IdleCache,
    /// Those that a waiting job needs, or that a job has only just used.
    WantedCache,
    /// The working directory of a finished attempt.
    JobFiles,
    /// The rest of its directory.
    JobOutput,
    /// The directory of an attempt whose results are not stored, or that DRIGS stopped.
    OnlyCopy,
}

/// Data that no running job uses. Like all amounts here, its size is either in bytes or in inodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item<K> {
    pub key: K,
    pub cost: Cost,
    pub size: u64,
    /// The time since its last use.
    pub age: Duration,
    /// The user of a [`Cost::OnlyCopy`].
    pub owner: Option<String>,
}

#[derive(Clone, Copy, Debug)]
pub struct Need {
    /// The required amount. If less can be freed, nothing is deleted.
    pub least: u64,
    /// How much to free if possible. No only copy is deleted for the part above `least`.
    pub wanted: u64,
    pub up_to: Cost,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub used: u64,
    pub free: u64,
}

/// Returns the items to delete, in order.
///
/// Among caches, the least recently used go first. Among the files of jobs, the largest do, so that one careless job does not cost
/// all others their files.
pub fn choose<K>(mut items: Vec<Item<K>>, need: Need, disk: Usage) -> Vec<Item<K>> {
    items.retain(|it| it.cost <= need.up_to && it.size > 0);
    items.order_by_key(|it| {
        (it.cost, Reverse((it.cost >= Cost::JobFiles).then_some(it.size)), Reverse(it.age))
    });
    let mut only_copies = items.split_off(items.partition_point(|it| it.cost < Cost::OnlyCopy));
    let mut freed = 0;
    items.retain(|it| {
        let is_needed = freed < need.wanted.max(need.least);
        freed += if is_needed { it.size } else { 0 };
        is_needed
    });
    let rest = Usage { used: disk.used.saturating_sub(freed), free: disk.free + freed };
    if rest.is_filled_by(only_copies.iter().map(|it| it.size).sum()) {
        while freed < need.least
            && let Some(item) = take_from_largest_holder(&mut only_copies)
        {
            freed += item.size;
            items.push(item);
        }
    }
    if freed < need.least { Vec::new() } else { items }
}

impl Usage {
    /// Whether the disk is over three quarters full, and `amount` is more than half of what it holds.
    pub fn is_filled_by(self, amount: u64) -> bool {
        self.used / 3 > self.free && amount > self.used / 2
    }
}

/// Removes the first item of the user whose items are the largest together.
fn take_from_largest_holder<K>(items: &mut Vec<Item<K>>) -> Option<Item<K>> {
    let mut held = BTreeMap::new();
    items.iter().for_each(|it| *held.entry(&it.owner).or_insert(0) += it.size);
    let most = held.values().max()?;
    let index = items.iter().position(|it| held[&it.owner] == *most)?;
    Some(items.remove(index))
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::{Cost::*, *};

    /// Takes items as (cost, size, age, owner), on a disk of 1000 of which `others` hold a part. Returns the chosen positions.
    fn chosen(items: &[(Cost, u64, u64, &str)], others: u64, least: u64) -> Vec<usize> {
        let items =
            Vec::from_iter(items.iter().enumerate().map(|(key, (cost, size, age, owner))| {
                let (age, owner) = (Duration::from_secs(*age), Some(owner.to_string()));
                Item { key, cost: *cost, size: *size, age, owner }
            }));
        let used = others + items.iter().map(|it| it.size).sum::<u64>();
        let need = Need { least, wanted: least, up_to: OnlyCopy };
        choose(items, need, Usage { used, free: 1000 - used }).iter().map(|it| it.key).collect()
    }

    /// kubernetes/kubernetes#129616: pods were evicted while unused images remained.
    #[test]
    fn an_idle_dataset_goes_before_a_model_that_was_not_uploaded() {
        assert_eq!(chosen(&[(OnlyCopy, 520, 9, "ann"), (IdleCache, 450, 1, "")], 0, 400), [1]);
    }

    /// kubernetes/kubernetes#45896 and twitter-archive/torch-dataset#1 delete everything at once.
    #[test]
    fn no_more_is_deleted_than_is_needed() {
        let caches = [(WantedCache, 300, 9, ""), (IdleCache, 300, 1, ""), (IdleCache, 300, 2, "")];
        assert_eq!(chosen(&caches, 0, 300), [2]);
        assert_eq!(chosen(&caches, 0, 301), [2, 1]);
    }

    /// hashicorp/nomad#18034 and kubernetes/kubernetes#71869: other data filled the disk, and each collection deleted what it could.
    #[test]
    fn nothing_is_deleted_if_that_would_not_be_enough() {
        assert!(chosen(&[(JobOutput, 10, 1, ""), (IdleCache, 20, 1, "")], 970, 50).is_empty());
    }

    /// kubernetes/kubernetes#45558: finished containers filled a node for good.
    #[test]
    fn only_copies_go_only_if_they_fill_the_disk() {
        let model = |size| [(OnlyCopy, size, 1, "ann")];
        assert_eq!(chosen(&model(900), 90, 40), [0]);
        assert!(chosen(&model(490), 500, 40).is_empty(), "other files fill it");
        assert!(chosen(&model(550), 0, 100).is_empty(), "it is not full");
    }

    #[test]
    fn the_user_who_holds_the_most_loses_first() {
        let (ann, bob) = ((OnlyCopy, 400, 9, "ann"), (OnlyCopy, 190, 1, "bob"));
        assert_eq!(chosen(&[ann, bob, bob, bob], 0, 100), [1]);
        assert_eq!(chosen(&[ann, bob, bob, bob], 0, 200), [1, 0]);
    }

    #[test]
    fn nothing_is_deleted_while_cheaper_data_remains() {
        let costs =
            [Copy, IdleCache, WantedCache, JobFiles, JobOutput, OnlyCopy, OnlyCopy, OnlyCopy];
        let mut lost_only_copies = 0;
        for seed in 0..5000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let items = Vec::from_iter((0..rng.random_range(0..8)).map(|_| {
                let owner = ["ann", "bob"][rng.random_range(0..2)];
                let cost = costs[rng.random_range(0..costs.len())];
                (cost, rng.random_range(1..140), rng.random_range(0..9), owner)
            }));
            let size = |keep: &dyn Fn(Cost) -> bool| -> u64 {
                items.iter().filter(|it| keep(it.0)).map(|it| it.1).sum()
            };
            let (cheap, only) = (size(&|it| it < OnlyCopy), size(&|it| it == OnlyCopy));
            let others = rng.random_range(0..=1000 - cheap - only);
            let least = rng.random_range(1..300);
            let gone = chosen(&items, others, least);

            let Some((last, before)) = gone.split_last() else {
                assert!(cheap < least, "seed {seed}: there was enough to delete");
                continue;
            };
            let freed: u64 = before.iter().map(|it| items[*it].1).sum();
            assert!(freed < least && freed + items[*last].1 >= least, "seed {seed}");
            let mut kept = items.iter().enumerate().filter(|(index, _)| !gone.contains(index));
            assert!(kept.all(|(_, it)| it.0 >= items[*last].0), "seed {seed}");
            if items[*last].0 == OnlyCopy {
                assert!(only > others && only + others > 750, "seed {seed}");
                lost_only_copies += 1;
            }
        }
        assert!(lost_only_copies > 0);
    }
}
