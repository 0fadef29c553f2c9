//! Decides which of two [lineages](Lineage) goes on. None gives way by itself with writes that the other lacks, unless the other's
//! rebuild was confirmed, and no person has requested any of them since.

use std::cmp::Ordering;

pub use super::work::{Counts, Work, excess, merge};
use crate::model::{Lineage, Timestamp};

/// A lineage as it is now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contender {
    pub lineage: Lineage,
    /// Whether it has had a leader for longer than a restarted majority needs to find a newer lineage.
    pub is_working: bool,
    pub has_leader: bool,
    /// Whether this describes a learner that has no leader.
    pub is_lone_copy: bool,
    /// `None` if unknown, as below [`REBUILDS_LEVEL`](crate::level::REBUILDS_LEVEL).
    pub work: Option<Work>,
    /// Its cluster time. Two contenders that are compared have the times of the same instant.
    pub now: Timestamp,
    /// The lineages that an admin has given up for this one, each with the number of its own writes at that time, or [`ALL`].
    pub replaces: Counts,
    /// The cluster that an admin has just chosen instead of this one.
    pub yields_to: Option<String>,
}

/// Stands for any number of writes while a choice is recent.
pub const ALL: u64 = u64::MAX;

/// Why a lineage wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Chosen,
    /// Only the winner would lose writes.
    Writes,
    Newer,
    /// The winner still works, and nobody confirmed the other's rebuild.
    Working,
}

/// Whether giving way would lose writes that no confirmation covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    None,
    Possible,
    Certain,
}

impl Contender {
    /// Returns why `other` must give way to this lineage. If neither must, an admin has to choose.
    pub fn wins_over(&self, other: &Contender) -> Option<Reason> {
        let choice = self.choice_over(other);
        match choice.cmp(&other.choice_over(self)) {
            Ordering::Greater => return Some(Reason::Chosen),
            Ordering::Equal if choice == (false, false) => {}
            Ordering::Equal | Ordering::Less => return None,
        }
        match self.loss_to(other) {
            _ if other.loss_to(self) != Loss::None => None,
            Loss::Certain => Some(Reason::Writes),
            Loss::Possible => None,
            Loss::None => self.outranks(other),
        }
    }

    /// Decides between lineages that have nothing to lose. Exactly one outranks the other.
    pub fn outranks(&self, other: &Contender) -> Option<Reason> {
        match self.lineage.is_newer_than(&other.lineage) {
            true => (!(self.lineage.is_unconfirmed && other.is_working)).then_some(Reason::Newer),
            false => (other.lineage.is_unconfirmed && self.is_working).then_some(Reason::Working),
        }
    }

    /// Returns the number of writes that this lineage itself has accepted.
    pub fn own_writes(&self) -> Option<u64> {
        self.work.as_ref()?.writes.get(&self.lineage.cluster_id).copied()
    }

    /// Returns whether an admin has just chosen this lineage, and whether any choice covers all of the other's writes.
    fn choice_over(&self, other: &Contender) -> (bool, bool) {
        let covered = self.replaces.get(&other.lineage.cluster_id).copied();
        let is_recent =
            covered == Some(ALL) || other.yields_to.as_ref() == Some(&self.lineage.cluster_id);
        (is_recent, is_recent || other.own_writes().is_some_and(|it| Some(it) <= covered))
    }

    fn loss_to(&self, other: &Contender) -> Loss {
        let (Some(own), Some(theirs)) = (&self.work, &other.work) else { return Loss::Possible };
        let (is_confirmed, mut covered) = (!other.lineage.is_unconfirmed, theirs.writes.clone());
        // A copy cannot go on alone, and its voter's machine has set these writes aside.
        if is_confirmed || self.is_lone_copy {
            merge(&mut covered, &theirs.earlier);
        }
        if excess(&own.writes, &covered) == 0 {
            return Loss::None;
        }
        let id = &other.lineage.cluster_id;
        let is_later = own.writes.contains_key(id) || own.earlier.contains_key(id);
        if !is_confirmed || is_later || other.lineage.rebuilds == 0 {
            return Loss::Certain;
        }
        if excess(&own.requested(), &covered) == 0 {
            return Loss::None;
        }
        let skew = self.now.0.abs_diff(other.now.0);
        match theirs.rebuilt_at.filter(|_| own.is_dated) {
            Some(at) if at.since(own.written_at).0 > skew => Loss::None,
            Some(at) if own.written_at.since(at).0 > skew => Loss::Certain,
            Some(_) | None => Loss::Possible,
        }
    }
}

#[cfg(test)]
mod tests;
