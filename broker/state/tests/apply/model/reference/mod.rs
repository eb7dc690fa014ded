//! The reference model: the simplest possible implementation of each command, against which tests
//! compare the real state machine.
//!
//! The model uses its own numbers instead of receipt nonces, timer IDs and log indexes. It
//! identifies a delivery by the number of the command that made it, a timer by the number of its
//! message, and a log entry, which is a batch of commands, by its batch number. A record is a
//! message's data in the log.

mod timers;

use std::collections::BTreeMap;

use raftmq_proto::raftmq as wire;
use raftmq_state::command::{Command, NewMessage, Visibility};
use raftmq_state::{DEDUP_WINDOW_MS, RETRY_DELAY_MIN_MS};

/// A consumer group ID and a topic ID.
pub type ConsumerKey = (u32, u32);

/// The topic ID, transaction ID, record and number of counted checks of a half message.
pub type Check = (u32, String, String, u32);

#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    pub record: String,
    pub id: String,
    pub tag: u64,
    pub message_group: u64,
    pub stored_ms: u64,
    pub dead_letter: bool,
    /// The only consumer group that receives a redriven message.
    pub recipient: Option<u32>,
    /// The batch that contains the record.
    pub written_batch: u64,
    /// The batch that enqueued the message.
    pub enqueued_batch: u64,
    /// The sequence number of the record among all records.
    pub order: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Queue {
    pub min: u64,
    pub max: u64,
    pub messages: BTreeMap<u64, Message>,
    /// The offset after the last message that was removed individually.
    pub holes_end: u64,
}

#[derive(Clone, Debug)]
pub struct Topic {
    pub record: wire::TopicRecord,
    pub queues: Vec<Queue>,
}

/// A delivered but unacknowledged message or, if `attempt` is 0, a deferred message: one that the
/// cursor has passed without delivering it, and that is to be delivered later.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inflight {
    pub attempt: u32,
    pub visible_at_ms: u64,
    pub delivery: u64,
    pub delivered_ms: u64,
    pub owner: String,
    pub message_group: u64,
    pub attempt_hash: u64,
    /// The delivery number before the last change of the invisible time.
    pub changed_from: u64,
    /// Whether the next delivery repeats this attempt number.
    pub is_suspended: bool,
    /// Whether the delivery has an owner but is not renewed.
    pub is_expiring: bool,
    /// Whether the delivery is a waiting retry, which exists only in the state store.
    pub is_waiting: bool,
}

#[derive(Clone, Debug, Default)]
pub struct QueueProgress {
    /// Whether the group has started to consume the queue.
    pub started: bool,
    pub cursor: u64,
    pub inflight: BTreeMap<u64, Inflight>,
    /// A lower bound on the due times of the waiting retries. Only a load makes it exact.
    pub next_retry_ms: u64,
    /// The latest due time of any waiting retry since the queue last had none.
    pub last_retry_ms: u64,
}

impl QueueProgress {
    /// Returns the due time and the offset of each waiting retry, earliest first.
    pub fn waiting_retries(&self) -> Vec<(u64, u64)> {
        let waiting = self.inflight.iter().filter(|(_, inflight)| inflight.is_waiting);
        let mut retries: Vec<_> =
            waiting.map(|(offset, inflight)| (inflight.visible_at_ms, *offset)).collect();
        retries.sort_unstable();
        retries
    }

    /// Returns the time until which a delivery is protected from trims and offset commits.
    fn pinned_until_ms(&self, inflight: &Inflight) -> u64 {
        if inflight.is_waiting { self.last_retry_ms } else { inflight.visible_at_ms }
    }

    /// Turns the delivery at `offset` into a waiting retry that is due at `due_ms`.
    fn store_retry(&mut self, offset: u64, due_ms: u64) {
        if self.waiting_retries().is_empty() {
            self.next_retry_ms = due_ms;
            self.last_retry_ms = due_ms;
        }
        self.next_retry_ms = self.next_retry_ms.min(due_ms);
        self.last_retry_ms = self.last_retry_ms.max(due_ms);
        self.inflight.get_mut(&offset).unwrap().is_waiting = true;
    }
}

#[derive(Clone, Debug, Default)]
pub struct ConsumerState {
    pub queues: Vec<QueueProgress>,
    pub subscriptions: Vec<wire::FilterExpression>,
}

#[derive(Clone, Debug)]
pub struct Timer {
    /// The number of the delayed message, or 0 for a transaction check.
    pub number: u64,
    pub due_ms: u64,
    /// The tie-breaker between timers with the same due time.
    pub order: u64,
    pub topic_id: u32,
    pub queue_id: u32,
    pub message: Message,
    pub is_check: bool,
}

