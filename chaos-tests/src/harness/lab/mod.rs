//! `chaos lab`: runs labs from `drigs init` and `drigs join`, each in a process with its own namespaces, and several at once.

mod access;
mod clock;
mod data;
mod health;
mod load;
mod logs;
mod machine;
mod nemesis;
mod operator;
mod options;
mod plan;
mod record;
mod release;
mod trial;

use std::{
    env, fs,
    path::Path,
    process::{Command, ExitCode},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Instant,
};

use anyhow::{Context as _, ensure};

pub use self::options::LabArgs;
use self::{plan::Plan, record::Summary};
use super::{
    options::{empty_dir, program},
    process,
};
use crate::history::{LABS_FILE, Labs};

/// # Errors
/// Fails without root or a needed tool, or if the records cannot be written.
pub fn run(args: &LabArgs) -> anyhow::Result<ExitCode> {
    let drigs = program(args.drigs.as_deref())?;
    ensure!(
        args.nemeses.iter().all(|it| it.is_for_small_labs() != args.machines.is_empty()),
        "wrong-clock, long-shutdown and late-copies need --machines, which allows no other fault"
    );
    let mut plans = plan::plans(
        args.seed,
        &args.nemeses,
        &args.machines,
        args.faults.get(),
        args.faults_per_lab.get(),
    );
    if let Some(number) = args.inside {
        ensure!(std::process::id() == 1, "--inside is internal; use --only");
        let plan = plans.iter().find(|it| it.number == number).context("no such lab")?;
        return record::run(args, plan, &drigs);
    }
    ensure!(rustix::process::geteuid().is_root(), "labs need root");
    for tool in ["unshare", "nsenter", "setpriv", "nft", "cc"] {
        process::run(tool, &["--version"])?;
    }
    let count = plans.len();
    plans.retain(|it| args.only.is_empty() || args.only.contains(&it.number));
    ensure!(!plans.is_empty(), "--only names none of the labs, which are 1 to {count}");
    let dir = empty_dir(&args.dir)?;
    let labs = Labs { records: plans.iter().map(Plan::name).collect() };
    fs::write(dir.join(LABS_FILE), serde_json::to_vec_pretty(&labs)?)?;
    let (began, next) = (Instant::now(), AtomicUsize::new(0));
    thread::scope(|scope| {
        for _ in 0..args.parallel.get() {
            scope.spawn(|| {
                while let Some(plan) = plans.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(error) = run_in_namespaces(plan, &dir) {
                        println!("lab {}: FAILED: {error:#}", plan.name());
                    }
                }
            });
        }
    });
    Ok(report(&dir, &plans, began))
}

/// Repeats this command for one lab. The namespaces, with all their processes and mounts, end with the lab or with this process.
fn run_in_namespaces(plan: &Plan, dir: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--net", "--mount", "--pid", "--fork"]);
    command.args(["--mount-proc", "--kill-child"]).arg(env::current_exe()?);
    command.args(env::args_os().skip(1)).args(["--inside", &plan.number.to_string()]);
    if plan.small.is_some() {
        clock::prepare(&dir.join(plan.name()), &mut command)?;
    }
    let status = command.status().context("cannot run setpriv")?;
    ensure!(status.success(), "its process {}", process::describe(status));
    Ok(())
}

fn report(dir: &Path, plans: &[Plan], began: Instant) -> ExitCode {
    let (mut observed, mut failures) = (0, Vec::new());
    for plan in plans {
        let summary = Summary::read(&dir.join(plan.name()));
        observed += summary.as_ref().map_or(0, |it| it.faults_met);
        let found = summary.map_or_else(|error| vec![format!("{error:#}")], |it| it.failures);
        failures.extend(found.iter().map(|failure| format!("lab {}: {failure}", plan.name())));
    }
    println!(
        "{observed} of {} planned faults had an observed effect in {} s; the records are in {}",
        plans.iter().map(|it| it.faults.len()).sum::<usize>(),
        began.elapsed().as_secs(),
        dir.display()
    );
    for failure in &failures {
        println!("FAILED: {failure}");
    }
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
