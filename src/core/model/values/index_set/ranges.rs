use std::{collections::BTreeMap, sync::Arc};

/// Ranges of task indices, sorted by their first index. A single range is stored without a heap allocation, which matters with
/// millions of jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Ranges {
    #[default]
    None,
    One(u32, u32),
    /// Storage for a set of two or more ranges: a map from each range's first index to its last. Clones share the map until
    /// one of them changes.
    Many(Arc<BTreeMap<u32, u32>>),
}

impl Ranges {
    pub fn is_empty(&self) -> bool {
        self.up_to(u32::MAX).is_none()
    }

    /// Returns the last range that starts at or before `index`.
    pub fn up_to(&self, index: u32) -> Option<(u32, u32)> {
        match self {
            Ranges::None => None,
            Ranges::One(first, last) => (*first <= index).then_some((*first, *last)),
            Ranges::Many(ranges) => {
                ranges.range(..=index).next_back().map(|(first, last)| (*first, *last))
            }
        }
    }

    /// Returns the ranges that start at or after `index`, in ascending order.
    pub fn from(&self, index: u32) -> impl Iterator<Item = (u32, u32)> + '_ {
        let (one, many) = match self {
            Ranges::None => (None, None),
            Ranges::One(first, last) => (Some((*first, *last)), None),
            Ranges::Many(ranges) => (None, Some(ranges.range(index..))),
        };
        let one = one.into_iter().filter(move |(first, _)| *first >= index);
        one.chain(many.into_iter().flatten().map(|(first, last)| (*first, *last)))
    }

    pub fn insert(&mut self, first: u32, last: u32) {
        match self {
            Ranges::None => *self = Ranges::One(first, last),
            Ranges::One(known, _) if *known == first => *self = Ranges::One(first, last),
            Ranges::One(known, end) => {
                *self = Ranges::Many(Arc::new([(*known, *end), (first, last)].into()));
            }
            Ranges::Many(ranges) => drop(Arc::make_mut(ranges).insert(first, last)),
        }
    }

    pub fn remove(&mut self, first: u32) {
        match self {
            Ranges::One(known, _) if *known == first => *self = Ranges::None,
            Ranges::None | Ranges::One(..) => {}
            Ranges::Many(ranges) => {
                let ranges = Arc::make_mut(ranges);
                ranges.remove(&first);
                if ranges.len() == 1
                    && let Some((first, last)) = ranges.pop_first()
                {
                    *self = Ranges::One(first, last);
                }
            }
        }
    }
}
