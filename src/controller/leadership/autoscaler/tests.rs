//! Runs services that sleep through the gateways' reports, the leader's loop and the state machine.

use std::collections::BTreeMap;

use crate::leadership::reconcile::{Limits, reconcile};
use crate::leadership::traffic::GATEWAY_TIMEOUT;
use crate::workers::lease::{Lease, Leases};
use drigs_client::api::services::{AttemptTraffic, JobTraffic, TrafficReport};
use drigs_core::model::{AttemptId, EndReason, Ending, JobId, Millis, PartStatus, Timestamp};
use drigs_core::scheduler::Planner;
use drigs_core::state::{Command, testing::World};

const LEASE: Lease = Lease { length: Millis::from_secs(3600) };
const STEP: Millis = Millis(500);
const MODEL_A: &str = "job a gpus 1 service a serves a sleeps 10m";
const MODEL_B: &str = "job b gpus 1 service b serves b sleeps 10m";

/// A cluster with two gateways. Gateway 1 gets all requests.
struct Cluster {
    world: World,
    planner: Planner,
    leases: Leases,
    /// The concurrent requests to each job. They wait while it has no ready task that is awake.
    requests: BTreeMap<u64, u32>,
    /// The attempts that have been ready, with their requests and their last use.
    ready: BTreeMap<AttemptId, (u32, Timestamp)>,
    /// The last use of each job.
    used: BTreeMap<JobId, Timestamp>,
    becomes_ready: bool,
    /// How long the task with each index takes to start, in seconds.
    start_times: Vec<u64>,
    /// Whether the requests in progress stay on their attempts, as streams do.
    streams: bool,
    second: Second,
}

#[derive(PartialEq)]
enum Second {
    Healthy,
    /// It reports, but applies no log entries.
    Lagging,
    Dead,
}

impl Cluster {
    fn new(script: &[&str]) -> Cluster {
        let world = World::default();
        let mut cluster = Cluster {
            leases: Leases::new(LEASE, world.now),
            world,
            planner: Planner::default(),
            requests: BTreeMap::new(),
            ready: BTreeMap::new(),
            used: BTreeMap::new(),
            becomes_ready: true,
            start_times: Vec::new(),
            streams: false,
            second: Second::Healthy,
        };
        cluster.script(&["level 16"]);
        cluster.script(script);
        cluster
    }

    fn script(&mut self, lines: &[&str]) {
        for line in lines {
            let output = self.world.run(line);
            assert!(!output.contains(": NO,"), "{output}");
        }
    }

    /// Lets `seconds` pass, and returns the tasks that hold resources.
    fn after(&mut self, seconds: u64) -> String {
        for _ in 0..seconds * 1000 / STEP.0 {
            self.world.advance(self.world.now + STEP);
            self.run_workers();
            self.report();
            let (state, now) = (&self.world.state, self.world.now);
            self.leases.quorum_acknowledged(now);
            state.workers.keys().for_each(|id| self.leases.renew(*id, now));
            let commands =
                reconcile(&mut self.planner, state, &self.leases, now, Limits::default());
            commands.into_iter().for_each(|command| drop(self.world.apply(command)));
            self.world.state.check_invariants();
        }
        Vec::from_iter(self.world.state.active_tasks().map(|(id, ..)| id.to_string())).join(" ")
    }

    fn with_requests(&mut self, job: u64, count: u32, seconds: u64) -> String {
        self.requests.insert(job, count);
        self.after(seconds)
    }

    fn run_workers(&mut self) {
        let (state, now) = (&self.world.state, self.world.now);
        let mut commands = Vec::new();
        for (task, _, active) in state.active_tasks() {
            let attempt = AttemptId { task, number: active.number };
            for part in active.parts.iter().filter(|it| it.is_live()) {
                let (worker, epoch) = (part.slice.worker, part.slice.epoch);
                if active.stop.is_some() {
                    let requests = self.ready.get(&attempt).map_or(0, |it| it.0);
                    assert_eq!(requests, 0, "{attempt} was stopped during a request");
                    let ending = Ending::new(EndReason::Preempted, now);
                    commands.push(Command::EndPart { attempt, worker, epoch, ending });
                } else if part.status == PartStatus::Assigned {
                    commands.push(Command::StartPart { attempt, worker, epoch });
                } else if self.becomes_ready
                    && now.since(active.placed_at).0 / 1000
                        >= self.start_times.get(task.index as usize).copied().unwrap_or(0)
                    && !self.ready.contains_key(&attempt)
                {
                    self.ready.insert(attempt, (0, now));
                    self.used.insert(task.job, now);
                }
            }
        }
        commands.into_iter().for_each(|command| drop(self.world.apply(command).unwrap()));
        self.ready.retain(|id, _| self.world.state.live_attempt(*id).is_some());
    }

