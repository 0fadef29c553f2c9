//! The leader's loop that observes controllers and machines, and makes the changes that [`drigs_core::autopilot`] chooses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use uuid::Uuid;

use super::{
    contender::{Lineages, check_client, fresh_ids, stored_work},
    health::{Facts, MAX_CLOCK_OFFSET, WARM_UP},
    observation::{Starting, is_caught_up, is_reachable, observe, role, spares},
    recorder::{self, Alerts},
    registry::{Machine, Registry},
    revocations,
    survey::{Survey, check_ports},
};
use crate::{
    blobs::Storage,
    calls::replica::{Replica, unavailable},
    host::Host,
    monitoring::resource_problems,
    raft::{self, NodeId},
    secrets::Secrets,
};
use drigs_client::api::{
    ApiError, ErrorKind, MemberAction,
    machines::{
        ChoiceEffects, ClusterChoice, MachineOrders, MachineReport, MachineRole, MachineView,
        UpgradeOrder,
    },
    services::without_port,
};
use drigs_core::autopilot::{Change, Health, next_change};
use drigs_core::level::{FLOOR, FLOOR_RELEASE};
use drigs_core::model::lineage::{Relation, relation};
use drigs_core::model::{Collect as _, Lineage, Millis, Problem, ProblemKind, Sort as _};
use drigs_core::state::Command;

/// The locks are taken in the order of their fields, and before that of the state.
#[derive(derive_more::Debug)]
#[debug("Autopilot {{ .. }}")]
pub struct Autopilot {
    replica: Replica,
    storage: Storage,
    secrets: Secrets,
    pub(super) host: Arc<Host>,
    replace_after: Duration,
    backup_every: Millis,
    started: Instant,
    progress: Mutex<Progress>,
    pub(super) registry: Mutex<Registry>,
    lineages: Mutex<Lineages>,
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
    /// `None` until the first measurements are made.
    survey: Option<Survey>,
}

const INTERVAL: Duration = Duration::from_millis(500);
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// Time within which a new controller must answer. After that, other machines are tried first.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const BACKUP_MACHINES: usize = 2;

impl Autopilot {
    pub(crate) fn start(
        (replica, storage, secrets): (Replica, Storage, Secrets),
        replace_after: Duration,
        backup_every: Millis,
        stopping: &CancellationToken,
    ) -> Arc<Autopilot> {
        let autopilot = Arc::new(Autopilot {
            host: replica.raft.host().cloned().unwrap_or_default(),
            replica,
            storage,
            secrets,
            replace_after,
            backup_every,
            started: Instant::now(),
            progress: Mutex::default(),
            registry: Mutex::default(),
            lineages: Mutex::default(),
        });
        let this = autopilot.clone();
        let loops = async move {
            tokio::join!(
                this.run(),
                this.survey(),
                this.record(),
                revocations::publish(&this.replica.raft)
            )
        };
        drigs_client::spawn(stopping.clone().run_until_cancelled_owned(loops));
        autopilot
    }

