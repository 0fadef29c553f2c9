//! Workers with a low disk, and preemption between users.

use super::Fixture;

/// Runs lines that are separated by semicolons, and returns the output of the last.
fn run(fixture: &mut Fixture, lines: &str) -> String {
    lines.split("; ").fold(String::new(), |_, line| fixture.run(line))
}

#[test]
fn a_worker_with_a_low_disk_takes_only_cleanup_jobs() {
    let fixture = &mut Fixture::default();
    run(fixture, "level 18; worker a; worker b; job j label worker=a; plan; low-disk a");
    let plan = run(fixture, "job j label cleanup=a; job j; follow");
    assert!(plan.starts_with("2.0 -> a\n3.0 -> b\n1 wait"), "{plan}");
    assert!(run(fixture, "explain 1").contains("not accepting jobs: the disk is low"));
    fixture.low_disk.clear();
    assert_eq!(run(fixture, "plan"), "1.0 -> a\n");
}

#[test]
fn under_fair_share_a_priority_preempts_no_other_user() {
    for (urgent, preempts) in [
        ("job j gpus 1 user bob prio 1000", false),
        ("job j gpus 1 user ann prio 1000", true),
        ("queue high prio 1; job j gpus 1 user bob queue high", true),
        ("set protection false; job j gpus 1 user bob prio 1000", true),
    ] {
        let fixture = &mut Fixture::default();
        run(fixture, "level 18; policy fair-share; worker a gpus 1xT4:16G");
        run(fixture, "job j gpus 1 preemptible; follow; start 1.0.1; +1h");
        let plan = run(fixture, &format!("{urgent}; plan"));
        assert_eq!(plan.contains("preempt 1.0.1"), preempts, "{urgent}: {plan}");
    }
}
