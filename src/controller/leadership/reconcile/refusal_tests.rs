//! Runs jobs on workers that refuse them, through the planner, the workers' reports and the state machine.

mod directories;

use std::collections::BTreeMap;

use super::{commands_for, warning_commands};
use drigs_core::model::{
    AttemptId, AttemptReport, EndReason, Ending, Epoch, Job, JobId, Millis, MissingPaths, Phase,
    Sweep, WorkerId,
};
use drigs_core::scheduler::{Planner, View, explain, preferred_workers};
use drigs_core::state::{
    Command,
    testing::{World, parse_command},
};

/// A cluster in which job 1 is the job under test. Other jobs run forever.
struct Cluster {
    world: World,
    planner: Planner,
    /// Number of refusals by each worker.
    refused: BTreeMap<String, usize>,
}

impl Cluster {
    /// Each of the `workers` has one CPU, unless the script registers it again.
    fn new(workers: &str, script: &[&str]) -> Cluster {
        let (world, planner) = (World::default(), Planner::default());
        let mut cluster = Cluster { world, planner, refused: BTreeMap::new() };
        cluster.script(&["level 13"]);
        workers.split(' ').for_each(|it| cluster.script(&[&format!("worker {it} cpus 1 capable")]));
        cluster.script(script);
        cluster
    }

    fn script(&mut self, lines: &[&str]) {
        for line in lines {
            let output = self.world.run(line);
            assert!(!output.contains(": NO,"), "{output}");
        }
    }

    fn job(&self) -> &Job {
        self.world.state.jobs.get(&JobId(1)).unwrap()
    }

    fn view(&self) -> View {
        let in_touch = self.world.state.workers.keys().copied().collect();
        View { now: self.world.now, in_touch, ..View::default() }
    }

    /// Runs until nothing changes. Workers whose names begin with `bad` refuse every task.
    fn run(&mut self) -> String {
        self.run_with(|worker, _| worker.starts_with("bad"))
    }

    fn run_with(&mut self, refuses: impl Fn(&str, u32) -> bool) -> String {
        for _ in 0..1000 {
            self.world.advance(self.world.now + Millis(10));
            let (state, view) = (&self.world.state, self.view());
            let plan = self.planner.plan(state, &view, 100);
            assert_eq!(plan, Planner::default().plan(state, &view, 100), "a cache is outdated");
            for placement in plan.placements {
                self.world.apply(Command::PlaceTask(placement)).unwrap();
            }
            // All workers report at the same time, so the leader judges each report without knowing the others.
            let workers = Vec::from_iter(self.world.state.workers.keys().copied());
            let commands = workers.into_iter().flat_map(|it| self.report(it, &refuses));
            let commands = Vec::from_iter(commands);
            match (commands.is_empty(), plan.next_change) {
                (true, None) => return self.summary(),
                (true, Some(at)) => self.world.advance(at),
                (false, _) => commands.into_iter().for_each(|it| drop(self.world.apply(it))),
            }
        }
        panic!("the job does not come to rest: {}", self.summary());
    }

    fn report(&mut self, id: WorkerId, refuses: &dyn Fn(&str, u32) -> bool) -> Vec<Command> {
        let state = &self.world.state;
        let worker = state.workers.get(&id).unwrap();
        let (name, now) = (worker.name.as_str(), self.world.now);
        let report = |attempt: AttemptId| {
            let ending = if refuses(name, attempt.task.index) {
                *self.refused.entry(name.to_owned()).or_default() += 1;
                let message = format!("no {}", if name == "bad3" { "user" } else { "program" });
                Ending { message: Some(message), ..Ending::new(EndReason::StartFailed, now) }
            } else {
                let parts = &state.live_attempt(attempt).unwrap().parts;
                let mut names =
                    parts.iter().map(|it| &state.workers.get(&it.slice.worker).unwrap().name);
                match names.any(|it| refuses(it.as_str(), attempt.task.index)) {
                    // The rank aborts, because its peer never connects.
                    true => Ending { exit_code: Some(2), ..Ending::new(EndReason::Exit, now) },
                    false => Ending { exit_code: Some(0), ..Ending::new(EndReason::Success, now) },
                }
            };
            AttemptReport { attempt, epoch: Epoch(1), phase: Phase::Ended(ending) }
        };
        let attempts = state.attempts_on(id).filter(|it| it.task.job == JobId(1));
        let reports = Vec::from_iter(attempts.map(report));
        if reports.is_empty() { Vec::new() } else { commands_for(state, id, &reports) }
    }

