//! The workers that are connected to this controller, and what they last reported.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};
use tracing::warn;
use uuid::Uuid;

use crate::raft::Raft;
use crate::secrets::JobVariables;
use crate::{
    history::{job_metrics::LiveMetrics, live_results::LiveResults, meter::Meter},
    leadership::term::Term,
    logs::log_broker::LogBroker,
    workers::path_queries::PathQueries,
};
use drigs_client::rpc::session::{ControllerMessage, Hello, Report};
use drigs_core::model::{AttemptId, HostStatus, JobId, WorkerId};
use drigs_core::scheduler::{
    handover::{Datasets, Handover},
    preparation,
};
use drigs_core::state::Command;

/// The worker sessions of this controller.
#[derive(Debug)]
pub struct Sessions {
    raft: Raft,
    terms: watch::Receiver<Option<Arc<Term>>>,
    live: Mutex<BTreeMap<WorkerId, ConnectedWorker>>,
    pub logs: LogBroker,
    pub meter: Meter,
    pub metrics: LiveMetrics,
    pub paths: PathQueries,
    pub variables: JobVariables,
    pub(crate) results: LiveResults,
    /// Notified for each report with [`Report::slow_datasets`].
    pub(crate) slow_download: Notify,
}

/// A worker that is currently connected to this controller.
#[derive(Clone, Debug)]
pub struct ConnectedWorker {
    incarnation: Uuid,
    pub peer: String,
    pub last_report: Instant,
    /// The worker's wall clock minus this controller's, in milliseconds.
    pub clock_ahead: i64,
    pub(crate) host: Option<HostStatus>,
    /// See [`Report::activities`].
    activities: Vec<(AttemptId, String)>,
    datasets: Datasets,
    /// The last handover that the worker was asked for, and when.
    handover: Option<(Handover, Instant)>,
    outbound: mpsc::Sender<ControllerMessage>,
}

const MAX_ACTIVITIES: usize = 5;
/// Time after which a handover's placements are outdated.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Worker clock skew above which the controller logs a warning.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

