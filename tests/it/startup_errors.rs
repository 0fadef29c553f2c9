//! Invalid flags and data directories: each gives a one-line error and a specific exit code, and loses no data.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use drigs_client::rpc::session::{ControllerMessage, Hello, WorkerMessage};
use drigs_core::model::{Epoch, TaskState, WorkerName};
use drigs_core::state::RegisterWorker;
use futures::StreamExt;
use test_support::wait::try_wait_until;
use uuid::Uuid;

use crate::access::open_session;
use crate::lab::{DRIGS, Lab, TIMEOUT, reserve_address, shell, text, wait_for_exit, wait_until};
use crate::mount::{Mount, copy_all, move_onto_tmpfs};

/// Runs `drigs` until it exits.
fn run_to_exit(arguments: &[&str]) -> Output {
    let child = Command::new(DRIGS)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("drigs starts");
    wait_for_exit(child)
}

/// Asserts the exit code, and that the last error line contains all of `expected`.
#[track_caller]
fn check(output: &Output, code: i32, expected: &[&str]) {
    let shown = text(output);
    let line = shown.lines().rfind(|line| line.starts_with("drigs")).unwrap_or_default();
    for word in expected {
        assert!(line.contains(word), "`{word}` is missing in the one line of:\n{shown}");
    }
    assert_eq!(output.status.code(), Some(code), "{shown}");
}

fn controller<'a>(id: &'a str, peers: &'a str, dir: &'a Path) -> Vec<&'a str> {
    let dir = dir.to_str().expect("UTF-8");
    let listen = peers.split(',').find_map(|it| it.strip_prefix(id)?.strip_prefix('='));
    let listen = listen.unwrap_or("127.0.0.1:0");
    vec![
        "controller",
        "--id",
        id,
        "--peers",
        peers,
        "--data-dir",
        dir,
        "--listen",
        listen,
        "--http",
        "127.0.0.1:0",
    ]
}

#[test]
fn wrong_flags_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let cases: &[(&[&str], &[&str])] = &[
        (&["--peers", "1=a:7070,1=b:7070"], &["--peers", "named twice"]),
        (&["--peers", "nonsense"], &["`nonsense` is not ID=HOST:PORT"]),
        (&["--peers", "1=host"], &["has no port"]),
        (&["--id", "9", "--peers", "1=a:7070"], &["--id 9 is not among"]),
        (&["--listen", "0.0.0.0:0"], &["reachable from other machines", "--token-file"]),
        (&["--lease", "10ms"], &["--lease 10ms is out of range"]),
        (&["--election-max", "100ms"], &["invalid Raft timings"]),
        (&["--token-file", "/does/not/exist"], &["/does/not/exist"]),
        (&["--token", " "], &["--token is empty"]),
        (&["--token", "a", "--token-file", "b"], &["--token and --token-file"]),
        (&["--id", "0"], &["--id 0", "numbered from 1"]),
        (&["--max-feature-level", "99"], &["--max-feature-level 99 is out of range: 31 to"]),
        (&["--max-feature-level", "30"], &["--max-feature-level 30 is out of range: 31 to"]),
        (&["--no-such-flag"], &["--no-such-flag"]),
    ];
    for (flags, expected) in cases {
        let mut arguments = vec!["controller", "--data-dir", dir];
        arguments.extend_from_slice(flags);
        check(&run_to_exit(&arguments), 2, expected);
    }
    let cases: &[(&[&str], &[&str])] = &[
        (&["--gpus", "two"], &["--gpus", "simulated:2xT4"]),
        (&["--gpus", "simulated:0xT4"], &["the count must be 1 to 64"]),
        (&["--name", "a b"], &["--name", "is not a valid name"]),
        (&["--label", "rack"], &["not KEY=VALUE"]),
        (&["--memory", "lots"], &["--memory", "amount of memory"]),
        (&["--memory", "0"], &["--memory 0B is too small; the minimum is 1M"]),
        (&["--log-limit", "0"], &["--log-limit 0B is too small; the minimum is 1M"]),
        (&["--cpus", "0"], &["--cpus 0 is out of range"]),
        (&["--run-as", "no-such"], &["--run-as: user `no-such` does not exist on this machine"]),
        (&["--prolog", "/no/such"], &["--prolog: /no/such"]),
        (&["--epilog", "/"], &["--epilog: / is not a file"]),
        (&["--hook-timeout", "soon"], &["--hook-timeout"]),
        (&["--join", ","], &["--join is empty"]),
    ];
    for (flags, expected) in cases {
        let mut arguments = vec!["worker", "--data-dir", dir];
        arguments.extend_from_slice(flags);
        check(&run_to_exit(&arguments), 2, expected);
    }
    let cases: &[(&[&str], &[&str])] = &[
        (&["--user", ""], &["--user", "the user's name is empty"]),
        (&["--user", "a\nb"], &["--user", "the user's name contains a"]),
        (&["--key", ""], &["--key"]),
    ];
    for (flags, expected) in cases {
        let arguments = [&["submit"], *flags, &["--", "true"]].concat();
        check(&run_to_exit(&arguments), 2, expected);
    }
}

