//! Measures durable submissions against etcd puts and Nomad job registrations of similar size, array submission, and the
//! throughput of short tasks. With `--rest`, compares HTTP with gRPC, and with `--tls`, TLS with plain text.

mod common;

use std::{
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use common::{
    Harness,
    etcd::{Etcd, EtcdClient},
    lab::{self, Lab, LabSize},
    latency::{Latencies, ms, ratio},
    load::{Load, closed_loop},
    namespace::Namespace,
    nomad::Nomad,
    peers::Peers,
    stall::Stall,
    table::{self, ResultTable},
};
use drigs_client::{api::Api, rpc::client::Client};
use drigs_core::model::{Array, IndexSet, JobSpec};
use test_lab::member::Memory;
use tokio::sync::Mutex;

/// Measure submission and task throughput
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    #[command(flatten)]
    stall: Stall,
    /// Duration of each load, in seconds [default: 10; 1 in a test]
    #[arg(long)]
    seconds: Option<u64>,
    /// Number of alternating rounds; the median is reported [default: 3; 1 in a test]
    #[arg(long)]
    rounds: Option<usize>,
    /// Measure only submissions
    #[arg(long)]
    submissions_only: bool,
    /// Measure only task execution
    #[arg(long, conflicts_with = "plant_stall")]
    tasks_only: bool,
    /// Compare submissions over HTTP and gRPC
    #[arg(long, conflicts_with_all = ["submissions_only", "tasks_only"])]
    rest: bool,
    /// Compare submissions with and without TLS
    #[arg(long, conflicts_with_all = ["submissions_only", "tasks_only", "rest", "instructions"])]
    tls: bool,
    /// Count a controller's instructions for each queued submission; needs valgrind
    #[arg(long, conflicts_with_all = ["submissions_only", "tasks_only", "rest"])]
    instructions: bool,
}

const FEW: usize = 1;
const MANY: usize = 256;
/// Number of connections that the clients share, for both DRIGS and etcd.
const CONNECTIONS: usize = 16;
const PUT_BYTES: usize = 256;
/// Bytes of environment padding that make a submission about as large as an etcd put.
const PADDING: usize = 150;
const PUT_TIMEOUT: Duration = Duration::from_secs(20);
const TASKS_DEADLINE: Duration = Duration::from_secs(300);

fn main() -> ExitCode {
    let options = Options::parse();
    let compares = !options.rest && !options.tls && !options.tasks_only && !options.instructions;
    let peers = if compares { options.harness.peers() } else { Ok(Peers::default()) };
    common::run(async { measure(options, peers?).await })
}

async fn measure(options: Options, peers: Peers) -> anyhow::Result<()> {
    table::print_machine(options.harness.dir())?;
    if options.instructions {
        let count = common::instructions::per_submission(options.harness.dir(), padded).await?;
        println!("instructions for each queued submission: {count}");
        return Ok(());
    }
    if options.rest || options.tls {
        return compare_protocols(&options).await;
    }
    if !options.tasks_only {
        compare_submissions(&options, peers).await?;
    }
    if !options.submissions_only {
        measure_tasks(&options.harness).await?;
    }
    Ok(())
}

/// The results of one load on one system, one per round.
#[derive(Debug, Default)]
struct Runs(Vec<Load>);

impl Runs {
    /// The slowest request of all rounds. The median round would hide a stall in another round.
    fn max_latency(&self) -> Duration {
        self.0.iter().map(|load| load.latency.max()).max().unwrap_or_default()
    }

    /// Returns the round with the median throughput.
    fn median(&self) -> Option<&Load> {
        let mut runs: Vec<&Load> = self.0.iter().collect();
        runs.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
        runs.get(runs.len() / 2).copied()
    }
}

#[derive(Debug, Default)]
struct Side {
    few: Runs,
    many: Runs,
    memory: Vec<Memory>,
    writes: f64,
}

impl Options {
    fn rounds(&self) -> usize {
        self.rounds.unwrap_or(self.harness.pick(3, 1))
    }

    fn length(&self) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(self.harness.pick(10, 1)))
    }
}

