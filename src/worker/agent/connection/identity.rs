//! The worker's identity, generated on first start and stored in the data directory.

use std::{
    fs,
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use drigs_core::model::{AssignmentStamp, Epoch, RenewalGrant, is_default};

/// The contents of `worker.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub uuid: Uuid,
    /// The kernel's boot id when the worker last started. If it changes, the machine has rebooted and all its jobs are gone. The
    /// worker then increments `epoch`.
    pub boot_id: String,
    pub epoch: Epoch,
    /// The worker's cluster, set when a controller first accepts the worker.
    pub cluster_id: Option<String>,
    /// The Raft term and log index at which a leader last told this worker which attempts to run. Saved so that the worker
    /// ignores leaders of earlier terms, even after a restart.
    pub stamp: AssignmentStamp,
    /// The last known controller addresses. They let a restarted worker find the cluster even if all controllers given with
    /// `--join` have been replaced.
    #[serde(default)]
    pub controllers: Vec<String>,
    /// The controllers that renew this worker's run lease, its time-limited permission to keep executing jobs. Saved so that jobs
    /// keep running if the worker daemon restarts while the cluster has no leader.
    #[serde(default, skip_serializing_if = "is_default")]
    pub renewal: RenewalGrant,
    /// The inode number of the data directory, which changes if the directory is copied. A worker must not start from a copy: it
    /// would have the original worker's identity, and could run that worker's jobs a second time.
    #[serde(default)]
    pub(crate) home: Option<u64>,
}

/// An identity conflict that an operator must resolve. Restarting the worker does not help.
#[derive(Debug, thiserror::Error)]
pub enum IdentityConflict {
    #[error(
        "{} was copied from another data directory, and workers cannot share an identity: start a new worker with an empty directory. \
         If the directory was moved and nothing runs at the old location, set `home` to null in that file",
        .0.display()
    )]
    Copied(PathBuf),
    /// Jobs are running from the data directory, but its `worker.json` is missing. Generating a new identity would make this
    /// worker take over another worker's jobs.
    #[error(
        "the data directory {0} has no identity file ({FILE}), but jobs run from it (running jobs: {1}). If it is a copy of another worker's directory, start with an empty directory instead; \
         if its {FILE} was lost, stop the jobs first: `drigs worker stop-all --data-dir {0}`"
    )]
    Orphans(String, usize),
}

const FILE: &str = "worker.json";
/// An empty file with which a machine agent [pins](drigs_client::rpc::session::Hello::is_pinned) its worker.
pub const PINNED: &str = "pinned";
/// Name of a preallocated file that lets the worker save its identity even on a full disk.
const SPARE: &str = "worker.json.new";
/// Size in bytes to which `worker.json` and its preallocated replacement are padded, so that saving needs no new disk space.
const SIZE: usize = 4096;

fn spare(dir: &Path) -> std::io::Result<fs::File> {
    let file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(dir.join(SPARE))?;
    if file.metadata()?.len() < SIZE as u64 {
        file.write_all_at(&[b' '; SIZE], 0)?;
    }
    Ok(file)
}

impl Identity {
    /// Whether `dir` contains a worker identity.
    pub fn exists(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }

    /// Reads the identity in `dir` without changing anything.
    pub fn read(dir: &Path) -> std::io::Result<Identity> {
        Ok(serde_json::from_slice(&fs::read(dir.join(FILE))?)?)
    }

    /// Fails if the identity in `dir` was copied from another directory.
    pub fn check_home(dir: &Path) -> Result<(), IdentityConflict> {
        match (Identity::read(dir), fs::metadata(dir)) {
            (Ok(Identity { home: Some(home), .. }), Ok(found)) if found.ino() != home => {
                Err(IdentityConflict::Copied(dir.join(FILE)))
            }
            _ => Ok(()),
        }
    }