    fn report(&mut self) {
        let (state, now) = (&self.world.state, self.world.now);
        let (mut first, mut second) = (Vec::new(), Vec::new());
        for (job, row, _) in state.services() {
            let Some(sleep) = &row.sleep else { continue };
            let total = self.requests.get(&job.0).copied().unwrap_or(0);
            let mut own = Vec::from_iter(self.ready.iter_mut().filter(|it| it.0.task.job == job));
            let is_open = |id: &AttemptId| !row.is_asleep(id.task.index);
            let open = own.iter().filter(|it| is_open(it.0)).count() as u32;
            let mut waiting = total;
            for (id, (requests, used)) in &mut own {
                if !self.streams {
                    *requests = if is_open(id) { total.div_ceil(open).min(waiting) } else { 0 };
                }
                waiting = waiting.saturating_sub(*requests);
                *used = if *requests > 0 { now } else { *used };
            }
            self.used.extend((total > 0).then_some((job, now)));
            let attempts = own.iter().map(|(id, (requests, used))| AttemptTraffic {
                attempt: **id,
                requests: *requests,
                idle_for: now.since(*used),
            });
            let idle_for = self.used.get(&job).map(|at| now.since(*at));
            let version = sleep.version;
            first.push(JobTraffic {
                job,
                version,
                waiting,
                idle_for,
                attempts: attempts.collect(),
            });
            let version = if self.second == Second::Lagging { 0 } else { version };
            second.push(JobTraffic { job, version, waiting: 0, idle_for: None, attempts: vec![] });
        }
        let gateways = if self.second == Second::Dead { 1 } else { 2 };
        for (controller, jobs) in (1..=gateways).zip([first, second]) {
            self.leases.traffic.record(TrafficReport { controller, jobs }, [1, 2].into(), now);
        }
    }

    fn change_leader(&mut self) {
        (self.leases, self.planner) = (Leases::new(LEASE, self.world.now), Planner::default());
    }
}

/// Returns a cluster with one GPU, on which model 2 is idle and model 1 is asleep.
fn two_models(policy: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(&["worker w gpus 1xT4:16G capable", MODEL_A, MODEL_B]);
    cluster.script(policy);
    assert_eq!(cluster.after(10), "2.0");
    cluster
}

/// A service that never got a request did not sleep (sablierapp/sablier#23).
#[test]
fn an_unused_service_sleeps_and_wakes_without_using_a_retry() {
    let mut cluster =
        Cluster::new(&["worker w gpus 1xT4:16G capable", "job a gpus 1 service a sleeps 10s"]);
    for _ in 0..20 {
        assert_eq!(cluster.after(9), "1.0");
        assert_eq!(cluster.after(10), "");
        assert_eq!(cluster.with_requests(1, 1, 3), "1.0");
        cluster.requests.clear();
    }
    let task = cluster.world.state.tasks.values().next().unwrap();
    assert_eq!(
        (task.attempts, task.failures, task.cluster_failures, task.preemptions),
        (21, 0, 0, 0)
    );
}

/// The idle time counted from the start of a request (mostlygeek/llama-swap#25).
#[test]
fn idle_time_counts_from_the_end_of_a_request() {
    let mut cluster = Cluster::new(&["worker w capable", "job a service a sleeps 10s"]);
    assert_eq!(cluster.with_requests(1, 1, 60), "1.0");
    assert_eq!(cluster.with_requests(1, 0, 9), "1.0");
    assert_eq!(cluster.after(3), "");
}

/// A slow start was interrupted (mostlygeek/llama-swap#289).
#[test]
fn a_start_is_never_interrupted() {
    let mut cluster = Cluster::new(&[
        "worker w gpus 1xT4:16G capable",
        "job a gpus 1 service a serves a sleeps 5s",
    ]);
    cluster.becomes_ready = false;
    cluster.with_requests(1, 1, 2);
    cluster.script(&["job train gpus 1"]);
    assert_eq!(cluster.with_requests(1, 0, 60), "1.0");
    cluster.becomes_ready = true;
    assert_eq!(cluster.after(5), "2.0");
}

#[test]
fn a_service_that_nobody_awaits_any_more_leaves_the_queue() {
    let mut cluster = two_models(&[]);
    cluster.script(&["job train gpus 1"]);
    assert_eq!(cluster.after(5), "3.0");
    assert_eq!(cluster.with_requests(1, 1, 5), "3.0");
    cluster.with_requests(1, 0, 601);
    cluster.script(&["end 3.0.1 exit 0"]);
    assert_eq!(cluster.after(5), "");
}

