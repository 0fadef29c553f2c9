//! Failures of real controller and worker processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    path::PathBuf,
    time::{Duration, Instant},
};

use drigs_client::api::{Api, WorkerAction};
use drigs_core::model::{
    Array, IndexSet, JobId, JobSpec, LostAfter, MilliCpus, Millis, Request, TaskState,
};

use crate::lab::{Lab, alive, exit_code, lines, shell, signal, text, wait_for_exit, wait_until};

/// A short lease, so that tests of lease expiry finish quickly.
const LEASE: Duration = Duration::from_secs(4);

fn lab(workers: &str) -> Lab {
    Lab::start(&["--controllers", "3", "--workers", workers, "--lease", "4s"])
}

/// Returns a job that appends its attempt id and pid to a file at every start, and that file.
fn recording_starts(lab: &Lab, name: &str, then: &str) -> (JobSpec, PathBuf) {
    let file = lab.dir.path().join(format!("witness-{name}"));
    let script = format!("echo $DRIGS_ATTEMPT_ID $$ >> '{}'; {then}", file.display());
    (shell(name, &script), file)
}

#[test]
fn a_controller_fits_into_one_gib_of_address_space() {
    let lab = lab("1");
    let job = lab.submit(shell("short", "true"));
    lab.wait_for_state(job, TaskState::Completed);
    let status = fs::read_to_string(format!("/proc/{}/status", lab.pid("controller-1"))).unwrap();
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:")).unwrap();
    let kib: u64 = size.trim().trim_end_matches(" kB").parse().unwrap();
    assert!(kib < 1 << 20, "a controller would not start under `ulimit -v 1048576`: {size}");
}

#[test]
fn a_restarted_agent_adopts_its_jobs_and_reports_each_exit_once() {
    let mut lab = lab("1");
    let (long, long_file) = recording_starts(&lab, "long", "sleep 8; exit 3");
    let (short, short_file) = recording_starts(&lab, "short", "sleep 1.5");
    let long = lab.submit(long);
    let short = lab.submit(short);
    wait_until("both jobs run", || lines(&long_file).len() + lines(&short_file).len() == 2);

    lab.kill("worker-1");
    // The short job exits while the agent is down.
    let pid: u32 = lines(&short_file)[0].split(' ').nth(1).unwrap().parse().unwrap();
    wait_until("the short job ends", || !alive(pid));
    lab.restart("worker-1");

    lab.wait_for_state(short, TaskState::Completed);
    lab.wait_for_state(long, TaskState::Failed);
    let ended = lab.task(long, 0).ended.unwrap();
    assert_eq!((ended.reason.as_str(), ended.exit_code), ("EXIT", Some(3)));
    for (job, file) in [(long, long_file), (short, short_file)] {
        assert_eq!(lines(&file).len(), 1, "job {job} was started once");
        assert_eq!(lab.task(job, 0).attempt, 1);
    }
}

#[test]
fn jobs_of_a_lost_worker_move_only_after_lost_after() {
    let mut lab = lab("2");
    lab.wait(lab.client.act_on_worker(
        String::from("worker-2"),
        WorkerAction::Drain { reason: String::from("so that both start on worker-1") },
    ))
    .unwrap();
    let lost_after = Duration::from_secs(3);
    let (spec, file) = recording_starts(&lab, "short-lived", "sleep 1000");
    let moves = lab.submit(JobSpec {
        lost_after: Some(LostAfter::After(Millis(lost_after.as_millis() as u64))),
        ..spec
    });
    let (spec, kept_file) = recording_starts(&lab, "kept", "sleep 1000");
    let waits = lab.submit(JobSpec { lost_after: Some(LostAfter::Keep), ..spec });
    wait_until("both jobs run", || lines(&file).len() + lines(&kept_file).len() == 2);
    lab.wait(lab.client.act_on_worker(String::from("worker-2"), WorkerAction::Resume)).unwrap();

    let lost_at = Instant::now();
    kill_machine(&mut lab, "worker-1");
    lab.wait_for_state(waits, TaskState::Recovering);
    let why = lab.drigs(&["explain", &waits.to_string()]);
    let why = String::from_utf8_lossy(&why.stdout).into_owned();
    assert!(
        why.contains("worker-1") && why.contains("drigs worker delete"),
        "explain says:\n{why}"
    );

    wait_until("the job runs on another worker", || lines(&file).len() == 2);
    let took = lost_at.elapsed();
    assert!(took > lost_after + LEASE, "it was started after {took:?}, too soon");
    assert_eq!(lab.task(moves, 0).worker_names, ["worker-2"]);
    assert_eq!(lab.task(moves, 0).attempt, 2);

    assert_eq!(lines(&kept_file).len(), 1, "the `keep` job waits for `worker delete`");
    lab.wait(lab.client.act_on_worker(String::from("worker-1"), WorkerAction::Forget)).unwrap();
    wait_until("the `keep` job restarts", || lines(&kept_file).len() == 2);
    assert_eq!(lines(&file).len(), 2, "no job runs a third time");
}

