//! Fills datasets on this worker, and makes them read-only for jobs.

use std::{
    fs::{self},
    io,
    os::unix::fs::lchown,
    path::Path,
};

use rustix::fs::{AtFlags, FileType, Uid, chownat};

use super::command::{SetupError, as_user, cannot, notice, run, strict_shell};
use super::dataset_check::Check;
use crate::data::attempt_dir::{create_owned_dir, remove_tree};
use crate::data::cache;
use crate::data::datasets::{FILL_LOCK, reset, seal};
use crate::data::settings::setup::{Entry, LocalDataset};
use crate::system::account::{Account, with_file_access};
use crate::system::sys::{self, SingleThreaded, error_text};
use crate::system::tree::{self, Next};
use drigs_core::model::DatasetSource;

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

/// Fills the datasets that are not complete, and checks that the job's account can read all of them. For a job outside a
/// container, also mounts them read-only. Call it in the job's process, before it gives up the worker's rights.
pub fn provide(
    check: &Check<'_>,
    datasets: &[LocalDataset],
    in_container: bool,
) -> Result<(), SetupError> {
    let Check { proof, account, .. } = *check;
    for local in datasets {
        let id = &local.dataset.id;
        let readable =
            || fs::read_dir(&local.path).map(drop).map_err(|it| cannot("read", &local.path, &it));
        let provided =
            local.fill(proof).and_then(|is_new| as_user(proof, account, readable).map(|()| is_new));
        check.run(
            local,
            provided.map_err(|cause| format!("cannot provide the dataset {id}: {cause}"))?,
        )?;
    }
    if in_container || datasets.is_empty() {
        return Ok(());
    }
    // Permissions alone do not stop root, nor a `chmod` by the files' owner.
    let isolated = sys::unshare_mounts();
    for LocalDataset { dataset, path, entry, .. } in datasets {
        let mounted = isolated.as_ref().map_err(error_text).and_then(|()| {
            // Under NFS's root_squash, the job's user can reach paths that root cannot.
            with_file_access(account, || sys::mount_read_only(path)).map_err(|it| error_text(&it))
        });
        match mounted {
            Ok(()) => {}
            Err(_) if entry.is_some() && !rustix::process::geteuid().is_root() => {}
            Err(cause) => notice(&format!(
                "only its permissions protect the dataset {}, because this worker cannot mount it read-only: {cause}",
                dataset.id
            )),
        }
    }
    Ok(())
}

impl LocalDataset {
    /// Returns whether it has run the dataset's command.
    fn fill(&self, proof: &SingleThreaded) -> Result<bool, String> {
        let is_incomplete = |entry: &&Entry| entry.completed_at().is_none();
        let Some(entry) = self.entry.as_ref().filter(is_incomplete) else { return Ok(false) };
        let id = &self.dataset.id;
        let (DatasetSource::Command(script), true) = (&self.dataset.source, self.may_fill) else {
            return Err(String::from("it was removed from this worker while the job was starting"));
        };
        let unwritable = |error| cannot("write to", entry.path(), &error);
        let wait = || notice(&format!("waiting for another task that fills the dataset {id}"));
        let _lock = cache::lock(&entry.sibling(FILL_LOCK), wait).map_err(unwritable)?;
        if !is_incomplete(&entry) {
            return Ok(false);
        }
        notice(&format!("filling the dataset {id}"));
        let owner = self.owner.as_ref();
        reset(entry).and_then(|()| create_owned_dir(&self.path, owner)).map_err(unwritable)?;
        let filled = as_user(proof, owner, || {
            // The contents must not depend on the job, which may also be another user's.
            let mut command = strict_shell(script);
            command.envs(&self.env).envs(owner.into_iter().flat_map(Account::env));
            run(command.current_dir(&self.path), "its command")?;
            seal(&self.path, self.dataset.shared).map_err(|it| cannot("protect", &self.path, &it))
        });
        let sharer = owner.filter(|_| self.dataset.shared);
        let publish = || {
            sharer.map_or(Ok(()), |it| disown(&self.path, it)).and_then(|()| entry.mark_complete())
        };
        let filled = filled.and_then(|()| publish().map_err(unwritable));
        // The periodic cleanup tries again.
        filled.inspect_err(|_| _ = remove_tree(entry.path())).map(|()| true)
    }
}
