//! Simulated GPU workers. Each has its own gRPC connection and uses the real worker's code to find the leader and to register, but
//! only pretends to run its attempts.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    net::Ipv4Addr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use drigs_client::rpc::{
    connector::Connector,
    hub_client::Session,
    session::{ControllerMessage, Hello, RegisterWorker, Report, WorkerMessage},
};
use drigs_core::model::{
    Assignment, AssignmentStamp, Assignments, AttemptId, AttemptReport, Backend, Bytes,
    Capabilities, EndReason, Ending, Epoch, Gpu, GpuHealth, GpuUsage, GpuUuid, Isolation, JobId,
    JobSpec, Metrics, MilliCpus, Millis, Phase, RenewalReport, Sample, Series, Timestamp,
    VramGuard, WorkerName,
};
use drigs_worker::agent::connection::{
    credential::Credential,
    link::{ControllerPicker, Joined, Link, SessionEnd},
};
use futures::StreamExt as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use test_support::wait::try_wait_until_async;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, Interval, MissedTickBehavior},
};
use uuid::Uuid;

use super::lab::Lab;

pub const GPUS_PER_WORKER: usize = 8;
const EPOCH: Epoch = Epoch(1);
// The real worker's limits and intervals.
const MAX_UNACKED: usize = 2;
const REPORTS_PER_LEASE: u32 = 8;
const GPU_POLL_INTERVAL: Duration = Duration::from_secs(1);
const METRICS_STEP: Millis = Millis::from_secs(2);
/// Open files that the benchmark needs besides one connection per worker.
const SPARE_FILES: u64 = 256;
const DEADLINE: Duration = Duration::from_secs(300);

/// A group of simulated workers. Dropping it disconnects them.
#[derive(Debug)]
pub struct Workers {
    journal: Journal,
    turnover: watch::Sender<bool>,
    _tasks: JoinSet<()>,
}

/// What the workers have seen, independently of what the controllers report.
#[derive(Debug, Default)]
pub struct Observed {
    /// The jobs that were assigned to a worker. A controller sends an assignment only after it is committed.
    pub placed: HashSet<JobId>,
    pub last_placed_at: Option<Instant>,
    /// Number of attempts whose end the leader has acknowledged.
    pub ended: usize,
    /// Number of sessions that were opened. Each beyond the number of workers is a reconnection.
    pub sessions: usize,
    /// For each worker, the latest term in which a leader answered one of its reports, and the time of the first such answer.
    pub contacts: BTreeMap<usize, (u64, Instant)>,
    violations: Vec<String>,
}

#[derive(Clone, Debug, Default)]
struct Journal(Arc<Mutex<Observed>>);

struct Worker {
    number: usize,
    hello: Hello,
    credential: Credential,
    controllers: Vec<String>,
    stamp: AssignmentStamp,
    renewal_version: u64,
    attempts: BTreeMap<AttemptId, Attempt>,
    needs_report: bool,
    turnover: watch::Receiver<bool>,
    journal: Journal,
}

struct Attempt {
    gpus: Vec<GpuUuid>,
    started_at: Instant,
    /// Number of samples in the last report of the attempt's metrics.
    samples: usize,
    ending: Option<Ending>,
}

/// Returns a job that needs one GPU.
pub fn gpu_job(name: String) -> JobSpec {
    let mut spec = JobSpec { name, ..JobSpec::default() };
    spec.request.gpus.count = 1;
    spec
}