#[test]
fn an_unreachable_worker_stops_its_job_before_it_starts_elsewhere() {
    let lab = lab("2");
    let beats = lab.dir.path().join("beats");
    let script = format!(
        "while true; do echo $DRIGS_ATTEMPT_ID $(date +%s%N) >> '{}'; sleep 0.05; done",
        beats.display()
    );
    let spec = JobSpec {
        lost_after: Some(LostAfter::After(Millis::from_secs(3))),
        ..shell("beats", &script)
    };
    let job = lab.submit(spec);
    wait_until("the job writes heartbeats", || !lines(&beats).is_empty());
    let first = lab.task(job, 0).worker_names[0].clone();
    // Freezing the agent acts like a partition. The shim and the job keep running.
    signal(lab.pid(&first), "STOP");
    wait_until("a second attempt writes heartbeats", || beats_by_attempt(&beats).len() == 2);
    let beats = beats_by_attempt(&beats);
    let ends: Vec<u128> = beats.values().map(|times| *times.last().unwrap()).collect();
    let starts: Vec<u128> = beats.values().map(|times| times[0]).collect();
    assert!(
        ends[0] < starts[1],
        "the first ended at {}, the second began at {}",
        ends[0],
        starts[1]
    );

    signal(lab.pid(&first), "CONT");
    let row = || lab.worker(&first);
    wait_until("the worker is back", || row().status == "READY");
    assert_eq!(lab.task(job, 0).attempt, 2, "the old attempt did not come back");
}

#[test]
fn a_failed_leader_transfer_does_not_block_writes() {
    let lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
    let leader = lab.leader();
    let stopped = (1..=3).find(|id| *id != leader).unwrap();
    let held = |name: &str| lab.submit(JobSpec { held: true, ..shell(name, "true") });
    held("before");
    signal(lab.pid(&format!("controller-{stopped}")), "STOP");
    let transfer = lab.drigs(&["cluster", "transfer-leader", &stopped.to_string()]);
    assert_ne!(transfer.status.code(), Some(0), "{}", text(&transfer));
    assert_eq!(text(&transfer).lines().count(), 1, "{}", text(&transfer));
    held("after");
    // A leader that shuts down must not hand over to the frozen controller either.
    let ends = lab.pid(&format!("controller-{}", lab.leader()));
    signal(ends, "TERM");
    wait_until("the leader has exited", || !alive(ends));
    signal(lab.pid(&format!("controller-{stopped}")), "CONT");
    held("after the end");
    for job in 1..=3 {
        assert_eq!(lab.job(JobId(job)).job.job_id, JobId(job), "job {job} is known");
    }
}

#[test]
fn an_outage_of_all_controllers_loses_nothing_and_touches_no_job() {
    let mut lab =
        Lab::start(&["--controllers", "3", "--workers", "2", "--cpus", "8", "--lease", "4s"]);
    let running: Vec<(JobId, PathBuf)> = (0..8)
        .map(|number| {
            let (spec, file) = recording_starts(&lab, &format!("running-{number}"), "sleep 600");
            (lab.submit(JobSpec { request: half_a_core(), ..spec }), file)
        })
        .collect();
    wait_until("all jobs run", || running.iter().all(|(_, file)| lines(file).len() == 1));
    let queued: Vec<JobId> = (0..200)
        .map(|number| {
            lab.submit(JobSpec { held: true, ..shell(&format!("queued-{number}"), "true") })
        })
        .collect();

    for controller in ["controller-1", "controller-2", "controller-3"] {
        lab.kill(controller);
    }
    for controller in ["controller-1", "controller-2", "controller-3"] {
        lab.restart(controller);
    }
    let after = lab.submit(shell("after", "true"));
    lab.wait_for_state(after, TaskState::Completed);
    for job in queued {
        assert_eq!(lab.job(job).job.status, TaskState::Pending, "job {job} is still held");
    }
    for (job, file) in running {
        lab.wait_for_state(job, TaskState::Running);
        let pid = lines(&file)[0].split(' ').nth(1).unwrap().parse().unwrap();
        assert!(alive(pid), "the process of job {job} lives");
        assert_eq!((lines(&file).len(), lab.task(job, 0).attempt), (1, 1));
    }
}