/// Submits the same jobs over plain gRPC, and over HTTP or TLS.
async fn compare_protocols(options: &Options) -> anyhow::Result<()> {
    let (mut grpc, mut other) = (Side::default(), Side::default());
    for round in 1..=options.rounds() {
        submit_to_lab(options, options.length(), true, &mut grpc).await?;
        if options.tls {
            let lab = Lab::start_encrypted(options.harness.dir(), LabSize { workers: 1, cpus: 1 })?;
            submit_to(lab, options, options.length(), true, &mut other).await?;
        } else {
            submit_over_http(&options.harness, options.length(), &mut other).await?;
        }
        println!("round {round} of {} done", options.rounds());
    }
    let mut results =
        ResultTable::new(["", "per second", "p50 ms", "p99 ms", "max ms", "of gRPC's rate"]);
    for (clients, grpc, other) in [(FEW, &grpc.few, &other.few), (MANY, &grpc.many, &other.many)] {
        for (name, runs) in
            [("gRPC", grpc), (if options.tls { "gRPC with TLS" } else { "HTTP" }, other)]
        {
            results.row(&format!("{clients} clients: {name}"), cells(runs, &[grpc]));
        }
    }
    results.print("Durable submissions of held jobs (median round by speed; max of all rounds)");
    options.stall.check(grpc.few.max_latency())
}

async fn submit_over_http(
    harness: &Harness,
    length: Duration,
    side: &mut Side,
) -> anyhow::Result<()> {
    let lab = Lab::start(harness.dir(), LabSize { workers: 1, cpus: 1 })?;
    let mut clients = Vec::new();
    for number in 0..MANY {
        clients.push(Arc::new(Mutex::new(lab.rest_client(number).await?)));
    }
    let padding = "v".repeat(PADDING);
    for (count, runs) in [(FEW, &mut side.few), (MANY, &mut side.many)] {
        let (clients, padding) = (clients.clone(), padding.clone());
        let load = closed_loop(count, length, move |client, number| {
            let (connection, padding) = (clients[client].clone(), padding.clone());
            async move {
                let name = format!("load-{count}-client-{client}-{number}");
                connection.lock().await.submit(&name, &padding).await
            }
        });
        runs.0.push(load.await?);
    }
    Ok(())
}

async fn compare_submissions(options: &Options, peers: Peers) -> anyhow::Result<()> {
    let (rounds, length) = (options.rounds(), options.length());
    let [mut held, mut queued, mut etcd, mut nomad] = <[Side; 4]>::default();
    for round in 1..=rounds {
        // Each cluster is alone on the machine while it is measured.
        submit_to_lab(options, length, true, &mut held).await?;
        submit_to_lab(options, length, false, &mut queued).await?;
        if let Some(namespace) = peers.etcd {
            put_to_etcd(&options.harness, namespace, length, &mut etcd).await?;
        }
        if let Some(namespace) = peers.nomad {
            register_with_nomad(&options.harness, namespace, length, &mut nomad).await?;
        }
        println!("round {round} of {rounds} done");
    }
    let mut sides = vec![
        ("drigs, held", &held),
        ("drigs, queued", &queued),
        ("etcd puts", &etcd),
        ("Nomad registrations", &nomad),
    ];
    sides.retain(|(_, side)| !side.few.0.is_empty());
    print_submissions(&sides, [&etcd, &nomad]);
    print_memory(&sides);
    options.stall.check(held.few.max_latency())
}

async fn submit_to_lab(
    options: &Options,
    length: Duration,
    held: bool,
    side: &mut Side,
) -> anyhow::Result<()> {
    let lab = Lab::start(options.harness.dir(), LabSize { workers: 1, cpus: 1 })?;
    submit_to(lab, options, length, held, side).await
}

async fn submit_to(
    mut lab: Lab,
    options: &Options,
    length: Duration,
    held: bool,
    side: &mut Side,
) -> anyhow::Result<()> {
    let clients: Vec<Client> =
        (0..CONNECTIONS).map(|_| lab.client()).collect::<anyhow::Result<_>>()?;
    if !held {
        lab::occupy(&clients[0]).await?;
    }
    if held && side.few.0.is_empty() {
        options.stall.plant(&mut lab, length.mul_f64(0.8))?;
    }
    let mut writes = 0.0;
    for (count, runs) in [(FEW, &mut side.few), (MANY, &mut side.many)] {
        let clients = clients.clone();
        let load = closed_loop(count, length, move |client, number| {
            let connection = clients[client % CONNECTIONS].clone();
            let mut spec = padded(format!("load-{count}-client-{client}-{number}"));
            spec.held = held;
            async move { lab::submit(&connection, spec).await.map(|_| ()) }
        })
        .await?;
        writes += load.latency.len() as f64;
        runs.0.push(load);
    }
    side.memory = lab.memory_of_controllers()?;
    side.writes = writes;
    Ok(())
}

