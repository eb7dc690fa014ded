//! Applies committed commands to the state.
//!
//! [`Applier`] decodes each log entry and runs its commands in one `ApplyContext`, which collects
//! their writes in a single state store batch. Applying is deterministic: results never depend on
//! local clocks, randomness or task scheduling. An invalid command returns an [`ApplyError`] and
//! changes nothing.
//!
//! The applier holds the state's write lock for a whole entry, so commands bound their work and the
//! leader repeats them as needed. Waiting consumers and other watchers are notified after the lock
//! is released.
//!
//! This file mainly handles sends, and each submodule handles one other family of commands. A
//! message's record stays in the Raft log. A queue is a sequence of *index entries* that point to
//! records, like RocketMQ's ConsumeQueue.

mod catalog;
mod claims;
mod cleaning;
mod commit;
mod compacted;
mod dead_letters;
mod deduplication;
mod deferred;
mod deleted;
mod deliveries;
mod expiry;
mod gaps;
mod groups;
mod import;
mod index;
mod lite;
mod locks;
mod loss;
mod moves;
mod offsets;
mod outbox;
mod pop;
mod preconditions;
mod recovery;
mod relocation;
mod reply;
mod retention;
mod retries;
mod skipped;
mod timers;
mod topics;
mod transactions;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use raftmq_env::task;
use raftmq_proto::ids::{GroupId, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::state::{Batch, StateStore};
use raftmq_raft_store::state_machine::Apply;
use raftmq_raft_store::{LogIndex, RecordHint, Reply};
use tokio::sync::watch;

pub use self::deliveries::RELEASE_BATCH_MAX;
use self::index::IndexWrites;
pub use self::recovery::Restore;
pub use self::reply::{ApplyError, CommandReply, FiredTimers, Popped, Sent, TransactionCheck};
pub use self::retention::{
    PinHint, TrimBudget, TrimCandidate, has_expired_messages, prefetch_candidates, trim_candidates,
};
pub use self::retries::RETRY_DELAY_MIN_MS;
use crate::acl::AccessControl;
use crate::catalog::Published;
use crate::command::{Command, IdRule, NewMessage, Visibility};
use crate::key_index::DedupEntry;
use crate::keys::table;
use crate::lookup_table::LookupTable;
use crate::{
    DEDUP_WINDOW_MS, IndexEntry, NO_OFFSET, QueueHead, SharedState, State, command, key_index, keys,
};

/// A callback that wakes waiting consumers after entries were applied. It must not block.
///
/// Both arguments are sorted. The first lists regular queues that have deliverable messages. The
/// second lists lite topics (named queues of a parent topic, created on first use) whose messages,
/// deliveries, offsets or subscribers have changed.
pub type WakeFn = Box<dyn Fn(&[TopicQueue], &[TopicQueue]) + Send + Sync>;

/// The broker's implementation of [`Apply`]. It updates the shared state and notifies waiters.
pub struct Applier {
    state: Arc<SharedState>,
    wake: WakeFn,
    metadata: watch::Sender<()>,
    next_due: watch::Sender<LogTime>,
    acl: watch::Sender<Arc<AccessControl>>,
    catalog: watch::Sender<Published>,
    /// The regular queues and lite topics to pass to the next [`WakeFn`] call.
    queues_to_wake: Vec<TopicQueue>,
    lite_topics_to_wake: Vec<TopicQueue>,
    is_metadata_changed: bool,
    /// Set once offline recovery, which rebuilds a broker group from a backup or from stopped
    /// nodes, has skipped entries of which no intact copy exists. Never set on a running node.
    gaps: Option<gaps::Gaps>,
    /// Whether offline recovery has asked to ignore the commands of the next entry.
    skips_commands: bool,
}

impl Applier {
    /// Creates an applier that updates `state` and calls `wake` after applying entries.
    pub fn new(state: Arc<SharedState>, wake: WakeFn) -> Self {
        Self {
            state,
            wake,
            metadata: watch::Sender::default(),
            next_due: watch::Sender::new(LogTime::MAX),
            acl: watch::Sender::default(),
            catalog: watch::Sender::default(),
            queues_to_wake: Vec::new(),
            lite_topics_to_wake: Vec::new(),
            is_metadata_changed: false,
            gaps: None,
            skips_commands: false,
        }
    }

    /// Subscribes to the time at which the next delayed message or transaction check is due, as
    /// log time. The value is `u64::MAX` if there is none.
    pub fn next_due(&self) -> watch::Receiver<LogTime> {
        self.next_due.subscribe()
    }

    /// Subscribes to snapshots of the users and their policies, which can be read without the state
    /// lock.
    pub fn acl(&self) -> watch::Receiver<Arc<AccessControl>> {
        self.acl.subscribe()
    }

    /// Subscribes to the part of the catalog that can be read without the state lock.
    pub fn catalog(&self) -> watch::Receiver<Published> {
        self.catalog.subscribe()
    }

    /// Publishes the users and the settings. This precedes the reply to the command that changed
    /// them, so the next request is checked against the new ones.
    fn publish_access_rules(&self) {
        let state = self.state.read();
        let acl = state.acl.clone();
        let catalog = state.catalog.published();
        drop(state);
        self.acl
            .send_if_modified(|current| !Arc::ptr_eq(&std::mem::replace(current, acl), current));
        self.catalog.send_replace(catalog);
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
        if std::mem::take(&mut self.skips_commands) {
            write(batch);
            return Reply(None);
        }
        let (header, commands) = match command::decode_entry(body) {
            Ok(decoded) => decoded,
            Err(error) => panic!("failed to decode log entry {}: {error}", position.index),
        };
        let command::Time { log_ms: mut time, offset_ms, downtime_ms } = header.time;
        for command in &commands {
            if let Command::Trim(command) = command {
                retention::prefetch_trim(&self.state, store, command, time);
            } else if let Command::TrimQueues(command) = command {
                let candidates = trim_candidates(&self.state.read(), &command.queues);
                prefetch_candidates(store, LogIndex(command.before_log_index), &candidates);
            }
        }
        let mut state = self.state.write();
        let previous_time = state.log_time;
        if offset_ms != state.clock.offset_ms() || downtime_ms != state.clock.downtime_ms() {
            // Earlier entries may have the same log time, and must keep their wall time.
            time = time.max(state.log_time + 1);
            Arc::make_mut(&mut state.clock).step(time.get(), offset_ms, downtime_ms);
            batch.put(&keys::CLOCK_RECORD, &state.clock.0.encode_to_vec());
        }
        [state.messages_in, state.messages_out] = state.totals(time);
        state.log_time = state.log_time.max(time);
        state.rules = header.rules;
        let revision = state.revision;
        let mut context = ApplyContext {
            term: position.term,
            index: LogIndex(position.index),
            body,
            now: state.log_time,
            ordinal: 0,
            state: &mut state,
            store,
            batch: &mut batch,
            overlay: BTreeMap::new(),
            cleared_prefixes: Vec::new(),
            index_writes: IndexWrites::default(),
            redriven: Default::default(),
            pending_bytes_changed: BTreeSet::new(),
            queues_to_wake: &mut self.queues_to_wake,
            lite_topics_to_wake: &mut self.lite_topics_to_wake,
        };
        let mut replies = Vec::with_capacity(commands.len());
        for (ordinal, command) in commands.into_iter().enumerate() {
            context.ordinal = ordinal as u64;
            let command = match &mut self.gaps {
                Some(gaps) => context.adapt_after_gap(gaps, command),
                None => Some(command),
            };
            let Some(command) = command else { continue };
            let state_hash = context.batch.state_hash();
            let result = context.apply_command(command);
            debug_assert!(
                result.is_ok() || context.batch.state_hash() == state_hash,
                "a rejected command must write nothing: {result:?} in entry {}",
                position.index
            );
            replies.push(result.unwrap_or_else(CommandReply::Rejected));
        }
        context.collect_garbage();
        context.finish();
        assert!(
            state.log_time >= previous_time,
            "log time must not decrease, but entry {} moved it from {previous_time} to {} ms",
            position.index,
            state.log_time
        );
        let is_metadata_changed = state.revision != revision;
        // Write before unlocking, so that readers never see a change that the store lacks.
        write(batch);
        // This only frees memory that no command reads, so it does not affect determinism.
        state.consumer_states.sweep(RELEASE_BATCH_MAX);
        state.sweep_lite(RELEASE_BATCH_MAX);
        self.state.publish_clock_history(&state.clock);
        let pending_drops = std::mem::take(&mut state.pending_drops);
        drop(state);
        if is_metadata_changed {
            self.is_metadata_changed = true;
            self.publish_access_rules();
        }
        if !pending_drops.is_empty() {
            task::drop_in_background(pending_drops);
        }
        Reply(Some(Box::new(replies)))
    }

    fn load(&mut self, store: &StateStore) {
        let loaded = State::load(store);
        self.state.publish_clock_history(&loaded.clock);
        // Dropping the previous state can take seconds, so do it outside the lock.
        let previous = std::mem::replace(&mut *self.state.write(), loaded);
        drop(previous);
        self.is_metadata_changed = true;
        self.publish_access_rules();
        self.on_batch_applied();
    }

    fn entry_time(&self, body: &Bytes) -> command::Time {
        command::Header::decode(body).map(|header| header.time).unwrap_or_default()
    }

    fn applied_time(&self) -> command::Time {
        self.state.read().time()
    }

    fn may_block(&self, body: &Bytes) -> bool {
        !command::has_only_message_commands(body)
    }

    fn on_batch_applied(&mut self) {
        let next_due_at = {
            let state = self.state.read();
            self.state.publish_log_time(state.log_time);
            state.next_due_at()
        };
        self.next_due
            .send_if_modified(|current| std::mem::replace(current, next_due_at) != next_due_at);
        for queues in [&mut self.queues_to_wake, &mut self.lite_topics_to_wake] {
            queues.sort_unstable();
            queues.dedup();
        }
        (self.wake)(&self.queues_to_wake, &self.lite_topics_to_wake);
        self.queues_to_wake.clear();
        self.lite_topics_to_wake.clear();
        if std::mem::take(&mut self.is_metadata_changed) {
            self.metadata.send_replace(());
        }
    }
}

type ApplyResult = Result<CommandReply, ApplyError>;

/// The context in which the commands of one log entry are applied.
struct ApplyContext<'a> {
    /// The term of the log entry being applied.
    term: u64,
    /// The index of the log entry being applied.
    index: LogIndex,
    /// The body of the log entry being applied.
    body: &'a [u8],
    /// The highest log time of this and all earlier log entries.
    now: LogTime,
    /// The position of the current command in the log entry.
    ordinal: u64,
    state: &'a mut State,
    store: &'a StateStore,
    batch: &'a mut Batch,
    /// This entry's writes that later commands may read back, because the store does not have them
    /// yet. `None` marks a deletion.
    overlay: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The key prefixes under which this entry has deleted all keys.
    cleared_prefixes: Vec<Vec<u8>>,
    index_writes: IndexWrites,
    /// The size and the end offset of the messages for one consumer group that this entry has appended.
    redriven: BTreeMap<(TopicId, QueueId, GroupId), (u64, QueueOffset)>,
    /// The topics whose `pending_bytes` this entry has changed.
    pending_bytes_changed: BTreeSet<TopicId>,
    /// The regular queues and lite topics to pass to [`WakeFn`].
    queues_to_wake: &'a mut Vec<TopicQueue>,
    lite_topics_to_wake: &'a mut Vec<TopicQueue>,
}

