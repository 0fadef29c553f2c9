//! Clients, waits and measurements for a [`Detached`] lab.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use drigs_client::{
    api::{
        Api, ClusterView, Consistency, JobAction, JobFilter, JobView, SubmitRequest, TargetRef,
        TaskFilter, TaskView,
    },
    rpc::{
        client::{Client, ClientConfig},
        encryption::Caller,
    },
};
use drigs_core::model::{IdempotencyKey, JobId, JobSpec, TaskState, UserName};
use rustix::process::Signal;
use tempfile::TempDir;
use test_lab::{
    detached::{Detached, controller},
    member::{Member, Memory},
};
use test_support::wait::try_wait_until_async;

use super::rest::RestClient;

/// Timeout of a call. It is longer than any election.
const CALL_DEADLINE: Duration = Duration::from_secs(20);
/// Time allowed for electing a leader, or for a member to catch up.
const CLUSTER_DEADLINE: Duration = Duration::from_secs(60);
/// A member counts as caught up if it lags by at most this many entries.
const MAX_LAG: u64 = 100;
/// Long enough for a controller to write the entries that follow its start.
const QUIET: Duration = Duration::from_secs(6);
/// Page size for listing jobs.
const PAGE: u32 = 10_000;

/// Returns the `drigs` program to measure: `DRIGS_BIN`, or else the one that was built with the benchmark.
pub fn program() -> OsString {
    std::env::var_os("DRIGS_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_drigs").into())
}

/// The size of a lab.
#[derive(Clone, Copy, Debug)]
pub struct LabSize {
    pub workers: usize,
    /// CPUs per worker.
    pub cpus: u32,
}

#[derive(Debug)]
pub struct Lab {
    processes: Detached,
    addresses: Vec<String>,
    token: String,
    /// The temporary directory, deleted after the processes have exited.
    scratch: TempDir,
}

impl Lab {
    pub fn start(root: &Path, size: LabSize) -> anyhow::Result<Lab> {
        Lab::start_with(root, size, &["--gpus", "none"])
    }

    /// Starts a lab with extra flags for `drigs lab`.
    pub fn start_with(root: &Path, size: LabSize, flags: &[&str]) -> anyhow::Result<Lab> {
        Lab::launch(root, size, flags, &[])
    }

    /// Starts a lab with the certificates that follow from its secret, as a cluster beyond loopback has.
    pub fn start_encrypted(root: &Path, size: LabSize) -> anyhow::Result<Lab> {
        Lab::launch(root, size, &["--gpus", "none"], &[("DRIGS_TLS", "on")])
    }

    fn launch(
        root: &Path,
        size: LabSize,
        flags: &[&str],
        env: &[(&str, &str)],
    ) -> anyhow::Result<Lab> {
        let scratch = tempfile::Builder::new()
            .prefix("drigs-")
            .tempdir_in(root)
            .with_context(|| format!("cannot create a directory in {}", root.display()))?;
        let dir = scratch.path().canonicalize()?.join("lab");
        let (workers, cpus) = (size.workers.to_string(), size.cpus.to_string());
        let flags =
            [&["--controllers", "3", "--workers", &workers, "--cpus", &cpus], flags].concat();
        let processes = Detached::start(program().into(), dir, &flags, env)?;
        let access = processes.access()?;
        let addresses = access.controllers.split(',').map(str::to_owned).collect();
        Ok(Lab { processes, addresses, token: access.token, scratch })
    }

    /// Returns a gRPC client with its own connection.
    pub fn client(&self) -> anyhow::Result<Client> {
        let caller =
            Caller { token: Some(&self.token), addresses: &self.addresses, ..Caller::default() };
        Ok(Client::over(
            caller.tls()?.into(),
            ClientConfig {
                controllers: self.addresses.clone(),
                token: Some(self.token.clone()),
                deadline: CALL_DEADLINE,
            },
        )?)
    }

    /// Returns an HTTP client. `number` selects the controller, round-robin.
    pub async fn rest_client(&self, number: usize) -> anyhow::Result<RestClient> {
        let ids = self.ids();
        RestClient::connect(self.flag_of(ids[number % ids.len()], "--http")?, &self.token).await
    }

    /// Creates a record of job starts in the lab's temporary directory.
    pub fn witness(&self) -> anyhow::Result<Witness> {
        Witness::create(self.scratch.path().join("witness"))
    }

