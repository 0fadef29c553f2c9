//! Which attempts get a run lease, and the versions of a worker's renewers.

use crate::model::{Millis, WorkerId};
use crate::state::testing::World;

fn run(script: &str) -> World {
    let mut world = World::default();
    for line in script.split("; ") {
        let output = world.run(line);
        assert!(!output.contains("NO"), "{line}: {output}");
    }
    world
}

/// Returns the run lease, in seconds, of the first attempt of job 1.
fn run_lease(script: &str) -> Option<u64> {
    let state = run(script).state;
    let attempt = state.live_attempt("1.0.1".parse().unwrap()).unwrap();
    attempt.parts[0].run_lease.map(|length| length.0 / 1000)
}

#[test]
fn only_a_new_cluster_has_fast_failover_by_default() {
    assert_eq!(run("level 10").state.settings().failover, Some(Millis::from_secs(180)));
    assert_eq!(run("level 7; level 10").state.settings().failover, None);
}

#[test]
fn an_attempt_freezes_only_if_it_could_move() {
    for (setup, job, expected) in [
        ("worker b", "job j", Some(135)),
        ("worker b; failover 40s", "job j", Some(30)),
        ("worker b; failover off", "job j", None),
        ("worker b", "job j lost 10m", None),
        ("worker b", "job j lost keep", None),
        ("worker b", "job j label worker=a", None),
        ("worker b label taint=x", "job j", None),
        ("worker b cpus 1", "job j cpus 2", None),
        ("worker b; worker a", "job j", None),
        ("+1s", "job j", None),
    ] {
        let script = format!("level 10; worker a capable; {setup}; {job}; place 1.0 on a");
        assert_eq!(run_lease(&script), expected, "{script}");
    }
}

#[test]
fn a_downgraded_worker_loses_its_run_leases() {
    let placed = "level 10; worker a capable; worker b; job j; place 1.0 on a";
    assert_eq!(run_lease(&format!("{placed}; worker a capable")), Some(135));
    assert_eq!(run_lease(&format!("{placed}; worker a")), None);
}

#[test]
fn an_attempt_that_cannot_be_paused_loses_its_run_lease() {
    let placed = "level 12; worker a capable; worker b; job j; place 1.0 on a; level 13";
    assert_eq!(run_lease(placed), Some(135));
    assert_eq!(run_lease(&format!("{placed}; unpausable 1.0.1")), None);
}

#[test]
fn former_renewers_count_until_the_worker_confirms_the_change() {
    for (script, version, all) in [
        ("+1s", 1, vec![1, 2]),
        ("renewers a 2,3 confirmed 1", 2, vec![1, 2, 3]),
        ("renewers a 2,3; renewers a 2,3 confirmed 1", 2, vec![1, 2, 3]),
        ("renewers a 2,3; renewers a 2,3 confirmed 2", 2, vec![2, 3]),
        ("silence a; back a", 2, vec![1, 2]),
        ("worker a capable", 2, vec![1, 2]),
    ] {
        let world = run(&format!("level 10; worker a capable; renewers a 1,2; {script}"));
        let renewers = &world.state.workers.get(&WorkerId(1)).unwrap().renewers;
        assert_eq!((renewers.version, renewers.all().collect()), (version, all), "{script}");
    }
}
