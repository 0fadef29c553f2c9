//! Small filesystems for tests of full, hung and failed disks.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

/// A mounted filesystem, unmounted on drop.
pub struct Mount(PathBuf);

/// Thaws a frozen filesystem on drop.
pub struct Frozen<'a>(&'a Mount);

fn succeeds(command: &mut Command) -> bool {
    command.status().is_ok_and(|status| status.success())
}

impl Mount {
    /// Mounts a new ext4 filesystem on a loop device. Reports a skipped test and returns `None` if that is not permitted.
    pub fn ext4(path: &Path) -> Option<Mount> {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(16 << 20).unwrap();
        let options = ["-o", "loop,errors=remount-ro"];
        if !succeeds(Command::new("mkfs.ext4").arg("-q").arg(image.path()))
            || !succeeds(Command::new("mount").args(options).args([image.path(), path]))
        {
            test_support::skip("needs root: cannot mount an ext4 image");
            return None;
        }
        Some(Mount(path.to_owned()))
    }

    /// Makes all writes to an ext4 filesystem block.
    pub fn freeze(&self) -> Frozen<'_> {
        assert!(succeeds(Command::new("fsfreeze").arg("--freeze").arg(&self.0)));
        Frozen(self)
    }

    /// Makes an ext4 filesystem read-only, as after an I/O error.
    pub fn fail(&self) {
        assert!(succeeds(Command::new("mount").args(["-o", "remount,abort"]).arg(&self.0)));
    }

    /// Reports a skipped test and returns `None` if mounting is not permitted.
    pub fn tmpfs(path: &Path, size: &str) -> Option<Mount> {
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(path)
            .status();
        if !mounted.is_ok_and(|status| status.success()) {
            test_support::skip("needs root: cannot mount a tmpfs");
            return None;
        }
        Some(Mount(path.to_owned()))
    }

    /// Fills the filesystem with one file and returns its path.
    pub fn fill(&self) -> PathBuf {
        let path = self.0.join("filler");
        let mut filler = File::options().create(true).append(true).open(&path).unwrap();
        for size in [1 << 20, 1 << 12, 1] {
            while filler.write_all(&vec![0; size]).is_ok() {}
        }
        path
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        succeeds(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.0));
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Unmount lazily, because exiting processes may still have files open.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Copies a directory's contents, preserving symlinks.
pub fn copy_all(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(copied.is_ok_and(|status| status.success()), "{} is copied", from.display());
}

/// Mounts a tmpfs at `dir` with the same contents. The original directory moves to `aside`.
pub fn move_onto_tmpfs(dir: &Path, aside: &Path, size: &str) -> Option<Mount> {
    fs::rename(dir, aside).unwrap();
    fs::create_dir(dir).unwrap();
    let mount = Mount::tmpfs(dir, size)?;
    copy_all(aside, dir);
    Some(mount)
}
