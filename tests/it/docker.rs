//! Jobs in containers, with a Docker daemon that the tests start themselves.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    process::{Child, Command, Stdio},
};

use drigs_core::model::{
    Backend, Bytes, Container, Distribution, JobSpec, Launcher, Pull, Retry, TaskState,
};
use tempfile::TempDir;

use crate::lab::{Lab, lines, shell, wait_until};

const IMAGE: &str = "drigs-test-busybox";
/// A stand-in for `torchrun` that prints its arguments and executes the job's program.
const TORCHRUN: &str =
    "#!/bin/sh\necho $@\nwhile [ $1 != --no_python ]; do shift; done\nshift\nexec \"$@\"\n";

/// A daemon with one small image. Its containers have no network.
struct Daemon {
    dir: TempDir,
    process: Child,
}

impl Daemon {
    /// Reports a skipped test and returns `None` if dockerd cannot run.
    fn start() -> Option<Daemon> {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("needs root");
            return None;
        }
        if !Path::new("/bin/busybox").exists() {
            test_support::skip("needs busybox: apt-get install busybox-static");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let Ok(process) = spawn_dockerd(dir.path()) else {
            test_support::skip("needs dockerd: apt-get install docker.io");
            return None;
        };
        let mut daemon = Daemon { dir, process };
        wait_until("dockerd answers or ends", || {
            daemon.docker(&["version"]).is_some() || daemon.process.try_wait().unwrap().is_some()
        });
        if daemon.docker(&["version"]).is_none() {
            let log = fs::read_to_string(daemon.dir.path().join("log")).unwrap_or_default();
            test_support::skip(&format!(
                "dockerd cannot run here: {}",
                log.lines().last().unwrap_or("no output")
            ));
            return None;
        }
        daemon.import_busybox();
        Some(daemon)
    }

    fn host(&self) -> String {
        format!("unix://{}/docker.sock", self.dir.path().display())
    }