    /// Returns the controllers' gRPC addresses.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns the cluster secret.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Returns the value of a flag on a controller's command line.
    pub fn flag_of(&self, id: u64, flag: &str) -> anyhow::Result<&str> {
        self.processes.members[&controller(id)].flag(flag)
    }

    pub fn ids(&self) -> Vec<u64> {
        self.processes
            .members
            .keys()
            .filter_map(|it| it.strip_prefix("controller-")?.parse().ok())
            .collect()
    }

    pub fn controller(&mut self, id: u64) -> anyhow::Result<&mut Member> {
        self.processes.member(&controller(id))
    }

    /// Returns a controller's data directory.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.processes.dir.join(controller(id))
    }

    pub async fn cluster(&self) -> anyhow::Result<ClusterView> {
        let client = self.client()?;
        let mut view = client.cluster().await;
        try_wait_until_async("the cluster has a leader", CLUSTER_DEADLINE, async || {
            if !matches!(&view, Ok(view) if view.leader.is_some()) {
                view = client.cluster().await;
            }
            matches!(&view, Ok(view) if view.leader.is_some())
        })
        .await?;
        Ok(view?)
    }

    /// Restarts an exited controller with its original command line.
    pub fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        self.controller(id)?.restart()
    }

    /// Sends SIGKILL to all controllers, and waits until they have exited.
    pub async fn kill_all(&mut self) -> anyhow::Result<()> {
        self.members("controller").for_each(|member| member.signal(Signal::KILL));
        for id in self.ids() {
            self.controller(id)?.wait_until_gone().await?;
        }
        Ok(())
    }

    pub fn restart_all(&mut self) -> anyhow::Result<()> {
        self.ids().into_iter().try_for_each(|id| self.restart(id))
    }

    /// Kills and wipes a controller, and replaces it with a new one. Returns the time from the new controller's start until it is
    /// a voter and the old one is removed.
    pub async fn replace(&mut self, lost: u64, newcomer: u64) -> anyhow::Result<Duration> {
        self.controller(lost)?.kill();
        fs::remove_dir_all(self.data_dir(lost)).context("cannot wipe the data directory")?;
        let began = Instant::now();
        let address = self.processes.start_controller(newcomer)?;
        self.processes.members.remove(&controller(lost));
        let output = tokio::process::Command::new(program())
            .args(["-H", &self.addresses.join(","), "cluster", "replace", &lost.to_string()])
            .arg(format!("{newcomer}={address}"))
            .env("DRIGS_TOKEN", &self.token)
            .stdin(Stdio::null())
            .output()
            .await?;
        let printed = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "controller {newcomer} could not join:\n{printed}");
        Ok(began.elapsed())
    }

    pub async fn wait_until_caught_up(&self, id: u64) -> anyhow::Result<()> {
        let client = self.client()?;
        let what = format!("controller {id} catches up");
        try_wait_until_async(&what, CLUSTER_DEADLINE, async || {
            let Ok(view) = client.cluster().await else { return false };
            let member = view.members.iter().find(|member| member.id == id);
            member.is_some_and(|member| member.has_caught_up(MAX_LAG))
        })
        .await
    }

    /// Waits until all controllers have the same applied index and it has stopped changing.
    pub async fn wait_until_all_applied(&self) -> anyhow::Result<()> {
        let client = self.client()?;
        let mut before = Vec::new();
        try_wait_until_async(
            "all controllers have the same applied index",
            CLUSTER_DEADLINE,
            async || {
                tokio::time::sleep(QUIET).await;
                let Ok(view) = client.cluster().await else { return false };
                let now: Vec<_> = view.members.iter().map(|member| member.applied).collect();
                let agree = now.iter().all(|applied| *applied == now[0] && applied.is_some());
                let is_stable = agree && now == before;
                before = now;
                is_stable
            },
        )
        .await
    }

    pub fn memory_of_controllers(&self) -> anyhow::Result<Vec<Memory>> {
        self.members("controller").map(Member::memory).collect()
    }

    /// Returns the agent's pid and data directory for a lab with one worker.
    pub fn agent(&self) -> anyhow::Result<(u32, PathBuf)> {
        let agent = self.members("worker").next().context("the lab has no worker")?;
        Ok((agent.pid(), self.processes.dir.join("worker-1")))
    }

    pub fn memory_of_workers(&self) -> anyhow::Result<Vec<Memory>> {
        self.members("worker").map(Member::memory).collect()
    }

    fn members(&self, kind: &str) -> impl Iterator<Item = &Member> {
        self.processes.members.iter().filter(move |it| it.0.starts_with(kind)).map(|it| it.1)
    }
}