#[test]
fn idle_time_survives_a_change_of_leader() {
    let mut cluster = Cluster::new(&["worker w capable", "job a service a sleeps 60s"]);
    assert_eq!(cluster.after(50), "1.0");
    cluster.change_leader();
    assert_eq!(cluster.after(9), "1.0");
    assert_eq!(cluster.after(5), "");
}

/// A gateway that could not be reached kept services running for days (knative/serving#12484, #10528).
#[test]
fn a_failed_controller_delays_sleep_by_one_period_at_most() {
    let mut cluster = Cluster::new(&["worker w capable", "job a service a sleeps 60s"]);
    cluster.after(50);
    cluster.second = Second::Dead;
    cluster.change_leader();
    assert_eq!(cluster.after(59), "1.0");
    assert_eq!(cluster.after(3), "");
}

/// Requests were dropped while a service shrank (knative/serving#5364).
#[test]
fn an_attempt_stops_only_after_every_gateway_knows() {
    let mut cluster = Cluster::new(&["worker w capable", "job a service a sleeps 5s"]);
    cluster.second = Second::Lagging;
    assert_eq!(cluster.after(30), "1.0");
    cluster.second = Second::Dead;
    assert_eq!(cluster.after(GATEWAY_TIMEOUT.0 / 1000 - 1), "1.0");
    assert_eq!(cluster.after(3), "");
}

#[test]
fn a_request_that_overtook_the_decision_to_sleep_undoes_it() {
    let mut cluster = Cluster::new(&["worker w capable", "job a service a sleeps 60s"]);
    cluster.with_requests(1, 1, 5);
    cluster.streams = true;
    cluster.script(&["sleep 1 0"]);
    assert_eq!(cluster.after(5), "1.0");
    assert!(!cluster.world.state.jobs.get(&JobId(1)).unwrap().is_asleep(0));
}

#[test]
fn an_array_grows_at_once_and_shrinks_after_the_idle_time() {
    let mut cluster =
        Cluster::new(&["worker w cpus 8 capable", "job a array 0-3 service a sleeps 20s"]);
    assert_eq!(cluster.with_requests(1, 4, 5), "1.0");
    assert_eq!(cluster.with_requests(1, 9, 2), "1.0 1.1 1.2");
    assert_eq!(cluster.with_requests(1, 500, 5), "1.0 1.1 1.2 1.3");
    assert_eq!(cluster.with_requests(1, 5, 19), "1.0 1.1 1.2 1.3");
    assert_eq!(cluster.after(4), "1.0 1.1");
    cluster.with_requests(1, 1, 10);
    cluster.change_leader();
    assert_eq!(cluster.after(19), "1.0 1.1");
    assert_eq!(cluster.after(4), "1.0");
    assert_eq!(cluster.with_requests(1, 0, 23), "");
}

/// A swap aborted the other model's request (ggml-org/llama.cpp#22447, mostlygeek/llama-swap#19).
#[test]
fn models_take_turns_under_every_policy() {
    for policy in ["priority", "fifo", "srsf", "las", "preemptions 0"] {
        let mut cluster = two_models(&[&format!("policy {policy}")]);
        cluster.with_requests(2, 1, 1);
        assert_eq!(cluster.with_requests(1, 1, 30), "2.0", "{policy}");
        assert_eq!(cluster.with_requests(2, 0, 1), "2.0", "{policy}");
        // The request comes too late to keep the GPU.
        assert_eq!(cluster.with_requests(2, 1, 5), "1.0", "{policy}");
        assert_eq!(cluster.with_requests(1, 0, 5), "2.0", "{policy}");
    }
}

#[test]
fn a_job_gets_its_turn_between_models_that_are_always_wanted() {
    for policy in ["priority", "fifo"] {
        let mut cluster = two_models(&[&format!("policy {policy}")]);
        cluster.with_requests(2, 1, 1);
        cluster.script(&["job train gpus 1"]);
        cluster.after(1);
        cluster.with_requests(1, 1, 1);
        assert_eq!(cluster.with_requests(2, 0, 5), "3.0", "{policy}");
        cluster.script(&["end 3.0.1 exit 0"]);
        assert_eq!(cluster.after(5), "1.0", "{policy}");
    }
}

#[test]
fn only_the_least_recently_used_model_sleeps() {
    for workers in [
        &["worker w gpus 2xT4:16G capable"][..],
        &["worker v gpus 1xT4:16G capable", "worker w gpus 1xT4:16G capable"],
    ] {
        for (last, left) in [(1, "1.0 3.0"), (2, "2.0 3.0")] {
            let mut cluster = Cluster::new(&[workers, &[MODEL_A, MODEL_B]].concat());
            cluster.after(5);
            cluster.with_requests(last, 1, 2);
            cluster.with_requests(last, 0, 2);
            cluster.script(&["job train gpus 1"]);
            assert_eq!(cluster.after(10), left);
        }
    }
}

