//! Runs openraft's storage conformance suite against the SQLite storage.

use std::sync::Arc;

use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::blocking::BlockingExecutor;
use crate::raft::{log_storage::LogStorage, state_machine::StateMachine, types::Types};
use crate::store::DataDir;
use drigs_core::level::FEATURE_LEVEL;

struct Builder;

impl StoreBuilder<Types, LogStorage, StateMachine, TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStorage, StateMachine), openraft::StorageError<Types>> {
        let temporary = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::open(temporary.path(), 0).unwrap());
        let log = LogStorage::open(
            &dir.log(),
            32 << 20,
            &BlockingExecutor::Threads,
            Arc::new(|error| panic!("{error}")),
        )
        .unwrap();
        let (state_machine, ..) = StateMachine::open(
            dir,
            &BlockingExecutor::Threads,
            u64::MAX,
            FEATURE_LEVEL,
            Arc::new(|fatal| panic!("{}", fatal.message)),
        )
        .unwrap();
        Ok((temporary, log, state_machine))
    }
}

#[tokio::test]
async fn openrafts_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}