    /// Runs `docker` and returns its stdout if it succeeds.
    fn docker(&self, words: &[&str]) -> Option<String> {
        let output =
            Command::new("docker").env("DOCKER_HOST", self.host()).args(words).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn import_busybox(&self) {
        let root = self.dir.path().join("root");
        fs::create_dir_all(root.join("bin")).unwrap();
        fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
        for name in ["sh", "sleep", "cat"] {
            symlink("busybox", root.join("bin").join(name)).unwrap();
        }
        let torchrun = root.join("bin/torchrun");
        fs::write(&torchrun, TORCHRUN).unwrap();
        fs::set_permissions(torchrun, fs::Permissions::from_mode(0o755)).unwrap();
        let archive = self.dir.path().join("root.tar");
        let packed =
            Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(&archive).arg(".").status();
        assert!(packed.unwrap().success());
        self.docker(&["import", &archive.to_string_lossy(), IMAGE]).expect("the image is imported");
    }

    fn containers(&self) -> usize {
        self.docker(&["ps", "--all", "--quiet"]).expect("dockerd answers").lines().count()
    }

    fn lab(&self, controllers: &str) -> Lab {
        let flags = ["--controllers", controllers, "--workers", "1"];
        Lab::start_with(&flags, &[("DOCKER_HOST", &self.host())])
    }

    fn restart(&mut self) {
        self.stop();
        self.process = spawn_dockerd(self.dir.path()).unwrap();
        wait_until("dockerd answers again", || self.docker(&["version"]).is_some());
    }

    fn stop(&mut self) {
        if self.process.try_wait().unwrap().is_none() {
            crate::lab::signal(self.process.id(), "TERM");
        }
        self.process.wait().unwrap();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.stop();
    }
}

fn spawn_dockerd(dir: &Path) -> std::io::Result<Child> {
    let path = |name: &str| dir.join(name).display().to_string();
    let log = fs::File::options().create(true).append(true).open(dir.join("log"))?;
    Command::new("dockerd")
        .args(["--data-root", &path("data"), "--exec-root", &path("exec")])
        .args(["--pidfile", &path("pid"), "--host", &format!("unix://{}", path("docker.sock"))])
        .args(["--iptables=false", "--ip6tables=false", "--bridge=none"])
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
}

/// Returns a job that runs `script` in a container with the lab's directory mounted.
fn in_container(lab: &Lab, script: &str) -> JobSpec {
    let dir = lab.dir.path().display().to_string();
    let container = Container {
        image: IMAGE.to_owned(),
        volumes: [(dir.clone(), dir)].into(),
        ..Container::default()
    };
    JobSpec {
        backend: Backend::Docker,
        container: Some(Box::new(container)),
        ..shell("contained", script)
    }
}

#[test]
fn report_41_43_45_51_52_jobs_in_containers_are_jobs_like_others() {
    let Some(mut daemon) = Daemon::start() else { return };
    let mut lab = daemon.lab("3");

    // Output and exit code survive an outage of the agent and all controllers.
    let file = lab.dir.path().join("witness");
    let script = format!(
        "echo $DRIGS_ATTEMPT_ID $KEY >> '{0}'; while [ ! -e '{0}.go' ]; do sleep 0.1; done; echo done; exit 3",
        file.display()
    );
    let mut spec = in_container(&lab, &script);
    spec.env.insert("KEY".to_owned(), "secret".to_owned());
    let job = lab.submit(spec);
    wait_until("the job runs", || lines(&file).len() == 1);
    assert_eq!(lines(&file), [format!("{job}.0.1 secret")]);
    let all = ["worker-1", "controller-1", "controller-2", "controller-3"];
    all.iter().for_each(|name| lab.kill(name));
    fs::write(file.with_extension("go"), "").unwrap();
    wait_until("the container exits during the outage", || daemon.containers() == 0);
    all.iter().for_each(|name| lab.restart(name));
    lab.wait_for_state(job, TaskState::Failed);
    assert_eq!(lab.task(job, 0).ended.unwrap().exit_code, Some(3));
    assert_eq!(lab.run_ok(&["logs", &job.to_string()]), "done\n");

    // A cancelled container that ignores SIGTERM is removed after its grace period.
    let mut spec = in_container(&lab, "trap '' TERM; echo up; while true; do sleep 0.1; done");
    spec.stop.grace = drigs_core::model::Millis::from_secs(1);
    let job = lab.submit(spec);
    wait_until("the job runs", || lab.drigs(&["logs", &job.to_string()]).stdout == b"up\n");
    lab.run_ok(&["cancel", &job.to_string()]);
    lab.wait_for_state(job, TaskState::Cancelled);
    assert_eq!(daemon.containers(), 0, "a finished job leaves no container");

    // Docker's own error message reaches the user.
    let mut spec = in_container(&lab, "true");
    spec.container.as_mut().unwrap().image = "No/Image".to_owned();
    let job = lab.submit(spec);
    lab.wait_for_state(job, TaskState::Failed);
    let ended = lab.task(job, 0).ended.unwrap();
    assert_eq!(ended.reason, "START_FAILED");
    assert!(ended.message.unwrap().contains("must be lowercase"));

    // A missing image with the pull policy `never`.
    let mut spec = in_container(&lab, "true");
    let container = spec.container.as_mut().unwrap();
    (container.image, container.pull) = ("not-here".to_owned(), Pull::Never);
    let job = lab.submit(spec);
    lab.wait_for_state(job, TaskState::Failed);
    assert!(lab.task(job, 0).ended.unwrap().message.unwrap().contains("No such image"));

    // Ulimits and the size of /dev/shm.
    let mut spec = in_container(&lab, "ulimit -n; busybox df -m /dev/shm | busybox tail -n 1");
    let container = spec.container.as_mut().unwrap();
    container.shm_size = Some(Bytes::from_mib(96));
    container.ulimits.insert("nofile".to_owned(), 77);
    let job = lab.submit(spec);
    lab.wait_for_state(job, TaskState::Completed);
    let output = lab.run_ok(&["logs", &job.to_string()]);
    assert!(output.starts_with("77\n") && output.contains(" 96 "), "{output}");

    // All ranks of a node are in one container, where `torchrun` starts them.
    let distribution = Distribution {
        mode: "ddp".to_owned(),
        world_size: 2,
        master_addr: None,
        master_port: None,
        launcher: Launcher::Torchrun,
        ..Distribution::default()
    };
    let job = lab.submit(JobSpec {
        backend: Backend::Distributed,
        distribution: Some(Box::new(distribution)),
        ..in_container(&lab, "echo $DRIGS_NODE of $DRIGS_NODES")
    });
    lab.wait_for_state(job, TaskState::Completed);
    let output = lab.run_ok(&["logs", &job.to_string()]);
    assert!(output.starts_with("--nnodes 1 --node_rank 0 --nproc_per_node 2"), "{output}");
    assert!(output.ends_with("\n0 of 1\n"), "{output}");

    // A daemon restart kills the containers. Their jobs restart without using a retry.
    let file = lab.dir.path().join("again");
    let script = format!(
        "echo $DRIGS_ATTEMPT_ID >> '{0}'; while [ ! -e '{0}.go' ]; do sleep 0.1; done",
        file.display()
    );
    let job = lab.submit(JobSpec { retry: Retry::default(), ..in_container(&lab, &script) });
    wait_until("the job runs", || lines(&file).len() == 1);
    daemon.restart();
    wait_until("the job runs again", || lines(&file).len() == 2);
    fs::write(file.with_extension("go"), "").unwrap();
    lab.wait_for_state(job, TaskState::Completed);

    // A container that loses access to its GPUs is recreated, also without using a retry.
    let lost =
        "[ $DRIGS_ATTEMPT = 2 ] || { echo Failed to initialize NVML: Unknown Error; exit 1; }";
    let job = lab.submit(in_container(&lab, lost));
    lab.wait_for_state(job, TaskState::Completed);

    // Docker can miss an OOM kill at a container's very start or end (containerd/containerd#8180). So the job waits for it at both.
    let exceed_memory = |status: &str| {
        let step = tempfile::tempdir_in(lab.dir.path()).unwrap().keep();
        let wait = |name| format!("until [ -e '{}/{name}' ]; do sleep 0.1; done", step.display());
        let (start, end) = (wait("start"), wait("oom"));
        let script = format!("{start}; busybox tail /dev/zero; code=$?; {end}; exit {status}");
        let mut spec = in_container(&lab, &script);
        spec.request.memory = Bytes::from_mib(64);
        let job = lab.submit(spec);
        for event in ["start", "oom"] {
            let filter = format!("--filter=event={event}");
            wait_until(&format!("Docker reports the container's {event}"), || {
                let events = daemon.docker(&["events", "--since=1", "--until=0s", &filter]);
                events.is_some_and(|it| it.contains(&format!("name=drigs-{job}.")))
            });
            fs::write(step.join(event), "").unwrap();
        }
        job
    };
    let job = exceed_memory("$code");
    lab.wait_for_state(job, TaskState::Failed);
    assert_eq!(lab.task(job, 0).ended.unwrap().reason, "OUT_OF_MEMORY_HOST");
    let job = exceed_memory("0");
    lab.wait_for_state(job, TaskState::Completed);
    assert!(
        lab.task(job, 0).ended.unwrap().message.unwrap().contains("OOM killer killed a process")
    );
}

#[test]
fn a_container_of_a_uid_without_an_account_has_a_name_and_a_home() {
    let Some(daemon) = Daemon::start() else { return };
    let env = [("DOCKER_HOST", &*daemon.host()), ("DRIGS_RUN_AS", "nobody")];
    let lab = Lab::start_with(&["--workers", "1"], &env);
    let job = lab.submit(in_container(
        &lab,
        "busybox cp /bin/busybox $HOME && $HOME/busybox echo $USER $LOGNAME",
    ));
    lab.wait_for_state(job, TaskState::Completed);
    assert_eq!(lab.run_ok(&["logs", &job.to_string()]), "nobody nobody\n");
}

#[test]
fn a_volume_needs_the_rights_of_the_jobs_account() {
    let Some(daemon) = Daemon::start() else { return };
    let env = [("DOCKER_HOST", &*daemon.host()), ("DRIGS_RUN_AS", "nobody")];
    let lab = Lab::start_with(&["--workers", "1"], &env);
    let top = tempfile::tempdir().unwrap();
    let (home, link) = (top.path().join("home"), top.path().join("link"));
    fs::create_dir_all(home.join("results")).unwrap();
    fs::write(home.join("results/table"), "plum").unwrap();
    symlink(home.join("results"), &link).unwrap();
    let read = |volume: &Path| {
        let volume = format!("{}:/x", volume.display());
        let words =
            ["run", "--container", IMAGE, "--volume", &volume, "--", "busybox", "cat", "/x/table"];
        crate::lab::text(&lab.drigs(&words))
    };
    fs::set_permissions(top.path(), fs::Permissions::from_mode(0o755)).unwrap();
    assert!(read(&link).contains("plum"));
    fs::set_permissions(&home, fs::Permissions::from_mode(0o700)).unwrap();
    for volume in
        [home.join("results"), link, top.path().join("none/../home/results"), home.join("new")]
    {
        let printed = read(&volume);
        assert!(
            printed.contains("that nobody can reach") && !printed.contains("plum"),
            "{printed}"
        );
    }
    assert!(!home.join("new").exists());
}

#[test]
fn a_slow_docker_that_is_installed_later_is_used() {
    let tools = tempfile::tempdir().unwrap();
    let lab = Lab::start_with(&["--workers", "1"], &[("PATH", tools.path().to_str().unwrap())]);
    let job = lab.submit(in_container(&lab, "true"));
    let docker = tools.path().join("docker");
    fs::write(&docker, "#!/bin/sh\ncase $* in *Server.Version*) /bin/sleep 6;; esac\n").unwrap();
    fs::set_permissions(docker, fs::Permissions::from_mode(0o755)).unwrap();
    lab.wait_for_state(job, TaskState::Completed);
}

#[test]
fn only_a_failure_of_the_daemon_is_the_workers() {
    let Some(mut daemon) = Daemon::start() else { return };
    let lab = daemon.lab("1");
    let failure = |spec| {
        let job = lab.submit(spec);
        lab.wait_for_state(job, TaskState::Failed);
        lab.task(job, 0).ended.unwrap()
    };

    let mut spec = in_container(&lab, "true");
    spec.container.as_mut().unwrap().image = format!("{}/image", crate::lab::reserve_address());
    let ended = failure(spec);
    assert_eq!(ended.reason, "START_FAILED");
    assert!(ended.message.unwrap().contains("connection refused"));

    for code in [1, 125] {
        let script = format!("echo failed to connect to the docker API; exit {code}");
        let ended = failure(in_container(&lab, &script));
        assert_eq!((ended.reason.as_str(), ended.exit_code), ("EXIT", Some(code)));
    }

    daemon.stop();
    let job = lab.submit(in_container(&lab, "echo $DRIGS_ATTEMPT"));
    wait_until("the worker notices", || lab.log("worker-1").contains("cannot use Docker"));
    lab.wait_for_state(lab.submit(shell("native", "true")), TaskState::Completed);
    daemon.restart();
    lab.wait_for_state(job, TaskState::Completed);
    assert!(lab.run_ok(&["logs", &job.to_string()]).trim().parse::<u32>().unwrap() > 1);
}

#[test]
fn metrics_are_those_of_the_container_and_not_of_the_docker_client() {
    let Some(daemon) = Daemon::start() else { return };
    let lab = daemon.lab("1");
    lab.wait_for_feature_level();
    let job = lab.submit(in_container(&lab, "trap exit TERM; while true; do :; done"));
    let total = || {
        let detail = lab.run_ok(&["inspect", &job.to_string(), "-o", "json"]);
        serde_json::from_str::<serde_json::Value>(&detail).unwrap()["metrics"]["total"].take()
    };
    wait_until("the container has used a CPU second", || {
        total()["cpu_seconds"].as_f64() > Some(1.0)
    });
    lab.run_ok(&["cancel", &job.to_string()]);
    lab.wait_for_state(job, TaskState::Cancelled);
    let total = total();
    assert!(total["cpu_seconds"].as_f64() > Some(1.0), "{total}");
    assert!(total["peak_memory_bytes"].as_u64().unwrap() < Bytes::from_mib(8).0, "{total}");
}