    /// Records a machine's report, and returns its orders. A machine of another lineage only learns about this one.
    ///
    /// # Errors
    /// The machine's program is too old, or this controller belongs to no cluster yet.
    pub async fn report(&self, report: MachineReport) -> Result<MachineOrders, ApiError> {
        let raft = &self.replica.raft;
        if report.health.as_ref().is_none_or(|it| it.feature_level < FLOOR) {
            let message = format!(
                "this machine runs DRIGS {}, and the controllers need {FLOOR_RELEASE} or later: run `sudo drigs join --program FILE` on it, with the package of their release",
                report.version
            );
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        let cluster_id = self.check_cluster(None)?;
        let is_rival = report.cluster_id != cluster_id;
        self.change_lineages(|it| it.saw(&report, &cluster_id));
        if !is_rival {
            self.registry.lock().record(report.clone(), self.replica.clock.now())?;
        }
        let is_leader = self.replica.term().is_some() && self.replica.read_barrier().await.is_ok();
        let revocations = match report
            .health
            .as_ref()
            .filter(|_| is_leader && !is_rival && report.address.is_some())
        {
            Some(health) => revocations::exchange(&self.replica, health).await?,
            None => None,
        };
        let mut own = self.lineages.lock().own(raft, &self.host);
        if !is_leader {
            own.work = stored_work(raft, &cluster_id).await;
        }
        own.now = self.replica.clock.now();
        // Read before the members: a controller stops being `starting` only after it was added.
        let starting = self.progress.lock().starting.filter(|it| it.machine == report.machine);
        let members = raft.status().members;
        let mut orders = MachineOrders {
            cluster_id,
            is_leader,
            members: members.iter().map(|it| (it.id, it.address.clone())).into_map(),
            feature_level: raft.read(|state| state.counters.feature_level),
            fresh_ids: raft.read(|state| fresh_ids(&state.counters)),
            contender: Some(own),
            revocations,
            ..MachineOrders::default()
        };
        let (mut registry, lineages) = (self.registry.lock(), self.lineages.lock());
        let named = |it: &Machine| Some((it.report.name.clone(), it.report.address.clone()?));
        orders.names = registry.all().filter_map(named).into_map();
        let rivals = lineages.rivals().filter_map(|it| it.address.clone());
        orders.candidates = orders.names.values().cloned().chain(rivals).collect();
        if !is_leader || is_rival {
            return Ok(orders);
        }
        let is_retired = |id: NodeId| match orders.members.get(&id) {
            // Two leaders gave out the same id, and the other machine's controller was added.
            Some(at) => {
                report.address.as_ref() != Some(at) && registry.all().any(|it| it.runs(id, at))
            }
            // A removal that is not committed yet can be undone.
            None => !raft.is_committed_member(id) && starting.is_none_or(|it| it.id != id),
        };
        orders.retire_controller = report.controller.is_some_and(is_retired);
        orders.start_controller = starting.map(|it| it.id).filter(|_| report.controller.is_none());
        let mut keepers: Vec<&Machine> = registry.candidates().collect();
        keepers.order_by_key(|it| (role(it, &members) == MachineRole::Voter, &it.report.name));
        orders.take_backups =
            keepers.iter().take(BACKUP_MACHINES).any(|it| it.report.machine == report.machine);
        let online =
            registry.all().filter(|it| it.is_online()).map(|it| it.report.machine).into_set();
        orders.misses_candidates = lineages.rivals().any(|it| it.address.is_some())
            || raft.read(|state| {
                state.machines.iter().any(|(id, it)| it.address.is_some() && !online.contains(id))
            });
        orders.delete_set_aside = registry.get_mut(report.machine).and_then(Machine::take_deletion);
        orders.http_port = registry.get_mut(report.machine).and_then(Machine::take_http_port);
        if report.health.as_ref().is_some_and(|it| it.wants_hosts) {
            let mut hosts = orders.names.values().map(|it| without_port(it).to_owned()).into_set();
            raft.read(|state| {
                hosts.extend(
                    state.workers.values().flat_map(|it| [it.name.to_string(), it.address.clone()]),
                );
            });
            orders.hosts = Vec::from_iter(hosts);
        }
        orders.upgrade = registry.get_mut(report.machine).and_then(|it| it.upgrade().cloned());
        Ok(orders)
    }

    /// Returns the order for a machine that has missed an upgrade. A voter's restart waits until all other voters answer.
    pub(super) fn missed_upgrade(&self, report: &MachineReport) -> Option<UpgradeOrder> {
        let members = self.replica.raft.status().members;
        let voters = || members.iter().filter(|it| it.voter);
        let is_needed = voters().any(|it| Some(it.id) == report.controller && is_reachable(it))
            && !voters().all(is_reachable);
        let order =
            self.replica.raft.read(|state| recorder::missed_upgrade(state, &self.host, report));
        order.filter(|_| !is_needed)
    }

    /// Returns the lab's problems, given the controllers that do not answer.
    pub(crate) fn problems(&self, down: &BTreeSet<NodeId>) -> Vec<Problem> {
        let members = self.replica.raft.status().members;
        let mut problems =
            self.judge(&self.progress.lock(), &members, down, |facts| facts.problems());
        let (raft, lineages) = (&self.replica.raft, self.lineages.lock());
        for mut problem in lineages.problems(&lineages.own(raft, &self.host)) {
            let is_explained =
                |it: &mut Problem| it.is(ProblemKind::Offline) && it.machine == problem.machine;
            problem.controller = problems.extract_if(.., is_explained).find_map(|it| it.controller);
            problems.push(problem);
        }
        problems.extend(raft.read(revocations::problem));
        problems.extend(self.replica.term().and_then(|_| self.host.write_obstacle()));
        problems
    }

    /// Returns the names of the machines that belong to another lineage.
    pub(crate) fn rivals(&self) -> Vec<String> {
        self.lineages.lock().rivals().map(|it| it.name.clone()).collect()
    }

    pub(super) fn choose(&self, choice: &ClusterChoice) -> Result<ChoiceEffects, ApiError> {
        self.change_lineages(|it| it.choose(choice, it.own(&self.replica.raft, &self.host)))
    }

    fn change_lineages<T>(&self, change: impl FnOnce(&mut Lineages) -> T) -> T {
        let mut lineages = self.lineages.lock();
        let result = change(&mut lineages);
        *self.host.yields_until.lock() = lineages.yields_until(&self.replica.raft.cluster_id());
        result
    }

    pub(super) fn check_client(&self, known: Lineage) -> Result<Lineage, ApiError> {
        let raft = &self.replica.raft;
        let own = self.lineages.lock().own(raft, &self.host);
        let has_ended = |id: &String| {
            let registry = self.registry.lock();
            let mut reports = registry
                .all()
                .filter_map(|it| it.report.address.as_ref().and(it.report.health.as_ref()));
            own.replaces.contains_key(id)
                || own.work.is_some_and(|it| it.writes.contains_key(id))
                || reports.any(|it| it.former_clusters.contains(id))
                    && self.lineages.lock().rivals().all(|it| it.cluster_id != *id)
        };
        check_client(known, own.lineage, has_ended)
    }

    /// Returns this cluster's id. Fails unless `other` is this cluster, or one that it replaces.
    pub(super) fn check_cluster(&self, other: Option<&String>) -> Result<String, ApiError> {
        let raft = &self.replica.raft;
        let own = raft.cluster_id();
        let is_related = |id: &str| {
            matches!(relation(&own, id), Relation::Same | Relation::Older) || raft.adopts(id)
        };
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
        let status = self.replica.raft.status();
        let (raft::Status { id, members, leader, .. }, progress) = (&status, self.progress.lock());
        let view = |facts: &Facts<'_>, machine: &Machine| {
            let (mut report, member) = (machine.report.clone(), machine.member(members));
            // The view says by itself that a machine or its controller does not answer.
            let mut problems = facts.problems_of(machine);
            problems.retain(|it| !it.is(ProblemKind::Offline) && !it.is(ProblemKind::Controller));
            let text =
                |it: &Problem| it.to_string().chars().take(MachineReport::MAX_TEXT).collect();
            report.problems = problems.iter().take(MachineReport::MAX_PROBLEMS).map(text).collect();
            if machine.heard_at.is_none() {
                (report.cluster_id, report.controller) =
                    (status.cluster_id.clone(), member.map(|it| it.id));
            }
            MachineView {
                report,
                online: machine.is_online(),
                role: role(machine, members),
                controller_ready: member.is_some_and(|it| match it.id == *id {
                    true => self.host.write_obstacle().is_none(),
                    false => is_caught_up(it),
                }),
                worker: None,
                roles_settled: *leader != Some(*id)
                    || progress.settled_at.is_some_and(|at| at > machine.online_since),
            }
        };
        self.judge(&progress, members, &status.unreachable(), |facts| {
            let is_selected = |it: &&&Machine| only.is_none_or(|only| it.report.machine == only);
            facts.machines.iter().filter(is_selected).map(|it| view(facts, it)).collect()
        })
    }

