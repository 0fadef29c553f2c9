//! An ext4 file system on a loop device, which can hang, fill up or turn read-only without affecting any other.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};

use super::process::run;

/// A mounted file system. Dropping it unmounts it and keeps the image.
pub struct LoopDisk {
    image: String,
    path: String,
}

/// Size of the sparse image.
const SIZE: u64 = 4 << 30;
const BLOCK: u64 = 4096;
const FILLER: &str = "filler";
const REMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

impl LoopDisk {
    /// # Errors
    /// Fails if the file system cannot be created or mounted.
    pub fn create(image: &Path, path: &Path) -> anyhow::Result<LoopDisk> {
        let created = File::create(image).and_then(|file| file.set_len(SIZE));
        created.with_context(|| format!("cannot create {}", image.display()))?;
        let (image, path) = (image.display().to_string(), path.display().to_string());
        run("mkfs.ext4", &["-q", "-m", "0", "-J", "size=4", &image])?;
        mount(&image, &path)?;
        Ok(LoopDisk { image, path })
    }

    /// Blocks every write until [`LoopDisk::heal`].
    ///
    /// # Errors
    /// Fails if `fsfreeze` fails.
    pub fn hang(&self) -> anyhow::Result<()> {
        run("fsfreeze", &["--freeze", &self.path])
    }

    /// Takes all free blocks. Call it again to take those that were freed since.
    ///
    /// # Errors
    /// Fails on any error other than a full disk.
    pub fn fill(&self) -> anyhow::Result<()> {
        let filler = File::options().create(true).append(true).open(self.filler())?;
        let mut length = SIZE;
        while length >= BLOCK {
            match fallocate(&filler, FallocateFlags::empty(), filler.metadata()?.len(), length) {
                Ok(()) => {}
                Err(Errno::NOSPC) => length /= 16,
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }
        Ok(())
    }

    /// Aborts the journal, as ext4 does after an I/O error. Only [`LoopDisk::remount`] makes the disk writable again.
    ///
    /// # Errors
    /// Fails if the disk stays writable.
    pub fn make_read_only(&self) -> anyhow::Result<()> {
        run("mount", &["-o", "remount,abort", &self.path])?;
        ensure!(!self.is_writable(), "{} is still writable", self.path);
        Ok(())
    }

    /// Undoes [`LoopDisk::hang`] and [`LoopDisk::fill`].
    pub fn heal(&self) {
        thaw(&self.path);
        // The file exists only on a full disk.
        let _ = fs::remove_file(self.filler());
    }

    /// Mounts the file system anew. No process may use it.
    ///
    /// # Errors
    /// Fails if the disk does not become writable.
    pub fn remount(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + REMOUNT_TIMEOUT;
        loop {
            unmount(&self.path)?;
            // The aborted file system lives on until the kernel has released its last mount.
            let mounted = mount(&self.image, &self.path);
            if mounted.is_ok() && self.is_writable() {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{} stays read-only: {mounted:?}", self.path);
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn is_writable(&self) -> bool {
        File::create(self.filler()).and_then(|_| fs::remove_file(self.filler())).is_ok()
    }

    fn filler(&self) -> PathBuf {
        Path::new(&self.path).join(FILLER)
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        thaw(&self.path);
        if let Err(error) = unmount(&self.path) {
            eprintln!("chaos: cannot unmount a worker's disk: {error:#}");
        }
    }
}

/// Returns the file name of a worker's disk image.
pub fn image_name(prefix: &str, worker: u8) -> String {
    format!("{prefix}-disk-w{worker}.img")
}

/// Thaws and unmounts the disks that an interrupted run with this prefix left behind.
///
/// # Errors
/// Fails if one cannot be unmounted.
pub fn remove_stale(prefix: &str) -> anyhow::Result<()> {
    for (device, path, _) in mounts()? {
        let Some(device) = device.strip_prefix("/dev/") else { continue };
        let image = fs::read_to_string(format!("/sys/block/{device}/loop/backing_file"));
        if image.is_ok_and(|image| image.contains(&format!("/{prefix}-disk-w"))) {
            thaw(&path);
            unmount(&path)?;
        }
    }
    Ok(())
}

/// Returns the source, mount point and type of every mount.
///
/// # Errors
/// Fails if `/proc/mounts` cannot be read.
pub fn mounts() -> anyhow::Result<Vec<(String, String, String)>> {
    let text = fs::read_to_string("/proc/mounts").context("cannot read the mounts")?;
    let parse = |line: &str| {
        let mut words = line.split(' ').map(|word| word.replace(r"\040", " "));
        Some((words.next()?, words.next()?, words.next()?))
    };
    Ok(text.lines().filter_map(parse).collect())
}

fn mount(image: &str, path: &str) -> anyhow::Result<()> {
    fs::create_dir_all(path).with_context(|| format!("cannot create {path}"))?;
    run("mount", &["-o", "loop,noinit_itable,errors=remount-ro", image, path])
}

/// Also removes the mount point, which detaches the copies of the mount in other mount namespaces.
fn unmount(path: &str) -> anyhow::Result<()> {
    if is_mounted(path) {
        run("umount", &["--lazy", path])?;
    }
    fs::remove_dir(path).with_context(|| format!("cannot remove {path}"))
}

fn thaw(path: &str) {
    if is_mounted(path) {
        // This fails if the file system is not frozen.
        let _ = run("fsfreeze", &["--unfreeze", path]);
    }
}

fn is_mounted(path: &str) -> bool {
    mounts().is_ok_and(|mounts| mounts.iter().any(|(_, point, _)| point == path))
}
