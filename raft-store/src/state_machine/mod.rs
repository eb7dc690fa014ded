//! The openraft state machine, which passes committed entries to the broker's [`Apply`] and writes
//! their changes to the state store.
//!
//! - Entries are applied exactly once, in log order.
//! - After a crash, the state store must not refer to entries that the local log lacks. A quorum can
//!   commit an entry without this node, so either applying or the next checkpoint waits for the flush.
//! - An entry's changes and its position become visible atomically, before the reply is sent.

mod apply;
mod entry_cache;
pub(crate) mod shared;

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::OwnedMutexGuard;

use self::apply::Applying;
pub use self::apply::{Apply, applying_index};
pub use self::shared::SharedState;
use crate::commit_log::CommitLog;
use crate::commit_log::format::FRAME_HEADER_BYTES;
use crate::log_store::LogStore;
use crate::snapshot::{SnapshotBuilder, SnapshotDirectory, SnapshotFiles};
use crate::state::group_file;
use crate::types::{
    Body, Entry, LogId, Membership, Node, NodeId, Reply, StoredMembership, TypeConfig,
};
use crate::{feature_level, files, types};
use raftmq_env::time::Instant;

/// The maximum number of entries applied between two calls of `Apply::on_batch_applied`.
const APPLY_ENTRIES_MAX: usize = 64;
/// The time after which applying lets the other tasks of the replica thread run.
const APPLY_TIME_SLICE: Duration = Duration::from_millis(1);

/// Applies entries to the state store. It is used by Raft, to rebuild a corrupt or diverged store,
/// and to build a new broker group offline from a backup or from stopped nodes.
pub(crate) struct Replica<M: ?Sized = dyn Apply> {
    pub(crate) shared: Arc<SharedState>,
    pub(crate) machine: Box<M>,
}

impl<M: Apply + ?Sized> Replica<M> {
    /// Loads `machine` from the state store in `shared`.
    pub(crate) fn new(shared: Arc<SharedState>, mut machine: Box<M>) -> Self {
        machine.load(&shared.store);
        Self { shared, machine }
    }

    /// Makes `snapshot` the current snapshot and restores the state from it. This can block for a
    /// long time.
    pub(crate) fn install(
        &mut self,
        snapshots: &SnapshotDirectory,
        snapshot: &SnapshotFiles,
    ) -> io::Result<()> {
        let shared = &self.shared;
        files::retry_on_disk_full(shared.store.waiting_for_space(), || {
            shared.restore(snapshots, &snapshots.store_as_current(snapshot)?)
        })?;
        self.machine.load(&shared.store);
        Ok(())
    }

    /// Returns whether applying `entry` is quick and changes no file.
    fn applies_in_memory(&self, entry: &Entry) -> bool {
        match &entry.payload {
            EntryPayload::Normal(Body::Stored { commands, seals: false, .. }) => {
                !self.machine.may_block(commands)
            }
            _ => false,
        }
    }

    /// Applies the entry that follows the last applied one.
    pub(crate) fn apply(&mut self, entry: Entry) -> io::Result<Reply> {
        let shared = &self.shared;
        let position = types::position(&entry.log_id);
        let mut batch = shared.batch();
        let mut written = None;
        let reply = match entry.payload {
            EntryPayload::Blank => {
                written = Some(shared.write(batch, position));
                Reply(None)
            }
            EntryPayload::Normal(Body::Proposal { .. }) => {
                unreachable!("entry {} was not read from the log", position.index)
            }
            EntryPayload::Normal(Body::Stored { commands, seals, .. }) => {
                let bytes = (FRAME_HEADER_BYTES + commands.len()) as u64;
                shared.store.record_entry(bytes);
                let seals_at_ms = seals.then(|| self.machine.entry_time(&commands).log_ms.get());
                batch.add_entry(position.index, bytes, seals_at_ms);
                let mut write = |batch| written = Some(shared.write(batch, position));
                let _applying = Applying::enter(position.index);
                self.machine.apply(position, &commands, &shared.store, batch, &mut write)
            }
            EntryPayload::Membership(membership) => {
                batch.set_membership(&StoredMembership::new(Some(entry.log_id), membership));
                written = Some(shared.write(batch, position));
                Reply(None)
            }
        };
        match written {
            Some(result) => result.map(|()| reply),
            None => panic!("entry {} was applied without being written", position.index),
        }
    }
}

