//! Measures how much a controller's memory grows for each queued job.

mod common;

use std::{collections::BTreeMap, process::ExitCode};

use clap::Parser;
use common::{
    Harness,
    lab::{self, Lab, LabSize},
    load::for_each_concurrent,
    table::{self, ResultTable},
};
use drigs_core::model::JobSpec;

/// Measure a controller's memory per queued job
#[derive(Parser, Debug)]
struct Options {
    #[command(flatten)]
    harness: Harness,
    /// Number of jobs in each of the two steps. The first step fills the caches [default: 300000; 200 in a test]
    #[arg(long)]
    jobs: Option<u64>,
    /// Number of environment variables of each job
    #[arg(long, default_value_t = 0)]
    variables: usize,
}

const MIB: f64 = (1 << 20) as f64;

fn main() -> ExitCode {
    common::run(measure(Options::parse()))
}

async fn measure(options: Options) -> anyhow::Result<()> {
    let harness = &options.harness;
    table::print_machine(harness.dir())?;
    let jobs = options.jobs.unwrap_or(harness.pick(300_000, 200));
    let lab = Lab::start(harness.dir(), LabSize { workers: 1, cpus: 1 })?;
    lab::occupy(&lab.client()?).await?;
    let mut readings = vec![lab.memory_of_controllers()?];
    for step in 0..2 {
        let variables = options.variables;
        for_each_concurrent(&lab, jobs, move |client, number| async move {
            lab::submit(&client, job(step * jobs + number, variables)).await.map(drop)
        })
        .await?;
        readings.push(lab.memory_of_controllers()?);
    }
    let (half, all) = (format!("{jobs} jobs"), format!("{} jobs", 2 * jobs));
    let mut results = ResultTable::new(["", "no jobs", &half, &all, "bytes per further job"]);
    let leader = lab.cluster().await?.leader;
    for (position, id) in lab.ids().into_iter().enumerate() {
        let rss = [0, 1, 2].map(|step| readings[step][position].rss);
        let per_job = (rss[2] - rss[1]) * MIB / jobs as f64;
        let role = if leader == Some(id) { "leader" } else { "follower" };
        results.row(role, rss.into_iter().chain([per_job]).map(|it| format!("{it:.0}")));
    }
    results.print("RSS of each controller in MiB, with jobs that wait behind a full worker");
    Ok(())
}

/// Returns a job with its own name and arguments.
fn job(number: u64, variables: usize) -> JobSpec {
    let env: BTreeMap<String, String> =
        (0..variables).map(|it| (format!("VARIABLE_{it}"), number.to_string())).collect();
    JobSpec {
        name: format!("train-{number}"),
        command: vec![String::from("./train.py"), format!("--seed={number}")],
        env,
        ..JobSpec::default()
    }
}
