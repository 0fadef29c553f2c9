//! The data that each release stored still opens. `tests/releases/README.md` describes the fixtures.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
};

use drigs_client::api::{Api as _, Consistency};
use drigs_core::level::FEATURE_LEVEL;
use serde_json::Value;
use tempfile::TempDir;
use test_lab::program;
use test_support::root;

use crate::lab::{Lab, reserve_address, text, wait_until};

struct Release {
    /// The commit, which names the release's directory in `tests/releases`.
    commit: &'static str,
    /// Checks what only this release stored in `controller.tar.gz` and `backup.drigs`.
    check_controller_data: fn(&Installation),
    /// Checks `worker.tar.gz`. If it has no controller's directory, the worker belongs to `controller.tar.gz`.
    check_worker_data: fn(&Installation),
}

const RELEASES: &[Release] = &[
    Release {
        commit: "3716d08",
        check_controller_data: |cluster| {
            assert!(cluster.run("reservation list").contains("demo"));
            cluster.run("release 4 6 7");
            (4..=7).for_each(|job| cluster.wait_for_status(job, "COMPLETED"));
            assert_eq!(cluster.run("logs 4"), "7\n");
            assert_eq!(cluster.run("logs 7"), "from-script\n");
        },
        check_worker_data: check_output_and_unreported_result,
    },
    Release {
        commit: "36a32717",
        check_controller_data: |cluster| {
            assert_eq!(cluster.run("logs 1"), count_to(5000));
            assert_eq!(cluster.run("cp 1:out/model -"), count_to(100_000));
            assert_eq!(cluster.run("cp --checkpoint 2:step-7.bin -"), "weights\n");
            assert!(cluster.run("policy").contains("fair-share"));
            cluster.run("release 3 4 5 6");
            (3..=6).for_each(|job| cluster.wait_for_status(job, "COMPLETED"));
            // Job 3 needs its files, job 1's artifacts and a secret. Job 4 is a sweep, and job 5 runs `srun`.
            for (task, last_line) in [("3", "14"), ("4.1", "0.2"), ("5", "from-step")] {
                assert_eq!(cluster.run(&format!("logs {task}")).lines().last(), Some(last_line));
            }
        },
        check_worker_data: |cluster| {
            check_output_and_unreported_result(cluster);
            // Job 4 had not uploaded its artifact. Its files are in the worker's cache.
            cluster.wait_for_status(4, "COMPLETED");
            assert_eq!(cluster.run("cp 4:copy -"), "finished\n");
        },
    },
    Release {
        commit: "9a5ebef8",
        check_controller_data: check_datasets_and_results,
        check_worker_data: check_repeated_job_and_cached_dataset,
    },
    Release {
        commit: "2d8b398e",
        check_controller_data: check_snapshot_and_project,
        check_worker_data: |cluster| {
            check_repeated_job_and_cached_dataset(cluster);
            check_nested_results(cluster, 3);
        },
    },
    Release {
        commit: "9044bca7",
        check_controller_data: check_shared_and_resumed_run,
        check_worker_data: |cluster| {
            check_repeated_job_and_cached_dataset(cluster);
            check_nested_results(cluster, 3);
            // Job 6 ended while the agent was down, so only the worker has its curve.
            cluster.wait_for_status(6, "COMPLETED");
            assert_eq!(count_curve_points(cluster, 6), 3);
        },
    },
    Release {
        commit: "cc2165c3",
        check_controller_data: |cluster| {
            check_shared_and_resumed_run(cluster);
            // Job 11 continues the stored output files of job 10. Job 12 failed after a snapshot of its whole directory.
            assert_eq!(count_curve_points(cluster, 10), 2);
            cluster.run("release 11");
            cluster.run("requeue 12");
            (11..=12).for_each(|job| cluster.wait_for_status(job, "COMPLETED"));
            assert_eq!(cluster.run("cp 11:out/latest -"), "step\nstep\n");
            assert_eq!(cluster.run("cp 12:out/log -"), "step\nstep\n");
        },
        check_worker_data: |cluster| {
            // Only the worker has the output files of job 13.
            let is_served = || cluster.try_run("cp 13:out/log -").status.success();
            wait_until("the worker serves the files", is_served);
            assert_eq!(cluster.run("cp 13:out/log -"), "step\n");
            cluster.run("rerun 13 --resume --wait");
        },
    },
];