#[test]
fn a_killed_leader_loses_no_acknowledged_submission_and_starts_none_twice() {
    let mut lab = lab("3");
    let witness = lab.dir.path().join("witness");
    fs::create_dir(&witness).unwrap();
    let mut acknowledged = BTreeSet::new();
    for round in 0..3 {
        for number in 0..20 {
            let file = witness.join(format!("{round}-{number}"));
            let script = format!("echo $DRIGS_ATTEMPT_ID >> '{}'", file.display());
            acknowledged.insert(lab.submit(shell("one", &script)));
            if number == 10 {
                let leader = format!("controller-{}", lab.leader());
                lab.kill(&leader);
                lab.restart(&leader);
            }
        }
    }
    assert_eq!(acknowledged.len(), 60, "each submission created one job");
    for job in &acknowledged {
        lab.wait_for_state(*job, TaskState::Completed);
    }
    let files: Vec<_> =
        fs::read_dir(&witness).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(files.len(), 60, "every job ran");
    assert!(files.iter().all(|file| lines(file).len() == 1), "no job ran twice");
}

#[test]
fn an_unreachable_peer_is_logged_once() {
    let lab = Lab::start(&["--controllers", "3", "--workers", "1"]);
    let leader = lab.leader();
    let unreachable = (1..=3).find(|id| *id != leader).unwrap();
    let log = || lab.log(&format!("controller-{leader}"));
    let before = log().lines().count();
    let count = |log: &str, what: &str| {
        let line = |line: &&str| line.contains(what) && line.contains(&format!("={unreachable}"));
        log.lines().filter(line).count()
    };
    signal(lab.pid(&format!("controller-{unreachable}")), "STOP");
    wait_until("the outage is logged", || count(&log(), "a controller is unreachable") > 0);
    signal(lab.pid(&format!("controller-{unreachable}")), "CONT");
    wait_until("the recovery is logged", || count(&log(), "is reachable again") > 0);
    let log = log();
    assert_eq!(count(&log, "a controller is unreachable"), 1);
    let lines = log.lines().count() - before;
    assert!(lines < 30, "retries flood the log: {log}");
}

#[test]
fn a_terminated_leader_hands_over_without_client_errors() {
    let mut lab = lab("1");
    for _ in 0..3 {
        let leader = format!("controller-{}", lab.leader());
        signal(lab.pid(&leader), "TERM");
        for _ in 0..10 {
            lab.submit(shell("during", "true"));
        }
        wait_until("the leader has exited", || !alive(lab.pid(&leader)));
        lab.kill(&leader);
        lab.restart(&leader);
        wait_until("all three are members again", || {
            let view = lab.wait(lab.client.cluster()).unwrap();
            view.members.iter().all(|member| member.has_caught_up(50))
        });
    }
}

#[test]
fn a_long_array_is_one_row_and_a_short_one_runs_each_task_once() {
    let lab = lab("2");
    let array = |first, last| {
        Some(Box::new(Array { indices: IndexSet::from_range(first, last), max_running: None }))
    };
    let huge =
        lab.submit(JobSpec { array: array(0, 999_999), held: true, ..shell("huge", "true") });
    assert_eq!(lab.job(huge).job.tasks.pending, 1_000_000);

    let (spec, file) = recording_starts(&lab, "short", "true");
    let short = lab.submit(JobSpec { array: array(0, 299), ..spec });
    lab.wait_for_state(short, TaskState::Completed);
    let tasks: BTreeSet<String> = lines(&file).into_iter().collect();
    assert_eq!((tasks.len(), lines(&file).len()), (300, 300), "each task ran once");
}

fn half_a_core() -> Request {
    Request { cpus: MilliCpus(500), ..Request::default() }
}

