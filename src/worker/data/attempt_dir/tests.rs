use std::fs::{self, File, Permissions};
use std::{collections::BTreeMap, os::unix::fs::PermissionsExt};

use expect_test::expect;
use tempfile::TempDir;

use super::*;
use crate::data::symptom;
use crate::system::{clock::BootTime, process::Process};
use drigs_core::model::{AttemptId, EndReason, JobId, Millis, TaskId, Timestamp};

const BOOT: &str = "this-boot";

fn attempt(job: u64) -> AttemptId {
    AttemptId { task: TaskId { job: JobId(job), index: 0 }, number: 1 }
}

fn launch(job: u64) -> Launch {
    Launch {
        scratch: Default::default(),
        port_guard: None,
        hides_gpus: false,
        dirs: None,
        setup: None,
        attempt: attempt(job),
        nonce: "n0nce".to_owned(),
        argv: vec!["true".to_owned()],
        env: BTreeMap::new(),
        working_dir: "/".to_owned(),
        preferred_dir: None,
        umask: 0o022,
        time_limit: Some(Millis(1000)),
        lost_after: None,
        run_lease: None,
        stop_signal: 15,
        grace: Millis(500),
        lost_grace: Millis(400),
        container: None,
        apptainer: None,
        held: Held::default(),
        log_limit: 1 << 20,
        stall_after: None,
        checkpoints: None,
        files: None,
        ranks: Vec::new(),
        portion: None,
        groups: Vec::new(),
        account: None,
        hooks: Hooks::default(),
        steps: None,
        stdio: None,
    }
}

fn exit() -> Exit {
    Exit { tree: Tree::Draining(vec![7]), ..Exit::at_once(Ended::Exit(3), Timestamp(5)) }
}

#[test]
fn an_unrelated_directory_is_rejected_unchanged() {
    let root = TempDir::new().unwrap();
    fs::set_permissions(root.path(), Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(root.path().join("lost+found")).unwrap();
    fs::write(root.path().join("thesis.tex"), "").unwrap();
    let refused = DataDir::create(root.path()).unwrap_err().to_string();
    assert!(refused.contains("not a worker's data directory"), "{refused}");
    assert_eq!(fs::metadata(root.path()).unwrap().permissions().mode() & 0o777, 0o755);
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 2);

    fs::remove_file(root.path().join("thesis.tex")).unwrap();
    assert!(!DataDir::exists(root.path()).unwrap());
    DataDir::create(root.path()).unwrap();
    fs::write(root.path().join("notes"), "").unwrap();
    DataDir::create(root.path()).expect("an existing data directory may contain other files");
}

fn prepared() -> (TempDir, DataDir, AttemptDir) {
    let root = TempDir::new().unwrap();
    let dir = DataDir::create(root.path()).unwrap();
    let attempt = dir.attempt(attempt(1));
    assert!(attempt.create(launch(1), BOOT).unwrap());
    (root, dir, attempt)
}

#[test]
fn the_exit_record_can_be_appended_to_the_claim() {
    let (_root, _dir, attempt) = prepared();
    let claim = Claim { boot_id: BOOT.to_owned(), shim: Some(Process::current().unwrap()) };
    let mut record = attempt.claim(&claim).unwrap().unwrap();
    write_line(&mut record, &Process { pid: 2, start: 3 }).unwrap();
    attempt.publish_exit(&exit()).unwrap();
    assert!(attempt.append_to_claim(&Exit { tree: Tree::Empty, ..exit() }).is_ok());
    assert_eq!(attempt.exit(), Some(Exit { tree: Tree::Empty, ..exit() }));
    assert!(matches!(attempt.status(BOOT).unwrap(), Status::Ended(_)));
    let (_, main) = attempt.claimed().unwrap().unwrap();
    assert_eq!(main, Some(Process { pid: 2, start: 3 }));
    assert!(fs::metadata(attempt.path().join("shim.json")).unwrap().len() < 4096);
}

