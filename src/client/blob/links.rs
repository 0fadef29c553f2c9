//! Decides where the symbolic links of a transferred directory lead, without looking outside that directory.

use std::{
    io,
    path::{Component, Path, PathBuf},
};

use cap_std::fs::Dir;
use rustix::io::Errno;

/// Maximum number of symbolic links in one lookup, as in Linux.
const MAX_LINKS: usize = 40;

/// The directory that a transfer is confined to.
#[derive(Clone, Copy, Debug)]
pub struct Root<'a> {
    pub dir: &'a Dir,
    /// The absolute paths by which programs have known the directory. An absolute link stays inside if it starts with one of them.
    pub names: &'a [PathBuf],
}

/// A path that was requested for a transfer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Requested {
    /// The path that it has in the transfer.
    pub path: PathBuf,
    /// The same path, with its symbolic links followed.
    pub real: PathBuf,
}

impl<'a> From<&'a Dir> for Root<'a> {
    fn from(dir: &'a Dir) -> Root<'a> {
        Root { dir, names: &[] }
    }
}

impl Root<'_> {
    /// Follows the symbolic links in `path`. Returns the real path below the directory, or `None` if `path` leaves it.
    ///
    /// # Errors
    /// A component does not exist or cannot be read, or the links form a loop.
    pub fn resolve(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        let (mut real, mut rest, mut links) = (PathBuf::new(), path.to_owned(), 0);
        loop {
            let mut components = rest.components();
            let Some(first) = components.next() else { return Ok(Some(real)) };
            let mut next = components.as_path().to_owned();
            match first {
                Component::RootDir | Component::Prefix(_) => {
                    let Some(inside) = self.strip_name(&rest) else { return Ok(None) };
                    (real, next) = (PathBuf::new(), inside.to_owned());
                }
                Component::ParentDir if !real.pop() => return Ok(None),
                Component::ParentDir | Component::CurDir => {}
                Component::Normal(name) => {
                    let child = real.join(name);
                    if !self.dir.symlink_metadata(&child)?.file_type().is_symlink() {
                        real = child;
                    } else if links < MAX_LINKS {
                        links += 1;
                        next = self.dir.read_link_contents(&child)?.join(next);
                    } else {
                        return Err(Errno::LOOP.into());
                    }
                }
            }
            rest = next;
        }
    }

    /// Rewrites the `target` of the link at `path`, which is below `requested`, to the form that
    /// [`link_destination`](super::Entry::link_destination) accepts. Returns `None` if the link leaves the directory.
    pub(super) fn relative_target(
        &self,
        requested: &Requested,
        path: &Path,
        target: &Path,
    ) -> Option<PathBuf> {
        let link = requested.real.join(path.strip_prefix(&requested.path).ok()?);
        let mut destination = self.normalize(&link.parent()?.join(target))?;
        if let Ok(below) = destination.strip_prefix(&requested.real) {
            destination = requested.path.join(below);
        }
        Some(link_target(path.parent()?, &destination))
    }

    /// Makes `path` relative to the directory, and removes `..`. Follows only the links before the last `..`, so the rest of the
    /// path need not exist.
    fn normalize(&self, path: &Path) -> Option<PathBuf> {
        let path = if path.is_absolute() { self.strip_name(path)? } else { path };
        let parts = Vec::from_iter(path.components().filter(|it| *it != Component::CurDir));
        let last_parent = parts.iter().rposition(|it| *it == Component::ParentDir);
        let (head, tail) = parts.split_at(last_parent.map_or(0, |at| at + 1));
        let mut normalized = self.resolve(&PathBuf::from_iter(head)).ok()??;
        normalized.extend(tail);
        Some(normalized)
    }

    fn strip_name<'p>(&self, path: &'p Path) -> Option<&'p Path> {
        let mut names = self.names.iter().filter(|name| name.is_absolute());
        names.find_map(|name| path.strip_prefix(name).ok())
    }
}

/// Returns the relative target for a link in the directory `from` to `destination`. Both are normalized paths in a transfer.
pub fn link_target(from: &Path, destination: &Path) -> PathBuf {
    let shared = from.iter().zip(destination).take_while(|(a, b)| a == b).count();
    let up = from.iter().skip(shared).map(|_| Component::ParentDir.as_os_str());
    let target: PathBuf = up.chain(destination.iter().skip(shared)).collect();
    if target.as_os_str().is_empty() { PathBuf::from(".") } else { target }
}

/// Returns the note for a link that a transfer leaves out.
pub(super) fn skipped_link(path: &Path, target: &Path) -> String {
    format!(
        "skipped the symbolic link `{}` -> `{}`: it points outside the directory being copied",
        path.display(),
        target.display()
    )
}
