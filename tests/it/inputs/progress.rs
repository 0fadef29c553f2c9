//! Real tqdm bars of several ranks are visible while they run.

use std::{
    fs,
    io::Read,
    path::{Path, absolute},
    process::Command,
};

use super::url;
use crate::lab::{Lab, TIMEOUT, exit_code};

/// Stays at 1/3 on rank 0 and at 2/3 on rank 1 until a file appears.
const PROGRAM: &str = "
import os, sys, time, tqdm
for step in tqdm.trange(3, mininterval=0, bar_format='{n}/{total}'):
    while step > int(os.environ['RANK']) and not os.path.exists(sys.argv[1]):
        time.sleep(0.05)
";

#[track_caller]
fn read_until(source: &mut impl Read, wanted: &[&str]) -> String {
    let (mut seen, mut buffer) = (String::new(), [0; 4096]);
    while !wanted.iter().all(|text| seen.contains(text)) {
        let length = source.read(&mut buffer).unwrap_or(0);
        assert!(length > 0, "{wanted:?} not in {seen:?}");
        seen += &String::from_utf8_lossy(&buffer[..length]);
    }
    seen
}

#[test]
fn bars_of_all_ranks_are_live_on_the_command_line_and_over_http() {
    let tools = std::env::var_os("DRIGS_TEST_TOOLS").unwrap_or_else(|| "target/test-tools".into());
    let pythons = [absolute(Path::new(&tools).join("bin/python")).unwrap(), "python3".into()];
    let has_tqdm = |python: &Path| {
        Command::new(python)
            .args(["-c", "import tqdm"])
            .output()
            .is_ok_and(|it| it.status.success())
    };
    let Some(python) = pythons.iter().find(|python| has_tqdm(python)) else {
        return test_support::skip("needs tqdm: pip install tqdm");
    };
    let lab = Lab::start(&["--workers", "1"]);
    let gate = lab.dir.path().join("continue");
    let flags = ["submit", "--hold", "-t", "3m", "-G", "2", "--backend", "distributed", "--"];
    lab.run_ok(
        &[&flags[..], &[python.to_str().unwrap(), "-c", PROGRAM, gate.to_str().unwrap()]].concat(),
    );
    let follow = |query: &str, accept: &str| {
        let request = ureq::get(url(&lab, &format!("/v1/jobs/1/logs?follow=true&{query}")));
        let request = request.header("x-api-key", &lab.token).header("accept", accept);
        request
            .config()
            .timeout_global(Some(TIMEOUT))
            .build()
            .call()
            .unwrap()
            .into_body()
            .into_reader()
    };
    let mut events = follow("all_ranks=true&progress=true", "text/event-stream");
    let mut lines_only = follow("rank=0", "text/event-stream");
    lab.run_ok(&["release", "1"]);

    let mut cli = lab.spawn_cli(&["logs", "-f", "1"]);
    let running = ["[0] 1/3\n", "[1] 2/3\n"];
    read_until(cli.stdout.as_mut().unwrap(), &running);
    read_until(&mut follow("all_ranks=true", "text/plain"), &running);
    read_until(&mut follow("rank=1", "text/plain"), &["\r2/3"]);
    read_until(&mut events, &["event: progress\ndata: [\"[0] 1/3\",\"[1] 2/3\"]"]);

    fs::write(gate, "").unwrap();
    read_until(&mut events, &["data: [0] 3/3\n", "data: [1] 3/3\n", "data: []\n", "event: end"]);
    // Clients that do not ask for progress events would take them for lines.
    assert!(!read_until(&mut lines_only, &["data: 3/3\n", "event: end"]).contains("progress"));
    assert_eq!(exit_code(cli), Some(0));
}
