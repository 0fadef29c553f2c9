//! `drigs cluster`: controller membership, certificates, backup and recovery.

mod backup;
mod certificates;
mod http_port;
mod machines;
mod members;
mod recover;
mod set_aside;
mod upgrade;

use std::path::PathBuf;

use clap::Subcommand;

use self::{
    backup::{BackupArgs, RestoreArgs},
    certificates::InitArgs,
    members::{CatchUp, NewMember, percent},
    recover::RecoverArgs,
};
use crate::{Cell, Failure, Screen, Session, Table, Watch, code};
use drigs_client::api::{ClusterView, MemberAction, MemberView};

const INIT_EXAMPLES: &str = "\
Examples:
  drigs cluster certificates --dir certificates --hosts ctl1,ctl2,ctl3   # once, on any machine";

const ADD_EXAMPLES: &str = "\
On the new machine, with an empty data directory:
  drigs-controller --id 4 --peers 1=ctl1:7070,2=ctl2:7070,3=ctl3:7070,4=ctl4:7070 …
Then, from anywhere:
  drigs cluster add 4 ctl4:7070
  drigs cluster add 4 ctl4:7070 --wait 1h         # for a large state or a slow network";

const BACKUP_EXAMPLES: &str = "\
Examples:
  drigs cluster backup /backups/drigs-$(date +%F).drigs
  drigs -H ctl3:7070 cluster backup - | ssh vault 'cat > drigs.drigs'
  drigs cluster backup --data-dir /var/lib/drigs/controller drigs.drigs   # controller is stopped";

const RESTORE_EXAMPLES: &str = "\
Examples:
  drigs cluster restore drigs.drigs --data-dir /var/lib/drigs/controller --id 1 --peers 1=ctl1:7070";

const RECOVER_EXAMPLES: &str = "\
Examples:
  systemctl stop drigs-controller
  drigs cluster recover --data-dir /var/lib/drigs/controller   # asks for confirmation";

const REPLACE_EXAMPLES: &str = "\
Examples:
  drigs cluster replace 2 4=ctl4:7070   # removes controller 2 once controller 4 has caught up";

