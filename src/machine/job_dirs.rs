//! Keeps the private homes and the temporary files of jobs in the machine's directory, if its owner has chosen that.
//!
//! Root also mounts the temporary files below `/tmp`, because only there does a container that a job starts itself see them.

use std::{
    fs::{self, DirBuilder, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};

use crate::{is_root, layout::Layout, records::Env};
use drigs_worker::system::file_system::is_on_network;
use drigs_worker::system::other_disk::{self, HOMES_VARIABLE, TEMP_VARIABLE};

/// `systemd-tmpfiles` spares a locked directory, but would delete an old link to it.
const TMPFILES: (&str, &str) = ("/run/tmpfiles.d/drigs.conf", "x /tmp/drigs-tmp-*\n");

/// Creates the directories and the mount, unless they exist.
pub fn prepare(layout: &Layout) -> anyhow::Result<()> {
    if !is_chosen(layout) {
        return Ok(());
    }
    for dir in [layout.job_temp()].into_iter().chain(is_root().then(|| layout.job_homes())) {
        create(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    if is_root() && !is_mounted(layout) {
        let target = mount_point(layout);
        mount(layout, &target).with_context(|| {
            format!(
                "cannot mount the jobs' temporary files at {}, so compilers' caches stay in /tmp",
                target.display()
            )
        })?;
    }
    Ok(())
}

/// Returns the worker's variables for the directories that [`prepare`] has provided.
pub fn variables(layout: &Layout) -> Env {
    let temp = if is_mounted(layout) { mount_point(layout) } else { layout.job_temp() };
    let all = [(TEMP_VARIABLE, temp), (HOMES_VARIABLE, layout.job_homes())].into_iter();
    let usable = all.filter(|(_, dir)| dir.is_dir() && is_chosen(layout));
    usable.map(|(name, dir)| (name.to_owned(), dir.display().to_string())).collect()
}

/// Unmounts the jobs' temporary directory from below `/tmp`. Call it after the machine's daemons have stopped.
pub fn release(layout: &Layout) -> anyhow::Result<()> {
    let target = mount_point(layout);
    if is_mounted(layout) {
        other_disk::unbind(&target)
            .with_context(|| format!("cannot unmount {}", target.display()))?;
        // An empty directory that stays does no harm.
        let _ = fs::remove_dir(target);
    }
    Ok(())
}

/// Whether the directory is a local one other than the default. A link or a mount can also lead the default path to another disk.
fn is_chosen(layout: &Layout) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    let is_default = match is_root() {
        true => {
            layout.root == Layout::system().root
                && device(&layout.root) == device(&layout.root.with_file_name(""))
        }
        false => layout.personal_host().is_some(),
    };
    !is_default && rustix::fs::statfs(&layout.root).is_ok_and(|it| !is_on_network(&it))
}

fn mount(layout: &Layout, target: &Path) -> anyhow::Result<()> {
    create(target)?;
    let found = target.symlink_metadata()?;
    ensure!(found.is_dir() && found.uid() == 0, "another account has taken that name");
    // After the data has moved, the old directory is still mounted. Otherwise this fails.
    let _ = other_disk::unbind(target);
    let (file, rule) = (Path::new(TMPFILES.0), TMPFILES.1);
    if Path::new("/run/systemd/system").exists() && !file.exists() {
        fs::create_dir_all(file.with_file_name("")).and_then(|()| fs::write(file, rule))?;
    }
    match other_disk::bind(&layout.job_temp(), target) {
        // In a container, root is often like any other account in this.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        result => Ok(result?),
    }
}

fn is_mounted(layout: &Layout) -> bool {
    let id = |path: PathBuf| path.symlink_metadata().ok().map(|it| (it.dev(), it.ino()));
    id(layout.job_temp()).is_some_and(|it| Some(it) == id(mount_point(layout)))
}

fn mount_point(layout: &Layout) -> PathBuf {
    let root = layout.root.canonicalize().unwrap_or_else(|_| layout.root.clone());
    PathBuf::from(format!(
        "/tmp/drigs-{:.8}",
        blake3::hash(root.as_os_str().as_encoded_bytes()).to_hex().as_str()
    ))
}

fn create(dir: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| fs::set_permissions(dir, Permissions::from_mode(0o711))),
    }
}
