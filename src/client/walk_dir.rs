//! Lists a directory tree by its paths. It is not for a tree that another user can change meanwhile: a link that replaces a
//! directory would be followed.

use std::{
    fs::Metadata,
    io,
    path::{Path, PathBuf},
};

use walkdir::{DirEntry, WalkDir};

/// Yields `root` and everything below it, each directory before its contents. Follows no link. An error is the system's own, and the
/// walk continues after it.
pub fn walk_dir(root: &Path) -> impl Iterator<Item = io::Result<(PathBuf, Metadata)>> + use<> {
    let read = |entry: DirEntry| entry.metadata().map(|it| (entry.into_path(), it));
    WalkDir::new(root).follow_root_links(false).into_iter().map(move |entry| {
        entry.and_then(read).map_err(|it| it.into_io_error().expect("only links make loops"))
    })
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn parents_come_first_and_no_link_is_followed() {
        let root = tempfile::tempdir().unwrap();
        let [dir, child, link] = ["a", "a/b", "a/b/link"].map(|it| root.path().join(it));
        fs::create_dir_all(&child).unwrap();
        symlink(&dir, &link).unwrap();
        let list = |root: &Path| {
            Vec::from_iter(walk_dir(root).map(Result::unwrap).map(|(path, it)| (path, it.is_dir())))
        };
        assert_eq!(list(&link), [(link.clone(), false)]);
        assert_eq!(list(&dir), [(dir.clone(), true), (child, true), (link, false)]);
        let error = walk_dir(&dir.join("missing")).next().unwrap().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::NOENT.raw_os_error()));
    }
}
