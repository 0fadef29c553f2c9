//! Creates files that other users cannot read.

use std::fs::{File, OpenOptions};
use std::{io, os::unix::fs::OpenOptionsExt as _, path::Path};

/// Creates or truncates a file with mode 0600, because other users may be able to traverse its directory.
pub fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}
