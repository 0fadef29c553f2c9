//! Tests of idempotency keys that have left memory.

use test_support::wait::TIMEOUT;

use super::harness::{Cluster, submission};
use drigs_core::level::FEATURE_LEVEL;
use drigs_core::model::{IdempotencyKey, JobId};
use drigs_core::state::{Command, MAX_KEYS_IN_MEMORY, Rejection};

fn set_priority(key: &str, job: JobId, priority: u32) -> Command {
    let command = Box::new(Command::SetPriority { job, priority });
    Command::Once { key: IdempotencyKey::new(key), job, command }
}

#[tokio::test(start_paused = true)]
async fn an_archived_key_still_recognizes_a_retry() {
    const BATCH: usize = 2_000;
    let mut cluster = Cluster::tuned(1, |config| config.patience = TIMEOUT).await;
    let raise = Command::RaiseFeatureLevel { level: FEATURE_LEVEL };
    cluster.raft(1).propose(vec![raise]).await.unwrap();
    let first = submission();
    let job = cluster.propose(first.clone()).await;
    cluster.raft(1).propose(vec![set_priority("early", job, 1)]).await.unwrap();
    for batch in 0..MAX_KEYS_IN_MEMORY / BATCH + 2 {
        let commands = (0..BATCH).map(|it| set_priority(&format!("{batch}-{it}"), job, 2));
        cluster.raft(1).propose(commands.collect()).await.unwrap();
    }
    for _ in ["before a restart", "after a restart"] {
        let raft = cluster.raft(1);
        raft.read(|state| {
            assert!(state.keys.len() <= MAX_KEYS_IN_MEMORY);
            assert!(!state.keys.contains(&IdempotencyKey::new("early")));
        });
        assert_eq!(cluster.propose(first.clone()).await, job);
        let retries = vec![set_priority("early", job, 1), set_priority("early", job, 3)];
        let outcomes = raft.propose(retries).await.unwrap().outcomes;
        let reused = Rejection::KeyReused { key: IdempotencyKey::new("early"), job };
        assert_eq!(outcomes, [Ok(Vec::new()), Err(reused)]);
        let keys = raft.read(|state| {
            assert_eq!((state.jobs.len(), state.jobs.get(&job).unwrap().spec.priority), (1, 2));
            state.keys.clone()
        });
        cluster.stop(1).await;
        cluster.start(1).await;
        cluster.leader().await;
        assert!(cluster.raft(1).read(|state| state.keys == keys), "a start loads the same keys");
    }
}
