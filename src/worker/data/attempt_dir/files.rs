//! Unpacks the files submitted with a job (`--files`) into its working directory.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt, lchown},
    path::Path,
};

use crate::system::account::Account;
use drigs_core::model::Files;

pub const FILES: &str = "files";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobFiles {
    pub files: Files,
    /// The account that the job runs as, which will own the unpacked files; `None` for the worker's own user.
    pub owner: Option<Account>,
}

/// Extracts a zstd-compressed tar archive.
pub fn unpack(packed: &[u8], into: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(zstd::Decoder::new(packed)?);
    archive.set_preserve_mtime(false);
    archive.unpack(into)
}

/// Changes the owner of `path` recursively, without following symbolic links. Requires root.
pub fn chown_recursive(path: &Path, owner: &Account) -> io::Result<()> {
    // The owner gets a directory only after its contents, so cannot replace them meanwhile.
    let all: Vec<_> = drigs_client::walk_dir(path).collect::<io::Result<_>>()?;
    all.iter().rev().try_for_each(|(path, _)| lchown(path, Some(owner.uid), Some(owner.gid)))
}

/// Lets all users traverse `directory`, but not list it.
pub fn allow_traversal(directory: &Path) -> io::Result<()> {
    fs::set_permissions(directory, fs::Permissions::from_mode(0o711))
}

/// Creates a directory that only `owner` can enter, unless it exists. `None` is the worker's own user.
pub fn create_owned_dir(path: &Path, owner: Option<&Account>) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    owner.map_or(Ok(()), |owner| lchown(path, Some(owner.uid), Some(owner.gid)))
}