    fn judge<T>(
        &self,
        progress: &Progress,
        members: &[raft::Member],
        down: &BTreeSet<NodeId>,
        judge: impl FnOnce(&Facts<'_>) -> T,
    ) -> T {
        let dead_in = |(id, since): (&NodeId, &Instant)| {
            (*id, self.replace_after.saturating_sub(since.elapsed()))
        };
        judge(&Facts {
            machines: self.registry.lock().all().collect(),
            is_time_ahead: self.replica.clock.earlier_time().is_some(),
            members,
            down,
            dead_in: progress.down_since.iter().map(dead_in).into_map(),
            survey: progress.survey.as_ref().unwrap_or(&Survey::default()),
            level: self.replica.raft.read(|state| state.counters.feature_level),
            program: &self.host.program,
            backup_every: self.backup_every,
            now: self.replica.clock.now(),
            uptime: self.started.elapsed(),
        })
    }

    async fn survey(&self) {
        loop {
            sleep(SURVEY_INTERVAL).await;
            if self.replica.term().is_none() {
                continue;
            }
            let starting = self.progress.lock().starting.map(|it| it.machine);
            let is_spare = |it: &&Machine| {
                it.report.controller.is_none() && Some(it.report.machine) != starting
            };
            let address = |it: &Machine| it.report.address.clone();
            let spares =
                self.registry.lock().candidates().filter(is_spare).filter_map(address).collect();
            let (copies, ports) = tokio::join!(
                self.storage.copies(),
                check_ports(self.replica.raft.connector(), spares)
            );
            self.progress.lock().survey = Some(Survey { copies, ports });
        }
    }

    /// Follows the replicated records and, on the leader, updates them.
    async fn record(&self) {
        let (raft, mut alerts) = (&self.replica.raft, Alerts::new());
        let start_time =
            || self.replica.clock.now().0.saturating_sub(self.started.elapsed().as_millis() as u64);
        let mut started_at = start_time();
        loop {
            sleep(RECORD_INTERVAL).await;
            let before = std::mem::replace(&mut started_at, start_time());
            if raft.living_leader().await.is_some() {
                self.lineages.lock().saw_leader();
            }
            {
                let (members, mut registry) = (raft.status().members, self.registry.lock());
                raft.read(|state| registry.follow(state, &members));
            }
            let Some(term) = self.replica.term() else {
                alerts = Alerts::new();
                continue;
            };
            let status = raft.status();
            let mut problems = self.problems(&status.unreachable());
            problems.extend(resource_problems::list(&self.replica, &self.storage));
            let lineage = self.lineages.lock().own(raft, &self.host).lineage;
            let given_up = self.lineages.lock().given_up(&status.cluster_id);
            let mut changes = {
                let registry = self.registry.lock();
                let is_clock_wrong = before.abs_diff(started_at) > MAX_CLOCK_OFFSET.0
                    || registry
                        .candidates()
                        .any(|it| it.clock_offset.unsigned_abs() > MAX_CLOCK_OFFSET.0);
                raft.read(|it| {
                    let mut changes =
                        recorder::changes(it, &registry, &status.members, &self.host, lineage);
                    changes.extend(recorder::work(
                        it,
                        &self.host.earlier,
                        given_up,
                        is_clock_wrong,
                    ));
                    changes
                })
            };
            changes.extend(raft.read(|state| alerts.update(problems, state)));
            if !changes.is_empty()
                && let Err(error) =
                    term.propose(changes.into_iter().map(Command::ChangeLab).collect()).await
            {
                info!(%error, "cannot record the lab's machines; retrying");
            }
        }
    }

    async fn run(&self) {
        loop {
            sleep(INTERVAL).await;
            // Time without a quorum does not count, so that machines have time to boot after a power cut.
            if self.replica.term().is_none() || self.replica.raft.lacks_quorum() {
                *self.progress.lock() = Progress::default();
                continue;
            }
            let Some(change) = self.plan(self.started.elapsed() >= WARM_UP) else { continue };
            let error = self.make(&change).await.err().map(|error| error.message);
            let previous = std::mem::replace(&mut self.progress.lock().last_error, error.clone());
            match error {
                None => info!(?change, "changed the controllers"),
                Some(_) if error == previous => {}
                Some(reason) => info!(?change, reason, "waiting to change the controllers"),
            }
        }
    }

    fn plan(&self, is_warm: bool) -> Option<Change> {
        let (status, now) = (self.replica.raft.status(), Instant::now());
        let mut progress = self.progress.lock();
        if progress.term != status.term {
            *progress = Progress { term: status.term, ..Progress::default() };
        }
        let down = status.members.iter().filter(|it| it.id != status.id && !is_reachable(it));
        progress.down_since =
            down.map(|it| (it.id, *progress.down_since.get(&it.id).unwrap_or(&now))).into_map();
        let (all, down) = (&status.members, status.unreachable());
        // No role changes before the first measurements.
        progress.survey.as_ref()?;
        let (members, spares) = self.judge(&progress, all, &down, |facts| {
            let observe = |it: &raft::Member| {
                observe(it, progress.down_since.get(&it.id), status.id, self.replace_after, facts)
            };
            (Vec::from_iter(all.iter().map(observe)), spares(facts, progress.starting))
        });
        let change = next_change(status.id, &members, &spares);
        progress.starting.take_if(|it| change != Some(Change::AddLearner(it.machine)));
        let is_waiting = spares.iter().any(|it| !it.is_ready)
            || members
                .iter()
                .any(|it| !it.is_voter && it.health == Health::Waiting && !down.contains(&it.id));
        progress.settled_at = (change.is_none() && !is_waiting).then_some(now);
        let voters = members.iter().filter(|it| it.is_voter).count();
        change.filter(|it| is_warm || !matches!(it, Change::SetVoters(ids) if ids.len() < voters))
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
        let old = members.iter().filter(|it| it.voter).map(|it| it.id).into_set();
        for id in &old - voters {
            self.secrets.prepare_member_change(&MemberAction::Remove { id }).await?;
        }
        let _storage_guard = self.storage.prepare_voters(voters).await?;
        Ok(raft.set_voters(&old, voters).await?)
    }

    async fn add_learner(&self, machine: Uuid) -> Result<(), ApiError> {
        let raft = &self.replica.raft;
        let new = Starting { machine, id: raft.unused_id(), since: Instant::now() };
        let Starting { id, since, .. } = *self.progress.lock().starting.get_or_insert(new);
        let report = self.registry.lock().get_mut(machine).map(|it| it.report.clone());
        let added = match report.filter(|it| it.controller == Some(id)).and_then(|it| it.address) {
            Some(address) => raft.add_another_learner(id, address).await.map_err(ApiError::from),
            None => Err(unavailable(format!("the machine has not started controller {id}"))),
        };
        let failure = match &added {
            Err(_) if since.elapsed() < START_TIMEOUT => return added,
            Err(error) => {
                warn!(%machine, %error, "cannot use a machine as a controller; trying others");
                Some((Instant::now(), format!("{:.1000}", error.message)))
            }
            Ok(()) => None,
        };
        if let Some(machine) = self.registry.lock().get_mut(machine) {
            machine.failure = failure;
        }
        added
    }
}
