//! `drigs cluster recover`: recovery from permanent quorum loss.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use futures::future::join_all;
use tokio::time::timeout;

use crate::{Failure, Screen, Session};
use drigs_client::api::{
    ClusterView, ErrorKind,
    offline::{LostMember, RecoveredView, SurvivorView},
};
use drigs_core::model::lineage::{Relation, relation};

#[derive(Args, Clone, Debug)]
pub struct RecoverArgs {
    /// Data directory of a surviving controller, which must be stopped
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Skip the prompt: confirm that the other controllers and their data are permanently lost
    #[arg(long, conflicts_with = "confirm")]
    yes: bool,
    /// Like --yes, but only if the cluster has this ID
    #[arg(long, value_name = "CLUSTER ID")]
    confirm: Option<String>,
    /// Recover even if other controllers still have a quorum or a newer log
    #[arg(long, visible_alias = "force")]
    abandon_majority: bool,
    /// Only show what would be lost
    #[arg(long, conflicts_with_all = ["yes", "confirm"])]
    dry_run: bool,
}

/// Timeout for asking each of the other controllers for its status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run(args: RecoverArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let survivor = session.offline.survey(&args.data_dir)?;
    if args.dry_run {
        if !args.abandon_majority {
            check_peers_lost(&survivor, session).await?;
        }
        return session.screen.show(&survivor, |screen| plan_text(&survivor, screen) + "\n");
    }
    if survivor.others.is_empty() && !survivor.begun {
        let SurvivorView { controller, cluster_id, .. } = survivor;
        session.screen.note(format!(
            "nothing to recover: controller {controller} is already the only member of cluster {cluster_id}; start it normally"
        ));
        return Ok(());
    }
    session.screen.note(plan_text(&survivor, &session.screen));
    if !args.abandon_majority {
        check_peers_lost(&survivor, session).await?;
    }
    let confirmed = match (args.yes, args.confirm) {
        (true, _) => survivor.cluster_id.clone(),
        (false, Some(typed)) => typed,
        (false, None) => {
            session.screen.ask("Type the cluster ID to continue:").map_err(|mut failure| {
                failure.message += &format!(", or --confirm {}", survivor.cluster_id);
                failure
            })?
        }
    };
    if confirmed.trim() != survivor.cluster_id {
        return Err(Failure::usage(format!(
            "recovery aborted: `{}` does not match the cluster ID {}",
            confirmed.trim(),
            survivor.cluster_id
        )));
    }
    let recovered = session.offline.recover(&args.data_dir, &survivor.cluster_id)?;
    let data_dir = args.data_dir.display().to_string();
    session.screen.show(&recovered, |_| recovered_text(&recovered, &data_dir))
}

/// Checks that the other controllers are really lost before the cluster is rebuilt from one survivor. If a majority still works,
/// recovery would shut it down and lose every Raft log entry that the survivor lacks.
async fn check_peers_lost(survivor: &SurvivorView, session: &Session<'_>) -> Result<(), Failure> {
    let probes = survivor.others.iter().map(async |other| {
        let api = (session.connect_to)(other.address.clone()).ok()?;
        Some((other, timeout(PROBE_TIMEOUT, api.cluster()).await.ok()?))
    });
    let replies: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
    for (LostMember { id, address }, reply) in &replies {
        let reason = match reply {
            Ok(cluster) => match abort_reason(survivor, cluster) {
                Some(reason) => reason,
                None => continue,
            },
            Err(error) if error.kind == ErrorKind::Denied => String::from(
                "the controller rejects this command's token; pass the cluster secret with --token-file so that its status can be checked",
            ),
            Err(_) => continue,
        };
        return Err(Failure::failed(format!(
            "recovery aborted: controller {id} at {address} is running, and {reason}. To recover anyway, pass --abandon-majority"
        )));
    }
    let clusters = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    check_log_is_newest(survivor, clusters)
}

/// Fails if another controller has a newer Raft log than the one being recovered. That log may hold the only copy of recently
/// committed entries.
fn check_log_is_newest<'a>(
    survivor: &SurvivorView,
    replies: impl Iterator<Item = &'a ClusterView>,
) -> Result<(), Failure> {
    let same = replies.filter(|cluster| cluster.cluster_id == survivor.cluster_id);
    // If a controller does not report its last log term, compare by index only.
    let ends = same.filter_map(|cluster| {
        Some((cluster.last_log_term.unwrap_or(survivor.last_term), cluster.last_log?, cluster))
    });
    let Some((term, index, cluster)) = ends.max_by_key(|(term, index, _)| (*term, *index)) else {
        return Ok(());
    };
    let SurvivorView { last_term, last_index, .. } = survivor;
    if (term, index) <= (*last_term, *last_index) {
        return Ok(());
    }
    let id = cluster.answered_by;
    let location = cluster.members.iter().find(|member| member.id == id);
    let location = location.map_or_else(String::new, |member| format!(" at {}", member.address));
    Err(Failure::failed(format!(
        "recovery aborted: controller {id}{location} has a newer log, up to entry {index} of term {term}, and those entries would be lost. \
             Stop that controller and run `drigs cluster recover` on its data directory instead. To use this data directory anyway, pass --abandon-majority"
    )))
}