async fn put_to_etcd(
    harness: &Harness,
    namespace: Namespace,
    length: Duration,
    side: &mut Side,
) -> anyhow::Result<()> {
    let etcd = Etcd::start(harness.dir(), namespace).await?;
    // Connect to the leader, which is etcd's fastest path.
    let leader = etcd.leader().await?;
    let clients: Vec<EtcdClient> = (0..CONNECTIONS)
        .map(|_| etcd.client(leader, PUT_TIMEOUT))
        .collect::<anyhow::Result<_>>()?;
    let mut writes = 0.0;
    for (count, runs) in [(FEW, &mut side.few), (MANY, &mut side.many)] {
        let clients = clients.clone();
        let load = closed_loop(count, length, move |client, number| {
            let connection = clients[client % CONNECTIONS].clone();
            async move {
                let key = format!("load-{count}-client-{client}-{number}");
                Ok(connection.put(&key, bytes::Bytes::from_static(&[b'v'; PUT_BYTES])).await?)
            }
        })
        .await?;
        writes += load.latency.len() as f64;
        runs.0.push(load);
    }
    side.memory = etcd.memory()?;
    side.writes = writes;
    Ok(())
}

async fn register_with_nomad(
    harness: &Harness,
    namespace: Namespace,
    length: Duration,
    side: &mut Side,
) -> anyhow::Result<()> {
    let nomad = Nomad::start(harness.dir(), namespace).await?;
    // Connect to the leader, which is Nomad's fastest path. Each concurrent request has a connection of its own.
    let client = Arc::new(nomad.client(nomad.leader().await?, PUT_TIMEOUT));
    let mut writes = 0.0;
    for (count, runs) in [(FEW, &mut side.few), (MANY, &mut side.many)] {
        let connections = client.clone();
        let load = closed_loop(count, length, move |client, number| {
            let connections = connections.clone();
            let name = format!("load-{count}-client-{client}-{number}");
            async move { connections.register(&name, &"v".repeat(PADDING)).await }
        })
        .await?;
        writes += load.latency.len() as f64;
        runs.0.push(load);
    }
    side.memory = nomad.memory()?;
    side.writes = writes;
    Ok(())
}

fn padded(name: String) -> JobSpec {
    let env = [(String::from("PADDING"), "v".repeat(PADDING))].into();
    JobSpec { name, env, ..JobSpec::default() }
}

fn print_submissions(sides: &[(&str, &Side)], peers: [&Side; 2]) {
    let headings =
        ["", "per second", "p50 ms", "p99 ms", "max ms", "of etcd's rate", "of Nomad's rate"];
    let mut results = ResultTable::new(headings);
    type Pick = fn(&Side) -> &Runs;
    let picks: [(usize, Pick); 2] = [(FEW, |side| &side.few), (MANY, |side| &side.many)];
    for (clients, select) in picks {
        for (name, side) in sides {
            let cells = cells(select(side), &peers.map(select));
            results.row(&format!("{clients} clients: {name}"), cells);
        }
    }
    results.print("Durable writes of about 256 bytes (median round by speed; max of all rounds)");
}

/// Returns the rate and latencies of `runs`, and the ratio of that rate to the rate of each baseline.
fn cells(runs: &Runs, baselines: &[&Runs]) -> Vec<String> {
    let Some(load) = runs.median() else { return Vec::new() };
    let latencies = [load.latency.median(), load.latency.p99(), runs.max_latency()];
    let rates = baselines.iter().map(|runs| runs.median().map_or(0.0, |load| load.per_second));
    let ratios = rates.map(|baseline| ratio(load.per_second, baseline));
    [format!("{:.0}", load.per_second)].into_iter().chain(latencies.map(ms)).chain(ratios).collect()
}

