//! Walks and deletes the directory trees that jobs make. A tree can have any depth, and can change meanwhile, so these functions use
//! no recursion, no long path and only a few descriptors. They follow no link, and they block.

use std::{
    ffi::{CStr, CString},
    fs, io,
    os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat, chmod, fstat, openat, statat, unlinkat},
    io::Errno,
};

use super::space::Amount;

/// What a walk does after it has visited an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Enters the entry, if it is a directory.
    Enter,
    Skip,
    Stop,
}

/// An open directory, and its inode.
pub type Parent<'a> = (BorrowedFd<'a>, u64);

/// A directory between the root and the current one.
struct Level {
    id: (u64, u64),
    name: CString,
    unvisited: Vec<CString>,
}

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Calls `visit` with the parent, name and status of everything below `root` on its file system. Leaves out what it cannot read.
///
/// # Errors
/// `root` cannot be read, or a directory was moved during the walk.
pub fn walk(
    root: &Path,
    visit: &mut dyn FnMut(BorrowedFd<'_>, &CStr, &Stat) -> Next,
) -> io::Result<()> {
    walk_with_inodes(root, &mut |(parent, _), name, stat| visit(parent, name, stat))
}

/// Like [`walk`], and also passes the parent's inode.
///
/// # Errors
/// As for [`walk`].
pub fn walk_with_inodes(
    root: &Path,
    visit: &mut dyn FnMut(Parent<'_>, &CStr, &Stat) -> Next,
) -> io::Result<()> {
    let root = openat(CWD, root, DIRECTORY, Mode::empty())?;
    let device = fstat(&root)?.st_dev;
    let mut visit = |parent: Parent<'_>, name: &CStr| {
        let stat =
            statat(parent.0, name, AtFlags::SYMLINK_NOFOLLOW).ok().filter(|it| it.st_dev == device);
        stat.map_or(Next::Skip, |stat| match visit(parent, name, &stat) {
            Next::Enter if !FileType::from_raw_mode(stat.st_mode).is_dir() => Next::Skip,
            next => next,
        })
    };
    traverse(root, &mut visit, &mut |_, _| ())
}

/// Returns the disk usage of everything below `root`. A file with several links there counts once.
///
/// # Errors
/// As for [`walk`].
pub fn usage(root: &Path) -> io::Result<Amount> {
    let (mut total, mut linked) = (Amount::default(), std::collections::BTreeSet::new());
    walk(root, &mut |_, _, stat| {
        if stat.st_nlink == 1 || linked.insert(stat.st_ino) {
            total += Amount::of_file(stat.st_blocks.unsigned_abs());
        }
        Next::Enter
    })?;
    Ok(total)
}

/// Deletes `path` and everything below it, also in directories without permissions. Enters no mount point. A missing path is no error.
///
/// # Errors
/// Something cannot be deleted. The rest is deleted anyway.
pub fn remove(path: &Path) -> io::Result<()> {
    let name = CString::new(path.as_os_str().as_encoded_bytes())?;
    if remove_entry(CWD, &name)? == Next::Skip {
        return Ok(());
    }
    let mut failure = None;
    let mut visit = |(parent, _): Parent<'_>, name: &CStr| {
        remove_entry(parent, name)
            .inspect_err(|errno| _ = failure.get_or_insert(*errno))
            .unwrap_or(Next::Skip)
    };
    let removed = openat(CWD, path, DIRECTORY, Mode::empty())
        .map_err(io::Error::from)
        .and_then(|root| {
            traverse(root, &mut visit, &mut |parent, name| {
                _ = unlinkat(parent, name, AtFlags::REMOVEDIR)
            })
        })
        .and_then(|()| fs::remove_dir(path));
    match removed {
        // Another thread deletes the same tree.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|error| failure.map_or(error, io::Error::from)),
    }
}

/// Deletes a file or an empty directory, or else makes the directory writable. `rmdir` of a mount point fails with `EBUSY`, also of
/// a bind mount from the same file system.
fn remove_entry(parent: BorrowedFd<'_>, name: &CStr) -> Result<Next, Errno> {
    let removed = match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(parent, name, AtFlags::REMOVEDIR),
        other => other,
    };
    match removed {
        Ok(()) | Err(Errno::NOENT) => Ok(Next::Skip),
        Err(Errno::NOTEMPTY | Errno::EXIST) => {
            if let Ok(dir) = openat(parent, name, DIRECTORY | OFlags::PATH, Mode::empty())
                && fstat(&dir)?.st_mode & 0o700 != 0o700
            {
                // By name, `chmod` would follow a link that has replaced the directory.
                chmod(format!("/proc/self/fd/{}", dir.as_raw_fd()), Mode::RWXU)?;
            }
            Ok(Next::Enter)
        }
        Err(errno) => Err(errno),
    }
}

