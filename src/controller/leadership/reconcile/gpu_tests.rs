//! Runs jobs on unlike GPUs and on failing workers, through the planner, the workers' reports and the state machine.

mod streaks;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::commands_for;
use drigs_core::model::{
    AttemptId, AttemptReport, CudaCode, EndReason, Ending, Epoch, Gpu, Job, JobId, Millis, Phase,
    Timestamp, Worker, WorkerId,
};
use drigs_core::scheduler::{Planner, View, explain, failing_workers};
use drigs_core::state::{
    Command,
    testing::{World, property_config},
};

#[derive(Default)]
struct Cluster {
    world: World,
    planner: Planner,
    /// The results that the running attempts will have.
    running: BTreeMap<AttemptId, (WorkerId, Ending)>,
}

impl Cluster {
    fn new(script: &str) -> Cluster {
        let mut cluster = Cluster::default();
        cluster.script(&format!("level 20; {script}"));
        cluster
    }

    fn script(&mut self, script: &str) {
        for line in script.split(';').map(str::trim).filter(|it| !it.is_empty()) {
            let output = self.world.run(line);
            assert!(!output.contains(": NO,"), "{output}");
        }
    }

    fn job(&self) -> &Job {
        self.world.state.jobs.get(&JobId(1)).unwrap()
    }

    fn view(&self) -> View {
        View {
            now: self.world.now,
            in_touch: self.world.state.workers.keys().copied().collect(),
            ..View::default()
        }
    }

    /// Runs a round. Returns the models of the GPUs that it has allocated, and the time of the next round.
    fn place(&mut self) -> (String, Option<Timestamp>) {
        let (state, view) = (&self.world.state, self.view());
        let plan = self.planner.plan(state, &view, 100);
        assert_eq!(plan, Planner::default().plan(state, &view, 100), "a cache is outdated");
        let grants = plan.placements.iter().flat_map(|it| &it.slices).flat_map(|it| &it.gpus);
        let models =
            Vec::from_iter(grants.map(|it| it.gpu.as_str().split('-').nth(2).unwrap())).join(" ");
        plan.placements
            .into_iter()
            .for_each(|it| _ = self.world.apply(Command::PlaceTask(it)).unwrap());
        (models, plan.next_change)
    }

    /// Runs the jobs for up to `seconds`. `result` gets a task's position in job 1 or among separate jobs, its worker and GPUs, and its `at` is the run time.
    fn run(&mut self, seconds: u64, mut result: impl FnMut(u32, &Worker, Vec<&Gpu>) -> Ending) {
        let end = self.world.now + Millis::from_secs(seconds);
        loop {
            let (placed, next_round) = self.place();
            if !placed.is_empty() {
                continue;
            }
            let (state, now) = (&self.world.state, self.world.now);
            for (id, worker) in state.workers.iter() {
                for attempt in state.attempts_on(*id) {
                    let grants = &state.live_attempt(attempt).unwrap().parts[0].slice.gpus;
                    let gpus = grants.iter().filter_map(|it| worker.gpu(&it.gpu)).collect();
                    self.running.entry(attempt).or_insert_with(|| {
                        let position = attempt.task.index + attempt.task.job.0 as u32 - 1;
                        let ending = result(position, worker, gpus);
                        (
                            *id,
                            Ending {
                                at: now + Millis(ending.at.0),
                                ran_for: Some(Millis(ending.at.0)),
                                ..ending
                            },
                        )
                    });
                }
            }
            for (attempt, (worker, ending)) in &self.running {
                let report =
                    AttemptReport { attempt: *attempt, epoch: Epoch(1), phase: Phase::Running };
                let start = ending.exit_code.map(|_| report);
                for command in commands_for(&self.world.state, *worker, start.as_slice()) {
                    self.world.apply(command).unwrap();
                }
            }
            let next = self.running.values().map(|it| it.1.at).chain(next_round).min();
            let Some(next) = next.filter(|at| *at <= end) else { return };
            self.world.advance(next);
            for (attempt, (worker, ending)) in
                self.running.clone().into_iter().filter(|(_, it)| it.1.at <= next)
            {
                self.running.remove(&attempt);
                let report =
                    AttemptReport { attempt, epoch: Epoch(1), phase: Phase::Ended(ending) };
                commands_for(&self.world.state, worker, &[report])
                    .into_iter()
                    .for_each(|it| _ = self.world.apply(it).unwrap());
            }
        }
    }

    fn explain(&mut self, job: u64) -> String {
        let view = self.view();
        explain(&mut self.planner, &self.world.state, &view, JobId(job), None)
            .unwrap()
            .lines
            .join("\n")
    }

