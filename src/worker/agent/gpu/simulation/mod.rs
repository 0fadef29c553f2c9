//! Runs the worker's real GPU code on a simulated driver. The promise: a job gets all of its GPU and keeps its own result however slow
//! the driver is, and a card is blamed only for an error that it has reported.

mod machine;

use std::{collections::BTreeMap, time::Duration};

use fake_nvml::delays::Delays;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use self::machine::Fault;
pub use self::machine::Machine;
use super::{
    Gpus,
    guard::{Mode, Tenant},
};
use crate::data::attempt_dir::{Ended, Exit};
use crate::data::symptom::{Finding, Symptom};
use crate::system::account::RunAs;
use crate::system::clock::SIMULATED_BOOT;
use crate::system::gpu::delay::MAX_DELAY;
use drigs_core::model::{AttemptId, EndReason, Ending, Gpu, GpuGrant, GpuRules, Timestamp};

/// The agent's loop, and a leader that knows the GPUs' health but not their VRAM.
struct Worker {
    gpus: Gpus,
    machine: Machine,
    /// The jobs that wait, each with its number of GPUs.
    queue: Vec<(u32, usize)>,
    assigned: Vec<Tenant>,
    started: Vec<Tenant>,
    running: JoinSet<u32>,
    outcomes: BTreeMap<u32, Ending>,
    _dir: tempfile::TempDir,
}

/// The ends of the jobs, in turn.
const ENDS: [EndReason; 3] = [EndReason::Success, EndReason::Exit, EndReason::OutOfMemoryGpu];
const SEEDS: u64 = 500;

impl Worker {
    async fn start(machine: Machine) -> Worker {
        SIMULATED_BOOT.set(Some(Instant::now()));
        let dir = tempfile::tempdir().unwrap();
        let mut gpus = Gpus::watch(machine.driver(), Mode::Enforce, dir.path(), "boot").await;
        gpus.checks.simulated = Some(machine.clone());
        gpus.configure(&[], true, &RunAs::Agent);
        gpus.follow(&GpuRules::default(), false);
        let (queue, assigned, started, running, outcomes) = Default::default();
        Worker { gpus, machine, queue, assigned, started, running, outcomes, _dir: dir }
    }

    fn offer(&self) -> Vec<Gpu> {
        self.gpus.offer(std::iter::empty()).gpus
    }

    /// Runs until `is_done`, and returns how long that took.
    async fn run_until(&mut self, is_done: impl Fn(&Worker) -> bool) -> Duration {
        let began = Instant::now();
        while !is_done(self) {
            assert!(began.elapsed() < Duration::from_secs(3600), "stuck with {:?}", self.offer());
            tokio::select! {
                biased;
                Some(job) = self.running.join_next() => self.on_exit(job.unwrap()),
                () = self.gpus.changed() => assert_eq!(self.gpus.guard(&self.started, true), []),
            }
            self.update();
            for (attempt, outcome) in self.gpus.take_outcomes(&|_| false) {
                self.end(attempt, outcome);
            }
            self.place();
            self.update();
            self.admit();
            let (offer, state) = (self.offer(), self.machine.state.lock());
            let is_healthy = |it: &&Gpu| state.cards[card(it.uuid.as_str())].fault.is_none();
            assert!(!offer.iter().filter(is_healthy).any(Gpu::has_fault), "{offer:?}");
            assert!(state.open_helpers <= state.cards.len() + 1);
        }
        began.elapsed()
    }

    fn update(&mut self) {
        let held =
            self.started.iter().flat_map(|it| it.gpus.iter().map(|grant| (it.attempt, &grant.gpu)));
        self.gpus.update(held, self.assigned.iter().flat_map(|it| &it.gpus));
    }

    fn place(&mut self) {
        let taken =
            Vec::from_iter(self.assigned.iter().chain(&self.started).flat_map(|it| &it.gpus));
        let mut free = self.offer();
        free.retain(|gpu| gpu.is_healthy() && taken.iter().all(|it| it.gpu != gpu.uuid));
        while let Some((job, count)) = self.queue.pop_if(|it| it.1 <= free.len()) {
            let gpus =
                free.drain(..count).map(|it| GpuGrant { gpu: it.uuid, share: None }).collect();
            let attempt = format!("{job}.0.1").parse().unwrap();
            self.assigned.push(Tenant { attempt, gpus, nonce: job.to_string(), shim: None });
        }
    }

