//! Cluster IDs, which record how often a cluster was recovered after losing its quorum.
//!
//! A new cluster, or one restored from a backup, gets a fresh UUID as its ID. Recovery from a surviving controller keeps the UUID.
//! It appends the *generation*, which is 1 plus the number of recoveries, and one random tag per recovery. After two recoveries, an
//! ID looks like `UUID-g3-1a2b3c4d-5e6f7081`.
//!
//! A controller that was left out of a recovery still has the old ID. When it sees the new one, it can tell that its cluster has
//! been replaced.

use std::cmp::Ordering;

/// The relation of another cluster id to the local cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    Same,
    /// The other cluster was rebuilt from this one by disaster recovery, and replaces it.
    Newer,
    /// The other id is the one that this cluster had before a disaster recovery.
    Older,
    /// The two clusters were rebuilt from the same original cluster by separate disaster recoveries.
    Rival,
    Stranger,
}

/// A disaster recovery raises the Raft term to the next multiple of this number. The jump is so large that controllers left over
/// from before the recovery can never catch up by holding elections.
const TERMS_PER_GENERATION: u64 = 1 << 40;

pub fn relation(own: &str, other: &str) -> Relation {
    if own == other {
        return Relation::Same;
    }
    let (own, other) = (parse(own), parse(other));
    if own.root != other.root {
        return Relation::Stranger;
    }
    match other.generation.cmp(&own.generation) {
        Ordering::Greater if other.descends_from(&own) => Relation::Newer,
        Ordering::Less if own.descends_from(&other) => Relation::Older,
        Ordering::Greater | Ordering::Less | Ordering::Equal => Relation::Rival,
    }
}

/// Returns the generation in a cluster id: 1 plus the number of recoveries.
pub fn generation(id: &str) -> u64 {
    parse(id).generation
}

/// Returns the id that the cluster gets after a recovery. `tag` must be random.
pub fn next_generation(id: &str, tag: u32) -> String {
    let ParsedId { root, generation, tags } = parse(id);
    let tags: String = tags.iter().map(|tag| format!("{tag}-")).collect();
    format!("{root}-g{}-{tags}{tag:08x}", generation + 1)
}

/// Returns the Raft term at which a cluster restarts after a disaster recovery. It is far above the old `term`, so that
/// controllers left over from before the recovery cannot overtake it.
pub fn first_term_after(term: u64) -> u64 {
    (term / TERMS_PER_GENERATION + 1) * TERMS_PER_GENERATION
}

/// Returns the number of recoveries and restores that preceded a Raft term.
pub fn rebuilds_before(term: u64) -> u64 {
    term / TERMS_PER_GENERATION
}

/// A parsed cluster id.
struct ParsedId<'a> {
    root: &'a str,
    generation: u64,
    /// The random tags that each recovery appended to the cluster id, oldest first. Older versions wrote only the latest tag.
    tags: Vec<&'a str>,
}

impl ParsedId<'_> {
    /// Each disaster recovery appends a random tag to the cluster ID. Returns the tag of one recovery, or `None` if this ID does
    /// not contain it. `generation` selects the recovery: 2 is the first, 3 the second, and so on.
    fn tag(&self, generation: u64) -> Option<&str> {
        let later = usize::try_from(self.generation.checked_sub(generation)?).ok()?;
        self.tags.iter().rev().nth(later).copied()
    }

    /// Whether this cluster may have been rebuilt from the cluster `earlier` by disaster recovery.
    ///
    /// Each recovery appends a random tag to the cluster ID, so a rebuilt cluster's ID also has the tags of the original. This
    /// function looks up the last tag of `earlier` in both IDs. It returns false if the two differ, and true if they match or one
    /// is missing.
    fn descends_from(&self, earlier: &ParsedId<'_>) -> bool {
        let tags = self.tag(earlier.generation).zip(earlier.tag(earlier.generation));
        tags.is_none_or(|(own, others)| own == others)
    }
}

fn parse(id: &str) -> ParsedId<'_> {
    let recovered = || {
        let (root, rest) = id.rsplit_once("-g")?;
        let mut rest = rest.split('-');
        let generation = rest.next()?.parse().ok().filter(|number| *number >= 2)?;
        let tags: Vec<&str> = rest.collect();
        let is_tag =
            |tag: &&str| tag.len() == 8 && tag.bytes().all(|byte| byte.is_ascii_hexdigit());
        let are_tags = !tags.is_empty() && tags.iter().all(is_tag);
        are_tags.then_some(ParsedId { root, generation, tags })
    };
    recovered().unwrap_or(ParsedId { root: id, generation: 1, tags: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const INITIAL: &str = "6f0c7f9e-5a55-4f0e-9f39-7c41f3a1d8aa";

    #[test]
    fn ids_distinguish_generations() {
        let second = next_generation(INITIAL, 0x1a2b);
        let third = next_generation(&second, 7);
        let rival = next_generation(INITIAL, 0x1a2c);
        // Older versions wrote only the latest recovery tag.
        let short = format!("{INITIAL}-g3-00000007");
        assert_eq!(second, format!("{INITIAL}-g2-00001a2b"));
        assert_eq!(third, format!("{INITIAL}-g3-00001a2b-00000007"));
        assert_eq!((generation(INITIAL), generation(&second), generation(&third)), (1, 2, 3));
        let cases = [
            (INITIAL, INITIAL, Relation::Same),
            (INITIAL, &second, Relation::Newer),
            (&second, INITIAL, Relation::Older),
            (&second, &third, Relation::Newer),
            (&third, INITIAL, Relation::Older),
            (&third, &rival, Relation::Rival),
            (&rival, &third, Relation::Rival),
            (&short, &rival, Relation::Older),
            (&short, &next_generation(&short, 8), Relation::Newer),
            (&second, &rival, Relation::Rival),
            (&second, "00000000-5a55-4f0e-9f39-7c41f3a1d8aa", Relation::Stranger),
            ("", INITIAL, Relation::Stranger),
        ];
        for (own, other, expected) in cases {
            assert_eq!(relation(own, other), expected, "{own} and {other}");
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
