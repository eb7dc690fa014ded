//! Applies committed commands to the state.
//!
//! [`Applier`] decodes each log entry and runs its commands in one `Step`, which collects their
//! writes in a single state store batch. Applying is deterministic: results never depend on local
//! clocks, randomness or task scheduling. An invalid command returns a [`Rejection`] and changes
//! nothing.
//!
//! The applier holds the state's write lock for a whole entry, so commands bound their work and the
//! leader repeats them as needed. Waiting consumers and other watchers are notified after the lock
//! is released.
//!
//! This file handles sends. Each submodule handles one other family of commands.

mod checkout;
mod compacted;
mod dead_letters;
mod definitions;
mod deleted;
mod deliveries;
mod groups;
mod held_back;
mod lite;
mod locks;
mod loss;
mod offsets;
mod reply;
mod retention;
mod timers;
mod topics;
mod transactions;
mod users;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use raftmq_env::task;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::Reply;
use raftmq_raft_store::apply::Apply;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::state::Batch;
use raftmq_raft_store::state::StateStore;
use tokio::sync::watch;

pub(crate) use self::deliveries::RELEASED_MAX;
pub use self::reply::Check;
pub use self::reply::CommandReply;
pub use self::reply::Fired;
pub use self::reply::Granted;
pub use self::reply::NO_OFFSET;
pub use self::reply::Rejection;
pub use self::reply::Sent;
pub(crate) use self::retention::LastHolder;
pub(crate) use self::retention::Look;
pub(crate) use self::retention::TrimWork;
pub(crate) use self::retention::is_expired;
pub(crate) use self::retention::looks_at;
pub(crate) use self::retention::looks_by_index;
pub(crate) use self::retention::read_ahead;
use super::First;
use super::SharedState;
use super::State;
use super::finding;
use super::keys;
use super::keys::IndexEntry;
use super::keys::table;
use super::rules::Rules;
use crate::state;
use crate::state::DEDUP_WINDOW_MS;
use crate::state::Topic;
use crate::state::command;
use crate::state::command::Command;
use crate::state::command::NewMessage;
use crate::state::command::Release;

/// A callback that wakes waiting consumers after entries were applied. It must not block.
///
/// Both arguments are sorted lists of (topic ID, queue ID). The first lists regular queues that
/// have deliverable messages. The second lists lite topics in which a change may unblock a
/// consumer.
pub type Wake = Box<dyn Fn(&[(u32, u32)], &[(u32, u32)]) + Send + Sync>;

/// The broker's implementation of [`Apply`]. It updates the shared state and notifies waiters.
pub struct Applier {
    state: Arc<SharedState>,
    wake: Wake,
    metadata: watch::Sender<()>,
    next_due: watch::Sender<u64>,
    rules: watch::Sender<Arc<Rules>>,
    /// The regular queues and lite topics to pass to the next [`Wake`] call.
    stored: Vec<(u32, u32)>,
    lite: Vec<(u32, u32)>,
    is_metadata_changed: bool,
    /// Whether offline recovery has skipped entries that were missing from all sources. Never set
    /// on a running node.
    has_skipped: bool,
}

impl Applier {
    /// Creates an applier that updates `state` and calls `wake` after applying entries.
    pub fn new(state: Arc<SharedState>, wake: Wake) -> Self {
        Self {
            state,
            wake,
            metadata: watch::Sender::default(),
            next_due: watch::Sender::new(u64::MAX),
            rules: watch::Sender::default(),
            stored: Vec::new(),
            lite: Vec::new(),
            is_metadata_changed: false,
            has_skipped: false,
        }
    }

    /// Subscribes to the due time of the next timer, as Unix time in milliseconds. The value is
    /// `u64::MAX` if there are no timers.
    pub fn next_due(&self) -> watch::Receiver<u64> {
        self.next_due.subscribe()
    }

    /// Subscribes to snapshots of the users and their policies, which can be read without the state
    /// lock.
    pub(crate) fn rules(&self) -> watch::Receiver<Arc<Rules>> {
        self.rules.subscribe()
    }

    /// Subscribes to notifications of changes to topics and consumer groups.
    pub fn metadata(&self) -> watch::Receiver<()> {
        self.metadata.subscribe()
    }
}

