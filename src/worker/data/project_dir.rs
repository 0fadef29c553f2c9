//! Shows a job its own directory at its [project path](drigs_core::model::JobSpec::project_path), inside a parent that is private to the
//! attempt. Everything here blocks.
//!
//! While the job runs, the parent is [`PARENT`] in the attempt's directory. At other times, its contents are in [`PARENT_FILES`] in the
//! working directory, and so are output files like any others.

use std::{
    ffi::CString,
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd as _,
        unix::fs::{OpenOptionsExt as _, symlink},
    },
    path::Path,
    sync::LazyLock,
};

use super::attempt_dir::{FILES, allow_traversal, create_owned_dir};
pub use super::attempt_dir::{Method, ProjectDir};
use crate::system::{account::Account, sys, tree};
use drigs_core::model::own_directory::{PARENT_FILES, PROJECTS};

pub const PARENT: &str = "parent";

/// Whether this worker can use [`Method::Mount`].
pub static CAN_MOUNT: LazyLock<bool> = LazyLock::new(|| {
    let probe = || {
        fs::create_dir_all(PROJECTS).and_then(|()| allow_traversal(PROJECTS.as_ref()))?;
        sys::unshare_mounts().and_then(|()| cover())
    };
    // The namespace ends with the thread.
    std::thread::Builder::new().spawn(probe).is_ok_and(|it| it.join().is_ok_and(|it| it.is_ok()))
});

/// Makes `path` lead to the working directory of `attempt` for the whole machine, unless another attempt has it. The returned lock keeps
/// the path until the attempt's directory exists.
pub fn link(path: &Path, attempt: &Path) -> io::Result<File> {
    let parent = path.with_file_name("");
    fs::create_dir_all(&parent).and_then(|()| allow_traversal(&parent))?;
    let lock = File::open(&parent)?;
    lock.try_lock()?;
    if !path.read_link().is_ok_and(|it| it.with_file_name("").exists()) {
        let _ = fs::remove_file(path);
    }
    symlink(attempt.join(FILES), path).map(|()| lock)
}

impl ProjectDir {
    /// Provides the directory before the job starts. For [`Method::Mount`], this process must have a mount namespace of its own.
    pub fn open(&self, attempt: &Path, account: Option<&Account>) -> io::Result<()> {
        let (files, parent) = (attempt.join(FILES), attempt.join(PARENT));
        let name = self.path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        if self.has_parent {
            // The job's user may have put a link there. After the move, they cannot replace it.
            if fs::rename(files.join(PARENT_FILES), &parent).is_ok()
                && !parent.symlink_metadata()?.is_dir()
            {
                fs::remove_file(&parent)?;
            }
            create_owned_dir(&parent, account)?;
            if self.method == Method::Move {
                fs::rename(&files, parent.join(name))?;
                return symlink(Path::new(PARENT).join(name), &files);
            }
            fs::create_dir(parent.join(name))?;
        }
        if self.method != Method::Mount {
            return Ok(());
        }
        let seen_parent = self.path.with_file_name("");
        cover().and_then(|()| fs::create_dir_all(&self.path))?;
        [PROJECTS.as_ref(), &*seen_parent].into_iter().try_for_each(allow_traversal)?;
        match self.has_parent {
            true => sys::bind(&parent, &seen_parent)?,
            false => sys::mount_read_only(&seen_parent)?,
        }
        // The user owns the parent, and so could replace the mount point by a link.
        let target = File::options()
            .read(true)
            .custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW)
            .open(&self.path)?;
        sys::bind(&files, format!("/proc/self/fd/{}", target.as_raw_fd()).as_ref())
    }

    /// Removes the mounts, and then [closes the parent](Self::close_parent).
    pub fn close(&self, attempt: &Path) -> io::Result<()> {
        if self.method == Method::Mount {
            let _ = sys::unmount(PROJECTS.as_ref());
        }
        self.close_parent(attempt)
    }

    /// Moves what the job has written to the parent into the working directory. A repeated call does nothing.
    pub fn close_parent(&self, attempt: &Path) -> io::Result<()> {
        let (files, parent) = (attempt.join(FILES), attempt.join(PARENT));
        let inside = parent.join(self.path.file_name().unwrap_or_default());
        if self.method != Method::Move {
            let _ = fs::remove_dir(&inside);
        } else if !files.symlink_metadata().is_ok_and(|it| it.is_dir()) {
            let _ = fs::remove_file(&files);
            // The job may have deleted its own directory.
            fs::rename(&inside, &files).or_else(|_| fs::create_dir(&files))?;
        }
        match fs::remove_dir(&parent) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                let kept = files.join(PARENT_FILES);
                fs::rename(&parent, &kept)
                    .or_else(|_| tree::remove(&kept).and_then(|()| fs::rename(&parent, &kept)))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Returns the volumes of [`Method::Volume`] for the attempt whose working directory is `files`, outermost first.
    pub fn volumes(&self, files: &Path) -> Vec<(String, String)> {
        let parent = self
            .path
            .parent()
            .filter(|_| self.has_parent)
            .map(|it| (files.with_file_name(PARENT), it));
        let all = parent.into_iter().chain([(files.to_owned(), &*self.path)]);
        all.map(|(host, seen)| (host.display().to_string(), seen.display().to_string())).collect()
    }
}

fn cover() -> io::Result<()> {
    sys::mount_tmpfs(&CString::new(PROJECTS)?, 4096)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_job_writes_beside_its_directory_is_kept_and_given_back() {
        let attempt = tempfile::tempdir().unwrap();
        let (dir, path) = (attempt.path(), attempt.path().join("parent/src"));
        let project = ProjectDir { path: path.clone(), method: Method::Move, has_parent: true };
        fs::create_dir(dir.join(FILES)).unwrap();
        project.open(dir, None).and_then(|()| project.close(dir)).unwrap();
        assert_eq!(fs::read_dir(dir.join(FILES)).unwrap().count(), 0);

        project.open(dir, None).unwrap();
        // The worker has a file of this name.
        fs::write(path.join("../output"), "weights").unwrap();
        project.close(dir).and_then(|()| project.close_parent(dir)).unwrap();
        assert!(dir.join("files/.drigs-parent/output").is_file() && !dir.join(FILES).is_symlink());
        project.open(dir, None).unwrap();
        assert_eq!(fs::read(path.join("../output")).unwrap(), b"weights");
        assert_eq!(fs::read_dir(path).unwrap().count(), 0);
    }
}
