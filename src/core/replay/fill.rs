//! The fragmentation benchmark of FGD (USENIX ATC'23). Jobs arrive one at a time until they request more GPUs than exist. Jobs
//! never finish, and a job that does not fit is dropped. A better placement rule ends with more GPUs allocated.

use serde::Serialize;

use crate::{
    model::{Bytes, IdempotencyKey, JobId, Policy, Timestamp, UserName},
    replay::{
        driver::{cluster, milli_gpus, view},
        trace::{Job, Trace},
    },
    scheduler::Planner,
    state::{Command, State, SubmitJob, Target},
};

/// The result of one fragmentation benchmark run. GPU amounts are in thousandths of a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Filled {
    pub seed: u64,
    pub gpus: u64,
    pub gpus_used: u64,
    /// Number of jobs submitted, including the `dropped` jobs that did not fit.
    pub jobs: usize,
    pub dropped: usize,
}

impl Filled {
    /// Returns the percentage of GPU capacity that was allocated.
    pub fn allocation(&self) -> f64 {
        self.gpus_used as f64 * 100.0 / self.gpus.max(1) as f64
    }
}

/// A SplitMix64 random number generator (Steele, Lea, Flood 2014). Implemented here so that a seed gives the same results in
/// every DRIGS version.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns a random number in `0..end`. `end` must be positive.
    pub fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
        ((u128::from(mixed) * end as u128) >> 64) as usize
    }
}

/// Measures how tightly a policy packs GPUs, once per random seed. Each run submits jobs to an empty cluster until they request
/// `percent` of its GPUs. If several machines suit a job equally, it goes to the first, as in a real cluster.
pub fn fill(trace: &Trace, policy: Policy, percent: u64, seeds: &[u64]) -> Vec<Filled> {
    let empty = cluster(&trace.machines, policy, Timestamp(0));
    seeds.iter().map(|seed| fill_once(trace, empty.clone(), percent, *seed)).collect()
}

fn fill_once(trace: &Trace, mut state: State, percent: u64, seed: u64) -> Filled {
    let (view, mut planner) = (view(&state, Timestamp(0)), Planner::default());
    let arrivals = arrivals(trace, percent, seed);
    let gpus = trace.gpus() * 1000;
    let mut filled = Filled { seed, gpus, gpus_used: 0, jobs: arrivals.len(), dropped: 0 };
    for (number, job) in arrivals.into_iter().enumerate() {
        let id = submit(&mut state, number, job);
        let plan = planner.plan(&state, &view, 1);
        let apply = |state: &mut State, command| {
            state.apply(command).expect("the state accepts a planned command");
        };
        match plan.placements.into_iter().next() {
            Some(placement) => {
                let slices = placement.slices.iter();
                filled.gpus_used += slices.map(|slice| milli_gpus(&state, slice)).sum::<u64>();
                apply(&mut state, Command::PlaceTask(placement));
            }
            None => {
                filled.dropped += 1;
                let by = UserName::from("nobody");
                apply(&mut state, Command::CancelTasks { target: Target::Job(id), by });
                apply(&mut state, Command::RetireJobs { jobs: [id].into() });
            }
        }
        state.take_changes();
    }
    filled
}

fn submit(state: &mut State, number: usize, job: &Job) -> JobId {
    let (spec, user) = (job.spec.clone(), job.user.clone());
    let key = IdempotencyKey::new(number.to_string());
    let submission = Command::SubmitJob(Box::new(SubmitJob {
        spec,
        user,
        key,
        preferred: Default::default(),
        fallback: None,
    }));
    state.apply(submission).expect("the idempotency key is new and the default queue is open");
    JobId(state.counters.jobs_submitted)
}

/// Returns the jobs to submit: the trace's jobs shuffled, followed by random repeats. Stops before their total request exceeds
/// `percent` of the cluster's GPUs.
fn arrivals(trace: &Trace, percent: u64, seed: u64) -> Vec<&Job> {
    let mut rng = Rng::new(seed);
    let mut once: Vec<&Job> = trace.jobs.iter().collect();
    for end in (2..=once.len()).rev() {
        once.swap(end - 1, rng.below(end));
    }
    let gpus = trace.machines.iter().flat_map(|machine| &machine.gpus);
    let largest = gpus.map(|gpu| gpu.memory).max().unwrap_or_default();
    // If no job requests a GPU, the limit is never reached, so submit each job only once.
    let uses_gpus = trace.jobs.iter().any(|job| requested(job, largest) > 0);
    let repeats =
        std::iter::from_fn(|| uses_gpus.then(|| &trace.jobs[rng.below(trace.jobs.len())]));
    let max = trace.gpus() * 10 * percent;
    let mut sum = 0;
    let fits = |job: &&Job| {
        sum += requested(job, largest);
        sum <= max
    };
    once.into_iter().chain(repeats).take_while(fits).collect()
}

/// Returns the job's request in thousandths of a GPU. The job is not placed yet, so a VRAM share is measured against the
/// cluster's largest GPU.
fn requested(job: &Job, largest: Bytes) -> u64 {
    let gpus = &job.spec.request.gpus;
    let each = match gpus.memory.filter(|_| gpus.sharing) {
        Some(share) => (share.0.saturating_mul(1000) / largest.0.max(1)).min(1000),
        None => 1000,
    };
    job.gpus() * each
}