    fn summary(&self) -> String {
        let job = self.job();
        let waiting = job.spec.tasks() - job.ended();
        let counts =
            [(job.completed.len(), "ok"), (job.failed.len(), "failed"), (waiting, "waiting")];
        let counts =
            counts.iter().filter(|it| it.0 > 0).map(|(count, word)| format!("{count} {word}"));
        let failure = job.first_failure.iter().map(|it| it.ending.to_string());
        Vec::from_iter(counts.chain(failure)).join(", ")
    }

    fn refusals(&self) -> usize {
        self.refused.values().sum()
    }

    /// Submits job 1 at feature level 14, after the workers have reported what they lack: `d` the directory, `e` an environment.
    fn submit_lacking(&mut self, options: &str, lacks: &[&str]) {
        self.script(&["level 14"]);
        let state = &self.world.state;
        let command = parse_command(&format!("job j cpus 1 {options}"), state);
        let Command::SubmitJob(mut submission) = command else { panic!("not a submission") };
        let missing = lacks.iter().map(|it| MissingPaths {
            directory: it.contains('d'),
            environments: it.matches('e').count() as u32,
            ..MissingPaths::default()
        });
        let missing = state.workers.keys().copied().zip(missing).collect();
        submission.preferred =
            preferred_workers(state, &submission.user, &submission.spec, &missing);
        self.world.apply(Command::SubmitJob(submission)).unwrap();
    }

    /// Runs until nothing changes, and returns the workers that got a task.
    fn run_on(&mut self) -> String {
        let used = std::cell::RefCell::new(std::collections::BTreeSet::new());
        self.run_with(|worker, _| {
            used.borrow_mut().insert(worker.to_owned());
            worker.starts_with("bad")
        });
        Vec::from_iter(used.take()).join(" ")
    }

    /// Submits an array whose tasks each run another program.
    fn sweep_programs(&mut self, array: &str) {
        let command = parse_command(&format!("job j cpus 1 array {array}"), &self.world.state);
        let Command::SubmitJob(mut submission) = command else { panic!("not a submission") };
        let programs = (0..submission.spec.tasks()).map(|it| it.to_string()).collect();
        submission.spec.sweep = Some(Box::new(Sweep([(String::from("p"), programs)].into())));
        submission.spec.command = vec![String::from("{p}")];
        self.world.apply(Command::SubmitJob(submission)).unwrap();
    }
}

const OCCUPY_GOOD: [&str; 2] = ["job other cpus 1", "place 2.0 on good"];

/// One faulty node must not fail thousands of tasks (discoproject/disco#98).
#[test]
fn bad_workers_fail_no_task_of_an_array() {
    for workers in ["bad1 good", "bad1 bad2 bad3 good", "bad1 bad2 bad3 bad4 a b c d e f"] {
        for array in ["0-39", "0-39%1"] {
            let mut cluster = Cluster::new(workers, &[&format!("job j cpus 1 array {array}")]);
            assert_eq!(cluster.run(), "40 ok", "{array} on {workers}");
            assert!(cluster.refused.values().all(|it| *it == 1), "{:?}", cluster.refused);
        }
    }
}

#[test]
fn three_bad_workers_spare_an_array_while_the_good_ones_are_busy() {
    let script =
        ["job j cpus 1 array 0-39", "job other cpus 1 nodes 3", "place 2.0 on a on b on c"];
    let mut cluster = Cluster::new("bad1 bad2 bad3 a b c", &script);
    assert_eq!(cluster.run(), "40 waiting");
    cluster.script(&["end 2.0.1 on a ok"]);
    assert_eq!(cluster.run(), "40 ok");
}

#[test]
fn a_job_fails_at_the_third_refusal_or_the_last_suitable_worker() {
    for (workers, expected) in [
        ("bad1", "no program"),
        ("bad1 bad2", "refused by 2 workers: bad1, bad2: no program"),
        ("bad1 bad2 bad3 bad4", "refused by 3 workers: bad1, bad2: no program; bad3: no user"),
    ] {
        let mut cluster = Cluster::new(workers, &["job j cpus 1"]);
        assert_eq!(cluster.run(), format!("1 failed, START_FAILED: {expected}"));
        assert!(cluster.refused.values().all(|it| *it == 1), "{:?}", cluster.refused);
    }
}

#[test]
fn unsuitable_drained_and_unreachable_workers_are_not_waited_for() {
    for script in [
        &["job j cpus 1 exclude good"][..],
        &["job j cpus 1 require bad1"],
        &["worker good cpus 0.5", "job j cpus 1"],
        &["drain good", "job j cpus 1"],
        &["silence good", "job j cpus 1"],
    ] {
        let mut cluster = Cluster::new("bad1 good", script);
        assert_eq!(cluster.run(), "1 failed, START_FAILED: no program", "{script:?}");
        assert_eq!(cluster.refusals(), 1);
    }
}

