//! Replays generated jobs through the scheduler, with and without the preference for workers that have a job's dataset.
//!
//! Run `cargo bench --bench datasets`. The clock, the downloads and the workers' caches are simulated.

use std::collections::BTreeMap;

use drigs_core::{
    level::FEATURE_LEVEL,
    model::{
        AttemptId, Backend, Bytes, Capabilities, DatasetChange, DatasetSource, DatasetUse,
        EndReason, Ending, Epoch, JobSpec, MilliCpus, MissingPaths, NewDataset, Timestamp,
        WorkerId,
    },
    replay::Rng,
    scheduler::{Planner, View, preferred_workers},
    state::{Command, Event, RegisterWorker, State, SubmitJob},
};
use uuid::Uuid;

const WORKERS: u64 = 8;
const SLOTS: u64 = 4;
const DATASETS: usize = 24;
const DATASET_GB: u64 = 50;
/// The default `--dataset-cache-size` holds this many.
const CACHED: usize = 10;
/// The time for one download, at 100 MB/s.
const FETCH_SECONDS: u64 = 500;
/// Run times are uniform between 1 s and twice this.
const MEAN_SECONDS: u64 = 1800;

/// Times are in seconds.
struct Job {
    submitted_at: u64,
    dataset: usize,
    run_time: u64,
}

/// A worker's datasets, least recently used first, each with the time at which it is complete.
#[derive(Default)]
struct Cache(Vec<(usize, u64)>);

#[derive(Default)]
struct Totals {
    fetches: u64,
    /// The seconds from submission to the start of the command.
    waited: u64,
}

#[expect(clippy::print_stdout, reason = "the report")]
fn main() {
    // As a test, it runs briefly.
    let count = if std::env::args().any(|it| it == "--bench") { 2000 } else { 20 };
    println!("load  preference  fetched (TB)  mean wait (s)");
    for percent in [30, 60, 85] {
        let jobs = generate(count, percent);
        for prefers in [false, true] {
            let Totals { fetches, waited } = replay(&jobs, prefers);
            let (terabytes, mean) = ((fetches * DATASET_GB) as f64 / 1000.0, waited / count);
            println!("{percent:3}%  {prefers:10}  {terabytes:12.1}  {mean:13}");
        }
    }
}

/// Generates jobs whose commands need `percent` of the cluster. Datasets with low numbers are used more often.
fn generate(count: u64, percent: u64) -> Vec<Job> {
    let (mut rng, mut now) = (Rng::new(percent), 0);
    let mean_gap = MEAN_SECONDS * 100 / (WORKERS * SLOTS * percent);
    let job = |_| {
        now += rng.below(2 * mean_gap as usize + 1) as u64;
        let dataset = rng.below(DATASETS).min(rng.below(DATASETS));
        Job {
            submitted_at: now,
            dataset,
            run_time: 1 + rng.below(2 * MEAN_SECONDS as usize) as u64,
        }
    };
    (0..count).map(job).collect()
}

