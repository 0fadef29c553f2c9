//! Kills all controllers while jobs are queued and running, restarts them later, and measures the recovery.

mod common;

use std::{
    collections::{BTreeMap, BTreeSet},
    process::ExitCode,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use common::{
    Harness,
    lab::{self, Lab, LabSize, Start, Witness},
    latency::ms,
    load::closed_loop,
    stall::Stall,
    table,
};
use drigs_client::rpc::client::Client;
use drigs_core::model::{JobId, JobSpec, TaskState};
use rustix::process::Signal;
use test_support::wait::try_wait_until_async;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Kill all controllers and check that no job is affected
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    #[command(flatten)]
    stall: Stall,
    /// Duration of the outage, in seconds [default: 60; 5 in a test]
    #[arg(long)]
    pause: Option<u64>,
    /// Number of queued jobs [default: 10000; 200 in a test]
    #[arg(long)]
    queued: Option<usize>,
    /// Number of running jobs [default: 50; 4 in a test]
    #[arg(long)]
    running: Option<usize>,
}

const WORKERS: usize = 2;
/// Clients that fill the queue.
const CLIENTS: usize = 32;
/// Number of clients that keep submitting through the outage.
const RETRYING_CLIENTS: usize = 4;
/// Time for which a submission is retried. It must exceed the outage.
const SUBMIT_DEADLINE: Duration = Duration::from_secs(300);
const START_DEADLINE: Duration = Duration::from_secs(60);
const DRAIN_DEADLINE: Duration = Duration::from_secs(600);

fn main() -> ExitCode {
    common::run(measure(Options::parse()))
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let harness = &options.harness;
    table::print_machine(harness.dir())?;
    let pause = Duration::from_secs(options.pause.unwrap_or(harness.pick(60, 5)));
    let queued = options.queued.unwrap_or(harness.pick(10_000, 200));
    let running = options.running.unwrap_or(harness.pick(50, 4));
    let cpus = u32::try_from(running.div_ceil(WORKERS)).context("--running is too large")?;
    let mut lab = Lab::start(harness.dir(), LabSize { workers: WORKERS, cpus })?;
    let (client, witness) = (lab.client()?, lab.witness()?);

    let fill = cpus as usize * WORKERS;
    let long_jobs = start_long_jobs(&client, &witness, fill).await?;
    let mut acknowledged = fill_queue(&lab, &witness, queued).await?;
    println!("{} jobs run and {} are queued", long_jobs.len(), acknowledged.len());

    let retrying = RetryingClients::start(&lab, &witness)?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    for id in lab.ids() {
        lab.controller(id)?.signal(Signal::KILL);
    }
    for id in lab.ids() {
        lab.controller(id)?.wait_until_gone().await?;
    }
    println!("all controllers are killed; restarting them in {} s", pause.as_secs());
    tokio::time::sleep(pause).await;
    let restarted_at = Instant::now();
    for id in lab.ids() {
        lab.restart(id)?;
    }
    let first = retrying.first_after(restarted_at).await?;
    println!("first acknowledgement {} ms after the restart", ms(first));
    options.stall.plant(&mut lab, Duration::ZERO)?;
    let (submitted, gap) = retrying.finish(restarted_at + first).await?;
    println!("longest time without an acknowledgement after that: {} ms", ms(gap));
    options.stall.check(gap)?;
    acknowledged.extend(submitted);

    check_jobs_intact(&client, &witness, &long_jobs, &acknowledged).await?;
    println!(
        "checked: {} acknowledged submissions are known, each once; {} running jobs are untouched",
        acknowledged.len(),
        long_jobs.len()
    );
    let took = drain(&client, &witness, &long_jobs, &acknowledged).await?;
    println!(
        "checked: with the running jobs cancelled, all {} queued ones ran, each once, in {:.1} s",
        acknowledged.len(),
        took.as_secs_f64()
    );
    Ok(())
}

type LongJobs = BTreeMap<String, (JobId, Start)>;
type Acknowledged = BTreeMap<String, JobId>;

