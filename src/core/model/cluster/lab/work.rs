//! Counts and dates the writes of a lab's users.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::{Timestamp, is_default};

/// Numbers of users' writes, by the id of the cluster that accepted them: a version vector.
pub type Counts = BTreeMap<String, u64>;

/// The users' writes that a lineage has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    pub writes: Counts,
    /// How many of each cluster's last writes no person requested, such as a job's uploads. Those are not dated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub automatic: Counts,
    /// The writes that the rebuilding machine knew of. They precede the rebuild, whatever the clocks say.
    pub earlier: Counts,
    /// The highest time of any request or rebuild.
    pub written_at: Timestamp,
    /// Whether `written_at` is the time of the last of those, and no clock has proved wrong since.
    pub is_dated: bool,
    /// The time of the last rebuild, unless a clock has proved wrong since.
    pub rebuilt_at: Option<Timestamp>,
}

/// Raises each count to that in `other`.
pub fn merge(counts: &mut Counts, other: &Counts) {
    for (id, count) in other {
        let own = counts.entry(id.clone()).or_default();
        *own = (*own).max(*count);
    }
}

/// Returns the number of writes that are in `counts` and not in `other`.
pub fn excess(counts: &Counts, other: &Counts) -> u64 {
    let each = counts.iter().map(|(id, count)| count.saturating_sub(*other.get(id).unwrap_or(&0)));
    each.fold(0, u64::saturating_add)
}

impl Work {
    /// Returns each cluster's writes up to its last request.
    pub fn requested(&self) -> Counts {
        let mut counts = self.writes.clone();
        for (id, count) in &mut counts {
            *count = count.saturating_sub(*self.automatic.get(id).unwrap_or(&0));
        }
        counts
    }

    /// Records the time of a request.
    pub fn date(&mut self, now: Timestamp) {
        (self.is_dated, self.written_at) = (now >= self.written_at, now.max(self.written_at));
    }

    pub fn distrust_times(&mut self) {
        (self.is_dated, self.rebuilt_at) = (false, None);
    }
}