#[test]
fn a_busy_worker_is_waited_for_until_it_leaves() {
    for (then, expected) in
        [("end 2.0.1 ok", "1 ok"), ("drain good", "1 failed, START_FAILED: no program")]
    {
        let mut cluster = Cluster::new("bad1 good", &["job j cpus 1"]);
        cluster.script(&OCCUPY_GOOD);
        assert_eq!(cluster.run(), "1 waiting");
        let view = cluster.view();
        let explained = explain(&mut cluster.planner, &cluster.world.state, &view, JobId(1), None);
        let lines = explained.unwrap().lines.join("\n");
        assert!(lines.contains("(bad1): avoided after a start failure"), "{lines}");
        assert!(lines.contains("could not start on bad1: no program"), "{lines}");
        cluster.script(&[then]);
        assert_eq!(cluster.run(), expected);
    }
}

#[test]
fn an_array_that_has_run_waits_for_its_drained_worker() {
    let script = ["job j cpus 1 array 0-19", "place 1.0 on good", "end 1.0.1 ok", "drain good"];
    let mut cluster = Cluster::new("bad1 good", &script);
    assert_eq!(cluster.run(), "1 ok, 19 waiting");
    cluster.script(&["resume good"]);
    assert_eq!(cluster.run(), "20 ok");
}

#[test]
fn a_mistyped_command_fails_a_large_array_after_a_few_attempts() {
    for workers in ["bad1", "bad1 bad2", "bad1 bad2 bad3 bad4 bad5"] {
        let mut cluster = Cluster::new(workers, &["job j cpus 1 array 0-9999"]);
        assert!(cluster.run().starts_with("10000 failed, START_FAILED"), "{}", cluster.summary());
        assert!(cluster.refusals() < 60, "{:?}", cluster.refused);
    }
    let mut cluster = Cluster::new("bad1 bad2 bad3 good", &["job j cpus 1 array 0-9999"]);
    cluster.script(&OCCUPY_GOOD);
    assert!(cluster.run().starts_with("10000 failed, START_FAILED: refused by 3 workers"));
}

/// A task that fails everywhere must not exclude the workers for the other tasks (apache/spark#8760).
#[test]
fn tasks_with_a_bad_parameter_fail_alone() {
    for workers in ["a", "a b", "a b c d e"] {
        let mut cluster = Cluster::new(workers, &[]);
        cluster.sweep_programs("0-29");
        let summary = cluster.run_with(|_, task| task < 15);
        assert!(summary.starts_with("15 ok, 15 failed"), "{summary} on {workers}");
    }
    let mut cluster = Cluster::new("bad1 bad2 bad3 good", &[]);
    cluster.sweep_programs("0-29%1");
    assert_eq!(cluster.run(), "30 ok");
}

#[test]
fn a_passing_fault_of_the_only_worker_costs_one_task() {
    let mut cluster = Cluster::new("a", &["job j cpus 1 array 0-29"]);
    assert_eq!(cluster.run_with(|_, task| task == 0), "29 ok, 1 failed, START_FAILED: no program");
}

#[test]
fn a_retry_is_used_only_when_no_worker_is_left() {
    let mut cluster = Cluster::new("bad1 bad2", &["job j cpus 1 retry 2"]);
    assert!(cluster.run().starts_with("1 failed"));
    assert_eq!(cluster.refusals(), 6);
}

#[test]
fn tasks_that_were_prefetched_on_a_bad_worker_move() {
    let mut cluster = Cluster::new("bad1 good", &["job j cpus 1 array 0-9", "place 1.0 on bad1"]);
    for task in 1..6 {
        let Command::PlaceTask(mut placement) =
            parse_command(&format!("place 1.{task} on bad1"), &cluster.world.state)
        else {
            panic!("not a placement")
        };
        placement.prefetch = true;
        cluster.world.apply(Command::PlaceTask(placement)).unwrap();
    }
    assert_eq!((cluster.run().as_str(), cluster.refusals()), ("10 ok", 6));
}

#[test]
fn a_gang_avoids_only_the_node_that_refused() {
    for options in ["", "steps"] {
        let job = format!("job j cpus 1 nodes 2 {options}");
        let mut cluster = Cluster::new("a bad1 c", &[&job, "place 1.0 on a on bad1"]);
        assert_eq!((cluster.run().as_str(), cluster.refusals()), ("1 ok", 1));
    }
    let mut cluster = Cluster::new("bad1 bad2 c", &["job j cpus 1 nodes 2"]);
    assert!(cluster.run().starts_with("1 failed, START_FAILED: refused by 2 workers"));
}

