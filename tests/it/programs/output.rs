//! A job's output is neither truncated nor held back.

use super::Project;
use crate::lab::{text, wait_until};

#[test]
fn opening_dev_stderr_keeps_earlier_output() {
    let project = Project::new();
    for redirect in [">/dev/stderr", ">/dev/stdout", "| tee /dev/stderr >/dev/null"] {
        let output =
            project.run(&format!("job -- sh -c 'echo early; echo late {redirect}; echo last'"));
        assert_eq!(output, "early\nlate\nlast\n");
    }
}

#[test]
fn python_output_is_live_and_survives_termination() {
    let project = Project::new();
    project.run("drigs submit -- python3 -c 'import time; print(\"epoch 1\"); time.sleep(600)'");
    wait_until("the line is visible", || text(&project.lab.drigs(&["logs", "1"])) == "epoch 1\n");
    project.run("drigs cancel 1");
    assert_eq!(project.run("! finish 1"), "epoch 1\n");
    let buffered =
        "job -e PYTHONUNBUFFERED= -- python3 -c 'import sys; print(sys.stdout.write_through)'";
    assert_eq!(project.run(buffered), "False\n");
}

#[test]
fn output_beyond_the_limit_keeps_its_beginning_and_its_end() {
    let project = Project::with_workers("1", &[("DRIGS_LOG_LIMIT", "1M")]);
    let output = project.run("job -- seq 1000000");
    assert!(output.len() <= (1 << 20) + 100, "{} bytes", output.len());
    let (head, rest) = output.split_once("drigs: ").expect("a notice marks the gap");
    let (notice, tail) = rest.split_once('\n').unwrap();
    assert!(notice.contains("of output omitted"), "{notice}");
    let whole = project.run("seq 1000000");
    assert!(head.len() > 100_000 && whole.starts_with(head));
    assert!(tail.len() > 500_000 && whole.ends_with(tail));
}

#[test]
fn background_processes_finish_their_output_or_are_reported() {
    let project = Project::new();
    project.write("job.sh", "#!/bin/bash\nexec > >(sort) 2>&1\necho b; echo a\n");
    assert_eq!(project.run("job job.sh"), "a\nb\n");
    let output = project.run("job -- sh -c 'sleep 600 &'");
    assert!(output.starts_with("drigs: stopping background processes"), "{output}");
}
