//! Sorting and collecting with little machine code.
//!
//! The standard library compiles its whole sorting algorithm again for each `sort_by`, and for each `collect` into a B-tree.
//! Its versions are faster for thousands of items, so the scheduler and the loading of the state still use them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// Collects by inserting. Of several values with the same key, the last one stays.
pub trait Collect: IntoIterator + Sized {
    fn into_set(self) -> BTreeSet<Self::Item>
    where
        Self::Item: Ord,
    {
        extended(self)
    }

    fn into_map<K: Ord, V>(self) -> BTreeMap<K, V>
    where
        Self: IntoIterator<Item = (K, V)>,
    {
        extended(self)
    }
}

impl<I: IntoIterator> Collect for I {}

/// Stable sorts that share one copy of the algorithm.
pub trait Sort<T> {
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);
    /// Calls `key` once for each item.
    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> Sort<T> for [T] {
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        permute(&swaps(self.len(), &|a, b| compare(&self[a], &self[b])), self);
    }

    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        permute(&swaps(keys.len(), &|a, b| keys[a].cmp(&keys[b])), self);
    }
}

fn extended<T, C: Default + Extend<T>>(items: impl IntoIterator<Item = T>) -> C {
    let mut collection = C::default();
    collection.extend(items);
    collection
}

/// Returns, for each position in turn, the position with which it must be swapped to sort the items.
fn swaps(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|a, b| compare(*a, *b));
    for position in 0..len {
        // An item that began at an earlier position has been swapped away from it.
        while sources[position] < position {
            sources[position] = sources[sources[position]];
        }
    }
    sources
}

fn permute<T>(swaps: &[usize], items: &mut [T]) {
    swaps.iter().enumerate().for_each(|(position, other)| items.swap(position, *other));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn results_equal_those_of_the_standard_library(items in prop::collection::vec((0..20u8, any::<u8>()), 0..200)) {
            let (mut expected, mut by_key, mut by) = (items.clone(), items.clone(), items.clone());
            expected.sort_by_key(|it| it.0);
            by_key.order_by_key(|it| it.0);
            by.order_by(|a, b| a.0.cmp(&b.0));
            prop_assert_eq!((&by_key, &by), (&expected, &expected));
            prop_assert_eq!(items.clone().into_map(), BTreeMap::from_iter(items.clone()));
            prop_assert_eq!(items.clone().into_set(), BTreeSet::from_iter(items));
        }
    }
}
