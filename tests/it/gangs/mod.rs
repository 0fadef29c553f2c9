//! Multi-node jobs: their ranks rendezvous, fail together and restart together.

pub mod training;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use drigs_core::model::{
    Backend, Distribution, JobId, JobSpec, Launcher, Layout, LostAfter, Millis, Request, TaskState,
};

use crate::{
    cluster::kill_machine,
    lab::{Lab, lines, wait_until},
};

/// The line that a rank writes after the rendezvous.
#[derive(Debug)]
struct RankRecord {
    rank: u32,
    local_rank: u32,
    local_world_size: u32,
    node: u32,
    attempt: String,
    port: u16,
}

/// Returns a job with two ranks on each of two nodes, and its record file. Each rank runs the Python code `then` after the
/// rendezvous.
fn gang(lab: &Lab, then: &str) -> (JobSpec, PathBuf) {
    let file = lab.dir.path().join("met");
    let meet = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/gangs/meet.py");
    let words = ["python3", &meet.to_string_lossy(), &file.to_string_lossy(), then];
    let mut request = Request::default();
    request.gpus.count = 2;
    let spec = JobSpec {
        name: String::from("gang"),
        command: words.map(str::to_owned).into(),
        backend: Backend::Distributed,
        layout: Layout::Nodes(2),
        request,
        ..JobSpec::default()
    };
    (spec, file)
}

/// Returns the distribution settings that the CLI would fill in.
fn distribution() -> Distribution {
    Distribution {
        mode: String::from("ddp"),
        world_size: 4,
        master_addr: None,
        master_port: None,
        launcher: Launcher::Drigs,
        ..Distribution::default()
    }
}

fn records(file: &Path) -> Vec<RankRecord> {
    let read = |line: String| {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |index: usize| words[index].parse().expect("a number");
        RankRecord {
            rank: number(0),
            local_rank: number(1),
            local_world_size: number(2),
            node: number(3),
            attempt: words[4].to_owned(),
            port: words[5].parse().expect("a port"),
        }
    };
    lines(file).into_iter().map(read).collect()
}

/// Returns the number of ranks that joined each attempt, and asserts that every attempt had its own port.
fn attempts(file: &Path) -> Vec<(String, usize)> {
    let all = records(file);
    let each: BTreeSet<(&String, u16)> =
        all.iter().map(|record| (&record.attempt, record.port)).collect();
    let ports: BTreeSet<u16> = each.iter().map(|(_, port)| *port).collect();
    assert_eq!(ports.len(), each.len(), "{all:?}");
    let count = |attempt: &String| all.iter().filter(|record| record.attempt == *attempt).count();
    each.iter().map(|(attempt, _)| ((*attempt).clone(), count(attempt))).collect()
}

/// Asserts how many ranks joined each attempt of `job`.
#[track_caller]
fn check_attempts(lab: &Lab, job: JobId, file: &Path, counts: &[usize]) {
    let expected = (1..).zip(counts).map(|(number, count)| (format!("{job}.0.{number}"), *count));
    let events = || lab.run_ok(&["inspect", &job.to_string()]) + &lab.run_ok(&["events"]);
    assert_eq!(attempts(file), expected.collect::<Vec<_>>(), "{}", events());
}

