//! Expands shell wildcards in the paths of artifacts.

use std::{
    ffi::OsStr,
    io::{self, ErrorKind},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use crate::system::sys::matches_pattern;
use drigs_client::blob::{self, Root};

const MAX_MATCHES: usize = 100_000;

/// Returns the paths below `root` that match `pattern`. Returns the pattern itself if it is an existing path or matches nothing.
/// Also returns the directories that could not be searched, so that the upload reports them.
pub fn expand(root: Root<'_>, pattern: &Path) -> blob::Result<Vec<PathBuf>> {
    if !has_wildcard(pattern.as_os_str()) || root.dir.symlink_metadata(pattern).is_ok() {
        return Ok(vec![pattern.to_owned()]);
    }
    let (mut found, mut unreadable) = (vec![PathBuf::new()], Vec::new());
    for part in pattern {
        for parent in std::mem::take(&mut found) {
            match add_matches(root, &parent, part, &mut found) {
                Err(error)
                    if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
                {
                    unreadable.push(parent)
                }
                Ok(()) | Err(_) => {}
            }
            if found.len() + unreadable.len() > MAX_MATCHES {
                return Err(blob::Error::Refused(format!(
                    "`{}` matches more than {MAX_MATCHES} paths; specify the directory that contains them instead",
                    pattern.display()
                )));
            }
        }
    }
    found.append(&mut unreadable);
    Ok(if found.is_empty() { vec![pattern.to_owned()] } else { found })
}

/// Adds to `found` the paths in the directory `parent` whose names match `part`, one component of a wildcard pattern.
fn add_matches(
    root: Root<'_>,
    parent: &Path,
    part: &OsStr,
    found: &mut Vec<PathBuf>,
) -> io::Result<()> {
    let real = root.resolve(parent)?.ok_or(ErrorKind::PermissionDenied)?;
    if !has_wildcard(part) {
        return root.dir.symlink_metadata(real.join(part)).map(|_| found.push(parent.join(part)));
    }
    for entry in root.dir.read_dir(Path::new(".").join(real))? {
        let name = entry?.file_name();
        if found.len() <= MAX_MATCHES && matches_pattern(part.as_bytes(), name.as_bytes()) {
            found.push(parent.join(name));
        }
    }
    Ok(())
}

fn has_wildcard(text: &OsStr) -> bool {
    text.as_bytes().iter().any(|byte| b"*?[".contains(byte))
}