/// Kills the agent, its launcher and shims, and all that they started, as a power cut would.
pub fn kill_machine(lab: &mut Lab, name: &str) {
    let dir = lab.lab_dir().join(name);
    lab.kill(name);
    let mut targets: BTreeSet<u32> = BTreeSet::new();
    loop {
        let more: Vec<u32> = processes()
            .filter(|(pid, parent, cwd)| {
                !targets.contains(pid) && (cwd.starts_with(&dir) || targets.contains(parent))
            })
            .map(|(pid, _, _)| pid)
            .collect();
        if more.is_empty() {
            break;
        }
        targets.extend(more);
    }
    targets.iter().for_each(|pid| signal(*pid, "KILL"));
}

/// Returns the pid, parent pid and working directory of every process.
pub fn processes() -> impl Iterator<Item = (u32, u32, PathBuf)> {
    fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let path = entry.ok()?.path();
        let pid = path.file_name()?.to_str()?.parse().ok()?;
        let stat = fs::read_to_string(path.join("stat")).ok()?;
        let parent = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?;
        Some((pid, parent, fs::read_link(path.join("cwd")).unwrap_or_default()))
    })
}

/// Returns the heartbeat times of each attempt.
fn beats_by_attempt(file: &std::path::Path) -> BTreeMap<String, Vec<u128>> {
    let mut beats: BTreeMap<String, Vec<u128>> = BTreeMap::new();
    for line in lines(file) {
        if let Some((attempt, time)) = line.split_once(' ') {
            beats.entry(attempt.to_owned()).or_default().push(time.parse().unwrap());
        }
    }
    beats
}

/// Controllers frozen with SIGSTOP until this value is dropped. As in a partition, connections stay open but get no reply.
struct Stopped(Vec<u32>);

impl Stopped {
    fn all_but(lab: &Lab, leader: u64) -> Stopped {
        let others = (1..=3).filter(|id| *id != leader);
        let pids: Vec<u32> = others.map(|id| lab.pid(&format!("controller-{id}"))).collect();
        pids.iter().for_each(|pid| signal(*pid, "STOP"));
        Stopped(pids)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        self.0.iter().for_each(|pid| signal(*pid, "CONT"));
    }
}

#[test]
fn an_isolated_leader_reports_no_quorum_and_exits_on_sigterm() {
    let lab = Lab::start(&["--controllers", "3", "--workers", "1", "--cpus", "1", "--lease", "4s"]);
    // Queue a job, so that the leader's scheduling loop also blocks on the quorum.
    let runs = lab.submit(shell("runs", "sleep 3"));
    lab.wait_for_state(runs, TaskState::Running);
    lab.submit(shell("waits", "true"));
    let leader = lab.leader();
    let _stopped = Stopped::all_but(&lab, leader);
    let leader = format!("controller-{leader}");
    let address = address_of(&lab, &leader);
    let all = lab.controllers.clone();
    let cases =
        [(&["jobs"][..], &address), (&["submit", "--", "true"], &address), (&["jobs"], &all)];
    let clients = cases.map(|(command, controllers)| {
        let words = [&["-H", controllers.as_str(), "--deadline", "12s"], command].concat();
        (command, lab.spawn_cli(&words))
    });
    for (command, client) in clients {
        let output = wait_for_exit(client);
        let message = crate::lab::text(&output);
        assert_eq!(output.status.code(), Some(4), "{command:?}: {message}");
        assert!(
            message.contains("no quorum: the leader cannot reach the other controllers"),
            "{command:?}: {message}"
        );
        assert_eq!(message.lines().count(), 1, "{command:?}: {message}");
    }
    let stale = lab.drigs(&["-H", &address, "--stale", "jobs"]);
    assert!(stale.status.success(), "stale reads still work");

    let pid = lab.pid(&leader);
    signal(pid, "TERM");
    wait_until("the leader has exited", || !alive(pid));
}