#[test]
fn report_47_ranks_get_their_numbers_and_rendezvous() {
    let lab = Lab::start(&["--workers", "2"]);
    let (spec, file) = gang(&lab, "");
    let job = lab.submit(spec);
    lab.wait_for_state(job, TaskState::Completed);
    let mut all = records(&file);
    all.sort_by_key(|record| record.rank);
    let places: Vec<_> =
        all.iter().map(|it| (it.rank, it.local_rank, it.local_world_size, it.node)).collect();
    assert_eq!(places, [(0, 0, 2, 0), (1, 1, 2, 0), (2, 0, 2, 1), (3, 1, 2, 1)]);
    check_attempts(&lab, job, &file, &[4]);

    let id = job.to_string();
    let printed = |rank: u32| format!("rank {rank} has met the others\n");
    let every: String = (0..4).map(|rank| format!("[{rank}] {}", printed(rank))).collect();
    assert_eq!(lab.run_ok(&["logs", &id]), every);
    assert_eq!(lab.run_ok(&["logs", &id, "--rank", "2"]), printed(2));
    let refused = lab.drigs(&["logs", &id, "--rank", "4"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("no rank 4: its highest rank is 3"));
}

#[test]
fn report_48_a_failed_rank_restarts_the_whole_gang() {
    let lab = Lab::start(&["--workers", "2"]);
    // Rank 0 notices the failure of rank 2 at once, and exits with a less informative code.
    // Rank 2 fails only when all ranks have written their records.
    let then = "
first = os.environ['TORCHELASTIC_RESTART_COUNT'] == '0'
run = os.environ['TORCHELASTIC_RUN_ID']
while rank == 2 and open(sys.argv[1]).read().split().count(run) < 4: time.sleep(0.05)
if rank == 2 and first: os._exit(7)
if rank == 0 and first: peers[1].recv(1); sys.exit(1)
if first: time.sleep(1000)";
    let (spec, file) = gang(&lab, then);
    let mut again = spec.clone();
    again.retry.max = 1;
    let job = lab.submit(again);
    lab.wait_for_state(job, TaskState::Completed);
    check_attempts(&lab, job, &file, &[4, 4]);

    let once = lab.submit(spec);
    lab.wait_for_state(once, TaskState::Failed);
    let ended = lab.task(once, 0).ended.expect("the task has ended");
    assert_eq!((ended.reason.as_str(), ended.exit_code), ("EXIT", Some(7)));
    let details = lab.run_ok(&["inspect", &once.to_string()]);
    assert!(details.contains("rank 2 failed"), "{details}");
}

#[test]
fn a_lost_machine_moves_the_gang() {
    let mut lab = Lab::start(&["--workers", "3", "--lease", "4s"]);
    let then = "time.sleep(1000 if os.environ['TORCHELASTIC_RESTART_COUNT'] == '0' else 0)";
    let (spec, file) = gang(&lab, then);
    let lost_after = Some(LostAfter::After(Millis::from_secs(2)));
    let job = lab.submit(JobSpec { lost_after, ..spec });
    wait_until("all ranks have joined", || records(&file).len() == 4);
    let lost = lab.task(job, 0).worker_names[1].clone();
    kill_machine(&mut lab, &lost);
    lab.wait_for_state(job, TaskState::Completed);
    check_attempts(&lab, job, &file, &[4, 4]);
    assert!(!lab.task(job, 0).worker_names.contains(&lost));
}

#[test]
fn a_gang_survives_leader_failover() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "2"]);
    let release = lab.dir.path().join("release");
    let wait = format!("while not os.path.exists('{}'): time.sleep(0.05)", release.display());
    let (spec, file) = gang(&lab, &wait);
    let job = lab.submit(spec);
    // Kill the leader at an arbitrary stage of the job's start.
    let first = lab.leader();
    lab.kill(&format!("controller-{first}"));
    wait_until("all ranks have joined", || records(&file).len() == 4);
    lab.restart(&format!("controller-{first}"));
    let second = lab.leader();
    lab.kill(&format!("controller-{second}"));
    std::fs::write(&release, "").expect("the file is writable");
    lab.wait_for_state(job, TaskState::Completed);
    check_attempts(&lab, job, &file, &[4]);
}

#[test]
fn report_46_a_port_that_is_taken_costs_no_retry() {
    let lab = Lab::start(&["--workers", "2"]);
    let (mut spec, file) = gang(&lab, "");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = taken.local_addr().expect("a bound socket").port();
    spec.distribution = Some(Box::new(Distribution { master_port: Some(port), ..distribution() }));
    let job = lab.submit(spec);
    wait_until("the rendezvous has failed", || {
        lab.task(job, 0).ended.is_some_and(|ended| ended.reason == "RENDEZVOUS")
    });
    drop(taken);
    lab.wait_for_state(job, TaskState::Completed);
    assert_eq!(attempts(&file).len(), 1);
}

#[test]
fn a_gang_without_output_times_out() {
    let lab = Lab::start(&["--workers", "2"]);
    let (mut spec, _) = gang(&lab, "time.sleep(1000)");
    spec.distribution =
        Some(Box::new(Distribution { stall_after: Some(Millis::from_secs(2)), ..distribution() }));
    let job = lab.submit(spec);
    lab.wait_for_state(job, TaskState::Failed);
    let details = lab.run_ok(&["inspect", &job.to_string()]);
    assert!(
        details.contains("TIMEOUT") && details.contains("nothing was printed for 2s"),
        "{details}"
    );
}
