//! Cluster ids, which encode a cluster's recovery history.
//!
//! A new or restored cluster gets a fresh UUID. A cluster recovered from a surviving controller keeps the UUID and appends its
//! generation and one random tag per recovery: `UUID-g3-1a2b3c4d-5e6f7081`. Members of an earlier generation therefore fail an id
//! comparison, and can tell from the id that they have been superseded.

use std::cmp::Ordering;

/// The relation of another cluster id to the local cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    Same,
    /// The other id is a later recovery of this cluster, which is therefore superseded.
    Newer,
    /// The other id is this cluster's id from before a recovery.
    Older,
    /// The two clusters were recovered separately from the same original cluster.
    Rival,
    Stranger,
}

/// Number of Raft terms reserved per generation, so that an earlier generation can never reach the terms of a later one.
const TERMS_PER_GENERATION: u64 = 1 << 40;

pub fn kinship(own: &str, other: &str) -> Kinship {
    if own == other {
        return Kinship::Same;
    }
    let (own, other) = (parts(own), parts(other));
    if own.root != other.root {
        return Kinship::Stranger;
    }
    match other.generation.cmp(&own.generation) {
        Ordering::Greater if other.descends_from(&own) => Kinship::Newer,
        Ordering::Less if own.descends_from(&other) => Kinship::Older,
        Ordering::Greater | Ordering::Less | Ordering::Equal => Kinship::Rival,
    }
}

/// Returns the generation in a cluster id: 1 plus the number of recoveries.
pub fn generation(id: &str) -> u64 {
    parts(id).generation
}

/// Returns the id that the cluster gets after a recovery. `tag` must be random.
pub fn next_generation(id: &str, mark: u32) -> String {
    let Parts { root, generation, marks } = parts(id);
    let marks: String = marks.iter().map(|mark| format!("{mark}-")).collect();
    format!("{root}-g{}-{marks}{mark:08x}", generation + 1)
}

/// Returns the first Raft term of the generation after the one that contains `term`.
pub fn first_term_after(term: u64) -> u64 {
    (term / TERMS_PER_GENERATION + 1) * TERMS_PER_GENERATION
}

/// A parsed cluster id.
struct Parts<'a> {
    root: &'a str,
    generation: u64,
    /// The recovery tags, oldest first. Older versions wrote only the latest tag.
    marks: Vec<&'a str>,
}

impl Parts<'_> {
    /// Returns the recovery tag of `generation`, if the id includes it. Generation 1 has no tag.
    fn mark(&self, generation: u64) -> Option<&str> {
        let later = usize::try_from(self.generation.checked_sub(generation)?).ok()?;
        self.marks.iter().rev().nth(later).copied()
    }

    /// Whether the tags are consistent with this cluster having been recovered from `earlier`.
    fn descends_from(&self, earlier: &Parts<'_>) -> bool {
        let marks = self.mark(earlier.generation).zip(earlier.mark(earlier.generation));
        marks.is_none_or(|(own, theirs)| own == theirs)
    }
}

fn parts(id: &str) -> Parts<'_> {
    let recovered = || {
        let (root, rest) = id.rsplit_once("-g")?;
        let mut rest = rest.split('-');
        let generation = rest.next()?.parse().ok().filter(|number| *number >= 2)?;
        let marks: Vec<&str> = rest.collect();
        let is_mark =
            |mark: &&str| mark.len() == 8 && mark.bytes().all(|byte| byte.is_ascii_hexdigit());
        let are_marks = !marks.is_empty() && marks.iter().all(is_mark);
        are_marks.then_some(Parts { root, generation, marks })
    };
    recovered().unwrap_or(Parts { root: id, generation: 1, marks: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOUNDED: &str = "6f0c7f9e-5a55-4f0e-9f39-7c41f3a1d8aa";

    #[test]
    fn generations_are_told_apart() {
        let second = next_generation(FOUNDED, 0x1a2b);
        let third = next_generation(&second, 7);
        let rival = next_generation(FOUNDED, 0x1a2c);
        // Older versions wrote only the latest recovery tag.
        let short = format!("{FOUNDED}-g3-00000007");
        assert_eq!(second, format!("{FOUNDED}-g2-00001a2b"));
        assert_eq!(third, format!("{FOUNDED}-g3-00001a2b-00000007"));
        assert_eq!((generation(FOUNDED), generation(&second), generation(&third)), (1, 2, 3));
        let cases = [
            (FOUNDED, FOUNDED, Kinship::Same),
            (FOUNDED, &second, Kinship::Newer),
            (&second, FOUNDED, Kinship::Older),
            (&second, &third, Kinship::Newer),
            (&third, FOUNDED, Kinship::Older),
            (&third, &rival, Kinship::Rival),
            (&rival, &third, Kinship::Rival),
            (&short, &rival, Kinship::Older),
            (&short, &next_generation(&short, 8), Kinship::Newer),
            (&second, &rival, Kinship::Rival),
            (&second, "00000000-5a55-4f0e-9f39-7c41f3a1d8aa", Kinship::Stranger),
            ("", FOUNDED, Kinship::Stranger),
        ];
        for (own, other, expected) in cases {
            assert_eq!(kinship(own, other), expected, "{own} and {other}");
        }
    }

    #[test]
    fn later_generations_have_higher_terms() {
        let second = first_term_after(17);
        assert!(second > u64::from(u32::MAX));
        assert!(first_term_after(second + 12_345) > second + u64::from(u32::MAX));
        assert_eq!(first_term_after(0), second);
    }
}