/// The state machine that openraft drives.
pub struct StateMachine {
    shared: Arc<SharedState>,
    /// The lock is contended only while a corrupt or diverged state store is rebuilt.
    pub(crate) replica: Arc<tokio::sync::Mutex<Replica>>,
    snapshots: SnapshotDirectory,
    /// The log from which the commands are read (see `LogReader::entries_stream`). If it is set,
    /// entries must be applied without gaps, and reach RocksDB only after the log has flushed them.
    pub(crate) log_store: Option<LogStore>,
    /// The id and description of this node, and the slot for the reason why it must exit. Applying
    /// fails at a membership that requires a higher feature level (format version) than it has.
    pub(crate) local_node: Option<(NodeId, Node, Arc<OnceLock<String>>)>,
}

impl StateMachine {
    /// Creates a state machine that applies entries to `shared` through `machine`.
    pub fn new(
        shared: Arc<SharedState>,
        machine: Box<dyn Apply>,
        snapshots: SnapshotDirectory,
    ) -> Self {
        let replica = Arc::new(Replica::new(shared.clone(), machine).into());
        Self { shared, replica, snapshots, log_store: None, local_node: None }
    }

    fn log(&self) -> Option<&CommitLog> {
        self.log_store.as_ref().map(|store| &store.log)
    }

    fn check_feature_level(&self, membership: &Membership) -> io::Result<()> {
        let Some((node_id, node, exit_reason)) = &self.local_node else { return Ok(()) };
        feature_level::check(membership, *node_id, node).map_err(|reason| {
            // Keep the first reason.
            let _ = exit_reason.set(reason.to_string());
            io::Error::other(reason)
        })
    }

    /// Applies all entries up to the last of `headers`, which have no commands. The entries are read
    /// in steps, so memory does not grow with the backlog.
    async fn apply_from_log(
        &self,
        reader: &LogStore,
        mut headers: VecDeque<EntryResponder<TypeConfig>>,
    ) -> io::Result<()> {
        let Some(end) = headers.back().map(|(last, _)| last.log_id.index + 1) else {
            return Ok(());
        };
        // A rebuild rewinds the state while it holds the lock, and replays to the same position.
        let mut next = self.replica.lock().await.shared.applied().next_index();
        let first = headers[0].0.log_id.index;
        assert!(first >= next, "Raft applies entry {first} again; the next index is {next}");
        while next < end {
            let entries = reader.committed_entries(next, end).await?;
            next += entries.len() as u64;
            let mut entries = entries.into_iter().map(|entry| {
                let header = headers.pop_front_if(|(header, _)| header.log_id == entry.log_id);
                (entry, header.and_then(|(_, responder)| responder))
            });
            while entries.len() > 0 {
                self.apply_chunk(entries.by_ref().take(APPLY_ENTRIES_MAX).collect()).await?;
            }
        }
        assert!(headers.is_empty(), "a committed entry before index {end} has changed in the log");
        Ok(())
    }

    /// Waits until the local log has flushed the `entries` that must not be applied before.
    ///
    /// The leader applies its own entries of sends and deliveries at once, so that a slow disk does not delay
    /// what a quorum has flushed. Their records are read from memory until then. Other entries may change or
    /// depend on the segment files.
    async fn wait_for_log(&self, entries: &[EntryResponder<TypeConfig>]) {
        let Some(log) = self.log() else { return };
        for (entry, responder) in entries {
            if entry.log_id.index < log.flushed_next() {
                continue;
            }
            let mut flush = log.flush_of(entry.log_id.index);
            if responder.is_some() && self.replica.lock().await.applies_in_memory(entry) {
                self.shared.store.delay_checkpoints_until(flush);
            } else {
                flush.wait().await;
            }
        }
    }

