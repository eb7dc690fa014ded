//! Test harness that drives the state machine without Raft: it applies entries as if they were
//! committed.

#![allow(dead_code, reason = "each test binary uses only some of the helpers")]

pub mod commands;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::offline::Recover;
use raftmq_raft_store::state::{Applied, StateStore};
use raftmq_raft_store::state_machine::Apply;
use raftmq_state::command::Command;
use raftmq_state::{Applier, CommandReply, IndexEntry, SharedState, command};

/// A replica of the state machine: a state store in a temporary directory, and the in-memory state.
pub struct Replica {
    pub store: StateStore,
    pub state: Arc<SharedState>,
    applier: Applier,
    pub applied: Applied,
    /// The term that `apply` assigns to new entries.
    pub term: u64,
    /// The number of entries between checkpoints. It differs between replicas, so that comparing
    /// them shows that the state does not depend on it.
    checkpoint_interval: u64,
    /// Entry bodies by log index. The map stands in for the commit log.
    bodies: HashMap<u64, Bytes>,
    /// Declared last so that it is dropped last: the state store retries for a second if it is
    /// closed after its directory was deleted.
    _directory: tempfile::TempDir,
}

static REPLICA_COUNT: AtomicUsize = AtomicUsize::new(0);

impl Replica {
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = StateStore::open(directory.path()).unwrap();
        let state = Arc::new(SharedState::default());
        let mut applier = Applier::new(state.clone(), Box::new(|_, _| ()));
        applier.load(&store);
        Self {
            store,
            state,
            applier,
            applied: Applied::default(),
            term: 1,
            checkpoint_interval: [7, 2, 31][REPLICA_COUNT.fetch_add(1, Ordering::Relaxed) % 3],
            bodies: HashMap::new(),
            _directory: directory,
        }
    }

    /// Discards the in-memory state and reloads it from the state store, as a restart does.
    pub fn reload(&mut self) {
        self.state = Arc::new(SharedState::default());
        self.applier = Applier::new(self.state.clone(), Box::new(|_, _| ()));
        self.applier.load(&self.store);
        self.applied = self.store.applied();
    }

    /// Reloads the state store into the existing in-memory state, as installing a snapshot does.
    pub fn install(&mut self) {
        self.applier.load(&self.store);
    }

    /// Tells the state machine that entries before the next one are lost, so that it no longer
    /// trusts the topic IDs and offsets in later commands.
    pub fn skip_entries(&mut self) {
        self.applier.skip_entries();
    }

    /// Returns the keys of a table without the table's prefix byte.
    pub fn keys(&self, table: u8) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        self.store.scan(&[table], &[table + 1], |key, _| {
            keys.push(key[1..].to_vec());
            true
        });
        keys
    }

    /// Returns the log index of the next entry.
    pub fn next_index(&self) -> u64 {
        self.applied.position.map_or(0, |position| position.index + 1)
    }

    /// Returns the message record that `entry` points to.
    pub fn read(&self, entry: &IndexEntry) -> String {
        let start = entry.offset as usize;
        let record = &self.bodies[&entry.log_index.get()][start..start + entry.length as usize];
        String::from_utf8(record.to_vec()).unwrap()
    }

    pub fn apply(&mut self, time_ms: u64, commands: &[Command]) -> Vec<CommandReply> {
        self.apply_at(command::Time::unstepped(LogTime(time_ms)), commands)
    }

    pub fn apply_at(&mut self, time: command::Time, commands: &[Command]) -> Vec<CommandReply> {
        let position = LogPosition { term: self.term, index: self.next_index() };
        let encoded: Vec<_> = commands.iter().map(command::encode).collect();
        let parts = command::encode_entry_parts(time, raftmq_state::Rules::CURRENT, &encoded);
        self.apply_entry(position, parts.concat().into())
    }

    /// Applies an encoded entry body at `position`.
    pub fn apply_entry(&mut self, position: LogPosition, body: Bytes) -> Vec<CommandReply> {
        self.bodies.insert(position.index, body.clone());
        let batch = self.store.batch(self.applied.state_hash);
        let mut applied = None;
        let mut write = |batch| applied = Some(self.store.write(batch, position).unwrap());
        let reply = self.applier.apply(position, &body, &self.store, batch, &mut write);
        self.applied = applied.unwrap();
        if position.index.is_multiple_of(self.checkpoint_interval) {
            self.store.checkpoint().unwrap();
        }
        *reply.0.unwrap().downcast().unwrap()
    }
}
