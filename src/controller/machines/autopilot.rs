//! The leader's loop that observes controllers and machines, and makes the changes that [`drigs_core::autopilot`] chooses.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use uuid::Uuid;

use super::registry::{Machine, Registry};
use crate::{
    ControllerServices,
    blobs::Storage,
    calls::replica::{Replica, unavailable},
    raft::{self, MAX_PROMOTION_LAG, NodeId},
    secrets::Secrets,
};
use drigs_client::api::{
    ApiError, ErrorKind, MemberAction,
    machines::{MachineOrders, MachineReport, MachineRole, MachineView},
};
use drigs_core::autopilot::{Change, Health, Member, Spare, next_change};
use drigs_core::model::lineage::{Relation, relation};

pub struct Autopilot {
    replica: Replica,
    storage: Storage,
    secrets: Secrets,
    replace_after: Duration,
    registry: Mutex<Registry>,
    progress: Mutex<Progress>,
}

/// What the leader has observed and begun in its term.
#[derive(Default)]
struct Progress {
    term: u64,
    down_since: BTreeMap<NodeId, Instant>,
    starting: Option<Starting>,
    /// The time of the last round, if that found nothing to do or to wait for.
    settled_at: Option<Instant>,
    last_error: Option<String>,
}

/// A controller that a machine was told to start, and that is no member yet.
#[derive(Clone, Copy)]
struct Starting {
    machine: Uuid,
    id: NodeId,
    since: Instant,
}

const INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a machine must be online before it gets a controller.
const STABLE_AFTER: Duration = Duration::from_secs(3);
/// Time for which a controller that has just started collects reports before it concludes that there are too few machines.
const WARM_UP: Duration = Duration::from_secs(15);
/// Time within which a new controller must answer. After that, its machine is passed over for [`RETRY_AFTER`].
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_secs(120);
const BACKUP_MACHINES: usize = 2;

impl Autopilot {
    /// Starts the loop, which replaces voters that are unreachable for `replace_after`.
    pub fn start(
        services: &ControllerServices,
        replace_after: Duration,
        stopping: &CancellationToken,
    ) -> Arc<Autopilot> {
        let autopilot = Arc::new(Autopilot {
            replica: services.replica.clone(),
            storage: services.storage.clone(),
            secrets: services.secrets.clone(),
            replace_after,
            registry: Mutex::default(),
            progress: Mutex::default(),
        });
        tokio::spawn(stopping.clone().run_until_cancelled_owned(autopilot.clone().run()));
        autopilot
    }

    /// Records a machine's report, and returns its orders.
    ///
    /// # Errors
    /// The machine belongs to another cluster, or this controller to none yet.
    pub async fn report(&self, mut report: MachineReport) -> Result<MachineOrders, ApiError> {
        let raft = &self.replica.raft;
        let cluster_id = self.check_cluster(Some(&report.cluster_id))?;
        // A controller from before a restore or recovery is no member, whatever its id.
        let is_outdated = report.cluster_id != cluster_id && report.controller.take().is_some();
        self.registry().record(report.clone())?;
        let is_leader = self.replica.term().is_some() && self.replica.read_barrier().await.is_ok();
        // Read before the members: a controller stops being `starting` only after it was added.
        let starting = self.progress().starting.filter(|it| it.machine == report.machine);
        let members = raft.status().members;
        let mut orders = MachineOrders {
            cluster_id,
            is_leader,
            members: members.iter().map(|it| (it.id, it.address.clone())).collect(),
            ..MachineOrders::default()
        };
        if !is_leader {
            return Ok(orders);
        }
        let mut registry = self.registry();
        let is_retired = |id: NodeId| match orders.members.get(&id) {
            // Two leaders gave out the same id, and the other machine's controller was added.
            Some(at) => {
                report.address.as_ref() != Some(at) && registry.all().any(|it| it.runs(id, at))
            }
            // A removal that is not committed yet can be undone.
            None => !raft.is_committed_member(id) && starting.is_none_or(|it| it.id != id),
        };
        orders.retire_controller = is_outdated || report.controller.is_some_and(is_retired);
        orders.start_controller = starting.map(|it| it.id).filter(|_| report.controller.is_none());
        orders.candidates = registry.all().filter_map(|it| it.report.address.clone()).collect();
        let mut keepers: Vec<&Machine> = registry.candidates().collect();
        keepers.sort_by_key(|it| (role(it, &members) == MachineRole::Voter, &it.report.name));
        orders.take_backups =
            keepers.iter().take(BACKUP_MACHINES).any(|it| it.report.machine == report.machine);
        orders.upgrade = registry.get_mut(report.machine).and_then(|it| it.upgrade().cloned());
        Ok(orders)
    }

