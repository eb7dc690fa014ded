//! The reference model: the simplest possible implementation of each command.
//!
//! The model uses its own numbers instead of nonces, timers and log indexes. It identifies a
//! delivery by the number of the command that made it, a timer by the number of its message, and a
//! log entry by the number of its batch.

use std::collections::BTreeMap;

use raftmq_broker::command::Command;
use raftmq_broker::command::NewMessage;
use raftmq_broker::command::Release;
use raftmq_broker::state::DEDUP_WINDOW_MS;
use raftmq_broker::state::ENDED_WINDOW_MS;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ended_record::How;

const HOUR_MS: u64 = 3_600_000;

/// A consumer group ID and a topic ID.
pub type Ids = (u32, u32);

#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    pub record: String,
    pub id: String,
    pub tag: u64,
    pub message_group: u64,
    pub stored_ms: u64,
    pub dead_letter: bool,
    /// The batch that contains the record.
    pub written: u64,
    /// The batch that enqueued the message.
    pub placed: u64,
    /// The sequence number of the record among all records.
    pub order: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Queue {
    pub min: u64,
    pub max: u64,
    pub messages: BTreeMap<u64, Message>,
}

#[derive(Clone, Debug)]
pub struct Topic {
    pub record: wire::TopicRecord,
    pub queues: Vec<Queue>,
}

/// An in-flight message, or a deferred message if `attempt` is 0.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Out {
    pub attempt: u32,
    pub visible_at_ms: u64,
    pub delivery: u64,
    pub delivered_ms: u64,
    pub owner: String,
    pub message_group: u64,
    pub attempt_hash: u64,
    /// The delivery number before the last change of the invisible time.
    pub changed_from: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// Whether the group has started to consume the queue.
    pub begun: bool,
    pub cursor: u64,
    pub out: BTreeMap<u64, Out>,
}

#[derive(Clone, Debug, Default)]
pub struct Consumption {
    pub queues: Vec<Progress>,
    pub subscriptions: Vec<wire::Subscription>,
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
    pub check: bool,
}

