//! Measures recovery of a cluster with millions of jobs, after all controllers are killed and after one loses its disk.

mod common;

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use common::{
    Harness,
    fill::{self, Jobs},
    lab::{self, Lab, LabSize},
    latency::ms,
    load::for_each_concurrent,
    stall::Stall,
    table,
};
use drigs_client::{
    api::{Api as _, Consistency},
    rpc::client::Client,
};
use drigs_core::{
    level::FEATURE_LEVEL,
    model::{JobId, JobSpec},
};
use test_support::wait::try_wait_until_async;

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
    let mut lab = Lab::start(harness.dir(), LabSize { workers: 1, cpus: 1 })?;
    let client = lab.client()?;
    // Occupy the only CPU, so that queued jobs stay queued.
    let long = JobSpec { priority: JobSpec::MAX_PRIORITY, ..job("long", &["sleep", "86400"]) };
    lab::submit(&client, long).await?;

    let began = Instant::now();
    lab.wait_until_all_applied().await?;
    fill::fill_lab(&mut lab, Jobs { finished, queued, level: FEATURE_LEVEL }).await?;
    println!(
        "{finished} finished and {queued} queued jobs, each a submission of its own, were written into the stores in {:.0} s",
        began.elapsed().as_secs_f64()
    );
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
    lab.kill_all().await?;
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

    lab.kill_all().await?;
    let restarted_at = Instant::now();
    lab.restart_all()?;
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

fn job(name: &str, argv: &[&str]) -> JobSpec {
    let command = argv.iter().copied().map(String::from).collect();
    JobSpec { name: name.to_owned(), command, ..JobSpec::default() }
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
    try_wait_until_async("a submission is acknowledged", START_DEADLINE, async || {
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
