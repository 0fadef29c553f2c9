//! Small filesystems for disk-full tests.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

/// A mounted filesystem, unmounted on drop.
pub struct Mount(PathBuf);

impl Mount {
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
