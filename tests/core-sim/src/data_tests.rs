//! Simulated runs in which jobs have data. Besides the oracle's usual checks, they hold three invariants:
//!
//! - No output file is deleted to make room.
//! - Every task that fits on a disk finishes, and hands its GPUs over at most once.
//! - No job on reserved GPUs delays the waiting job beyond the documented bound.
//!
//! `DRIGS_SEEDS=1..2001` runs more seeds, and `DRIGS_SEED=17` traces one.

use drigs_core::model::{JobId, JobSpec, MilliCpus, Millis};
use drigs_core::state::{Command, Target};

use super::data::{MAX_UPLOAD, RARE_MODEL};
use super::planted::Plant;
use super::sweep::{self, Coverage};
use super::world::{HOUR, MINUTE, SECOND, SimEvent, Time, World};

const REQUIRED_COVERAGE: &[&str] = &[
    "common start",
    "dataset evicted",
    "download cancelled",
    "download failed",
    "gave way",
    "handover",
    "job files deleted",
    "loan",
    "no room",
    "output expired",
    "preparation",
    "released during an upload",
    "restart during a download",
    "restart during a setup",
    "restart during an upload",
    "stopped at a full disk",
    "stopped during an upload",
    "upload failed",
];

/// Each planted fault, the check that must find it, and a seed to try first. An outdated seed only costs time.
const PLANTS: &[(Plant, &str, u64)] = &[
    (Plant::DatasetsAreNotEvicted, "fits, but finds no room", 1),
    (Plant::StoppedJobsAreNotKept, "is deleted to make room", 1),
    (Plant::HandoversAreNotCounted, "hands its GPUs over again", 16),
    (Plant::SetupsAreNotReported, "a loan outlasts its bound", 3),
    (Plant::FullDisksCountAsFailures, "for lack of room", 102),
];

/// The time that messages, a change of leader and a restart of the agent can add to a loan.
const SLACK: Time = MINUTE;

#[test]
fn output_files_stay_tasks_finish_and_loans_end() {
    if let Some(seed) = sweep::env_number("DRIGS_SEED") {
        return println!("{:#?}", run(seed, None, true));
    }
    let seeds = sweep::seeds().unwrap_or(if test_support::is_extended() { 1..2001 } else { 1..16 });
    let (mut coverage, mut failed) = (Coverage::new(), Vec::new());
    for seed in seeds.chain(test_support::added_seeds(super::ADDED_SEEDS)) {
        match sweep::catch(|| run(seed, None, false)) {
            Ok(once) => sweep::add(&mut coverage, once),
            Err(why) => failed.push(format!("DRIGS_SEED={seed}: {why}")),
        }
    }
    println!("{coverage:#?}");
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    let missing =
        Vec::from_iter(REQUIRED_COVERAGE.iter().filter(|it| !coverage.contains_key(**it)));
    assert!(missing.is_empty(), "not covered: {missing:?}");
}

#[test]
fn an_attempt_can_be_reinstated_after_its_worker_archived_it() {
    // The first seed reaches this rare case. If it is outdated, that only costs time.
    let is_reached = |seed| run(seed, None, false).contains_key("archived attempt reinstated");
    println!("DRIGS_SEED={}", (1250..4000).find(|it| is_reached(*it)).expect("no seed reaches it"));
}

#[test]
fn planted_faults_are_found() {
    for (plant, check, known) in PLANTS {
        let finds = |seed: &u64| {
            sweep::catch(|| run(*seed, Some(*plant), false)).is_err_and(|why| why.contains(check))
        };
        let seed = [*known].into_iter().chain(1..301).find(finds);
        println!(
            "{plant:?}: found at seed {}",
            seed.unwrap_or_else(|| panic!("{plant:?} is not found"))
        );
    }
}

