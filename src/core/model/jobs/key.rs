use std::{cmp::Ordering, fmt, sync::Arc};

use serde::{Deserialize, Serialize};
use uuid::{Uuid, fmt::Hyphenated};

use crate::model::UserName;

/// A client-chosen key that makes a request safe to retry: a repeated submission returns the existing job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct IdempotencyKey(Repr);

/// The in-memory form of an idempotency key. Most of the millions of keys are UUIDs, which take half the memory in binary.
#[derive(Clone, PartialEq, Eq)]
enum Repr {
    /// A key that is a UUID in canonical form (lower case, with hyphens).
    Uuid([u8; 16]),
    Text(Arc<str>),
}

/// A buffer for formatting a UUID key.
type Buffer = [u8; Hyphenated::LENGTH];
const BUFFER: Buffer = [0; Hyphenated::LENGTH];

impl IdempotencyKey {
    pub fn new(text: impl AsRef<str>) -> Self {
        let text = text.as_ref();
        let uuid = (text.len() == Hyphenated::LENGTH).then(|| Uuid::try_parse(text).ok()).flatten();
        let is_canonical = |uuid: &Uuid| uuid.hyphenated().encode_lower(&mut { BUFFER }) == text;
        IdempotencyKey(match uuid.filter(is_canonical) {
            Some(uuid) => Repr::Uuid(uuid.into_bytes()),
            None => Repr::Text(text.into()),
        })
    }

    /// Prefixes the idempotency key with the user's name, so that two users can use the same key, such as `nightly`. A UUID key is
    /// already unique, and is returned unchanged.
    #[must_use]
    pub fn scoped_to(&self, user: &UserName) -> Self {
        match &self.0 {
            Repr::Uuid(_) => self.clone(),
            // The separator is unambiguous: user names and keys contain no line breaks.
            Repr::Text(text) => IdempotencyKey(Repr::Text(format!("{user}\n{text}").into())),
        }
    }

    /// Returns a key that is scoped to no user.
    pub(crate) fn internal(kind: &str, id: Uuid) -> Self {
        IdempotencyKey(Repr::Text(
            ["\n", kind, " ", id.hyphenated().encode_lower(&mut { BUFFER })].concat().into(),
        ))
    }

    /// Whether a program generated the key at random. A user may reuse any other key, such as `nightly`, once it has expired.
    pub(crate) fn is_random(&self) -> bool {
        match &self.0 {
            Repr::Uuid(uuid) => Uuid::from_bytes_ref(uuid).get_version_num() == 4,
            Repr::Text(text) => text.starts_with('\n'),
        }
    }

    fn text<'a>(&'a self, buffer: &'a mut Buffer) -> &'a str {
        match &self.0 {
            Repr::Uuid(uuid) => Uuid::from_bytes_ref(uuid).hyphenated().encode_lower(buffer),
            Repr::Text(text) => text,
        }
    }
}

/// Idempotency keys sort by their string form. The order must not change, because replicas hash their keys in this order to
/// compare state.
impl Ord for IdempotencyKey {
    fn cmp(&self, other: &Self) -> Ordering {
        match (&self.0, &other.0) {
            (Repr::Uuid(one), Repr::Uuid(two)) => one.cmp(two),
            // Each write looks up internal keys, which precede every UUID.
            (Repr::Text(text), Repr::Uuid(_)) if text.starts_with('\n') => Ordering::Less,
            _ => self.text(&mut { BUFFER }).cmp(other.text(&mut { BUFFER })),
        }
    }
}

impl PartialOrd for IdempotencyKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text(&mut { BUFFER }))
    }
}

impl fmt::Debug for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IdempotencyKey({:?})", self.text(&mut { BUFFER }))
    }
}

impl From<&str> for IdempotencyKey {
    fn from(text: &str) -> Self {
        IdempotencyKey::new(text)
    }
}

impl From<String> for IdempotencyKey {
    fn from(text: String) -> Self {
        IdempotencyKey::new(text)
    }
}

impl From<IdempotencyKey> for String {
    fn from(key: IdempotencyKey) -> Self {
        key.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const UUID: &str = "00000592-bbe7-fc84-d58d-47dc0b5667c1";

    #[test]
    fn only_canonical_uuids_are_stored_in_binary() {
        let is_uuid = |text: &str| matches!(IdempotencyKey::from(text).0, Repr::Uuid(_));
        assert!(is_uuid(UUID));
        for other in
            [&UUID.to_uppercase(), &UUID.replace('-', ""), &UUID.replacen('5', "g", 1), "", "k"]
        {
            assert!(!is_uuid(other), "{other}");
            assert_eq!(IdempotencyKey::from(other).to_string(), *other);
        }
    }

    proptest! {
        #[test]
        fn keys_compare_like_their_strings(
            keys in prop::array::uniform2("\n?[0-9a-f]{1,3}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|00000000-0000-0000-0000-00000000000[0-9A-G]")
        ) {
            let [one, two] = keys.each_ref().map(IdempotencyKey::new);
            prop_assert_eq!(one.cmp(&two), keys[0].cmp(&keys[1]));
            prop_assert_eq!(one == two, keys[0] == keys[1]);
            prop_assert_eq!(&one.to_string(), &keys[0]);
        }
    }
}
