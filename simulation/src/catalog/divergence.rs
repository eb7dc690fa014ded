//! Makes the state of one node differ from the states of its replicas.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftmq_raft_store::Reply;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::state::{Batch, StateStore};
use raftmq_raft_store::state_machine::Apply;
use raftmq_state::command::Time;

use crate::checks::DIVERGENCE_KEY;

/// An injected divergence that is not repaired yet.
#[derive(Default)]
pub struct Divergence {
    /// The host that writes a spurious key with its next entry.
    pub host: Option<u64>,
    /// The index of that entry, once the host has applied it.
    pub log_index: Option<u64>,
}

/// The state machine of `host`, which injects `divergence`.
pub struct DivergingMachine {
    pub machine: Box<dyn Apply>,
    pub host: u64,
    pub divergence: Arc<Mutex<Divergence>>,
}

impl Apply for DivergingMachine {
    fn apply(
        &mut self,
        position: LogPosition,
        body: &Bytes,
        store: &StateStore,
        mut batch: Batch,
        write: &mut dyn FnMut(Batch),
    ) -> Reply {
        let mut divergence = self.divergence.lock();
        if divergence.host == Some(self.host) && divergence.log_index.is_none() {
            divergence.log_index = Some(position.index);
            batch.put(DIVERGENCE_KEY, b"");
        }
        drop(divergence);
        self.machine.apply(position, body, store, batch, write)
    }

    fn load(&mut self, store: &StateStore) {
        self.machine.load(store);
    }

    fn entry_time(&self, body: &Bytes) -> Time {
        self.machine.entry_time(body)
    }

    fn applied_time(&self) -> Time {
        self.machine.applied_time()
    }

    fn may_block(&self, body: &Bytes) -> bool {
        self.machine.may_block(body)
    }

    fn on_batch_applied(&mut self) {
        self.machine.on_batch_applied();
    }
}