fn run(seed: u64, plant: Option<Plant>, trace: bool) -> Coverage {
    let world = World::new(seed, plant, trace);
    let mut world = if seed.is_multiple_of(3) { world.with_failover() } else { world }.with_data();
    let fault_period = world.rng.between(2, 7) * MINUTE;
    world.run_until(fault_period);
    world.stop_faults();
    sweep::finish_jobs(&mut world);
    assert!(world.is_all_finished(), "jobs that fit have not finished");
    check_loans(&mut world);
    sweep::run_to_completion(world)
}

/// Lets a job wait for all GPUs of machine 0, submits random later jobs, and asserts that they delay it only within their bounds.
fn check_loans(world: &mut World) {
    world.unblock_jobs();
    world.machines[0].disk.storage = Default::default();
    let known_end = world.rng.one_in(2).then(|| world.rng.between(2, 6) * MINUTE);
    let mut blocker = job(1, known_end);
    blocker.env.insert("RUNS_MS".into(), (9 * HOUR).to_string());
    let blocker = submit(world, blocker);
    let has_started = |world: &World, id| {
        world.oracle.truth.jobs.get(&id).is_none_or(|it| it.started_at.or(it.finished_at).is_some())
    };
    assert!(
        wait(world, 10 * MINUTE, |it| has_started(it, blocker)),
        "the first job does not start"
    );
    let ends_at = world.now + known_end.unwrap_or(world.rng.between(1, 4) * MINUTE);
    let (wide, mut bound, mut later) = (submit(world, job(4, None)), 0, Vec::new());
    for _ in 0..4 {
        let limit =
            world.rng.pick(&[Some(5 * SECOND), Some(MINUTE), Some(3 * MINUTE), Some(HOUR), None]);
        let mut spec = job(world.rng.between(1, 2) as u32, limit);
        spec.env.insert("USUAL_MS".into(), HOUR.to_string());
        world.add_data(&mut spec, HOUR);
        let run_time = limit.filter(|it| *it <= 10 * MINUTE && known_end.is_none()).unwrap_or(0);
        bound = bound.max(run_time + spec.stop.grace.0 + MAX_UPLOAD);
        later.push(submit(world, spec));
    }
    match world.rng.below(3) {
        0 => world.transfer_leadership(),
        1 => {
            world.crash_agent(0);
            world.after(SECOND, SimEvent::AgentStarts(0));
        }
        _ => {}
    }
    world.run_until(ends_at.max(world.now));
    if !has_started(world, wide) && later.iter().any(|it| world.oracle.truth.active_of(*it) > 0) {
        world.cover("loan");
    }
    let cancel = |id| Command::CancelTasks { target: Target::Job(id), by: "ada".into() };
    world.start_request(cancel(blocker));
    assert!(
        wait(world, bound + SLACK, |it| has_started(it, wide)),
        "a loan outlasts its bound of {bound} ms"
    );
    later.into_iter().for_each(|id| world.start_request(cancel(id)));
}

fn job(gpus: u32, time_limit: Option<Time>) -> JobSpec {
    let mut spec = JobSpec { time_limit: time_limit.map(Millis), ..JobSpec::default() };
    (spec.request.gpus.count, spec.request.gpus.model) = (gpus, Some(RARE_MODEL.into()));
    (spec.request.cpus, spec.stop.grace) = (MilliCpus(100), Millis(5 * SECOND));
    spec
}

fn submit(world: &mut World, spec: JobSpec) -> JobId {
    let command = world.submission(spec, "ada");
    world.start_request(command);
    assert!(wait(world, 10 * MINUTE, World::clients_are_done), "a submission is not answered");
    JobId(world.oracle.truth.counters.jobs_submitted)
}

/// Runs until `is_done`, and returns `false` if that takes longer than `timeout`.
fn wait(world: &mut World, timeout: Time, is_done: impl Fn(&World) -> bool) -> bool {
    let end = world.now + timeout;
    while !is_done(world) && world.now < end {
        world.run_until(world.now + SECOND);
    }
    is_done(world)
}
