//! Measures how the rate of placements depends on the number of workers, and how a large cluster survives the loss of its leader.
//! The three controllers are real processes, and each simulated worker has its own gRPC connection to the leader.

mod common;

use std::{ops::Range, process::ExitCode, time::Duration};

use anyhow::{Context as _, ensure};
use clap::Parser;
use common::{
    Harness,
    lab::{self, Lab, LabSize},
    latency::{Latencies, ms, ratio},
    load::for_each_concurrent,
    table::{self, ResultTable},
    workers::{GPUS_PER_WORKER, Workers, gpu_job},
};
use drigs_client::api::{Api as _, Consistency, TaskCountsView};
use test_support::wait::try_wait_until_async;
use tokio::time::Instant;

/// Compare the placement rates of a small and a large cluster, and kill the large cluster's leader
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    /// Number of workers in the large cluster; the small one has a tenth [default: 1000; 10 in a test]
    #[arg(long, value_parser = clap::value_parser!(u32).range(10..))]
    workers: Option<u32>,
    /// Number of jobs, each with one GPU [default: 50000; 120 in a test]
    #[arg(long)]
    jobs: Option<usize>,
    /// Number of alternating rounds; the median is reported [default: 3; 1 in a test]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
}

/// The controllers' default lease.
const LEASE: Duration = Duration::from_secs(20);
/// Number of further jobs per worker that are placed while the leader is replaced.
const FAILOVER_JOBS: usize = 4;
const SETTLE_DEADLINE: Duration = Duration::from_secs(60);

/// A lab with simulated workers.
struct Cluster {
    /// Declared first, so that the workers disconnect before the lab stops.
    workers: Workers,
    lab: Lab,
    size: usize,
    submitted: usize,
}

/// The measurements of one cluster.
struct Run {
    placements_per_second: f64,
    /// The leader's CPU time for one placement, with the start and the end of an attempt.
    leader_micros: f64,
    /// The leader's CPU use while the cluster is full and no job ends, in percent of a core.
    resting_percent: f64,
    submissions_per_second: f64,
    leader_mib: f64,
    elections: u64,
    reconnections: usize,
}

fn main() -> ExitCode {
    common::run(compare(Options::parse()))
}

async fn compare(options: Options) -> anyhow::Result<()> {
    let harness = &options.harness;
    table::print_machine(harness.dir())?;
    let many = options.workers.unwrap_or(harness.pick(1_000, 10)) as usize;
    let (few, jobs) = (many / 10, options.jobs.unwrap_or(harness.pick(50_000, 120)));
    let gpus = many * GPUS_PER_WORKER;
    ensure!(jobs > gpus, "--jobs must exceed the {gpus} GPUs of the large cluster");
    let rest = harness.pick(Duration::from_secs(2), Duration::from_millis(100));
    let rounds = options.rounds.unwrap_or(harness.pick(3, 1));
    let (mut small, mut large, mut failovers) = (Vec::new(), Vec::new(), Vec::new());
    for round in 1..=rounds {
        // Each cluster is alone on the machine while it is measured.
        small.push(Cluster::start(harness, few).await?.measure(jobs, rest).await?);
        let mut cluster = Cluster::start(harness, many).await?;
        large.push(cluster.measure(jobs, rest).await?);
        failovers.push(cluster.kill_leader().await?);
        println!("round {round} of {rounds} done");
    }
    print_runs([(few, &small), (many, &large)], jobs);
    let failovers: Latencies = failovers.into_iter().collect();
    println!("from killing the leader until all {many} workers have reached the next: {failovers}");
    println!("checked: every job was placed once, and none was stopped, withdrawn or requeued");
    // A development build on a busy machine can be arbitrarily slow.
    if harness.is_measuring() {
        let elections: u64 = small.iter().chain(&large).map(|run| run.elections).sum();
        ensure!(elections == 0, "the load caused {elections} elections");
        ensure!(failovers.max() < LEASE, "the workers took longer than a lease to reconnect");
        println!(
            "checked: no election under load; reconnection within the lease of {} ms",
            ms(LEASE)
        );
    }
    Ok(())
}

impl Cluster {
    async fn start(harness: &Harness, size: usize) -> anyhow::Result<Cluster> {
        let flags = ["--gpus", "none", "--lease", &format!("{}s", LEASE.as_secs())];
        let lab = Lab::start_with(harness.dir(), LabSize { workers: 0, cpus: 1 }, &flags)?;
        let workers = Workers::connect(&lab, size).await?;
        Ok(Cluster { workers, lab, size, submitted: 0 })
    }

