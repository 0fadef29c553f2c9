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
use super::load::{JobState, Load};
use crate::raft::Raft;
use crate::workers::relay::Relay;
use drigs_client::api::services::{ServiceList, ServiceView, path_prefix};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_core::model::{
    self, AttemptId, Collect as _, Job, JobId, PartStatus, Sort as _, Timestamp, UserName,
};
use drigs_core::state::State;

/// Minimum time between two scans of the cluster state for services.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// The same, while a request waits for a service to wake.
const REFRESH_INTERVAL_WAKING: Duration = Duration::from_millis(5);
/// How long a request for an unknown service waits, in case its submission has not been replicated here yet.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct Registry {
    /// The base URL of this controller's gateway. Unset if the gateway is disabled.
    pub gateway_url: OnceLock<String>,
    pub(super) load: Arc<Load>,
    services: watch::Sender<BTreeMap<Key, Arc<Service>>>,
}

/// What selects the jobs that can get a request. The jobs of one key belong to one user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Key {
    /// A service's path, `/USER/NAME`.
    #[display("the service {_0}")]
    Path(String),
    #[display("the model `{_0}`")]
    Model(String),
}

/// The unfinished jobs with one [`Key`].
#[derive(Debug)]
pub struct Service {
    pub owner: UserName,
    pub shared: bool,
    /// The path `/USER/NAME` of the oldest job.
    pub prefix: String,
    pub submitted_at: Timestamp,
    /// Set if one of the jobs sleeps.
    pub waker: Option<Waker>,
    /// Whether all tasks are asleep.
    pub is_asleep: bool,
    endpoints: Vec<Arc<Endpoint>>,
    /// The ID of the oldest job.
    job: JobId,
    /// A counter for distributing requests round-robin among the service's equally loaded tasks.
    next: Arc<AtomicUsize>,
}

/// The job for which requests wait while no task is ready.
#[derive(Clone, Debug)]
pub struct Waker {
    pub job: JobId,
    pub timeout: Duration,
    pub ready_path: Option<String>,
}

/// A job of a service.
type Member<'a> = (JobId, &'a Job, &'a model::Service);

