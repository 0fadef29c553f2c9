//! Chooses what a worker deletes when it needs room. No I/O.
//!
//! Data goes in the order of its [`Cost`]. Output files have no cost here, because they never give way to other data.

use std::{cmp::Reverse, time::Duration};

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
    /// What a finished attempt has in its working directory, besides output files to keep.
    JobFiles,
    /// The rest of the directory of an attempt without such files.
    JobOutput,
}

/// Data that no running job uses. Like all amounts here, its size is either in bytes or in inodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item<K> {
    pub key: K,
    pub cost: Cost,
    pub size: u64,
    /// The time since its last use.
    pub age: Duration,
}

#[derive(Clone, Copy, Debug)]
pub struct Need {
    /// The required amount. If less can be freed, nothing is deleted.
    pub least: u64,
    /// How much to free if possible.
    pub wanted: u64,
    pub up_to: Cost,
}

/// Returns the items to delete, in order.
///
/// Among caches, the least recently used go first. Among the files of jobs, the largest do, so that one careless job does not cost
/// all others their files.
pub fn choose<K>(mut items: Vec<Item<K>>, need: Need) -> Vec<Item<K>> {
    items.retain(|it| it.cost <= need.up_to && it.size > 0);
    items.order_by_key(|it| {
        (it.cost, Reverse((it.cost >= Cost::JobFiles).then_some(it.size)), Reverse(it.age))
    });
    let mut freed = 0;
    items.retain(|it| {
        let is_needed = freed < need.goal();
        freed += if is_needed { it.size } else { 0 };
        is_needed
    });
    if freed < need.least { Vec::new() } else { items }
}

impl Need {
    /// Returns up to which total data is deleted.
    pub fn goal(self) -> u64 {
        self.wanted.max(self.least)
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::{Cost::*, *};

    /// Takes items as (cost, size, age). Returns the chosen positions.
    fn chosen(items: &[(Cost, u64, u64)], least: u64, wanted: u64) -> Vec<usize> {
        let items = items.iter().enumerate().map(|(key, (cost, size, age))| Item {
            key,
            cost: *cost,
            size: *size,
            age: Duration::from_secs(*age),
        });
        let need = Need { least, wanted, up_to: JobOutput };
        choose(items.collect(), need).iter().map(|it| it.key).collect()
    }

    /// kubernetes/kubernetes#129616: pods were evicted while unused images remained.
    #[test]
    fn an_idle_dataset_goes_before_the_log_of_a_job() {
        assert_eq!(chosen(&[(JobOutput, 520, 9), (IdleCache, 450, 1)], 400, 400), [1]);
    }

    /// kubernetes/kubernetes#45896 and twitter-archive/torch-dataset#1 delete everything at once.
    #[test]
    fn no_more_is_deleted_than_is_needed() {
        let caches = [(WantedCache, 300, 9), (IdleCache, 300, 1), (IdleCache, 300, 2)];
        assert_eq!(chosen(&caches, 300, 300), [2]);
        assert_eq!(chosen(&caches, 301, 301), [2, 1]);
    }

    /// hashicorp/nomad#18034 and kubernetes/kubernetes#71869: other data filled the disk, and each collection deleted what it could.
    #[test]
    fn nothing_is_deleted_if_that_would_not_be_enough() {
        assert!(chosen(&[(JobOutput, 10, 1), (IdleCache, 20, 1)], 50, 50).is_empty());
    }

    #[test]
    fn nothing_is_deleted_while_cheaper_data_remains() {
        let costs = [Copy, IdleCache, WantedCache, JobFiles, JobOutput];
        let mut costliest = 0;
        for seed in 0..5000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let items = Vec::from_iter((0..rng.random_range(0..8)).map(|_| {
                let cost = costs[rng.random_range(0..costs.len())];
                (cost, rng.random_range(1..140), rng.random_range(0..9))
            }));
            let least = rng.random_range(1..300);
            let gone = chosen(&items, least, least);

            let Some((last, before)) = gone.split_last() else {
                let all: u64 = items.iter().map(|it| it.1).sum();
                assert!(all < least, "seed {seed}: there was enough to delete");
                continue;
            };
            let freed: u64 = before.iter().map(|it| items[*it].1).sum();
            assert!(freed < least && freed + items[*last].1 >= least, "seed {seed}");
            let mut kept = items.iter().enumerate().filter(|(index, _)| !gone.contains(index));
            assert!(kept.all(|(_, it)| it.0 >= items[*last].0), "seed {seed}");
            costliest += u32::from(items[*last].0 == JobOutput);
        }
        assert!(costliest > 0);
    }
}