fn print_memory(sides: &[(&str, &Side)]) {
    let mut results = ResultTable::new(["", "entries", "RSS MiB of each", "PSS MiB of each"]);
    for (name, side) in sides {
        let list = |pick: fn(&Memory) -> f64| {
            let all: Vec<String> =
                side.memory.iter().map(|it| format!("{:.0}", pick(it))).collect();
            all.join(" / ")
        };
        let cells = [format!("{:.0}", side.writes), list(|it| it.rss), list(|it| it.pss)];
        results.row(name, cells);
    }
    results.print("Memory of the three servers after the last round");
}

/// Measures tasks that run `true` on one worker with two CPUs.
async fn measure_tasks(harness: &Harness) -> anyhow::Result<()> {
    let lab = Lab::start(harness.dir(), LabSize { workers: 1, cpus: 2 })?;
    let client = lab.client()?;
    let idle_memory = lab.memory_of_controllers()?;
    let worker_memory = lab.memory_of_workers()?;
    let (acknowledged, finished) = one_by_one(&client, harness.pick(200, 10)).await?;
    let mut results = ResultTable::new([""].into_iter().chain(Latencies::HEADINGS));
    results.row("submit to acknowledged", acknowledged.cells());
    results.row("submit to finished", finished.cells());
    results.print("One `true` at a time on an idle worker");

    let tasks = harness.pick(1_000, 20);
    let rounds = harness.pick(3, 1);
    for round in 1..=rounds {
        let took = array_of_true(&client, &format!("array-{round}"), tasks).await?;
        println!(
            "{tasks} tasks of `true` on one worker with 2 CPUs: {:.2} s, {:.0} tasks/s",
            took.as_secs_f64(),
            f64::from(tasks) / took.as_secs_f64()
        );
    }
    let took = huge_array(&client).await?;
    println!("an array of {} tasks: acknowledged after {} ms", JobSpec::MAX_TASKS, ms(took));
    for (name, memory) in [("controller", idle_memory), ("worker", worker_memory)] {
        let all: Vec<String> =
            memory.iter().map(|it| format!("RSS {:.1} PSS {:.1}", it.rss, it.pss)).collect();
        println!("memory of an idle {name}, MiB: {}", all.join("; "));
    }
    Ok(())
}

async fn one_by_one(client: &Client, jobs: usize) -> anyhow::Result<(Latencies, Latencies)> {
    let (mut acknowledged, mut finished) = (Vec::new(), Vec::new());
    for number in 0..jobs {
        let sent_at = Instant::now();
        let spec = JobSpec { name: format!("one-{number}"), ..JobSpec::default() };
        let job = lab::submit(client, spec).await?;
        acknowledged.push(sent_at.elapsed());
        lab::wait_until_finished(client, &[job], TASKS_DEADLINE).await?;
        finished.push(sent_at.elapsed());
    }
    Ok((acknowledged.into_iter().collect(), finished.into_iter().collect()))
}

async fn array_of_true(client: &Client, name: &str, tasks: u32) -> anyhow::Result<Duration> {
    let sent_at = Instant::now();
    let job = lab::submit(client, array(name, tasks)).await?;
    lab::wait_until_finished(client, &[job], TASKS_DEADLINE).await?;
    let took = sent_at.elapsed();
    let answer = client.wait(vec![job], Duration::ZERO).await?;
    let view = answer.jobs.first().context("the array job was not found")?;
    ensure!(
        view.tasks.completed == u64::from(tasks),
        "{} of {tasks} tasks completed",
        view.tasks.completed
    );
    Ok(took)
}

async fn huge_array(client: &Client) -> anyhow::Result<Duration> {
    let sent_at = Instant::now();
    let tasks = u32::try_from(JobSpec::MAX_TASKS).context("too many tasks")?;
    let job = lab::submit(client, array("huge", tasks)).await?;
    let took = sent_at.elapsed();
    lab::cancel(client, job).await?;
    Ok(took)
}

fn array(name: &str, tasks: u32) -> JobSpec {
    let indices = IndexSet::from_range(0, tasks - 1);
    let array = Some(Box::new(Array { indices, max_running: None }));
    JobSpec { name: name.to_owned(), array, ..JobSpec::default() }
}