    /// Applies `entries` and sends their replies, then lets the broker wake waiting consumers.
    async fn apply_chunk(&self, entries: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        self.wait_for_log(&entries).await;
        let mut replica = self.replica.clone().lock_owned().await;
        let _applying = self.shared.applies.track(0);
        let mut busy = Duration::ZERO;
        for (entry, responder) in entries {
            if busy >= APPLY_TIME_SLICE {
                replica.machine.on_batch_applied();
                tokio::task::yield_now().await;
                busy = Duration::ZERO;
            }
            // Wait here: waiting in `Apply::apply` would block readers too.
            self.shared.store.wait_for_capacity().await;
            let started = Instant::now();
            let next = self.shared.applied().next_index();
            // openraft's conformance suite has no log, and applies entries with gaps.
            assert!(
                self.log().is_none() || entry.log_id.index == next,
                "applying entry {}, but expected index {next}",
                entry.log_id
            );
            let reply;
            if replica.applies_in_memory(&entry) {
                reply = replica.apply(entry)?;
            } else {
                (replica, reply) = self.apply_on_blocking_pool(replica, entry).await?;
            }
            let elapsed = started.elapsed();
            busy += elapsed;
            metrics::histogram!("raftmq_apply_seconds").record(elapsed.as_secs_f64());
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        replica.machine.on_batch_applied();
        Ok(())
    }

    async fn apply_on_blocking_pool(
        &self,
        mut replica: OwnedMutexGuard<Replica>,
        entry: Entry,
    ) -> io::Result<(OwnedMutexGuard<Replica>, Reply)> {
        if let EntryPayload::Membership(membership) = &entry.payload {
            self.check_feature_level(membership)?;
        }
        let group_id = self.log().map(|log| log.identity().group_id);
        let apply = move || {
            // Tag the store with the Raft group's id, which is known once a term has begun.
            if let (EntryPayload::Blank, Some(group_id)) = (&entry.payload, group_id) {
                group_file::write_if_missing(&replica.shared.directory, group_id);
            }
            replica.apply(entry).map(|reply| (replica, reply))
        };
        raftmq_env::task::spawn_blocking(apply).await?
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFiles;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let membership = self.shared.store.membership()?;
        Ok((self.shared.applied().position.map(types::from_position), membership))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let given: Vec<_> = entries.try_collect().await?;
        match &self.log_store {
            Some(reader) => self.apply_from_log(reader, given.into()).await,
            None => self.apply_chunk(given).await,
        }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.snapshots.builder(self.log(), &self.shared.store)
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotFiles,
    ) -> io::Result<()> {
        self.check_feature_level(meta.last_membership.membership())?;
        tracing::info!(last_index = meta.last_log_id.map(|id| id.index), "installing a snapshot");
        let snapshots = self.snapshots.clone();
        let mut replica = self.replica.clone().lock_owned().await;
        // Installing a large state store is slow, and must not block threads that send heartbeats.
        raftmq_env::task::spawn_blocking(move || replica.install(&snapshots, &snapshot)).await??;
        metrics::counter!("raftmq_snapshots_installed_total").increment(1);
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotFiles>>> {
        let purged = self.log().and_then(CommitLog::purged);
        let snapshots = self.snapshots.clone();
        let is_usable =
            move |snapshot: &SnapshotFiles| snapshot.has_all_files() && snapshot.last() >= purged;
        let find_usable = move || snapshots.pin_newest().filter(is_usable);
        let mut newest = raftmq_env::task::spawn_blocking(find_usable).await?;
        // Raft stops if there is no snapshot for a follower that lacks purged entries.
        if let (None, Some(log), Some(_)) = (&newest, self.log(), purged) {
            tracing::warn!("no readable snapshot; building a new one");
            self.snapshots.rebuild(log, &self.shared.store).await?;
            let snapshots = self.snapshots.clone();
            newest = raftmq_env::task::spawn_blocking(move || snapshots.pin_newest()).await?;
        }
        newest.map(SnapshotFiles::into_snapshot).transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use openraft::RaftSnapshotBuilder;

    use super::*;
    use crate::commit_log::{LogConfig, LogPosition};
    use crate::state::{Batch, StateStore};

    struct NoopApply;

    impl Apply for NoopApply {
        fn apply(
            &mut self,
            _: LogPosition,
            _: &Bytes,
            _: &StateStore,
            batch: Batch,
            write: &mut dyn FnMut(Batch),
        ) -> Reply {
            write(batch);
            Reply(None)
        }

        fn load(&mut self, _: &StateStore) {}
    }

    fn open(directory: &Path) -> StateMachine {
        let state_dir = directory.join("state");
        let shared = Arc::new(SharedState::open(&state_dir).unwrap());
        let snapshots = SnapshotDirectory::open(directory.join("snapshots")).unwrap();
        StateMachine::new(shared, Box::new(NoopApply), snapshots)
    }

    async fn apply(machine: &mut StateMachine, index: u64) {
        let entry = Entry { log_id: types::log_id(1, index), payload: EntryPayload::Blank };
        machine.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap();
    }

    #[tokio::test]
    async fn entries_are_applied_while_a_snapshot_is_built() {
        let directory = tempfile::tempdir().unwrap();
        let mut machine = open(&directory.path().join("1"));
        apply(&mut machine, 0).await;
        let mut builder = machine.get_snapshot_builder().await;
        apply(&mut machine, 1).await;
        let snapshot = builder.build_snapshot().await.unwrap();
        let mut other = open(&directory.path().join("2"));
        other.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
        let last = other.shared.applied().position;
        assert_eq!(last, Some(LogPosition { term: 1, index: 1 }));
        assert_eq!(snapshot.meta.last_log_id, last.map(types::from_position));
    }

    /// A rebuild rewinds the state and replays the log while it holds the replica's lock.
    #[tokio::test]
    async fn apply_continues_after_the_entries_that_a_rebuild_replays() {
        let directory = tempfile::tempdir().unwrap();
        let log = CommitLog::open(LogConfig::for_test(directory.path().join("log"))).unwrap();
        let entry = |index| Entry { log_id: types::log_id(1, index), payload: EntryPayload::Blank };
        let frames = (0..2).map(|index| types::entry_to_frame(&entry(index))).collect();
        log.append(frames, |result| result.unwrap()).await.unwrap();
        let log_store = Some(LogStore::new(log, None));
        let mut machine = StateMachine { log_store, ..open(directory.path()) };
        let shared = machine.shared.clone();

        let mut rebuild = machine.replica.clone().lock_owned().await;
        let mut applying = Box::pin(apply(&mut machine, 1));
        assert!(futures::poll!(&mut applying).is_pending());
        rebuild.apply(entry(0)).unwrap();
        drop(rebuild);
        applying.await;
        assert_eq!(shared.applied().next_index(), 2);
    }

    /// Without a usable snapshot, Raft stops the leader when a follower needs purged entries.
    #[tokio::test]
    async fn missing_or_corrupt_snapshot_is_rebuilt() {
        let directory = tempfile::tempdir().unwrap();
        let log = CommitLog::open(LogConfig::for_test(directory.path().join("log")));
        let log = log.unwrap();
        let entry = Entry { log_id: types::log_id(1, 0), payload: EntryPayload::Blank };
        log.append(vec![types::entry_to_frame(&entry)], |result| result.unwrap()).await.unwrap();
        let log_store = Some(LogStore::new(log.clone(), None));
        let mut machine = StateMachine { log_store, ..open(directory.path()) };
        apply(&mut machine, 0).await;
        assert!(machine.get_current_snapshot().await.unwrap().is_none(), "nothing is purged yet");

        log.purge(LogPosition { term: 1, index: 0 }).await.unwrap();
        let built = machine.get_current_snapshot().await.unwrap().unwrap();
        for name in ["MANIFEST", "CURRENT"] {
            let path = built.snapshot.path_of(name);
            std::fs::write(&path, "damaged").unwrap();
            machine.get_current_snapshot().await.unwrap().unwrap();
            assert_ne!(std::fs::read(path).unwrap(), b"damaged");
        }
        std::fs::remove_dir_all(directory.path().join("snapshots")).unwrap();
        let built = machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(built.meta.last_log_id, Some(types::log_id(1, 0)));
    }
}
