//! Sets of task indices kept as ranges, so that an array of a million queued tasks needs only one small record.

mod ranges;

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use self::ranges::Ranges;

/// A set of `u32`, stored as disjoint, non-adjacent ranges (first → last, both inclusive).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct IndexSet {
    ranges: Ranges,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a set of task indices (such as 0-99, 1,5,9 or 0-100:10)")]
pub struct ParseIndexSetError {
    pub text: String,
}

impl IndexSet {
    /// Maximum of [`IndexSet::count_stepped`] for a job array. Ranges can interleave and merge, so this is higher than the limit on
    /// the ranges of the result.
    pub const MAX_STEPPED_IN_ARRAY: u64 = 10_000;

    pub fn new() -> Self {
        IndexSet::default()
    }

    pub fn from_range(first: u32, last: u32) -> Self {
        let mut set = IndexSet::new();
        set.insert_range(first, last);
        set
    }

    /// Counts the indices that `text` gives in ranges with a step, such as `0-100:10`, without expanding them. Each such index
    /// is stored separately, whereas the rest of a set is no larger than its text.
    pub fn count_stepped(text: &str) -> u64 {
        let stepped = text.split(',').filter_map(parse_part).filter(|(.., step)| *step > 1);
        stepped.map(|(first, last, step)| u64::from((last - first) / step) + 1).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub fn len(&self) -> u64 {
        self.ranges().map(|(first, last)| u64::from(last - first) + 1).sum()
    }

    pub fn contains(&self, index: u32) -> bool {
        self.ranges.up_to(index).is_some_and(|(_, last)| last >= index)
    }

    pub fn first(&self) -> Option<u32> {
        self.ranges().next().map(|(first, _)| first)
    }

    pub fn last(&self) -> Option<u32> {
        self.ranges.up_to(u32::MAX).map(|(_, last)| last)
    }

    pub fn insert(&mut self, index: u32) {
        self.insert_range(index, index);
    }

    /// Inserts the indices `first..=last`. Does nothing if `first > last`.
    pub fn insert_range(&mut self, first: u32, last: u32) {
        if first > last {
            return;
        }
        let (mut first, mut last) = (first, last);
        // Merge all adjacent and overlapping ranges into the new range.
        while let Some((known_first, known_last)) = self.ranges.up_to(last.saturating_add(1)) {
            if known_last.saturating_add(1) < first {
                break;
            }
            self.ranges.remove(known_first);
            first = first.min(known_first);
            last = last.max(known_last);
        }
        self.ranges.insert(first, last);
    }

    /// Removes `index` and returns whether it was present.
    pub fn remove(&mut self, index: u32) -> bool {
        let was_present = self.contains(index);
        self.remove_range(index, index);
        was_present
    }

    /// Removes all indices in `first..=last`.
    pub fn remove_range(&mut self, first: u32, last: u32) {
        while let Some((known_first, known_last)) = self.ranges.up_to(last) {
            if known_last < first {
                return;
            }
            self.ranges.remove(known_first);
            if last < known_last {
                self.ranges.insert(last + 1, known_last);
            }
            if known_first < first {
                self.ranges.insert(known_first, first - 1);
                return;
            }
        }
    }

    pub fn intersection(&self, other: &IndexSet) -> IndexSet {
        let mut common = IndexSet::new();
        let (mut ours, mut others) = (self.ranges().peekable(), other.ranges().peekable());
        while let (Some((first, last)), Some((other_first, other_last))) =
            (ours.peek().copied(), others.peek().copied())
        {
            common.insert_range(first.max(other_first), last.min(other_last));
            // The range that ends first cannot overlap any later range.
            match last < other_last {
                true => ours.next(),
                false => others.next(),
            };
        }
        common
    }

    /// Returns the indices of this set that are not in `other`.
    pub fn without(&self, other: &IndexSet) -> IndexSet {
        let mut rest = self.clone();
        other.ranges().for_each(|(first, last)| rest.remove_range(first, last));
        rest
    }

    pub fn extend(&mut self, other: &IndexSet) {
        for (first, last) in other.ranges() {
            self.insert_range(first, last);
        }
    }

    /// Returns the inclusive ranges in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = (u32, u32)> + '_ {
        self.ranges.from(0)
    }

    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.ranges().flat_map(|(first, last)| first..=last)
    }

    /// Returns the indices that are at least `index`, in ascending order.
    pub fn iter_from(&self, index: u32) -> impl Iterator<Item = u32> + '_ {
        let before = index.checked_sub(1).and_then(|before| self.ranges.up_to(before));
        let containing = before.filter(|(_, last)| *last >= index);
        let after = self.ranges.from(index);
        containing.into_iter().chain(after).flat_map(move |(first, last)| index.max(first)..=last)
    }
}

impl FromIterator<u32> for IndexSet {
    fn from_iter<I: IntoIterator<Item = u32>>(indices: I) -> Self {
        let mut set = IndexSet::new();
        for index in indices {
            set.insert(index);
        }
        set
    }
}

impl fmt::Display for IndexSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (first, last)) in self.ranges().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

impl FromStr for IndexSet {
    type Err = ParseIndexSetError;

    /// Parses `0-99`, `1,5,9`, `0-100:10` (step 10) and combinations. An empty string is the empty set.
    fn from_str(text: &str) -> Result<Self, ParseIndexSetError> {
        let error = || ParseIndexSetError { text: text.to_owned() };
        let mut set = IndexSet::new();
        if text.is_empty() {
            return Ok(set);
        }
        if IndexSet::count_stepped(text) > MAX_STEPPED {
            return Err(error());
        }
        for part in text.split(',') {
            match parse_part(part).ok_or_else(error)? {
                (first, last, 1) => set.insert_range(first, last),
                (first, last, step) => {
                    (first..=last).step_by(step as usize).for_each(|index| set.insert(index));
                }
            }
        }
        Ok(set)
    }
}

/// Maximum of [`IndexSet::count_stepped`] in one text.
const MAX_STEPPED: u64 = 1_000_000;

/// Parses `7`, `0-99` or `0-100:10` into the first index, the last index and the step.
fn parse_part(part: &str) -> Option<(u32, u32, u32)> {
    let part = part.trim();
    let (range, step) = match part.split_once(':') {
        Some((range, step)) => (range, step.parse::<u32>().ok().filter(|step| *step > 0)?),
        None => (part, 1),
    };
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (first <= last).then_some((first, last, step))
}

string_conversions!(IndexSet);