/// Starts `count` long jobs, which occupy every CPU.
async fn start_long_jobs(
    client: &Client,
    witness: &Witness,
    count: usize,
) -> anyhow::Result<LongJobs> {
    let mut jobs = Vec::new();
    for number in 0..count {
        let name = format!("long-{number}");
        let spec = JobSpec {
            command: witness.command("long", &name, "sleep 86400"),
            priority: JobSpec::MAX_PRIORITY,
            name: name.clone(),
            ..JobSpec::default()
        };
        jobs.push((name, lab::submit(client, spec).await?));
    }
    let all_started = async || witness.read().is_ok_and(|starts| starts.len() == count);
    try_wait_until_async("the long jobs start", START_DEADLINE, all_started).await?;
    let starts = witness.read()?;
    let with_start = |(name, job): (String, JobId)| {
        let start = starts.get(&name)?.first()?.clone();
        Some((name, (job, start)))
    };
    Ok(jobs.into_iter().filter_map(with_start).collect())
}

fn short_job(witness: &Witness, name: &str) -> JobSpec {
    // Use one file per client, because one per job would add significant load.
    let file = name.rsplit_once('-').map_or(name, |(client, _)| client);
    let command = witness.command(file, name, "true");
    JobSpec { name: name.to_owned(), command, ..JobSpec::default() }
}

async fn fill_queue(lab: &Lab, witness: &Witness, count: usize) -> anyhow::Result<Acknowledged> {
    let clients: Vec<Client> = (0..CLIENTS).map(|_| lab.client()).collect::<anyhow::Result<_>>()?;
    let acknowledged = Arc::new(Mutex::new(Acknowledged::new()));
    let next = Arc::new(AtomicUsize::new(0));
    let (witness, accepted) = (witness.clone(), acknowledged.clone());
    let issued = next.clone();
    let mut filling = std::pin::pin!(closed_loop(CLIENTS, DRAIN_DEADLINE, move |client, _| {
        let number = next.fetch_add(1, Ordering::Relaxed);
        let name = format!("queued-{client}-{number}");
        let spec = short_job(&witness, &name);
        let (connection, accepted) = (clients[client].clone(), accepted.clone());
        async move {
            if number >= count {
                // All jobs have been submitted.
                return std::future::pending().await;
            }
            let job = lab::submit(&connection, spec).await?;
            accepted.lock().unwrap_or_else(PoisonError::into_inner).insert(name, job);
            Ok(())
        }
    }));
    let all_accepted = async || {
        issued.load(Ordering::Relaxed) >= count
            && acknowledged.lock().unwrap_or_else(PoisonError::into_inner).len() >= count
    };
    tokio::select! {
        filled = &mut filling => { filled?; }
        waited = try_wait_until_async("the queue is full", DRAIN_DEADLINE, all_accepted) => waited?,
    }
    Ok(std::mem::take(&mut *acknowledged.lock().unwrap_or_else(PoisonError::into_inner)))
}

/// Clients that keep retrying during the outage.
struct RetryingClients {
    stop: CancellationToken,
    tasks: JoinSet<anyhow::Result<()>>,
    accepted: Arc<Mutex<Vec<(String, JobId, Instant)>>>,
}