    fn admit(&mut self) {
        for tenant in self.assigned.extract_if(.., |it| !self.gpus.must_wait(&it.gpus)) {
            assert_eq!(self.gpus.obstacle(&tenant.gpus), None, "the job would have to start again");
            let cards = Vec::from_iter(tenant.gpus.iter().map(|it| card(it.gpu.as_str())));
            let (machine, job) = (self.machine.clone(), tenant.nonce.parse().unwrap());
            assert!(
                cards.iter().all(|it| machine.state.lock().cards[*it].is_free()),
                "job {job} lacks VRAM"
            );
            self.running.spawn(async move {
                machine.create_context().await;
                cards.iter().for_each(|it| machine.state.lock().cards[*it].job = Some(job));
                // Some jobs end before any reading has seen them.
                sleep(machine.draw(|_| [0, 4000])).await;
                for card in cards {
                    let freed_at = Instant::now() + machine.draw(|it| it.free_ms);
                    let slot = &mut machine.state.lock().cards[card];
                    (slot.job, slot.freed_at) = (None, Some(freed_at));
                }
                job
            });
            self.started.push(tenant);
        }
    }

    fn on_exit(&mut self, job: u32) {
        let end = ENDS[job as usize % ENDS.len()];
        let finding = Finding { symptom: Symptom::Vram, line: String::from("out of memory") };
        let exit = Exit {
            finding: (end == EndReason::OutOfMemoryGpu).then_some(finding),
            ..Exit::at_once(Ended::Exit((end != EndReason::Success).into()), Timestamp(0))
        };
        let tenant = self.started.iter().find(|it| it.nonce == job.to_string()).unwrap().clone();
        let attempt = tenant.attempt;
        self.gpus.release(tenant, &exit).into_iter().for_each(|it| self.end(attempt, it));
    }

    fn end(&mut self, attempt: AttemptId, outcome: Ending) {
        self.started.retain(|it| it.attempt != attempt);
        assert_eq!(self.outcomes.insert(attempt.task.job.0 as u32, outcome), None);
    }

    fn is_in_service(&self) -> bool {
        self.offer().iter().filter(|it| it.is_healthy()).count()
            == self.machine.state.lock().cards.len()
    }
}

fn card(uuid: &str) -> usize {
    uuid["GPU-".len()..].parse().unwrap()
}

fn simulate(history: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(history);
}

/// Each kind of delay is absent, short or long.
fn slow_machine(seed: u64) -> Machine {
    let dice = Delays { seed, ..Delays::default() };
    let pick = |key: u64, all: [u64; 3]| all[dice.number(0..=2, !key) as usize];
    let machine = Machine::new(
        pick(0, [1, 2, 8]) as usize,
        Delays {
            seed,
            start_ms: [0, pick(1, [0, 10_000, 100_000])],
            context_ms: [0, pick(2, [0, 1500, 3000])],
            free_ms: [0, pick(3, [0, 4000, 30_000])],
            reading_ms: [0, pick(4, [0, 1500, 12_000])],
        },
    );
    {
        let mut state = machine.state.lock();
        (state.mishaps, state.is_blind) = (pick(5, [0, 0, 6]), pick(6, [0, 0, 1]) == 1);
    }
    machine
}

async fn run_jobs(seed: u64) -> Worker {
    const JOBS: u32 = 9;
    let mut worker = Worker::start(slow_machine(seed)).await;
    let cards = worker.machine.state.lock().cards.len();
    worker.queue = (1..=JOBS).map(|job| (job, if job % 4 == 0 { cards } else { 1 })).collect();
    worker.run_until(|it| it.outcomes.len() == JOBS as usize).await;
    for (job, outcome) in &worker.outcomes {
        let own = ENDS[*job as usize % ENDS.len()];
        assert_eq!((outcome.reason, outcome.blameless), (own, false), "job {job}: {outcome:?}");
    }
    worker.run_until(Worker::is_in_service).await;
    worker
}

