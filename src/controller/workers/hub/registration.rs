//! Checks and registers a worker at the start of its session.

use super::sessions::Sessions;
use crate::leadership::{reconcile, term::Term};
use crate::raft::Raft;
use drigs_client::rpc::session::{ControllerMessage, Hello, RegisterWorker, Welcome};
use drigs_core::level::{FLOOR_RELEASE, PRIVACY_LEVEL};
use drigs_core::model::{
    Capabilities, Tenancy, Timestamp,
    lineage::{Relation, relation},
};
use drigs_core::state::{Command, Event, Rejection};

/// A worker's clock skew in milliseconds: the leader's time minus the worker's wall clock time, measured when the worker connects.
#[derive(Clone, Copy)]
pub struct ClockOffset(i64);

impl ClockOffset {
    pub fn between(worker: Timestamp, cluster: Timestamp) -> Self {
        ClockOffset(cluster.0.wrapping_sub(worker.0).cast_signed())
    }

    /// Converts the attempt end times in `commands` from the worker's clock to the leader's clock.
    pub fn correct_end_times(self, commands: &mut [Command]) {
        for command in commands {
            if let Command::EndPart { ending, .. } = command {
                ending.at = Timestamp(ending.at.0.saturating_add_signed(self.0));
            }
        }
    }
}

/// Registers a connecting worker in the replicated state. If the worker has results of finished tasks that it could not report
/// earlier, they are committed first.
pub async fn register(
    sessions: &Sessions,
    term: &Term,
    hello: &Hello,
    clock: ClockOffset,
) -> Result<Welcome, ControllerMessage> {
    let refuse = |reason: String, retry: bool| ControllerMessage::Refused { reason, retry };
    let RegisterWorker { capabilities, version, .. } = &hello.registration;
    // An older worker would silently ignore some of a job's options.
    if !capabilities.contains(Capabilities::ALL) {
        let reason = format!(
            "this worker runs DRIGS {version}, and the controllers need {FLOOR_RELEASE} or later: install their release and restart the worker. On a machine of a lab, run `sudo drigs join --program FILE`"
        );
        return Err(refuse(reason, false));
    }
    let raft = sessions.raft();
    let cluster_id = raft.cluster_id();
    if let Some(worker_cluster) = &hello.cluster_id {
        if hello.is_pinned && *worker_cluster != cluster_id {
            return Err(ControllerMessage::Redirect { leader: None });
        }
        check_cluster(raft, &cluster_id, worker_cluster)?;
    }
    if let Some(other) = sessions.duplicate_agent(hello) {
        return Err(refuse(
            format!(
                "a worker with this identity ({}) is already connected from {other}; if this data directory is a copy, delete its worker.json",
                hello.registration.uuid
            ),
            true,
        ));
    }
    let mut commands = unreported_results(raft, hello);
    clock.correct_end_times(&mut commands);
    let (mut registration, lease) = (hello.registration.clone(), Some(term.lease.length));
    let (protection, gpus) =
        raft.read(|state| (state.settings().protection, state.settings().gpus.clone()));
    // A worker that has just started does not know the rules yet.
    gpus.apply_to(&mut registration.gpus);
    if protection {
        registration.memory = registration.memory - hello.reserved_memory;
    }
    if registration.tenancy != Tenancy::Shared && !enforces_tenancy(raft) {
        if raft.read(|state| state.worker_of(registration.uuid).is_none()) {
            let reason = format!(
                "this worker is personal, which needs a cluster at feature level {PRIVACY_LEVEL}: upgrade and start all controllers, without --max-feature-level; or take everyone's jobs with --run-as agent"
            );
            return Err(refuse(reason, true));
        }
        // During an upgrade, the worker must stay connected for its jobs. It registers again when the level rises.
        registration.tenancy = Tenancy::Shared;
    }
    commands.push(Command::RegisterWorker(RegisterWorker { lease, ..registration }));
    let outcomes = term
        .propose(commands)
        .await
        .map_err(|error| refuse(format!("cannot commit the worker registration: {error}"), true))?;
    let registered = outcomes.into_iter().next_back().expect("one outcome per command");
    let events = registered.map_err(|rejection| {
        let retry = matches!(rejection, Rejection::NameTaken(_) | Rejection::GpuClaimed(_));
        refuse(rejection.to_string(), retry)
    })?;
    let worker = events
        .iter()
        .find_map(|event| match event {
            Event::WorkerRegistered(worker) => Some(*worker),
            _ => None,
        })
        .expect("RegisterWorker emits WorkerRegistered");
    let lost_after =
        raft.read(|state| state.workers.get(&worker).map(|row| row.default_lost_after()));
    let tenancy = raft.read(|state| state.workers.get(&worker).map(|row| row.tenancy.clone()));
    Ok(Welcome {
        tenancy: tenancy.unwrap_or(Tenancy::Unclaimed),
        worker,
        epoch: hello.registration.epoch,
        cluster_id,
        term: term.number,
        controllers: raft.members().borrow().values().cloned().collect(),
        lease: term.lease.worker_part(),
        lost_after: lost_after.unwrap_or(drigs_core::model::Worker::STANDING_LOST_AFTER),
        protection,
        gpus,
        maintenance: raft.read(|state| state.is_in_maintenance(worker)),
        retention: Some(raft.read(|state| state.settings().retention)),
        removed_users: raft.read(|state| state.counters.removed_users.clone()),
    })
}

pub fn enforces_tenancy(raft: &Raft) -> bool {
    raft.read(|state| state.counters.feature_level >= PRIVACY_LEVEL)
}

/// Checks that a worker may join this cluster, given the id of the cluster that it last belonged to.
#[expect(clippy::result_large_err, reason = "it runs once for each session")]
fn check_cluster(raft: &Raft, own: &str, worker_cluster: &str) -> Result<(), ControllerMessage> {
    let refuse = |reason: String| ControllerMessage::Refused { reason, retry: false };
    match relation(own, worker_cluster) {
        Relation::Same | Relation::Older => Ok(()),
        Relation::Newer => {
            // The worker belongs to a newer generation, so the cluster was recovered without this controller.
            raft.left_behind(worker_cluster);
            Err(ControllerMessage::Redirect { leader: None })
        }
        Relation::Rival => Err(refuse(format!(
            "cluster {own} was recovered twice, which split it into two clusters, and the worker belongs to the other one, {worker_cluster}; check the worker's --join"
        ))),
        Relation::Stranger if raft.adopts(worker_cluster) => Ok(()),
        Relation::Stranger => Err(refuse(format!(
            "this is cluster {own}; the worker's data directory belongs to cluster {worker_cluster}. \
             If that cluster is permanently lost, either restore its backup with --adopt-workers, or stop its jobs with `drigs-worker stop-all` and start the worker with an empty directory"
        ))),
    }
}

/// Returns the commands that record attempt results which a worker could not deliver before it restarted.
fn unreported_results(raft: &Raft, hello: &Hello) -> Vec<Command> {
    raft.read(|state| {
        let known = state.worker_of(hello.registration.uuid);
        known.map_or_else(Vec::new, |(id, _)| reconcile::commands_for(state, id, &hello.owed))
    })
}
