//! Reads the file in which a job reports its results.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use super::attempt_dir::{AttemptDir, create_owned_dir};
use super::results_format::{add_problem, parse};
use super::settings::setup::JobDirs;
use crate::system::{account::Account, sys::error_text};
use drigs_core::model::Results;

pub use super::results_format::VARIABLE;

pub const FILE: &str = "results.json";
/// Where a container sees the file's directory.
pub const CONTAINER_DIR: &str = "/drigs-results";
/// Of a larger file, only the end is read, where appended lines have their last values.
pub const MAX_FILE_BYTES: u64 = 1 << 20;

/// Returns the file's path. A job that cannot write to the attempt's directory gets a subdirectory, so that it can also rename a
/// finished file into place.
pub fn path(dir: &AttemptDir, needs_subdirectory: bool) -> PathBuf {
    dir.path().join(if needs_subdirectory { "results" } else { "" }).join(FILE)
}

pub fn create_dir(dir: &AttemptDir, file: &Path, account: Option<&Account>) -> io::Result<()> {
    // A shim's `dir` is relative, and `file` is not.
    let is_own = |it: &&Path| it.file_name() != dir.path().file_name();
    let Some(parent) = file.parent().filter(is_own) else { return Ok(()) };
    create_owned_dir(parent, account)?;
    match account {
        // A container of root's job runs as the image's user. Others cannot enter the attempt's directory.
        None => fs::set_permissions(parent, Permissions::from_mode(0o777)),
        Some(_) => Ok(()),
    }
}

/// Returns the job's results, or `None` if it wrote no file.
pub fn read(dirs: &JobDirs) -> Option<Results> {
    let (mut results, problem) = match open(dirs).and_then(read_end) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) if error.raw_os_error() == Some(libc::ELOOP) => {
            (Results::default(), String::from("is a symbolic link; copy the file instead"))
        }
        Err(error) => (Results::default(), format!("cannot be read: {}", error_text(&error))),
        Ok((bytes, 0)) => return Some(parse(&bytes)),
        Ok((bytes, _)) => {
            let start = bytes.windows(2).position(|it| it == b"\n{").unwrap_or(bytes.len());
            (
                Results { error: None, ..parse(&bytes[start..]) },
                String::from(
                    "is larger than 1M, so only its last lines were read; store large results with --artifacts",
                ),
            )
        }
    };
    add_problem(&mut results, &problem);
    Some(results)
}

/// Opens the results file. The shim may be root, so it opens only a regular file of the job's own.
pub fn open(dirs: &JobDirs) -> io::Result<File> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(&dirs.results_file)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || dirs.account.as_ref().is_some_and(|it| it.uid != metadata.uid()) {
        return Err(io::Error::other("it is not a regular file of the job's user"));
    }
    Ok(file)
}

/// Also returns the offset of the bytes.
fn read_end(mut file: File) -> io::Result<(Vec<u8>, u64)> {
    let (mut bytes, size) = (Vec::new(), file.metadata()?.len());
    let offset = file.seek(SeekFrom::Start(size.saturating_sub(MAX_FILE_BYTES)))?;
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).map(|_| (bytes, offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = JobDirs {
            volumes: Default::default(),
            account: None,
            results_file: dir.path().join(FILE),
            cache: None,
            compiled: None,
            logs: Default::default(),
        };
        assert_eq!(read(&dirs), None);
        fs::write(dir.path().join("other"), r#"{"a": 1}"#).unwrap();
        std::os::unix::fs::symlink("other", &dirs.results_file).unwrap();
        assert!(read(&dirs).is_some_and(|it| it.values.is_empty() && it.error.is_some()));
    }
}
