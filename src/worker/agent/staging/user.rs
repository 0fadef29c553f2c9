//! Accesses a job's files with the rights of the job's user. On Linux, credentials belong to a thread, so such work runs on a
//! thread of its own that exits afterwards.

use std::path::{Path, PathBuf};
use std::{fs::File, io};

use rustix::{
    fs::{CWD, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, fstatfs, open, openat2},
    io::Errno,
    process::{Gid, Uid},
    thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid},
};

use crate::system::account::Account;
use drigs_client::blob::{self, Dir, Root};

/// A job's working directory, opened to read its results. Owns what a [`Root`] borrows.
pub struct WorkingDir {
    pub dir: Dir,
    pub names: Vec<PathBuf>,
}

impl WorkingDir {
    /// Opens the host directory `path`, which the job also knows as `aliases`. Call it as the job's user.
    pub fn open(path: &Path, aliases: Vec<PathBuf>) -> blob::Result<WorkingDir> {
        let dir = open_dir(path)?;
        // `$PWD` has the first name, and `getcwd` returns the second.
        let names = [Some(path.to_owned()), path.canonicalize().ok()]
            .into_iter()
            .chain(aliases.into_iter().map(Some));
        Ok(WorkingDir { dir, names: names.into_iter().flatten().collect() })
    }

    pub fn root(&self) -> Root<'_> {
        Root { dir: &self.dir, names: &self.names }
    }

    /// Returns the `target` of the link at `path`, as a relative one if it is absolute and leads into this directory.
    pub fn relative_target(&self, path: &Path, target: &Path) -> PathBuf {
        // The target may be an uploaded file that the attempt has lent.
        let absent = |_| {
            let rest = self.names.iter().find_map(|it| target.strip_prefix(it).ok())?;
            rest.iter().all(|it| it != "..").then(|| rest.to_owned())
        };
        let inside = target
            .is_absolute()
            .then(|| self.root().resolve(target).unwrap_or_else(absent))
            .flatten();
        inside.map_or_else(
            || target.to_owned(),
            |it| blob::link_target(&path.with_file_name(""), &it),
        )
    }
}

/// Runs blocking `work` on a new thread with the rights of `account`.
pub async fn run<T: Send + 'static>(
    account: Option<&Account>,
    work: impl FnOnce() -> blob::Result<T> + Send + 'static,
) -> blob::Result<T> {
    let account = account.cloned();
    blob::on_thread(move || switch_thread(account.as_ref()).and_then(|()| work())).await
}

/// Gives the calling thread the rights of `account`. Never call it on a pooled thread. Only the effective ids change, so the
/// user can neither signal nor trace the thread.
pub fn switch_thread(account: Option<&Account>) -> blob::Result<()> {
    let Some(account) = account else { return Ok(()) };
    let groups: Vec<Gid> = account.groups.iter().copied().map(Gid::from_raw).collect();
    set_thread_groups(&groups)
        .and_then(|()| set_thread_res_gid(None, Gid::from_raw(account.gid), None))
        .and_then(|()| set_thread_res_uid(None, Uid::from_raw(account.uid), None))
        .map_err(|errno| io_error("switch to the user", &account.name)(errno.into()))
}

/// Opens a directory whose path the job's user chose. Refuses `/proc` and its magic links, which would expose the directories that
/// the worker daemon has open for other users.
pub fn open_dir(path: &Path) -> blob::Result<Dir> {
    let open = || -> io::Result<Dir> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = match openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS) {
            // Old kernels and some sandboxes lack `openat2`. cap-std then resolves each link by its text.
            Err(Errno::NOSYS | Errno::PERM) => {
                let root = Dir::from_std_file(File::from(open("/", flags, Mode::empty())?));
                let path = path.canonicalize()?;
                root.open_dir(Path::new(".").join(path.strip_prefix("/").unwrap_or(&path)))?
            }
            opened => Dir::from_std_file(File::from(opened?)),
        };
        if fstatfs(&dir)?.f_type == PROC_SUPER_MAGIC {
            return Err(Errno::ACCESS.into());
        }
        Ok(dir)
    };
    open().map_err(io_error("open", path))
}

/// Returns a number that tells `dir` from other directories, and is the same on all machines that share it.
pub fn identify(dir: &Dir) -> Option<u64> {
    let found = dir.try_clone().ok()?.into_std_file().metadata().ok()?;
    Some(
        std::os::unix::fs::MetadataExt::ino(&found)
            ^ found.created().map_or(0, blob::unix_nanos).unsigned_abs(),
    )
}

/// Opens the directory `path` below `parent`, and creates it if necessary.
pub fn create_below(parent: &Dir, path: &Path) -> blob::Result<Dir> {
    if path.iter().all(|name| name == ".") {
        return parent.try_clone().map_err(io_error("open", "."));
    }
    let opened = parent.create_dir_all(path).and_then(|()| parent.open_dir(path));
    opened.map_err(io_error("create", path))
}

/// Returns a function that turns an I/O error into "cannot VERB `PATH`: CAUSE".
pub fn io_error(verb: &str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> blob::Error {
    let context = format!("cannot {verb} `{}`", path.as_ref().display());
    move |source| blob::Error::io(context, source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_a_linked_directory_but_not_proc() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(root.path(), root.path().join("link")).unwrap();
        assert!(open_dir(&root.path().join("link")).unwrap().symlink_metadata("link").is_ok());
        assert!(open_dir(Path::new("/proc/self")).is_err());
    }
}