/// Files to which jobs append a line when they start. They show what ran, independently of DRIGS.
#[derive(Clone, Debug)]
pub struct Witness {
    dir: PathBuf,
}

impl Witness {
    fn create(dir: PathBuf) -> anyhow::Result<Witness> {
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        Ok(Witness { dir })
    }

    /// Returns a command that appends `NAME ATTEMPT PID` to `file` and then executes `then`. Such a short append is atomic.
    pub fn command(&self, file: &str, name: &str, then: &str) -> Vec<String> {
        let file = self.dir.join(file);
        let line = format!("echo {name} $DRIGS_ATTEMPT_ID $$ >> '{}'", file.display());
        vec![String::from("/bin/sh"), String::from("-c"), format!("{line}; exec {then}")]
    }

    /// Returns all recorded starts, by job name.
    pub fn read(&self) -> anyhow::Result<BTreeMap<String, Vec<Start>>> {
        let mut starts: BTreeMap<String, Vec<Start>> = BTreeMap::new();
        for entry in fs::read_dir(&self.dir)? {
            for line in fs::read_to_string(entry?.path())?.lines() {
                let fields: Vec<&str> = line.split(' ').collect();
                let [name, attempt, pid] = fields[..] else {
                    bail!("malformed witness line `{line}`; two writes were interleaved");
                };
                let start = Start { attempt: attempt.to_owned(), pid: pid.parse()? };
                starts.entry(name.to_owned()).or_default().push(start);
            }
        }
        Ok(starts)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    pub attempt: String,
    pub pid: u32,
}

/// Submits a job and returns its id.
pub async fn submit(client: &Client, spec: JobSpec) -> anyhow::Result<JobId> {
    let submitted = client.submit(submission(spec)).await?;
    submitted.job_id.context("a submission was acknowledged without a job")
}

/// Occupies the lab's only CPU, so that later jobs stay queued.
pub async fn occupy(client: &Client) -> anyhow::Result<()> {
    let spec = JobSpec {
        name: String::from("occupant"),
        command: vec![String::from("sleep"), String::from("86400")],
        priority: JobSpec::MAX_PRIORITY,
        ..JobSpec::default()
    };
    let job = submit(client, spec).await?;
    try_wait_until_async("the blocking job is running", Duration::from_secs(30), async || {
        let task = only_task(client, job).await;
        task.is_ok_and(|task| task.status == TaskState::Running)
    })
    .await
}

/// Builds a submit request that uses the job's name as the idempotency key.
pub fn submission(spec: JobSpec) -> SubmitRequest {
    SubmitRequest {
        key: IdempotencyKey::new(spec.name.clone()),
        user: UserName::from("bench"),
        strict: false,
        dry_run: false,
        user_is_meant: false,
        spec,
    }
}

/// Lists all jobs, including finished ones.
pub async fn all_jobs(client: &Client) -> anyhow::Result<Vec<JobView>> {
    let mut jobs = Vec::new();
    let mut before = None;
    loop {
        let filter = JobFilter { finished: true, limit: PAGE, before, ..JobFilter::default() };
        let page = client.jobs(filter, Consistency::Linearizable).await?;
        jobs.extend(page.jobs);
        match page.next {
            Some(next) if before != Some(next) => before = Some(next),
            _ => return Ok(jobs),
        }
    }
}

pub async fn only_task(client: &Client, job: JobId) -> anyhow::Result<TaskView> {
    let filter = TaskFilter { job, index: Some(0), states: Vec::new(), limit: 1, after: None };
    let page = client.tasks(filter, Consistency::Linearizable).await?;
    page.tasks.into_iter().next().with_context(|| format!("job {job} has no task"))
}

pub async fn wait_until_finished(
    client: &Client,
    jobs: &[JobId],
    within: Duration,
) -> anyhow::Result<()> {
    let deadline = std::time::Instant::now() + within;
    for job in jobs {
        while !client.wait(vec![*job], Duration::from_secs(5)).await?.done {
            ensure!(
                std::time::Instant::now() < deadline,
                "job {job} did not finish within {} s",
                within.as_secs()
            );
        }
    }
    Ok(())
}

pub async fn cancel(client: &Client, job: JobId) -> anyhow::Result<()> {
    client.act(TargetRef::Job(job), JobAction::Cancel, UserName::from("bench")).await?;
    Ok(())
}
