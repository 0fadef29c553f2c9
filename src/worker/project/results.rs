//! Reads the file in which a job reports its results.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions, Permissions},
    io::{self, Read as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use serde_json::value::RawValue;

use super::JobDirs;
use crate::{
    attempt_dir::{AttemptDir, create_owned_dir},
    system::{account::Account, sys::error_text},
};
use drigs_core::model::Results;

pub const VARIABLE: &str = "DRIGS_RESULTS_FILE";
pub const FILE: &str = "results.json";
/// Where a container sees the file's directory.
pub const CONTAINER_DIR: &str = "/drigs-results";
const EXAMPLE: &str = r#"write one JSON object, such as {"loss": 0.25}"#;

/// Returns the file's path. A job that cannot write to the attempt's directory gets a subdirectory, so that it can also rename a
/// finished file into place.
pub fn path(dir: &AttemptDir, needs_subdirectory: bool) -> PathBuf {
    dir.path().join(if needs_subdirectory { "results" } else { "" }).join(FILE)
}

pub fn create_dir(dir: &AttemptDir, file: &Path, account: Option<&Account>) -> io::Result<()> {
    let Some(parent) = file.parent().filter(|it| *it != dir.path()) else { return Ok(()) };
    create_owned_dir(parent, account)?;
    match account {
        // A container of root's job runs as the image's user. Others cannot enter the attempt's directory.
        None => fs::set_permissions(parent, Permissions::from_mode(0o777)),
        Some(_) => Ok(()),
    }
}

/// Returns the job's results, or `None` if it wrote no file.
pub fn read(dirs: &JobDirs) -> Option<Results> {
    let parsed = match read_file(&dirs.results_file, dirs.account.as_ref()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => Err(format!("cannot be read: {}", error_text(&error))),
        Ok(bytes) => parse(&bytes),
    };
    Some(match parsed {
        Ok(values) => Results { values, error: None },
        Err(problem) => {
            Results { error: Some(format!("${VARIABLE} {problem}")), ..Results::default() }
        }
    })
}

/// The shim may be root, so it reads only a regular file of the job's own.
fn read_file(path: &Path, account: Option<&Account>) -> io::Result<Vec<u8>> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || account.is_some_and(|it| it.uid != metadata.uid()) {
        return Err(io::Error::other("it is not a regular file of the job's user"));
    }
    let mut bytes = Vec::new();
    file.take(Results::MAX_SIZE as u64 + 1).read_to_end(&mut bytes).map(|_| bytes)
}

/// The errors quote no text of the file, because it may hold secrets and they are shown as a job's warning.
fn parse(bytes: &[u8]) -> Result<BTreeMap<String, String>, String> {
    if bytes.len() > Results::MAX_SIZE {
        return Err(String::from(
            "is larger than the limit of 4K; store large results with --artifacts",
        ));
    }
    let raw: BTreeMap<String, &RawValue> = serde_json::from_slice(bytes).map_err(|error| {
        let (line, column) = (error.line(), error.column());
        let text = bytes.split(|byte| *byte == b'\n').nth(line.saturating_sub(1));
        let rest = text.and_then(|it| it.get(column.saturating_sub(1)..)).unwrap_or_default();
        // Python's `json` writes these words unless it is told `allow_nan=False`.
        match ["NaN", "Infinity"].into_iter().find(|word| rest.starts_with(word.as_bytes())) {
            Some(word) => format!("has {word} at line {line}, column {column}, which JSON does not allow; write null or a string"),
            None => format!("is not a JSON object (line {line}, column {column}); {EXAMPLE}"),
        }
    })?;
    let mut values = BTreeMap::new();
    for (name, value) in raw {
        let text = match value.get() {
            "null" => continue,
            text if text.starts_with(['[', '{']) => {
                return Err(format!("has a list or an object as a value; {EXAMPLE}"));
            }
            text => serde_json::from_str(text).unwrap_or_else(|_| text.to_owned()),
        };
        values.insert(name, text);
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parsing numbers would round large integers (microsoft/vscode#147621).
    #[test]
    fn values_keep_their_text() {
        let json = r#"{"id": 100020003000400011222, "lr": 1e-05, "x": 0.10, "ok": true, "s": "a\"b", "n": null}"#;
        let values = parse(json.as_bytes()).unwrap();
        let shown = Vec::from_iter(values.iter().map(|(name, text)| format!("{name}={text}")));
        assert_eq!(shown.join(" "), r#"id=100020003000400011222 lr=1e-05 ok=true s=a"b x=0.10"#);
    }

    #[test]
    fn bad_files_are_rejected_with_the_cause() {
        let large = format!(r#"{{"a": "{}"}}"#, "x".repeat(Results::MAX_SIZE));
        for (text, expected) in [
            ("{\"a\": 1,\n \"loss\": NaN}", "has NaN at line 2"),
            (r#"{"loss": -Infinity}"#, "has Infinity at line 1"),
            ("", "is not a JSON object"),
            ("[1]", "is not a JSON object"),
            ("{}\n{}", "is not a JSON object (line 2"),
            (r#"{"a": [1]}"#, "has a list or an object"),
            (&large, "is larger than the limit of 4K"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn a_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = JobDirs {
            volumes: Default::default(),
            account: None,
            results_file: dir.path().join(FILE),
            cache: None,
        };
        assert_eq!(read(&dirs), None);
        fs::write(dir.path().join("other"), r#"{"a": 1}"#).unwrap();
        std::os::unix::fs::symlink("other", &dirs.results_file).unwrap();
        assert!(read(&dirs).is_some_and(|it| it.values.is_empty() && it.error.is_some()));
    }
}