    /// Loads the worker's identity, or generates it on first start. If the machine has rebooted, increments the identity's
    /// `epoch` counter, because no earlier job is still running.
    ///
    /// # Errors
    /// The file cannot be read, parsed or written, or was copied from another data directory.
    pub fn load(dir: &Path, boot_id: &str) -> anyhow::Result<Identity> {
        let path = dir.join(FILE);
        let home =
            fs::metadata(dir).with_context(|| format!("cannot read {}", dir.display()))?.ino();
        let written: Option<Identity> = match fs::read(&path) {
            Ok(bytes) => Some(serde_json::from_slice(&bytes).with_context(|| {
                format!("{} is damaged; delete it to join as a new worker", path.display())
            })?),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => bail!("cannot read {}: {error}", path.display()),
        };
        let mut identity = written.clone().unwrap_or_else(|| Identity {
            uuid: Uuid::new_v4(),
            boot_id: boot_id.to_owned(),
            epoch: Epoch(1),
            cluster_id: None,
            stamp: AssignmentStamp::default(),
            controllers: Vec::new(),
            renewal: RenewalGrant::default(),
            home: None,
        });
        Identity::check_home(dir)?;
        identity.home = Some(home);
        if identity.boot_id != boot_id {
            identity.boot_id = boot_id.to_owned();
            identity.epoch = Epoch(identity.epoch.0 + 1);
        }
        if written.as_ref() == Some(&identity) {
            // Nothing changed, so a full disk is not an error. Try to reserve space for later saves.
            let _ = spare(dir);
        } else {
            identity.save(dir)?;
        }
        Ok(identity)
    }

    /// Saves the identity atomically. Swaps the file with a preallocated spare, so that saving works on a full disk.
    pub fn save(&self, dir: &Path) -> anyhow::Result<()> {
        let (temp, path) = (dir.join(SPARE), dir.join(FILE));
        let write = || {
            let mut text = serde_json::to_vec_pretty(self)?;
            text.resize(text.len().max(SIZE), b' ');
            let file = spare(dir)?;
            file.write_all_at(&text, 0)?;
            file.set_len(text.len() as u64)?;
            file.sync_all()?;
            // Some file systems do not support `RENAME_EXCHANGE`.
            if renameat_with(CWD, &temp, CWD, &path, RenameFlags::EXCHANGE).is_err() {
                fs::rename(&temp, &path)?;
            }
            fs::File::open(dir)?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copied_identity_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let (original, copy) = (root.path().join("original"), root.path().join("copy"));
        fs::create_dir(&original).unwrap();
        fs::create_dir(&copy).unwrap();
        let identity = Identity::load(&original, "boot").unwrap();
        assert_eq!(Identity::load(&original, "boot").unwrap(), identity);
        fs::copy(original.join(FILE), copy.join(FILE)).unwrap();
        let refused = Identity::load(&copy, "boot").unwrap_err().to_string();
        assert!(refused.contains("copied from another data directory"), "{refused}");

        let before = fs::metadata(original.join(FILE)).unwrap();
        Identity::load(&original, "boot").unwrap();
        let after = fs::metadata(original.join(FILE)).unwrap();
        assert_eq!(before.ino(), after.ino(), "an unchanged identity is not rewritten");
        let later = Identity { cluster_id: Some(String::from("c")), ..identity.clone() };
        for identity in [&later, &identity, &later, &identity] {
            identity.save(&original).unwrap();
            assert_eq!(Identity::load(&original, "boot").unwrap(), *identity);
        }

        let moved = root.path().join("moved");
        fs::rename(&original, &moved).unwrap();
        assert_eq!(Identity::load(&moved, "boot").unwrap(), identity, "a rename keeps the inode");
        // A file from an earlier version has no `home`, and adopts the current directory.
        let written = Identity { home: None, ..identity.clone() };
        fs::write(copy.join(FILE), serde_json::to_vec(&written).unwrap()).unwrap();
        let adopted = Identity::load(&copy, "boot").unwrap();
        assert_ne!(adopted.home, identity.home);
        assert_eq!(adopted.uuid, identity.uuid);
    }
}