#[derive(Clone, Debug)]
pub struct HalfMessage {
    pub queue_id: u32,
    pub stored_ms: u64,
    pub checks: u32,
    pub is_expired: bool,
    pub message: Message,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Sent {
    pub queue_id: u32,
    pub offset: Option<u64>,
    pub duplicate: bool,
    pub timer: Option<u64>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum ModelReply {
    Sent(Vec<Sent>),
    Topic(wire::TopicRecord),
    Group(wire::GroupRecord),
    /// The queue ID, offset, attempt and delivery number of each popped message.
    Popped(Vec<(u32, u64, u32, u64)>),
    Fired {
        delivered: u64,
        checks: Vec<Check>,
        expired: Vec<Check>,
        rolled_back: Vec<Check>,
    },
    Recalled(String),
    TransactionEnded(wire::TransactionOutcomeRecord),
    Processed(u64),
    InvisibleTimeChanged(u64),
    Done,
    Rejected(&'static str),
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    pub time_ms: u64,
    pub batch: u64,
    /// The sequence number of the most recent command.
    pub command: u64,
    pub topics: BTreeMap<u32, Topic>,
    pub groups: BTreeMap<u32, wire::GroupRecord>,
    pub consumer_states: BTreeMap<ConsumerKey, ConsumerState>,
    pub timers: Vec<Timer>,
    pub half_messages: BTreeMap<(u32, String), HalfMessage>,
    pub ended: BTreeMap<(u32, String), wire::TransactionOutcomeRecord>,
    pub trimmed_before: u64,
    /// Every receipt that was ever issued.
    pub receipts: Vec<wire::Receipt>,
    /// The topic ID, timer number and due time of every delayed message that was ever sent.
    pub recall_handles: Vec<(u32, u64, u64)>,
    topic_count: u32,
    group_count: u32,
    record_count: u64,
    sent: BTreeMap<(u32, String), (u64, Sent)>,
    recalled: BTreeMap<u64, String>,
}

/// Returns whether FIFO order allows delivering `offset`: it has no message group (0), or every
/// earlier message of its message group is consumed or satisfies `is_exempt`.
pub fn is_next_in_order(
    progress: &QueueProgress,
    message_group: u64,
    offset: u64,
    is_exempt: impl Fn(u64, &Inflight) -> bool,
) -> bool {
    let before = progress.inflight.range(..offset);
    message_group == 0
        || before
            .filter(|(_, inflight)| inflight.message_group == message_group)
            .all(|(earlier, inflight)| is_exempt(*earlier, inflight))
}

impl Model {
    /// Returns the number of records written so far.
    pub fn records_written(&self) -> u64 {
        self.record_count
    }

    /// Starts a new batch. The model's time never goes backward.
    pub fn begin_batch(&mut self, time_ms: u64) {
        self.batch += 1;
        self.time_ms = self.time_ms.max(time_ms);
    }

    pub fn apply(&mut self, command: &Command) -> ModelReply {
        self.command += 1;
        match self.execute(command.clone()) {
            Ok(reply) => reply,
            Err(reason) => ModelReply::Rejected(reason),
        }
    }

    fn execute(&mut self, command: Command) -> Result<ModelReply, &'static str> {
        match command {
            Command::CreateTopic(command) => self.create_topic(command),
            Command::UpdateTopic(command) => self.update_topic(&command),
            Command::UpdateGroup(command) => self.update_group(&command),
            Command::DeleteTopic(command) => self.delete_topic(&command.name),
            Command::CreateGroup(command) => self.create_group(command),
            Command::DeleteGroup(command) => self.delete_group(&command.name),
            Command::Send(send) => self.send(send.topic_id.get(), send.messages),
            Command::Pop(command) => self.pop(&command),
            Command::Ack(command) => self.ack(&command.receipt.unwrap()),
            Command::ChangeInvisible(command) => self.change_invisible(&command),
            Command::LoadRetries(command) => Ok(self.load_retries(&command)),
            Command::DeadLetter(command) => {
                self.dead_letter(&command.receipt.unwrap(), command.exhausted)
            }
            Command::Renew(command) => Ok(self.renew(&command)),
            Command::ReleaseClient(command) => Ok(self.release(&command)),
            Command::Trim(command) => {
                Ok(self.trim(command.before_log_index, command.policy.unwrap().held_since_ms))
            }
            Command::SetOffsets(command) => {
                self.reset((command.group_id, command.topic_id), &command.queues, false)
            }
            Command::CommitOffsets(command) => {
                self.reset((command.group_id, command.topic_id), &command.queues, true)
            }
            Command::UndeleteTopic(_) | Command::PurgeTopic(_) => {
                unreachable!("the model's topics have no random ID and are purged on deletion")
            }
            Command::TrimQueues(_) | Command::TrimThrough(_) => {
                unreachable!("the model covers only full trims")
            }
            Command::AddFilter(command) => self.subscribe(command),
            Command::RemoveFilter(command) => Ok(self.unsubscribe(command)),
            Command::FireTimers(command) => Ok(self.fire(&command)),
            Command::CountChecks(command) => Ok(self.count_checks(&command)),
            Command::Recall(command) => self.recall(&command),
            Command::EndTransaction(command) => self.end_transaction(&command),
            Command::Redrive(command) => self.redrive(&command),
            Command::Discard(command) => self.discard(&command),
            Command::ExpireMessages(_) => unreachable!("the time to live is tested separately"),
            Command::CreateLiteTopics(_)
            | Command::SubscribeLite(_)
            | Command::ExpireLiteTopics(_)
            | Command::LockQueues(_) => unreachable!("lite topics and locks are tested separately"),
            Command::Tick(_)
            | Command::RecordBackup(_)
            | Command::PutUser(_)
            | Command::DeleteUser(_)
            | Command::UpdateManifest(_)
            | Command::SplitQueues(_) => unreachable!("these commands do not affect messages"),
            Command::Commit(_)
            | Command::Release(_)
            | Command::AcquireClaim(_)
            | Command::ReleaseClaim(_) => unreachable!("claims and commits are tested separately"),
            Command::CreateSubscription(_) | Command::DeleteSubscription(_) => {
                unreachable!("the management of subscriptions is tested separately")
            }
            Command::AcceptLoss(_) => unreachable!("the model never loses log entries"),
            Command::UpdateCatalog(_)
            | Command::ExportTopic(_)
            | Command::ImportTopic(_)
            | Command::Handover(_)
            | Command::AppendMoved(_) => {
                unreachable!("the model has only one broker group")
            }
            Command::Relocate(relocate) => {
                for record in relocate.records {
                    if let raftmq_state::command::Reference::Timer(timer) = &record.reference {
                        self.relocate(timer);
                    }
                }
                Ok(ModelReply::Done)
            }
        }
    }

    // Topics and groups.

    fn create_topic(&mut self, command: wire::CreateTopic) -> Result<ModelReply, &'static str> {
        if self.topics.values().any(|topic| topic.record.name == command.name) {
            return Err("exists");
        }
        let record = self.add_topic(wire::TopicRecord {
            name: command.name,
            queue_count: command.queue_count,
            settings: command.settings,
            ..Default::default()
        });
        Ok(ModelReply::Topic(record))
    }

    fn add_topic(&mut self, mut record: wire::TopicRecord) -> wire::TopicRecord {
        self.topic_count += 1;
        record.id = self.topic_count;
        record.created_ms = self.time_ms;
        record.settings = Some(record.settings().completed());
        let queues = vec![Queue::default(); record.queue_count as usize];
        self.topics.insert(record.id, Topic { record: record.clone(), queues });
        record
    }

    fn update_topic(&mut self, command: &wire::UpdateTopic) -> Result<ModelReply, &'static str> {
        let mut topics = self.topics.values_mut();
        let topic = topics.find(|topic| topic.record.name == command.name).ok_or("no topic")?;
        let record = &mut topic.record;
        if let Some(rate_max) = command.settings().send_rate_max {
            record.settings_mut().send_rate_max = Some(rate_max);
        }
        let id = record.id;
        let before = record.queue_count;
        let count = command.queue_count.unwrap_or(0);
        if count > before {
            record.queue_count = count;
            if record.message_group_queue_count == 0 {
                record.message_group_queue_count = before;
            }
            topic.queues.resize(count as usize, Queue::default());
            for (_, consumer) in self.consumer_states.iter_mut().filter(|(ids, _)| ids.1 == id) {
                let started = consumer.queues.iter().any(|progress| progress.started);
                consumer
                    .queues
                    .resize(count as usize, QueueProgress { started, ..Default::default() });
            }
        }
        Ok(ModelReply::Topic(topic.record.clone()))
    }