#[test]
fn release_update_and_requeue_try_a_repaired_worker_again() {
    for command in ["release 1", "update 1 prio 5"] {
        let mut cluster = Cluster::new("bad1 good", &["job j cpus 1"]);
        cluster.script(&OCCUPY_GOOD);
        assert_eq!(cluster.run(), "1 waiting");
        assert_eq!(cluster.run_with(|_, _| false), "1 waiting");
        cluster.script(&[command]);
        assert_eq!(cluster.run_with(|_, _| false), "1 ok");
    }
    let mut cluster = Cluster::new("bad1 bad2", &["job j cpus 1"]);
    assert!(cluster.run().starts_with("1 failed"));
    cluster.script(&["requeue 1"]);
    assert_eq!(cluster.run_with(|worker, _| worker == "bad1"), "1 ok");
}

#[test]
fn a_job_runs_on_the_suitable_workers_that_lack_the_least() {
    for (options, lacks, expected) in [
        ("array 0-9", &["de", "", "d"][..], "b"),
        ("array 0-9", &["d", "ee", "ee"], "b c"),
        ("array 0-9", &["de", "de", "de"], "a b c"),
        ("array 0-9 exclude a", &["", "de", "d"], "c"),
        // Worker c has not answered.
        ("array 0-9", &["", ""], "a b c"),
        ("array 0-9", &["d", ""], "b"),
        ("nodes 2", &["d", "", ""], "b c"),
        ("nodes 3", &["d", "", ""], "a b c"),
    ] {
        let mut cluster = Cluster::new("a b c", &[]);
        cluster.submit_lacking(options, lacks);
        assert_eq!(cluster.run_on(), expected, "{options}, {lacks:?}");
        assert!(cluster.job().is_finished() && cluster.job().highest_attempt == 1);
    }
}

#[test]
fn a_job_waits_for_its_preferred_worker_only_while_that_is_ready() {
    for (then, expected) in [
        (&["end 2.0.1 ok"][..], "good"),
        (&["hold 1", "release 1"], ""),
        (&["release 1"], "a"),
        (&["drain good"], "a"),
        (&["silence good"], "a"),
    ] {
        let mut cluster = Cluster::new("a good", &[]);
        cluster.submit_lacking("", &["d", ""]);
        cluster.script(&OCCUPY_GOOD);
        assert_eq!(cluster.run(), "1 waiting");
        let view = cluster.view();
        let explained = explain(&mut cluster.planner, &cluster.world.state, &view, JobId(1), None);
        let lines = explained.unwrap().lines.join("\n");
        assert!(lines.contains("(a): not known to have the job's directory"), "{lines}");
        assert!(lines.contains("run `drigs release 1`"), "{lines}");
        cluster.script(then);
        assert_eq!(cluster.run_on(), expected, "{then:?}");
    }
}

#[test]
fn a_job_leaves_a_preferred_worker_that_refuses_it() {
    let mut cluster = Cluster::new("a bad1", &[]);
    cluster.submit_lacking("", &["d", ""]);
    assert_eq!((cluster.run().as_str(), cluster.refusals()), ("1 ok", 1));
}

#[test]
fn a_job_keeps_its_first_warning_until_it_is_requeued() {
    let mut cluster = Cluster::new("a b", &["job j cpus 1", "place 1.0 on a"]);
    let warn = |cluster: &mut Cluster, worker, text: &str| {
        let warnings = [("1.0.1".parse().unwrap(), text.to_owned())];
        for command in warning_commands(&cluster.world.state, WorkerId(worker), &warnings) {
            cluster.world.apply(command).unwrap();
        }
        cluster.job().warning.as_deref().cloned()
    };
    cluster.script(&["level 14"]);
    assert_eq!(warn(&mut cluster, 2, "no venv"), None, "the attempt is not on this worker");
    let expected = Some(String::from("attempt 1.0.1 on a: no venv"));
    assert_eq!(warn(&mut cluster, 1, "no venv"), expected);
    assert_eq!(warn(&mut cluster, 1, "no directory"), expected);
    assert_eq!(cluster.run(), "1 ok");
    assert_eq!(cluster.job().warning.as_deref().cloned(), expected);
    cluster.script(&["requeue 1"]);
    assert_eq!(cluster.job().warning, None);
}
