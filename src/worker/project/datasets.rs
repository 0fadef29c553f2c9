//! Fills datasets on this worker, and makes them read-only for jobs.
//!
//! A dataset's [`Entry`] has its contents in `data`, and the empty file `complete` once they are whole and on disk. The directory is
//! filled in place, so that absolute links stay valid. Whoever fills it holds the lock of `NAME.fill`.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown},
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, FileType, Uid, chownat};

use super::{
    Entry, cache,
    command::{as_user, cannot, notice, run, strict_shell},
    settings::LocalDataset,
};
use crate::{
    attempt_dir::{DataDir, allow_traversal, create_owned_dir, remove_tree},
    driver::env::{is_inherited, is_proxy},
    system::{
        account::Account,
        sys::{self, SingleThreaded, error_text},
        tree::{self, Next},
    },
};
use drigs_core::model::{Dataset, DatasetSource};

pub const FILL_LOCK: &str = ".fill";

/// Returns the dataset's entry, unless it is a directory that the worker already has.
pub fn entry(data: &DataDir, dataset: &Dataset) -> Option<Entry> {
    let is_cached = !matches!(dataset.source, DatasetSource::Path(_));
    is_cached.then(|| Entry::of_dataset(data, &dataset.directory_name()))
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

/// Gives the files of a shared dataset to root, so that its owner's other jobs cannot change it for everyone.
fn disown(dir: &Path, owner: &Account) -> io::Result<()> {
    lchown(dir, Some(0), Some(0))?;
    let mut result = Ok(());
    tree::walk(dir, &mut |parent, name, stat| {
        // A hard link may also have a name outside the dataset.
        if stat.st_uid == owner.uid
            && (stat.st_nlink == 1 || FileType::from_raw_mode(stat.st_mode).is_dir())
        {
            result =
                result.and(chownat(parent, name, Some(Uid::ROOT), None, AtFlags::SYMLINK_NOFOLLOW));
        }
        Next::Enter
    })?;
    Ok(result?)
}

/// Fills the datasets that are not complete, and checks that the job's `account` can read all of them. For a job outside a
/// container, also mounts them read-only. Call it in the job's process, before it gives up the worker's rights.
pub fn provide(
    proof: &SingleThreaded,
    datasets: &[LocalDataset],
    account: Option<&Account>,
    in_container: bool,
) -> Result<(), String> {
    for local in datasets {
        let id = &local.dataset.id;
        let readable =
            || fs::read_dir(&local.path).map(drop).map_err(|it| cannot("read", &local.path, &it));
        let provided = local.fill(proof).and_then(|()| as_user(proof, account, readable));
        provided.map_err(|cause| format!("cannot provide the dataset {id}: {cause}"))?;
    }
    if in_container || datasets.is_empty() {
        return Ok(());
    }
    // Permissions alone do not stop root, nor a `chmod` by the files' owner.
    let isolated = sys::unshare_mounts();
    for LocalDataset { dataset, path, entry, .. } in datasets {
        match &isolated {
            Ok(()) => sys::mount_read_only(path).map_err(|it| cannot("mount", path, &it))?,
            Err(_) if entry.is_some() && !rustix::process::geteuid().is_root() => {}
            Err(error) => notice(&format!(
                "only its permissions protect the dataset {}, because this worker cannot mount it read-only: {}",
                dataset.id,
                error_text(error)
            )),
        }
    }
    Ok(())
}

impl LocalDataset {
    /// `owner` is the account of the dataset's owner, if it was looked up.
    pub fn new(data: &DataDir, dataset: &Dataset, owner: Option<Option<Account>>) -> Self {
        LocalDataset {
            dataset: dataset.clone(),
            path: path(data, dataset),
            entry: entry(data, dataset),
            may_fill: owner.is_some(),
            owner: owner.flatten(),
        }
    }

    fn fill(&self, proof: &SingleThreaded) -> Result<(), String> {
        let is_incomplete = |entry: &&Entry| entry.completed_at().is_none();
        let Some(entry) = self.entry.as_ref().filter(is_incomplete) else { return Ok(()) };
        let id = &self.dataset.id;
        let (DatasetSource::Command(script), true) = (&self.dataset.source, self.may_fill) else {
            return Err(String::from("it was removed from this worker while the job was starting"));
        };
        let unwritable = |error| cannot("write to", entry.path(), &error);
        let wait = || notice(&format!("waiting for another task that fills the dataset {id}"));
        let _lock = cache::lock(&entry.sibling(FILL_LOCK), wait).map_err(unwritable)?;
        if !is_incomplete(&entry) {
            return Ok(());
        }
        notice(&format!("filling the dataset {id}"));
        let owner = self.owner.as_ref();
        reset(entry).and_then(|()| create_owned_dir(&self.path, owner)).map_err(unwritable)?;
        let filled = as_user(proof, owner, || {
            // The contents must not depend on the job, which may also be another user's.
            let inherited = std::env::vars_os().filter(|(name, _)| {
                name.to_str().is_some_and(|name| is_inherited(name) || is_proxy(name))
            });
            let mut command = strict_shell(script);
            command.envs(inherited).envs(owner.into_iter().flat_map(Account::env));
            run(command.current_dir(&self.path), "its command")?;
            seal(&self.path, self.dataset.shared).map_err(|it| cannot("protect", &self.path, &it))
        });
        let sharer = owner.filter(|_| self.dataset.shared);
        let publish = || {
            sharer.map_or(Ok(()), |it| disown(&self.path, it)).and_then(|()| entry.mark_complete())
        };
        let filled = filled.and_then(|()| publish().map_err(unwritable));
        // The periodic cleanup tries again.
        filled.inspect_err(|_| _ = remove_tree(entry.path()))
    }
}
