//! Compatibility with released versions. `tests/releases/README.md` describes the fixtures.

#[allow(deprecated)]
#[path = "../releases/3716d08/clients/rust_client.rs"]
mod rust_client;
#[allow(deprecated)]
#[path = "../releases/3716d08/surface.rs"]
mod rust_surface;
#[allow(deprecated)]
#[path = "../releases/36a32717/surface.rs"]
mod rust_surface_36a32717;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
};

use drigs::api::{Api as _, Consistency};
use drigs::state::FEATURE_LEVEL;
use serde_json::Value;
use tempfile::TempDir;

use crate::lab::{DRIGS, Lab, free_address, text, wait_until};

/// The feature level of release 3716d08.
const RELEASED_LEVEL: u32 = 7;
const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const SMALL_LAB: &[&str] = &["--controllers", "1", "--workers", "1"];

fn fixture(name: &str) -> PathBuf {
    Path::new(ROOT).join("tests/releases/3716d08").join(name)
}

/// Runs a client program against `lab` and returns its standard output.
fn run_client(lab: &Lab, interpreter: &str, program: &str) -> String {
    let bin = Path::new(DRIGS).parent().unwrap().display();
    let output = Command::new("timeout")
        .args(["600", interpreter])
        .arg(fixture(program))
        .current_dir(lab.dir.path())
        .env("PATH", format!("{bin}:{}", std::env::var("PATH").unwrap()))
        .env("PYTHONPATH", Path::new(ROOT).join("python"))
        .env("DRIGS_CONTROLLERS", &lab.controllers)
        .env("DRIGS_URL", format!("http://{}", lab.flag("controller-1", "--http")))
        .env("DRIGS_TOKEN", &lab.token)
        .output()
        .unwrap();
    assert!(output.status.success(), "{program} failed:\n{}", text(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn frozen_clients_work_across_feature_levels() {
    let is_selected = |level: &_| {
        test_support::is_extended() || [1, RELEASED_LEVEL, FEATURE_LEVEL].contains(level)
    };
    for level in (1..=FEATURE_LEVEL).filter(is_selected) {
        println!("feature level {level}");
        let lab = Lab::start_with(SMALL_LAB, &[("DRIGS_MAX_FEATURE_LEVEL", &level.to_string())]);
        assert_eq!(lab.wait(lab.client.cluster()).unwrap().feature_level, level);
        run_client(&lab, "bash", "clients/cli.sh");
        run_client(&lab, "python3", "clients/python_client.py");
        run_client(&lab, "python3", "clients/rest.py");
        lab.wait(rust_client::run(&lab.controllers, &lab.token)).unwrap();
    }
}

#[test]
fn released_flags_routes_json_fields_and_python_names_still_exist() {
    let lab = Lab::start(SMALL_LAB);
    let current = run_client(&lab, "python3", "../surface.py");
    let current: BTreeSet<&str> = current.lines().collect();
    let released = fs::read_to_string(fixture("surface.txt")).unwrap();
    let missing: Vec<&str> = released.lines().filter(|line| !current.contains(line)).collect();
    assert!(missing.is_empty(), "removed since the release: {missing:#?}");
}

#[test]
fn a_new_cluster_reaches_its_feature_level_before_anything_else() {
    let lab = Lab::start(&["--workers", "1"]);
    lab.wait(lab.client.status(Consistency::Linearizable)).unwrap();
    assert_eq!(lab.wait(lab.client.cluster()).unwrap().feature_level, FEATURE_LEVEL);
    let events = lab.run_ok(&["events"]);
    let position = |event| events.find(event).unwrap_or_else(|| panic!("no {event}: {events}"));
    assert!(position("UPGRADED") < position("WORKER_JOINED"), "{events}");
}

/// A scratch directory with stored data of a release, and the processes that run on the data.
struct Installation {
    dir: TempDir,
    address: String,
    processes: Vec<Child>,
}

impl Installation {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Installation { dir, address: free_address(), processes: Vec::new() }
    }

    fn unpack(archive: &str) -> Self {
        let this = Installation::new();
        let mut tar = Command::new("tar");
        tar.arg("xzf").arg(fixture(archive)).current_dir(this.dir.path());
        assert!(tar.status().unwrap().success());
        this
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(DRIGS);
        command.args(line.split(' ')).current_dir(self.dir.path()).stdin(Stdio::null());
        command
            .env("DRIGS_CONTROLLERS", &self.address)
            .env("DRIGS_TOKEN", "a-secret-for-this-test");
        command
    }

    fn try_run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        let output = self.try_run(line);
        assert!(output.status.success(), "drigs {line}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    fn spawn(&mut self, line: &str) {
        self.processes.push(self.command(line).env("DRIGS_LOG", "error").spawn().unwrap());
    }

    fn start_controller(&mut self) {
        let (listen, http) = (&self.address, free_address());
        self.spawn(&format!(
            "controller --data-dir controller --listen {listen} --http {http} --lease 6s"
        ));
        wait_until("the controller serves", || self.try_run("status").status.success());
    }

    fn start_worker(&mut self, name: &str) {
        let flags = "--gpus none --run-as agent --limits false --keep-output 3650d";
        self.spawn(&format!(
            "worker --join {} --data-dir worker --name {name} {flags}",
            self.address
        ));
    }

    fn wait_for_status(&self, job: u32, status: &str) {
        let has_status = || self.run(&format!("jobs {job}")).contains(status);
        wait_until(&format!("job {job} is {status}"), has_status);
    }

    /// Checks the contents of `controller.tar.gz` and `backup.drigs`, and runs their held jobs.
    fn check_stored_jobs(mut self) {
        self.start_controller();
        let jobs: Vec<Value> = serde_json::from_str(&self.run("jobs -a -o json")).unwrap();
        let released: Vec<Value> =
            serde_json::from_slice(&fs::read(fixture("jobs.json")).unwrap()).unwrap();
        assert_eq!(jobs.len(), released.len());
        for (job, released) in jobs.iter().zip(&released) {
            // The wait reason depends on which workers are connected.
            for (key, value) in released.as_object().unwrap().iter().filter(|it| it.0 != "reason") {
                assert_eq!(job.get(key), Some(value), "{key} of job {}", job["job_id"]);
            }
        }
        assert!(self.run("reservations").contains("demo"));
        wait_until("gpu1 is forgotten", || {
            self.try_run("worker forget gpu1 --yes").status.success()
        });
        self.start_worker("gpu2");
        self.run("release 4 6 7");
        (4..=7).for_each(|job| self.wait_for_status(job, "COMPLETED"));
        assert_eq!(self.run("logs 4"), "7\n");
        assert_eq!(self.run("logs 7"), "from-script\n");
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

#[test]
fn a_released_data_directory_opens() {
    Installation::unpack("controller.tar.gz").check_stored_jobs();
}

#[test]
fn a_released_backup_restores() {
    let restored = Installation::new();
    fs::copy(fixture("backup.drigs"), restored.dir.path().join("backup.drigs")).unwrap();
    let peers = format!("--id 1 --peers 1={}", restored.address);
    restored.run(&format!("cluster restore backup.drigs --data-dir controller {peers}"));
    restored.check_stored_jobs();
}

#[test]
fn a_released_worker_directory_keeps_output_and_unreported_results() {
    let mut cluster = Installation::unpack("worker.tar.gz");
    cluster.start_controller();
    cluster.start_worker("gpu1");
    cluster.wait_for_status(3, "EXIT 3");
    cluster.run("submit --wait -- true");
    assert_eq!(cluster.run("logs 1"), "finished\n");
    assert_eq!(cluster.run("logs 3"), "unreported\n");
    // Job 2 exceeded the output limit of 1 MiB.
    let truncated = cluster.run("logs 2");
    assert!(truncated.ends_with("last\n") && !truncated.contains('\0'));
    assert!(truncated.len() > 500_000, "only {} bytes are left", truncated.len());
}
