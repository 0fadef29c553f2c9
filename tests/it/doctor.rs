//! `drigs doctor`, and `drigs status` without a cluster. tests/systemd runs the doctor against real systemd and Docker.

use std::{
    fs,
    os::unix::fs::symlink,
    path::Path,
    process::{Command, Output},
};

use expect_test::expect;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::lab::{DRIGS, Lab, reserve_address, text, wait_until};

/// A directory with a simulated driver, and with the only tools that `drigs` finds.
struct Machine(TempDir);

impl Machine {
    fn with_gpus(gpus: Value) -> Machine {
        let dir = tempfile::tempdir().unwrap();
        let library = Path::new(DRIGS).with_file_name("deps/libfake_nvml.so");
        fs::copy(library, dir.path().join("libnvidia-ml.so.1")).unwrap();
        fs::write(dir.path().join("state.json"), json!({ "gpus": gpus }).to_string()).unwrap();
        symlink("/bin/cat", dir.path().join("cat")).unwrap();
        Machine(dir)
    }

    fn with_t4() -> Machine {
        Machine::with_gpus(json!([{
            "uuid": "GPU-a", "name": "Tesla T4", "memory": 15_u64 << 30, "temperature": 40, "power_mw": 27_000,
            "processes": [{ "pid": 77, "ghost": true, "memory": 1 << 30 }],
        }]))
    }

    fn install(&self, tool: &str, script: &str) {
        // A file that this process wrote could still be open in another test's child, and fail with ETXTBSY.
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
        let status = Command::new("sh")
            .args(["-c", write])
            .arg(self.0.path().join(tool))
            .arg(script)
            .status();
        assert!(status.unwrap().success());
    }

    /// Runs a shell command in which `$0` is `drigs`.
    fn run(&self, command: &str) -> Output {
        let variables = ["PATH", "LD_LIBRARY_PATH", "HOME"].map(|name| (name, self.0.path()));
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", command, DRIGS]).env_clear().envs(variables);
        shell.env("DRIGS_CONTROLLERS", reserve_address()).output().unwrap()
    }

    /// The exit code of `drigs doctor`, and the results of the check `name`.
    fn check(&self, flags: &str, name: &str) -> String {
        let output = self.run(&format!("\"$0\" doctor -o json {flags}"));
        let checks: Vec<Value> =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)));
        let mut lines = vec![format!("exit {}", output.status.code().unwrap())];
        for check in checks.iter().filter(|check| check["name"] == name) {
            let status = check["status"].as_str().unwrap();
            assert_eq!(check["fix"].is_string(), matches!(status, "warning" | "error"));
            lines.push(format!("{status}: {}", check["message"].as_str().unwrap()));
        }
        lines.join("\n")
    }
}

#[test]
fn nvml_readings_are_compared_with_nvidia_smi() {
    let machine = Machine::with_t4();
    let compare = |gpus: &str, processes: &str| {
        let script =
            format!("case $1 in --query-gpu=*) echo '{gpus}';; *) echo '{processes}';; esac");
        machine.install("nvidia-smi", &script);
        machine.check("--local", "nvidia-smi")
    };
    assert!(machine.check("--local", "nvidia-smi").starts_with("exit 0\nskipped"));
    assert!(
        compare("GPU-a, Tesla T4, 15360, 1025, 41, [N/A]", "GPU-a, 77, 1024")
            .starts_with("exit 0\nok")
    );
    assert!(compare("unexpected text", "").starts_with("exit 0\nwarning: cannot compare"));
    expect![[r#"
        exit 1
        error: only nvidia-smi can read GPU-b
        error: GPU-a: the model is Tesla T4 in DRIGS, but L4 in nvidia-smi
        error: GPU-a: total memory (MiB) is 15360 in DRIGS, but 23034 in nvidia-smi
        warning: GPU-a: used memory (MiB) is 1024 in DRIGS, but 0 in nvidia-smi
        warning: GPU-a: temperature (°C) is 40 in DRIGS, but 70 in nvidia-smi
        warning: GPU-a: power (W) is 27 in DRIGS, but 99.50 in nvidia-smi
        warning: GPU-a: memory of pid 2 (MiB) is unknown in DRIGS, but 300 in nvidia-smi"#]]
    .assert_eq(&compare(
        "GPU-a, L4, 23034, 0, 70, 99.50\nGPU-b, L4, 23034, 0, 30, 9",
        "GPU-a, 2, 300",
    ));
}

#[test]
fn a_lost_gpu_is_an_error_and_hides_no_other() {
    let machine =
        Machine::with_gpus(json!([{ "uuid": "GPU-a", "lost": true }, { "uuid": "GPU-b" }]));
    let found = machine.check("--local", "gpu");
    assert!(found.starts_with("exit 1\nerror: GPU 0") && found.contains("\nok: GPU 1"), "{found}");
}

#[test]
fn each_problem_of_the_machine_has_a_fix() {
    let machine = Machine::with_t4();
    machine.install("docker", "echo 'permission denied while trying to connect' >&2; exit 1");
    machine.install("loginctl", "echo RemoveIPC=yes");
    machine.install("timedatectl", "echo no");
    let output = machine.run("ulimit -n 1024; \"$0\" doctor --local");
    let report = text(&output);
    assert!(output.status.success(), "warnings are no failure:\n{report}");
    for fix in ["usermod -aG docker", "RemoveIPC=no", "set-ntp true", "LimitNOFILE"] {
        assert!(
            report.lines().any(|line| line.contains("fix: ") && line.contains(fix)),
            "{report}"
        );
    }
}

#[test]
fn controllers_and_the_worker_are_checked() {
    let machine = Machine::with_t4();
    assert!(machine.check("--deadline 1s", "controllers").starts_with("exit 1\nerror"));
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    let flags = format!("-H {} --name worker-1 --token {}", lab.controllers, lab.token);
    let shows = |name: &str, start: &str| {
        wait_until(start, || machine.check(&flags, name).starts_with(start))
    };
    shows("controllers", "exit 0\nok: 3 of 3 reachable");
    shows("worker", "exit 0\nok: worker-1 is READY");
    assert!(
        text(&machine.run(&format!("\"$0\" doctor {flags}-wrong")))
            .contains("fix: set DRIGS_TOKEN_FILE")
    );
    lab.run_ok(&["worker", "drain", "worker-1"]);
    shows("worker", "exit 0\nwarning: worker-1 is DRAINED");
    lab.kill("controller-1");
    shows("controllers", "exit 0\nwarning: 2 of 3 reachable");
    lab.kill("controller-2");
    shows("controllers", "exit 1\nerror");
}

#[test]
fn status_without_a_cluster_shows_local_gpus_and_how_to_start() {
    let machine = Machine::with_t4();
    let output = machine.run("\"$0\" status --deadline 1s");
    let shown = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(4));
    assert!(shown.contains("GPU 0: Tesla T4, 1024 of 15360 MiB in use"), "{shown}");
    assert!(shown.contains("drigs server") && shown.contains("drigs lab"), "{shown}");

    let output = machine.run("\"$0\" status --deadline 1s -o json");
    let printed: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(4));
    assert_eq!(printed["error"]["reason"], "UNAVAILABLE");
}
