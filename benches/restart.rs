//! Measures recovery of a cluster with millions of jobs, after all controllers are killed and after one loses its disk.

mod common;

use std::{
    fs,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use common::{
    Harness,
    fill::{self, Jobs},
    lab::{self, Lab, LabSize},
    latency::ms,
    stall::Stall,
    table,
    wait::wait_until,
};
use drigs::{
    api::{Api as _, Consistency},
    blocking::BlockingExecutor,
    model::{JobId, JobSpec},
    rpc::client::Client,
    state::FEATURE_LEVEL,
    store::{Applied, DataDir, LogDb, StateDb},
};
use rustix::process::Signal;
use tokio::task::JoinSet;

/// Fill a cluster with jobs, restart all controllers, then replace one
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    #[command(flatten)]
    stall: Stall,
    /// Number of queued jobs written directly to the stores [default: 1000000; 200 in a test]
    #[arg(long)]
    queued: Option<u64>,
    /// Number of finished jobs written directly to the stores [default: 1000000; 200 in a test]
    #[arg(long)]
    finished: Option<u64>,
    /// Number of further queued jobs submitted through the API [default: 20000; 200 in a test]
    #[arg(long)]
    submitted: Option<u64>,
}

/// Number of closed-loop clients.
const CLIENTS: usize = 128;
/// Number of connections that the clients share.
const CONNECTIONS: usize = 16;
const START_DEADLINE: Duration = Duration::from_secs(300);

fn main() -> ExitCode {
    common::run(restart(Options::parse()))
}

async fn restart(options: Options) -> anyhow::Result<()> {
    let harness = &options.harness;
    table::print_machine(harness.dir())?;
    let queued = options.queued.unwrap_or(harness.pick(1_000_000, 200));
    let finished = options.finished.unwrap_or(harness.pick(1_000_000, 200));
    let submitted = options.submitted.unwrap_or(harness.pick(20_000, 200));
    let mut lab = Lab::start(harness.dir(), LabSize { workers: 1, cpus: 1 }).await?;
    let client = lab.client()?;
    // Occupy the only CPU, so that queued jobs stay queued.
    let long = JobSpec { priority: JobSpec::MAX_PRIORITY, ..job("long", &["sleep", "86400"]) };
    lab::submit(&client, long).await?;

    let began = Instant::now();
    // Use SIGKILL: a graceful shutdown transfers leadership, which adds an entry that not every replica would have.
    lab.wait_until_all_applied().await?;
    stop_all(&mut lab, Signal::KILL).await?;
    fill_all(&lab, Jobs { finished, queued, level: FEATURE_LEVEL }).await?;
    println!(
        "{finished} finished and {queued} queued jobs, each a submission of its own, were written into the stores in {:.0} s",
        began.elapsed().as_secs_f64()
    );
    start_all(&mut lab)?;
    lab.cluster().await?;
    let began = Instant::now();
    // Unlike the jobs above, these are also in the Raft log.
    for_each_concurrent(&lab, submitted, |client, number| async move {
        let job = lab::submit(&client, job(&format!("waits-{number}"), &["true"])).await;
        job.map(|_| ())
    })
    .await?;
    println!("{submitted} more submitted in {:.0} s", began.elapsed().as_secs_f64());
    let queued = queued + submitted;
    let before = counts(&client).await?;
    ensure!(before.0 == queued, "expected {queued} queued tasks, found {}", before.0);
    print_memory(&lab, "before")?;

    // Two controllers form a quorum, and on a two-core machine each gets its own core.
    stop_all(&mut lab, Signal::KILL).await?;
    let mut two = lab.ids();
    let last = two.pop().context("expected three controllers")?;
    let restarted_at = Instant::now();
    two.into_iter().try_for_each(|id| lab.restart(id))?;
    let first = first_acknowledgement(&client, "first-with-two", restarted_at).await?;
    println!(
        "first acknowledgement {} ms after all were killed and two of them restarted",
        ms(first)
    );
    lab.restart(last)?;
    lab.wait_until_caught_up(last).await?;

    stop_all(&mut lab, Signal::KILL).await?;
    let restarted_at = Instant::now();
    start_all(&mut lab)?;
    options.stall.plant(&mut lab, Duration::ZERO)?;
    let first = first_acknowledgement(&client, "first-with-all", restarted_at).await?;
    options.stall.check(first)?;
    println!("first acknowledgement {} ms after all were killed and restarted", ms(first));
    for id in lab.ids() {
        lab.wait_until_caught_up(id).await?;
    }
    let after = counts(&client).await?;
    let expected = (before.0 + 2, before.1 + 2);
    ensure!(
        after == expected,
        "expected (queued, submitted) to be two more than {before:?}, but found {after:?}"
    );
    println!("checked: {queued} queued and {finished} finished jobs are known as before");
    print_memory(&lab, "after")?;

    let leader = lab.cluster().await?.leader.context("the cluster has no leader")?;
    let lost =
        lab.ids().into_iter().find(|id| *id != leader).context("expected three controllers")?;
    let took = lab.replace(lost, 4).await?;
    println!(
        "controller {lost} lost its disk: its replacement was a voter {} ms after starting",
        ms(took)
    );
    let view = lab.cluster().await?;
    let hashes: Vec<_> = view.members.iter().map(|it| (it.applied, &it.state_hash)).collect();
    ensure!(
        hashes.iter().all(|one| hashes.iter().all(|other| one.0 != other.0 || one.1 == other.1)),
        "the replicas differ: {hashes:?}"
    );
    println!("checked: the members agree");
    Ok(())
}