impl Registry {
    /// Follows the cluster state, and runs a readiness check for each task of a service. Returns when the replica stops.
    pub async fn run(self: Arc<Self>, raft: Raft, relay: Relay) {
        let mut applied = raft.applied();
        let mut monitors = BTreeMap::new();
        loop {
            let found = raft.read(|state| {
                self.load.follow(sleepers(state));
                discover(state, &self.load)
            });
            let mut previous = std::mem::take(&mut monitors);
            let mut endpoint = |target: Target| {
                let monitor = monitors.entry(target.attempt).or_insert_with_key(|attempt| {
                    previous.remove(attempt).unwrap_or_else(|| self.start_monitor(target, &relay))
                });
                Arc::clone(&monitor.0)
            };
            let mut services = BTreeMap::new();
            for (key, mut service, targets) in found {
                service.endpoints = targets.into_iter().map(&mut endpoint).collect();
                service.next = self.get(&key).map(|old| old.next.clone()).unwrap_or_default();
                services.insert(key, Arc::new(service));
            }
            self.services.send_replace(services);
            drop(previous);
            let is_waking = self.load.has_waiting();
            if is_waking {
                self.load.available.notify_waiters();
            }
            let interval = if is_waking { REFRESH_INTERVAL_WAKING } else { REFRESH_INTERVAL };
            tokio::time::sleep(interval).await;
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns a service, and waits a moment for one that is unknown.
    ///
    /// # Errors
    /// `NotFound` if no unfinished job provides it.
    pub async fn find(&self, key: &Key) -> Result<Arc<Service>, ApiError> {
        let mut services = self.services.subscribe();
        let appeared = async { services.wait_for(|all| all.contains_key(key)).await.is_ok() };
        let _ = tokio::time::timeout(REPLICATION_TIMEOUT, appeared).await;
        self.get(key).ok_or_else(|| {
            let what = match key {
                Key::Path(prefix) => format!("a service at `{prefix}`"),
                Key::Model(_) => key.to_string(),
            };
            let message =
                format!("no unfinished job provides {what}; `drigs services` lists the URLs");
            ApiError::new(ErrorKind::NotFound, message)
        })
    }

    pub fn get(&self, key: &Key) -> Option<Arc<Service>> {
        self.services.borrow().get(key).cloned()
    }

    /// Returns all models with their names, sorted.
    pub fn models(&self) -> Vec<(String, Arc<Service>)> {
        let model = |(key, service): (&Key, &Arc<Service>)| match key {
            Key::Model(name) => Some((name.clone(), service.clone())),
            Key::Path(_) => None,
        };
        self.services.borrow().iter().filter_map(model).collect()
    }

    /// Lists the services with their readiness as seen from this controller, and this controller's gateway.
    pub fn list(&self, raft: &Raft) -> ServiceList {
        let view = |state: &State, jobs: Vec<Member>| {
            let (found, targets) = describe(state, &jobs, &self.load);
            let checked = self.get(&Key::Path(found.prefix.clone()));
            let checked = checked.as_deref().unwrap_or(&found);
            let mut models = Vec::from_iter(jobs.iter().filter_map(|it| it.2.model.clone()));
            models.sort_unstable();
            models.dedup();
            ServiceView {
                name: jobs[0].2.name.clone(),
                user: found.owner.clone(),
                jobs: jobs.iter().map(|(id, ..)| *id).collect(),
                shared: found.shared,
                ready: targets.len().min(checked.ready().count()) as u32,
                running: targets.len() as u32,
                problem: checked.problem().filter(|_| !found.is_asleep),
                models,
                asleep: found.is_asleep,
            }
        };
        let services = raft.read(|state| {
            let groups = group(state, |(_, job, it)| Some((it.name.clone(), job.user.clone())));
            groups.into_values().map(|jobs| view(state, jobs)).collect()
        });
        ServiceList { gateways: self.gateway_url.get().cloned().into_iter().collect(), services }
    }

    fn start_monitor(
        &self,
        target: Target,
        relay: &Relay,
    ) -> (Arc<Endpoint>, AbortOnDropHandle<()>) {
        let endpoint = Arc::new(Endpoint::new(target, relay.clone(), self.load.clone()));
        (endpoint.clone(), AbortOnDropHandle::new(drigs_client::spawn(endpoint.monitor())))
    }
}

impl Service {
    /// Returns the owner, unless the service is shared.
    pub fn private_to(&self) -> Option<&UserName> {
        (!self.shared).then_some(&self.owner)
    }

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

    pub fn has_running_tasks(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Makes the next readiness checks come sooner, because a request waits.
    pub fn check_soon(&self) {
        self.endpoints.iter().for_each(|endpoint| endpoint.awaited.notify_one());
    }

    fn ready(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints.iter().filter(|endpoint| endpoint.takes_requests())
    }
}

/// Returns each service and model without its endpoints, and its running tasks.
fn discover(state: &State, load: &Load) -> Vec<(Key, Service, Vec<Target>)> {
    let paths = group(state, |(_, job, it)| Some(Key::Path(path_prefix(&job.user, &it.name))));
    let models = group(state, |(.., it)| it.model.clone().map(Key::Model));
    let found =
        paths.into_iter().chain(models).map(|(key, jobs)| (key, describe(state, &jobs, load)));
    found.map(|(key, (service, targets))| (key, service, targets)).collect()
}

/// Groups the jobs of all services by `key`, oldest first. No group is empty.
fn group<K: Ord>(state: &State, key: fn(&Member) -> Option<K>) -> BTreeMap<K, Vec<Member<'_>>> {
    let mut groups: BTreeMap<K, Vec<Member>> = BTreeMap::new();
    for (key, member) in state.services().filter_map(|it| Some((key(&it)?, it))) {
        groups.entry(key).or_default().push(member);
    }
    groups.values_mut().for_each(|jobs| jobs.order_by_key(|(id, ..)| *id));
    groups
}

fn describe(state: &State, jobs: &[Member], load: &Load) -> (Service, Vec<Target>) {
    let (id, oldest, settings) = jobs[0];
    // During an update, requests wake the newest version that has been ready, unless an older one is awake anyway.
    let sleepers = jobs.iter().filter(|(_, job, _)| job.sleep.is_some());
    let waker = sleepers.max_by_key(|(id, job, _)| {
        (
            state.is_eligible(job, state.counters.now),
            load.was_ready(*id),
            !job.is_fully_asleep(),
            *id,
        )
    });
    let service = Service {
        owner: oldest.user.clone(),
        shared: jobs.iter().all(|(.., it)| it.shared),
        prefix: path_prefix(&oldest.user, &settings.name),
        submitted_at: oldest.submitted_at,
        waker: waker.map(|(id, _, it)| {
            let timeout = it.wake_timeout.unwrap_or(model::Service::DEFAULT_WAKE_TIMEOUT);
            let timeout = Duration::from_millis(timeout.0);
            Waker { job: *id, timeout, ready_path: it.ready_path.clone() }
        }),
        is_asleep: jobs.iter().all(|(_, job, _)| job.is_fully_asleep()),
        endpoints: Vec::new(),
        job: id,
        next: Arc::default(),
    };
    let running = jobs.iter().flat_map(|(id, job, _)| running_tasks(state, *id, job));
    (service, running.take(model::Service::MAX_TASKS).collect())
}

fn sleepers(state: &State) -> BTreeMap<JobId, JobState> {
    let describe = |(id, job, _): Member| {
        let version = job.sleep.as_ref()?.version;
        let live = || {
            state.tasks_of(id).filter_map(|(task, row)| {
                Some(AttemptId { task: *task, number: row.attempt()?.number })
            })
        };
        let awake = live().filter(|it| !job.is_asleep(it.task.index)).into_set();
        let has_slept =
            state.tasks_of(id).any(|(_, it)| model::Sleep::began(it, state.counters.now).is_some());
        Some((id, JobState { version, has_slept, live: live().into_set(), awake }))
    };
    state.services().filter_map(describe).into_map()
}

/// Returns the tasks of a job that can receive requests: those that run on their first node, and are not asleep or being stopped.
fn running_tasks(state: &State, id: JobId, job: &Job) -> impl Iterator<Item = Target> {
    let remote = job.spec.remote();
    state.tasks_of(id).filter_map(move |(task, row)| {
        let active = row.attempt().filter(|it| it.stop.is_none() && !job.is_asleep(task.index))?;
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