/// Checks the status that another controller reports. Returns the reason to abort recovery, such as a working quorum, or `None`.
fn abort_reason(survivor: &SurvivorView, cluster: &ClusterView) -> Option<String> {
    let SurvivorView { controller, cluster_id, .. } = survivor;
    let peer_cluster = &cluster.cluster_id;
    match relation(cluster_id, peer_cluster) {
        Relation::Same if has_quorum(cluster) => Some(String::from(
            "the cluster has a leader and a quorum, so no recovery is needed. Start the stopped controller normally, and it will rejoin",
        )),
        Relation::Newer => Some(format!(
            "that controller belongs to cluster {peer_cluster}, which was already recovered without controller {controller}, so controller {controller} cannot rejoin. \
             To reuse this machine, start a controller with an empty data directory and an unused ID, then run `drigs cluster add`"
        )),
        Relation::Rival if has_quorum(cluster) => Some(format!(
            "that controller belongs to cluster {peer_cluster}, which was recovered from another controller and has a quorum. Keep only one of the two clusters: \
             restart the controllers of the discarded cluster with empty data directories and unused IDs, then run `drigs cluster add` for each"
        )),
        Relation::Same | Relation::Rival | Relation::Older | Relation::Stranger => None,
    }
}

/// Checks whether the cluster `cluster_id` is still running, by asking each of the given controllers for its status. Returns the
/// first controller that reports a leader and a quorum, with its status. A cluster that `drigs cluster recover` rebuilt from this
/// one counts as the same cluster.
pub async fn find_quorum(
    cluster_id: &str,
    members: &[LostMember],
    session: &Session<'_>,
) -> Option<(LostMember, ClusterView)> {
    let probes = members.iter().map(async |member| {
        let api = (session.connect_to)(member.address.clone()).ok()?;
        let cluster = timeout(PROBE_TIMEOUT, api.cluster()).await.ok()?.ok()?;
        Some((member.clone(), cluster))
    });
    let mut replies = join_all(probes).await.into_iter().flatten();
    replies.find(|(_, cluster)| is_related(cluster_id, cluster) && has_quorum(cluster))
}

/// Returns whether a controller's status report comes from the cluster `cluster_id`, or from one that `drigs cluster recover`
/// rebuilt from it. Comparing the IDs for equality is not enough, because recovery changes a cluster's ID.
fn is_related(cluster_id: &str, cluster: &ClusterView) -> bool {
    match relation(cluster_id, &cluster.cluster_id) {
        Relation::Same | Relation::Newer | Relation::Rival => true,
        Relation::Older | Relation::Stranger => false,
    }
}

fn has_quorum(cluster: &ClusterView) -> bool {
    let voters = cluster.members.iter().filter(|member| member.role != "LEARNER");
    let (all, reached) = voters.fold((0, 0), |(all, reached), member| {
        (all + 1, reached + usize::from(member.reachable == Some(true)))
    });
    cluster.leader.is_some() && 2 * reached > all
}

fn plan_text(survivor: &SurvivorView, screen: &Screen<'_>) -> String {
    let SurvivorView { cluster_id, controller, address, last_index, last_term, .. } = survivor;
    let others: Vec<String> =
        survivor.others.iter().map(|other| format!("{} at {}", other.id, other.address)).collect();
    let others = if others.is_empty() { String::from("none") } else { others.join(", ") };
    let written = survivor
        .last_written_at
        .map_or_else(|| String::from("at an unknown time"), |at| screen.time_and_age(at));
    let uncommitted = match survivor.known_committed {
        None => *last_index,
        Some(known) => last_index.saturating_sub(known),
    };
    let uncommitted = match uncommitted {
        0 => String::new(),
        1 => String::from(
            "- The last log entry may not have been committed. It will be treated as committed.\n",
        ),
        many => format!(
            "- The last {many} log entries may not have been committed. They will be treated as committed.\n"
        ),
    };
    let resumed = match survivor.begun {
        true => "Resuming an interrupted recovery.\n",
        false => "",
    };
    format!(
        "{resumed}Controller {controller} ({address}) will become the only member of cluster {cluster_id}. Controllers to remove: {others}.\n\
         Its log ends with entry {last_index} of term {last_term}, written {written}.\n\n\
         Risks:\n\
         - Changes committed after that entry will be lost: submissions, cancellations and task results.\n\
         {uncommitted}\
         - If the other controllers are still running and connected, they will continue as a separate cluster.\n  \
           Recover only if they and their data are permanently lost."
    )
}

fn recovered_text(recovered: &RecoveredView, data_dir: &str) -> String {
    let RecoveredView { cluster_id, generation, survivor } = recovered;
    let SurvivorView { controller, address, .. } = survivor;
    format!(
        "Controller {controller} is now the only member of cluster {cluster_id}, generation {generation}.\n\
         The removed controllers will be rejected, and will shut down when they learn of the recovery.\n\
         Running jobs continue, and do not time out before their worker reconnects. Jobs that were already waiting\n\
         start only after every worker has reconnected or been removed with `drigs worker delete NAME`.\n\n\
         Next:\n  \
           drigs-controller --id {controller} --peers {controller}={address} --data-dir {data_dir} …\n  \
           drigs cluster add ID HOST:7070      for each additional controller, with an empty data directory and an unused ID\n"
    )
}
