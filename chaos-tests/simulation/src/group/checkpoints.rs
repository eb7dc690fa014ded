//! Checks that a checkpoint never moves the state store ahead of the durable local log.

use std::sync::Arc;

use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::{KvStore, Process, trace};

use crate::group::invariants::is_installing;
use crate::log_file;

/// The key of the applied position. Its value starts with the big-endian term and index.
const APPLIED_KEY: &[u8] = &[0, 0];

/// Checks all later checkpoints of the current process, which must flush synchronously.
pub fn watch(broker: &Arc<SimulatedBroker>) {
    let broker = Arc::downgrade(broker);
    KvStore::observe_puts(Box::new(move |process, key, value| {
        if key == APPLIED_KEY
            && let Some(broker) = broker.upgrade()
        {
            check(process, &broker, u64::from_be_bytes(value.as_chunks().0[1]));
        }
    }));
}

fn check(process: &Process, broker: &SimulatedBroker, applied_index: u64) {
    // The log may lack the entries that a snapshot covers.
    let purged_index = broker.raft().log().purged().map(|purged| purged.index);
    let durable_index = log_file::last_index(process.disk()).max(purged_index);
    if Some(applied_index) > durable_index && !process.is_dead() && !is_installing(process) {
        trace::violation(format_args!(
            "node {} writes a checkpoint at entry {applied_index}, but its log is durable only up \
             to {durable_index:?}",
            process.node_id()
        ));
    }
}