impl Workers {
    /// Starts `count` workers, and waits until the leader has answered a report of each.
    pub async fn connect(lab: &Lab, count: usize) -> anyhow::Result<Workers> {
        allow_open_files(count as u64 + SPARE_FILES)?;
        let (journal, turnover) = (Journal::default(), watch::Sender::new(false));
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let hello = hello(number);
            // The workers use the cluster secret, so they write nothing to this directory.
            let (dir, token) = (lab.data_dir(0), Some(lab.token().to_owned()));
            let worker = Worker {
                number,
                credential: Credential::load(&dir, hello.registration.uuid, token, Connector::Tcp)?,
                hello,
                controllers: lab.addresses().to_vec(),
                stamp: AssignmentStamp::default(),
                renewal_version: 0,
                attempts: BTreeMap::new(),
                needs_report: false,
                turnover: turnover.subscribe(),
                journal: journal.clone(),
            };
            tasks.spawn(worker.run());
        }
        let workers = Workers { journal, turnover, _tasks: tasks };
        workers.wait_until("all workers are connected", |it| it.contacts.len() == count).await?;
        Ok(workers)
    }

    /// Sets whether jobs end. If they do, a worker ends its oldest job whenever all its GPUs are in use and the leader has
    /// acknowledged every start. So the cluster stays nearly full, and each further placement needs one job to end.
    pub fn set_turnover(&self, is_on: bool) {
        self.turnover.send_replace(is_on);
    }

    pub fn observe<T>(&self, read: impl FnOnce(&Observed) -> T) -> T {
        read(&self.journal.lock())
    }

    /// Waits for a condition. Fails if a worker was rejected, or a job was placed twice, stopped or withdrawn.
    pub async fn wait_until(
        &self,
        what: &str,
        condition: impl Fn(&Observed) -> bool,
    ) -> anyhow::Result<()> {
        let is_decided = |it: &Observed| condition(it) || !it.violations.is_empty();
        try_wait_until_async(what, DEADLINE, async || self.observe(is_decided)).await?;
        self.check()
    }

    /// Fails if a worker was rejected, or a job was placed twice, stopped or withdrawn.
    pub fn check(&self) -> anyhow::Result<()> {
        let violations = &self.journal.lock().violations;
        let first = &violations[..violations.len().min(10)];
        ensure!(violations.is_empty(), "{} violations, such as {first:#?}", violations.len());
        Ok(())
    }
}

impl Journal {
    fn lock(&self) -> MutexGuard<'_, Observed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Worker {
    /// Connects to the leader, and reconnects whenever a session ends.
    async fn run(mut self) {
        let mut picker = ControllerPicker::new(self.controllers.clone());
        loop {
            let address = picker.next(&self.controllers, &Connector::Tcp);
            let link = Link {
                address: &address,
                members: &self.controllers,
                credential: &self.credential,
                own_address: Some(Ipv4Addr::LOCALHOST.into()),
                hello: Hello { clock: wall_clock().0, ..self.hello.clone() },
            };
            let end = match link.dial().await {
                Ok(joined) => {
                    picker.connected();
                    let end = self.run_session(joined).await;
                    end.unwrap_or_else(|error| SessionEnd::Failed(error.to_string()))
                }
                Err(end) => end,
            };
            match end {
                SessionEnd::Redirect(leader) => picker.redirect(leader),
                SessionEnd::Refused { reason, retry: false } => {
                    let violation = format!("worker {} was rejected: {reason}", self.number);
                    return self.journal.lock().violations.push(violation);
                }
                _ => picker.failed(),
            }
            tokio::time::sleep(picker.backoff()).await;
        }
    }

    async fn run_session(&mut self, joined: Joined) -> anyhow::Result<SessionEnd> {
        let Joined { stream: Session { outbound, mut inbound }, hub: _hub, welcome, .. } = joined;
        self.journal.lock().sessions += 1;
        self.hello.cluster_id = Some(welcome.cluster_id);
        self.controllers = welcome.controllers;
        let lease = welcome.lease.to_duration();
        let mut heartbeat = interval(Duration::ZERO, lease / REPORTS_PER_LEASE);
        let mut gpu_poll = interval(GPU_POLL_INTERVAL.mul_f64(rand::random()), GPU_POLL_INTERVAL);
        let (mut number, mut unacked, mut received_at) = (0, VecDeque::new(), Instant::now());
        let mut heartbeat_at = Instant::now();
        loop {
            if number > 0 && unacked.is_empty() && !self.needs_report && *self.turnover.borrow() {
                self.end_oldest_if_full();
            }
            if self.needs_report && unacked.len() < MAX_UNACKED {
                number += 1;
                unacked.push_back(number);
                heartbeat_at = Instant::now() + lease / REPORTS_PER_LEASE;
                let sent = outbound.send(WorkerMessage::Report(self.take_report(number))).await;
                ensure!(sent.is_ok(), "the connection to the controller was closed");
            }
            tokio::select! {
                message = inbound.next() => {
                    received_at = Instant::now();
                    match message.context("the controller closed the session")?? {
                        ControllerMessage::Orders { answers, orders } if orders.stamp >= self.stamp => {
                            unacked.retain(|number| *number > answers);
                            self.assign(orders, answers > 0);
                        }
                        ControllerMessage::Orders { .. } | ControllerMessage::OpenLog { .. } | ControllerMessage::DeletedJobs(_) | ControllerMessage::HandOver(_) => {}
                        ControllerMessage::CheckPaths(query) => {
                            let report = drigs_client::rpc::session::PathReport { has_account: false, id: query.id, missing: Some(Default::default()), directory: None };
                            ensure!(outbound.send(WorkerMessage::Paths(report)).await.is_ok(), "the connection to the controller was closed");
                        }
                        ControllerMessage::Welcome(update) => self.controllers = update.controllers,
                        ControllerMessage::Redirect { leader } => return Ok(SessionEnd::Redirect(leader)),
                        ControllerMessage::Refused { reason, retry } => return Ok(SessionEnd::Refused { reason, retry }),
                    }
                }
                _ = heartbeat.tick() => {
                    if received_at.elapsed() > lease / 2 {
                        bail!("the controller stopped responding");
                    }
                }
                () = tokio::time::sleep_until(heartbeat_at), if !self.needs_report => self.needs_report = true,
                _ = gpu_poll.tick() => self.needs_report = true,
                Ok(()) = self.turnover.changed() => {}
            }
        }
    }