fn check_shared_and_resumed_run(cluster: &Installation) {
    check_snapshot_and_project(cluster);
    // Job 8 has a name, a curve and a grant. Job 9 is held, and continues it.
    assert_eq!(count_curve_points(cluster, 8), 3);
    let job: Value = serde_json::from_str(&cluster.run("inspect 8 -o json")).unwrap();
    assert_eq!(job["readers"][0], "*");
    cluster.run("release 9");
    cluster.wait_for_status(9, "COMPLETED");
    assert_eq!(count_curve_points(cluster, 9), 6);
    assert_eq!(cluster.run("cp --checkpoint 9:step-6.txt -"), "6\n");
}

fn check_snapshot_and_project(cluster: &Installation) {
    check_datasets_and_results(cluster);
    check_nested_results(cluster, 5);
    // Job 6 failed after a snapshot, from which its next attempt gets the artifact.
    cluster.run("requeue 6");
    cluster.wait_for_status(6, "COMPLETED");
    assert_eq!(cluster.run("cp 6:out/log -"), "step\nstep\n");
    // Job 7 has a project's options.
    assert!(cluster.run("inspect 7 -o json").contains("six"));
}

fn count_curve_points(cluster: &Installation, job: u32) -> usize {
    cluster.run(&format!("results {job} --curves -o csv")).lines().skip(1).count()
}

fn check_datasets_and_results(cluster: &Installation) {
    assert_eq!(cluster.run("cp 1:out/model -"), count_to(100_000));
    let results = cluster.run("results 2 --sort loss -o csv");
    assert!(results.lines().nth(1).unwrap().starts_with("2.1,0.1,0.1,"), "{results}");
    // Job 3 needs three datasets, a secret and a setup command. Job 4 is a model that may sleep.
    cluster.run("release 3");
    cluster.wait_for_status(3, "COMPLETED");
    assert_eq!(cluster.run("logs 3").lines().last(), Some("103007 13"));
    assert!(cluster.run("services").contains("tiny"));
    cluster.run("rerun --wait 1");
}

fn check_output_and_unreported_result(cluster: &Installation) {
    cluster.wait_for_status(3, "EXIT 3");
    cluster.run("submit --wait -- true");
    assert_eq!(cluster.run("logs 1"), "finished\n");
    assert_eq!(cluster.run("logs 3"), "unreported\n");
    // Job 2 exceeded the output limit of 1 MiB.
    let truncated = cluster.run("logs 2");
    assert!(truncated.ends_with("last\n") && !truncated.contains('\0'));
    assert!(truncated.len() > 500_000, "only {} bytes are left", truncated.len());
}

fn check_repeated_job_and_cached_dataset(cluster: &Installation) {
    check_output_and_unreported_result(cluster);
    // Job 4 had not uploaded its artifact, so it runs again.
    cluster.wait_for_status(4, "COMPLETED");
    assert_eq!(cluster.run("cp 4:copy -"), "finished\n");
    // Job 5 prints a dataset that the worker has cached. The dataset's command would now fail.
    cluster.run("release 5");
    cluster.wait_for_status(5, "COMPLETED");
    assert_eq!(cluster.run("logs 5"), "cached\n");
}

/// Checks a job that reported `{"loss": NaN, "eval": {"f1": 0.75}}`.
fn check_nested_results(cluster: &Installation, job: u32) {
    let results = cluster.run(&format!("results {job} -o csv"));
    assert!(["eval.f1", "0.75", "NaN"].iter().all(|it| results.contains(it)), "{results}");
}

fn count_to(last: u32) -> String {
    (1..=last).map(|it| it.to_string() + "\n").collect()
}

impl Release {
    fn fixture(&self, name: &str) -> PathBuf {
        root().join("tests/releases").join(self.commit).join(name)
    }
}

/// Iterates over the releases, and names each in the output of a failed test.
fn releases() -> impl Iterator<Item = &'static Release> {
    RELEASES.iter().inspect(|release| println!("release {}", release.commit))
}