impl Apply for Applier {
    fn apply(
        &mut self,
        position: LogPosition,
        body: &Bytes,
        store: &StateStore,
        mut batch: Batch,
        write: &mut dyn FnMut(Batch),
    ) -> Reply {
        let (time_ms, commands) = match command::decode_entry(body) {
            Ok(decoded) => decoded,
            Err(error) => panic!("failed to decode log entry {}: {error}", position.index),
        };
        for command in &commands {
            if let Command::Trim(command) = command {
                retention::prepare(&self.state, store, command, time_ms);
            } else if let Command::TrimQueues(command) = command {
                let looks = looks_at(&self.state.read(), &command.queues);
                read_ahead(store, command.before_log_index, &looks);
            }
        }
        let mut state = self.state.write();
        [state.messages_in, state.messages_out] = state.totals(time_ms);
        state.time_ms = state.time_ms.max(time_ms);
        let revision = state.revision;
        let mut step = Step {
            position,
            time_ms: state.time_ms,
            ordinal: 0,
            store,
            batch: &mut batch,
            written: BTreeMap::new(),
            cleared: Vec::new(),
            stored: &mut self.stored,
            lite: &mut self.lite,
        };
        let mut replies = Vec::with_capacity(commands.len());
        for (ordinal, command) in commands.into_iter().enumerate() {
            step.ordinal = ordinal as u64;
            let command =
                if self.has_skipped { step.after_gap(&mut state, command) } else { Some(command) };
            let Some(command) = command else { continue };
            replies.push(match step.carry_out_at(&mut state, command) {
                Ok(reply) => reply,
                Err(rejection) => CommandReply::Rejected(rejection),
            });
        }
        step.remove_deleted(&mut state);
        batch.put(&[table::COUNTERS, 1], &state.time_and_totals());
        self.is_metadata_changed |= state.revision != revision;
        // Write before unlocking, so that readers never see a change that the store lacks.
        write(batch);
        // This only frees memory that no command reads, so it does not affect determinism.
        state.consumptions.sweep(RELEASED_MAX);
        state.sweep_lite(RELEASED_MAX);
        let gone = std::mem::take(&mut state.gone);
        drop(state);
        if !gone.is_empty() {
            task::drop_elsewhere(gone);
        }
        Reply(Some(Box::new(replies)))
    }

    fn load(&mut self, store: &StateStore) {
        let loaded = State::load(store);
        // Dropping the previous state can take seconds, so do it outside the lock.
        let before = std::mem::replace(&mut *self.state.write(), loaded);
        drop(before);
        self.is_metadata_changed = true;
        self.applied();
    }

    fn time_ms(&self, body: &Bytes) -> u64 {
        command::entry_time_ms(body).unwrap_or(0)
    }

    fn applied(&mut self) {
        let (next_due_ms, rules) = {
            let state = self.state.read();
            (state.next_due_ms, state.rules.clone())
        };
        self.next_due.send_if_modified(|told| std::mem::replace(told, next_due_ms) != next_due_ms);
        self.rules.send_if_modified(|told| {
            let is_new = !Arc::ptr_eq(told, &rules);
            *told = rules;
            is_new
        });
        for queues in [&mut self.stored, &mut self.lite] {
            queues.sort_unstable();
            queues.dedup();
        }
        (self.wake)(&self.stored, &self.lite);
        self.stored.clear();
        self.lite.clear();
        if std::mem::take(&mut self.is_metadata_changed) {
            self.metadata.send_replace(());
        }
    }
}

type Outcome = Result<CommandReply, Rejection>;

/// The context in which the commands of one log entry are applied.
struct Step<'a> {
    position: LogPosition,
    time_ms: u64,
    ordinal: u64,
    store: &'a StateStore,
    batch: &'a mut Batch,
    /// This entry's writes that later commands may read back, because the store does not have them
    /// yet. `None` marks a deletion.
    written: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The key prefixes under which this entry has deleted all keys.
    cleared: Vec<Vec<u8>>,
    /// The regular queues and lite topics to pass to [`Wake`].
    stored: &'a mut Vec<(u32, u32)>,
    lite: &'a mut Vec<(u32, u32)>,
}