#[derive(Clone, Debug, Subcommand)]
pub enum Action {
    /// List the machines that `drigs init` and `drigs join` set up, with their roles and backups
    Machines(Watch),
    /// Print a `drigs join` line for more machines
    Invite(machines::InviteArgs),
    /// Install a new version on all machines, one at a time, while jobs keep running
    Upgrade(upgrade::UpgradeArgs),
    /// Move the dashboard and the HTTP API to another port, for example to leave 8000 to vLLM
    HttpPort(http_port::HttpPortArgs),
    /// Print the cluster's CA certificate, for curl, browsers and Python
    Ca,
    /// Create or renew the controllers' TLS certificates
    #[command(name = "certificates", after_help = INIT_EXAMPLES)]
    Init(InitArgs),
    /// List the controllers with their roles and replication progress
    Status(Watch),
    /// Add a controller and wait until it counts toward the quorum
    #[command(after_help = ADD_EXAMPLES)]
    Add {
        /// ID of the new controller; must never have been used in this cluster
        id: u64,
        /// Address of the new controller, such as host:7070
        #[arg(value_parser = members::address)]
        address: String,
        #[command(flatten)]
        wait: CatchUp,
    },
    /// Permanently remove a controller, running or not
    Remove {
        /// Controller ID; cannot be reused afterwards
        id: u64,
    },
    /// Replace a controller with a new one
    #[command(after_help = REPLACE_EXAMPLES)]
    Replace {
        /// ID of the controller to remove, running or not
        old: u64,
        /// ID and address of the new controller, started with an empty data directory
        #[arg(value_name = "NEW=ADDRESS")]
        new: NewMember,
        #[command(flatten)]
        wait: CatchUp,
    },
    /// Update the address of a controller that was moved with its data
    Move {
        /// Controller ID
        id: u64,
        /// New address, such as host:7070
        #[arg(value_parser = members::address)]
        address: String,
    },
    /// Back up the cluster state and stored job data without downtime
    #[command(after_help = BACKUP_EXAMPLES)]
    Backup(BackupArgs),
    /// Verify a backup and summarize its contents
    #[command(visible_alias = "verify")]
    InspectBackup {
        /// Backup file
        file: PathBuf,
    },
    /// Create a new cluster from a backup
    #[command(after_help = RESTORE_EXAMPLES)]
    Restore(RestoreArgs),
    /// Recover from permanent quorum loss using one surviving controller
    #[command(after_help = RECOVER_EXAMPLES)]
    Recover(RecoverArgs),
    /// Choose which of a lab's two clusters goes on after a rebuild; the other's data is set aside
    Choose(machines::ChooseArgs),
    /// List or delete the data that machines keep from earlier controllers and clusters
    #[command(subcommand)]
    SetAside(set_aside::Action),
    /// Set the cluster's time back to the controllers' clocks
    ResetTime {
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Transfer leadership to another controller
    TransferLeader {
        /// ID of the new leader [default: the most up-to-date voter]
        #[arg(value_name = "ID")]
        to: Option<u64>,
    },
}

pub async fn run(action: Action, session: &mut Session<'_>) -> Result<(), Failure> {
    let (action, done) = match action {
        Action::Machines(watch) => return machines::list(watch, session).await,
        Action::Invite(args) => return machines::invite(args, session).await,
        Action::Choose(args) => return machines::choose(args, session).await,
        Action::SetAside(action) => return set_aside::run(action, session).await,
        Action::Upgrade(args) => return upgrade::run(args, session).await,
        Action::HttpPort(args) => return http_port::run(args, session).await,
        Action::Ca => return certificates::show_ca(session).await,
        Action::Init(args) => return certificates::init(&args, session),
        Action::Status(watch) => return status(watch, session).await,
        Action::Add { id, address, wait } => {
            return members::add(NewMember { id, address }, wait, session).await;
        }
        Action::Remove { id } => return members::remove(id, session).await,
        Action::Replace { old, new, wait } => {
            return members::replace(old, new, wait, session).await;
        }
        Action::Backup(args) => return backup::backup(args, session).await,
        Action::InspectBackup { file } => return backup::inspect(&file, session),
        Action::Restore(args) => return backup::restore(args, session).await,
        Action::Recover(args) => return recover::run(args, session).await,
        Action::ResetTime { yes } => {
            session.screen.confirm(
                "Expired logins may work again. Are the controllers' clocks right?",
                yes,
            )?;
            session.api.reset_time().await?;
            session.screen.note("The cluster's time agrees with the controllers' clocks.");
            return Ok(());
        }
        Action::Move { id, address } => {
            let done = format!("changed the address of controller {id} to {address}");
            (MemberAction::Move { id, address }, done)
        }
        Action::TransferLeader { to } => {
            let done = to.map_or_else(
                || String::from("leadership transferred"),
                |to| format!("controller {to} is now the leader"),
            );
            (MemberAction::TransferLeader { to }, done)
        }
    };
    session.api.act_on_members(action).await?;
    session.screen.note(done);
    Ok(())
}

async fn status(watch: Watch, session: &mut Session<'_>) -> Result<(), Failure> {
    watch
        .run(session, async |session| {
            let cluster = session.api.cluster().await?;
            session.screen.show(&cluster, |screen| text(&cluster, screen))?;
            // Without a leader, exit with the same code as other commands.
            cluster.leader.map(|_| ()).ok_or(Failure::quiet(code::UNREACHABLE))
        })
        .await
}

/// Returns the summary line of `drigs cluster status`, which names the leader or says why there is none.
fn summary(cluster: &ClusterView) -> String {
    let ClusterView { cluster_id: id, answered_by, term, .. } = cluster;
    if let Some(reason) = &cluster.waits_for {
        return format!(
            "Not in a cluster yet, waiting: {reason} (reported by controller {answered_by})"
        );
    }
    let leader = match cluster.leader {
        Some(leader) => format!("controller {leader} is the leader in term {term}"),
        None => format!("no leader in term {term}"),
    };
    let quorum = quorum_warning(cluster).unwrap_or_default();
    let level = cluster.feature_level;
    format!(
        "Cluster {id}: {leader}{quorum}, feature level {level} (reported by controller {answered_by})"
    )
}

fn text(cluster: &ClusterView, screen: &Screen<'_>) -> String {
    let table = Table::new(&cluster.members)
        .column(">ID", |it| it.id)
        .column("~ADDRESS", |it| &it.address)
        .column("ROLE", |it| Cell::health(&role(it, cluster.last_log), "LEADER"))
        .column("REACHABLE", |it| match it.reachable {
            Some(up) => Cell::health(if up { "yes" } else { "no" }, "yes"),
            None => Cell::from(""),
        })
        .column(">APPLIED", |it| Cell::optional(it.applied))
        // The last acknowledgement of an unreachable controller says nothing about its present state.
        .column(">LAG", |it| Cell::optional(it.lag.filter(|_| it.reachable != Some(false))))
        .column("STATE HASH", |it| format!("{:.10}", it.state_hash.as_deref().unwrap_or_default()))
        .column("~VERSION", |it| Cell::optional(it.version.as_ref()))
        .column(">LEVEL", |it| Cell::optional(it.feature_level))
        .draw(screen);
    format!("{}\n\n{table}", summary(cluster))
}

/// Returns the "no quorum" warning of `drigs cluster status`, or `None` if a majority of the voting controllers is reachable.
fn quorum_warning(cluster: &ClusterView) -> Option<String> {
    let voters = || cluster.members.iter().filter(|member| member.role != "LEARNER");
    let (all, down) =
        (voters().count(), voters().filter(|member| member.reachable == Some(false)).count());
    let up = all - down;
    (down > 0 && 2 * up <= all).then(|| format!(" (no quorum: {up} of {all} voters reachable)"))
}

/// Formats a controller's Raft role. For a learner, adds how much of the log it has replicated: `LEARNER 40%`.
fn role(member: &MemberView, last: Option<u64>) -> String {
    match (member.role.as_str(), member.matched.zip(last)) {
        ("LEARNER", Some((matched, last))) => format!("LEARNER {}%", percent(matched, last)),
        (role, _) => role.to_owned(),
    }
}
