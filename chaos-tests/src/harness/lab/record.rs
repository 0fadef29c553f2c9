//! Runs one lab from its first machine to its final state, and writes its record.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::ExitCode,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde::{Deserialize, Serialize};

use super::{
    data::Data,
    health, logs,
    machine::{self, DRIGS, RECORD},
    nemesis::{self, Injection},
    operator::{Lab, SIZE},
    options::LabArgs,
    plan::Plan,
    trial,
};
use crate::{
    harness::{
        finish,
        stats::{FaultsView, Ops},
        summary::{command_line, version},
        target::Target as _,
    },
    history::{End, HistoryEvent, Replica, SMALL_LAB},
};

/// The contents of a lab's `run.json`.
#[derive(Serialize, Deserialize)]
pub struct Summary {
    kind: String,
    /// The command that repeats this lab.
    again: String,
    seed: u64,
    options: Options,
    version: String,
    seconds: u64,
    pub faults_met: u64,
    ops: BTreeMap<String, Ops>,
    faults: BTreeMap<String, FaultsView>,
    /// Failures that the harness found, independently of the checkers.
    pub failures: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Options {
    nemeses: Vec<String>,
}

/// Time for which the trial after a fault waits for a promise of redundancy.
const WINDOW: Duration = Duration::from_secs(60);

impl Summary {
    pub fn read(dir: &Path) -> anyhow::Result<Summary> {
        Ok(serde_json::from_slice(
            &fs::read(dir.join("run.json")).context("cannot read run.json")?,
        )?)
    }
}

/// Runs in the first process of new network, mount and pid namespaces.
pub fn run(args: &LabArgs, plan: &Plan, drigs: &Path) -> anyhow::Result<ExitCode> {
    let (began, dir) = (Instant::now(), args.dir.join(plan.name()));
    create_files(&dir)?;
    machine::prepare_namespaces(&dir, drigs, &env::current_exe()?)?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let entered = runtime.enter();
    let mut lab = Lab::create(args, plan, runtime.handle().clone())?;
    let end = match plan.small {
        Some(size) => run_small(&mut lab, plan, size),
        None => inject_all(&mut lab, plan).and_then(|()| finish_jobs(&mut lab)),
    };
    if let Err(error) = end.and_then(|end| save(&mut lab, end)) {
        lab.fail(format!("the lab was given up: {error:#}"));
    }
    let (ops, faults) = lab.access.journal().stats(|stats| (stats.ops(), stats.faults()));
    let nemeses: Vec<String> = plan.faults.iter().map(|it| it.name()).collect();
    let summary = Summary {
        kind: String::from(if plan.small.is_some() { SMALL_LAB } else { "lab" }),
        again: command_line(
            env::args().map(|it| if it == "--inside" { "--only".into() } else { it }),
        ),
        seed: args.seed,
        version: version(Path::new(DRIGS))?,
        seconds: began.elapsed().as_secs(),
        faults_met: faults.iter().filter(|it| nemeses.contains(it.0)).map(|it| it.1.met).sum(),
        options: Options { nemeses },
        failures: lab.failures,
        ops,
        faults,
    };
    fs::write(dir.join("run.json"), serde_json::to_vec_pretty(&summary)?)?;
    drop(entered);
    runtime.shutdown_background();
    Ok(ExitCode::SUCCESS)
}

/// Creates the record's directory, with the files that jobs write as another user.
fn create_files(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir.join("logs"))?;
    fs::create_dir(dir.join("gpus"))?;
    fs::write(dir.join("witness.jsonl"), "")?;
    for (name, mode) in [(".", 0o755), ("gpus", 0o777), ("witness.jsonl", 0o666)] {
        fs::set_permissions(dir.join(name), Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Injects each fault after recovery from the previous one. Fails if the lab cannot continue.
fn inject_all(lab: &mut Lab, plan: &Plan) -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(plan.seed);
    lab.grow_to(SIZE).context("the lab did not form")?;
    lab.load.start();
    let mut has_trial = false;
    for (number, nemesis) in (1..).zip(&plan.faults) {
        let (began, name) = (Instant::now(), nemesis.name());
        let mut injection = Injection::new(lab, *nemesis, rng.random());
        let result = nemesis::inject(&mut injection);
        let Injection { fault, target, promised, .. } = injection;
        if let Err(error) = result {
            lab.fail(format!("{name} ({target}): {error:#}"));
            // The clients are stopped while two lineages may exist, which the record could not tell apart.
            ensure!(lab.load.is_running(), "{name} failed");
        }
        recover(lab).with_context(|| format!("after {name} ({target})"))?;
        if !target.is_empty() {
            lab.record(HistoryEvent::Healed { fault });
        }
        if lab.has_lost_history {
            break;
        }
        has_trial |= promised == Some(true);
        // A fault without a trial of its own is followed by one, and no lab ends without any.
        if promised.is_none() || number == plan.faults.len() && !has_trial {
            has_trial = trial::try_claim(lab, fault, &[], WINDOW, &mut rng)?;
            ensure!(has_trial, "after {name}, `drigs status` no longer promises redundancy");
            recover(lab).with_context(|| format!("after the trial that followed {name}"))?;
        }
        println!("lab {}: {name} ({target}) took {} s", lab.name, began.elapsed().as_secs());
    }
    Ok(())
}

/// Injects the faults of a small lab, and reads its data after each.
fn run_small(lab: &mut Lab, plan: &Plan, size: usize) -> anyhow::Result<End> {
    let mut rng = StdRng::seed_from_u64(plan.seed);
    lab.grow_to(size).context("the lab did not form")?;
    let mut data = Data::create(lab)?;
    for nemesis in &plan.faults {
        let (began, name) = (Instant::now(), nemesis.name());
        let mut injection = Injection::new(lab, *nemesis, rng.random());
        let result = nemesis::time::inject(&mut injection, &mut data);
        let Injection { fault, target, .. } = injection;
        let result = result.and_then(|()| health::wait_until_settled(lab));
        result
            .and_then(|()| data.read_after_fault(lab))
            .with_context(|| format!("{name} ({target})"))?;
        lab.record(HistoryEvent::Healed { fault });
        println!(
            "lab {}: {name} ({target} of {size}) took {} s",
            lab.name,
            began.elapsed().as_secs()
        );
    }
    health::wait_until_redundant(lab)?;
    lab.record(HistoryEvent::AllHealed);
    data.read_at_end(lab);
    Ok(End::default())
}

fn recover(lab: &mut Lab) -> anyhow::Result<()> {
    lab.heal()?;
    health::wait_until_redundant(lab)?;
    if lab.has_lost_history { Ok(()) } else { lab.save_logs() }
}

/// Waits for the jobs, and returns their final state.
fn finish_jobs(lab: &mut Lab) -> anyhow::Result<End> {
    lab.record(HistoryEvent::AllHealed);
    lab.stop_clients()?;
    if let Err(error) = lab.wait_for_jobs() {
        lab.fail(format!("{error:#}"));
    }
    let blobs = Some(lab.runtime.block_on(lab.load.finish())?);
    let api = lab.access.connect_to_all(Duration::from_secs(20))?;
    let jobs = lab.runtime.block_on(finish::all_jobs(&api))?;
    let left_over = lab.runtime.block_on(finish::left_over(Path::new(RECORD)));
    Ok(End { jobs, left_over, blobs, ..End::default() })
}

/// Saves the final state and the logs.
fn save(lab: &mut Lab, end: End) -> anyhow::Result<()> {
    let replicas = health::within(60, || converged(lab))?;
    let controllers = lab.access.controllers();
    lab.access.record_health(false);
    lab.access.progress().closing.store(true, Ordering::Relaxed);
    lab.machines.values_mut().try_for_each(machine::Machine::power_off)?;
    for (id, address) in controllers {
        let machine = lab.machines.values().find(|it| it.address() == address);
        logs::export(machine.context("a controller has no machine")?, id, u64::MAX)?;
    }
    finish::write_end(Path::new(RECORD), &End { replicas, ..end })
}

/// Returns the states of all replicas, if they have the same applied index.
fn converged(lab: &Lab) -> anyhow::Result<BTreeMap<u64, Replica>> {
    let mut replicas = BTreeMap::new();
    for view in lab.access.views() {
        let own = view.members.into_iter().find(|it| it.id == view.answered_by);
        let own = own.context("a controller is no member")?;
        let (applied, hash) = own.applied.zip(own.state_hash).context("a replica has no state")?;
        replicas.insert(own.id, Replica { applied, hash });
    }
    let indexes: BTreeSet<u64> = replicas.values().map(|it| it.applied).collect();
    ensure!(
        replicas.len() == lab.full_strength().0 && indexes.len() == 1,
        "the replicas differ: {replicas:?}"
    );
    Ok(replicas)
}