    /// Submits `jobs`, which fill the cluster and the queue. Then lets jobs end, and measures until the queue is empty.
    async fn measure(&mut self, jobs: usize, rest: Duration) -> anyhow::Result<Run> {
        let before = self.lab.cluster().await?;
        let leader = before.leader.context("the cluster has no leader")?;
        let began = Instant::now();
        self.submit(0..jobs).await?;
        let submissions_per_second = jobs as f64 / began.elapsed().as_secs_f64();
        let gpus = self.size * GPUS_PER_WORKER;
        self.workers.wait_until("the cluster is full", |it| it.placed.len() == gpus).await?;

        println!("{} workers: {gpus} jobs run and {} wait", self.size, jobs - gpus);
        let leader = self.lab.controller(leader)?;
        let (began, cpu_before) = (Instant::now(), leader.cpu_time()?);
        tokio::time::sleep(rest).await;
        let cpu_rested = leader.cpu_time()?;
        let resting_percent = 100.0 * (cpu_rested - cpu_before).div_duration_f64(began.elapsed());

        let began = Instant::now();
        self.workers.set_turnover(true);
        self.workers.wait_until("all jobs are placed", |it| it.placed.len() == jobs).await?;
        let ended = self.workers.observe(|it| it.last_placed_at).context("no job was placed")?;
        let placements = (jobs - gpus) as f64;
        let placements_per_second = placements / (ended - began).as_secs_f64();
        println!("{} workers: {placements_per_second:.0} placements per second", self.size);
        let run = Run {
            placements_per_second,
            leader_micros: (leader.cpu_time()? - cpu_rested).as_secs_f64() * 1e6 / placements,
            resting_percent,
            submissions_per_second,
            leader_mib: leader.memory()?.rss,
            elections: self.lab.cluster().await?.term - before.term,
            reconnections: self.workers.observe(|it| it.sessions) - self.size,
        };
        self.check().await?;
        Ok(run)
    }

    /// Kills the leader while jobs run, end and start. Returns the time until the next leader has answered every worker.
    async fn kill_leader(&mut self) -> anyhow::Result<Duration> {
        let (size, first) = (self.size, self.submitted);
        let jobs = first + FAILOVER_JOBS * size;
        self.workers.set_turnover(false);
        self.submit(first..jobs).await?;
        let before = self.lab.cluster().await?;
        let leader = self.lab.controller(before.leader.context("the cluster has no leader")?)?;
        self.workers.set_turnover(true);
        self.workers.wait_until("jobs start again", |it| it.placed.len() > first + size).await?;
        let killed_at = Instant::now();
        leader.kill();
        self.workers
            .wait_until("all workers reach the next leader", |seen| {
                seen.contacts.values().all(|(term, _)| *term > before.term)
            })
            .await?;
        let last = self.workers.observe(|seen| seen.contacts.values().map(|(_, at)| *at).max());
        self.workers.wait_until("all jobs are placed", |it| it.placed.len() == jobs).await?;
        self.check().await?;
        Ok(last.context("the cluster has no workers")? - killed_at)
    }

    async fn submit(&mut self, numbers: Range<usize>) -> anyhow::Result<()> {
        let first = numbers.start as u64;
        self.submitted += numbers.len();
        for_each_concurrent(&self.lab, numbers.len() as u64, move |client, number| async move {
            lab::submit(&client, gpu_job(format!("job-{}", first + number))).await.map(drop)
        })
        .await
    }

    /// Checks that the controllers and the workers agree on which jobs run and which have completed, once all are placed.
    async fn check(&self) -> anyhow::Result<()> {
        let client = self.lab.client()?;
        let mut last = None;
        let agreed = try_wait_until_async(
            "the controllers agree with the workers",
            SETTLE_DEADLINE,
            async || {
                let Ok(status) = client.status(Consistency::Linearizable).await else {
                    return false;
                };
                let completed = self.workers.observe(|it| it.ended) as u64;
                let running = self.submitted as u64 - completed;
                let expected =
                    (TaskCountsView { running, completed, ..Default::default() }, self.size);
                let found = (status.tasks, status.workers_ready as usize);
                last = Some((expected, found));
                expected == found
            },
        )
        .await;
        self.workers.check()?;
        agreed.with_context(|| format!("expected and found tasks and ready workers: {last:?}"))
    }
}

fn print_runs([(few, small), (many, large)]: [(usize, &[Run]); 2], jobs: usize) {
    let headings = [format!("{few} workers"), format!("{many} workers")];
    let mut results = ResultTable::new(["", &headings[0], &headings[1], "ratio"]);
    type Figure = (&'static str, fn(&Run) -> f64);
    let figures: [Figure; 5] = [
        ("committed placements per second", |run| run.placements_per_second),
        ("leader's CPU time per placement, µs", |run| run.leader_micros),
        ("leader's CPU use while no job ends, % of a core", |run| run.resting_percent),
        ("submissions per second", |run| run.submissions_per_second),
        ("leader's RSS at the end, MiB", |run| run.leader_mib),
    ];
    for (name, figure) in figures {
        let [small, large] = [small, large].map(|runs| {
            let mut values: Vec<f64> = runs.iter().map(figure).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        });
        results.row(name, [format!("{small:.0}"), format!("{large:.0}"), ratio(large, small)]);
    }
    let elections = |runs: &[Run]| runs.iter().map(|it| it.elections).sum::<u64>().to_string();
    results.row("elections, all rounds", [small, large].map(elections));
    let lost = |runs: &[Run]| runs.iter().map(|it| it.reconnections).sum::<usize>().to_string();
    results.row("lost sessions, all rounds", [small, large].map(lost));
    results.print(&format!("{jobs} jobs on workers with {GPUS_PER_WORKER} GPUs (median round)"));
}
