//! Computes the keys of caches.

use serde::Serialize;

/// Hashes the JSON of `inputs`. Pass a path as an `OsStr`, because it need not be UTF-8, and a file's time as numbers, because it can be
/// before 1970.
pub fn hash(inputs: &impl Serialize) -> String {
    digest(
        &serde_json::to_string(inputs).expect("the inputs have no path, time or complex map key"),
    )
}

/// Hashes inputs that are already encoded.
pub fn digest(encoded: &str) -> String {
    blake3::hash(encoded.as_bytes()).to_hex()[..32].to_owned()
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, ffi::OsStr, os::unix::ffi::OsStrExt as _};

    use super::*;

    #[test]
    fn a_key_is_the_hash_of_json() {
        let inputs =
            ("torch\n", [Some(2), None], BTreeMap::from([("A", true)]), OsStr::from_bytes(b"\xff"));
        assert_eq!(hash(&inputs), digest(r#"["torch\n",[2,null],{"A":true},{"Unix":[255]}]"#));
        expect_test::expect!["1e86c00e05abda18b58b3ae0d5a1a563"].assert_eq(&hash(&inputs));
    }
}