#[test]
fn standalone_programs_report_usage_errors_in_one_line() {
    for program in ["drigs-controller", "drigs-worker"] {
        let path = Path::new(DRIGS).with_file_name(program);
        for word in ["--no-such-flag", "word"] {
            let output = Command::new(&path).arg(word).output().expect("the program starts");
            check(&output, 2, &[program, word]);
            assert_eq!(text(&output).lines().count(), 1, "{}", text(&output));
        }
    }
}

#[test]
fn the_connection_error_lists_the_addresses_tried() {
    let output = run_to_exit(&["-H", "127.0.0.1:1", "--deadline", "1s", "jobs"]);
    check(&output, 4, &["127.0.0.1:1", "DRIGS_CONTROLLERS"]);
}

#[test]
fn a_forming_cluster_names_its_missing_members() {
    let dir = tempfile::tempdir().unwrap();
    let address = reserve_address();
    let peers = format!("1={address},2=127.0.0.1:1");
    let mut waiting = Command::new(DRIGS)
        .args(controller("1", &peers, dir.path()))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let ask = || run_to_exit(&["-H", &address, "--deadline", "2s", "jobs"]);
    let mut output = None;
    let named = try_wait_until("the error names a missing member", TIMEOUT, || {
        text(output.insert(ask())).contains("cannot contact")
    });
    let status = run_to_exit(&["-H", &address, "cluster", "status"]);
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    let awaited = "cannot contact controller 2 at 127.0.0.1:1";
    check(&output.expect("asked at least once"), 4, &["has not joined a cluster yet", awaited]);
    named.unwrap();
    let printed = text(&status);
    let is_unreachable = |line: &str| line.contains(" 127.0.0.1:1 ") && line.contains(" no ");
    assert!(printed.contains(awaited) && printed.lines().any(is_unreachable), "{printed}");
    assert_eq!(status.status.code(), Some(4), "{printed}");
}

#[test]
fn a_data_directory_belongs_to_one_process_one_node_and_one_cluster() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1", "--cpus", "2"]);
    let words: Vec<String> = lab.command("controller-1");
    let peers = words[words.iter().position(|it| it == "--peers").unwrap() + 1].clone();
    let dir = lab.lab_dir().join("controller-1");
    let pid = lab.pid("controller-1").to_string();

    // A second controller on the same directory. The port differs, so only the directory conflicts.
    let free = "1=127.0.0.1:0";
    check(&run_to_exit(&controller("1", free, &dir)), 1, &["in use", &pid]);
    // A second worker on a worker's directory.
    let worker_dir = lab.lab_dir().join("worker-1");
    let output = run_to_exit(&[
        "worker",
        "--join",
        "127.0.0.1:1",
        "--data-dir",
        worker_dir.to_str().unwrap(),
    ]);
    check(&output, 1, &["another worker already uses"]);

    // A controller on the directory of another id.
    lab.kill("controller-1");
    check(&run_to_exit(&controller("2", "2=127.0.0.1:0", &dir)), 78, &["controller 1"]);
    lab.restart("controller-1");

    // A worker of another cluster is rejected.
    let other = Lab::start(&["--workers", "1"]);
    let other_dir = other.lab_dir().join("worker-1");
    wait_until("the worker has stored its cluster id", || {
        let identity = fs::read_to_string(other_dir.join("worker.json")).unwrap();
        !identity.contains(r#""cluster_id": null"#)
    });
    let mut agent = lab.command("worker-1");
    let copy = lab.dir.path().join("foreign");
    fs::create_dir(&copy).unwrap();
    move_identity(&other_dir, &copy);
    replace(&mut agent, "--data-dir", copy.to_str().unwrap());
    replace(&mut agent, "--name", "foreign");
    let agent: Vec<&str> = agent[1..].iter().map(String::as_str).collect();
    check(&run_to_exit(&agent), 1, &["belongs to cluster"]);

    // The cluster still works.
    let job = lab.submit(shell("after", "true"));
    lab.wait_for_state(job, TaskState::Completed);
    assert!(peers.starts_with("1="));
}

