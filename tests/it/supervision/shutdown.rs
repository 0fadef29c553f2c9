//! A machine's shutdown is neither a job's failure nor its success.

use std::fs;

use drigs_core::model::EndReason;
use drigs_worker::{data::attempt_dir::FoundState, system::clock::boot_id};
use rustix::process::Signal;
use tempfile::TempDir;

use super::{Agent, shell, wait_until};

#[tokio::test]
async fn a_shutdown_is_recognized_in_either_signal_order() {
    for trap in ["", "trap 'exit 0' TERM;", "trap 'exit 1' TERM;"] {
        for job_first in [true, false] {
            let root = TempDir::new().unwrap();
            let mut agent = Agent::open(root.path()).await;
            agent
                .start(shell(1, &format!("{trap} echo ready; while :; do sleep 0.01; done")))
                .await;
            let (shim, main) = agent.started(1).await;
            wait_until("the trap is set", || agent.output(1) == "ready\n");
            let dir = agent.dir(1);
            agent.supervisor.close().await;
            if job_first {
                main.signal(Signal::TERM).unwrap();
                wait_until("the shim has seen the job end", || dir.exit().is_some());
            }
            shim.signal(Signal::TERM).unwrap();
            wait_until("the shim has ended", || !shim.is_alive());
            let reason = dir.exit().unwrap().to_ending().reason;
            assert_eq!(reason, EndReason::NodeLost, "{trap} job first: {job_first}");
        }
    }
}

#[tokio::test]
async fn a_reboot_explains_a_termination_but_not_other_results() {
    for (script, without_reboot, with_reboot) in [
        ("kill $$", EndReason::Signal, EndReason::NodeLost),
        ("trap : TERM; exit 0", EndReason::Success, EndReason::Success),
        ("exit 3", EndReason::Exit, EndReason::Exit),
    ] {
        let root = TempDir::new().unwrap();
        let mut agent = Agent::open(root.path()).await;
        assert_eq!(agent.run(shell(1, script)).await.to_ending().reason, without_reboot);
        let dir = agent.dir(1);
        agent.supervisor.close().await;
        for path in ["launch.json", "shim.json"].map(|name| dir.path().join(name)) {
            let record = fs::read_to_string(&path).unwrap();
            fs::write(path, record.replace(&boot_id().unwrap(), "an-earlier-boot")).unwrap();
        }
        let found = Agent::open(root.path()).await.found;
        let FoundState::Ended(exit) = &found[0].state else { panic!("{found:?}") };
        assert_eq!(exit.to_ending().reason, with_reboot, "{script}");
    }
}
