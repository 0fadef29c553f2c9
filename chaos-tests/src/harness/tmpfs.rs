//! Gives one controller a resizable tmpfs, so that its disk can be filled without affecting any other.

use std::{fs, path::Path};

use anyhow::Context as _;

use super::{hosts::Host, loop_disk::mounts, process::run};

/// The host whose data directory is on the tmpfs.
pub const HOST: Host = Host::Controller(3);
const SIZE: u64 = 4 << 30;
const TRIES: u32 = 100;

/// A mounted tmpfs. Dropping it copies the contents to the underlying disk and unmounts it.
pub struct Tmpfs(std::path::PathBuf);

impl Tmpfs {
    /// # Errors
    /// Fails if the tmpfs cannot be mounted.
    pub fn mount(path: &Path, prefix: &str) -> anyhow::Result<Tmpfs> {
        fs::create_dir_all(path).context("cannot create the data directory")?;
        let size = format!("size={SIZE}");
        let (source, target) = (source(prefix), path.display().to_string());
        run("mount", &["-t", "tmpfs", "-o", &size, &source, &target])?;
        Ok(Tmpfs(path.to_owned()))
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let Tmpfs(path) = self;
        let kept = path.with_extension("kept");
        let (path, kept) = (path.display().to_string(), kept.display().to_string());
        let done = run("cp", &["-a", &path, &kept])
            .and_then(|()| run("umount", &[&path]))
            .and_then(|()| run("rmdir", &[&path]))
            .and_then(|()| run("mv", &[&kept, &path]));
        if let Err(error) = done {
            eprintln!("chaos: cannot unmount the tmpfs: {error:#}");
        }
    }
}

/// Shrinks the tmpfs to its current usage and `free` bytes. Retries, because the resize fails if usage grows in between.
///
/// # Errors
/// Fails if the tmpfs cannot be resized.
pub fn fill(path: &Path, free: u64) -> anyhow::Result<()> {
    let mut tries = 0;
    loop {
        let disk = rustix::fs::statvfs(path).context("cannot read the disk usage")?;
        match resize(path, (disk.f_blocks - disk.f_bfree) * disk.f_frsize + free) {
            Err(_) if tries < TRIES => tries += 1,
            done => return done,
        }
    }
}

/// # Errors
/// Fails if the tmpfs cannot be resized.
pub fn free(path: &Path) -> anyhow::Result<()> {
    resize(path, SIZE)
}

fn resize(path: &Path, size: u64) -> anyhow::Result<()> {
    let size = format!("remount,size={size}");
    run("mount", &["-o", &size, &path.display().to_string()])
}

/// Unmounts any tmpfs that an interrupted run left behind.
///
/// # Errors
/// Fails if the list of mounts cannot be read.
pub fn remove_stale(prefix: &str) -> anyhow::Result<()> {
    for (_, path, _) in mounts()?.iter().filter(|(name, ..)| *name == source(prefix)) {
        run("umount", &["-l", path])?;
    }
    Ok(())
}

/// Returns the source name of the tmpfs in `/proc/mounts`.
fn source(prefix: &str) -> String {
    format!("{prefix}-disk")
}