fn replay(jobs: &[Job], prefers: bool) -> Totals {
    let (mut state, mut planner, mut totals) = (cluster(), Planner::default(), Totals::default());
    let mut caches = BTreeMap::from_iter(state.workers.keys().map(|id| (*id, Cache::default())));
    let mut view = View { in_touch: caches.keys().copied().collect(), ..View::default() };
    let mut running: Vec<(u64, AttemptId, WorkerId)> = Vec::new();
    let (mut arrivals, mut started, epoch) = (jobs.iter().peekable(), 0, Epoch(1));
    for now in 0.. {
        view.now = Timestamp(now * 1000);
        state.advance(view.now);
        let waited = state.expired_data_waits(view.now).map(|job| Command::EndDataWait { job });
        let mut commands = Vec::from_iter(waited);
        for (_, attempt, worker) in running.extract_if(.., |it| it.0 <= now) {
            let ending = Ending::new(EndReason::Success, view.now);
            commands.push(Command::EndPart { attempt, worker, epoch, ending });
        }
        while let Some(job) = arrivals.next_if(|it| it.submitted_at <= now) {
            let lacks = |cache: &Cache| u32::from(prefers && !cache.has(job.dataset, now));
            let missing = |it| MissingPaths { cached_datasets: lacks(it), ..Default::default() };
            let missing = caches.iter().map(|(id, cache)| (*id, missing(cache))).collect();
            commands.push(submission(&state, job, &missing));
        }
        if commands.is_empty() {
            continue;
        }
        commands.into_iter().for_each(|command| _ = apply(&mut state, command));
        for placement in planner.plan(&state, &view, usize::MAX).placements {
            let worker = placement.slices[0].worker;
            let Event::AttemptPlaced(attempt) = apply(&mut state, Command::PlaceTask(placement))[0]
            else {
                unreachable!("a placement makes an attempt");
            };
            apply(&mut state, Command::StartPart { attempt, worker, epoch });
            let job = &jobs[attempt.task.job.0 as usize - 1];
            let cache = caches.get_mut(&worker).expect("every worker has a cache");
            let ready_at = cache.fetch(job.dataset, now, &mut totals);
            totals.waited += ready_at - job.submitted_at;
            running.push((ready_at + job.run_time, attempt, worker));
            started += 1;
        }
        if started == jobs.len() {
            break;
        }
    }
    totals
}

impl Cache {
    fn has(&self, dataset: usize, now: u64) -> bool {
        self.0.iter().any(|it| it.0 == dataset && it.1 <= now)
    }

    /// Returns the time at which a job that is placed now has its dataset.
    fn fetch(&mut self, dataset: usize, now: u64, totals: &mut Totals) -> u64 {
        let known = self.0.iter().position(|it| it.0 == dataset).map(|at| self.0.remove(at).1);
        totals.fetches += u64::from(known.is_none());
        let complete_at = known.unwrap_or(now + FETCH_SECONDS);
        self.0.push((dataset, complete_at));
        self.0.drain(..self.0.len().saturating_sub(CACHED));
        complete_at.max(now)
    }
}

fn submission(state: &State, job: &Job, missing: &BTreeMap<WorkerId, MissingPaths>) -> Command {
    let mut spec = JobSpec::default();
    let reference = format!("d{}", job.dataset).parse().expect("the name is valid");
    spec.project_mut().datasets.push(DatasetUse { reference, dir: None, resolved: None });
    let preferred = preferred_workers(state, &"ann".into(), &spec, missing);
    let fallback = (!preferred.is_empty()).then(Default::default);
    let key = Uuid::new_v4().to_string().as_str().into();
    Command::SubmitJob(Box::new(SubmitJob { spec, user: "ann".into(), key, preferred, fallback }))
}

fn cluster() -> State {
    let mut state = State::default();
    apply(&mut state, Command::RaiseFeatureLevel { level: FEATURE_LEVEL });
    for number in 1..=WORKERS {
        let registration = RegisterWorker {
            uuid: Uuid::from_u128(number.into()),
            name: format!("node-{number}").as_str().into(),
            epoch: Epoch(1),
            address: String::new(),
            version: String::new(),
            cpus: MilliCpus::from_cores(SLOTS),
            memory: Bytes::from_gib(512),
            gpus: Vec::new(),
            labels: BTreeMap::new(),
            backends: [Backend::Native].into(),
            ephemeral: false,
            lease: None,
            topology: None,
            leaves_at: None,
            capabilities: Capabilities::ALL,
            tenancy: Default::default(),
        };
        apply(&mut state, Command::RegisterWorker(registration));
    }
    for number in 0..DATASETS {
        let (name, source) = (format!("d{number}"), DatasetSource::Command("fill".into()));
        let dataset =
            NewDataset { name, source, shared: false, key: "key".into(), contents: String::new() };
        let change = DatasetChange::Create { owner: "ann".into(), dataset, gc_epoch: None };
        apply(&mut state, Command::ChangeDatasets(change));
    }
    state
}

fn apply(state: &mut State, command: Command) -> Vec<Event> {
    state.apply(command).expect("the command is valid")
}
