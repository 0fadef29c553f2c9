//! Administrative operations under load: member replacement, leadership transfer and backup.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use drigs_client::api::{Api as _, MemberAction};
use serde::Deserialize;

use super::injection::{Injection, Role};
use crate::{harness::finish::write_log, history::HistoryEvent};

/// The recorded fields of `drigs cluster backup -o json`.
#[derive(Deserialize)]
struct BackupInfo {
    file_bytes: u64,
    controller: u64,
    applied_index: u64,
    applied_term: u64,
    state_hash: String,
}

/// Time allowed for a membership change without progress. It restarts whenever a new member replicates more of the log.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Wipes a follower, removes it from the cluster, and adds a new controller on its host.
pub async fn replace(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let victim = injection.find(Role::Follower).await?;
    let cluster = &injection.world.cluster;
    let old = cluster.id(victim);
    let new = cluster.controllers().map(|host| cluster.id(host)).max().unwrap_or_default() + 1;
    injection
        .begin(&format!("{} loses its data", injection.describe_with_role(Role::Follower, victim)));
    cluster.expect_exit(victim);
    let gone = cluster.kill(victim).await?;
    // Export its log first: the other members may have started from a snapshot.
    let shared = cluster.clone();
    let written = tokio::task::spawn_blocking(move || write_log(&shared, victim)).await;
    written.context("reading a log panicked")??;
    change(injection, MemberAction::Remove { id: old }).await?;
    cluster.replace(victim, new)?;
    cluster.recover(victim)?;
    change(injection, MemberAction::Add { id: new, address: cluster.address(victim) }).await?;
    change(injection, MemberAction::Promote { id: new }).await?;
    injection.observed(format!(
        "{gone} with all its data; controller {new} is a member instead of {old}"
    ));
    injection.healed();
    Ok(())
}

/// Retries a membership change until the member list shows it. A retry may be rejected because the first try succeeded.
async fn change(injection: &Injection<'_>, action: MemberAction) -> anyhow::Result<()> {
    let world = injection.world;
    let mut deadline = Instant::now() + CHANGE_TIMEOUT;
    let mut matched = None;
    loop {
        let result = world.api.act_on_members(action.clone()).await;
        let view = world.api.cluster().await;
        if let (MemberAction::Promote { id }, Ok(view)) = (&action, &view) {
            let matched_now = view.members.iter().find(|it| it.id == *id).and_then(|it| it.matched);
            if matched_now > matched {
                (matched, deadline) = (matched_now, Instant::now() + CHANGE_TIMEOUT);
            }
        }
        let is_done = match (&result, view) {
            (Ok(()), _) => true,
            (Err(_), Ok(view)) => match &action {
                MemberAction::Add { id, .. } => view.members.iter().any(|it| it.id == *id),
                MemberAction::Remove { id } => view.members.iter().all(|it| it.id != *id),
                MemberAction::Promote { id } => {
                    view.members.iter().any(|it| it.id == *id && it.role != "LEARNER")
                }
                MemberAction::Replace { old, .. } => view.members.iter().all(|it| it.id != *old),
                MemberAction::Move { .. } | MemberAction::TransferLeader { .. } => false,
            },
            (Err(_), Err(_)) => false,
        };
        match result {
            _ if is_done => return Ok(()),
            Err(error) if Instant::now() > deadline => {
                bail!("the membership change {action:?} failed: {error}")
            }
            Ok(()) | Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

pub async fn transfer(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let leader = injection.find(Role::Leader).await?;
    let to = injection.follower_of(leader);
    let (from, to) = (injection.world.cluster.id(leader), injection.world.cluster.id(to));
    injection.begin(&format!("leader, controller {from}, hands over to controller {to}"));
    let result =
        injection.world.api.act_on_members(MemberAction::TransferLeader { to: Some(to) }).await;
    let leads = injection.world.leader().await?;
    if injection.world.cluster.id(leads) == to {
        injection.observed(format!("controller {to} leads"));
    }
    injection.healed();
    // Ignore errors: the client may have retried a transfer that had already succeeded.
    result.or(Ok(()))
}

/// Takes a backup from any controller under load, and records its state hash.
pub async fn backup(injection: &mut Injection<'_>) -> anyhow::Result<()> {
    let world = injection.world;
    let file = world.cluster.paths.dir.join(format!("backup-{}.drigs", injection.fault));
    let name = file.display().to_string();
    injection.begin("a backup, under load");
    let cluster = world.cluster.clone();
    let result = tokio::task::spawn_blocking(move || {
        cluster.run_drigs(&["cluster", "backup", &name, "-o", "json"])
    });
    let result = result.await.context("the backup panicked")?;
    if let Ok(printed) = &result {
        let view: BackupInfo = serde_json::from_str(printed)
            .context("cannot parse the output of `drigs cluster backup`")?;
        injection.observed(format!("{} bytes at entry {}", view.file_bytes, view.applied_index));
        // The checkers compare this hash with those of the replicas at the same index.
        world.journal.record(HistoryEvent::Health {
            node: view.controller,
            role: String::from("BACKUP"),
            term: view.applied_term,
            applied: view.applied_index,
            hash: Some(view.state_hash),
        });
    }
    // Backups would fill the disk, and each was verified when it was taken.
    let _ = std::fs::remove_file(&file);
    injection.healed();
    // A backup may fail, because another lane kills controllers at the same time.
    Ok(())
}