impl Sessions {
    pub fn new(
        raft: Raft,
        terms: watch::Receiver<Option<Arc<Term>>>,
        variables: JobVariables,
    ) -> Arc<Self> {
        let meter = Meter::new(&raft);
        Arc::new(Sessions {
            raft,
            terms,
            live: Mutex::default(),
            logs: LogBroker::default(),
            meter,
            variables,
            metrics: LiveMetrics::default(),
            paths: PathQueries::default(),
            results: LiveResults::default(),
            slow_download: Notify::new(),
        })
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the current term, if this controller is the leader.
    pub(super) fn term(&self) -> Option<Arc<Term>> {
        self.terms.borrow().clone()
    }

    pub fn live(&self, worker: WorkerId) -> Option<ConnectedWorker> {
        self.live.lock().get(&worker).cloned()
    }

    /// Describes what the first attempts of a job or a task are doing, other than running their command.
    pub(crate) fn activities(&self, job: JobId, index: Option<u32>) -> Vec<String> {
        let mut found = Vec::new();
        for (worker, live) in self.live.lock().iter() {
            let own = live.activities.iter().filter(|(id, _)| id.task.job == job);
            found.extend(own.map(|(id, text)| (*id, *worker, text.clone())));
        }
        found.sort();
        self.raft.read(|state| {
            let lines = found.into_iter().filter_map(|(id, worker, text)| {
                let name = &state.workers.get(&worker)?.name;
                if id.is_preparation() {
                    return preparation::permitted(state, job, worker)
                        .map(|_| format!("{name} prepares the job in advance, while the job waits; the worker is {text}"));
                }
                state
                    .assigned_node(id, worker)
                    .filter(|_| index.is_none_or(|it| it == id.task.index))?;
                Some(format!("{id} on {name} is {text}"))
            });
            lines.take(MAX_ACTIVITIES).collect()
        })
    }

    pub(crate) fn slow_datasets(&self) -> Vec<(WorkerId, Datasets)> {
        let all = self.live.lock();
        let slow = all.iter().filter(|(_, live)| !live.datasets.slow.is_empty());
        slow.map(|(id, live)| (*id, live.datasets.clone())).collect()
    }

    pub(crate) fn hand_over(&self, worker: WorkerId, handover: Handover) {
        if let Some(live) = self.live.lock().get_mut(&worker) {
            let _ = live.outbound.try_send(ControllerMessage::HandOver(handover.attempt));
            live.handover = Some((handover, Instant::now()));
        }
    }

    /// Returns the placements of the worker's handover, if `commands` end its attempt.
    pub(super) fn successors(
        &self,
        worker: WorkerId,
        commands: &[Command],
    ) -> Option<Vec<Command>> {
        let is_ended = |(handover, _): &mut (Handover, Instant)| {
            let id = handover.attempt;
            commands
                .iter()
                .any(|it| matches!(it, Command::EndPart { attempt, .. } if *attempt == id))
        };
        let (handover, at) = self.live.lock().get_mut(&worker)?.handover.take_if(is_ended)?;
        (at.elapsed() < HANDOVER_TIMEOUT)
            .then(|| handover.placements.into_iter().map(Command::PlaceTask).collect())
    }

    pub fn connected(&self) -> Vec<WorkerId> {
        self.live.lock().keys().copied().collect()
    }

    /// Queues `message` for `worker`. Returns false if the worker is disconnected or its queue is full.
    pub fn send(&self, worker: WorkerId, message: ControllerMessage) -> bool {
        self.live(worker).is_some_and(|live| live.outbound.try_send(message).is_ok())
    }

    /// Records a worker's connection, in place of any earlier one.
    pub(super) fn connect(
        &self,
        worker: WorkerId,
        hello: &Hello,
        peer: String,
        outbound: mpsc::Sender<ControllerMessage>,
    ) {
        let live = ConnectedWorker {
            incarnation: hello.incarnation,
            peer,
            last_report: Instant::now(),
            clock_ahead: clock_ahead(hello),
            host: None,
            activities: Vec::new(),
            datasets: Datasets::default(),
            handover: None,
            outbound,
        };
        if live.clock_ahead.unsigned_abs() > CLOCK_TOLERANCE_MS {
            warn!(%worker, ahead_ms = live.clock_ahead, "large clock skew on a worker; only its log timestamps are affected");
        }
        self.live.lock().insert(worker, live);
    }

    /// Forgets a worker's connection and tells `term`, unless a later connection has replaced it.
    pub(super) fn disconnect(
        &self,
        worker: WorkerId,
        incarnation: Uuid,
        outbound: &mpsc::Sender<ControllerMessage>,
        term: &Term,
    ) {
        let mut connections = self.live.lock();
        if connections.get(&worker).is_some_and(|live| {
            live.incarnation == incarnation && live.outbound.same_channel(outbound)
        }) {
            connections.remove(&worker);
            term.record_disconnect(worker);
        }
    }

    /// Keeps what a worker's `report` says about its host, activities and datasets.
    pub(super) fn touch(&self, worker: WorkerId, incarnation: Uuid, report: &Report) {
        if let Some(live) = self.live.lock().get_mut(&worker)
            && live.incarnation == incarnation
        {
            live.last_report = Instant::now();
            live.host.clone_from(&report.host);
            live.activities.clone_from(&report.activities);
            live.datasets.slow.clone_from(&report.slow_datasets);
            live.datasets.complete.clone_from(&report.complete_datasets);
            if !report.slow_datasets.is_empty() {
                self.slow_download.notify_one();
            }
        }
    }

    /// Detects two worker processes that claim to be the same worker, as after copying a data directory. Returns the address of
    /// the one that is already connected.
    pub(super) fn duplicate_agent(&self, hello: &Hello) -> Option<String> {
        let uuid = hello.registration.uuid;
        let known = self.raft.read(|state| state.worker_of(uuid).map(|(id, _)| id))?;
        let live = self.live(known)?;
        (live.incarnation != hello.incarnation && !live.outbound.is_closed()).then_some(live.peer)
    }
}

fn clock_ahead(hello: &Hello) -> i64 {
    let now = jiff::Timestamp::now().as_millisecond();
    i64::try_from(hello.clock).unwrap_or(i64::MAX).saturating_sub(now)
}
