//! The interface between the replicated log and the broker's state machine.

use std::cell::Cell;

use bytes::Bytes;

use crate::clock::Time;
use crate::commit_log::LogPosition;
use crate::state::{Batch, StateStore};
use crate::types::Reply;

/// The broker's state machine, called for each committed entry in log order on every replica.
///
/// # Determinism
/// `apply` must depend only on its arguments and on the state left by earlier calls: no clock,
/// randomness, tasks or hash map order. The same entries must produce byte-identical writes on
/// every replica. Replicas compare a running hash of all writes.
pub trait Apply: Send + Sync + 'static {
    /// Applies one entry: adds every change to `batch`, passes it to `write` exactly once, and only
    /// then makes the result visible to readers.
    ///
    /// Returns the reply for the proposer, which also reports rejected commands. A violated
    /// invariant panics, which terminates the process.
    fn apply(
        &mut self,
        position: LogPosition,
        body: &Bytes,
        store: &StateStore,
        batch: Batch,
        write: &mut dyn FnMut(Batch),
    ) -> Reply;

    /// Discards all in-memory state and reloads it from `store`. Called at startup and after a
    /// snapshot is installed.
    fn load(&mut self, store: &StateStore);

    /// Returns the leader's timestamp in `body`. A log segment is dated by the log time of its last
    /// entry.
    fn entry_time(&self, _body: &Bytes) -> Time {
        Time::default()
    }

    /// Returns the timestamp of the last applied entry, from which a new leader continues.
    fn applied_time(&self) -> Time {
        Time::default()
    }

    /// Returns whether applying `body` may read the disk or take long. Such an entry is applied on
    /// the blocking thread pool, and every other entry on the thread that also sends heartbeats.
    fn may_block(&self, _body: &Bytes) -> bool {
        false
    }

    /// Notifies the state machine that a run of consecutive entries has been applied.
    fn on_batch_applied(&mut self) {}
}

thread_local! {
    static APPLYING: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Returns the index of the entry that this thread is applying, so that a panic hook can name it.
pub fn applying_index() -> Option<u64> {
    APPLYING.get()
}

/// Sets [`applying_index`] until it is dropped.
pub(super) struct Applying;

impl Applying {
    pub(super) fn enter(index: u64) -> Self {
        APPLYING.set(Some(index));
        Self
    }
}

impl Drop for Applying {
    fn drop(&mut self) {
        APPLYING.set(None);
    }
}