    fn failing(&self) -> String {
        Vec::from_iter(
            failing_workers(&self.world.state, self.world.now).keys().map(|it| it.as_str()),
        )
        .join(" ")
    }
}

const FOREVER: u64 = 1_000_000;

/// A failure takes a second, and a success a minute.
fn exit(fails: bool) -> Ending {
    let (reason, millis) =
        if fails { (EndReason::Exit, 1000) } else { (EndReason::Success, 60_000) };
    Ending { exit_code: Some(fails.into()), ..Ending::new(reason, Timestamp(millis)) }
}

fn torch() -> CudaCode {
    let binaries = ["7.5", "8.0", "12.0"].map(|it| it.parse().unwrap()).into();
    CudaCode { package: "torch 2".into(), cuda: 13, binaries, ptx: None }
}

fn mismatch() -> Ending {
    Ending {
        cuda_code: Some(torch().into()),
        ..Ending::new(EndReason::StartFailed, Timestamp(1000))
    }
}

fn lab(names: &str) -> String {
    names.split(' ').map(|it| format!("worker {it} gpus 2xT4:16G;")).collect()
}

/// A binary also runs on later minor versions (pytorch/pytorch#45130, #161299), but not on earlier GPUs (jhj0517/Whisper-WebUI#653).
#[test]
fn code_runs_within_its_major_version_or_through_ptx() {
    let supported = |code: CudaCode| {
        let all = ["6.1", "7.0", "7.5", "8.9", "9.0", "12.1", "13.0"].into_iter();
        Vec::from_iter(all.filter(|it| code.runs_on(it.parse().ok()))).join(" ")
    };
    assert_eq!(supported(torch()), "7.5 8.9 12.1");
    assert_eq!(supported(CudaCode { ptx: "8.0".parse().ok(), ..torch() }), "7.5 8.9 9.0 12.1 13.0");
    assert!(torch().runs_on(None) && torch().runs_under(None));
}

#[test]
fn a_job_gets_alike_gpus_and_small_ones_or_slices_only_on_request() {
    let desktop = "worker a gpus 1xT400:2G gpus 2xRTX:24G";
    let sliced = "worker a gpus 2xA100_MIG_3g:40G gpus 2xA100:80G";
    let three = "worker a gpus 1xT4:16G; worker b gpus 1xA100:80G; worker c gpus 1xA100:80G";
    for (workers, job, expected) in [
        (desktop, "gpus 1 array 0-2", "RTX RTX"),
        (desktop, "gpus 3", "T400 RTX RTX"),
        (desktop, "gpus 1 vram 1G", "T400"),
        (desktop, "gpus 1 model t400", "T400"),
        (desktop, "gpus 2 vram 1G", "RTX RTX"),
        ("worker a gpus 1xT400:2G; worker b gpus 1xRTX:24G", "gpus 1 exclude b", "T400"),
        ("worker a gpus 1xGTX:8G gpus 1xRTX:24G", "gpus 1", "GTX"),
        ("worker a gpus 1xT4:16G gpus 1xRTX:24G; worker b gpus 2xA100:80G", "gpus 2", "A100 A100"),
        (three, "gpus 1", "T4"),
        (three, "gpus 1 nodes 2", "A100 A100"),
        (three, "gpus 2 anywhere", "A100 A100"),
        (three, "gpus 1 nodes 3", "T4 A100 A100"),
        (sliced, "gpus 1", "A100_MIG_3g"),
        (sliced, "gpus 2 model a100 array 0-1", "A100 A100"),
        (sliced, "gpus 2 model mig", "A100_MIG_3g A100_MIG_3g"),
    ] {
        assert_eq!(
            Cluster::new(&format!("{workers}; job j {job}")).place().0,
            expected,
            "{job} on {workers}"
        );
    }
}

#[test]
fn a_waiting_job_takes_a_small_gpu_when_the_large_ones_are_gone_for_good() {
    let waiting = || {
        let mut cluster =
            Cluster::new("worker a gpus 1xT400:2G; worker b gpus 1xRTX:24G; drain b; job j gpus 1");
        assert_eq!(cluster.place().0, "");
        assert!(
            cluster.explain(1).contains("a small GPU counts only if"),
            "{}",
            cluster.explain(1)
        );
        cluster
    };
    let mut cluster = waiting();
    cluster.script("silence b; forget b");
    assert_eq!(cluster.place().0, "T400");
    for (reason, expected) in [(Gpu::MAINTENANCE, ""), ("mine", "T400")] {
        let (mut cluster, worker) = (waiting(), WorkerId(2));
        cluster.script("set withhold GPU-b-RTX-0 mine; set cuda-check false");
        let mut gpus = cluster.world.state.workers.get(&worker).unwrap().gpus.clone();
        gpus[0].withhold(reason);
        cluster.world.apply(Command::UpdateGpus { worker, epoch: Epoch(1), gpus }).unwrap();
        assert_eq!(cluster.place().0, expected);
    }
}