/// Once the driver is fast again, one card gets a fault. It must leave service in time, and come back when it can be used.
async fn break_a_card(mut worker: Worker, fault: Fault) {
    let state = worker.machine.state.clone();
    state.lock().delays = Delays::default();
    state.lock().mishaps = 0;
    let calm = Instant::now() + Duration::from_secs(45);
    worker.run_until(|it| Instant::now() > calm && it.is_in_service()).await;
    // A leak is recognized only if the driver has been seen to list processes.
    state.lock().is_blind = false;
    state.lock().cards[0].job = Some(0);
    worker
        .run_until(|it| it.gpus.now().readings.first().is_some_and(|it| !it.users.is_empty()))
        .await;
    state.lock().cards[0].job = None;
    state.lock().cards[0].fault = Some(fault);
    let limit = match fault {
        Fault::Lost | Fault::Xid => 1,
        Fault::Leak => 3,
        Fault::Hang => 6,
    };
    let took = worker.run_until(|it| !it.offer()[0].is_healthy()).await;
    assert!(took <= Duration::from_millis(limit * 1000 + 50), "{fault:?} took {took:?}");
    let took = worker.run_until(|it| it.offer()[0].has_fault()).await;
    assert!(took <= MAX_DELAY.to_duration());
    assert!(worker.offer()[1..].iter().all(Gpu::is_healthy));
    if fault != Fault::Xid {
        // The check of healthy cards would object to the quarantine, which lasts until the next reading.
        state.lock().cards[0].fault = None;
        while !worker.is_in_service() {
            worker.gpus.changed().await;
            worker.update();
            assert!(calm.elapsed() < Duration::from_secs(600), "{:?}", worker.offer());
        }
    }
}

#[test]
fn every_job_ends_once_with_its_own_result_and_every_healthy_card_returns() {
    for seed in (0..SEEDS).chain(test_support::added_seeds(20)) {
        let history = async move {
            let worker = run_jobs(seed).await;
            let faults = [Fault::Lost, Fault::Xid, Fault::Hang, Fault::Leak];
            if let Some(fault) = faults.get(seed as usize % 16) {
                break_a_card(worker, *fault).await;
            }
        };
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| simulate(history)));
        assert!(result.is_ok(), "seed {seed}");
    }
}

#[test]
fn a_job_waits_only_for_the_check_of_its_own_card() {
    simulate(async {
        let delays = Delays { context_ms: [3000; 2], ..Delays::default() };
        let mut worker = Worker::start(Machine::new(8, delays)).await;
        let gpus = vec![GpuGrant { gpu: "GPU-7".into(), share: None }];
        worker.assigned.push(Tenant {
            attempt: "3.0.1".parse().unwrap(),
            gpus,
            nonce: "3".into(),
            shim: None,
        });
        let took = worker.run_until(|it| !it.started.is_empty() || !it.is_in_service()).await;
        assert!(worker.is_in_service() && took < Duration::from_secs(7), "{took:?}");
    });
}

#[test]
fn a_job_that_fails_while_its_card_hangs_keeps_its_own_result() {
    simulate(async {
        let mut worker = Worker::start(Machine::new(1, Delays::default())).await;
        worker.queue.push((1, 1));
        worker.run_until(|it| !it.started.is_empty()).await;
        worker.machine.state.lock().cards[0].fault = Some(Fault::Hang);
        worker.run_until(|it| !it.outcomes.is_empty()).await;
        let Ending { reason, blameless, message, .. } = &worker.outcomes[&1];
        assert_eq!((*reason, *blameless), (EndReason::Exit, false));
        assert!(message.as_ref().unwrap().contains("has not responded"));
    });
}

#[test]
fn a_fast_driver_delays_no_job() {
    simulate(async {
        let mut worker = Worker::start(Machine::new(1, Delays::default())).await;
        worker.queue = vec![(6, 1), (3, 1)];
        worker.run_until(|it| !it.outcomes.is_empty()).await;
        assert!(
            worker.run_until(|it| it.queue.is_empty() && it.assigned.is_empty()).await
                < Duration::from_millis(10)
        );
    });
}