/// Calls `visit` for each entry, and `leave` for each directory that it has entered and finished.
fn traverse(
    mut current: OwnedFd,
    visit: &mut dyn FnMut(Parent<'_>, &CStr) -> Next,
    leave: &mut dyn FnMut(BorrowedFd<'_>, &CStr),
) -> io::Result<()> {
    let id = |dir: &OwnedFd| fstat(dir).map(|it| (it.st_dev, it.st_ino));
    let mut levels = Vec::new();
    let mut entered = Some((CString::default(), Dir::read_from(&current)?));
    loop {
        if let Some((name, entries)) = entered.take() {
            let (id, mut unvisited) = (id(&current)?, Vec::new());
            for entry in
                entries.map_while(Result::ok).filter(|it| ![c".", c".."].contains(&it.file_name()))
            {
                match visit((current.as_fd(), id.1), entry.file_name()) {
                    Next::Enter => unvisited.push(entry.file_name().to_owned()),
                    Next::Skip => {}
                    Next::Stop => return Ok(()),
                }
            }
            levels.push(Level { id, name, unvisited });
        }
        if let Some(name) = levels.last_mut().and_then(|it| it.unvisited.pop()) {
            if let Ok(child) = openat(&current, &name, DIRECTORY, Mode::empty())
                && let Ok(entries) = Dir::read_from(&child)
            {
                (current, entered) = (child, Some((name, entries)));
            }
            continue;
        }
        let (Some(finished), Some(parent)) = (levels.pop(), levels.last()) else { return Ok(()) };
        current = openat(&current, c"..", DIRECTORY, Mode::empty())?;
        if id(&current)? != parent.id {
            return Err(io::Error::other("a directory in it was moved meanwhile"));
        }
        leave(current.as_fd(), &finished.name);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use rustix::{
        fs::mkdirat,
        process::{Uid, geteuid},
    };
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_tree_deeper_than_the_stack_and_the_open_file_limit_is_measured_and_deleted() {
        let root = TempDir::new().unwrap();
        let mut dir = openat(CWD, root.path(), DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..33_000 {
            mkdirat(&dir, "a", Mode::RWXU).unwrap();
            dir = openat(&dir, "a", DIRECTORY, Mode::empty()).unwrap();
        }
        drop(dir);
        assert_eq!(usage(root.path()).unwrap().inodes, 33_000);
        remove(root.path()).unwrap();
        assert!(!root.path().exists());
    }

    #[test]
    fn any_tree_is_deleted_and_nothing_outside_it() {
        let check = |seed| {
            let (mut rng, root) = (StdRng::seed_from_u64(seed), TempDir::new().unwrap());
            let mut dirs = vec![root.path().join("tree")];
            fs::create_dir(&dirs[0]).unwrap();
            fs::write(root.path().join("outside"), "kept").unwrap();
            for number in 0..60 {
                let path = dirs[rng.random_range(0..dirs.len())].join(format!("-\n{number}"));
                match rng.random_range(0..4) {
                    0 => symlink(root.path(), path).unwrap(),
                    1 => fs::hard_link(root.path().join("outside"), path).unwrap(),
                    _ => dirs.push(fs::create_dir(&path).map(|()| path).unwrap()),
                }
            }
            for dir in dirs.iter().rev() {
                fs::set_permissions(dir, fs::Permissions::from_mode(rng.random_range(0..8) << 6))
                    .unwrap();
            }
            assert!(usage(root.path()).is_ok_and(|it| it.inodes <= 62), "seed {seed}");
            remove(&dirs[0]).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            assert_eq!(usage(root.path()).unwrap().inodes, 1, "seed {seed}");
            assert_eq!(fs::read(root.path().join("outside")).unwrap(), b"kept");
        };
        let unprivileged = move || {
            if geteuid().is_root() {
                rustix::thread::set_thread_res_uid(None, Uid::from_raw(65_534), None).unwrap();
            }
            (0..100).for_each(check);
        };
        std::thread::spawn(unprivileged).join().unwrap();
    }

    #[test]
    fn a_bind_mount_keeps_its_contents_and_the_rest_is_deleted() {
        let root = TempDir::new().unwrap();
        let path = root.path().to_owned();
        for name in ["a", "mounted", "z"] {
            fs::create_dir_all(path.join(name).join("inner")).unwrap();
        }
        let check = move || {
            if crate::system::sys::unshare_mounts().is_err() {
                return test_support::skip("needs root");
            }
            let mut mount = std::process::Command::new("mount");
            assert!(
                mount
                    .current_dir(&path)
                    .args(["--bind", "mounted", "mounted"])
                    .status()
                    .unwrap()
                    .success()
            );
            assert_eq!(remove(&path).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
            assert!(path.join("mounted/inner").exists() && usage(&path).unwrap().inodes == 2);
        };
        std::thread::spawn(check).join().unwrap();
    }
}
