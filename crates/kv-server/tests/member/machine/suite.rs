//! Runs openraft's conformance suite against the real log and state machine.

use netpipe_kv_server::TypeConfig;
use netpipe_kv_server::log::RaftLog;
use netpipe_kv_server::state_machine::StateMachine;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

struct TempStoreBuilder;

impl StoreBuilder<TypeConfig, RaftLog, StateMachine, TempDir> for TempStoreBuilder {
    async fn build(&self) -> Result<(TempDir, RaftLog, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let machine = super::support::open_in_dir(dir.path());
        let log = dir.path().join("log");
        std::fs::create_dir(&log).unwrap();
        Ok((dir, RaftLog::open(&log).unwrap(), machine))
    }
}

#[tokio::test]
async fn openrafts_suite_passes() {
    Suite::test_all(TempStoreBuilder).await.unwrap();
}