#[test]
fn a_mistyped_data_directory_is_named_and_left_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let (missing, others) = (dir.path().join("missing"), dir.path().join("others"));
    fs::create_dir(&others).unwrap();
    fs::write(others.join("thesis.tex"), "").unwrap();
    fs::set_permissions(&others, fs::Permissions::from_mode(0o755)).unwrap();
    let path = |dir: &Path| dir.to_str().unwrap().to_owned();
    for wrong in [&missing, &others].map(|dir| path(dir)) {
        let stopped = run_to_exit(&["worker", "stop-all", "--data-dir", &wrong]);
        check(&stopped, 1, &[&wrong, "is not a worker's data directory", "--data-dir"]);
    }
    let file = path(&others.join("thesis.tex"));
    for (wrong, why) in
        [(path(&others), "not a worker's data directory"), (file, "Not a directory")]
    {
        let started = run_to_exit(&["worker", "--join", "127.0.0.1:1", "--data-dir", &wrong]);
        check(&started, 1, &[&wrong, why]);
    }
    assert!(!missing.exists());
    assert_eq!(fs::read_dir(&others).unwrap().count(), 1);
    assert_eq!(fs::metadata(&others).unwrap().permissions().mode() & 0o777, 0o755);
}

/// Copies `worker.json` and clears its `home` field, as an operator does after moving the data directory.
fn move_identity(from: &Path, to: &Path) {
    let text = fs::read_to_string(from.join("worker.json")).unwrap();
    let mut identity: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert!(identity["home"].is_u64(), "worker.json has no `home`: {text}");
    identity["home"] = serde_json::Value::Null;
    fs::write(to.join("worker.json"), identity.to_string()).unwrap();
}

#[test]
fn a_second_agent_with_the_same_identity_is_rejected() {
    let mut lab = Lab::start(&["--workers", "1"]);
    let copy = lab.dir.path().join("copy");
    fs::create_dir(&copy).unwrap();
    let original = lab.lab_dir().join("worker-1");
    fs::copy(original.join("worker.json"), copy.join("worker.json")).unwrap();
    let mut agent = lab.command("worker-1");
    replace(&mut agent, "--data-dir", copy.to_str().unwrap());
    let agent: Vec<&str> = agent[1..].iter().map(String::as_str).collect();
    check(&run_to_exit(&agent), 78, &["copied from another data directory", "worker.json"]);
    // The copy is marked as moved while the original still runs.
    move_identity(&original, &copy);
    if test_support::is_extended() {
        // The agent retries for 45 s before it exits.
        check(&run_to_exit(&agent), 1, &["already connected", "worker.json"]);
    } else {
        lab.change_command("worker-1", "copy", &[("--data-dir", copy.to_str().unwrap())]);
        lab.restart("copy");
        wait_until("the copy is rejected", || {
            lab.log("copy")
                .lines()
                .any(|line| line.contains("already connected") && line.contains("worker.json"))
        });
    }
    let job = lab.submit(shell("after", "true"));
    lab.wait_for_state(job, TaskState::Completed);
}