#[test]
fn a_model_sleeps_early_only_if_that_lets_a_job_start() {
    let mut cluster = Cluster::new(&["worker w gpus 3xT4:16G capable", MODEL_A, "job long gpus 1"]);
    cluster.script(&["job notebook gpus 1 service lab sleeps 10m"]);
    cluster.after(5);
    cluster.script(&["job large gpus 2"]);
    assert_eq!(cluster.after(10), "1.0 2.0 3.0");
    cluster.script(&["end 2.0.1 exit 0"]);
    assert_eq!(cluster.after(5), "3.0 4.0");
}

#[test]
fn a_model_does_not_sleep_for_a_lower_priority() {
    let mut cluster =
        Cluster::new(&["worker w gpus 1xT4:16G capable", &format!("{MODEL_A} prio 5")]);
    cluster.script(&["job low gpus 1 prio 4"]);
    assert_eq!(cluster.after(10), "1.0");
    cluster.script(&["job equal gpus 1 prio 5"]);
    assert_eq!(cluster.after(5), "3.0");
}

#[test]
fn models_take_turns_within_a_quota() {
    let mut cluster = Cluster::new(&[
        "worker w gpus 4xT4:16G capable",
        "queue default max-gpus 1",
        MODEL_A,
        MODEL_B,
    ]);
    assert_eq!(cluster.after(10), "2.0");
    assert_eq!(cluster.with_requests(1, 1, 5), "1.0");
}

#[test]
fn a_model_whose_worker_was_lost_takes_the_place_of_an_idle_one() {
    let mut cluster = Cluster::new(&["worker v gpus 1xT4:16G capable", MODEL_A]);
    cluster.with_requests(1, 1, 5);
    cluster.script(&["worker w gpus 1xT4:16G capable", MODEL_B]);
    assert_eq!(cluster.after(5), "1.0 2.0");
    cluster.script(&["silence v", "forget v"]);
    assert_eq!(cluster.after(5), "1.0");
}

/// A service in use keeps a ready task, and gets one if any of its tasks can start (kubernetes/kubernetes#40304,
/// skypilot-org/skypilot#3245, knative/serving#807).
#[test]
fn a_service_in_use_keeps_a_ready_task_whatever_the_others_do() {
    use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
    for seed in 0..60 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut pick = |choices: &[u64]| *choices.choose(&mut rng).unwrap();
        let mut cluster = Cluster::new(&[
            "worker w gpus 3xT4:16G capable",
            "job a array 0-2 gpus 1 service a serves a sleeps 10s",
        ]);
        cluster.start_times = (0..3).map(|_| pick(&[0, 4, 25, u64::MAX])).collect();
        cluster.start_times[pick(&[0, 0, 1, 2]) as usize] = pick(&[0, 4, 25]);

        let serves = |cluster: &Cluster| {
            let job = cluster.world.state.jobs.get(&JobId(1)).unwrap();
            cluster.ready.keys().any(|it| !job.is_asleep(it.task.index))
        };
        // Each task that never starts costs one --wake-timeout at first.
        let mut bound = 2 * 300 + 35;
        for _ in 0..12 {
            let requests = pick(&[0, 1, 1, 6, 12]) as u32;
            cluster.requests.insert(1, requests);
            let mut waited = 0;
            while requests > 0 && !serves(&cluster) {
                cluster.after(1);
                waited += 1;
                assert!(waited < bound, "seed {seed}: no task became ready");
            }
            bound = if requests > 0 { 35 } else { bound };
            for _ in 0..pick(&[1, 11, 12, 30]) {
                cluster.after(1);
                assert!(
                    requests == 0 || serves(&cluster),
                    "seed {seed}: the last ready task went to sleep"
                );
            }
            if pick(&[0, 0, 0, 1]) == 1 {
                cluster.change_leader();
            }
        }
    }
}

#[test]
fn a_model_in_use_gives_up_no_ready_task_for_one_that_is_starting() {
    let mut cluster = Cluster::new(&[
        "worker w gpus 2xT4:16G capable",
        "job a array 0-1 gpus 1 service a serves a sleeps 10s",
    ]);
    cluster.start_times = vec![0, u64::MAX];
    cluster.with_requests(1, 6, 5);
    cluster.script(&["job train gpus 1"]);
    assert_eq!(cluster.with_requests(1, 1, 30), "1.0 1.1");
}