#[test]
fn the_programs_print_their_version_and_feature_level() {
    let version = env!("CARGO_PKG_VERSION");
    for name in ["drigs", "drigs-controller", "drigs-worker"] {
        let path = program().with_file_name(name);
        let print = |flag| text(&Command::new(&path).arg(flag).output().unwrap());
        assert_eq!(
            print("--version").trim(),
            format!("drigs {version} (feature level {FEATURE_LEVEL})")
        );
        assert_eq!(print("-V").trim(), format!("drigs {version}"));
    }
    for command in [&["jobs"][..], &["cluster", "status"], &["worker"], &["lab", "stop"]] {
        let printed = text(&Command::new(program()).args(command).arg("-V").output().unwrap());
        assert_eq!(printed.trim(), format!("drigs {version}"), "{command:?}");
    }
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
        Installation { dir, address: reserve_address(), processes: Vec::new() }
    }

    fn unpack(archive: &Path) -> Self {
        let this = Installation::new();
        this.add(archive);
        this
    }

    fn add(&self, archive: &Path) {
        let mut tar = Command::new("tar");
        tar.arg("xzf").arg(archive).current_dir(self.dir.path());
        assert!(tar.status().unwrap().success());
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(program());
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
        let (listen, http) = (&self.address, reserve_address());
        self.spawn(&format!(
            "controller --data-dir controller --listen {listen} --http {http} --lease 6s"
        ));
        wait_until("the controller serves", || self.try_run("status").status.success());
    }

    fn start_worker(&mut self, name: &str) {
        let flags = "--gpus none --run-as agent --limits false";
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
    fn check_stored_jobs(mut self, release: &Release) {
        self.start_controller();
        let jobs: Vec<Value> = serde_json::from_str(&self.run("jobs -a -o json")).unwrap();
        let released: Vec<Value> =
            serde_json::from_slice(&fs::read(release.fixture("jobs.json")).unwrap()).unwrap();
        assert_eq!(jobs.len(), released.len());
        for (job, released) in jobs.iter().zip(&released) {
            // The wait reason depends on which workers are connected.
            for (key, value) in released.as_object().unwrap().iter().filter(|it| it.0 != "reason") {
                assert_eq!(job.get(key), Some(value), "{key} of job {}", job["job_id"]);
            }
        }
        wait_until("gpu1 is forgotten", || {
            self.try_run("worker delete gpu1 --yes").status.success()
        });
        self.start_worker("gpu2");
        (release.check_controller_data)(&self);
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
    for release in releases() {
        Installation::unpack(&release.fixture("controller.tar.gz")).check_stored_jobs(release);
    }
}

#[test]
fn a_released_backup_restores() {
    for release in releases() {
        let restored = Installation::new();
        fs::copy(release.fixture("backup.drigs"), restored.dir.path().join("backup.drigs"))
            .unwrap();
        let peers = format!("--id 1 --peers 1={}", restored.address);
        restored.run(&format!("cluster restore backup.drigs --data-dir controller {peers}"));
        // A backup lacks the key that encrypts secrets, so an administrator copies it.
        let original = Installation::unpack(&release.fixture("controller.tar.gz"));
        let keys =
            |installation: &Installation| installation.dir.path().join("controller/secret-keys");
        if keys(&original).exists() {
            fs::rename(keys(&original), keys(&restored)).unwrap();
        }
        restored.check_stored_jobs(release);
    }
}

#[test]
fn a_released_worker_directory_opens() {
    for release in releases() {
        let mut cluster = Installation::unpack(&release.fixture("worker.tar.gz"));
        if !cluster.dir.path().join("controller").exists() {
            cluster.add(&release.fixture("controller.tar.gz"));
            // The attempts' records name their output files by the path at which the worker ran.
            let relocate = r#"sed -i "s|/srv/worker|$PWD/worker|g" worker/finished/*/*.json"#;
            let mut shell = Command::new("sh");
            shell.args(["-c", relocate]).current_dir(cluster.dir.path());
            assert!(shell.status().unwrap().success());
        }
        cluster.start_controller();
        cluster.start_worker("gpu1");
        (release.check_worker_data)(&cluster);
    }
}