#[test]
fn a_mismatch_that_excludes_nothing_is_not_repeated() {
    let mut cluster = Cluster::new(&(lab("a b") + "job j gpus 1"));
    cluster.run(60, |_, _, _| mismatch());
    assert_eq!((cluster.job().failed.len(), cluster.job().highest_attempt), (1, 1));
}

/// The worker is avoided (DataBiosphere/toil#5400), visibly (warpem/warp#499), and tried again later (apache/spark#8760).
#[test]
fn failing_workers_are_avoided_until_a_release_or_a_timeout() {
    let mut cluster = Cluster::new(&(lab("bad1 bad2 good") + "job j gpus 1 array 0-99"));
    let on_bad = |_: u32, worker: &Worker, _: Vec<&Gpu>| exit(worker.name.as_str() != "good");
    cluster.run(250, on_bad);
    assert_eq!((cluster.job().failed.len(), &*cluster.failing()), (8, "bad1 bad2"));
    assert!(cluster.explain(1).contains("failed there quickly"), "{}", cluster.explain(1));
    cluster.run(600, on_bad);
    assert_eq!(cluster.job().failed.len(), 12);
    cluster.script("release 1");
    assert_eq!((&*cluster.place().0, &*cluster.failing()), ("T4 T4 T4 T4", ""));
}

/// apache/spark#13603
#[test]
fn a_job_does_not_wait_when_only_failing_workers_are_left() {
    let mut cluster = Cluster::new(&(lab("a b c") + "job j gpus 1 array 0-59"));
    cluster.run(15, |_, _, _| exit(true));
    assert_eq!(cluster.job().failed.len(), 60);
    let mut cluster = Cluster::new(&(lab("bad good") + "job j gpus 1 array 0-59"));
    cluster.run(30, |_, worker, _| exit(worker.name.as_str() == "bad"));
    cluster.script("drain good");
    assert_eq!(cluster.place().0, "T4 T4");
}

proptest! {
    #![proptest_config(property_config("usable_gpus", 32))]

    /// A job runs if any worker has GPUs for its packages, and learns which from its first attempts.
    #[test]
    fn a_job_runs_on_gpus_that_can_run_it(
        workers in prop::collection::vec((12..14, prop::collection::btree_map(0..5usize, 1..3usize, 1..4)), 1..7),
        wanted in 1..3usize,
    ) {
        const CARDS: [&str; 5] = ["T400:2G", "A100:80G", "A100_MIG_3g:40G", "V100:16G", "H100:80G"];
        let lines = workers.iter().enumerate().map(|(number, (cuda, cards))| {
            let gpus = String::from_iter(cards.iter().map(|(card, count)| format!(" gpus {count}x{}", CARDS[*card])));
            format!("worker n{number} label cuda-version={cuda}{gpus};")
        });
        let mut cluster = Cluster::new(&format!("{} job j gpus {wanted} array 0-2", String::from_iter(lines)));
        let mut used = BTreeSet::new();
        cluster.run(FOREVER, |_, worker, gpus| {
            if worker.labels["cuda-version"] == "12" || gpus.iter().any(|it| it.model.contains(" V1") || it.model.contains(" H1")) {
                return mismatch();
            }
            used.extend(gpus.iter().map(|it| it.model.clone()));
            exit(false)
        });
        let fits_from = |first| {
            let usable = first..if wanted == 1 { 3 } else { 2 };
            workers.iter().any(|(cuda, cards)| *cuda == 13 && cards.range(usable.clone()).map(|it| it.1).sum::<usize>() >= wanted)
        };
        prop_assert_eq!(cluster.job().completed.len(), if fits_from(0) { 3 } else { 0 });
        prop_assert_eq!(used.contains("NVIDIA T400"), fits_from(0) && !fits_from(1));
        prop_assert!(cluster.job().highest_attempt <= 2);
    }

    /// Tasks that fail on every worker delay the others by less than the first two periods of avoidance.
    #[test]
    fn a_jobs_own_failures_do_not_keep_it_off_good_workers(fails in prop::collection::vec(prop::bool::weighted(0.4), 200)) {
        let mut cluster = Cluster::new(&(lab("a b c") + "job j gpus 1 array 0-199"));
        let work: u64 = fails.iter().map(|it| exit(*it).at.0 / 1000).sum();
        cluster.run(work / 6 + 900, |index, _, _| exit(fails[index as usize]));
        prop_assert!(cluster.job().is_finished());
    }
}
