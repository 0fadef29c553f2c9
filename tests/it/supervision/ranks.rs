//! Several ranks under one shim: failure attribution and grace periods.

use drigs_worker::data::attempt_dir::{Ended, Rank, Tree};
use tempfile::TempDir;

use super::*;

/// Returns a job that runs `script` with `$RANK` set to 4 and to 5.
fn two_ranks(script: &str) -> Launch {
    let rank =
        |rank: u32| Rank { rank, env: BTreeMap::from([("RANK".to_owned(), rank.to_string())]) };
    Launch { ranks: vec![rank(4), rank(5)], ..shell(1, script) }
}

fn output_of(agent: &Agent, rank: u32) -> String {
    let chunk = output::read_of(&agent.dir(1), Some(rank), 0, 1 << 20).unwrap();
    String::from_utf8(chunk.bytes).unwrap()
}

#[tokio::test]
async fn the_rank_that_failed_is_named_though_its_peer_ended_sooner() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let exit = agent
        .run(two_ranks("echo $RANK; if [ $RANK = 4 ]; then exit 1; fi; sleep 0.2; exit 5"))
        .await;
    assert_eq!((&exit.ended, &exit.tree), (&Ended::Exit(5), &Tree::Empty));
    let message = exit.to_ending().message.unwrap();
    assert_eq!(message, "rank 5 failed; on the same worker, rank 4 ended with exit code 1");
    assert_eq!((output_of(&agent, 4), output_of(&agent, 5)), ("4\n".into(), "5\n".into()));
}

#[tokio::test]
async fn a_failed_rank_stops_the_other() {
    let _guard = OOM_COUNTER.lock().await;
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let launch = two_ranks("if [ $RANK = 4 ]; then kill -9 $$; fi; sleep 1000");
    let exit = agent.run(launch.clone()).await;
    assert_eq!((&exit.ended, exit.to_ending().reason), (&Ended::Signal(9), EndReason::Signal));
    assert_eq!(processes_of(&launch), Vec::<i32>::new());
}

#[tokio::test]
async fn every_rank_gets_the_full_grace_period() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    // Rank 5 needs longer than the grace period of leftover background processes.
    let script = "trap 'if [ $RANK = 5 ]; then sleep 2.5; fi; echo saved; exit 0' TERM
        echo ready; while :; do sleep 0.01; done";
    agent.start(two_ranks(script)).await;
    agent.started(1).await;
    wait_until("both are ready", || [4, 5].iter().all(|rank| !output_of(&agent, *rank).is_empty()));
    agent.stop(1, intent(3_600_000)).await;
    let exit = agent.ended(1).await;
    assert_eq!((&exit.ended, exit.to_ending().reason), (&Ended::Exit(0), EndReason::User));
    assert!(output_of(&agent, 5).ends_with("saved\n"));
}
