//! Third-party programs against a real cluster: the DRIGS 0.1.0 client, and schemathesis, which generates requests from
//! `/openapi.json`. `.ci/run` installs both into `DRIGS_TEST_TOOLS`.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
};

use drigs_core::model::{JobId, TaskState};
use expect_test::expect;

use crate::lab::Lab;

/// Returns the path of the program `name`, or reports a skipped test if it is not installed.
fn tool(name: &str) -> Option<PathBuf> {
    let tools = std::env::var_os("DRIGS_TEST_TOOLS").map(PathBuf::from);
    let tools = tools.unwrap_or_else(|| PathBuf::from("target/test-tools"));
    let program = tools.join("bin").join(name);
    if !program.exists() {
        test_support::skip(&format!("needs {}: .ci/run installs it", program.display()));
        return None;
    }
    std::path::absolute(program).ok()
}

/// Runs the 0.1.0 client and returns its output without timestamps and table borders.
fn run_client(lab: &Lab, client: &PathBuf, controller: u64, words: &str) -> String {
    let url = format!("http://{}", lab.flag(&format!("controller-{controller}"), "--http"));
    let mut words = shlex::split(words).expect("valid shell words");
    words.extend(["--url".into(), url]);
    let output = Command::new(client)
        .args(&words)
        .env("DRIGS_API_KEY", &lab.token)
        .env("COLUMNS", "160")
        .env("NO_COLOR", "1")
        .current_dir(lab.dir.path())
        .stdin(Stdio::null())
        .output()
        .expect("the program starts");
    assert!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("UTF-8");
    let is_frame = |c: char| "│┃┏┡└━─┳╇┴┓┩┘╭╮╰╯".contains(c);
    let mut transcript = format!("$ drigs {}\n", words[..words.len() - 2].join(" "));
    for line in text.lines() {
        let words = line.split(|c| is_frame(c) || c == ' ').filter(|word| !word.is_empty());
        let words = words.map(|word| if is_time(word) { "TIME" } else { word });
        let line = words.collect::<Vec<_>>().join(" ");
        transcript += &if line.is_empty() { line } else { line + "\n" };
    }
    transcript
}

fn is_time(word: &str) -> bool {
    word.len() >= 19 && word.starts_with("20") && word.as_bytes()[10] == b'T'
}

#[test]
fn the_published_client_works_while_the_leader_dies() {
    let Some(client) = tool("drigs") else { return };
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1", "--gpus", "simulated:1xT4"]);
    let leader = lab.leader();
    let follower = (1..=3).find(|id| *id != leader).expect("a follower exists");
    let spec = "name: train\nresources: {gpus: 1, gpu_memory: 8GB, cpus: 1}\nexecution: {entrypoint: [sleep, '600']}\n";
    std::fs::write(lab.dir.path().join("job.yaml"), spec).unwrap();

    let mut transcript = run_client(&lab, &client, follower, "submit job.yaml");
    transcript +=
        &run_client(&lab, &client, follower, "submit job.yaml --name second --priority 5");
    lab.wait_for_state(JobId(1), TaskState::Running);
    lab.kill(&format!("controller-{leader}"));
    for words in ["jobs", "jobs --status running", "workers", "gpus", "diagnose 1", "diagnose 2"] {
        transcript += &run_client(&lab, &client, follower, words);
    }
    transcript += &run_client(&lab, &client, follower, "cancel 1");
    lab.wait_for_state(JobId(1), TaskState::Cancelled);
    lab.wait_for_state(JobId(2), TaskState::Running);
    for words in ["jobs", "logs 2", "inspect 7", "cancel 7"] {
        transcript += &run_client(&lab, &client, follower, words);
    }
    expect![[r#"
        $ drigs submit job.yaml
        Job Submitted Successfully!
        Job ID: 1
        Status: QUEUED
        $ drigs submit job.yaml --name second --priority 5
        Job Submitted Successfully!
        Job ID: 2
        Status: QUEUED
        $ drigs jobs
        DRIGS Jobs
        Job ID Name Status Priority Worker Node Submitted At
        2 second QUEUED 5 - TIME
        1 train RUNNING 0 worker-1 TIME
        $ drigs jobs --status running
        DRIGS Jobs
        Job ID Name Status Priority Worker Node Submitted At
        1 train RUNNING 0 worker-1 TIME
        $ drigs workers
        DRIGS Workers
        Worker ID Hostname IP Address Status CPUs GPUs
        w1 worker-1 127.0.0.1 HEALTHY 4 1
        $ drigs gpus
        DRIGS GPU Devices
        Device ID Model Name VRAM (Total) State
        gpu-0 T4 15.0 GB HEALTHY
        $ drigs diagnose 1
        Diagnostic Report for Job: 1
        Status: RUNNING
        Requested Resources: CPUs=1, GPUs=1, VRAM=8589934592 bytes
        Assigned Worker: worker-1
        Assigned Device IDs: ['gpu-0']
        Health Check: No critical bottlenecks detected.
        $ drigs diagnose 2
        Diagnostic Report for Job: 2
        Status: QUEUED
        Requested Resources: CPUs=1, GPUs=1, VRAM=8589934592 bytes
        Assigned Worker: None (Pending / Unallocated)
        Recommendation: Workload is waiting for sufficient GPU/CPU resource availability.
        $ drigs cancel 1
        Job '1' cancelled successfully.
        $ drigs jobs
        DRIGS Jobs
        Job ID Name Status Priority Worker Node Submitted At
        2 second RUNNING 5 worker-1 TIME
        1 train CANCELLED 0 - TIME
        $ drigs logs 2
        No log output available for job '2'.
        $ drigs inspect 7
        Error: Job '7' not found.
        $ drigs cancel 7
        Failed to cancel job '7' (404): {"type":"about:blank","title":"Not Found","status":404,"detail":"no job 7; `drigs jobs -a` lists them"}
    "#]].assert_eq(&transcript);
    let inspected = run_client(&lab, &client, follower, "inspect 2");
    assert!(inspected.contains("\"status\": \"RUNNING\""), "{inspected}");
}

/// No route may give an undocumented response or a server error, or accept input that violates its schema.
#[test]
fn the_http_api_conforms_to_its_openapi_description() {
    let Some(schemathesis) = tool("schemathesis") else { return };
    let lab = Lab::start(&["--workers", "1"]);
    lab.run_ok(&["submit", "--", "echo", "printed"]);
    lab.wait_for_state(JobId(1), TaskState::Completed);
    let url = format!("http://{}/openapi.json", lab.flag("controller-1", "--http"));
    let config = std::path::absolute("tests/schemathesis.toml").expect("there is a directory");
    let examples = if test_support::is_extended() { "30" } else { "10" };
    let output = Command::new(schemathesis)
        .arg("--config-file")
        .arg(config)
        .args(["run", &url, "--header", &format!("X-API-Key: {}", lab.token)])
        .args(["--seed", "1", "--max-examples", examples, "--request-timeout", "30", "--no-color"])
        .current_dir(lab.dir.path())
        .stdin(Stdio::null())
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    assert_eq!(lab.log("controller-1").matches("panicked").count(), 0);
}
