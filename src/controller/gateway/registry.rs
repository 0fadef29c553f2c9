//! Service discovery: finds the services and their running tasks in this controller's applied state.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::endpoint::{Endpoint, Target};
use crate::raft::Raft;
use crate::workers::relay::Relay;
use drigs_client::api::services::{ServiceList, ServiceView, path_prefix};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::{AttemptId, Job, JobId, PartStatus, UserName};
use drigs_core::state::State;

/// Minimum time between two scans of the cluster state for services.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request for an unknown service waits, in case its submission has not been replicated here yet.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of a service's tasks that get readiness checks and requests.
const MAX_ENDPOINTS: usize = 256;

#[derive(Debug, Default)]
pub struct Registry {
    /// The base URL of this controller's gateway. Unset if the gateway is disabled.
    pub gateway_url: OnceLock<String>,
    /// The services, by their path `/USER/NAME`.
    services: watch::Sender<BTreeMap<String, Arc<Service>>>,
}

#[derive(Debug)]
pub struct Service {
    pub owner: UserName,
    pub shared: bool,
    endpoints: Vec<Arc<Endpoint>>,
    /// The ID of the service's oldest job.
    job: JobId,
    /// A counter for distributing requests round-robin among the service's equally loaded tasks.
    next: Arc<AtomicUsize>,
}

impl Registry {
    /// Follows the cluster state, and runs a readiness check for each task of a service. Returns when the replica stops.
    pub async fn run(self: Arc<Self>, raft: Raft, relay: Relay) {
        let mut applied = raft.applied();
        let mut monitors = BTreeMap::new();
        loop {
            let mut previous = std::mem::take(&mut monitors);
            let mut endpoint = |target: Target| {
                let attempt = target.attempt;
                let monitor =
                    previous.remove(&attempt).unwrap_or_else(|| start_monitor(target, &relay));
                let endpoint = Arc::clone(&monitor.0);
                monitors.insert(attempt, monitor);
                endpoint
            };
            let mut services = BTreeMap::new();
            for (view, targets) in raft.read(discover) {
                let prefix = path_prefix(&view.user, &view.name);
                let service = Service {
                    owner: view.user,
                    shared: view.shared,
                    endpoints: targets.into_iter().map(&mut endpoint).collect(),
                    job: view.jobs[0],
                    next: self.get(&prefix).map(|old| old.next.clone()).unwrap_or_default(),
                };
                services.insert(prefix, Arc::new(service));
            }
            self.services.send_replace(services);
            drop(previous);
            tokio::time::sleep(REFRESH_INTERVAL).await;
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the service at the path `prefix`.
    ///
    /// # Errors
    /// `NotFound` if no unfinished job provides it.
    pub async fn find(&self, prefix: &str) -> Result<Arc<Service>, ApiError> {
        let mut services = self.services.subscribe();
        let appeared = async { services.wait_for(|all| all.contains_key(prefix)).await.is_ok() };
        let _ = tokio::time::timeout(REPLICATION_TIMEOUT, appeared).await;
        self.get(prefix).ok_or_else(|| {
            let message = format!(
                "no unfinished job provides a service at `{prefix}`; `drigs services` lists the URLs"
            );
            ApiError::new(ErrorKind::NotFound, message)
        })
    }

    /// Lists the services with their readiness as seen from this controller, and this controller's gateway.
    pub fn list(&self, raft: &Raft) -> ServiceList {
        let with_readiness = |(mut view, _): (ServiceView, Vec<Target>)| {
            if let Some(service) = self.get(&path_prefix(&view.user, &view.name)) {
                view.ready = view.running.min(service.ready().count() as u32);
                view.problem = service.problem();
            }
            view
        };
        let services = raft.read(discover).into_iter().map(with_readiness).collect();
        ServiceList { gateways: self.gateway_url.get().cloned().into_iter().collect(), services }
    }

    fn get(&self, prefix: &str) -> Option<Arc<Service>> {
        self.services.borrow().get(prefix).cloned()
    }
}

impl Service {
    /// Chooses the ready task with the fewest requests in progress, other than those in `tried`. Busy tasks come last.
    pub fn pick(&self, tried: &[AttemptId]) -> Option<Arc<Endpoint>> {
        let mut ready: Vec<_> =
            self.ready().filter(|it| !tried.contains(&it.target.attempt)).collect();
        let first = self.next.fetch_add(1, Ordering::Relaxed).checked_rem(ready.len())?;
        ready.rotate_left(first);
        ready.into_iter().min_by_key(|it| (it.is_busy(), it.active_requests())).cloned()
    }

    /// Returns why the service is not fully ready: no task is running, or one of them is busy or not ready.
    pub fn problem(&self) -> Option<String> {
        if self.endpoints.is_empty() {
            return Some(not_running(self.job));
        }
        self.endpoints.iter().find_map(|endpoint| endpoint.problem())
    }

    fn ready(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints.iter().filter(|endpoint| endpoint.takes_requests())
    }
}

fn start_monitor(target: Target, relay: &Relay) -> (Arc<Endpoint>, AbortOnDropHandle<()>) {
    let endpoint = Arc::new(Endpoint::new(target, relay.clone()));
    (endpoint.clone(), AbortOnDropHandle::new(tokio::spawn(endpoint.monitor())))
}

/// Returns each service with its running tasks, without checking readiness. Every service has at least one job.
fn discover(state: &State) -> Vec<(ServiceView, Vec<Target>)> {
    let mut jobs_by_service: BTreeMap<_, Vec<(JobId, &Job)>> = BTreeMap::new();
    for name in state.service_names() {
        for (id, job) in state.service_jobs(name) {
            jobs_by_service.entry((name, &job.user)).or_default().push((id, job));
        }
    }
    let is_shared = |job: &Job| job.spec.remote().service.as_ref().is_some_and(|it| it.shared);
    let mut services = Vec::new();
    for ((name, user), jobs) in jobs_by_service {
        let running = jobs.iter().flat_map(|(id, job)| running_tasks(state, *id, job));
        let targets: Vec<Target> = running.take(MAX_ENDPOINTS).collect();
        let view = ServiceView {
            name: name.to_owned(),
            user: user.clone(),
            jobs: jobs.iter().map(|(id, _)| *id).collect(),
            shared: jobs.iter().all(|(_, job)| is_shared(job)),
            ready: 0,
            running: targets.len() as u32,
            problem: Some(not_running(jobs[0].0)),
        };
        services.push((view, targets));
    }
    services
}

/// Returns the tasks of a job that can receive requests: those that are running on their first node and are not being stopped.
fn running_tasks(state: &State, id: JobId, job: &Job) -> impl Iterator<Item = Target> {
    let remote = job.spec.remote();
    state.tasks_of(id).filter_map(move |(task, row)| {
        let active = row.attempt().filter(|attempt| attempt.stop.is_none())?;
        active.parts.first().filter(|part| part.status == PartStatus::Running)?;
        let attempt = AttemptId { task: *task, number: active.number };
        let service = remote.service.as_ref()?;
        Some(Target {
            attempt,
            port: remote.service_port(attempt)?,
            ready_path: service.ready_path.clone(),
            kept_prefix: service.keep_prefix.then(|| path_prefix(&job.user, &service.name)),
        })
    })
}

fn not_running(job: JobId) -> String {
    format!("no task is running; see `drigs explain {job}`")
}
