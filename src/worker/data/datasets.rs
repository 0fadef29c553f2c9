//! The datasets on this worker's disk.
//!
//! A dataset's [`Entry`] has its contents in `data`, and the empty file `complete` once they are whole and on disk. The directory is
//! filled in place, so that absolute links stay valid. Whoever fills it holds the lock of `NAME.fill`.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, fs::Permissions, io};

use super::attempt_dir::{DataDir, allow_traversal, remove_tree};
use super::{
    cache,
    settings::setup::{Entry, LocalDataset},
};
use crate::system::account::Account;
use crate::system::{env::is_inherited, network};
use drigs_core::model::{Collect as _, Dataset, DatasetSource, JobSpec};

pub const FILL_LOCK: &str = ".fill";

/// Returns the dataset's entry, unless it is a directory that the worker already has.
pub fn entry(data: &DataDir, dataset: &Dataset) -> Option<Entry> {
    let is_cached = !matches!(dataset.source, DatasetSource::Path(_));
    is_cached.then(|| Entry::of_dataset(data, &dataset.directory_name()))
}

pub fn entries(data: &DataDir, spec: &JobSpec) -> impl Iterator<Item = Entry> {
    spec.project().datasets.iter().filter_map(|it| entry(data, it.resolved.as_ref()?))
}

/// Returns the directory with the dataset's contents.
pub fn path(data: &DataDir, dataset: &Dataset) -> PathBuf {
    match &dataset.source {
        DatasetSource::Path(path) => PathBuf::from(path),
        DatasetSource::Stored { .. } | DatasetSource::Command(_) => {
            contents(&Entry::of_dataset(data, &dataset.directory_name()))
        }
    }
}

/// Returns the directory names of the complete datasets. Blocks.
pub fn complete(data: &DataDir) -> Vec<String> {
    let entries = fs::read_dir(Entry::of_dataset(data, "").path()).into_iter().flatten().flatten();
    let names = entries.filter_map(|it| it.file_name().into_string().ok());
    names.filter(|it| Entry::of_dataset(data, it).completed_at().is_some()).collect()
}

pub fn contents(entry: &Entry) -> PathBuf {
    entry.path().join(cache::DATA)
}

/// Replaces what an earlier fill left by an empty entry.
pub fn reset(entry: &Entry) -> io::Result<()> {
    remove_tree(entry.path())?;
    fs::create_dir(entry.path())?;
    allow_traversal(entry.path())
}

/// Removes the write permissions at and below `dir`. Only its own mode then decides who can read the contents.
pub fn seal(dir: &Path, shared: bool) -> io::Result<()> {
    seal_below(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(if shared { 0o555 } else { 0o500 }))
}

fn seal_below(dir: &Path) -> io::Result<()> {
    for found in fs::read_dir(dir)? {
        let found = found?;
        let (path, metadata) = (found.path(), found.metadata()?);
        // A hard link may also have a name outside the dataset, which must not become readable.
        let mode = match metadata.mode() {
            _ if metadata.is_symlink() => continue,
            mode if metadata.is_file() && metadata.nlink() > 1 => mode & 0o555,
            mode if metadata.is_dir() || mode & 0o111 != 0 => 0o555,
            _ => 0o444,
        };
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
        if metadata.is_dir() {
            seal_below(&path)?;
        }
    }
    Ok(())
}

impl LocalDataset {
    /// `owner` is the account of the dataset's owner, if it was looked up.
    pub fn new(data: &DataDir, dataset: &Dataset, owner: Option<Option<Account>>) -> Self {
        let env = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .filter(|(name, _)| is_inherited(name))
            .chain(network::variables())
            .filter(|_| owner.is_some())
            .into_map();
        LocalDataset {
            dataset: dataset.clone(),
            path: path(data, dataset),
            entry: entry(data, dataset),
            may_fill: owner.is_some(),
            owner: owner.flatten(),
            env,
        }
    }
}