#[test]
fn a_corrupt_database_stops_only_its_controller() {
    for (file, name) in [("log.db", "log.db"), ("state", "")] {
        let mut lab = Lab::start(&["--controllers", "3", "--workers", "1", "--cpus", "2"]);
        let before = lab.submit(shell("before", "true"));
        lab.wait_for_state(before, TaskState::Completed);
        lab.kill("controller-3");
        let dir = lab.lab_dir().join("controller-3");
        let path = find(&dir, file);
        let mut bytes = fs::read(&path).unwrap();
        bytes[..100].fill(0xA5);
        fs::write(&path, bytes).unwrap();
        // A write-ahead log that still holds the damaged page would heal it.
        let real = path.canonicalize().unwrap();
        for suffix in ["-wal", "-shm"] {
            let beside = format!("{}{suffix}", real.display());
            assert!(fs::remove_file(&beside).is_ok() || !Path::new(&beside).exists());
        }
        let output = wait_for_exit(lab.spawn("controller-3", &[]));
        assert_eq!(output.status.code(), Some(78), "the exit code tells systemd not to restart");
        let log = fs::read_to_string(lab.lab_dir().join("controller-3.log")).unwrap();
        let last = log.lines().rfind(|line| line.starts_with("drigs")).unwrap_or_default();
        assert!(last.contains(name) && last.contains(".db"), "{last}");
        let after = lab.submit(shell("after", "true"));
        lab.wait_for_state(after, TaskState::Completed);
    }
}

/// Clears `home` in `node.json`, as the error about a copied directory instructs.
fn mark_as_moved(dir: &Path) {
    let path = dir.join("node.json");
    let mut identity: serde_json::Value =
        serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
    identity["home"] = serde_json::Value::Null;
    fs::write(&path, identity.to_string()).unwrap();
}

#[test]
fn a_controller_exits_on_a_full_disk_and_recovers_with_free_space() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("needs root");
    }
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1", "--cpus", "2"]);
    let victim = format!("controller-{}", lab.leader());
    lab.kill(&victim);
    let dir = lab.lab_dir().join(&victim);
    let kept = lab.dir.path().join("kept");
    let Some(mount) = move_onto_tmpfs(&dir, &kept, "12m") else { return };
    mark_as_moved(&dir);
    let starts = |lab: &Lab| lab.log(&victim).matches("controller started").count();
    let before = starts(&lab);
    lab.restart(&victim);
    wait_until("the controller has opened its databases", || starts(&lab) > before);
    wait_until("the cluster serves", || {
        lab.wait(drigs_client::api::Api::cluster(&lab.client)).is_ok()
    });
    let filler = mount.fill();
    let pid = lab.pid(&victim);
    wait_until("the controller exits on the full disk", || {
        lab.submit(shell("more", &format!("true {}", "x".repeat(20_000))));
        !crate::lab::alive(pid)
    });
    let log = fs::read_to_string(lab.lab_dir().join(format!("{victim}.log"))).unwrap();
    assert!(log.contains("using the controller's reserve"), "{log}");
    let last = log.lines().rfind(|line| line.starts_with("drigs")).unwrap_or_default();
    assert!(last.contains("full") || last.contains("space"), "{last}");
    fs::remove_file(&filler).unwrap();
    lab.kill(&victim);
    lab.restart(&victim);
    wait_until("the controller has caught up", || {
        let view = lab.wait(drigs_client::api::Api::cluster(&lab.client));
        view.is_ok_and(|view| view.members.iter().all(|it| it.has_caught_up(50)))
    });
    lab.kill(&victim);
}

#[test]
fn jobs_avoid_a_worker_while_its_disk_is_full() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("needs root");
    }
    let mut lab = Lab::start(&["--workers", "2", "--cpus", "2"]);
    // With protection, the worker does not wait for a failed write; `tests/machines/test_disks.py` has that case.
    assert!(lab.drigs(&["settings", "set", "--protection", "false"]).status.success());
    let Some(mount) = move_worker_onto_tmpfs(&mut lab, "worker-1") else { return };
    let filler = mount.fill();

    // The jobs have no retries, so a failed start must not count against them.
    let jobs: Vec<_> = (0..20).map(|it| lab.submit(shell(&format!("job-{it}"), "true"))).collect();
    for job in jobs {
        lab.wait_for_state(job, TaskState::Completed);
    }
    let unhealthy = lab.worker("worker-1");
    let reason = unhealthy.reason.unwrap_or_default();
    assert_eq!(unhealthy.status, "UNHEALTHY", "{reason}");
    assert!(reason.contains("No space left") && reason.contains("worker-1"), "{reason}");
    let printed = text(&lab.drigs(&["worker", "drain", "worker-2"]));
    let waits = lab.submit(shell("waits", "true"));
    wait_until("explain shows the worker's problem", || {
        text(&lab.drigs(&["explain", &waits.to_string()])).contains("not accepting jobs: cannot")
    });
    let resumed = lab.drigs(&["worker", "resume", "worker-2"]);
    assert!(resumed.status.success(), "{printed}\n{}", text(&resumed));
    lab.wait_for_state(waits, TaskState::Completed);
    fs::remove_file(filler).unwrap();
    wait_until("the worker is healthy again", || lab.worker("worker-1").status == "READY");
    let drained = lab.drigs(&["worker", "drain", "worker-2"]);
    assert!(drained.status.success(), "{}", text(&drained));
    let last = lab.submit(shell("last", "true"));
    lab.wait_for_state(last, TaskState::Completed);
    // Stop the worker before its disk is unmounted.
    lab.kill("worker-1");
}