impl RetryingClients {
    fn start(lab: &Lab, witness: &Witness) -> anyhow::Result<RetryingClients> {
        let accepted = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = JoinSet::new();
        let stop = CancellationToken::new();
        for client in 0..RETRYING_CLIENTS {
            let stop = stop.clone();
            let (connection, witness, accepted) =
                (lab.client()?, witness.clone(), accepted.clone());
            tasks.spawn(async move {
                for number in (0_u64..).take_while(|_| !stop.is_cancelled()) {
                    let name = format!("retrying-{client}-{number}");
                    let job = submit_with_retry(&connection, short_job(&witness, &name)).await?;
                    let now = Instant::now();
                    accepted.lock().unwrap_or_else(PoisonError::into_inner).push((name, job, now));
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Ok(())
            });
        }
        Ok(RetryingClients { stop, tasks, accepted })
    }

    async fn first_after(&self, restarted_at: Instant) -> anyhow::Result<Duration> {
        let mut first = None;
        try_wait_until_async("a submission is acknowledged", SUBMIT_DEADLINE, async || {
            let accepted = self.accepted.lock().unwrap_or_else(PoisonError::into_inner);
            first = accepted.iter().map(|(.., at)| *at).find(|at| *at > restarted_at);
            first.is_some()
        })
        .await?;
        Ok(first.context("no submission was acknowledged")? - restarted_at)
    }

    /// Stops the clients after one more second, and waits for their last submissions. Returns all acknowledged jobs, and the
    /// longest time without an acknowledgement from `since` on.
    async fn finish(mut self, since: Instant) -> anyhow::Result<(Acknowledged, Duration)> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.stop.cancel();
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("a client panicked")??;
        }
        let accepted =
            std::mem::take(&mut *self.accepted.lock().unwrap_or_else(PoisonError::into_inner));
        let mut times: Vec<Instant> =
            accepted.iter().map(|(.., at)| *at).filter(|at| *at >= since).collect();
        times.push(Instant::now());
        times.sort();
        let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        Ok((accepted.into_iter().map(|(name, job, _)| (name, job)).collect(), gap))
    }
}

/// Retries a submission with the same idempotency key until it is acknowledged.
async fn submit_with_retry(client: &Client, spec: JobSpec) -> anyhow::Result<JobId> {
    let deadline = Instant::now() + SUBMIT_DEADLINE;
    loop {
        match lab::submit(client, spec.clone()).await {
            Ok(job) => return Ok(job),
            Err(error) => ensure!(Instant::now() < deadline, "{}: {error:#}", spec.name),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn check_jobs_intact(
    client: &Client,
    witness: &Witness,
    long_jobs: &LongJobs,
    acknowledged: &Acknowledged,
) -> anyhow::Result<()> {
    let mut known: BTreeMap<String, BTreeSet<JobId>> = BTreeMap::new();
    for job in lab::all_jobs(client).await? {
        known.entry(job.name).or_default().insert(job.job_id);
    }
    for (name, job) in acknowledged {
        let found = known.get(name);
        ensure!(
            found.is_some_and(|found| found.len() == 1 && found.contains(job)),
            "{name} was acknowledged as job {job} and is known as {found:?}"
        );
    }
    let starts = witness.read()?;
    for (name, (job, start)) in long_jobs {
        let task = lab::only_task(client, *job).await?;
        ensure!(
            task.status == TaskState::Running
                && start.attempt == format!("{job}.0.{}", task.attempt),
            "{name} is {:?}, attempt {}, and began as {}",
            task.status,
            task.attempt,
            start.attempt
        );
        ensure!(starts.get(name).is_some_and(|it| it.len() == 1), "{name} was started again");
        let argv = test_support::process::argv(start.pid);
        ensure!(argv.first().is_some_and(|word| word == "sleep"), "the process of {name} is gone");
    }
    Ok(())
}

/// Cancels the long jobs and returns the time that the queued jobs take to finish.
async fn drain(
    client: &Client,
    witness: &Witness,
    long_jobs: &LongJobs,
    acknowledged: &Acknowledged,
) -> anyhow::Result<Duration> {
    let began = Instant::now();
    for (job, _) in long_jobs.values() {
        lab::cancel(client, *job).await?;
    }
    let jobs: Vec<JobId> = acknowledged.values().copied().collect();
    lab::wait_until_finished(client, &jobs, DRAIN_DEADLINE).await?;
    let took = began.elapsed();
    let starts = witness.read()?;
    for name in acknowledged.keys() {
        let times = starts.get(name).map_or(0, Vec::len);
        ensure!(times == 1, "{name} was started {times} times");
    }
    Ok(took)
}
