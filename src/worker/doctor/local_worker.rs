//! Checks the controllers through the records of this machine's worker. A worker's token does not allow client calls, so on a
//! machine without client settings these records are all that is known about the cluster.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use super::{Check, check::CONTROLLERS};
use crate::agent::connection::identity::Identity;
use crate::data::{attempt_dir::DataDir, contact::last_contact};
use crate::system::clock::{self, BootTime};
use drigs_core::model::Millis;

/// The data directories of a worker that was started here with its defaults, and of the packaged service.
const DATA_DIRS: [&str; 2] = ["drigs-data/worker", "/var/lib/drigs/worker"];
/// Time without contact after which a worker counts as disconnected. It spans several heartbeats.
const MAX_SILENCE: Millis = Millis::from_secs(30);

/// Checks the worker in `data_dir`, or else in a default directory. Returns `None` if no worker there has joined a cluster.
pub(super) fn check(data_dir: Option<PathBuf>) -> Option<Check> {
    let dirs = data_dir.map_or_else(|| DATA_DIRS.map(PathBuf::from).to_vec(), |dir| vec![dir]);
    dirs.iter().find_map(|dir| check_dir(dir, BootTime::now()))
}

fn check_dir(dir: &Path, now: BootTime) -> Option<Check> {
    let identity = match Identity::read(dir) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && dir.is_dir() => {
            let message = format!(
                "no controllers are configured, and this user cannot read the worker's records in {}; run the check as root, or after `drigs login`",
                dir.display()
            );
            return Some(Check::skipped(CONTROLLERS, message));
        }
        read => read.ok().filter(|identity| identity.cluster_id.is_some())?,
    };
    let contact = last_contact(&DataDir::at(dir), &clock::boot_id().ok()?);
    let silence = contact.filter(|at| *at != BootTime::default()).map(|at| now.since(at));
    let (dir, controllers) = (dir.display(), identity.controllers.join(", "));
    Some(match silence {
        Some(silence) if silence <= MAX_SILENCE => Check::ok(
            CONTROLLERS,
            format!(
                "the worker in {dir} reached the leader of {controllers} {silence} ago; after `drigs login`, this checks each controller"
            ),
        ),
        _ => {
            let since = silence.map_or(String::from("since boot"), |it| format!("for {it}"));
            Check::error(
                CONTROLLERS,
                format!("the worker in {dir} has not reached a leader of {controllers} {since}"),
                "start the worker, or look for the cause in its log: journalctl -u drigs-worker",
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{data::contact::Contact, doctor::Status};

    #[test]
    fn a_joined_worker_is_judged_by_its_last_contact() {
        let root = tempfile::tempdir().unwrap();
        let (dir, boot_id, at) = (root.path(), clock::boot_id().unwrap(), BootTime(5_000));
        let status = |now| check_dir(dir, now).map(|check| check.status);
        assert_eq!(status(at), None);
        let mut identity = Identity::load(dir, &boot_id).unwrap();
        let mut contact = Contact::open(&DataDir::at(dir), &boot_id).unwrap();
        assert_eq!(status(at), None, "the worker has never joined");
        (identity.cluster_id, identity.controllers) = (Some("c".into()), vec!["ctl:7171".into()]);
        identity.save(dir).unwrap();
        assert_eq!(status(at), Some(Status::Error));
        contact.record(at).unwrap();
        assert_eq!(status(at + MAX_SILENCE), Some(Status::Ok));
        assert_eq!(status(at + MAX_SILENCE + Millis(1)), Some(Status::Error));
        assert!(check_dir(dir, at).unwrap().message.contains("ctl:7171"));
    }
}