#[test]
fn all_controllers_can_shut_down_together() {
    let lab = Lab::start(&["--controllers", "3", "--workers", "1", "--cpus", "1", "--lease", "4s"]);
    let job = lab.submit(shell("runs", "sleep 1000"));
    lab.wait_for_state(job, TaskState::Running);
    let mut follower = std::process::Command::new(crate::lab::DRIGS)
        .args(["-H", &lab.controllers, "logs", "-f", &job.to_string()])
        .env("DRIGS_TOKEN", &lab.token)
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let pids: Vec<u32> = (1..=3).map(|id| lab.pid(&format!("controller-{id}"))).collect();
    pids.iter().for_each(|pid| signal(*pid, "TERM"));
    wait_until("all controllers have exited", || pids.iter().all(|pid| !alive(*pid)));
    follower.kill().unwrap();
    follower.wait().unwrap();
}

/// Returns the gRPC address of a controller.
fn address_of(lab: &Lab, name: &str) -> String {
    let words = lab.command(name);
    let index = words.iter().position(|word| word == "--listen").expect("the command has --listen");
    words[index + 1].clone()
}

#[test]
fn a_restarted_leader_serves_earlier_events() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
    lab.submit(JobSpec { held: true, ..shell("before", "true") });
    let leader = lab.leader();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let name = format!("controller-{follower}");
    lab.kill(&name);
    lab.restart(&name);
    wait_until("the restarted controller leads", || {
        lab.drigs(&["cluster", "transfer-leader", &follower.to_string()]);
        lab.leader() == follower
    });
    let events = lab.run_ok(&["events"]);
    assert!(events.contains("SUBMITTED         job 1 (before) by "), "{events}");
}

/// The early election is best effort: after a split vote, Raft waits for its election timeout. So a few clusters are tried.
/// Without the early election, none of them could succeed.
#[test]
fn a_leader_whose_process_is_gone_is_not_waited_for() {
    assert!((0..4).any(|_| fails_over_early()), "no early election succeeded");
}

/// Kills the leader of a new cluster, and returns whether another takes over before the election timeout.
fn fails_over_early() -> bool {
    // The election timeout is longer than every deadline in this test.
    let env = [("DRIGS_ELECTION_MIN", "5m"), ("DRIGS_ELECTION_MAX", "10m")];
    let mut lab = Lab::start_with(&["--controllers", "3", "--workers", "0", "--lease", "1h"], &env);
    // The lab serves once a majority has the log, but both followers are needed after the kill.
    wait_until("every controller has caught up", || {
        let cluster = lab.wait(lab.client.cluster());
        cluster.is_ok_and(|it| it.members.iter().all(|member| member.applied == it.last_log))
    });
    let gone = lab.leader();
    lab.kill(&format!("controller-{gone}"));
    let held = JobSpec { held: true, ..shell("after", "true") };
    let submitted = lab.try_submit(held);
    let logs: String = (1..=3).map(|id| lab.log(&format!("controller-{id}"))).collect();
    assert!(
        logs.contains("the leader refuses connections"),
        "no follower detected the exit:\n{logs}"
    );
    match &submitted {
        Ok(_) => assert_ne!(lab.leader(), gone),
        Err(error) => println!("the early election failed: {error}\n{logs}"),
    }
    submitted.is_ok()
}

#[test]
fn the_last_controller_reports_its_view_and_the_missing_quorum() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
    let run = |lab: &Lab, words: &[&str]| text(&lab.drigs(words));
    let submit = ["--deadline", "3s", "submit", "--", "true"];
    let leader = lab.leader();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();

    others.iter().for_each(|id| lab.kill(&format!("controller-{id}")));
    wait_until("the leader has lost its quorum", || {
        run(&lab, &["cluster", "status"]).contains("(no quorum: 1 of 3 voters reachable)")
    });
    wait_until("clients see the lost quorum", || run(&lab, &submit).contains("(no quorum: "));

    let last = format!("controller-{}", others[0]);
    lab.restart(&last);
    wait_until("there is a quorum again", || lab.drigs(&["status"]).status.success());
    // The restarted controller may have won an election.
    let leader = lab.leader();
    lab.kill(&format!("controller-{leader}"));
    wait_until("clients see that there is no leader", || {
        let refused = lab.drigs(&submit);
        refused.status.code() == Some(4) && text(&refused).contains("(no leader: ")
    });
    let cluster = run(&lab, &["--stale", "cluster", "status"]);
    assert!(cluster.contains(": no leader in term "), "{cluster}");
    assert_eq!(cluster.matches(" no ").count(), 3, "two members are unreachable: {cluster}");
    let status = run(&lab, &["--stale", "status"]);
    assert!(status.contains("1 of 3 reachable, no leader"), "{status}");
}