impl Step<'_> {
    fn carry_out(&mut self, state: &mut State, command: Command) -> Outcome {
        match command {
            Command::Send(send) => self.send(state, send),
            Command::CreateTopic(command) => self.create_topic(state, command),
            Command::DeleteTopic(command) => self.delete_topic(state, &command),
            Command::CreateGroup(command) => self.create_group(state, command),
            Command::DeleteGroup(command) => self.delete_group(state, &command),
            Command::Checkout(command) => self.checkout(state, &command),
            Command::Ack(command) => self.ack(state, &command.receipt.unwrap_or_default()),
            Command::ChangeInvisible(command) => self.change_invisible(state, &command),
            Command::DeadLetter(command) => self.dead_letter(state, &command),
            Command::Renew(command) => self.renew(state, &command),
            Command::ReleaseClient(command) => self.release_client(state, &command),
            Command::Trim(command) => self.trim(state, &command),
            Command::TrimQueues(command) => Ok(self.trim_queues(state, &command)),
            Command::SetOffsets(command) => self.set_offsets(state, &command),
            Command::CommitOffsets(command) => self.commit_offsets(state, &command),
            Command::Subscribe(command) => self.subscribe(state, command),
            Command::Unsubscribe(command) => self.unsubscribe(state, command),
            Command::Fire(command) => Ok(self.fire(state, &command)),
            Command::Recall(command) => self.recall(&command),
            Command::EndTransaction(command) => self.end_transaction(state, &command),
            Command::Redrive(command) => self.redrive(state, &command),
            Command::Discard(command) => self.discard(state, &command),
            Command::Carry(carry) => Ok(self.carry(state, &carry)),
            Command::UpdateTopic(command) => self.update_topic(state, &command),
            Command::UpdateGroup(command) => self.update_group(state, &command),
            Command::CreateLiteTopics(command) => self.create_lite(state, &command),
            Command::SubscribeLite(command) => self.subscribe_lite(state, &command),
            Command::ExpireLiteTopics(command) => self.expire_lite(state, &command),
            Command::LockQueues(command) => self.lock_queues(state, &command),
            Command::NoteBackup(command) => Ok(self.note_backup(state, command)),
            Command::PutUser(command) => self.put_user(state, command),
            Command::DeleteUser(command) => self.delete_user(state, command.name),
            Command::Drain(command) => Ok(self.drain(state, &command)),
            Command::UpdateManifest(command) => Ok(self.update_manifest(state, command)),
            Command::AcceptLoss(command) => Ok(self.accept_loss(state, &command)),
            Command::SplitQueues(command) => self.split_queues(state, command),
            Command::JoinCluster(command) => Ok(self.join_cluster(state, command.cluster_id)),
            Command::UndeleteTopic(command) => self.undelete_topic(state, command),
            Command::PurgeTopic(command) => Ok(self.purge_topic(state, command.topic_id)),
            Command::At(..) => panic!("versioned commands must not be nested"),
        }
    }

    /// Stores each message that is not a duplicate: enqueues it, delays it, or keeps it as a half
    /// message.
    fn send(&mut self, state: &mut State, send: command::Send) -> Outcome {
        let topic = state.topics.get(&send.topic_id).ok_or(Rejection::TopicNotFound)?;
        if topic.moved_to != 0 {
            return Err(Rejection::TopicMoved);
        }
        let mut queue_ids = send.messages.iter().map(|message| message.queue_id);
        if queue_ids.any(|id| state::is_lite(id) && topic.queue(id).is_none()) {
            return Err(Rejection::LiteTopicGone);
        }
        let mut sent = Vec::with_capacity(send.messages.len());
        for message in send.messages {
            sent.push(match self.sent_before(send.topic_id, &message.message_id) {
                Some(first) => first,
                None => self.store_message(state, send.topic_id, message)?,
            });
        }
        state.messages_in.now += sent.iter().filter(|sent| !sent.repeated).count() as u64;
        Ok(CommandReply::Sent(sent))
    }

    fn store_message(
        &mut self,
        state: &mut State,
        topic_id: u32,
        message: NewMessage,
    ) -> Result<Sent, Rejection> {
        let entry = IndexEntry {
            log_index: self.position.index,
            offset: message.record_offset,
            length: message.record.len() as u32,
            tag_hash: message.tag_hash,
            message_group_hash: message.message_group_hash,
            stored_ms: self.time_ms,
            // Remoting consumers dead-letter a message by sending it to the dead-letter topic.
            dead_letter: state.topics.get(&topic_id).is_some_and(Topic::is_of_dead_letters),
            requeued_index: None,
        };
        let waiting =
            |queue_id, timer| Sent { queue_id, offset: NO_OFFSET, repeated: false, timer };
        let topic = state.topics.get(&topic_id).ok_or(Rejection::TopicNotFound)?;
        let queue_id = topics::queue_after_splits(&topic.record, &message);
        let sent = match message.release {
            Release::At(due_ms) if due_ms > self.time_ms => {
                let timer = self.delay(state, topic_id, due_ms, entry, &message);
                waiting(queue_id, Some(timer))
            }
            // The deduplication window has passed, but the transaction is still pending. Keep the
            // original half message.
            Release::OnCommit(_) if self.is_pending(topic_id, &message.message_id) => {
                return Ok(Sent { repeated: true, ..waiting(queue_id, None) });
            }
            Release::OnCommit(check_ms) => {
                self.begin_transaction(state, topic_id, check_ms, entry, &message);
                waiting(queue_id, None)
            }
            Release::AtOnce | Release::At(_) => {
                let sent = self.enqueue(state, topic_id, queue_id, entry, &message.key_hashes);
                sent.ok_or(Rejection::TopicNotFound)?
            }
            Release::Newest { key_hash, deletes } => {
                let place =
                    self.store_newest(state, topic_id, queue_id, entry, (key_hash, deletes));
                let (queue_id, offset) = place.ok_or(Rejection::TopicNotFound)?;
                Sent { queue_id, offset, repeated: false, timer: None }
            }
        };
        self.remember(topic_id, &message.message_id, &sent);
        Ok(sent)
    }

    /// Returns the result of the original send if the message ID is within the deduplication
    /// window.
    fn sent_before(&self, topic_id: u32, message_id: &Bytes) -> Option<Sent> {
        let window_start = self.time_ms.saturating_sub(DEDUP_WINDOW_MS);
        let get = |key: &[u8]| self.get(key);
        let first = finding::since(get, topic_id, message_id, window_start, self.time_ms)?;
        let offset = first.position.map_or(NO_OFFSET, |(_, offset)| offset);
        Some(Sent { queue_id: first.queue_id, offset, repeated: true, timer: first.timer })
    }

    fn remember(&mut self, topic_id: u32, message_id: &[u8], sent: &Sent) {
        let mut value = Vec::with_capacity(20 + keys::TIMER_BYTES);
        value.extend_from_slice(&sent.queue_id.to_be_bytes());
        value.extend_from_slice(&sent.offset.to_be_bytes());
        value.extend_from_slice(&self.time_ms.to_be_bytes());
        if let Some(timer) = &sent.timer {
            keys::put_timer(&mut value, timer);
        }
        self.set(keys::message_id_key(self.time_ms, topic_id, message_id), value);
    }

    /// Returns the value of `key`, taking this entry's own writes into account.
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        match self.written.get(key) {
            Some(value) => value.clone(),
            None if self.is_cleared(key) => None,
            None => self.store.get(key),
        }
    }

    /// Writes a key and makes the write visible to later commands of this entry.
    fn set(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.batch.put(&key, &value);
        self.written.insert(key, Some(value));
    }

    /// Deletes a key and makes the deletion visible to later commands of this entry.
    fn unset(&mut self, key: Vec<u8>) {
        self.batch.delete(&key);
        self.written.insert(key, None);
    }

    /// Like [`Self::unset`], but deletes all keys with this prefix.
    fn unset_all(&mut self, prefix: Vec<u8>) {
        self.batch.delete_range(&prefix, &keys::end_of(&prefix));
        self.written.retain(|key, _| !key.starts_with(&prefix));
        self.cleared.push(prefix);
    }

    fn is_cleared(&self, key: &[u8]) -> bool {
        self.cleared.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Calls `visit` for each key in `from..to` until it returns `false`. Keys from the store come
    /// first, followed by the keys that this entry has written.
    fn scan(&self, from: &[u8], to: &[u8], mut visit: impl FnMut(&[u8]) -> bool) {
        let mut goes_on = true;
        if !self.is_cleared(from) {
            self.store.scan(from, to, |key, _| {
                goes_on = self.written.contains_key(key) || visit(key);
                goes_on
            });
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        for (key, value) in self.written.range::<[u8], _>(range) {
            if !goes_on {
                return;
            }
            goes_on = value.is_none() || visit(key);
        }
    }

    /// Calls `visit` for each index entry in `from..to` until it returns `false`. Skips index
    /// entries that this log entry has added or removed.
    fn index_entries(
        &self,
        (topic_id, queue_id): (u32, u32),
        from: u64,
        to: u64,
        mut visit: impl FnMut(u64, IndexEntry) -> bool,
    ) {
        state::index_entries(self.store, topic_id, queue_id, from, to, |offset, entry| {
            let key = keys::offset_key(table::INDEX, &[topic_id, queue_id], offset);
            self.written.contains_key(&key) || visit(offset, entry)
        });
    }

    /// Returns the first index entry in `from..to` that this log entry has neither added nor
    /// removed.
    fn first_index_entry(
        &self,
        topic_id: u32,
        queue_id: u32,
        from: u64,
        to: u64,
    ) -> Option<(u64, IndexEntry)> {
        let (offset, entry) = state::first_index_entry(self.store, topic_id, queue_id, from, to)?;
        let key = keys::offset_key(table::INDEX, &[topic_id, queue_id], offset);
        if !self.written.contains_key(&key) {
            return Some((offset, entry));
        }
        let mut first = None;
        self.index_entries((topic_id, queue_id), offset, to, |offset, entry| {
            first = Some((offset, entry));
            false
        });
        first
    }

    /// Appends an index entry to a queue and returns its queue ID and offset. A regular queue ID
    /// wraps around, because it may come from a topic that had more queues.
    fn append_index_entry(
        &mut self,
        state: &mut State,
        topic_id: u32,
        queue_id: u32,
        entry: IndexEntry,
    ) -> Option<(u32, u64)> {
        // Retention and searches by time require each queue to be in log order.
        assert_eq!(
            entry.enqueued_index(),
            self.position.index,
            "index entries must be enqueued in log order"
        );
        // A deleted topic still receives delayed messages, because it may be restored.
        let topic = state.kept_topic_mut(topic_id)?;
        let lite = state::is_lite(queue_id);
        let queue_id = if lite { queue_id } else { queue_id % topic.queues.len() as u32 };
        let queue = topic.queue_mut(queue_id)?;
        let (offset, was_empty) = (queue.max, queue.min == queue.max);
        queue.max += 1;
        let key = keys::offset_key(table::INDEX, &[topic_id, queue_id], offset);
        self.batch.put(&key, &entry.encode());
        if let Some(placed) = entry.requeued_index {
            let key = keys::moved_key(entry.log_index, topic_id, queue_id, offset);
            self.set(key, placed.to_be_bytes().to_vec());
        }
        if lite {
            topic.lite.touch(queue_id, self.time_ms);
            self.lite.push((topic_id, queue_id));
        } else {
            self.stored.push((topic_id, queue_id));
        }
        state.recent.add((topic_id, queue_id, offset), entry);
        if was_empty {
            state.set_first(topic_id, queue_id, Some(First::of(&entry)));
        }
        Some((queue_id, offset))
    }

    /// Appends an index entry to a queue and adds the message's keys to the key index.
    fn enqueue(
        &mut self,
        state: &mut State,
        topic_id: u32,
        queue_id: u32,
        entry: IndexEntry,
        key_hashes: &[u64],
    ) -> Option<Sent> {
        let (queue_id, offset) = self.append_index_entry(state, topic_id, queue_id, entry)?;
        for hash in key_hashes {
            let key = keys::key_key(self.time_ms, topic_id, *hash, (queue_id, offset));
            self.batch.put(&key, &[]);
        }
        Some(Sent { queue_id, offset, repeated: false, timer: None })
    }

    /// Returns `entry` updated for being enqueued by the current log entry. The record stays where
    /// it was written.
    fn moved(&self, entry: IndexEntry) -> IndexEntry {
        IndexEntry { stored_ms: self.time_ms, requeued_index: Some(self.position.index), ..entry }
    }

    fn note_metadata(&mut self, state: &mut State) {
        state.revision = self.position.index;
        self.batch.put(&[table::COUNTERS], &state.counters());
    }

    fn note_backup(&mut self, state: &mut State, backup: wire::NoteBackup) -> CommandReply {
        self.batch.put(&[table::COUNTERS, 3], &backup.encode_to_vec());
        state.backup = backup;
        CommandReply::Done
    }

    fn update_manifest(&mut self, state: &State, update: wire::UpdateManifest) -> CommandReply {
        // A segment must not expire while queues still reference its messages.
        let expire_before = update.expire_before.min(state.trimmed_before);
        self.batch.update_manifest(wire::UpdateManifest { expire_before, ..update });
        CommandReply::Done
    }

    /// Returns a value that is unique to the current command, for identifying its deliveries.
    fn nonce(&self) -> u64 {
        self.position.index * command::COMMANDS_MAX as u64 + self.ordinal
    }
}
