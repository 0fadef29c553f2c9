//! Keeps a job's changes to its packages, which are files of the user's cache, from reaching other jobs.
//!
//! A worker that can mount covers the environment with an overlay file system, which copies a file when the job first writes to it.
//! Any other worker copies all files at once.

use std::{
    fs::{self, DirBuilder},
    io,
    os::{
        fd::AsRawFd as _,
        unix::fs::{DirBuilderExt as _, MetadataExt as _},
    },
    path::Path,
};

use cap_std::{ambient_authority, fs::Dir};
use rustix::fs::FileType;

use crate::data::attempt_dir::create_owned_dir;
use crate::data::settings::setup::{CHANGES_DIR, JobDirs, SETUP_LOCK};
use crate::system::sys;
use crate::system::tree::{self, Next};

/// The overlay over an attempt's environment, for a process with the worker's rights.
pub struct Overlay<'a> {
    env: &'a Path,
    dirs: &'a JobDirs,
}

/// Gives the shim its own mounts, if it may, and then creates the directory for the changes to `env`. The job cannot replace that.
/// Returns whether it may.
pub fn prepare(env: &Path) -> io::Result<bool> {
    // A process with datasets has mounts of its own, which must receive the overlay.
    if sys::unshare_mounts().and_then(|()| sys::share_mounts()).is_err() {
        return Ok(false);
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(env.with_file_name(CHANGES_DIR))
        .map(|()| true)
}

impl<'a> Overlay<'a> {
    pub fn new(env: &'a Path, dirs: &'a JobDirs) -> Self {
        Overlay { env, dirs }
    }

    /// Covers the environment, and adds to it the files of `below`, which is a directory in the user's cache. Fails unless
    /// [`prepare`] found that the worker can mount.
    pub fn mount(&self, below: Option<&Path>) -> io::Result<()> {
        // Relative paths need no escaping.
        std::env::set_current_dir(self.env.with_file_name(CHANGES_DIR))?;
        // Each mount has its own directory for the changes.
        let (number, name) =
            (rand::random::<u32>(), self.env.file_name().unwrap_or_default().display());
        fs::create_dir(format!("work{number}"))?;
        create_owned_dir(format!("upper{number}").as_ref(), self.dirs.account.as_ref())?;
        // The user owns the cache, so the path must not lead out of it.
        let open = |path: &Path| {
            let cache = self.dirs.cache.as_ref().ok_or(io::ErrorKind::NotFound)?.path();
            Dir::open_ambient_dir(cache, ambient_authority())?
                .open_dir(path.strip_prefix(cache).map_err(io::Error::other)?)
        };
        let below = below.map(open).transpose()?;
        let added = below
            .as_ref()
            .map(|it| format!("/proc/self/fd/{}:", it.as_raw_fd()))
            .unwrap_or_default();
        let options = format!(
            "lowerdir={added}../{name},upperdir=upper{number},workdir=work{number},redirect_dir=on"
        );
        // Without `volatile` (Linux 5.10), unmounting syncs the whole disk.
        sys::mount_overlay(self.env, &format!("{options},volatile"))
            .or_else(|_| sys::mount_overlay(self.env, &options))
    }

    pub fn unmount(&self) -> io::Result<()> {
        sys::unmount(self.env)
    }
}

/// Replaces each hard-linked file in `env` by a copy, so that the job cannot change the cache.
pub fn copy_links(env: &Path) -> io::Result<()> {
    let copy = env.join("copy");
    for entry in Vec::from_iter(drigs_client::walk_dir(&env.join("."))) {
        let (path, metadata) = entry?;
        if metadata.is_file() && metadata.nlink() > 1 {
            fs::copy(&path, &copy)?;
            // Bytecode is valid only with its source's time.
            fs::File::open(&copy)?.set_modified(metadata.modified()?)?;
            fs::rename(&copy, &path)?;
        }
    }
    Ok(())
}

/// Whether the job's command has written anything but bytecode and empty files into `env`.
pub fn has_changes(env: &Path) -> bool {
    let Ok(lock) = env.with_file_name(SETUP_LOCK).metadata() else { return false };
    let changes = env.with_file_name(CHANGES_DIR);
    let is_mounted = env.metadata().ok().map(|it| it.dev()) != Some(lock.dev());
    let mut found = false;
    let _ = tree::walk(if is_mounted { &changes } else { env }, &mut |_, name, stat| {
        found = FileType::from_raw_mode(stat.st_mode).is_file()
            && (stat.st_ctime, stat.st_ctime_nsec as i64) > (lock.mtime(), lock.mtime_nsec())
            && stat.st_nlink == 1
            && stat.st_size > 0
            && !name.to_bytes().ends_with(b".pyc");
        if found { Next::Stop } else { Next::Enter }
    });
    found
}