    /// Starts the newly assigned attempts, and forgets those that are no longer assigned.
    fn assign(&mut self, assignments: Assignments, answers_report: bool) {
        let Assignments { stamp, orders, renewal, .. } = assignments;
        (self.stamp, self.renewal_version) = (stamp, renewal.version);
        let (mut seen, now) = (self.journal.lock(), Instant::now());
        if answers_report && seen.contacts.get(&self.number).is_none_or(|it| it.0 < stamp.term) {
            seen.contacts.insert(self.number, (stamp.term, now));
        }
        self.attempts.retain(|id, attempt| {
            let is_assigned = orders.iter().any(|it| it.attempt == *id);
            match (is_assigned, &attempt.ending) {
                (true, _) => {}
                (false, Some(_)) => seen.ended += 1,
                (false, None) => seen.violations.push(format!("{id} was withdrawn while it ran")),
            }
            is_assigned
        });
        for Assignment { attempt: id, slice, stop, .. } in orders {
            if let Some(reason) = stop {
                seen.violations.push(format!("{id} was stopped: {reason:?}"));
            }
            if self.attempts.contains_key(&id) {
                continue;
            }
            if !seen.placed.insert(id.task.job) || id.number != 1 {
                seen.violations.push(format!("{id} is the second placement of its job"));
            }
            seen.last_placed_at = Some(now);
            let gpus: Vec<GpuUuid> = slice.gpus.into_iter().map(|grant| grant.gpu).collect();
            if gpus.iter().any(|gpu| holder(&self.attempts, gpu).is_some()) {
                seen.violations.push(format!("{id} was given a GPU that is in use"));
            }
            self.attempts.insert(id, Attempt { gpus, started_at: now, samples: 0, ending: None });
            self.needs_report = true;
        }
    }

    fn end_oldest_if_full(&mut self) {
        let running = self.attempts.values().filter(|it| it.ending.is_none());
        if running.map(|it| it.gpus.len()).sum::<usize>() < GPUS_PER_WORKER {
            return;
        }
        let Some(oldest) = self.attempts.values_mut().find(|it| it.ending.is_none()) else {
            return;
        };
        let ran_for = Some(Millis(oldest.started_at.elapsed().as_millis() as u64));
        let success = Ending::new(EndReason::Success, wall_clock());
        oldest.ending = Some(Ending { exit_code: Some(0), ran_for, ..success });
        self.needs_report = true;
    }

    fn take_report(&mut self, number: u64) -> Report {
        self.needs_report = false;
        let report = |(id, attempt): (&AttemptId, &Attempt)| AttemptReport {
            attempt: *id,
            epoch: EPOCH,
            phase: attempt.ending.clone().map_or(Phase::Running, Phase::Ended),
        };
        let machine = self.hello.registration.uuid.to_string();
        Report {
            complete_datasets: Vec::new(),
            in_setup: Vec::new(),
            progress: Vec::new(),
            deleted: Vec::new(),
            expired: Vec::new(),
            full_for: Vec::new(),
            outside_memory: Default::default(),
            excess_memory: Vec::new(),
            results: Vec::new(),
            problems: Vec::new(),
            without_room: Vec::new(),
            releasable: Vec::new(),
            slow_datasets: Vec::new(),
            activities: Vec::new(),
            number,
            attempts: self.attempts.iter().map(report).collect(),
            gpus: None,
            settled: true,
            unwell: None,
            leaving: false,
            usage: self.hello.registration.gpus.iter().map(|gpu| self.read(gpu)).collect(),
            gpu_trouble: None,
            host: None,
            unpausable: Vec::new(),
            warnings: Vec::new(),
            confinement: Some(Isolation { memory: true, cpus: true, how: "control groups".into() }),
            renewal: Some(RenewalReport { machine, version: self.renewal_version }),
            metrics: self
                .attempts
                .iter_mut()
                .filter_map(|(id, attempt)| Some((*id, attempt.take_metrics()?)))
                .collect(),
        }
    }

