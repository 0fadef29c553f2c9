//! The checkpoint signal that jobs get before they are stopped.

use drigs_core::model::Notice;
use drigs_worker::data::{
    attempt_dir::{Ended, StopCause},
    settings::checkpoints::Checkpoints,
};
use tempfile::TempDir;

use super::*;

/// Returns a job whose inner shell handles SIGUSR1, and whose outer shell would die of it.
fn listener(job: u64, before: u64, then: &str) -> Launch {
    let program =
        format!("trap \"echo asked; {then}\" USR1; echo ready; while :; do sleep 0.01; done");
    let notice = Notice { signal: 10, before: Millis(before) };
    let (interval, dir, outside) = (Millis(1000), None, None);
    let checkpoints = Some(Checkpoints { interval, dir, outside, notice: Some(notice) });
    Launch { checkpoints, ..shell(job, &format!("sh -c '{program}'; exit $?")) }
}

#[tokio::test]
async fn the_checkpoint_signal_precedes_the_time_limit() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let limited = Launch { time_limit: Some(Millis(8000)), ..listener(1, 4000, "exit 75") };
    let exit = agent.run(limited).await;
    assert_eq!((exit.ended, exit.stopped), (Ended::Exit(75), None));
    assert_eq!(agent.output(1), "ready\nasked\n");
}

#[tokio::test]
async fn a_stop_with_notice_gives_the_job_its_time() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    agent.start(listener(1, 3_600_000, "exit 0")).await;
    agent.started(1).await;
    wait_until("the trap is set", || agent.output(1).contains("ready"));
    let preempted = |notice| Intent {
        reason: EndReason::Preempted,
        notice: Millis(notice),
        ..intent(3_600_000)
    };
    agent.stop(1, preempted(3_600_000)).await;
    let exit = agent.ended(1).await;
    assert_eq!(exit.stopped.as_ref().unwrap().cause, StopCause::Intent(EndReason::Preempted));
    assert_eq!(exit.to_ending().reason, EndReason::Preempted, "the job will be requeued");

    // A job that keeps running gets the signal once, and is stopped when the notice period ends.
    agent.start(listener(2, 5000, "true")).await;
    agent.started(2).await;
    wait_until("the trap is set", || agent.output(2).contains("ready"));
    agent.stop(2, preempted(5000)).await;
    agent.stop(2, preempted(5000)).await;
    assert_eq!(agent.ended(2).await.ended, Ended::Signal(15));
    assert_eq!(agent.output(2).matches("asked").count(), 1);
}
