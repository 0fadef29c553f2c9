//! Cluster ids, which encode a cluster's recovery history.
//!
//! A new or restored cluster gets a fresh UUID. A cluster recovered from a surviving controller keeps the UUID and appends its
//! generation (1 plus the number of recoveries) and one random tag per recovery: `UUID-g3-1a2b3c4d-5e6f7081`. A member from
//! before a recovery therefore has a different id, and can tell from the new id that it has been superseded.

use std::cmp::Ordering;

/// The relation of another cluster id to the local cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    Same,
    /// The other cluster was created by recovering this one, and replaces it.
    Newer,
    /// The other id is this cluster's id from before a recovery.
    Older,
    /// The two clusters were recovered separately from the same original cluster.
    Rival,
    Stranger,
}

/// Size of the blocks into which Raft terms are divided. Each disaster recovery jumps to the next block, so that controllers from
/// before the recovery can never reach the recovered cluster's terms.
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

/// Returns the Raft term at which a recovered cluster starts: the next multiple of `TERMS_PER_GENERATION` above `term`. The jump
/// keeps it ahead of controllers from before the recovery.
pub fn first_term_after(term: u64) -> u64 {
    (term / TERMS_PER_GENERATION + 1) * TERMS_PER_GENERATION
}

/// A parsed cluster id.
struct ParsedId<'a> {
    root: &'a str,
    generation: u64,
    /// The random tags that each recovery appended to the cluster id, oldest first. Older versions wrote only the latest tag.
    tags: Vec<&'a str>,
}

impl ParsedId<'_> {
    /// Returns the random suffix that one recovery added to the cluster id, if the id includes it. `generation` is 2 for the
    /// first recovery, 3 for the second, and so on. Generation 1 is the original cluster and has no suffix.
    fn tag(&self, generation: u64) -> Option<&str> {
        let later = usize::try_from(self.generation.checked_sub(generation)?).ok()?;
        self.tags.iter().rev().nth(later).copied()
    }

    /// Whether this cluster may have been recovered from the cluster `earlier`, judging by the random recovery tags in their ids.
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

deprecated_aliases! { Relation as Kinship, relation as kinship }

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
