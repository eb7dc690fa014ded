//! Runs openraft's storage conformance suite against real files.

#![allow(clippy::unwrap_used, reason = "tests may panic on failure")]

use std::sync::Arc;

use bytes::Bytes;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use raftmq_raft_store::commit_log::{CommitLog, LogConfig, LogPosition};
use raftmq_raft_store::log_store::LogStore;
use raftmq_raft_store::snapshot::SnapshotDirectory;
use raftmq_raft_store::state::{Batch, StateStore};
use raftmq_raft_store::state_machine::{Apply, SharedState, StateMachine};
use raftmq_raft_store::{Reply, TypeConfig};

/// A minimal state machine; the suite checks only log positions and memberships.
struct Counter(u64);

impl Apply for Counter {
    fn apply(
        &mut self,
        _: LogPosition,
        _: &Bytes,
        _: &StateStore,
        mut batch: Batch,
        write: &mut dyn FnMut(Batch),
    ) -> Reply {
        self.0 += 1;
        batch.put(&[1], &self.0.to_be_bytes());
        write(batch);
        Reply(None)
    }

    fn load(&mut self, _: &StateStore) {}
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().unwrap();
        let log = CommitLog::open(LogConfig {
            directory: directory.path().join("log"),
            node_id: 1,
            group_hash: 7,
            can_rejoin: false,
            on_fatal: Arc::new(|error| panic!("{error}")),
        })
        .unwrap();
        let state_directory = directory.path().join("state");
        let shared = Arc::new(SharedState::open(&state_directory).unwrap());
        let snapshots = SnapshotDirectory::open(directory.path().join("snapshots")).unwrap();
        let machine = StateMachine::new(shared, Box::new(Counter(0)), snapshots);
        Ok((directory, LogStore::new(log, None), machine))
    }
}

#[test]
fn openraft_storage_suite() {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        Suite::test_all(Builder).await.unwrap();
    });
}
