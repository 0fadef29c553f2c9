//! Checks that sustained full load causes no leader change.

mod common;

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::ensure;
use clap::Parser;
use common::{
    Harness,
    lab::{self, Lab, LabSize},
    load::{Load, closed_loop},
    stall::Stall,
    table::{self, ResultTable},
};
use drigs_client::{
    api::{Api, Consistency},
    rpc::client::Client,
};
use drigs_core::model::{Array, IndexSet, JobSpec};

/// Saturate a cluster and watch for leader changes
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    #[command(flatten)]
    stall: Stall,
    /// Duration in seconds [default: 600; 5 in a test]
    #[arg(long)]
    seconds: Option<u64>,
}

const WORKERS: usize = 2;
const CPUS: u32 = 2;
/// Number of clients that load the workers by running small arrays.
const RUNNERS: usize = 8;
const TASKS: u32 = 20;
/// Number of clients that load the Raft log by submitting and cancelling jobs.
const CHURNERS: usize = 16;
/// Number of clients that read the cluster status.
const READERS: usize = 4;
const TASKS_DEADLINE: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn main() -> ExitCode {
    common::run(measure(Options::parse()))
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let harness = &options.harness;
    table::print_machine(harness.dir())?;
    let length = Duration::from_secs(options.seconds.unwrap_or(harness.pick(600, 5)));
    let mut lab = Lab::start(harness.dir(), LabSize { workers: WORKERS, cpus: CPUS })?;
    let before = lab.cluster().await?;
    options.stall.plant(&mut lab, length.mul_f64(0.8))?;
    let (run, churn, read, changes, memory) = tokio::try_join!(
        run_arrays(lab.client()?, length),
        churn(lab.client()?, length),
        read(lab.client()?, length),
        watch_leader(&lab, length),
        watch_memory(&lab, length),
    )?;
    let after = lab.cluster().await?;
    print(&run, &churn, &read);
    let rss: Vec<String> = memory.iter().map(|rss| format!("{rss:.0}")).collect();
    println!("largest RSS of a controller after each tenth of the run, MiB: {}", rss.join(" "));
    println!(
        "{} s of load: {} changes of leader, {} terms begun",
        length.as_secs(),
        changes,
        after.term - before.term
    );
    if options.stall.is_planted() {
        // A stall is a fault, so the leadership may change.
        return options.stall.check(churn.latency.max());
    }
    ensure!(
        changes == 0 && after.term == before.term,
        "the leadership changed without a fault: term {} became {}",
        before.term,
        after.term
    );
    Ok(())
}

fn print(run: &Load, churn: &Load, read: &Load) {
    let mut results = ResultTable::new(["", "per second", "p50 ms", "p99 ms", "max ms"]);
    let rows = [
        (format!("arrays of {TASKS} tasks run ({RUNNERS} clients)"), run),
        (format!("submitted and cancelled ({CHURNERS} clients)"), churn),
        (format!("status read, linearizable ({READERS} clients)"), read),
    ];
    for (what, load) in rows {
        let [_, _, median, p99, max] = load.latency.cells();
        results.row(&what, [format!("{:.1}", load.per_second), median, p99, max]);
    }
    results.print("Load without a fault");
}

async fn run_arrays(client: Client, length: Duration) -> anyhow::Result<Load> {
    closed_loop(RUNNERS, length, move |runner, number| {
        let client = client.clone();
        let indices = IndexSet::from_range(0, TASKS - 1);
        let spec = JobSpec {
            name: format!("run-{runner}-{number}"),
            array: Some(Box::new(Array { indices, max_running: None })),
            ..JobSpec::default()
        };
        async move {
            let job = lab::submit(&client, spec).await?;
            lab::wait_until_finished(&client, &[job], TASKS_DEADLINE).await
        }
    })
    .await
}

async fn churn(client: Client, length: Duration) -> anyhow::Result<Load> {
    closed_loop(CHURNERS, length, move |churner, number| {
        let client = client.clone();
        let name = format!("churn-{churner}-{number}");
        async move {
            let spec = JobSpec { name, held: true, ..JobSpec::default() };
            let job = lab::submit(&client, spec).await?;
            lab::cancel(&client, job).await
        }
    })
    .await
}

async fn read(client: Client, length: Duration) -> anyhow::Result<Load> {
    closed_loop(READERS, length, move |_, _| {
        let client = client.clone();
        async move {
            client.status(Consistency::Linearizable).await?;
            Ok(())
        }
    })
    .await
}

/// Counts leader changes, including changes to no leader.
async fn watch_leader(lab: &Lab, length: Duration) -> anyhow::Result<u64> {
    let mut changes = 0;
    let client = lab.client()?;
    let deadline = Instant::now() + length;
    let mut last = lab.cluster().await?.leader;
    while Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let leader = client.cluster().await?.leader;
        if leader != last {
            changes += 1;
            println!("leader {last:?} became {leader:?}");
            last = leader;
        }
    }
    Ok(changes)
}

/// Returns the RSS of the largest controller in MiB, after each tenth of `length`.
async fn watch_memory(lab: &Lab, length: Duration) -> anyhow::Result<Vec<f64>> {
    let mut readings = Vec::new();
    for _ in 0..10 {
        tokio::time::sleep(length / 10).await;
        readings.push(lab.memory_of_controllers()?.iter().map(|it| it.rss).fold(0.0, f64::max));
    }
    Ok(readings)
}
