//! Keeps a job's changes to its packages, which are hard links into the user's cache, from reaching other jobs.
//!
//! A worker that can mount covers the built environment with an overlay file system, which copies a file when the job first writes to
//! it. Any other worker copies all files at once.

use std::{
    fs::{self, DirBuilder},
    io::{self, Read as _, Write as _},
    net::Shutdown,
    os::{
        fd::AsFd as _,
        unix::{
            fs::{DirBuilderExt as _, MetadataExt as _},
            net::UnixStream,
        },
    },
    path::Path,
};

use rustix::process::{Pid, WaitOptions, waitpid};

use super::command::notice;
use crate::data::attempt_dir::create_owned_dir;
use crate::data::settings::setup::CHANGES_DIR;
use crate::system::{
    account::Account,
    sys::{self, Fork, SingleThreaded},
};

/// A child process that keeps the worker's rights during the build, in order to mount the overlay afterwards.
#[derive(Debug)]
pub struct Mounter(Pid, UnixStream);

/// Gives the shim its own mounts, if it may, and then creates the directories for the overlay over `env`. The job can replace none.
/// Returns whether it may.
pub fn prepare(env: &Path, account: Option<&Account>) -> io::Result<bool> {
    // A process with datasets has mounts of its own, which must receive the overlay.
    if sys::unshare_mounts().and_then(|()| sys::share_mounts()).is_err() {
        return Ok(false);
    }
    let changes = env.with_file_name(CHANGES_DIR);
    DirBuilder::new().recursive(true).mode(0o700).create(changes.join("work"))?;
    create_owned_dir(&changes.join("upper"), account).map(|()| true)
}

impl Mounter {
    /// Returns `None` unless [`prepare`] found that the worker can mount.
    pub fn start(proof: &SingleThreaded, env: &Path) -> Option<Mounter> {
        let changes = Some(env.with_file_name(CHANGES_DIR)).filter(|it| it.exists())?;
        let (ours, mut theirs) = UnixStream::pair().ok()?;
        if let Fork::Parent(child) = proof.fork().ok()? {
            return Some(Mounter(child, ours));
        }
        sys::close_from_all_but(3, &[theirs.as_fd()]);
        // Relative paths need no escaping. Without `volatile` (Linux 5.10), unmounting syncs the whole disk.
        let name = env.file_name().unwrap_or_default().display();
        let mount = |more| {
            sys::mount_overlay(
                env,
                &format!("lowerdir=../{name},upperdir=upper,workdir=work,redirect_dir=on{more}"),
            )
        };
        let asked = theirs.read_exact(&mut [0]).and_then(|()| std::env::set_current_dir(changes));
        let mounted = asked.and_then(|()| mount(",volatile").or_else(|_| mount("")));
        sys::exit_now(mounted.and_then(|()| theirs.write_all(&[1])).is_err().into())
    }
}

impl Drop for Mounter {
    fn drop(&mut self) {
        let _ = self.1.shutdown(Shutdown::Both);
        let _ = waitpid(Some(self.0), WaitOptions::empty());
    }
}

/// Separates the files in `env` from the cache. With `may_share`, copies none.
pub fn isolate(env: &Path, mounter: Option<Mounter>, may_share: bool) -> io::Result<()> {
    let mount =
        |mut it: Mounter| it.1.write_all(&[1]).and_then(|()| it.1.read_exact(&mut [0])).is_ok();
    if mounter.is_some_and(mount) || may_share {
        return Ok(());
    }
    notice("copying the packages, because this worker cannot mount an overlay");
    let (mut pending, copy) = (vec![env.to_owned()], env.join("copy"));
    while let Some(dir) = pending.pop() {
        for entry in Vec::from_iter(dir.read_dir()?) {
            let path = entry?.path();
            let metadata = path.symlink_metadata()?;
            if metadata.is_dir() {
                pending.push(path);
            } else if metadata.is_file() && metadata.nlink() > 1 {
                fs::copy(&path, &copy)?;
                // Bytecode is valid only with its source's time.
                fs::File::open(&copy)?.set_modified(metadata.modified()?)?;
                fs::rename(&copy, &path)?;
            }
        }
    }
    Ok(())
}
