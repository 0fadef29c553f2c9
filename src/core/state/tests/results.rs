//! Attempts whose command succeeded, but whose artifacts could not all be stored. Scripts write that outcome as `EXIT`.

use crate::model::{JobId, TaskState};
use crate::state::testing::World;

/// Runs `script` after the start of a job with two retries. Returns the job's state and the exit code of its first failure.
fn outcome(level: u32, options: &str, script: &str) -> (TaskState, Option<i32>) {
    let place = if options.contains("nodes 2") { "on a on b" } else { "on a" };
    let lines = format!(
        "level {level}; worker a capable; worker b capable; job j artifacts retry 2 {options}; place 1.0 {place}; start 1.0.1 on a; {script}"
    );
    let mut world = World::default();
    for line in lines.split("; ") {
        let output = world.run(line.trim());
        assert!(!output.contains(": NO, "), "{output}");
    }
    let job = world.state.jobs.get(&JobId(1)).unwrap();
    let code = job.first_failure.as_ref().and_then(|it| it.ending.exit_code);
    (world.state.counts(JobId(1), job, world.now).summary(), code)
}

#[test]
fn a_command_that_succeeded_runs_again_only_on_request() {
    for (level, options, script, expected) in [
        (13, "", "end 1.0.1 EXIT", TaskState::Queued),
        (14, "", "end 1.0.1 EXIT", TaskState::Failed),
        (14, "", "end 1.0.1 exit 1", TaskState::Queued),
        (14, "", "vacate a; end 1.0.1 EXIT", TaskState::Failed),
        (14, "", "requeue 1; end 1.0.1 EXIT", TaskState::Queued),
        (14, "nodes 2", "end 1.0.1 on b EXIT; end 1.0.1 on a ok", TaskState::Failed),
        (14, "nodes 2 steps", "end 1.0.1 on a EXIT; end 1.0.1 on b GANG_FAILED", TaskState::Failed),
    ] {
        assert_eq!(outcome(level, options, script).0, expected, "{level} {options} {script}");
    }
}

/// argoproj/argo-workflows#1674.
#[test]
fn another_nodes_own_failure_is_the_cause() {
    let retry = "+1m; place 1.0 on a on b; end 1.0.2 on a exit 1; end 1.0.2 on b GANG_FAILED; +1m; place 1.0 on a on b";
    let script = format!(
        "end 1.0.1 on b EXIT; end 1.0.1 on a exit 1; {retry}; end 1.0.3 on b EXIT; end 1.0.3 on a exit 1"
    );
    assert_eq!(outcome(14, "nodes 2", &script), (TaskState::Failed, Some(1)));
}

#[test]
fn the_other_nodes_keep_running() {
    let mut world = World::default();
    let lines = "level 14; worker a capable; worker b capable; job j artifacts nodes 2; place 1.0 on a on b; end 1.0.1 on b EXIT";
    lines.split("; ").for_each(|line| assert!(!world.run(line).contains(": NO, "), "{line}"));
    assert_eq!(world.state.live_attempt("1.0.1".parse().unwrap()).unwrap().stop, None);
}