#[test]
fn output_is_followed_through_the_death_of_a_leader_and_of_an_agent() {
    let mut lab = lab("1");
    let go = lab.dir.path().join("go");
    let script = format!(
        "for line in a b c; do echo $line; while ! [ -e '{}-'$line ]; do sleep 0.05; done; done",
        go.display()
    );
    let job = lab.submit(shell("speaks", &script));
    let mut follower = lab.spawn_cli(&["logs", "-f", &job.to_string()]);
    let mut output = BufReader::new(follower.stdout.take().expect("piped"));
    let mut line_is = |wanted: &str| {
        let mut line = String::new();
        output.read_line(&mut line).expect("a line of output");
        assert_eq!(line.trim_end(), wanted);
    };
    line_is("a");

    let leader = format!("controller-{}", lab.leader());
    lab.kill(&leader);
    fs::write(format!("{}-a", go.display()), "").unwrap();
    line_is("b");

    lab.restart(&leader);
    lab.kill("worker-1");
    fs::write(format!("{}-b", go.display()), "").unwrap();
    lab.restart("worker-1");
    line_is("c");
    fs::write(format!("{}-c", go.display()), "").unwrap();
    assert_eq!(exit_code(follower), Some(0));
}

#[test]
fn status_lists_all_members_and_health_fails_without_a_leader() {
    let lab = Lab::start(&["--controllers", "3", "--workers", "0", "--lease", "4s"]);
    lab.submit(JobSpec { held: true, ..shell("held", "true") });
    wait_until("all members report the same version and state hash", || {
        let view = lab.wait(lab.client.cluster()).expect("a response");
        let hashes: BTreeSet<_> = view.members.iter().map(|member| &member.state_hash).collect();
        let version = Some(env!("CARGO_PKG_VERSION").to_owned());
        view.members.len() == 3
            && view.members.iter().all(|member| member.version == version)
            && hashes.len() == 1
            && view.members.iter().all(|member| member.state_hash.is_some())
    });

    let leader = lab.leader();
    let follower = (1..=3).find(|id| *id != leader).expect("a follower exists");
    let http = lab.flag(&format!("controller-{follower}"), "--http");
    assert_eq!(health(&http), 200);
    let others = (1..=3).filter(|id| *id != follower);
    let pids: Vec<u32> = others.map(|id| lab.pid(&format!("controller-{id}"))).collect();
    pids.iter().for_each(|pid| signal(*pid, "STOP"));
    let _stopped = Stopped(pids);
    wait_until("the follower is unhealthy", || health(&http) == 503);
}

/// Returns the HTTP status of `/v1/health`.
fn health(address: &str) -> u16 {
    let mut stream = std::net::TcpStream::connect(address).expect("the server listens");
    stream.set_read_timeout(Some(crate::lab::TIMEOUT)).unwrap();
    write!(stream, "GET /v1/health HTTP/1.0\r\n\r\n").expect("the request is sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("a response");
    answer.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("HTTP/1.0 CODE")
}

/// The full output exists only on the worker, which never returns.
#[test]
fn the_log_tail_survives_the_loss_of_its_worker() {
    let mut lab = lab("1");
    lab.wait_for_feature_level();
    let short = lab.submit(shell("short", "echo accuracy 0.93"));
    let long = lab.submit(shell("long", "seq 100000; exit 3"));
    lab.wait_for_state(short, TaskState::Completed);
    lab.wait_for_state(long, TaskState::Failed);
    kill_machine(&mut lab, "worker-1");
    let leader = lab.leader();
    lab.kill(&format!("controller-{leader}"));
    assert_eq!(lab.run_ok(&["logs", &short.to_string()]), "accuracy 0.93\n");
    let whole: String = (1..=100_000).map(|number| format!("{number}\n")).collect();
    assert!(lab.run_ok(&["logs", &long.to_string()]) == whole, "the uploaded log is complete");
    lab.run_ok(&["storage", "delete", "--kind", "log", &long.to_string()]);
    let shown = lab.run_ok(&["logs", &long.to_string()]);
    let (why, end) = shown.split_once('\n').unwrap();
    assert!(why.starts_with("drigs: worker worker-1 has the output"), "{why}");
    assert!(end.lines().count() > 100 && end.ends_with("\n99999\n100000\n"), "{end}");
}