/// A worker follows a new leader only after persisting its term. While that write fails, the worker and its jobs keep running.
#[test]
fn a_worker_waits_until_it_can_persist_the_new_leader() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1", "--cpus", "2"]);
    let (agent, log) = (lab.pid("worker-1"), lab.lab_dir().join("worker-1.log"));
    let go = lab.dir.path().join("go");
    let script = format!("until [ -e '{}' ]; do sleep 0.01; done", go.display());
    let job = lab.submit(shell("goes on", &script));
    lab.wait_for_state(job, TaskState::Running);
    let spare = lab.lab_dir().join("worker-1/worker.json.new");
    // The worker creates this file again whenever the leader changes.
    wait_until("a directory takes the file's place", || {
        assert!(fs::remove_file(&spare).is_ok() || !spare.is_dir());
        fs::create_dir(&spare).is_ok()
    });

    let leader = format!("controller-{}", lab.leader());
    lab.kill(&leader);
    lab.restart(&leader);
    wait_until("the worker logs the failed write", || {
        let log = fs::read_to_string(&log).unwrap();
        log.contains("no session with a controller") && log.contains("cannot write")
    });
    assert!(crate::lab::alive(agent));
    fs::remove_dir(&spare).unwrap();
    wait_until("the worker is ready again", || lab.worker("worker-1").status == "READY");
    fs::write(&go, "").unwrap();
    lab.wait_for_state(job, TaskState::Completed);
    assert_eq!((lab.pid("worker-1"), lab.task(job, 0).attempt), (agent, 1));
    let next = lab.submit(shell("next", "true"));
    lab.wait_for_state(next, TaskState::Completed);
}

/// Restarts a worker with its data directory on a small tmpfs.
pub fn move_worker_onto_tmpfs(lab: &mut Lab, name: &str) -> Option<Mount> {
    lab.kill(name);
    let dir = lab.lab_dir().join(name);
    let mount = move_onto_tmpfs(&dir, &lab.dir.path().join("kept"), "4m")?;
    // Mark the directory as moved rather than copied.
    let identity = fs::read_to_string(dir.join("worker.json")).unwrap();
    let mut identity: serde_json::Value = serde_json::from_str(&identity).unwrap();
    identity["home"] = serde_json::Value::Null;
    fs::write(dir.join("worker.json"), identity.to_string()).unwrap();
    let restarted = Instant::now();
    lab.restart(name);
    // The worker stays READY while the killed agent's lease lasts, so wait for a heartbeat of the new agent.
    wait_until("the worker is ready again", || {
        let elapsed = restarted.elapsed();
        let worker = lab.worker(name);
        worker.status == "READY"
            && worker.heard_ms_ago.is_some_and(|ago| Duration::from_millis(ago + 1) < elapsed)
    });
    Some(mount)
}

/// Returns the first message of a worker whose clock is an hour behind.
fn late_hello() -> Hello {
    let hour = 3_600_000;
    Hello {
        reserved_memory: Default::default(),
        is_pinned: false,
        registration: RegisterWorker {
            uuid: Uuid::new_v4(),
            name: WorkerName::from("late"),
            epoch: Epoch(1),
            address: String::from("late"),
            version: String::from("test"),
            cpus: drigs_core::model::MilliCpus::from_cores(1),
            memory: drigs_core::model::Bytes::from_gib(1),
            gpus: Vec::new(),
            labels: std::collections::BTreeMap::new(),
            backends: [drigs_core::model::Backend::Native].into(),
            ephemeral: false,
            lease: None,
            topology: None,
            leaves_at: None,
            capabilities: drigs_core::model::Capabilities::ALL,
            tenancy: Default::default(),
        },
        incarnation: Uuid::new_v4(),
        cluster_id: None,
        owed: Vec::new(),
        clock: jiff::Timestamp::now().as_millisecond() as u64 - hour,
    }
}

