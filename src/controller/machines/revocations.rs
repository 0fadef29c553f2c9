//! Exchanges the lab's [`Revocations`] with its machines.

use std::time::Duration;

use tracing::warn;

use crate::{calls::replica::Replica, raft::Raft};
use drigs_client::api::{
    ApiError,
    machines::{MachineHealth, files},
};
use drigs_client::durable;
use drigs_core::model::{LabChange, Problem, ProblemKind, revocations::Revocations};
use drigs_core::state::{Command, State};

const PAUSE: Duration = Duration::from_millis(10);

/// Applies a candidate's revocations on the leader, and returns the cluster's if they then differ.
pub async fn exchange(
    replica: &Replica,
    health: &MachineHealth,
) -> Result<Option<Revocations>, ApiError> {
    let Some(digest) = health.revocations_digest else { return Ok(None) };
    if let Some(theirs) = &health.revocations
        && let Some(mut all) = unless_equal(&replica.raft, digest)
    {
        let before = all.digest();
        all.merge(theirs.list.clone());
        if all.digest() != before {
            replica.propose(Command::ChangeLab(LabChange::Revoke(theirs.clone()))).await?;
            warn!("repeated revocations that a rebuild had undone");
        }
    }
    Ok(unless_equal(&replica.raft, digest))
}

/// Keeps the revocations in a file, because the controller may stop for good before its agent's next report.
pub async fn publish(raft: &Raft) {
    let (mut applied, mut digest) = (raft.applied(), 0);
    while raft.host().is_some() {
        if let Some(all) = unless_equal(raft, digest) {
            digest = all.digest();
            let path = raft.dir().join(files::REVOCATIONS);
            let write = move || durable::replace(&path, &serde_json::to_vec(&all)?, 0o600);
            if let Err(error) = raft.executor().blocking(write).await.flatten() {
                warn!(%error, "cannot save the list of revoked tokens");
            }
        }
        tokio::time::sleep(PAUSE).await;
        if applied.changed().await.is_err() {
            return;
        }
    }
}

pub fn problem(state: &State) -> Option<Problem> {
    let user = state.returned_users().next()?;
    let cause = format!(
        "a rebuild has brought back jobs or data of the removed user {user}, whose logins stay revoked"
    );
    let remedy = format!(
        "`drigs user delete {user}` deletes them for good; `drigs user create {user} --existing` gives them to that login"
    );
    Some(Problem::new(ProblemKind::Removal, cause, remedy))
}

fn unless_equal(raft: &Raft, digest: u64) -> Option<Revocations> {
    raft.read(|state| {
        Some(&state.counters.lab.revocations).filter(|it| it.digest() != digest).cloned()
    })
}
