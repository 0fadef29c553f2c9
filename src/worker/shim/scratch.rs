//! Gives an attempt its [`Scratch`](crate::data::attempt_dir::Scratch) directories.

use std::{
    ffi::CStr,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::{
        fd::AsFd as _,
        unix::fs::{DirBuilderExt as _, lchown, symlink},
    },
};

use rustix::{
    fs::statvfs,
    process::fchdir,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

use crate::data::attempt_dir::{AttemptDir, Launch, TMP_LINK};
use crate::system::{env::TMPDIR, sys};

/// A mount namespace with its own `/dev/shm`. The shim itself is in it, so that all ranks, steps and sessions share it, and the kernel
/// frees the memory even if the shim is killed.
#[derive(Debug, Default)]
pub struct SharedMemory {
    /// The machine's namespace and the working directory there, while the shim is in its own.
    host: Option<(File, File)>,
}

const SHM: &CStr = c"/dev/shm";

impl SharedMemory {
    /// Moves this process into the namespace, or out of it.
    pub fn set_private(&mut self, is_private: bool) -> io::Result<()> {
        match &self.host {
            None if is_private => {
                let (disk, host) =
                    (statvfs(SHM)?, (File::open("/proc/self/ns/mnt")?, File::open(".")?));
                sys::unshare_mounts()?;
                self.host = Some(host);
                sys::mount_tmpfs(SHM, disk.f_blocks * disk.f_frsize)?;
            }
            Some((namespace, dir)) if !is_private => {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
                fchdir(dir)?;
                self.host = None;
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    /// Frees what an attempt has left, and lets its epilog see the machine's mounts. Otherwise the namespace stays for the array's next
    /// task, because deleting it takes milliseconds.
    pub fn finish(&mut self, launch: &Launch) -> io::Result<()> {
        let is_empty = || statvfs(SHM).is_ok_and(|it| it.f_files - it.f_ffree == 1);
        self.set_private(self.host.is_some() && launch.hooks.epilog.is_none() && is_empty())
    }
}

/// Creates the attempt's `TMPDIR`, and sets that variable. The agent deletes the directory after the uploads.
pub fn create_tmp(dir: &AttemptDir, launch: &mut Launch) -> io::Result<()> {
    let Some(mut path) = launch.scratch.tmp.clone() else { return Ok(()) };
    let mut builder = DirBuilder::new();
    match builder.mode(0o700).create(&path) {
        // Another node of the job is on this machine, or someone else has taken the name.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            path.as_mut_os_string().push(format!("-{:.6}", launch.nonce));
            builder.create(&path)?;
        }
        created => created?,
    }
    symlink(&path, dir.path().join(TMP_LINK)).inspect_err(|_| _ = fs::remove_dir(&path))?;
    launch.env.insert(TMPDIR.to_owned(), path.to_string_lossy().into_owned());
    launch.account.as_ref().map_or(Ok(()), |it| lchown(&path, Some(it.uid), Some(it.gid)))
}