#[test]
fn a_worker_below_the_floor_is_refused() {
    use drigs_core::model::Capabilities;
    let (lab, mut hello) = (Lab::start(&["--workers", "1"]), late_hello());
    hello.registration.capabilities = Capabilities::ALL.without(Capabilities::RESULT_LOGS);
    let answer = lab.wait(async {
        let mut session = open_session(&lab.controllers, &lab.token).await.unwrap();
        session.outbound.send(WorkerMessage::Hello(Box::new(hello))).await.unwrap();
        session.inbound.next().await.unwrap().unwrap()
    });
    let ControllerMessage::Refused { reason, retry: false } = answer else { panic!("{answer:?}") };
    assert!(reason.contains("need 0.7.0 or later: install their release"), "{reason}");
    assert!(!lab.run_ok(&["workers"]).contains("late"));
}

#[test]
fn a_worker_with_clock_skew_is_ready_with_a_warning() {
    let lab = Lab::start(&["--workers", "1"]);
    let (address, token, hello) = (lab.controllers.clone(), lab.token.clone(), late_hello());
    let session = lab.wait(async {
        let mut session = open_session(&address, &token).await.unwrap();
        session.outbound.send(WorkerMessage::Hello(Box::new(hello))).await.unwrap();
        let welcome = session.inbound.next().await.unwrap().unwrap();
        assert!(matches!(welcome, ControllerMessage::Welcome(_)), "{welcome:?}");
        session
    });
    let late = lab.worker("late");
    assert_eq!(late.status, "READY");
    let reason = late.reason.unwrap();
    assert!(reason.contains("clock") && reason.contains("behind"), "{reason}");
    drop(session);
}

fn replace(words: &mut [String], flag: &str, value: &str) {
    let index = words.iter().position(|word| word == flag).expect("the flag is there");
    words[index + 1] = value.to_owned();
}

/// The first database below `dir` whose name contains `part`.
fn find(dir: &Path, part: &str) -> std::path::PathBuf {
    let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    names.sort();
    let fits = |path: &&std::path::PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        name.contains(part) && name.ends_with(".db")
    };
    names.iter().find(fits).unwrap_or_else(|| panic!("no {part} in {names:?}")).clone()
}

#[test]
fn a_new_worker_takes_over_no_jobs_of_another() {
    let mut lab = Lab::start(&["--workers", "1"]);
    let pid_file = lab.dir.path().join("pid");
    let job =
        lab.submit(shell("long", &format!("echo $$ > {}; exec sleep 1000", pid_file.display())));
    lab.wait_for_state(job, TaskState::Running);
    wait_until("the job has written its pid", || {
        fs::read_to_string(&pid_file).is_ok_and(|it| it.ends_with('\n'))
    });
    let job_is_alive = || {
        let pid = fs::read_to_string(&pid_file).unwrap();
        let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        !stat.is_empty() && !stat.contains(") Z ")
    };

    // An operator copies a worker's directory to set up a second worker.
    let (original, copy) = (lab.lab_dir().join("worker-1"), lab.dir.path().join("copy"));
    fs::create_dir(&copy).unwrap();
    copy_all(&original, &copy);
    fs::remove_file(copy.join("worker.json")).unwrap();
    let mut agent = lab.command("worker-1");
    replace(&mut agent, "--data-dir", copy.to_str().unwrap());
    replace(&mut agent, "--name", "copy");
    let agent: Vec<&str> = agent[1..].iter().map(String::as_str).collect();
    check(&run_to_exit(&agent), 78, &["jobs run from it", "an empty directory"]);
    assert!(job_is_alive());

    // The data directory is lost, and with it every record of the job.
    lab.kill("worker-1");
    fs::remove_dir_all(&original).unwrap();
    lab.restart("worker-1");
    wait_until("the orphaned job is killed", || !job_is_alive());
}