    /// Returns this cluster's id. Fails unless `other` is this cluster, or one that it replaces.
    pub(super) fn check_cluster(&self, other: Option<&str>) -> Result<String, ApiError> {
        let raft = &self.replica.raft;
        let own = raft.cluster_id();
        let is_related =
            |id| matches!(relation(&own, id), Relation::Same | Relation::Older) || raft.adopts(id);
        match other {
            _ if own.is_empty() => Err(unavailable("the controller has not joined a cluster yet")),
            Some(other) if !is_related(other) => Err(ApiError::new(
                ErrorKind::Conflict,
                format!("this machine belongs to cluster {other}, not to {own}"),
            )),
            Some(_) | None => Ok(own),
        }
    }

    /// Returns one or all machines, without their workers.
    pub(super) fn views(&self, only: Option<Uuid>) -> Vec<MachineView> {
        let raft::Status { id, members, leader, .. } = self.replica.raft.status();
        let (leads, settled_at) = (leader == Some(id), self.progress().settled_at);
        let view = |machine: &Machine| {
            let mut report = machine.report.clone();
            report.problems.truncate(MachineReport::MAX_PROBLEMS - 1);
            report.problems.extend(machine.failure.clone().map(|(_, reason)| reason));
            let member = members.iter().find(|it| machine.runs(it.id, &it.address));
            MachineView {
                report,
                online: machine.is_online(),
                role: role(machine, &members),
                controller_ready: member.is_some_and(|it| it.id == id || is_caught_up(it)),
                worker: None,
                roles_settled: !leads || settled_at.is_some_and(|at| at > machine.online_since),
            }
        };
        let is_selected = |it: &&Machine| only.is_none_or(|only| it.report.machine == only);
        self.registry().all().filter(is_selected).map(view).collect()
    }

    pub(super) fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run(self: Arc<Self>) {
        let started = Instant::now();
        loop {
            sleep(INTERVAL).await;
            // Time without a quorum does not count, so that machines have time to boot after a power cut.
            if self.replica.term().is_none() || self.replica.raft.lacks_quorum() {
                *self.progress() = Progress::default();
                continue;
            }
            let Some(change) = self.plan(started.elapsed() >= WARM_UP) else { continue };
            let error = self.make(&change).await.err().map(|error| error.message);
            let previous = std::mem::replace(&mut self.progress().last_error, error.clone());
            match error {
                None => info!(?change, "changed the controllers"),
                Some(_) if error == previous => {}
                Some(reason) => info!(?change, reason, "waiting to change the controllers"),
            }
        }
    }

    fn plan(&self, is_warm: bool) -> Option<Change> {
        let (status, now) = (self.replica.raft.status(), Instant::now());
        let (mut progress, registry) = (self.progress(), self.registry());
        if progress.term != status.term {
            *progress = Progress { term: status.term, ..Progress::default() };
        }
        let down = status.members.iter().filter(|it| it.id != status.id && !is_reachable(it));
        progress.down_since =
            down.map(|it| (it.id, *progress.down_since.get(&it.id).unwrap_or(&now))).collect();
        let observe = |it: &raft::Member| {
            self.observe(it, progress.down_since.get(&it.id).copied(), &registry)
        };
        let members: Vec<Member> = status.members.iter().map(observe).collect();
        let spares = spares(&registry, &status.members, progress.starting);
        let change = next_change(status.id, &members, &spares);
        progress.starting.take_if(|it| change != Some(Change::AddLearner(it.machine)));
        let is_waiting = spares.iter().any(|it| !it.is_ready)
            || status.members.iter().any(|it| !it.voter && is_reachable(it) && !is_caught_up(it));
        progress.settled_at = (change.is_none() && !is_waiting).then_some(now);
        let voters = members.iter().filter(|it| it.is_voter).count();
        change.filter(|it| is_warm || !matches!(it, Change::SetVoters(ids) if ids.len() < voters))
    }

