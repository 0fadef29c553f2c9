//! Tests of retries after out-of-memory failures.

use expect_test::{Expect, expect};

use crate::{model::JobId, state::testing::World};

/// Runs `job` on a cluster with a 16G and a 40G GPU. `tries` gives the placement and outcome of each attempt.
fn check(job: &str, tries: &[(&str, &str)], expected: Expect) {
    check_at(5, job, tries, expected);
}

fn check_at(level: u32, job: &str, tries: &[(&str, &str)], expected: Expect) {
    let mut world = World::default();
    let job = format!("job one {job}");
    for line in ["worker a gpus 1xT4:16G", "worker b gpus 1xA100:40G", &job] {
        assert_eq!(world.run(line), "");
    }
    world.run(&format!("level {level}"));
    let mut output = String::new();
    for (number, (place, end)) in (1..).zip(tries) {
        let placed = world.run(&format!("place 1.0 on {place}"));
        assert_eq!(placed, format!("1.0.{number} placed\n"));
        output += &world.run(&format!("end 1.0.{number} {end}"));
        let job = world.state.jobs.get(&JobId(1)).unwrap();
        if let Some(memory) = job.spec.request.gpus.memory.filter(|_| !job.is_finished()) {
            output += &format!("it asks for {memory}\n");
        }
        let shown = world.run("show");
        output.extend(
            shown.lines().filter(|line| line.starts_with("task")).map(|it| format!("{it}\n")),
        );
    }
    expected.assert_eq(&output);
}

#[test]
fn retries_raise_vram_up_to_the_largest_gpu() {
    check(
        "gpus 1 vram 8G shared retry 9 more-vram 200 on failure",
        &[
            ("b gpu 0 share 8G", "OUT_OF_MEMORY_GPU"),
            ("b gpu 0 share 16G", "VRAM_LIMIT"),
            ("b gpu 0 share 32G", "OUT_OF_MEMORY_GPU"),
            ("b gpu 0 share 40G", "OUT_OF_MEMORY_GPU"),
        ],
        expect![[r#"
            1.0.1 ended: OUT_OF_MEMORY_GPU
            task 1.0 waits again
            it asks for 16G
            task 1.0: QUEUED not before 12:00:00.500, 1 own failures, 0 others
            1.0.2 ended: VRAM_LIMIT
            task 1.0 waits again
            it asks for 32G
            task 1.0: QUEUED not before 12:00:01, 2 own failures, 0 others
            1.0.3 ended: OUT_OF_MEMORY_GPU
            task 1.0 waits again
            it asks for 40G
            task 1.0: QUEUED not before 12:00:02, 3 own failures, 0 others
            1.0.4 ended: OUT_OF_MEMORY_GPU
            task 1.0 finished: OUT_OF_MEMORY_GPU (no GPU has more VRAM than it had)
            job 1 finished: FAILED
        "#]],
    );
    check(
        "gpus 1 retry 9 more-vram 150",
        &[("a gpu 0", "OUT_OF_MEMORY_GPU"), ("b gpu 0", "OUT_OF_MEMORY_GPU")],
        expect![[r#"
            1.0.1 ended: OUT_OF_MEMORY_GPU
            task 1.0 waits again
            it asks for 24G
            task 1.0: QUEUED not before 12:00:00.500, 1 own failures, 0 others
            1.0.2 ended: OUT_OF_MEMORY_GPU
            task 1.0 finished: OUT_OF_MEMORY_GPU (no GPU has more VRAM than it had)
            job 1 finished: FAILED
        "#]],
    );
}

#[test]
fn other_failures_keep_the_vram_request() {
    check(
        "gpus 1 vram 8G shared retry 1 more-vram 200",
        &[("b gpu 0 share 8G", "OUT_OF_MEMORY_HOST"), ("b gpu 0 share 8G", "exit 1")],
        expect![[r#"
            1.0.1 ended: OUT_OF_MEMORY_HOST
            task 1.0 waits again
            it asks for 8G
            task 1.0: QUEUED not before 12:00:00.500, 1 own failures, 0 others
            1.0.2 ended: EXIT 1
            task 1.0 finished: EXIT 1
            job 1 finished: FAILED
        "#]],
    );
}

#[test]
fn a_blameless_oom_uses_no_retry() {
    let tries = [("a gpu 0", "OUT_OF_MEMORY_GPU blameless"), ("b gpu 0", "OUT_OF_MEMORY_GPU")];
    check(
        "gpus 1 retry 0",
        &tries,
        expect![[r#"
        1.0.1 ended: OUT_OF_MEMORY_GPU
        task 1.0 waits again
        task 1.0: RECOVERING, 0 own failures, 1 others, avoids a
        1.0.2 ended: OUT_OF_MEMORY_GPU
        task 1.0 finished: OUT_OF_MEMORY_GPU
        job 1 finished: FAILED
    "#]],
    );
    check_at(
        4,
        "gpus 1 retry 1",
        &tries,
        expect![[r#"
        1.0.1 ended: OUT_OF_MEMORY_GPU
        task 1.0 waits again
        task 1.0: QUEUED not before 12:00:00.500, 1 own failures, 0 others
        1.0.2 ended: OUT_OF_MEMORY_GPU
        task 1.0 finished: OUT_OF_MEMORY_GPU
        job 1 finished: FAILED
    "#]],
    );
}

#[test]
fn vram_limit_is_retried_only_on_request() {
    let job = "gpus 1 vram 8G shared retry 1";
    let tries = [("b gpu 0 share 8G", "VRAM_LIMIT"), ("b gpu 0 share 8G", "VRAM_LIMIT")];
    check(
        job,
        &tries[1..],
        expect![[r#"
        1.0.1 ended: VRAM_LIMIT
        task 1.0 finished: VRAM_LIMIT
        job 1 finished: FAILED
    "#]],
    );
    check(
        &format!("{job} on vram-limit"),
        &tries,
        expect![[r#"
        1.0.1 ended: VRAM_LIMIT
        task 1.0 waits again
        it asks for 8G
        task 1.0: QUEUED not before 12:00:00.500, 1 own failures, 0 others
        1.0.2 ended: VRAM_LIMIT
        task 1.0 finished: VRAM_LIMIT
        job 1 finished: FAILED
    "#]],
    );
}

#[test]
fn report_51_a_machine_out_of_memory_costs_a_retry() {
    let tries = [("a", "OUT_OF_MEMORY_HOST"), ("a", "OUT_OF_MEMORY_HOST")];
    check(
        "retry 1",
        &tries,
        expect![[r#"
        1.0.1 ended: OUT_OF_MEMORY_HOST
        task 1.0 waits again
        task 1.0: QUEUED not before 12:00:00.500, 1 own failures, 0 others
        1.0.2 ended: OUT_OF_MEMORY_HOST
        task 1.0 finished: OUT_OF_MEMORY_HOST
        job 1 finished: FAILED
    "#]],
    );
}
