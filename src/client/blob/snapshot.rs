//! The names that DRIGS reserves at the top of a checkpoint's tree. A job's own file with such a name is stored under another.

use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// The file in each tree of a checkpoint that describes that tree.
pub const SNAPSHOT_MANIFEST: &str = ".drigs-checkpoint.json";
/// The directory of a checkpoint's tree that has the job's artifacts.
pub const SNAPSHOT_ARTIFACTS: &str = ".drigs-artifacts";
/// The directory of a checkpoint's tree that has the job's results file, in which secrets are not masked.
pub const SNAPSHOT_RESULTS: &str = ".drigs-results";
/// The directory of a gang's snapshot that has the files which are not restored, because it is uncertain whether they are a whole save.
pub const SNAPSHOT_OTHER: &str = ".drigs-other";

const RESERVED: [&str; 4] =
    [SNAPSHOT_MANIFEST, SNAPSHOT_ARTIFACTS, SNAPSHOT_RESULTS, SNAPSHOT_OTHER];
/// Put before a job's name that is reserved, or that starts with this prefix itself.
const ESCAPE: &str = ".drigs-job";

/// Returns where a snapshot has the job's file `path` of the directory that it stores below `prefix`. The checkpoint directory has the
/// empty prefix.
pub fn snapshot_path(prefix: &Path, path: &Path) -> PathBuf {
    let bytes = path.as_os_str().as_bytes();
    if prefix.as_os_str().is_empty() && (is_reserved(path) || bytes.starts_with(ESCAPE.as_bytes()))
    {
        return OsStr::from_bytes(&[ESCAPE.as_bytes(), bytes].concat()).into();
    }
    prefix.join(path)
}

/// Returns the path in the checkpoint directory of a snapshot's entry, or `None` if the entry is not from that directory.
pub fn checkpoint_path(stored: &Path) -> Option<&Path> {
    match stored.as_os_str().as_bytes().strip_prefix(ESCAPE.as_bytes()) {
        Some(escaped) => Some(Path::new(OsStr::from_bytes(escaped))),
        None => (!is_reserved(stored)).then_some(stored),
    }
}

fn is_reserved(path: &Path) -> bool {
    RESERVED.iter().any(|it| path.starts_with(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In opencontainers/image-spec#24, a file that is named like a deletion marker cannot be stored.
    #[test]
    fn every_name_of_a_job_is_stored_apart_from_the_reserved_ones() {
        for (path, stored) in [
            ("model", "model"),
            (".drigs-results.txt", ".drigs-results.txt"),
            ("a/.drigs-results", "a/.drigs-results"),
            (".drigs-checkpoint.json", ".drigs-job.drigs-checkpoint.json"),
            (".drigs-other/a", ".drigs-job.drigs-other/a"),
            (".drigs-job", ".drigs-job.drigs-job"),
        ] {
            assert_eq!(snapshot_path(Path::new(""), Path::new(path)), Path::new(stored));
            assert_eq!(checkpoint_path(Path::new(stored)), Some(Path::new(path)));
        }
        for name in RESERVED {
            assert_eq!(checkpoint_path(&snapshot_path(Path::new(name), Path::new("a"))), None);
        }
    }
}