impl ApplyContext<'_> {
    fn apply_command(&mut self, command: Command) -> ApplyResult {
        self.check_preconditions(&command).map_err(ApplyError::invalid)?;
        self.check_not_moving(&command)?;
        match command {
            Command::Send(send) => self.send(send),
            Command::Commit(command) => self.commit(command),
            Command::Release(command) => self.release(&command),
            Command::AcquireClaim(command) => self.acquire_claim(*command),
            Command::ReleaseClaim(command) => self.release_claim(&command),
            Command::CreateTopic(command) => self.create_topic(command),
            Command::DeleteTopic(command) => self.delete_topic(&command),
            Command::CreateGroup(command) => self.create_group(command),
            Command::DeleteGroup(command) => self.delete_group(&command),
            Command::Pop(command) => self.pop(&command),
            Command::Ack(wire::Ack { receipt: Some(receipt), expired: true, .. }) => {
                self.ack_expired(&receipt)
            }
            Command::Ack(command) => self.ack(&command.receipt.unwrap_or_default()),
            Command::ChangeInvisible(command) => self.change_invisible(&command),
            Command::DeadLetter(command) => self.dead_letter(&command),
            Command::Renew(command) => self.renew(&command),
            Command::LoadRetries(command) => Ok(self.load_retries(&command)),
            Command::ReleaseClient(command) => self.release_client(&command),
            Command::Trim(command) => Ok(self.trim(&command)),
            Command::TrimQueues(command) => Ok(self.trim_queues(&command)),
            Command::ExpireMessages(_) => Ok(self.expire_messages()),
            Command::SetOffsets(command) => self.set_offsets(&command),
            Command::CommitOffsets(command) => self.commit_offsets(&command),
            Command::AddFilter(command) => self.subscribe(command),
            Command::RemoveFilter(command) => self.unsubscribe(command),
            Command::CreateSubscription(command) => self.create_subscription(command),
            Command::DeleteSubscription(command) => self.delete_subscription(command.ids()),
            Command::FireTimers(command) => Ok(self.fire_timers(&command)),
            Command::Recall(command) => self.recall(&command),
            Command::EndTransaction(command) => self.end_transaction(&command),
            Command::CountChecks(command) => Ok(self.count_checks(&command)),
            Command::Redrive(command) => self.redrive(&command),
            Command::TrimThrough(command) => Ok(self.trim_through(&command)),
            Command::Discard(command) => self.discard(&command),
            Command::Relocate(relocate) => Ok(self.relocate(&relocate)),
            Command::UpdateTopic(command) => self.update_topic(&command),
            Command::UpdateGroup(command) => self.update_group(&command),
            Command::CreateLiteTopics(command) => self.create_lite(&command),
            Command::SubscribeLite(command) => self.subscribe_lite(&command),
            Command::ExpireLiteTopics(command) => self.expire_lite(&command),
            Command::LockQueues(command) => self.lock_queues(&command),
            Command::RecordBackup(command) => Ok(self.record_backup(command)),
            Command::PutUser(command) => self.put_user(command),
            Command::DeleteUser(command) => self.delete_user(command.name),
            Command::Handover(command) => Ok(self.handover(&command)),
            Command::Tick(command) => Ok(self.tick(command)),
            Command::ExportTopic(command) => self.export_topic(command),
            Command::ImportTopic(command) => self.import_topic(*command),
            Command::AppendMoved(command) => self.append_moved(&command),
            Command::UpdateManifest(command) => Ok(self.update_manifest(command)),
            Command::AcceptLoss(command) => Ok(self.accept_loss(&command)),
            Command::SplitQueues(command) => self.split_queues(command),
            Command::UpdateCatalog(command) => self.update_catalog(*command),
            Command::UndeleteTopic(command) => self.undelete_topic(command),
            Command::PurgeTopic(command) => Ok(self.purge_topic(command.topic_id())),
        }
    }

    /// Adds the writes to the batch that are made once per log entry.
    fn finish(mut self) {
        self.write_pending_bytes();
        self.write_foreign_redrives();
        self.index_writes.write(self.batch);
        let State { message_id_index, key_index, idempotency_keys, rules, .. } = self.state;
        for table in [message_id_index, key_index, idempotency_keys] {
            table.finish_entry(self.batch, self.now, rules);
        }
        self.batch.put(&keys::TIME_AND_TOTALS, self.state.encode_time_and_totals().as_flattened());
    }

    /// Rejects a send whose topic cannot store it.
    fn check_send(&self, send: &command::Send) -> Result<(), ApplyError> {
        let topic = self.state.topics.get(&send.topic_id).filter(|topic| !topic.queues.is_empty());
        let topic = topic.ok_or(ApplyError::TopicNotFound)?;
        if topic.move_role.is_fenced() {
            return Err(ApplyError::TopicMoved);
        }
        if !topic.record.settings().permission().is_writable() {
            return Err(ApplyError::TopicNotWritable);
        }
        let is_compacted =
            |message: &NewMessage| matches!(message.visibility, Visibility::Compacted { .. });
        if send
            .messages
            .iter()
            .any(|message| is_compacted(message) != topic.record.settings().compacted())
        {
            return Err(ApplyError::invalid(
                "exactly the messages of a compacted topic must have a key",
            ));
        }
        let mut queue_ids = send.messages.iter().map(|message| message.queue_id);
        if queue_ids.any(|id| crate::is_lite(id) && topic.queue(id).is_none()) {
            return Err(ApplyError::LiteTopicGone);
        }
        Ok(())
    }

    /// Stores each message that is not a duplicate: enqueues it, delays it, or keeps it as a half
    /// message.
    fn send(&mut self, send: command::Send) -> ApplyResult {
        self.check_send(&send)?;
        self.resume_after_restore();
        let mut sent = Vec::with_capacity(send.messages.len());
        for message in send.messages {
            let Some(outcome) = self.send_once(send.topic_id, message)? else { break };
            sent.push(outcome);
        }
        let name = self.state.topics.get(&send.topic_id).map(|topic| topic.record.name.as_str());
        if self.state.rules.counts_send_backs_as_produced
            || name.and_then(raftmq_proto::names::group_of_topic).is_none()
        {
            self.state.messages_in.current +=
                sent.iter().filter(|sent| !sent.is_duplicate).count() as u64;
        }
        Ok(CommandReply::Sent(sent))
    }

    /// Stores or deduplicates one message. Returns `None` if it violates [`IdRule::MustBeNew`].
    fn send_message(
        &mut self,
        topic_id: TopicId,
        mut message: NewMessage,
    ) -> Result<Option<Sent>, ApplyError> {
        let id_rule = message.id_rule;
        let mut reused = None;
        if let IdRule::Reused(send_id) = id_rule {
            let id =
                command::replacement_id(&String::from_utf8_lossy(&message.message_id), send_id);
            reused = Some((std::mem::replace(&mut message.message_id, id.into()), send_id));
        }
        let name = if message.prepared.is_some_and(|prepared| prepared.is_id_packed) {
            key_index::packed_id_name(topic_id, &message.message_id)
        } else {
            key_index::message_id_name(topic_id, &message.message_id)
        };
        let is_half = matches!(message.visibility, Visibility::OnCommit(_));
        let original =
            if is_half { self.find_idempotency_key(&name) } else { self.find_duplicate(&name) };
        let sent = match original {
            Some(original) => original.to_duplicate(),
            None => self.store_message(topic_id, message)?,
        };
        if sent.is_duplicate {
            return Ok((id_rule != IdRule::MustBeNew).then_some(sent));
        }
        self.add_message_id_row(&name, &sent, None);
        if is_half && self.state.rules.has_idempotency_table {
            self.record_idempotency_key(&name, &sent);
        }
        if let Some((message_id, send_id)) = reused {
            self.record_reuse(topic_id, &message_id, send_id);
        }
        Ok(Some(sent))
    }

    fn store_message(
        &mut self,
        topic_id: TopicId,
        message: NewMessage,
    ) -> Result<Sent, ApplyError> {
        let topic = self.state.topics.get(&topic_id).ok_or(ApplyError::TopicNotFound)?;
        let offset = message.record_offset;
        let length = message.record.len() as u32;
        let (hint, head) = match message.prepared {
            Some(prepared) => (self.batch.record_hint(prepared.crc32c), prepared.head),
            None => (self.record_hint(offset, length), self.record_head(offset, length)),
        };
        let entry = IndexEntry {
            log_index: self.index,
            offset,
            length,
            hint,
            head,
            expansion_bytes: message.expansion_bytes,
            tag_hash: message.tag_hash,
            message_group_hash: message.message_group_hash,
            stored_at: self.now,
            expires_at: message.expires_at,
            // Remoting consumers dead-letter a message by sending it to the dead-letter topic.
            dead_letter: topic.is_dead_letter_topic(),
            requeued_index: None,
            recipient: None,
            bytes_before: 0,
        };
        let not_enqueued =
            |queue_id, timer| Sent { queue_id, offset: NO_OFFSET, is_duplicate: false, timer };
        let queue_id = topics::queue_after_splits(&topic.record, &message);
        let sent = match message.visibility {
            Visibility::Delayed(due_ms) if self.state.clock.fires_at(due_ms) > self.now => {
                let timer = self.delay(topic_id, due_ms, entry, &message);
                not_enqueued(queue_id, Some(timer))
            }
            // The deduplication window has passed, but the transaction is still pending. Keep the
            // original half message.
            Visibility::OnCommit(_)
                if self.is_transaction_pending(topic_id, &message.message_id) =>
            {
                return Ok(Sent { is_duplicate: true, ..not_enqueued(queue_id, None) });
            }
            Visibility::OnCommit(check_ms) => {
                self.begin_transaction(topic_id, check_ms, entry, &message);
                not_enqueued(queue_id, None)
            }
            Visibility::Immediate | Visibility::Delayed(_) => {
                let sent = self.enqueue(topic_id, queue_id, entry, &message.key_hashes);
                sent.ok_or(ApplyError::TopicNotFound)?
            }
            Visibility::Compacted { key_hash, is_tombstone } => {
                let queue_id = topic.open_queue_id(queue_id).ok_or(ApplyError::TopicNotFound)?;
                let position =
                    self.store_compacted(topic_id, queue_id, entry, (key_hash, is_tombstone));
                let (queue_id, offset) = position.ok_or(ApplyError::TopicNotFound)?;
                Sent { queue_id, offset, is_duplicate: false, timer: None }
            }
        };
        Ok(sent)
    }

    /// Returns the row of the original send if the message ID is within the deduplication
    /// window.
    fn find_duplicate(&self, name: &[u8]) -> Option<DedupEntry> {
        self.find_in_window(&self.state.message_id_index, name)
    }

    fn find_in_window(&self, index: &LookupTable, name: &[u8]) -> Option<DedupEntry> {
        let window_start = self.now.saturating_sub(DEDUP_WINDOW_MS);
        let (value, hour_start) = index.find_newest(self.store, name, window_start)?;
        let entry = crate::lookup_table::row::decode_dedup_entry(&value, hour_start);
        (entry.written_at >= window_start).then_some(entry)
    }

    fn record_message_id(&mut self, topic_id: TopicId, message_id: &[u8], sent: &Sent) {
        self.add_message_id_row(&key_index::message_id_name(topic_id, message_id), sent, None);
    }

    fn add_message_id_row(&mut self, name: &[u8], sent: &Sent, latest_send_id: Option<u64>) {
        self.state.message_id_index.add(self.batch, self.now, name, sent, latest_send_id);
    }

    /// Records the latest send that reused a message ID, and restarts the ID's deduplication
    /// window, so that the ID stays known for as long as that send can be retried.
    fn record_reuse(&mut self, topic_id: TopicId, message_id: &Bytes, send_id: u64) {
        let name = key_index::message_id_name(topic_id, message_id);
        if let Some(first) = self.find_duplicate(&name) {
            self.add_message_id_row(&name, &first.to_duplicate(), Some(send_id));
        }
    }

    /// Returns the value of `key`, taking this entry's own writes into account.
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        match self.overlay.get(key) {
            Some(value) => value.clone(),
            None if self.is_cleared(key) => None,
            None => self.store.get(key),
        }
    }

    /// Writes a key and makes the write visible to later commands of this entry.
    fn set(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.batch.put(&key, &value);
        self.overlay.insert(key, Some(value));
    }

    /// Deletes a key and makes the deletion visible to later commands of this entry.
    fn unset(&mut self, key: Vec<u8>) {
        self.batch.delete(&key);
        self.overlay.insert(key, None);
    }

    /// Like [`Self::unset`], but deletes all keys with this prefix.
    fn unset_prefix(&mut self, prefix: Vec<u8>) {
        self.batch.delete_range(&prefix, &keys::prefix_end(&prefix));
        self.overlay.retain(|key, _| !key.starts_with(&prefix));
        self.cleared_prefixes.push(prefix);
    }

    fn is_cleared(&self, key: &[u8]) -> bool {
        self.cleared_prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Calls `visit` for each key in `from..to` until it returns `false`. Keys from the store come
    /// first, followed by the keys that this entry has written.
    fn scan(&self, from: &[u8], to: &[u8], mut visit: impl FnMut(&[u8]) -> bool) {
        let mut keep_going = true;
        if !self.is_cleared(from) {
            self.store.scan(from, to, |key, _| {
                keep_going = self.overlay.contains_key(key) || visit(key);
                keep_going
            });
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        for (key, value) in self.overlay.range::<[u8], _>(range) {
            if !keep_going {
                return;
            }
            keep_going = value.is_none() || visit(key);
        }
    }

    /// Appends an index entry to the [open queue](crate::Topic::open_queue_id) for `queue_id`, and returns
    /// its queue ID and offset.
    fn append_index_entry(
        &mut self,
        topic_id: TopicId,
        queue_id: QueueId,
        entry: IndexEntry,
    ) -> Option<(QueueId, QueueOffset)> {
        let queue_id = self.state.topic_including_deleted(topic_id)?.open_queue_id(queue_id)?;
        self.append_to_queue(topic_id, queue_id, entry)
    }

    /// Appends an index entry to exactly this queue, which may be incoming.
    fn append_to_queue(
        &mut self,
        topic_id: TopicId,
        queue_id: QueueId,
        entry: IndexEntry,
    ) -> Option<(QueueId, QueueOffset)> {
        // Retention and searches by time require each queue to be in log order.
        assert_eq!(
            entry.enqueued_index(),
            self.index,
            "index entries must be enqueued in log order"
        );
        assert!(
            entry.log_index <= self.index,
            "a record must be in the log before entry {} enqueues it: {entry:?}",
            self.index
        );
        // Delayed messages that become due are enqueued even in a deleted topic, because an
        // operator may restore the topic.
        let topic = self.state.topic_including_deleted_mut(topic_id)?;
        let is_lite = crate::is_lite(queue_id);
        let is_incoming = topic.is_incoming(queue_id);
        assert!(
            is_incoming || entry.stored_at == self.now,
            "index entries must be enqueued in time order"
        );
        let queue = topic.queue_mut(queue_id)?;
        let offset = queue.max;
        let was_empty = queue.min == queue.max;
        queue.max += 1;
        let entry = IndexEntry { bytes_before: queue.appended_bytes, ..entry };
        queue.appended_bytes = entry.end_bytes();
        topic.queued_bytes += u64::from(entry.length);
        let ids = TopicQueue::new(topic_id, queue_id);
        if let Some(group_id) = entry.recipient {
            let (bytes, end) = self.redriven.entry((topic_id, queue_id, group_id)).or_default();
            *bytes += u64::from(entry.length);
            *end = offset + 1;
        }
        let is_first = self.index_writes.append(ids, offset, entry);
        if is_incoming {
            topic.lite.touch(queue_id, entry.stored_at);
        } else if is_first {
            if is_lite {
                topic.lite.touch(queue_id, self.now);
                self.lite_topics_to_wake.push(ids);
            } else {
                self.queues_to_wake.push(ids);
            }
        }
        if let Some(enqueued_index) = entry.requeued_index {
            let key = keys::requeued_key(entry.log_index, topic_id, queue_id, offset);
            self.set(key, enqueued_index.get().to_be_bytes().to_vec());
        }
        if entry.expires_at != WallTime(0) && !entry.dead_letter {
            self.schedule_expiry(ids, offset, entry.expires_at);
        }
        self.state.index_cache.add((topic_id, queue_id, offset), entry);
        if was_empty {
            self.state.set_queue_head(topic_id, queue_id, Some(QueueHead::from_entry(&entry)));
        }
        Some((queue_id, offset))
    }

    /// Appends an index entry to a queue and adds the message's keys to the key index.
    fn enqueue(
        &mut self,
        topic_id: TopicId,
        queue_id: QueueId,
        entry: IndexEntry,
        key_hashes: &[u64],
    ) -> Option<Sent> {
        let (queue_id, offset) = self.append_index_entry(topic_id, queue_id, entry)?;
        let sent = Sent { queue_id, offset, is_duplicate: false, timer: None };
        self.index_keys(topic_id, key_hashes, &sent);
        Some(sent)
    }

    /// Adds an enqueued or delayed message to the key index.
    fn index_keys(&mut self, topic_id: TopicId, key_hashes: &[u64], sent: &Sent) {
        for hash in key_hashes {
            let name = key_index::key_name(topic_id, *hash);
            self.state.key_index.add(self.batch, self.now, &name, sent, None);
        }
    }

    /// Returns the hint with which a record of this log entry can be read on its own.
    fn record_hint(&self, offset: u32, length: u32) -> Option<RecordHint> {
        if !self.state.rules.has_record_hints {
            return None;
        }
        let record = self.body.get(offset as usize..)?.get(..length as usize)?;
        self.batch.record_hint(crc32c::crc32c(record))
    }

    /// Returns the head of a record in the log entry being applied, if the record is large and ends with its body.
    fn record_head(&self, offset: u32, length: u32) -> Option<crate::RecordHead> {
        if !self.state.rules.has_record_heads {
            return None;
        }
        crate::RecordHead::of(self.body.get(offset as usize..)?.get(..length as usize)?)
    }

    /// Returns a copy of `entry` with which the current log entry can enqueue a message that was
    /// stored earlier, such as a delayed message. The copy points to the same record.
    fn requeued(&self, entry: IndexEntry) -> IndexEntry {
        IndexEntry { stored_at: self.now, requeued_index: Some(self.index), ..entry }
    }

    /// Records that the route of a topic has changed.
    fn change_route(&mut self, topic: &str) {
        if names::is_ephemeral(names::group_of_topic(topic).unwrap_or(topic)) {
            return;
        }
        self.bump_revision();
        self.state.route_changes.add(self.state.revision, topic);
    }

    fn bump_revision(&mut self) {
        assert!(
            self.state.revision <= self.index.get(),
            "the metadata revision must not decrease from {} to {}",
            self.state.revision,
            self.index
        );
        self.state.revision = self.index.get();
        self.batch.put(&keys::NEXT_IDS, &self.state.encode_counters());
    }

    fn record_backup(&mut self, backup: wire::RecordBackup) -> CommandReply {
        self.batch.put(&keys::BACKUP, &backup.encode_to_vec());
        self.state.backup = backup;
        CommandReply::Done
    }

    fn tick(&mut self, command: wire::Tick) -> CommandReply {
        if command.accepted_until_ms > 0 {
            Arc::make_mut(&mut self.state.clock).accept(LogTime(command.accepted_until_ms));
            self.batch.put(&keys::CLOCK_RECORD, &self.state.clock.0.encode_to_vec());
        }
        CommandReply::Done
    }

    fn update_manifest(&mut self, update: wire::UpdateManifest) -> CommandReply {
        // A segment must not expire while queues still reference its messages.
        let expire_before = update.expire_before.min(self.state.trimmed_before.get());
        self.batch.update_manifest(wire::UpdateManifest { expire_before, ..update });
        CommandReply::Done
    }

    /// Returns a value that is unique to the current command, for identifying its deliveries.
    fn nonce(&self) -> u64 {
        self.index.get() * command::COMMANDS_MAX as u64 + self.ordinal
    }
}
