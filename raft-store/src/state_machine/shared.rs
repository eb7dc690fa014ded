//! The state that the state machine shares with readers.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftmq_env::sync::RwLock;

use super::entry_cache::EntryCache;
use crate::commit_log::LogPosition;
use crate::latency::Latencies;
use crate::snapshot::{SnapshotDirectory, SnapshotFiles};
use crate::state::{Applied, Batch, StateStore};

/// The number of state hashes (running hashes of all writes) kept for comparison with peers.
const HASHES_MAX: usize = 1 << 16;

/// The state that the state machine shares with readers.
pub struct SharedState {
    /// The state store.
    pub store: Arc<StateStore>,
    pub(crate) entry_cache: EntryCache,
    /// The time that committed entries wait for the state store.
    pub(crate) applies: Arc<Latencies>,
    /// The applied position, and the state hashes of the most recent entries up to it.
    applied: RwLock<(Applied, VecDeque<u64>)>,
    pub(crate) directory: PathBuf,
}

impl SharedState {
    /// Opens the state store in `directory`.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let store = Arc::new(StateStore::open(directory)?);
        let entry_cache = EntryCache::new();
        let applied = RwLock::default();
        let directory = directory.to_owned();
        let shared = Self { store, entry_cache, applies: Arc::default(), applied, directory };
        shared.reload();
        Ok(shared)
    }

    fn reload(&self) {
        let applied = self.store.applied();
        *self.applied.write() = (applied, VecDeque::from([applied.state_hash]));
    }

    /// Replaces the state store with a copy of `snapshot`.
    pub(crate) fn restore(
        &self,
        snapshots: &SnapshotDirectory,
        snapshot: &SnapshotFiles,
    ) -> io::Result<()> {
        self.store.replace(&self.directory, &snapshots.prepare_state_files(snapshot)?)?;
        self.reload();
        Ok(())
    }

    /// Returns an empty batch for the next entry.
    pub(crate) fn batch(&self) -> Batch {
        let applied = self.applied();
        let mut batch = self.store.batch(applied.state_hash);
        batch.open_segment = applied.open_segment;
        batch
    }

    pub(crate) fn write(&self, batch: Batch, position: LogPosition) -> io::Result<()> {
        let updated = self.store.write(batch, position)?;
        let (applied, hashes) = &mut *self.applied.write();
        if hashes.len() == HASHES_MAX {
            hashes.pop_front();
        }
        hashes.push_back(updated.state_hash);
        *applied = updated;
        Ok(())
    }

    /// Returns the last applied position and the state hash.
    pub fn applied(&self) -> Applied {
        self.applied.read().0
    }

    /// Returns the state hash after the entry at `index`, if that entry was applied recently.
    pub(crate) fn state_hash_at(&self, index: u64) -> Option<u64> {
        let (applied, hashes) = &*self.applied.read();
        let age = usize::try_from(applied.position?.index.checked_sub(index)?).ok()?;
        hashes.iter().nth_back(age).copied()
    }
}
