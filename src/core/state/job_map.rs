//! A compact map for indexes that have an entry for every waiting job.

use std::collections::BTreeMap;

use crate::model::JobId;

/// An ordered map from job ids to small values.
///
/// A B-tree that is filled in key order leaves half of its slots empty, and stores every key. This map keeps the values of 64
/// consecutive ids in one vector, so a long queue costs little more than its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JobMap<V> {
    /// The pages, each with the values of 64 consecutive job ids, keyed by the lowest of those ids. No page is empty.
    pages: BTreeMap<u64, Page<V>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Page<V> {
    /// One bit for each id of the page, set if the id has a value.
    present: u64,
    /// The values, in the order of their ids.
    values: Vec<V>,
}

const PAGE_IDS: u64 = u64::BITS as u64;

/// Returns the key of the [`Page`] that covers job `id`, and the mask that selects the job in that page's `present` bitmap.
fn locate(id: JobId) -> (u64, u64) {
    let offset = id.0 % PAGE_IDS;
    (id.0 - offset, 1 << offset)
}

impl<V> Page<V> {
    /// Finds the job with bitmap mask `bit`. Like a binary search, returns `Ok` with its index in `values`, or `Err` with the index
    /// at which to insert it.
    fn search(&self, bit: u64) -> Result<usize, usize> {
        let index = (self.present & (bit - 1)).count_ones() as usize;
        if self.present & bit == 0 { Err(index) } else { Ok(index) }
    }
}

impl<V> JobMap<V> {
    pub fn get(&self, id: JobId) -> Option<&V> {
        let (first, bit) = locate(id);
        let page = self.pages.get(&first)?;
        Some(&page.values[page.search(bit).ok()?])
    }

    /// Sets the job's value, and returns the previous one.
    pub fn insert(&mut self, id: JobId, value: V) -> Option<V> {
        let (first, bit) = locate(id);
        let page = self.pages.entry(first).or_insert(Page { present: 0, values: Vec::new() });
        match page.search(bit) {
            Ok(index) => Some(std::mem::replace(&mut page.values[index], value)),
            Err(index) => {
                page.present |= bit;
                page.values.insert(index, value);
                None
            }
        }
    }

    pub fn remove(&mut self, id: JobId) -> Option<V> {
        let (first, bit) = locate(id);
        let page = self.pages.get_mut(&first)?;
        let value = page.values.remove(page.search(bit).ok()?);
        page.present &= !bit;
        if page.values.is_empty() {
            self.pages.remove(&first);
        }
        Some(value)
    }

    /// Returns each job id with its value, in ascending order of ids.
    pub fn iter(&self) -> impl Iterator<Item = (JobId, &V)> {
        self.pages.iter().flat_map(|(first, page)| {
            let mut left = page.present;
            page.values.iter().map(move |value| {
                let offset = left.trailing_zeros();
                left &= left - 1;
                (JobId(first + u64::from(offset)), value)
            })
        })
    }
}

impl<V> Default for JobMap<V> {
    fn default() -> Self {
        JobMap { pages: BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(
            base in prop_oneof![Just(0), Just(u64::MAX - 200)],
            steps in prop::collection::vec((0..=200_u64, any::<Option<u8>>()), 0..600),
        ) {
            let (mut map, mut model) = (JobMap::default(), BTreeMap::new());
            for (offset, value) in steps {
                let id = JobId(base + offset);
                prop_assert_eq!(map.get(id), model.get(&id));
                match value {
                    Some(value) => prop_assert_eq!(map.insert(id, value), model.insert(id, value)),
                    None => prop_assert_eq!(map.remove(id), model.remove(&id)),
                }
            }
            prop_assert!(map.iter().eq(model.iter().map(|(id, value)| (*id, value))));
            for id in model.into_keys() {
                map.remove(id);
            }
            prop_assert_eq!(map, JobMap::default());
        }
    }
}