#[derive(Clone, Debug)]
pub struct Half {
    pub queue_id: u32,
    pub stored_ms: u64,
    pub checks: u32,
    pub message: Message,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Sent {
    pub queue_id: u32,
    pub offset: Option<u64>,
    pub repeated: bool,
    pub timer: Option<u64>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    Sent(Vec<Sent>),
    Topic(wire::TopicRecord),
    Group(wire::GroupRecord),
    /// The queue ID, offset, attempt and delivery number of each popped message.
    CheckedOut(Vec<(u32, u64, u32, u64)>),
    Fired {
        delivered: u64,
        /// The topic ID, transaction ID and record of each transaction check.
        checks: Vec<(u32, String, String)>,
        given_up: Vec<u32>,
    },
    Recalled(String),
    Ended(wire::EndedRecord),
    Moved(u64),
    Changed(u64),
    Done,
    Refused(&'static str),
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    pub time_ms: u64,
    pub batch: u64,
    /// The sequence number of the most recent command.
    pub command: u64,
    pub topics: BTreeMap<u32, Topic>,
    pub groups: BTreeMap<u32, wire::GroupRecord>,
    pub consumptions: BTreeMap<Ids, Consumption>,
    pub timers: Vec<Timer>,
    pub halves: BTreeMap<(u32, String), Half>,
    pub ended: BTreeMap<(u32, String), wire::EndedRecord>,
    pub trimmed_before: u64,
    /// Every receipt that was ever issued.
    pub receipts: Vec<wire::Receipt>,
    /// The topic ID, timer number and due time of every delayed message that was ever sent.
    pub handles: Vec<(u32, u64, u64)>,
    topic_count: u32,
    group_count: u32,
    record_count: u64,
    sent: BTreeMap<(u32, String), (u64, Sent)>,
    recalled: BTreeMap<u64, String>,
}

/// Returns whether FIFO order allows delivering `offset`: every earlier message of its message
/// group is consumed or satisfies `fine`.
pub fn is_its_turn(
    progress: &Progress,
    message_group: u64,
    offset: u64,
    fine: impl Fn(u64, &Out) -> bool,
) -> bool {
    let before = progress.out.range(..offset);
    message_group == 0
        || before
            .filter(|(_, out)| out.message_group == message_group)
            .all(|(at, out)| fine(*at, out))
}

impl Model {
    /// Returns the number of records written so far.
    pub fn records_written(&self) -> u64 {
        self.record_count
    }

    /// Starts a new batch. The model's time never goes backward.
    pub fn begin(&mut self, time_ms: u64) {
        self.batch += 1;
        self.time_ms = self.time_ms.max(time_ms);
    }

    pub fn apply(&mut self, command: &Command) -> Answer {
        self.command += 1;
        match self.carry_out(command.clone()) {
            Ok(answer) => answer,
            Err(why) => Answer::Refused(why),
        }
    }

    fn carry_out(&mut self, command: Command) -> Result<Answer, &'static str> {
        match command {
            Command::CreateTopic(command) => self.create_topic(command),
            Command::UpdateTopic(command) => self.update_topic(&command),
            Command::UpdateGroup(command) => self.update_group(&command),
            Command::DeleteTopic(command) => self.delete_topic(&command.name),
            Command::CreateGroup(command) => self.create_group(command),
            Command::DeleteGroup(command) => self.delete_group(&command.name),
            Command::Send(send) => self.send(send.topic_id, send.messages),
            Command::Checkout(command) => self.checkout(&command),
            Command::Ack(command) => self.ack(&command.receipt.unwrap()),
            Command::ChangeInvisible(command) => {
                self.change(&command.receipt.unwrap(), command.visible_at_ms)
            }
            Command::DeadLetter(command) => {
                self.dead_letter(&command.receipt.unwrap(), command.exhausted)
            }
            Command::Renew(command) => Ok(self.renew(&command)),
            Command::ReleaseClient(command) => Ok(self.release(&command)),
            Command::Trim(command) => {
                Ok(self.trim(command.before_log_index, command.held_since_ms))
            }
            Command::SetOffsets(it) => self.reset((it.group_id, it.topic_id), &it.queues, false),
            Command::CommitOffsets(it) => self.reset((it.group_id, it.topic_id), &it.queues, true),
            Command::UndeleteTopic(_) | Command::PurgeTopic(_) => {
                unreachable!("the model's topics have no random ID and are purged on deletion")
            }
            Command::TrimQueues(_) => unreachable!("the model covers only full trims"),
            Command::Subscribe(command) => self.subscribe(command),
            Command::Unsubscribe(command) => Ok(self.unsubscribe(command)),
            Command::Fire(command) => Ok(self.fire(&command)),
            Command::Recall(command) => self.recall(&command),
            Command::EndTransaction(command) => self.end(&command),
            Command::Redrive(command) => self.redrive(&command),
            Command::Discard(command) => self.discard(&command),
            Command::CreateLiteTopics(_)
            | Command::SubscribeLite(_)
            | Command::ExpireLiteTopics(_)
            | Command::LockQueues(_) => unreachable!("lite topics and locks are tested separately"),
            Command::NoteBackup(_)
            | Command::PutUser(_)
            | Command::DeleteUser(_)
            | Command::UpdateManifest(_)
            | Command::SplitQueues(_) => unreachable!("these commands do not affect messages"),
            Command::AcceptLoss(_) => unreachable!("the model never loses log entries"),
            Command::Drain(_) | Command::JoinCluster(_) | Command::At(..) => {
                unreachable!("the model has only one broker group")
            }
            Command::Carry(carry) => {
                for carried in carry.records {
                    self.carry(&carried.timer);
                }
                Ok(Answer::Done)
            }
        }
    }

    // Topics and groups.

    fn create_topic(&mut self, command: wire::CreateTopic) -> Result<Answer, &'static str> {
        if self.topics.values().any(|topic| topic.record.name == command.name) {
            return Err("exists");
        }
        let record = self.add_topic(wire::TopicRecord {
            name: command.name,
            queue_count: command.queue_count,
            message_types: command.message_types,
            retention_ms: command.retention_ms,
            send_rate_max: command.send_rate_max,
            ..Default::default()
        });
        Ok(Answer::Topic(record))
    }