    /// Returns a GPU's current reading. The VRAM in use differs from job to job.
    fn read(&self, gpu: &Gpu) -> GpuUsage {
        let job = holder(&self.attempts, &gpu.uuid);
        GpuUsage {
            gpu: gpu.uuid.clone(),
            used: job.map_or(Bytes(0), |job| Bytes::from_gib(10 + job.0 % 60)),
            foreign: Bytes(0),
            foreign_programs: Vec::new(),
            desktop: Bytes(0),
            reserved: Bytes::from_mib(450),
            utilization: Some(job.map_or(0, |_| rand::random_range(60..=100))),
            temperature: Some(job.map_or(30, |_| 70)),
            power: Some(job.map_or(70, |_| 600)),
            guard: Some(VramGuard::Enforced),
        }
    }
}

impl Attempt {
    /// Returns the attempt's metrics if they have a sample that was not reported yet.
    fn take_metrics(&mut self) -> Option<Metrics> {
        let samples = (self.started_at.elapsed().as_millis() / u128::from(METRICS_STEP.0)) as usize;
        (std::mem::replace(&mut self.samples, samples) < samples).then(|| {
            let sample = Sample {
                milli_cpus: Some(1000),
                memory_mib: Some(4096),
                vram_mib: Some(40_000),
                gpu_percent: Some(80),
            };
            let series = Series { step: METRICS_STEP, samples: vec![sample; samples] };
            Metrics { series: Some(series), ..Metrics::default() }
        })
    }
}

/// Returns the job that runs on a GPU.
fn holder(attempts: &BTreeMap<AttemptId, Attempt>, gpu: &GpuUuid) -> Option<JobId> {
    let holder = attempts.iter().find(|(_, it)| it.ending.is_none() && it.gpus.contains(gpu));
    holder.map(|(id, _)| id.task.job)
}

fn hello(number: usize) -> Hello {
    let gpu = |index| Gpu {
        uuid: GpuUuid::from(format!("GPU-{}", Uuid::new_v4()).as_str()),
        index,
        model: String::from("NVIDIA H100 80GB HBM3"),
        memory: Bytes::from_gib(80),
        compute_capability: "9.0".parse().ok(),
        health: GpuHealth::Healthy,
    };
    let registration = RegisterWorker {
        uuid: Uuid::new_v4(),
        name: WorkerName::from(format!("simulated-{number}").as_str()),
        epoch: EPOCH,
        address: String::new(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cpus: MilliCpus::from_cores(128),
        memory: Bytes::from_gib(1024),
        gpus: (0..GPUS_PER_WORKER as u32).map(gpu).collect(),
        labels: BTreeMap::new(),
        backends: [Backend::Native].into(),
        ephemeral: false,
        lease: None,
        topology: None,
        leaves_at: None,
        capabilities: Capabilities::ALL,
        tenancy: Default::default(),
    };
    Hello {
        reserved_memory: Default::default(),
        is_pinned: false,
        registration,
        incarnation: Uuid::new_v4(),
        cluster_id: None,
        owed: Vec::new(),
        clock: 0,
    }
}

fn interval(delay: Duration, period: Duration) -> Interval {
    let mut interval = tokio::time::interval_at(Instant::now() + delay, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

fn wall_clock() -> Timestamp {
    Timestamp(jiff::Timestamp::now().as_millisecond().unsigned_abs())
}

fn allow_open_files(needed: u64) -> anyhow::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    ensure!(
        limit.maximum.is_none_or(|maximum| maximum >= needed),
        "the workers need {needed} open files; raise the hard limit with `ulimit -Hn`"
    );
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}