#[test]
fn an_attempt_is_claimed_once() {
    let (_root, _dir, attempt) = prepared();
    let claim = Claim { boot_id: BOOT.to_owned(), shim: Some(Process::current().unwrap()) };
    let mut record = attempt.claim(&claim).unwrap().expect("the first claim succeeds");
    assert!(attempt.claim(&claim).unwrap().is_none());
    assert!(!attempt.void(BOOT).unwrap());
    assert!(matches!(attempt.status(BOOT).unwrap(), Status::Running { main: None, .. }));
    write_line(&mut record, &Process { pid: 2, start: 3 }).unwrap();
    let (_, main) = attempt.claimed().unwrap().unwrap();
    assert_eq!(main, Some(Process { pid: 2, start: 3 }));
    assert_eq!(fs::read_dir(attempt.path()).unwrap().count(), 2, "no temporary file is left");
    assert!(!attempt.create(launch(1), BOOT).unwrap());
}

#[test]
fn a_voided_attempt_cannot_be_claimed() {
    let (_root, dir, attempt) = prepared();
    assert!(attempt.void(BOOT).unwrap());
    let claim = Claim { boot_id: BOOT.to_owned(), shim: Some(Process::current().unwrap()) };
    assert!(attempt.claim(&claim).unwrap().is_none());
    assert_eq!(scan(&dir, BOOT).unwrap()[0].state, FoundState::NeverStarted);
}

#[test]
fn truncated_and_draining_exit_records_are_not_final() {
    let (_root, dir, attempt) = prepared();
    let dead = Process { pid: i32::MAX, start: 1 };
    attempt.claim(&Claim { boot_id: BOOT.to_owned(), shim: Some(dead) }).unwrap();
    fs::write(attempt.path().join("exit.json"), "{\"ended\":{\"ex").unwrap();
    assert_eq!(attempt.exit(), None);
    assert!(matches!(scan(&dir, BOOT).unwrap()[0].state, FoundState::SupervisorLost { .. }));

    attempt.write_exit(&exit()).unwrap();
    assert!(matches!(scan(&dir, BOOT).unwrap()[0].state, FoundState::SupervisorLost { .. }));
    let concluded = attempt.conclude(Ended::SupervisorLost, Vec::new()).unwrap();
    assert_eq!(concluded, Exit { tree: Tree::Empty, ..exit() }, "the exit status is kept");
}

#[test]
fn scan_ignores_unknown_entries() {
    let (_root, dir, _) = prepared();
    fs::create_dir(dir.attempts().join("lost+found")).unwrap();
    fs::create_dir(dir.attempts().join("2.0.1")).unwrap();
    let found = scan(&dir, BOOT).unwrap();
    assert_eq!(found.len(), 2);
    assert_eq!((&found[1].launch, &found[1].state), (&None, &FoundState::NeverStarted));
}

