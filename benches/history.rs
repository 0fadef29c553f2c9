//! Measures how the time of common queries depends on the number of finished jobs, by comparing two clusters that differ only in
//! that number.

mod common;

use std::{
    process::{ExitCode, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use common::{
    Harness,
    fill::{self, Jobs},
    http::HttpClient,
    lab::{self, Lab, LabSize},
    latency::{Latencies, ms, ratio},
    table::{self, ResultTable},
    workers::{GPUS_PER_WORKER, Workers, gpu_job},
};
use drigs_core::model::JobId;

/// Time commands and dashboard requests with a short history and with ten times that history
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    /// Number of finished jobs in the smaller cluster [default: 20000; 100 in a test]
    #[arg(long, value_parser = clap::value_parser!(u64).range(100..))]
    finished: Option<u64>,
    /// Number of alternating runs of each query; the median is reported [default: 15; 1 in a test]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
}

const FACTOR: u64 = 10;
const WORKERS: usize = 4;
/// Stands for the id of a waiting job in a query.
const WAITING: &str = "WAITING";

/// Each query is a command line, or the HTTP requests with which the dashboard draws a page. The oldest jobs are the only ones
/// that failed and the only ones of the user `former`, so a query for them cannot stop early.
const QUERIES: &[(&str, &[&str])] = &[
    ("drigs jobs", &[]),
    ("drigs jobs --all", &[]),
    ("drigs jobs --state failed", &[]),
    ("drigs jobs --all --user former", &[]),
    ("drigs jobs --all --queue unused", &[]),
    ("drigs jobs --since 1s", &[]),
    ("drigs jobs --since 24h", &[]),
    ("drigs jobs 1", &[]),
    ("drigs jobs --all --name unused", &[]),
    ("drigs status", &[]),
    ("drigs explain WAITING", &[]),
    ("drigs explain 1", &[]),
    (
        "dashboard: overview",
        &[
            "/v1/status",
            "/v1/jobs?spec=false&status=QUEUED&limit=500",
            "/v1/jobs?spec=false&status=PENDING&limit=500",
            "/v1/jobs?spec=false&status=FAILED&limit=500",
            "/v1/workers",
            "/v1/gpus",
            "/v1/utilization?since=24h",
        ],
    ),
    ("dashboard: active jobs", &["/v1/jobs?limit=100&spec=false&active=true"]),
    ("dashboard: running jobs", &["/v1/jobs?limit=100&spec=false&status=RUNNING"]),
    ("dashboard: failed jobs", &["/v1/jobs?limit=100&spec=false&status=FAILED"]),
    ("dashboard: completed jobs", &["/v1/jobs?limit=100&spec=false&status=COMPLETED"]),
    ("dashboard: all jobs", &["/v1/jobs?limit=100&spec=false"]),
    (
        "dashboard: a finished job",
        &["/v1/jobs/1", "/v1/jobs/1/explain", "/v1/jobs/1/tasks", "/v1/jobs/1.0/metrics"],
    ),
    (
        "dashboard: GPUs",
        &["/v1/gpus", "/v1/workers", "/v1/jobs?status=RUNNING&limit=1000&spec=false"],
    ),
    ("dashboard: queues", &["/v1/queues", "/v1/policy", "/v1/usage"]),
    ("dashboard: cluster", &["/v1/cluster", "/v1/events?jobs=false&limit=100"]),
];

/// A full cluster with waiting and finished jobs.
struct Cluster {
    _workers: Workers,
    lab: Lab,
    /// The leader's gRPC address. All queries go to the leader, so that neither cluster has to forward them.
    address: String,
    http: HttpClient,
    waiting: JobId,
}

fn main() -> ExitCode {
    common::run(compare(Options::parse()))
}

async fn compare(options: Options) -> anyhow::Result<()> {
    let harness = &options.harness;
    table::print_machine(harness.dir())?;
    let finished = options.finished.unwrap_or(harness.pick(20_000, 100));
    let size = LabSize { workers: 0, cpus: 1 };
    let (short, long) = (Lab::start(harness.dir(), size)?, Lab::start(harness.dir(), size)?);
    tokio::try_join!(short.wait_until_all_applied(), long.wait_until_all_applied())?;
    let clusters = [
        Cluster::prepare(harness, short, finished).await?,
        Cluster::prepare(harness, long, FACTOR * finished).await?,
    ];
    let headings = [finished, FACTOR * finished].map(|jobs| format!("{jobs} finished, ms"));
    let mut results = ResultTable::new(["", &headings[0], &headings[1], "ratio"]);
    for (name, paths) in QUERIES {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..options.rounds.unwrap_or(harness.pick(15, 1)) {
            for (cluster, times) in clusters.iter().zip(&mut times) {
                times.push(cluster.time(name, paths).await.context(*name)?);
            }
        }
        let [short, long] = times.map(|times| Latencies::from_iter(times).median());
        results.row(name, [ms(short), ms(long), ratio(long.as_secs_f64(), short.as_secs_f64())]);
    }
    results.print("Time of a query (median)");
    Ok(())
}

impl Cluster {
    /// Gives an idle lab its history, and then workers with running and waiting jobs.
    async fn prepare(harness: &Harness, mut lab: Lab, finished: u64) -> anyhow::Result<Cluster> {
        let level = lab.cluster().await?.feature_level;
        fill::fill_lab(&mut lab, Jobs { finished, queued: 0, level }).await?;
        let workers = Workers::connect(&lab, WORKERS).await?;
        let (client, gpus) = (lab.client()?, WORKERS * GPUS_PER_WORKER);
        let mut waiting = JobId(0);
        for number in 0..gpus + harness.pick(200, 1) {
            waiting = lab::submit(&client, gpu_job(format!("active-{number}"))).await?;
        }
        workers.wait_until("the cluster is full", |it| it.placed.len() == gpus).await?;
        let leader = lab.cluster().await?.leader.context("the cluster has no leader")?;
        let address = lab.flag_of(leader, "--listen")?.to_owned();
        let http = HttpClient::new(lab.flag_of(leader, "--http")?, Some(lab.token()));
        let failed = http.get("/v1/jobs?spec=false&status=FAILED&limit=500").await?;
        let failed = serde_json::from_slice::<Vec<serde_json::Value>>(&failed)?.len() as u64;
        ensure!(failed == fill::OLDEST, "expected {} failed jobs, found {failed}", fill::OLDEST);
        Ok(Cluster { _workers: workers, lab, address, http, waiting })
    }

    /// Returns the time to fetch `paths` one after the other. Without paths, returns the time to run the command line `name`.
    async fn time(&self, name: &str, paths: &[&str]) -> anyhow::Result<Duration> {
        let began = Instant::now();
        if paths.is_empty() {
            self.run(&name.replace(WAITING, &self.waiting.to_string())).await?;
        }
        for path in paths {
            self.http.get(path).await?;
        }
        Ok(began.elapsed())
    }

    async fn run(&self, line: &str) -> anyhow::Result<()> {
        let output = tokio::process::Command::new(lab::program())
            .args(["-H", &self.address])
            .args(line.split(' ').skip(1))
            .env("DRIGS_TOKEN", self.lab.token())
            .stdin(Stdio::null())
            .output()
            .await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}