async fn stop_all(lab: &mut Lab, signal: Signal) -> anyhow::Result<()> {
    for id in lab.ids() {
        lab.controller(id)?.signal(signal);
    }
    for id in lab.ids() {
        lab.controller(id)?.wait_until_gone().await?;
    }
    Ok(())
}

fn start_all(lab: &mut Lab) -> anyhow::Result<()> {
    lab.ids().into_iter().try_for_each(|id| lab.restart(id))
}

/// Writes the same jobs into all stores, as if they came with the last applied entry. All controllers must have stopped at that
/// entry.
async fn fill_all(lab: &Lab, jobs: Jobs) -> anyhow::Result<()> {
    let mut stores = Vec::new();
    for id in lab.ids() {
        let path = lab.data_dir(id);
        // A killed process releases its directory lock after a short delay.
        let is_free = async || DataDir::open(&path, id).is_ok();
        wait_until("the directory is free", START_DEADLINE, is_free).await?;
        let dir = DataDir::open(&path, id)?;
        let (db, loaded) = StateDb::open(&dir, &BlockingExecutor::Threads)?;
        stores.push((dir, db, loaded));
    }
    let (dir, mut db, mut loaded) = stores.swap_remove(0);
    for (_, _, other) in &stores {
        ensure!(
            other.applied == loaded.applied,
            "the controllers stopped at different log positions"
        );
    }
    fill::fill(&mut db, &mut loaded.state, &loaded.applied, jobs)?;
    db.close()?;
    purge(&dir, &loaded.applied)?;
    for (other, db, _) in stores {
        db.close()?;
        fs::copy(dir.state(), other.state())?;
        purge(&other, &loaded.applied)?;
        other.close(true)?;
    }
    Ok(dir.close(true)?)
}

/// Purges the log, which lacks the added jobs, so that new members must start from a snapshot.
fn purge(dir: &DataDir, applied: &Applied) -> anyhow::Result<()> {
    let upto = applied.position.context("nothing was applied yet")?;
    let (log, _) =
        LogDb::open(&dir.log(), 1 << 20, &BlockingExecutor::Threads, Arc::new(|_: &_| ()))?;
    let (done, purged) = mpsc::channel();
    log.purge(upto, Box::new(move |result| drop(done.send(result))));
    purged.recv().context("the log was not purged")??;
    log.close();
    Ok(())
}

fn job(name: &str, argv: &[&str]) -> JobSpec {
    let command = argv.iter().copied().map(String::from).collect();
    JobSpec { name: name.to_owned(), command, ..JobSpec::default() }
}

/// Runs `work` for each number below `count`, on concurrent clients.
async fn for_each_concurrent<F, A>(lab: &Lab, count: u64, work: F) -> anyhow::Result<()>
where
    F: Fn(Client, u64) -> A + Clone + Send + 'static,
    A: Future<Output = anyhow::Result<()>> + Send,
{
    let connections: Vec<Client> =
        (0..CONNECTIONS).map(|_| lab.client()).collect::<anyhow::Result<_>>()?;
    let next = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let (client, next) = (connections[number % CONNECTIONS].clone(), next.clone());
        let work = work.clone();
        clients.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return anyhow::Ok(());
                }
                work(client.clone(), number).await?;
            }
        });
    }
    while let Some(done) = clients.join_next().await {
        done.context("a client panicked")??;
    }
    Ok(())
}

/// Returns the number of queued tasks and the total number of submitted jobs.
async fn counts(client: &Client) -> anyhow::Result<(u64, u64)> {
    let status = client.status(Consistency::Linearizable).await?;
    Ok((status.tasks.queued, status.jobs_submitted))
}

/// Returns the time until a submission succeeds. `name` is also the idempotency key, so it must be unique.
async fn first_acknowledgement(
    client: &Client,
    name: &str,
    restarted_at: Instant,
) -> anyhow::Result<Duration> {
    let mut accepted: Option<JobId> = None;
    wait_until("a submission is acknowledged", START_DEADLINE, async || {
        accepted = lab::submit(client, job(name, &["true"])).await.ok();
        accepted.is_some()
    })
    .await?;
    Ok(restarted_at.elapsed())
}

fn print_memory(lab: &Lab, when: &str) -> anyhow::Result<()> {
    let memory = lab.memory_of_controllers()?;
    let rss: Vec<String> = memory.iter().map(|it| format!("{:.0}", it.rss)).collect();
    println!("memory of the controllers {when}: {} MiB", rss.join(", "));
    Ok(())
}