    fn add_topic(&mut self, mut record: wire::TopicRecord) -> wire::TopicRecord {
        self.topic_count += 1;
        record.id = self.topic_count;
        record.created_ms = self.time_ms;
        let queues = vec![Queue::default(); record.queue_count as usize];
        self.topics.insert(record.id, Topic { record: record.clone(), queues });
        record
    }

    fn update_topic(&mut self, command: &wire::UpdateTopic) -> Result<Answer, &'static str> {
        let mut topics = self.topics.values_mut();
        let topic = topics.find(|topic| topic.record.name == command.name).ok_or("no topic")?;
        let record = &mut topic.record;
        record.send_rate_max = command.send_rate_max.unwrap_or(record.send_rate_max);
        let (id, before, count) = (record.id, record.queue_count, command.queue_count.unwrap_or(0));
        if count > before {
            record.queue_count = count;
            if record.message_group_queue_count == 0 {
                record.message_group_queue_count = before;
            }
            topic.queues.resize(count as usize, Queue::default());
            for (_, it) in self.consumptions.iter_mut().filter(|(ids, _)| ids.1 == id) {
                let begun = it.queues.iter().any(|progress| progress.begun);
                it.queues.resize(count as usize, Progress { begun, ..Default::default() });
            }
        }
        Ok(Answer::Topic(topic.record.clone()))
    }

    fn update_group(&mut self, command: &wire::UpdateGroup) -> Result<Answer, &'static str> {
        let mut groups = self.groups.values_mut();
        let group = groups.find(|group| group.name == command.name).ok_or("no group")?;
        group.receive_rate_max = command.receive_rate_max.unwrap_or(group.receive_rate_max);
        group.max_attempts = command.max_attempts.unwrap_or(group.max_attempts);
        Ok(Answer::Group(group.clone()))
    }

    fn delete_topic(&mut self, name: &str) -> Result<Answer, &'static str> {
        let id = self.topics.values().find(|topic| topic.record.name == name);
        let id = id.ok_or("no topic")?.record.id;
        self.topics.remove(&id);
        self.consumptions.retain(|ids, _| ids.1 != id);
        self.halves.retain(|(topic_id, _), _| *topic_id != id);
        Ok(Answer::Done)
    }

    fn create_group(&mut self, command: wire::CreateGroup) -> Result<Answer, &'static str> {
        if self.groups.values().any(|group| group.name == command.name) {
            return Err("exists");
        }
        self.group_count += 1;
        let record = wire::GroupRecord {
            id: self.group_count,
            name: command.name,
            max_attempts: command.max_attempts,
            created_ms: self.time_ms,
            fifo: command.fifo,
            start: command.start,
            backoff: command.backoff,
            receive_rate_max: command.receive_rate_max,
            ..Default::default()
        };
        self.groups.insert(record.id, record.clone());
        Ok(Answer::Group(record))
    }

    fn delete_group(&mut self, name: &str) -> Result<Answer, &'static str> {
        let id = self.groups.values().find(|group| group.name == name).ok_or("no group")?.id;
        self.groups.remove(&id);
        self.consumptions.retain(|ids, _| ids.0 != id);
        Ok(Answer::Done)
    }

    // Sends.

    fn send(&mut self, topic: u32, messages: Vec<NewMessage>) -> Result<Answer, &'static str> {
        if !self.topics.contains_key(&topic) {
            return Err("no topic");
        }
        Ok(Answer::Sent(messages.into_iter().map(|it| self.send_one(topic, it)).collect()))
    }

    fn send_one(&mut self, topic_id: u32, new: NewMessage) -> Sent {
        self.record_count += 1;
        let id = text(&new.message_id);
        let key = (topic_id, id.clone());
        if let Some((time_ms, sent)) = self.sent.get(&key)
            && time_ms + DEDUP_WINDOW_MS >= self.time_ms
        {
            return Sent { repeated: true, ..sent.clone() };
        }
        let queue_id = new.queue_id;
        let message = Message {
            record: text(&new.record),
            id,
            tag: new.tag_hash,
            message_group: new.message_group_hash,
            stored_ms: self.time_ms,
            dead_letter: !self.topics[&topic_id].record.dead_letters_of.is_empty(),
            written: self.batch,
            placed: self.batch,
            order: self.record_count,
        };
        let mut sent = Sent { queue_id, offset: None, repeated: false, timer: None };
        match new.release {
            Release::At(due_ms) if due_ms > self.time_ms => {
                let number = self.record_count;
                self.handles.push((topic_id, number, due_ms));
                sent.timer = Some(number);
                self.timers.push(Timer {
                    number,
                    due_ms,
                    order: message.order,
                    topic_id,
                    queue_id,
                    message,
                    check: false,
                });
            }
            Release::AtOnce | Release::At(_) => {
                let (_, offset) = self.place(topic_id, queue_id, message);
                sent.offset = Some(offset);
            }
            Release::OnCommit(_) if self.halves.contains_key(&key) => {
                return Sent { repeated: true, ..sent };
            }
            Release::OnCommit(check_ms) => {
                self.set_check(topic_id, check_ms, &message);
                let half = Half { queue_id, stored_ms: self.time_ms, checks: 0, message };
                self.halves.insert(key.clone(), half);
            }
            Release::Newest { .. } => unreachable!("compacted topics are tested separately"),
        }
        self.sent.insert(key, (self.time_ms, sent.clone()));
        sent
    }

    fn place(&mut self, topic_id: u32, queue_id: u32, mut message: Message) -> (u32, u64) {
        let topic = self.topics.get_mut(&topic_id).unwrap();
        let queue_id = queue_id % topic.queues.len() as u32;
        let queue = &mut topic.queues[queue_id as usize];
        message.stored_ms = self.time_ms;
        message.placed = self.batch;
        queue.messages.insert(queue.max, message);
        queue.max += 1;
        (queue_id, queue.max - 1)
    }

    // Consumers.

    fn start(&mut self, ids: Ids, from_first: bool) {
        let start = self.groups[&ids.0].start.filter(|_| !from_first).unwrap_or_default();
        let cursor = |queue: &Queue| match start.kind() {
            wire::start::Kind::First => queue.min,
            wire::start::Kind::Last => queue.max,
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
        for (progress, cursor) in self.consumption(ids).queues.iter_mut().zip(cursors) {
            if !std::mem::replace(&mut progress.begun, true) {
                progress.cursor = cursor;
            }
        }
    }

    /// Returns the consumer state for `ids`, creating an empty state if there is none.
    fn consumption(&mut self, ids: Ids) -> &mut Consumption {
        let queues = vec![Progress::default(); self.topics[&ids.1].queues.len()];
        let none = Consumption { queues, subscriptions: Vec::new() };
        self.consumptions.entry(ids).or_insert(none)
    }

    fn checkout(&mut self, command: &wire::Checkout) -> Result<Answer, &'static str> {
        let ids = (command.group_id, command.topic_id);
        self.topics.get(&ids.1).ok_or("no topic")?;
        self.groups.get(&ids.0).ok_or("no group")?;
        self.start(ids, false);
        let (now, delivery) = (self.time_ms, self.command);
        let mut granted = Vec::new();
        for part in &command.queues {
            let messages = &self.topics[&ids.1].queues[part.queue_id as usize].messages;
            let consumption = self.consumptions.get_mut(&ids).unwrap();
            let progress = &mut consumption.queues[part.queue_id as usize];
            let mut give = |progress: &mut Progress, offset: u64, attempt: u32, out: Out| {
                let out = Out {
                    attempt,
                    visible_at_ms: command.visible_at_ms,
                    delivery,
                    owner: command.renew_client_id.clone(),
                    changed_from: 0,
                    ..out
                };
                granted.push((part.queue_id, offset, attempt, delivery));
                progress.out.insert(offset, out);
            };
            let with_it = |_: u64, out: &Out| out.delivery == delivery;
            for offset in &part.dropped {
                let Some(out) = progress.out.get(offset) else { continue };
                let is_free = out.attempt == 0 || out.visible_at_ms <= now;
                // Only the first deferred message of a message group can be dropped.
                let held = |it: &Out| {
                    it.attempt == 0
                        && it.message_group != 0
                        && it.message_group == out.message_group
                };
                let is_behind = held(out) && progress.out.range(..*offset).any(|(_, it)| held(it));
                if is_free && !is_behind {
                    progress.out.remove(offset);
                }
            }
            for offset in &part.reread {
                let Some(out) = progress.out.get(offset).cloned() else { continue };
                let same = out.attempt_hash != 0 && out.attempt_hash == command.attempt_hash;
                if same && is_its_turn(progress, out.message_group, *offset, with_it) {
                    let out = Out { delivered_ms: now, ..out };
                    give(progress, *offset, out.attempt, out);
                }
            }
            for offset in &part.again {
                let Some(out) = progress.out.get(offset).cloned() else { continue };
                let away = out.attempt > 0 && out.visible_at_ms > now;
                if !away && is_its_turn(progress, out.message_group, *offset, with_it) {
                    let attempt_hash = command.attempt_hash;
                    let out = Out { delivered_ms: now, attempt_hash, ..out };
                    give(progress, *offset, out.attempt + 1, out);
                }
            }
            if part.from_offset == part.next_offset || progress.cursor != part.from_offset {
                continue;
            }
            progress.cursor = part.next_offset;
            let message_group =
                |message_groups: &[u64], at: usize| message_groups.get(at).copied().unwrap_or(0);
            for (at, offset) in part.held.iter().enumerate() {
                if messages.contains_key(offset) {
                    let message_group = message_group(&part.held_message_groups, at);
                    progress.out.insert(*offset, Out { message_group, ..Default::default() });
                }
            }
            for (at, offset) in part.taken.iter().enumerate() {
                if !messages.contains_key(offset) {
                    continue;
                }
                let message_group = message_group(&part.taken_message_groups, at);
                let mut out = Out { message_group, ..Default::default() };
                if is_its_turn(progress, message_group, *offset, with_it) {
                    out.delivered_ms = now;
                    out.attempt_hash = command.attempt_hash;
                    give(progress, *offset, 1, out);
                } else {
                    progress.out.insert(*offset, out);
                }
            }
        }
        for (queue_id, offset, _, nonce) in &granted {
            let (group_id, topic_id) = ids;
            let receipt = (group_id, topic_id, *queue_id, *offset, *nonce);
            self.receipts.push(receipt_of(receipt));
        }
        Ok(Answer::CheckedOut(granted))
    }

    fn out(&mut self, receipt: &wire::Receipt) -> Option<&mut Out> {
        let consumption = self.consumptions.get_mut(&(receipt.group_id, receipt.topic_id))?;
        consumption.queues[receipt.queue_id as usize].out.get_mut(&receipt.offset)
    }

    fn remove_out(&mut self, receipt: &wire::Receipt) {
        if let Some(consumption) = self.consumptions.get_mut(&(receipt.group_id, receipt.topic_id))
        {
            consumption.queues[receipt.queue_id as usize].out.remove(&receipt.offset);
        }
    }

    /// Returns `true` if the receipt is valid, `false` if its message is consumed, and an error if
    /// the receipt is stale or expired.
    fn is_current(&mut self, receipt: &wire::Receipt) -> Result<bool, &'static str> {
        let now = self.time_ms;
        match self.out(receipt) {
            None => Ok(false),
            Some(out) if out.delivery != receipt.nonce => Err("receipt"),
            Some(out) if out.owner.is_empty() && out.visible_at_ms <= now => Err("receipt"),
            Some(_) => Ok(true),
        }
    }

    fn ack(&mut self, receipt: &wire::Receipt) -> Result<Answer, &'static str> {
        if self.is_current(receipt)? {
            self.remove_out(receipt);
        }
        Ok(Answer::Done)
    }

    fn change(&mut self, receipt: &wire::Receipt, at: u64) -> Result<Answer, &'static str> {
        let now = self.time_ms;
        if let Some(out) = self.out(receipt)
            && out.changed_from != 0
            && out.changed_from == receipt.nonce
        {
            if out.visible_at_ms <= now {
                return Err("receipt");
            }
            out.visible_at_ms = at;
            return Ok(Answer::Changed(out.delivery));
        }
        if !self.is_current(receipt)? {
            return Err("receipt");
        }
        let delivery = self.command;
        let out = self.out(receipt).unwrap();
        out.changed_from = receipt.nonce;
        out.visible_at_ms = at;
        out.delivery = delivery;
        out.owner = String::new();
        out.attempt_hash = 0;
        self.receipts.push(wire::Receipt { nonce: delivery, ..*receipt });
        Ok(Answer::Changed(delivery))
    }

    fn renew(&mut self, command: &wire::Renew) -> Answer {
        for receipt in &command.receipts {
            if let Some(out) = self.out(receipt)
                && out.delivery == receipt.nonce
                && !out.owner.is_empty()
            {
                out.visible_at_ms = command.visible_at_ms;
            }
        }
        Answer::Done
    }

    fn release(&mut self, command: &wire::ReleaseClient) -> Answer {
        let mut count = 0;
        for consumption in self.consumptions.values_mut() {
            for progress in &mut consumption.queues {
                for out in progress.out.values_mut() {
                    if !out.owner.is_empty() && out.owner == command.client_id {
                        out.owner = String::new();
                        out.visible_at_ms = command.visible_at_ms;
                        count += 1;
                    }
                }
            }
        }
        Answer::Moved(count)
    }

    fn reset(
        &mut self,
        ids: (u32, u32),
        queues: &[wire::QueueOffset],
        is_commit: bool,
    ) -> Result<Answer, &'static str> {
        self.groups.get(&ids.0).ok_or("no group")?;
        self.topics.get(&ids.1).ok_or("no topic")?;
        for reset in queues {
            let queue = &self.topics[&ids.1].queues[reset.queue_id as usize];
            let cursor = reset.offset.clamp(queue.min, queue.max);
            let time_ms = self.time_ms;
            let progress = &mut self.consumption(ids).queues[reset.queue_id as usize];
            let is_out = progress.out.values().any(|out| out.visible_at_ms > time_ms);
            if is_commit && progress.begun && cursor < progress.cursor {
                continue;
            }
            if !is_commit || !is_out {
                progress.out.clear();
            }
            (progress.begun, progress.cursor) = (true, cursor);
        }
        Ok(Answer::Done)
    }

    fn subscribe(&mut self, command: wire::Subscribe) -> Result<Answer, &'static str> {
        let ids = (command.group_id, command.topic_id);
        self.topics.get(&ids.1).ok_or("no topic")?;
        self.groups.get(&ids.0).ok_or("no group")?;
        self.start(ids, command.from_first);
        let known = &mut self.consumptions.get_mut(&ids).unwrap().subscriptions;
        let subscription = command.subscription.unwrap();
        if !known.contains(&subscription) {
            known.push(subscription);
        }
        Ok(Answer::Done)
    }

    fn unsubscribe(&mut self, command: wire::Unsubscribe) -> Answer {
        let ids = (command.group_id, command.topic_id);
        if let Some(consumption) = self.consumptions.get_mut(&ids) {
            let gone = command.subscription.unwrap();
            consumption.subscriptions.retain(|it| *it != gone);
        }
        Answer::Done
    }

    // Timers and transactions.

    fn set_check(&mut self, topic_id: u32, due_ms: u64, message: &Message) {
        self.timers.push(Timer {
            number: 0,
            due_ms,
            order: message.order,
            topic_id,
            queue_id: 0,
            message: message.clone(),
            check: true,
        });
    }

    fn fire(&mut self, command: &wire::Fire) -> Answer {
        let until = command.until_ms.min(self.time_ms);
        self.timers.sort_by_key(|timer| (timer.due_ms, timer.order));
        let due = self.timers.iter().filter(|timer| timer.due_ms <= until).count();
        let rest = self.timers.split_off(due.min(command.count as usize));
        let due = std::mem::replace(&mut self.timers, rest);
        let (mut delivered, mut checks, mut given_up) = (0, Vec::new(), Vec::new());
        for Timer { topic_id, queue_id, message, check, .. } in due {
            if !self.topics.contains_key(&topic_id) {
                continue;
            }
            let key = (topic_id, message.id.clone());
            if !check {
                let (queue_id, offset) = self.place(topic_id, queue_id, message);
                let offset = Some(offset);
                let sent = Sent { queue_id, offset, repeated: false, timer: None };
                self.sent.insert(key, (self.time_ms, sent));
                delivered += 1;
                continue;
            }
            let half = self.halves.get_mut(&key).unwrap();
            if half.checks == command.check_max {
                self.halves.remove(&key);
                self.ended.insert(key, self.ended(How::GivenUp));
                given_up.push(topic_id);
            } else {
                half.checks += 1;
                self.set_check(topic_id, self.time_ms + command.check_interval_ms, &message);
                checks.push((topic_id, message.id, message.record));
            }
        }
        Answer::Fired { delivered, checks, given_up }
    }

    fn ended(&self, how: How) -> wire::EndedRecord {
        let ended_ms = self.time_ms;
        wire::EndedRecord { how: how.into(), ended_ms, queue_id: 0, offset: 0 }
    }

    fn end(&mut self, command: &wire::EndTransaction) -> Result<Answer, &'static str> {
        let topic_id = command.topic_id;
        self.topics.get(&topic_id).ok_or("no topic")?;
        let key = (topic_id, text(&command.transaction_id));
        let Some(half) = self.halves.remove(&key) else {
            let now = self.time_ms;
            let late = |ended: &&wire::EndedRecord| {
                ended.ended_ms / HOUR_MS >= now.saturating_sub(ENDED_WINDOW_MS) / HOUR_MS
            };
            let ended = self.ended.get(&key).filter(late).ok_or("no transaction")?;
            return Ok(Answer::Ended(*ended));
        };
        self.timers.retain(|it| !(it.check && it.topic_id == topic_id && it.message.id == key.1));
        let ended = if command.resolution == 1 {
            let (queue_id, offset) = self.place(topic_id, half.queue_id, half.message);
            let sent = Sent { queue_id, offset: Some(offset), repeated: false, timer: None };
            self.sent.insert(key.clone(), (self.time_ms, sent));
            wire::EndedRecord { queue_id, offset, ..self.ended(How::Committed) }
        } else {
            self.ended(How::RolledBack)
        };
        self.ended.insert(key, ended);
        Ok(Answer::Ended(ended))
    }

    fn recall(&mut self, command: &wire::Recall) -> Result<Answer, &'static str> {
        let timer = command.timer.unwrap();
        let number = timer.log_index;
        if let Some(at) = self.timers.iter().position(|it| !it.check && it.number == number) {
            let id = self.timers.remove(at).message.id;
            self.recalled.insert(number, id.clone());
            return Ok(Answer::Recalled(id));
        }
        let remembered =
            timer.due_ms / HOUR_MS >= self.time_ms.saturating_sub(DEDUP_WINDOW_MS) / HOUR_MS;
        match self.recalled.get(&number).filter(|_| remembered) {
            Some(id) => Ok(Answer::Recalled(id.clone())),
            None if timer.due_ms <= self.time_ms => Err("delivered"),
            None => Err("not pending"),
        }
    }

    /// Relocates the record of a timer, if the timer is still pending.
    fn carry(&mut self, timer: &wire::Timer) {
        self.record_count += 1;
        let same = |it: &Timer| it.due_ms == timer.due_ms && it.order == timer.log_index;
        let Some(at) = self.timers.iter().position(same) else { return };
        if !self.topics.contains_key(&self.timers[at].topic_id) {
            self.timers.remove(at);
            return;
        }
        let timer = &mut self.timers[at];
        timer.message.written = self.batch;
        timer.message.order = self.record_count;
        let key = (timer.topic_id, timer.message.id.clone());
        if timer.check
            && let Some(half) = self.halves.get_mut(&key)
        {
            half.message = timer.message.clone();
        }
    }

    // Dead letters and retention.

    fn dead_letter(
        &mut self,
        receipt: &wire::Receipt,
        exhausted: bool,
    ) -> Result<Answer, &'static str> {
        let group = self.groups.get(&receipt.group_id).ok_or("no group")?.name.clone();
        let current = if exhausted {
            self.out(receipt).is_some_and(|out| out.delivery == receipt.nonce)
        } else {
            self.is_current(receipt)?
        };
        if !current {
            return Ok(Answer::Done);
        }
        let queues = &self.topics[&receipt.topic_id].queues;
        let message = queues[receipt.queue_id as usize].messages[&receipt.offset].clone();
        self.remove_out(receipt);
        let name = format!("%DLQ%{group}");
        let topic = self.topics.values().find(|topic| topic.record.name == name);
        let topic_id = match topic {
            Some(topic) => topic.record.id,
            None => {
                let dead_letters_of = group;
                let (queue_count, message_types) = (1, vec![1]);
                let record = wire::TopicRecord {
                    name,
                    queue_count,
                    message_types,
                    dead_letters_of,
                    ..Default::default()
                };
                self.add_topic(record).id
            }
        };
        self.place(topic_id, 0, Message { dead_letter: true, ..message });
        Ok(Answer::Done)
    }

    fn take_out(&mut self, topic_id: u32, queue_id: u32, offset: u64) -> Option<Message> {
        let topic = self.topics.get_mut(&topic_id)?;
        let message = topic.queues[queue_id as usize].messages.remove(&offset)?;
        for (ids, consumption) in &mut self.consumptions {
            if ids.1 == topic_id {
                consumption.queues[queue_id as usize].out.remove(&offset);
            }
        }
        Some(message)
    }

    fn redrive(&mut self, command: &wire::Redrive) -> Result<Answer, &'static str> {
        let mut count = 0;
        for it in &command.messages {
            if !self.topics.contains_key(&it.to_topic_id) {
                continue;
            }
            self.topics.get(&command.topic_id).ok_or("no topic")?;
            if let Some(message) = self.take_out(command.topic_id, it.queue_id, it.offset) {
                let message = Message { dead_letter: false, ..message };
                self.place(it.to_topic_id, it.to_queue_id, message);
                count += 1;
            }
        }
        Ok(Answer::Moved(count))
    }

    fn discard(&mut self, command: &wire::Discard) -> Result<Answer, &'static str> {
        let mut count = 0;
        for it in &command.messages {
            self.topics.get(&command.topic_id).ok_or("no topic")?;
            if self.take_out(command.topic_id, it.queue_id, it.offset).is_some() {
                count += 1;
            }
        }
        Ok(Answer::Moved(count))
    }

    fn trim(&mut self, before: u64, held_since_ms: u64) -> Answer {
        for (ids, consumption) in &self.consumptions {
            for (queue, progress) in self.topics[&ids.1].queues.iter().zip(&consumption.queues) {
                let needed = |(offset, out): (&u64, &Out)| {
                    let goes = queue.messages.get(offset).is_some_and(|it| it.placed < before);
                    goes && out.attempt > 0 && out.visible_at_ms >= held_since_ms
                };
                if progress.out.iter().any(needed) {
                    return Answer::Done;
                }
            }
        }
        self.trimmed_before = self.trimmed_before.max(before);
        for (topic_id, topic) in &mut self.topics {
            for (queue_id, queue) in topic.queues.iter_mut().enumerate() {
                let gone = queue.messages.iter().filter(|(_, message)| message.placed < before);
                let Some(last) = gone.map(|(offset, _)| *offset).max() else { continue };
                queue.min = last + 1;
                queue.messages = queue.messages.split_off(&queue.min);
                for (ids, consumption) in &mut self.consumptions {
                    if ids.1 == *topic_id {
                        let progress = &mut consumption.queues[queue_id];
                        progress.cursor = progress.cursor.max(queue.min);
                        progress.out = progress.out.split_off(&queue.min);
                    }
                }
            }
        }
        Answer::Done
    }
}

pub fn receipt_of(
    (group_id, topic_id, queue_id, offset, nonce): (u32, u32, u32, u64, u64),
) -> wire::Receipt {
    wire::Receipt { group_id, topic_id, queue_id, offset, nonce }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}
