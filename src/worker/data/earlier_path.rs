//! Gives a job the path that its working directory had in an earlier attempt, because checkpoints record absolute paths.
//!
//! That path is `DATA/attempts/ID/files`, with the data directory of any worker. The job gets a mount namespace in which a tmpfs covers
//! `DATA/attempts`, so the machine sees no directory for an attempt that does not run. Everything here blocks.

use std::{
    ffi::CString,
    fs::{self, File},
    io,
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
    path::{Component, Path, PathBuf},
};

use super::attempt_dir::{AttemptDir, FILES, allow_traversal};
use crate::system::sys;
use drigs_core::model::AttemptId;

/// The mode bits that let others write to a directory.
const OTHERS_WRITE: u32 = 0o022;
const STICKY: u32 = 0o1000;

/// Returns `DATA/attempts`, if `path` has the form of an attempt's working directory.
pub fn attempts_dir(path: &Path) -> Option<&Path> {
    let is_plain = path.is_absolute() && path.components().all(|it| it != Component::ParentDir);
    let attempt = path.parent().filter(|_| is_plain && path.ends_with(FILES))?;
    attempt.file_name()?.to_str()?.parse::<AttemptId>().ok()?;
    attempt.parent().filter(|it| it.ends_with("attempts"))
}

/// Checks that this worker can [`mount`] at `path`, and creates the empty directories that this needs.
///
/// A path that is not [verified](drigs_client::blob::Origin::is_verified) may be a job's choice. Nothing is created for it, and
/// it must be in a directory that no job can have made or can replace.
pub fn prepare(path: &Path, is_verified: bool) -> io::Result<()> {
    // The namespace ends with the thread.
    let probed = std::thread::Builder::new().spawn(sys::unshare_mounts)?.join();
    probed
        .expect("it makes only system calls")
        .map_err(|_| io::Error::other("it cannot create mounts, as root can"))?;
    provide_dir(attempts_dir(path).ok_or(io::ErrorKind::InvalidInput)?, is_verified)
}

fn provide_dir(attempts: &Path, is_verified: bool) -> io::Result<()> {
    for dir in Vec::from_iter(attempts.ancestors()).into_iter().rev() {
        if is_verified && !dir.exists() {
            match fs::create_dir(dir) {
                // Another attempt is starting too.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => created.and_then(|()| allow_traversal(dir))?,
            }
        }
        let is_protected = |it: &fs::Metadata| {
            [0, rustix::process::geteuid().as_raw()].contains(&it.uid())
                && (it.mode() & OTHERS_WRITE == 0 || it.mode() & STICKY != 0)
        };
        let problem = match dir.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => "does not exist",
            Err(error) => return Err(error),
            Ok(found) if found.is_symlink() => "is a symbolic link",
            Ok(found) if !found.is_dir() => "is not a directory",
            Ok(found) if !is_verified && !is_protected(&found) => "is writable by other users",
            Ok(_) => continue,
        };
        return Err(io::Error::other(format!("{} {problem} here", dir.display())));
    }
    Ok(())
}

/// Moves this process to a mount namespace in which the working directory of `dir` is also at `path`.
pub fn mount(dir: &AttemptDir, path: &Path) -> io::Result<()> {
    let attempts = attempts_dir(path).ok_or(io::ErrorKind::InvalidInput)?;
    sys::unshare_mounts()?;
    let own_path = dir.path().canonicalize()?;
    let own = File::open(&own_path)?;
    let source = PathBuf::from(format!("/proc/self/fd/{}", own.as_raw_fd()));
    sys::mount_tmpfs(&CString::new(attempts.as_os_str().as_encoded_bytes())?, 4096)?;
    fs::create_dir_all(path)?;
    path.ancestors().take(3).try_for_each(allow_traversal)?;
    if own_path.starts_with(attempts) {
        fs::create_dir_all(&own_path)?;
        sys::bind(&source, &own_path)?;
    }
    sys::bind(&source.join(FILES), path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn only_a_plain_path_of_an_attempt_counts() {
        let attempts = |path: &'static str| attempts_dir(Path::new(path));
        assert_eq!(attempts("/data/attempts/1.0.1/files"), Some(Path::new("/data/attempts")));
        for path in
            ["/home/bob/new/../attempts/1.0.1/files", "attempts/1.0.1/files", "/etc/1.0.1/files"]
        {
            assert_eq!(attempts(path), None, "{path}");
        }
    }

    #[test]
    fn an_unverified_path_changes_nothing_and_must_be_protected() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        let (data, attempts) = (top.join("data"), top.join("data/attempts"));
        let problem =
            |path: &Path, is_verified| provide_dir(path, is_verified).unwrap_err().to_string();
        let set_mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap()
        };
        set_mode(&top, 0o700);
        assert!(problem(&attempts, false).ends_with("/data does not exist here"));
        assert!(!data.exists());

        provide_dir(&attempts, true).unwrap();
        let modes = [&top, &data, &attempts].map(|it| it.metadata().unwrap().mode() & 0o777);
        assert_eq!(modes, [0o700, 0o711, 0o711]);
        provide_dir(&attempts, false).unwrap();

        set_mode(&data, 0o777);
        assert!(problem(&attempts, false).ends_with("/data is writable by other users here"));
        symlink(&data, top.join("link")).unwrap();
        assert!(
            problem(&top.join("link/new/attempts"), true)
                .ends_with("/link is a symbolic link here")
        );
        assert!(!data.join("new").exists());
    }
}