/// The record format must stay stable: jobs keep running while the agent is upgraded.
#[test]
fn the_record_format_is_stable() {
    let stopped = Stopped { cause: StopCause::Intent(EndReason::User), by: "ada".to_owned() };
    let records = [
        serde_json::to_string(&Prepared {
            boot_id: BOOT.to_owned(),
            prepared_at: BootTime(9),
            launch: launch(1),
        }),
        serde_json::to_string(&Claim {
            boot_id: BOOT.to_owned(),
            shim: Some(Process { pid: 2, start: 3 }),
        }),
        serde_json::to_string(&Intent {
            reason: EndReason::Preempted,
            by: "the scheduler".to_owned(),
            notice: Millis(0),
            grace: Millis(7),
        }),
        serde_json::to_string(&Exit { stopped: Some(stopped), ..exit() }),
        serde_json::to_string(&Ended::StartFailed {
            message: "no".to_owned(),
            errno: Some(2),
            is_final: false,
            cuda_code: None,
        }),
    ];
    let text: Vec<String> = records.into_iter().map(Result::unwrap).collect();
    expect![[r#"
        {"boot_id":"this-boot","prepared_at":9,"launch":{"attempt":"1.0.1","nonce":"n0nce","argv":["true"],"env":{},"working_dir":"/","umask":18,"time_limit":1000,"lost_after":null,"stop_signal":15,"grace":500,"lost_grace":400,"log_limit":1048576,"held":{"epoch":0,"cpus":0,"memory":0}}}
        {"boot_id":"this-boot","shim":{"pid":2,"start":3}}
        {"reason":"PREEMPTED","by":"the scheduler","grace":7}
        {"ended":{"exit":3},"stopped":{"cause":{"INTENT":"USER"},"by":"ada"},"started_at":5,"ended_at":5,"ran_for":0,"cpu_time":0,"max_rss_bytes":0,"tree":{"draining":[7]}}
        {"start_failed":{"message":"no","errno":2}}"#]].assert_eq(&text.join("\n"));

    // Earlier versions also wrote a `cgroup` field.
    let before = text[0].replace("\"held\"", "\"cgroup\":\"/sys/fs/cgroup/drigs/1.0.1\",\"held\"");
    assert_eq!(serde_json::from_str::<Prepared>(&before).unwrap().launch, launch(1));
}

#[test]
fn prune_enforces_count_size_and_age() {
    let root = TempDir::new().unwrap();
    let dir = DataDir::create(root.path()).unwrap();
    for job in 1..=4 {
        let attempt_dir = dir.attempt(attempt(job));
        attempt_dir.create(launch(job), BOOT).unwrap();
        fs::write(attempt_dir.output(), vec![1; 100 << 10]).unwrap();
        let age = std::time::Duration::from_secs(10 * job);
        let at = std::time::SystemTime::now() - age;
        File::open(attempt_dir.path()).unwrap().set_modified(at).unwrap();
        dir.settle(attempt(job)).unwrap();
    }
    let kept = || (1..=4).filter(|job| dir.find(attempt(*job)).is_some()).collect::<Vec<_>>();
    let all = Retention::default();
    let check = |retention, expected: &[u64]| {
        prune(&dir, &retention).unwrap();
        assert_eq!(kept(), expected);
    };
    check(all, &[1, 2, 3, 4]);
    check(Retention { count: 3, ..all }, &[1, 2, 3]);
    check(Retention { age: std::time::Duration::from_secs(25), ..all }, &[1, 2]);
    check(Retention { bytes: 150 << 10, ..all }, &[1]);
}

#[test]
fn only_the_directories_of_deleted_jobs_are_deleted() {
    let root = TempDir::new().unwrap();
    let dir = DataDir::create(root.path()).unwrap();
    for job in 1..=5 {
        dir.attempt(attempt(job)).create(launch(job), BOOT).unwrap();
        File::create(dir.attempt(attempt(job)).path().join(KEEP)).unwrap();
        dir.settle(attempt(job)).unwrap();
    }
    delete_jobs(&dir, &"1,4-9".parse().unwrap()).unwrap();
    assert_eq!(Vec::from_iter((1..=5).filter(|job| dir.find(attempt(*job)).is_some())), [2, 3]);
}

#[test]
fn report_41_51_52_53_the_outcome_names_the_cause() {
    let describe = |ended: Ended, oom_killed: bool, output: &str| {
        let finding = symptom::find(output);
        let exit = Exit { oom_killed, finding, ..Exit::at_once(ended, Timestamp(0)) };
        exit.to_ending().to_string() + "\n"
    };
    let out_of_vram = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2 GiB.";
    let shown = [
        describe(Ended::Exit(1), false, "Failed to initialize NVML: Unknown Error"),
        describe(Ended::Signal(9), true, ""),
        describe(Ended::Exit(137), true, out_of_vram),
        describe(Ended::Exit(137), false, ""),
        describe(Ended::Exit(0), true, ""),
        describe(Ended::Exit(1), false, "RuntimeError: CUDA error: device-side assert triggered"),
        describe(Ended::Exit(1), false, out_of_vram),
        describe(
            Ended::Exit(1),
            false,
            "RuntimeError: DataLoader worker (pid 13) is killed by signal: Bus error.",
        ),
    ];
    expect![[r#"
        GPU_FAULT (exit code 1): the container lost access to its GPUs: Failed to initialize NVML: Unknown Error
        OUT_OF_MEMORY_HOST (signal 9): the kernel's OOM killer killed a process of the job
        OUT_OF_MEMORY_HOST (exit code 137): the kernel's OOM killer killed a process of the job
        EXIT (exit code 137)
        SUCCESS (exit code 0): the kernel's OOM killer killed a process of the job
        EXIT (exit code 1)
        OUT_OF_MEMORY_GPU (exit code 1): torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2 GiB.
        EXIT (exit code 1): /dev/shm is full; try fewer data loader workers: RuntimeError: DataLoader worker (pid 13) is killed by signal: Bus error.
    "#]].assert_eq(&shown.concat());
}
