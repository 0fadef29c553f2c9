use serde::{Deserialize, Serialize};

use crate::model::{JobId, Timestamp};

/// A record of the first request that used an idempotency key, kept to recognize retries of that request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUse {
    pub job: JobId,
    /// In [log time](super::TimeShifts).
    pub at: Timestamp,
    /// The request's hash, to detect reuse of the key for a different request. For a [`WriteKey`](super::WriteKey), its number.
    pub digest: Digest,
}

/// A request's hash, which tells a retry from a different request with the same idempotency key. All replicas compute the same
/// hash, because requests contain no maps with a random order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "&str")]
pub struct Digest(pub(super) u128);

impl Digest {
    pub fn of(request: &impl Serialize) -> Self {
        let mut text = Vec::with_capacity(1000);
        serde_json::to_writer(&mut text, request).expect("requests serialize to JSON");
        let hash = blake3::hash(&text);
        let (first, _) = hash.as_bytes().split_at(size_of::<u128>());
        Digest(u128::from_be_bytes(first.try_into().expect("the slice has 16 bytes")))
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        format!("{:032x}", digest.0)
    }
}

impl TryFrom<&str> for Digest {
    type Error = std::num::ParseIntError;

    fn try_from(text: &str) -> Result<Self, Self::Error> {
        // Startup parses millions of digests, and two `u64` halves parse much faster than one `u128`.
        let (high, low) =
            text.split_at_checked(text.len().saturating_sub(16)).unwrap_or((text, ""));
        let half = |text| u64::from_str_radix(text, 16).map(u128::from);
        Ok(Digest(half(high)? << 64 | half(low)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{JobSpec, UserName};
    use crate::state::{Command, Target};
    use expect_test::expect;

    /// Request hashes must stay the same across versions, because they are stored and a client can retry a submission after an
    /// upgrade.
    #[test]
    fn digest_encoding_is_stable() {
        let digest = Digest::of(&(&JobSpec::default(), &UserName::from("ann")));
        let text = serde_json::to_string(&digest).unwrap();
        assert_eq!(text, "\"38755f7b511052d06a916cdac7be0708\"");
        assert_eq!(serde_json::from_str::<Digest>(&text).unwrap(), digest);
        let cancel =
            Command::CancelTasks { target: Target::Job(JobId(12)), by: UserName::from("ann") };
        let requeue = Command::RequeueTasks { target: Target::Job(JobId(12)) };
        let texts = [cancel, requeue].map(|command| String::from(Digest::of(&command)));
        expect![[r#"
            [
                "84862b35ac4a53cab6dc5e1d58fc70c9",
                "ff5eeddf15e9d4cb4b6dc6733803e3e8",
            ]
        "#]]
        .assert_debug_eq(&texts);
        let with_zeros = "\"000102030405060708090a0b0c0d0e0f\"";
        let read: Digest = serde_json::from_str(with_zeros).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), with_zeros);
        assert!(serde_json::from_str::<Digest>("\"no hash\"").is_err());
    }
}
