//! The common start and the common clock of a coordinated attempt.

use crate::model::{Attempt, Barrier, Millis};
use crate::state::testing::World;

const PLACED: &str = "level 27; worker a gangs; worker b gangs; job j nodes 2 limit 100s; place 1.0 on a on b; start 1.0.1 on a";
const STARTED: &str = "start 1.0.1 on b; reach ready 0s 1.0.1 on a; reach ready 0s 1.0.1 on b";

fn after(script: &str) -> (World, Attempt) {
    let mut world = World::default();
    for line in PLACED.split(';').chain(script.split(';')).map(str::trim) {
        let output = world.run(line);
        assert!(!output.contains("NO"), "{line}: {output}");
    }
    let attempt = world.state.live_attempt("1.0.1".parse().unwrap()).unwrap().clone();
    (world, attempt)
}

#[test]
fn the_commands_start_when_the_last_node_is_ready_and_no_stop_is_pending() {
    let last = "start 1.0.1 on b; reach ready 0s 1.0.1 on b";
    for (between, has_started) in [("+1h", true), ("preempt 1.0.1", false), ("cancel 1", false)] {
        let (_, waiting) = after(&format!("reach ready 0s 1.0.1 on a; {between}"));
        assert!(waiting.is_before_command() && waiting.command_start().is_none());
        let (world, attempt) = after(&format!("reach ready 0s 1.0.1 on a; {between}; {last}"));
        assert_eq!(attempt.is_before_command(), !has_started, "{between}");
        assert_eq!(attempt.command_start(), has_started.then_some(world.now), "{between}");
    }
}

#[test]
fn a_failed_setup_stops_the_waiting_nodes_before_their_commands() {
    let (world, attempt) = after("reach ready 0s 1.0.1 on a; end 1.0.1 on b START_FAILED");
    assert!(attempt.stop.is_some() && attempt.common_progress(world.now).is_none());
}

#[test]
fn a_stall_needs_every_node_that_still_executes() {
    for (script, barrier) in [
        ("reach silent 0s 1.0.1 on b", Barrier::Ready),
        ("reach silent 0s 1.0.1 on b; reach silent 0s 1.0.1 on a", Barrier::Silent),
        ("reach stalled 0s 1.0.1 on b; reach silent 0s 1.0.1 on a", Barrier::Silent),
        ("reach stalled 0s 1.0.1 on b; reach ready 0s 1.0.1 on a", Barrier::Ready),
        ("reach stalled 0s 1.0.1 on b; reach stalled 0s 1.0.1 on a", Barrier::Stalled),
        ("reach stalled 0s 1.0.1 on b; end 1.0.1 on a ok", Barrier::Stalled),
        ("reach stalled 0s 1.0.1 on b; stage upload 1.0.1 on a", Barrier::Stalled),
    ] {
        let (world, attempt) = after(&format!("{STARTED}; {script}"));
        assert_eq!(
            attempt.common_progress(world.now).unwrap().progress.barrier,
            barrier,
            "{script}"
        );
    }
}

#[test]
fn all_nodes_get_the_time_since_the_start_and_the_longest_pause() {
    let pauses = "reach ready 7s 1.0.1 on a; reach ready 4s 1.0.1 on b";
    let (world, attempt) = after(&format!("+1h; {STARTED}; +30s; {pauses}"));
    let common = attempt.common_progress(world.now).unwrap();
    assert_eq!([common.elapsed, common.progress.paused_for], [30, 7].map(Millis::from_secs));
}