    fn update_group(&mut self, command: &wire::UpdateGroup) -> Result<ModelReply, &'static str> {
        let mut groups = self.groups.values_mut();
        let group = groups.find(|group| group.name == command.name).ok_or("no group")?;
        let update = command.settings();
        group.became_fifo |= update.fifo() && !group.settings().fifo();
        let settings = group.settings_mut();
        settings.receive_rate_max = update.receive_rate_max.or(settings.receive_rate_max);
        settings.max_attempts = update.max_attempts.or(settings.max_attempts);
        settings.fifo = update.fifo.or(settings.fifo);
        Ok(ModelReply::Group(group.clone()))
    }

    fn delete_topic(&mut self, name: &str) -> Result<ModelReply, &'static str> {
        let id = self.topics.values().find(|topic| topic.record.name == name);
        let id = id.ok_or("no topic")?.record.id;
        self.topics.remove(&id);
        self.consumer_states.retain(|ids, _| ids.1 != id);
        self.half_messages.retain(|(topic_id, _), _| *topic_id != id);
        Ok(ModelReply::Done)
    }

    fn create_group(&mut self, command: wire::CreateGroup) -> Result<ModelReply, &'static str> {
        if self.groups.values().any(|group| group.name == command.name) {
            return Err("exists");
        }
        self.group_count += 1;
        let record = wire::GroupRecord {
            became_fifo: false,
            id: self.group_count,
            settings: Some(command.settings().completed()),
            name: command.name,
            created_ms: self.time_ms,
        };
        self.groups.insert(record.id, record.clone());
        Ok(ModelReply::Group(record))
    }

    fn delete_group(&mut self, name: &str) -> Result<ModelReply, &'static str> {
        let id = self.groups.values().find(|group| group.name == name).ok_or("no group")?.id;
        self.groups.remove(&id);
        self.consumer_states.retain(|ids, _| ids.0 != id);
        Ok(ModelReply::Done)
    }

    // Sends.

    fn send(&mut self, topic: u32, messages: Vec<NewMessage>) -> Result<ModelReply, &'static str> {
        if !self.topics.contains_key(&topic) {
            return Err("no topic");
        }
        Ok(ModelReply::Sent(
            messages.into_iter().map(|message| self.send_one(topic, message)).collect(),
        ))
    }

    fn send_one(&mut self, topic_id: u32, new: NewMessage) -> Sent {
        self.record_count += 1;
        let id = text(&new.message_id);
        let key = (topic_id, id.clone());
        if let Some((time_ms, sent)) = self.sent.get(&key)
            && time_ms + DEDUP_WINDOW_MS >= self.time_ms
        {
            return Sent { duplicate: true, ..sent.clone() };
        }
        let queue_id = new.queue_id.get();
        let message = Message {
            record: text(&new.record),
            id,
            tag: new.tag_hash,
            message_group: new.message_group_hash,
            stored_ms: self.time_ms,
            dead_letter: !self.topics[&topic_id].record.dead_letters_of.is_empty(),
            recipient: None,
            written_batch: self.batch,
            enqueued_batch: self.batch,
            order: self.record_count,
        };
        let mut sent = Sent { queue_id, offset: None, duplicate: false, timer: None };
        match new.visibility {
            Visibility::Delayed(due_ms) if due_ms > self.time_ms => {
                let number = self.record_count;
                self.recall_handles.push((topic_id, number, due_ms));
                sent.timer = Some(number);
                self.timers.push(Timer {
                    number,
                    due_ms,
                    order: message.order,
                    topic_id,
                    queue_id,
                    message,
                    is_check: false,
                });
            }
            Visibility::Immediate | Visibility::Delayed(_) => {
                let (_, offset) = self.enqueue(topic_id, queue_id, message);
                sent.offset = Some(offset);
            }
            Visibility::OnCommit(_) if self.half_messages.contains_key(&key) => {
                return Sent { duplicate: true, ..sent };
            }
            Visibility::OnCommit(check_ms) => {
                self.set_check(topic_id, check_ms, &message);
                let half = HalfMessage {
                    queue_id,
                    stored_ms: self.time_ms,
                    checks: 0,
                    is_expired: false,
                    message,
                };
                self.half_messages.insert(key.clone(), half);
            }
            Visibility::Compacted { .. } => unreachable!("compacted topics are tested separately"),
        }
        self.sent.insert(key, (self.time_ms, sent.clone()));
        sent
    }

    fn enqueue(&mut self, topic_id: u32, queue_id: u32, mut message: Message) -> (u32, u64) {
        let topic = self.topics.get_mut(&topic_id).unwrap();
        let queue_id = queue_id % topic.queues.len() as u32;
        let queue = &mut topic.queues[queue_id as usize];
        message.stored_ms = self.time_ms;
        message.enqueued_batch = self.batch;
        queue.messages.insert(queue.max, message);
        queue.max += 1;
        (queue_id, queue.max - 1)
    }

    // Consumers.

    fn init_cursors(&mut self, ids: ConsumerKey, from_first: bool) {
        let start = if from_first {
            wire::Start::default()
        } else {
            self.groups[&ids.0].settings().start.unwrap_or_default()
        };
        let cursor = |queue: &Queue| match start.kind() {
            wire::start::Kind::Earliest => queue.min,
            wire::start::Kind::Latest => queue.max,
            wire::start::Kind::Timestamp if start.timestamp_ms > self.time_ms => queue.max,
            wire::start::Kind::Timestamp => {
                let mut cursor = queue.min;
                for (offset, message) in &queue.messages {
                    if message.stored_ms < start.timestamp_ms {
                        cursor = offset + 1;
                    }
                }
                cursor
            }
        };
        let cursors: Vec<u64> = self.topics[&ids.1].queues.iter().map(cursor).collect();
        for (progress, cursor) in self.consumer_state(ids).queues.iter_mut().zip(cursors) {
            if !std::mem::replace(&mut progress.started, true) {
                progress.cursor = cursor;
            }
        }
    }

    /// Returns the consumer state for `ids`, creating an empty state if there is none.
    fn consumer_state(&mut self, ids: ConsumerKey) -> &mut ConsumerState {
        let queues = vec![QueueProgress::default(); self.topics[&ids.1].queues.len()];
        let empty = ConsumerState { queues, subscriptions: Vec::new() };
        self.consumer_states.entry(ids).or_insert(empty)
    }

    fn pop(&mut self, command: &wire::Pop) -> Result<ModelReply, &'static str> {
        let ids = (command.group_id, command.topic_id);
        self.topics.get(&ids.1).ok_or("no topic")?;
        self.groups.get(&ids.0).ok_or("no group")?;
        self.init_cursors(ids, false);
        let now = self.time_ms;
        let delivery = self.command;
        let is_expiring = command.prefetches && command.renew_client_id.is_empty();
        let owner = if is_expiring { &command.client_id } else { &command.renew_client_id };
        let mut popped = Vec::new();
        for part in &command.queues {
            self.abandon(ids, part);
            let Queue { messages, min, holes_end, .. } =
                &self.topics[&ids.1].queues[part.queue_id as usize];
            let consumer = self.consumer_states.get_mut(&ids).unwrap();
            let progress = &mut consumer.queues[part.queue_id as usize];
            let mut deliver =
                |progress: &mut QueueProgress, offset: u64, attempt: u32, inflight: Inflight| {
                    let inflight = Inflight {
                        attempt,
                        visible_at_ms: command.visible_at_ms,
                        delivery,
                        owner: owner.clone(),
                        is_suspended: false,
                        is_expiring,
                        is_waiting: false,
                        changed_from: 0,
                        ..inflight
                    };
                    popped.push((part.queue_id, offset, attempt, delivery));
                    progress.inflight.insert(offset, inflight);
                };
            let in_this_pop = |_: u64, inflight: &Inflight| inflight.delivery == delivery;
            for offset in &part.reread {
                let Some(inflight) = progress.inflight.get(offset).cloned() else { continue };
                let is_same_attempt =
                    inflight.attempt_hash != 0 && inflight.attempt_hash == command.attempt_hash;
                if is_same_attempt
                    && is_next_in_order(progress, inflight.message_group, *offset, in_this_pop)
                {
                    let inflight = Inflight { delivered_ms: now, ..inflight };
                    deliver(progress, *offset, inflight.attempt, inflight);
                }
            }
            for offset in &part.again {
                let Some(inflight) = progress.inflight.get(offset).cloned() else { continue };
                let is_invisible = inflight.attempt > 0 && inflight.visible_at_ms > now;
                if !is_invisible
                    && is_next_in_order(progress, inflight.message_group, *offset, in_this_pop)
                {
                    let attempt_hash = command.attempt_hash;
                    let inflight = Inflight { delivered_ms: now, attempt_hash, ..inflight };
                    let attempt = inflight.attempt + u32::from(!inflight.is_suspended);
                    deliver(progress, *offset, attempt, inflight);
                }
            }
            if part.from_offset == part.next_offset || progress.cursor != part.from_offset {
                continue;
            }
            let is_as_predicted = part.predicted_tags.iter().enumerate().all(|(index, tag)| {
                let message_group = part.taken_message_groups.get(index);
                messages.get(&part.taken[index]).is_some_and(|message| {
                    holes_end <= min
                        && message.tag == *tag
                        && message_group.is_none_or(|hash| *hash == message.message_group)
                })
            });
            if !is_as_predicted {
                continue;
            }
            progress.cursor = part.next_offset;
            let message_group = |message_groups: &[u64], index: usize| {
                message_groups.get(index).copied().unwrap_or(0)
            };
            for (index, offset) in part.held.iter().enumerate() {
                if messages.contains_key(offset) {
                    let message_group = message_group(&part.held_message_groups, index);
                    progress
                        .inflight
                        .insert(*offset, Inflight { message_group, ..Default::default() });
                }
            }
            for (index, offset) in part.taken.iter().enumerate() {
                if !messages.contains_key(offset) {
                    continue;
                }
                let message_group = message_group(&part.taken_message_groups, index);
                let mut inflight = Inflight { message_group, ..Default::default() };
                if is_next_in_order(progress, message_group, *offset, in_this_pop) {
                    inflight.delivered_ms = now;
                    inflight.attempt_hash = command.attempt_hash;
                    deliver(progress, *offset, 1, inflight);
                } else {
                    progress.inflight.insert(*offset, inflight);
                }
            }
        }
        for (queue_id, offset, _, nonce) in &popped {
            let (group_id, topic_id) = ids;
            let receipt = (group_id, topic_id, *queue_id, *offset, *nonce);
            self.receipts.push(make_receipt(receipt));
        }
        Ok(ModelReply::Popped(popped))
    }

    /// Makes dead letters of the messages that a pop drops.
    fn abandon(&mut self, ids: ConsumerKey, part: &wire::QueuePop) {
        let now = self.time_ms;
        for offset in &part.dropped {
            let progress = &mut self.consumer_state(ids).queues[part.queue_id as usize];
            let Some(inflight) = progress.inflight.get(offset) else { continue };
            let is_droppable = inflight.attempt == 0 || inflight.visible_at_ms <= now;
            // A deferred message cannot be dropped while an earlier message of its message
            // group is also deferred.
            let is_deferred_in_group = |other: &Inflight| {
                other.attempt == 0
                    && other.message_group != 0
                    && other.message_group == inflight.message_group
            };
            let is_blocked = is_deferred_in_group(inflight)
                && progress.inflight.range(..*offset).any(|(_, other)| is_deferred_in_group(other));
            if is_droppable && !is_blocked {
                progress.inflight.remove(offset);
                let queue = &self.topics[&ids.1].queues[part.queue_id as usize];
                let is_own =
                    |message: &&Message| message.recipient.is_none_or(|group_id| group_id == ids.0);
                if let Some(message) = queue.messages.get(offset).filter(is_own).cloned() {
                    self.add_dead_letter(self.groups[&ids.0].name.clone(), message);
                }
            }
        }
    }

    fn inflight_mut(&mut self, receipt: &wire::Receipt) -> Option<&mut Inflight> {
        let consumer = self.consumer_states.get_mut(&(receipt.group_id, receipt.topic_id))?;
        consumer.queues[receipt.queue_id as usize].inflight.get_mut(&receipt.offset)
    }

    fn remove_inflight(&mut self, receipt: &wire::Receipt) {
        if let Some(consumer) = self.consumer_states.get_mut(&(receipt.group_id, receipt.topic_id))
        {
            consumer.queues[receipt.queue_id as usize].inflight.remove(&receipt.offset);
        }
    }

    /// Returns `true` if the receipt is valid, `false` if its message is consumed, and an error if
    /// the receipt is stale or expired.
    fn is_current(&mut self, receipt: &wire::Receipt) -> Result<bool, &'static str> {
        let now = self.time_ms;
        match self.inflight_mut(receipt) {
            None => Ok(false),
            Some(inflight) if inflight.delivery != receipt.nonce => Err("receipt"),
            Some(inflight) if inflight.owner.is_empty() && inflight.visible_at_ms <= now => {
                Err("receipt")
            }
            Some(_) => Ok(true),
        }
    }

    fn ack(&mut self, receipt: &wire::Receipt) -> Result<ModelReply, &'static str> {
        if self.is_current(receipt)? {
            self.remove_inflight(receipt);
        }
        Ok(ModelReply::Done)
    }

    fn change_invisible(
        &mut self,
        command: &wire::ChangeInvisible,
    ) -> Result<ModelReply, &'static str> {
        let receipt = &command.receipt.unwrap();
        let previous = self.inflight_mut(receipt).ok_or("receipt")?.clone();
        let is_duplicate = previous.changed_from != 0 && previous.changed_from == receipt.nonce;
        let is_valid = if is_duplicate {
            previous.visible_at_ms > self.time_ms
        } else {
            self.is_current(receipt)?
        };
        if !is_valid {
            return Err("receipt");
        }
        let delivery = if is_duplicate { previous.delivery } else { self.command };
        let waits = previous.message_group == 0
            && command.visible_at_ms >= self.time_ms + RETRY_DELAY_MIN_MS;
        let changed = Inflight {
            visible_at_ms: command.visible_at_ms,
            delivery,
            owner: String::new(),
            attempt_hash: 0,
            changed_from: receipt.nonce,
            is_suspended: command.suspended,
            is_expiring: false,
            is_waiting: false,
            ..previous
        };
        let consumer = self.consumer_state((receipt.group_id, receipt.topic_id));
        let progress = &mut consumer.queues[receipt.queue_id as usize];
        progress.inflight.insert(receipt.offset, changed);
        if waits {
            progress.store_retry(receipt.offset, command.visible_at_ms);
        }
        self.receipts.push(wire::Receipt { nonce: delivery, ..*receipt });
        Ok(ModelReply::InvisibleTimeChanged(delivery))
    }

    fn load_retries(&mut self, command: &wire::LoadRetries) -> ModelReply {
        let now = self.time_ms;
        let ids = (command.group_id, command.topic_id);
        let Some(consumer) = self.consumer_states.get_mut(&ids) else { return ModelReply::Done };
        let mut queues: Vec<_> = consumer.queues.iter_mut().collect();
        queues.retain(|progress| {
            progress.next_retry_ms <= now && !progress.waiting_retries().is_empty()
        });
        queues.sort_by_key(|progress| progress.next_retry_ms);
        let mut remaining = command.count as usize;
        for progress in queues {
            if remaining == 0 {
                break;
            }
            let retries = progress.waiting_retries();
            let count = retries.partition_point(|(due_ms, _)| *due_ms <= now).min(remaining);
            for (_, offset) in &retries[..count] {
                progress.inflight.get_mut(offset).unwrap().is_waiting = false;
            }
            progress.next_retry_ms = retries.get(count).map_or(u64::MAX, |(due_ms, _)| *due_ms);
            // A search that finds nothing also counts against the limit.
            remaining -= count.max(1);
        }
        ModelReply::Done
    }

    /// Returns the delivery of `receipt` if it is current and has an owner.
    fn owned_mut(&mut self, receipt: &wire::Receipt) -> Option<&mut Inflight> {
        self.inflight_mut(receipt)
            .filter(|inflight| inflight.delivery == receipt.nonce && !inflight.owner.is_empty())
    }

    fn renew(&mut self, command: &wire::Renew) -> ModelReply {
        for receipt in &command.receipts {
            if let Some(inflight) = self.owned_mut(receipt) {
                inflight.visible_at_ms = command.visible_at_ms;
                inflight.is_expiring = false;
            }
        }
        for receipt in &command.abandoned {
            if let Some(inflight) = self.owned_mut(receipt) {
                inflight.is_expiring = true;
            }
        }
        for receipt in &command.lost {
            if let Some(inflight) = self.owned_mut(receipt) {
                inflight.owner.clear();
                inflight.is_expiring = false;
                inflight.is_suspended = true;
            }
        }
        ModelReply::Done
    }

    fn release(&mut self, command: &wire::ReleaseClient) -> ModelReply {
        let mut count = 0;
        for (ids, consumer) in &mut self.consumer_states {
            if command.group_id != 0 && command.group_id != ids.0 {
                continue;
            }
            for progress in &mut consumer.queues {
                for inflight in progress.inflight.values_mut() {
                    if !inflight.owner.is_empty() && inflight.owner == command.client_id {
                        // Only a delivery that has already expired costs an attempt.
                        inflight.is_suspended =
                            !inflight.is_expiring || inflight.visible_at_ms > command.visible_at_ms;
                        inflight.is_expiring = false;
                        inflight.owner.clear();
                        inflight.visible_at_ms = command.visible_at_ms;
                        count += 1;
                    }
                }
            }
        }
        ModelReply::Processed(count)
    }

    fn reset(
        &mut self,
        ids: ConsumerKey,
        queues: &[wire::QueueOffset],
        is_commit: bool,
    ) -> Result<ModelReply, &'static str> {
        self.groups.get(&ids.0).ok_or("no group")?;
        self.topics.get(&ids.1).ok_or("no topic")?;
        for reset in queues {
            let queue = &self.topics[&ids.1].queues[reset.queue_id as usize];
            let cursor = reset.offset.clamp(queue.min, queue.max);
            let time_ms = self.time_ms;
            let progress = &mut self.consumer_state(ids).queues[reset.queue_id as usize];
            let has_inflight = progress
                .inflight
                .values()
                .any(|inflight| progress.pinned_until_ms(inflight) > time_ms);
            if is_commit && progress.started && cursor < progress.cursor {
                continue;
            }
            if !is_commit || !has_inflight {
                progress.inflight.clear();
            }
            progress.started = true;
            progress.cursor = cursor;
        }
        Ok(ModelReply::Done)
    }

    fn subscribe(&mut self, command: wire::AddFilter) -> Result<ModelReply, &'static str> {
        let ids = (command.group_id, command.topic_id);
        self.topics.get(&ids.1).ok_or("no topic")?;
        self.groups.get(&ids.0).ok_or("no group")?;
        self.init_cursors(ids, command.from_first);
        let subscriptions = &mut self.consumer_states.get_mut(&ids).unwrap().subscriptions;
        let subscription = command.subscription.unwrap();
        if !subscriptions.contains(&subscription) {
            subscriptions.push(subscription);
        }
        Ok(ModelReply::Done)
    }

    fn unsubscribe(&mut self, command: wire::RemoveFilter) -> ModelReply {
        let ids = (command.group_id, command.topic_id);
        if let Some(consumer) = self.consumer_states.get_mut(&ids) {
            let removed = command.subscription.unwrap();
            consumer.subscriptions.retain(|subscription| *subscription != removed);
        }
        ModelReply::Done
    }

    // Dead letters and retention.

    fn dead_letter(
        &mut self,
        receipt: &wire::Receipt,
        exhausted: bool,
    ) -> Result<ModelReply, &'static str> {
        let group = self.groups.get(&receipt.group_id).ok_or("no group")?.name.clone();
        let current = if exhausted {
            self.inflight_mut(receipt).is_some_and(|inflight| inflight.delivery == receipt.nonce)
        } else {
            self.is_current(receipt)?
        };
        if !current {
            return Ok(ModelReply::Done);
        }
        let queues = &self.topics[&receipt.topic_id].queues;
        let message = queues[receipt.queue_id as usize].messages[&receipt.offset].clone();
        self.remove_inflight(receipt);
        self.add_dead_letter(group, message);
        Ok(ModelReply::Done)
    }

    fn add_dead_letter(&mut self, group: String, message: Message) {
        let name = format!("%DLQ%{group}");
        let topic = self.topics.values().find(|topic| topic.record.name == name);
        let topic_id = match topic {
            Some(topic) => topic.record.id,
            None => {
                let dead_letters_of = group;
                let queue_count = 1;
                let message_types = vec![1];
                let record = wire::TopicRecord {
                    name,
                    queue_count,
                    dead_letters_of,
                    settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
                    ..Default::default()
                };
                self.add_topic(record).id
            }
        };
        self.enqueue(topic_id, 0, Message { dead_letter: true, recipient: None, ..message });
    }

    fn remove_message(&mut self, topic_id: u32, queue_id: u32, offset: u64) -> Option<Message> {
        let topic = self.topics.get_mut(&topic_id)?;
        let message = topic.queues[queue_id as usize].messages.remove(&offset)?;
        let holes_end = &mut topic.queues[queue_id as usize].holes_end;
        *holes_end = (offset + 1).max(*holes_end);
        for (ids, consumer) in &mut self.consumer_states {
            if ids.1 == topic_id {
                consumer.queues[queue_id as usize].inflight.remove(&offset);
            }
        }
        Some(message)
    }

    fn redrive(&mut self, command: &wire::Redrive) -> Result<ModelReply, &'static str> {
        self.groups.get(&command.group_id).ok_or("no group")?;
        let mut count = 0;
        for target in &command.messages {
            if !self.topics.contains_key(&target.to_topic_id) {
                continue;
            }
            self.topics.get(&command.topic_id).ok_or("no topic")?;
            if let Some(message) =
                self.remove_message(command.topic_id, target.queue_id, target.offset)
            {
                let message =
                    Message { dead_letter: false, recipient: Some(command.group_id), ..message };
                self.enqueue(target.to_topic_id, target.to_queue_id, message);
                count += 1;
            }
        }
        Ok(ModelReply::Processed(count))
    }

    fn discard(&mut self, command: &wire::Discard) -> Result<ModelReply, &'static str> {
        let mut count = 0;
        for target in &command.messages {
            self.topics.get(&command.topic_id).ok_or("no topic")?;
            if self.remove_message(command.topic_id, target.queue_id, target.offset).is_some() {
                count += 1;
            }
        }
        Ok(ModelReply::Processed(count))
    }

    fn trim(&mut self, before: u64, held_since_ms: u64) -> ModelReply {
        if before <= self.trimmed_before {
            return ModelReply::Done;
        }
        for (topic_id, topic) in &mut self.topics {
            for (queue_id, queue) in topic.queues.iter_mut().enumerate() {
                let trimmed =
                    queue.messages.iter().filter(|(_, message)| message.enqueued_batch < before);
                let Some(last) = trimmed.map(|(offset, _)| *offset).max() else { continue };
                let consumers = self.consumer_states.iter().filter(|(ids, _)| ids.1 == *topic_id);
                let pinned = consumers.filter_map(|(_, consumer)| {
                    let progress = consumer.queues.get(queue_id)?;
                    let mut inflight = progress.inflight.iter();
                    let pinned = inflight.find(|(_, inflight)| {
                        inflight.attempt > 0 && progress.pinned_until_ms(inflight) >= held_since_ms
                    });
                    Some(*pinned?.0)
                });
                queue.min = pinned.fold(last + 1, u64::min);
                queue.messages = queue.messages.split_off(&queue.min);
                for (ids, consumer) in &mut self.consumer_states {
                    if ids.1 == *topic_id {
                        let progress = &mut consumer.queues[queue_id];
                        progress.cursor = progress.cursor.max(queue.min);
                        progress.inflight = progress.inflight.split_off(&queue.min);
                    }
                }
            }
        }
        let queues = self.topics.values().flat_map(|topic| &topic.queues);
        if queues
            .flat_map(|queue| queue.messages.values())
            .all(|message| message.written_batch >= before)
        {
            self.trimmed_before = before;
        }
        ModelReply::Done
    }
}

pub fn make_receipt(
    (group_id, topic_id, queue_id, offset, nonce): (u32, u32, u32, u64, u64),
) -> wire::Receipt {
    wire::Receipt { group_id, topic_id, queue_id, offset, nonce }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}
