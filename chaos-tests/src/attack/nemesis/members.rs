//! Administrative operations under load: member replacement, leadership transfer and backup.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use drigs::rpc::api::{Api as _, MemberAction};
use serde::Deserialize;

use super::{Role, Strike};
use crate::{attack::ending::write_log, history::What};

/// The recorded fields of `drigs cluster backup -o json`.
#[derive(Deserialize)]
struct Made {
    file_bytes: u64,
    controller: u64,
    applied_index: u64,
    applied_term: u64,
    state_hash: String,
}

/// Time allowed for a membership change without progress. It restarts whenever a new member replicates more of the log.
const CHANGE: Duration = Duration::from_secs(60);
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// Wipes a follower, removes it from the cluster, and adds a new controller on its host.
pub async fn replace(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let victim = strike.find(Role::Follower).await?;
    let cluster = &strike.world.cluster;
    let old = cluster.id(victim);
    let new = cluster.controllers().map(|host| cluster.id(host)).max().unwrap_or_default() + 1;
    strike.begin(&format!("{} loses its data", strike.named(Role::Follower, victim)));
    cluster.attack(victim);
    let gone = cluster.kill(victim).await?;
    // Export its log first: the other members may have started from a snapshot.
    let had = cluster.clone();
    let written = tokio::task::spawn_blocking(move || write_log(&had, victim)).await;
    written.context("reading a log panicked")??;
    change(strike, MemberAction::Remove { id: old }).await?;
    cluster.replace(victim, new)?;
    cluster.mend(victim)?;
    change(strike, MemberAction::Add { id: new, address: cluster.address(victim) }).await?;
    change(strike, MemberAction::Promote { id: new }).await?;
    strike.met(format!("{gone} with all its data; controller {new} is a member instead of {old}"));
    strike.healed();
    Ok(())
}

/// Retries a membership change until the member list shows it. A retry may be rejected because the first try succeeded.
async fn change(strike: &Strike<'_>, action: MemberAction) -> anyhow::Result<()> {
    let world = strike.world;
    let mut deadline = Instant::now() + CHANGE;
    let mut has = None;
    loop {
        let asked = world.api.act_on_members(action.clone()).await;
        let view = world.api.cluster().await;
        if let (MemberAction::Promote { id }, Ok(view)) = (&action, &view) {
            let has_now = view.members.iter().find(|it| it.id == *id).and_then(|it| it.matched);
            if has_now > has {
                (has, deadline) = (has_now, Instant::now() + CHANGE);
            }
        }
        let is_done = match (&asked, view) {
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
        match asked {
            _ if is_done => return Ok(()),
            Err(error) if Instant::now() > deadline => {
                bail!("the membership change {action:?} failed: {error}")
            }
            Ok(()) | Err(_) => tokio::time::sleep(TRY_AGAIN).await,
        }
    }
}

pub async fn transfer(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let leader = strike.find(Role::Leader).await?;
    let to = strike.follower_of(leader);
    let (from, to) = (strike.world.cluster.id(leader), strike.world.cluster.id(to));
    strike.begin(&format!("leader, controller {from}, hands over to controller {to}"));
    let asked =
        strike.world.api.act_on_members(MemberAction::TransferLeader { to: Some(to) }).await;
    let leads = strike.world.leader().await?;
    if strike.world.cluster.id(leads) == to {
        strike.met(format!("controller {to} leads"));
    }
    strike.healed();
    // Ignore errors: the client may have retried a transfer that had already succeeded.
    asked.or(Ok(()))
}

/// Takes a backup from any controller under load, and records its state hash.
pub async fn backup(strike: &mut Strike<'_>) -> anyhow::Result<()> {
    let world = strike.world;
    let file = world.cluster.places.dir.join(format!("backup-{}.drigs", strike.fault));
    let name = file.display().to_string();
    strike.begin("a backup, under load");
    let cluster = world.cluster.clone();
    let made = tokio::task::spawn_blocking(move || {
        cluster.run_drigs(&["cluster", "backup", &name, "-o", "json"])
    });
    let made = made.await.context("the backup panicked")?;
    if let Ok(said) = &made {
        let view: Made = serde_json::from_str(said)
            .context("cannot parse the output of `drigs cluster backup`")?;
        strike.met(format!("{} bytes at entry {}", view.file_bytes, view.applied_index));
        // The checkers compare this hash with those of the replicas at the same index.
        world.journal.record(What::Health {
            node: view.controller,
            role: String::from("BACKUP"),
            term: view.applied_term,
            applied: view.applied_index,
            hash: Some(view.state_hash),
        });
    }
    // Backups would fill the disk, and each was verified when it was taken.
    let _ = std::fs::remove_file(&file);
    strike.healed();
    // A backup may fail, because another lane kills controllers at the same time.
    Ok(())
}