    fn observe(
        &self,
        member: &raft::Member,
        down_since: Option<Instant>,
        registry: &Registry,
    ) -> Member {
        let machine = registry.all().find(|it| it.runs(member.id, &member.address));
        let is_overdue = |since: Instant| since.elapsed() >= self.replace_after;
        // The machine was installed anew, or has been up for a long time without its controller.
        let is_broken = |since| {
            registry.candidates().filter(|it| it.is_at(&member.address)).any(|it| {
                it.report.controller != Some(member.id) || is_overdue(it.online_since.max(since))
            })
        };
        let health = match down_since {
            _ if machine.is_some_and(|it| it.report.leaving) => Health::Leaving,
            Some(since) if since.elapsed() >= STABLE_AFTER && is_broken(since) => Health::Broken,
            Some(since) if is_overdue(since) => Health::Dead,
            None if member.id == self.replica.raft.id() || is_caught_up(member) => Health::Ready,
            Some(_) | None => Health::Waiting,
        };
        Member { id: member.id, is_voter: member.voter, is_managed: machine.is_some(), health }
    }

    async fn make(&self, change: &Change) -> Result<(), ApiError> {
        let raft = &self.replica.raft;
        match change {
            Change::AddLearner(machine) => self.add_learner(*machine).await,
            Change::RemoveLearner(id) => Ok(raft.remove_member(*id).await?),
            Change::TransferLeader(id) => Ok(raft.transfer_leadership(Some(*id)).await?),
            Change::SetVoters(voters) => self.set_voters(voters).await,
        }
    }

    async fn set_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), ApiError> {
        let raft = &self.replica.raft;
        let members = raft.status().members;
        let old: BTreeSet<NodeId> = members.iter().filter(|it| it.voter).map(|it| it.id).collect();
        for id in &old - voters {
            self.secrets.prepare_member_change(&MemberAction::Remove { id }).await?;
        }
        let _storage_guard = self.storage.prepare_voters(voters).await?;
        Ok(raft.set_voters(&old, voters).await?)
    }

    async fn add_learner(&self, machine: Uuid) -> Result<(), ApiError> {
        let raft = &self.replica.raft;
        let new = Starting { machine, id: raft.unused_id(), since: Instant::now() };
        let Starting { id, since, .. } = *self.progress().starting.get_or_insert(new);
        let report = self.registry().get_mut(machine).map(|it| it.report.clone());
        let added = match report.filter(|it| it.controller == Some(id)).and_then(|it| it.address) {
            Some(address) => raft.add_another_learner(id, address).await.map_err(ApiError::from),
            None => Err(unavailable(format!("the machine has not started controller {id}"))),
        };
        let failure = match &added {
            Err(_) if since.elapsed() < START_TIMEOUT => return added,
            Err(error) => {
                warn!(%machine, %error, "cannot use a machine as a controller; trying others");
                let remedy = "check that the other machines can reach that port";
                Some((Instant::now(), format!("{:.1000}; {remedy}", error.message)))
            }
            Ok(()) => None,
        };
        if let Some(machine) = self.registry().get_mut(machine) {
            machine.failure = failure;
        }
        added
    }
}

/// Returns the spare machines: first the one that is starting a controller, and last those that have failed to.
fn spares(registry: &Registry, members: &[raft::Member], starting: Option<Starting>) -> Vec<Spare> {
    let is_starting = |it: &Machine| starting.is_some_and(|new| new.machine == it.report.machine);
    let failed_at = |it: &Machine| it.failure.as_ref().map(|(at, _)| *at);
    let is_member = |it: &Machine| {
        members
            .iter()
            .any(|member| it.is_at(&member.address) || it.report.controller == Some(member.id))
    };
    let mut machines: Vec<&Machine> = registry.candidates().filter(|it| !is_member(it)).collect();
    machines.retain(|it| failed_at(it).is_none_or(|at| at.elapsed() >= RETRY_AFTER));
    machines.sort_by_key(|it| (!is_starting(it), failed_at(it), &it.report.name));
    let spare = |it: &Machine| Spare {
        machine: it.report.machine,
        is_ready: is_starting(it)
            || it.report.controller.is_none() && it.online_since.elapsed() >= STABLE_AFTER,
    };
    machines.into_iter().map(spare).collect()
}

fn role(machine: &Machine, members: &[raft::Member]) -> MachineRole {
    match members.iter().find(|it| machine.runs(it.id, &it.address)) {
        Some(member) if member.voter => MachineRole::Voter,
        Some(_) => MachineRole::Copy,
        None if machine.report.address.is_some() => MachineRole::Spare,
        None => MachineRole::Worker,
    }
}

fn is_reachable(member: &raft::Member) -> bool {
    member.reachable == Some(true)
}

fn is_caught_up(member: &raft::Member) -> bool {
    is_reachable(member) && member.lag.is_some_and(|lag| lag <= MAX_PROMOTION_LAG)
}

impl fmt::Debug for Autopilot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Autopilot").finish_non_exhaustive()
    }
}
