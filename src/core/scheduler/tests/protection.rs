//! Workers that are short of disk or memory, and preemption between users.

use super::Fixture;

/// Runs lines that are separated by semicolons, and returns the output of the last.
fn run(fixture: &mut Fixture, lines: &str) -> String {
    lines.split("; ").fold(String::new(), |_, line| fixture.run(line))
}

#[test]
fn a_worker_with_a_low_disk_takes_only_cleanup_jobs() {
    let fixture = &mut Fixture::default();
    run(fixture, "worker a; worker b; job j label worker=a; plan; low-disk a");
    let plan = run(fixture, "job j label cleanup=a; job j; follow");
    assert!(plan.starts_with("2.0 -> a\n3.0 -> b\n1 wait"), "{plan}");
    assert!(run(fixture, "explain 1").contains("not accepting jobs: the disk is low"));
    fixture.low_disk.clear();
    assert_eq!(run(fixture, "plan"), "1.0 -> a\n");
}

#[test]
fn a_worker_that_is_full_for_one_user_takes_the_jobs_of_the_others() {
    let fixture = &mut Fixture::default();
    run(fixture, "worker a; worker b; job j user bob label worker=a; plan; full a for bob");
    let others = "job j user ann label worker=a; job j user bob label cleanup=a";
    let plan = run(fixture, &format!("{others}; job j user bob label worker=b; follow"));
    assert!(
        ["2.0 -> a\n", "3.0 -> a\n", "4.0 -> b\n", "1 wait"].iter().all(|it| plan.contains(it)),
        "{plan}"
    );
    assert!(run(fixture, "explain 1").contains("not accepting jobs: bob holds most of the disk"));
    fixture.full_for.clear();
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
        run(fixture, "policy fair-share; worker a gpus 1xT4:16G");
        run(fixture, "job j gpus 1 preemptible; follow; start 1.0.1; +1h");
        let plan = run(fixture, &format!("{urgent}; plan"));
        assert_eq!(plan.contains("preempt 1.0.1"), preempts, "{urgent}: {plan}");
    }
}

#[test]
fn memory_in_use_outside_holds_back_only_the_jobs_that_ask_for_it() {
    let fixture = &mut Fixture::default();
    run(fixture, "worker a mem 16G; job j mem 8G; plan; outside-memory a 10G");
    let plan = run(fixture, "job j mem 2G; job j; follow");
    assert!(plan.starts_with("2.0 -> a\n3.0 -> a\n"), "{plan}");
    let why = run(fixture, "explain 1");
    assert!(why.contains("8G requested, 4G free, 10G in use outside DRIGS"), "{why}");
    assert_eq!(run(fixture, "outside-memory a 1G; plan"), "1.0 -> a\n");
}

#[test]
fn memory_beyond_a_request_is_freed_by_the_end_of_that_attempt() {
    let fixture = &mut Fixture::default();
    run(fixture, "worker a mem 16G; job j preemptible; job j preemptible; follow");
    run(fixture, "start 1.0.1; start 2.0.1; +1h; excess-memory a 1.0.1 12G");
    let plan = run(fixture, "job j mem 8G prio 9; plan");
    assert!(plan.contains("preempt 1.0.1") && !plan.contains("2.0.1"), "{plan}");
    assert_eq!(run(fixture, "end 1.0.1 SUCCESS; plan"), "3.0 -> a\n");
}

#[test]
fn jobs_without_a_memory_request_do_not_starve_one_that_has_it() {
    let fixture = &mut Fixture::default();
    run(fixture, "worker a mem 16G; job j; follow; start 1.0.1; excess-memory a 1.0.1 12G");
    let plan = run(fixture, "job j mem 8G; job j; job j mem 1G; plan");
    assert!(plan.starts_with("4.0 -> a\n"), "{plan}");
}
