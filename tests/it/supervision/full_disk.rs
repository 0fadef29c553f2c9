//! Jobs on a worker whose disk is full.

use std::{
    fs,
    io::ErrorKind,
    process::{Command, Stdio},
};

use drigs_core::model::EndReason;
use drigs_worker::{
    data::attempt_dir::{Claim, DataDir, Ended, Found, FoundState, Status, StopCause},
    system::clock::boot_id,
};
use tempfile::TempDir;
use test_support::wait::wait_until;

use super::{Agent, WORKER, attempt, intent, kill, processes_of, shell};
use crate::{lab::wait_for_exit, mount::Mount};

fn small_disk(root: &TempDir) -> Option<Mount> {
    if !rustix::process::geteuid().is_root() {
        test_support::skip("needs root");
        return None;
    }
    Mount::tmpfs(root.path(), "4m")
}

#[tokio::test]
async fn an_exit_is_recorded_on_a_full_disk() {
    let (root, elsewhere) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let Some(mount) = small_disk(&root) else { return };
    let mut agent = Agent::open(mount.path()).await;
    let go = elsewhere.path().join("go");
    let script = format!("until [ -e '{}' ]; do sleep 0.01; done; exit 7", go.display());
    agent.start(shell(1, &script)).await;
    agent.started(1).await;
    mount.fill();
    fs::write(&go, "").unwrap();
    assert_eq!(agent.ended(1).await.ended, Ended::Exit(7));
    assert!(!agent.dir(1).path().join("exit.json").exists(), "the disk had no space for exit.json");

    agent.supervisor.close().await;
    let agent = Agent::open(mount.path()).await;
    let found = agent.found.iter().find(|found| found.attempt == attempt(1)).unwrap();
    let FoundState::Ended(exit) = &found.state else { panic!("{found:?}") };
    assert_eq!(exit.ended, Ended::Exit(7), "the exit survives an agent restart");
}

#[tokio::test]
async fn a_start_on_a_full_disk_is_a_worker_failure() {
    let root = TempDir::new().unwrap();
    let Some(mount) = small_disk(&root) else { return };
    let mut agent = Agent::open(mount.path()).await;
    let filler = mount.fill();
    let exit = agent.run(shell(1, "true")).await;
    let Ended::WorkerFailed { message } = &exit.ended else { panic!("{exit:?}") };
    let path = mount.path().to_str().unwrap();
    assert!(message.contains(path) && message.contains("No space left"), "{message}");
    assert_eq!(exit.to_ending().reason, EndReason::NodeLost);
    assert!(exit.to_ending().reason.is_clusters_fault());

    fs::remove_file(filler).unwrap();
    assert_eq!(agent.run(shell(2, "exit 3")).await.ended, Ended::Exit(3));
}

#[tokio::test]
async fn a_job_is_stopped_as_asked_though_the_disk_is_full() {
    let root = TempDir::new().unwrap();
    let Some(mount) = small_disk(&root) else { return };
    let mut agent = Agent::open(mount.path()).await;
    agent.start(shell(1, "trap '' TERM; echo ready; sleep 1000; sleep 1000")).await;
    agent.started(1).await;
    wait_until("the trap is set", || agent.output(1).contains("ready"));
    mount.fill();
    agent.stop(1, intent(100)).await;
    let exit = agent.ended(1).await;
    assert_eq!(exit.ended, Ended::Signal(9));
    assert_eq!(exit.stopped.unwrap().cause, StopCause::Intent(EndReason::User));
}

#[tokio::test]
async fn stop_all_works_on_a_full_disk() {
    let root = TempDir::new().unwrap();
    let Some(mount) = small_disk(&root) else { return };
    let mut agent = Agent::open(mount.path()).await;
    for job in 1..=2 {
        agent.start(shell(job, "sleep 1000")).await;
        agent.started(job).await;
    }
    let lost = shell(3, "sleep 1000");
    agent.start(lost.clone()).await;
    let (shim, _) = agent.started(3).await;
    agent.supervisor.close().await;
    mount.fill();
    kill(shim);
    let stopping = Command::new(WORKER)
        .args(["stop-all", "--data-dir"])
        .arg(mount.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the worker's program is there");
    let stopped = wait_for_exit(stopping);
    assert!(stopped.status.success(), "{}", String::from_utf8_lossy(&stopped.stderr));
    assert_eq!(processes_of(&lost), Vec::<i32>::new());
    let agent = Agent::open(mount.path()).await;
    let is_finished = |found: &Found| matches!(found.state, FoundState::Ended(_));
    assert!(agent.found.len() == 3 && agent.found.iter().all(is_finished), "{:?}", agent.found);
}

/// The launch record used the last free space. The same agent must still be able to void the attempt.
#[test]
fn a_start_without_space_for_its_claim_is_voided() {
    let root = TempDir::new().unwrap();
    let Some(mount) = small_disk(&root) else { return };
    let boot_id = boot_id().unwrap();
    let attempt = DataDir::create(mount.path()).unwrap().attempt(attempt(1));
    assert!(attempt.create(shell(1, "true"), &boot_id).unwrap());
    mount.fill();
    let empty_claim = Claim { boot_id: boot_id.clone(), shim: None };
    assert_eq!(attempt.claim(&empty_claim).unwrap_err().kind(), ErrorKind::StorageFull);
    assert!(attempt.void(&boot_id).unwrap());
    assert!(matches!(attempt.status(&boot_id).unwrap(), Status::Void));
    assert!(
        !matches!(attempt.claim(&empty_claim), Ok(Some(_))),
        "a late shim cannot claim the attempt"
    );
    attempt.conclude(Ended::NeverStarted, Vec::new()).unwrap();
    assert!(matches!(attempt.status(&boot_id).unwrap(), Status::Ended(_)));
}
