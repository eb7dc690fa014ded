//! Reconstructs the delivery history of one message by replaying commands.
//!
//! A command in the Raft log records what the leader decided or a client requested; whether it took
//! effect is known only when the state machine applies it. This module therefore repeats the state
//! machine's rules, which [`Delivery`] implements, for a single message. The caller reads the log.
//!
//! The replay does not see other messages. It therefore wrongly reports a delivery if the leader
//! selected a FIFO message that the state machine then deferred (left for later delivery), because
//! an earlier message of the same message group was still unconsumed. It does the same if the
//! leader predicted the offsets of new messages for a pop, and the prediction failed.

use std::collections::BTreeMap;

use raftmq_proto::ClientKey;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::history_event::Kind;
use raftmq_raft_store::LogIndex;

use raftmq_state::command::Command;
use raftmq_state::{Delivery, IndexEntry, PopContext, SharedState, command};

/// A position of the message in a queue, with its index entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuePosition {
    pub topic_id: TopicId,
    pub queue_id: QueueId,
    pub offset: QueueOffset,
    pub entry: IndexEntry,
}

impl QueuePosition {
    pub(crate) fn is_same_position(&self, other: &Self) -> bool {
        (self.topic_id, self.queue_id, self.offset)
            == (other.topic_id, other.queue_id, other.offset)
    }
}

/// The names of topics and consumer groups, by ID.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    pub topics: BTreeMap<TopicId, String>,
    pub groups: BTreeMap<GroupId, String>,
}

impl Names {
    pub(crate) fn from_state(state: &SharedState) -> Self {
        let topics = state.filter_map_topics(|topic| Some((topic.id(), topic.record.name.clone())));
        let groups = state.map_groups(|group| (group.id(), group.name.clone()));
        Self { topics: topics.into_iter().collect(), groups: groups.into_iter().collect() }
    }

    fn group(&self, id: GroupId) -> String {
        self.groups.get(&id).cloned().unwrap_or_else(|| format!("(deleted group {id})"))
    }

    pub fn topic(&self, id: TopicId) -> String {
        self.topics.get(&id).cloned().unwrap_or_else(|| format!("(deleted topic {id})"))
    }

    pub fn position(&self, position: &QueuePosition) -> wire::MessagePlace {
        wire::MessagePlace {
            topic: self.topic(position.topic_id),
            queue_id: position.queue_id.get(),
            offset: position.offset.get(),
        }
    }
}

/// The maximum number of events in one history.
const EVENTS_MAX: usize = 2_000;

/// Builds the history of one message from log entries that are fed in order.
#[derive(Debug, Default)]
pub struct History {
    names: Names,
    message_id: Vec<u8>,
    positions: Vec<QueuePosition>,
    /// The delivery state, by (index in `positions`, consumer group ID).
    group_states: BTreeMap<(usize, GroupId), GroupState>,
    events: Vec<wire::HistoryEvent>,
    /// The latest entry timestamp. As in the state machine, it never decreases.
    time_ms: u64,
    /// The log index of the current entry.
    log_index: LogIndex,
}

/// The replayed state of one consumer group for one position of the message.
#[derive(Debug, Default)]
struct GroupState {
    /// The group's next offset in the queue, or `None` if it is unknown.
    cursor: Option<QueueOffset>,
    /// The start of the pops with predicted offsets since the last other pop. Any of them may have
    /// failed, so the cursor lies between this offset and `cursor`.
    predicted_from: Option<QueueOffset>,
    delivery: Option<Delivery>,
}

impl History {
    /// Creates an empty history. `positions` must contain all index entries of the message.
    pub fn new(names: Names, message_id: &[u8], positions: Vec<QueuePosition>) -> Self {
        Self { names, message_id: message_id.to_vec(), positions, ..Self::default() }
    }

    /// Adds the first event, which describes the send.
    pub(crate) fn push_initial_event(&mut self, event: wire::HistoryEvent) {
        self.events.push(event);
    }

    /// Returns whether the history has reached [`EVENTS_MAX`] events.
    pub(crate) fn is_full(&self) -> bool {
        self.events.len() >= EVENTS_MAX
    }

    pub(crate) fn into_events(self) -> Vec<wire::HistoryEvent> {
        self.events
    }

    /// Replays the next log entry. Each command is paired with its ordinal in the entry; sends may
    /// be omitted. The log index and the ordinal form the nonce that identifies a delivery in its
    /// receipt.
    pub(crate) fn replay_entry(
        &mut self,
        log_index: LogIndex,
        time_ms: u64,
        commands: &[(u64, Command)],
    ) {
        self.log_index = log_index;
        self.time_ms = self.time_ms.max(time_ms);
        for (ordinal, command) in commands {
            self.replay_command(log_index.get() * command::COMMANDS_MAX as u64 + ordinal, command);
        }
        self.record_requeues(commands);
    }

    fn replay_command(&mut self, nonce: u64, command: &Command) {
        match command {
            Command::Pop(pop) => self.pop(nonce, pop),
            Command::Ack(ack) => self.ack(&ack.receipt.unwrap_or_default()),
            Command::ChangeInvisible(change) => self.change_invisible(nonce, change),
            Command::DeadLetter(dead_letter) => self.dead_letter(dead_letter),
            Command::Renew(renew) => self.renew(renew),
            Command::ReleaseClient(release) => self.release_client(release),
            Command::SetOffsets(reset) => self.move_cursors(reset.ids(), &reset.queues, false),
            Command::CommitOffsets(commit) => self.move_cursors(commit.ids(), &commit.queues, true),
            // Retention moves cursors past the messages that it deletes. The replay does not know
            // how far, so it forgets all cursors.
            Command::Trim(_) | Command::TrimQueues(_) => {
                self.group_states.values_mut().for_each(|state| state.cursor = None);
            }
            _ => (),
        }
    }

    /// Adds an event for each position at which the current entry requeued the message, that is,
    /// added the already stored message to a queue: as a dead letter, when a dead letter is resent
    /// (redriven), when its transaction commits, or when its delay ends.
    fn record_requeues(&mut self, commands: &[(u64, Command)]) {
        for position in &self.positions {
            if position.entry.requeued_index != Some(self.log_index) {
                continue;
            }
            let is_redrive = |(_, command): &(u64, Command)| {
                let Command::Redrive(redrive) = command else { return false };
                redrive.messages.iter().any(|message| message.to_topic_id() == position.topic_id)
            };
            let is_commit = |(_, command): &(u64, Command)| {
                let Command::EndTransaction(end) = command else { return false };
                end.topic_id() == position.topic_id && end.transaction_id == self.message_id
            };
            let kind = if position.entry.dead_letter {
                Kind::BecameDeadLetter
            } else if commands.iter().any(is_redrive) {
                Kind::Redriven
            } else if commands.iter().any(is_commit) {
                Kind::Committed
            } else {
                Kind::Due
            };
            self.events.push(self.event(kind, position));
        }
    }

    fn pop(&mut self, nonce: u64, pop: &wire::Pop) {
        for (index, position) in self.positions.clone().into_iter().enumerate() {
            if position.topic_id != pop.topic_id() {
                continue;
            }
            for part in pop.queues.iter().filter(|part| part.queue_id() == position.queue_id) {
                self.pop_queue(nonce, pop, part, index);
            }
        }
    }

    /// Replays a pop for one queue, in the same order as the state machine: deferred messages that
    /// are discarded (`dropped`), deliveries repeated after a lost response (`reread`), deliveries
    /// of expired or deferred messages (`again`), and finally new messages at the cursor.
    fn pop_queue(&mut self, nonce: u64, pop: &wire::Pop, part: &wire::QueuePop, index: usize) {
        let (time_ms, offset) = (self.time_ms, self.positions[index].offset.get());
        let state = self.group_states.entry((index, pop.group_id())).or_default();
        let mut events = Vec::new();
        let context = PopContext::new(pop, nonce, time_ms);
        if part.dropped.contains(&offset)
            && state.delivery.as_ref().is_some_and(|delivery| delivery.is_visible(time_ms))
        {
            state.delivery = None;
            events.push((Kind::PassedOver, 0));
        }
        if part.reread.contains(&offset)
            && let Some(record) =
                state.delivery.as_ref().and_then(|delivery| context.retried_delivery(delivery))
        {
            events.push((Kind::Repeated, record.attempt));
            state.delivery = Some(record.into());
        }
        if part.again.contains(&offset)
            && let Some(record) =
                state.delivery.as_ref().and_then(|delivery| context.next_delivery(delivery))
        {
            events.push((Kind::HandedOut, record.attempt));
            state.delivery = Some(record.into());
        }
        // A pop that does not start at the group's cursor is stale, for example after a leader
        // change, and delivers no new messages.
        let at_cursor = state.cursor.is_none_or(|cursor| cursor == part.from_offset())
            || state
                .predicted_from
                .is_some_and(|from| (Some(from)..state.cursor).contains(&Some(part.from_offset())));
        if part.next_offset != part.from_offset && at_cursor {
            let from = state.predicted_from.unwrap_or(part.from_offset());
            state.predicted_from = (!part.predicted_tags.is_empty()).then_some(from);
            state.cursor = Some(part.next_offset());
            if (part.from_offset..part.next_offset).contains(&offset) {
                let (kind, delivery) = if part.held.contains(&offset) {
                    (Kind::HeldBack, Some(Delivery::Deferred { message_group_hash: 0 }))
                } else if part.taken.contains(&offset) {
                    let is_import = pop.imported_attempts > 0;
                    let kind = if is_import { Kind::HeldBack } else { Kind::HandedOut };
                    (kind, Some(context.first_delivery(0).into()))
                } else {
                    (Kind::PassedOver, None)
                };
                events.push((kind, delivery.as_ref().map_or(0, Delivery::attempt)));
                state.delivery = delivery;
            }
        }
        for (kind, attempt) in events {
            let event = self.push_event(index, pop.group_id(), kind, attempt);
            if attempt > 0 {
                ClientKey::id_of(&pop.client_id).clone_into(&mut event.client_id);
                event.until_ms = pop.visible_at_ms;
            }
        }
    }

    fn ack(&mut self, receipt: &wire::Receipt) {
        let time_ms = self.time_ms;
        let Some((index, state)) = self.state_for_receipt(receipt) else { return };
        // Without a delivery, this is a duplicate acknowledgement, which succeeds with no effect.
        let Some(delivery) = &state.delivery else { return };
        let attempt = delivery.attempt();
        let kind = if delivery.is_receipt_valid(receipt.nonce, time_ms) {
            state.delivery = None;
            Kind::Acked
        } else {
            Kind::TooLate
        };
        self.push_event(index, receipt.group_id(), kind, attempt);
    }

    fn change_invisible(&mut self, nonce: u64, change: &wire::ChangeInvisible) {
        let receipt = change.receipt.unwrap_or_default();
        let time_ms = self.time_ms;
        let Some((index, state)) = self.state_for_receipt(&receipt) else { return };
        let Some(delivery) = &state.delivery else { return };
        let attempt = delivery.attempt();
        let (kind, until_ms) = match delivery.change_invisible(change, nonce, time_ms) {
            None => (Kind::TooLate, 0),
            Some(record) => {
                state.delivery = Some(record.into());
                (Kind::InvisibleChanged, change.visible_at_ms)
            }
        };
        self.push_event(index, receipt.group_id(), kind, attempt).until_ms = until_ms;
    }

    fn dead_letter(&mut self, command: &wire::DeadLetter) {
        let receipt = command.receipt.unwrap_or_default();
        let time_ms = self.time_ms;
        let Some((index, state)) = self.state_for_receipt(&receipt) else { return };
        let Some(delivery) = &state.delivery else { return };
        let attempt = delivery.attempt();
        let kind = if delivery.should_dead_letter(command, time_ms) {
            state.delivery = None;
            Kind::DeadLettered
        } else if command.exhausted {
            // The leader issued this command because the message had used up its attempts, but the
            // delivery has changed since. No client made a late request, so add no event.
            return;
        } else {
            Kind::TooLate
        };
        self.push_event(index, receipt.group_id(), kind, attempt);
    }

    fn renew(&mut self, renew: &wire::Renew) {
        for receipt in &renew.receipts {
            let Some((index, state)) = self.state_for_receipt(receipt) else { continue };
            let delivery = state.delivery.as_ref();
            let record = delivery
                .and_then(|delivery| delivery.renew(receipt.nonce, Some(renew.visible_at_ms)));
            let Some(record) = record else { continue };
            let client_id = record.client_id().map_or("", |key| ClientKey::id_of(key)).to_owned();
            let attempt = record.attempt;
            state.delivery = Some(record.into());
            // Renewals occur every few seconds while a consumer works, so consecutive ones are
            // merged into one event.
            let group = self.names.group(receipt.group_id());
            let place = Some(self.names.position(&self.positions[index]));
            let last =
                self.events.iter_mut().rfind(|event| event.group == group && event.place == place);
            let event = match last {
                Some(last) if last.kind() == Kind::Renewed => last,
                _ => {
                    let event = self.push_event(index, receipt.group_id(), Kind::Renewed, attempt);
                    event.client_id = client_id;
                    event
                }
            };
            event.count += 1;
            event.until_ms = renew.visible_at_ms;
        }
    }

    fn release_client(&mut self, release: &wire::ReleaseClient) {
        let mut released = Vec::new();
        for ((index, group_id), state) in &mut self.group_states {
            let delivery = state.delivery.as_ref();
            let Some(record) = delivery.and_then(|delivery| delivery.release(release)) else {
                continue;
            };
            released.push((*index, *group_id, record.attempt));
            state.delivery = Some(record.into());
        }
        for (index, group_id, attempt) in released {
            let event = self.push_event(index, group_id, Kind::Released, attempt);
            ClientKey::id_of(&release.client_id).clone_into(&mut event.client_id);
            event.until_ms = release.visible_at_ms;
        }
    }

    fn move_cursors(&mut self, ids: GroupTopic, queues: &[wire::QueueOffset], is_commit: bool) {
        for (index, position) in self.positions.clone().into_iter().enumerate() {
            if position.topic_id != ids.topic {
                continue;
            }
            for queue in queues.iter().filter(|queue| queue.queue_id() == position.queue_id) {
                let state = self.group_states.entry((index, ids.group)).or_default();
                let passed = state.cursor.is_some_and(|cursor| cursor > position.offset);
                if is_commit && state.cursor.is_some_and(|cursor| cursor > queue.offset()) {
                    continue;
                }
                let is_inflight = |delivery: &Delivery| !delivery.is_visible(self.time_ms);
                let keeps_delivery = is_commit && state.delivery.as_ref().is_some_and(is_inflight);
                let is_revoked = !keeps_delivery && state.delivery.take().is_some();
                state.cursor = Some(queue.offset());
                if is_revoked || passed != (queue.offset() > position.offset) {
                    self.push_event(index, ids.group, Kind::OffsetReset, 0).cursor = queue.offset;
                }
            }
        }
    }

    /// Returns the position index and the group state that a receipt refers to, ignoring the nonce
    /// that identifies the delivery.
    fn state_for_receipt(&mut self, receipt: &wire::Receipt) -> Option<(usize, &mut GroupState)> {
        let index = self.positions.iter().position(|position| {
            (position.topic_id, position.queue_id, position.offset)
                == (receipt.topic_id(), receipt.queue_id(), receipt.offset())
        })?;
        Some((index, self.group_states.get_mut(&(index, receipt.group_id()))?))
    }

    /// Adds an event of a consumer group at `positions[index]`, and returns it so that the caller
    /// can fill in further fields.
    fn push_event(
        &mut self,
        index: usize,
        group_id: GroupId,
        kind: Kind,
        attempt: u32,
    ) -> &mut wire::HistoryEvent {
        let (group, event) = (self.names.group(group_id), self.event(kind, &self.positions[index]));
        self.events.push(wire::HistoryEvent { group, attempt, ..event });
        self.events.last_mut().expect("an event was just added")
    }

    fn event(&self, kind: Kind, position: &QueuePosition) -> wire::HistoryEvent {
        wire::HistoryEvent {
            kind: kind.into(),
            log_index: self.log_index.get(),
            time_ms: self.time_ms,
            place: Some(self.names.position(position)),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: GroupTopic = GroupTopic::new(GroupId(1), TopicId(2));

    /// Returns an empty history for a message that entry 10 stored at offset 5 of queue 0.
    fn history() -> History {
        let entry = IndexEntry { log_index: LogIndex(10), length: 1, ..Default::default() };
        let position = QueuePosition {
            topic_id: IDS.topic,
            queue_id: QueueId(0),
            offset: QueueOffset(5),
            entry,
        };
        History::new(Names::default(), b"id", vec![position])
    }

    fn pop(part: wire::QueuePop, visible_at_ms: u64, renew: &str) -> Command {
        Command::Pop(wire::Pop {
            group_id: IDS.group.get(),
            topic_id: IDS.topic.get(),
            queues: vec![part],
            visible_at_ms,
            renew_client_id: renew.to_owned(),
            client_id: "c".to_owned(),
            attempt_hash: 0,
            filter_hash: 0,
            imported_attempts: 0,
        })
    }

    fn first_delivery(from_offset: u64, next_offset: u64) -> wire::QueuePop {
        let taken = (from_offset..next_offset).collect();
        wire::QueuePop { from_offset, next_offset, taken, ..Default::default() }
    }

    fn redelivery() -> wire::QueuePop {
        wire::QueuePop { again: vec![5], ..Default::default() }
    }

    /// Returns the receipt of the delivery made by the first command of entry `log_index`.
    fn receipt(log_index: u64) -> wire::Receipt {
        let nonce = log_index * command::COMMANDS_MAX as u64;
        wire::Receipt {
            group_id: IDS.group.get(),
            topic_id: IDS.topic.get(),
            queue_id: 0,
            offset: 5,
            nonce,
        }
    }

    /// Replays each (time, command) pair as one entry. Returns the kind and attempt of each event.
    fn replay(commands: Vec<(u64, Command)>) -> Vec<(Kind, u32)> {
        let mut history = history();
        for (log_index, (time_ms, command)) in (11..).zip(commands) {
            history.replay_entry(LogIndex(log_index), time_ms, &[(0, command)]);
        }
        history.into_events().iter().map(|event| (event.kind(), event.attempt)).collect()
    }

    #[test]
    fn delivery_after_a_failed_prediction_is_reported() {
        let predicted = wire::QueuePop { predicted_tags: vec![0], ..first_delivery(4, 5) };
        let commands =
            vec![(100, pop(predicted, 200, "")), (100, pop(first_delivery(4, 6), 200, ""))];
        assert_eq!(replay(commands), [(Kind::HandedOut, 1)]);
    }

    #[test]
    fn commands_without_effect_produce_no_events() {
        let ack = |log_index| Command::Ack(wire::Ack { receipt: Some(receipt(log_index)) });
        let commands = vec![
            (100, pop(first_delivery(0, 3), 200, "")),
            // This pop is stale after a leader change: it does not start at the cursor.
            (100, pop(first_delivery(4, 8), 200, "")),
            (100, pop(first_delivery(3, 8), 200, "")),
            // The message is still invisible.
            (199, pop(redelivery(), 300, "")),
            (200, pop(redelivery(), 300, "")),
            (201, ack(13)),
            (202, ack(15)),
            // A duplicate acknowledgement has no effect.
            (203, ack(15)),
        ];
        let expected =
            [(Kind::HandedOut, 1), (Kind::HandedOut, 2), (Kind::TooLate, 2), (Kind::Acked, 2)];
        assert_eq!(replay(commands), expected);
    }

    #[test]
    fn suspended_message_is_redelivered_as_the_same_attempt() {
        let change = |suspended| {
            let receipt = Some(receipt(11));
            let change = wire::ChangeInvisible { receipt, visible_at_ms: 5, suspended };
            let commands = vec![
                (1, pop(first_delivery(0, 8), 9, "")),
                (2, Command::ChangeInvisible(change)),
                (5, pop(redelivery(), 9, "")),
            ];
            replay(commands).last().copied()
        };
        assert_eq!(change(true), Some((Kind::HandedOut, 1)));
        assert_eq!(change(false), Some((Kind::HandedOut, 2)));
    }

    #[test]
    fn retried_invisible_time_change_keeps_the_same_receipt() {
        let change = |log_index, visible_at_ms| {
            let receipt = Some(receipt(log_index));
            Command::ChangeInvisible(wire::ChangeInvisible {
                receipt,
                visible_at_ms,
                suspended: false,
            })
        };
        let commands = vec![
            (1, pop(first_delivery(0, 8), 9, "")),
            (2, change(11, 19)),
            (3, change(11, 29)),
            (28, Command::Ack(wire::Ack { receipt: Some(receipt(12)) })),
        ];
        let changed = (Kind::InvisibleChanged, 1);
        assert_eq!(replay(commands), [(Kind::HandedOut, 1), changed, changed, (Kind::Acked, 1)]);
        let late =
            vec![(1, pop(first_delivery(0, 8), 9, "")), (2, change(11, 19)), (19, change(11, 29))];
        assert_eq!(replay(late), [(Kind::HandedOut, 1), changed, (Kind::TooLate, 1)]);
    }

    #[test]
    fn unmatched_messages_are_skipped_and_deferred_ones_delivered_later() {
        let unwanted = wire::QueuePop { taken: Vec::new(), ..first_delivery(0, 8) };
        assert_eq!(replay(vec![(1, pop(unwanted, 9, ""))]), [(Kind::PassedOver, 0)]);
        let deferred = wire::QueuePop { held: vec![5], ..first_delivery(0, 8) };
        let commands = vec![(1, pop(deferred, 9, "")), (2, pop(redelivery(), 9, ""))];
        assert_eq!(replay(commands), [(Kind::HeldBack, 0), (Kind::HandedOut, 1)]);
    }

    #[test]
    fn consecutive_renewals_are_merged_into_one_event() {
        let renew = |visible_at_ms| {
            Command::Renew(wire::Renew {
                receipts: vec![receipt(11)],
                visible_at_ms,
                ..Default::default()
            })
        };
        let release = Command::ReleaseClient(wire::ReleaseClient {
            client_id: "c".to_owned(),
            visible_at_ms: 20,
        });
        let dead_letter = wire::DeadLetter { receipt: Some(receipt(11)), exhausted: true };
        let mut history = history();
        let commands = [
            pop(first_delivery(0, 8), 10, "c"),
            renew(12),
            renew(14),
            release,
            renew(16),
            Command::DeadLetter(dead_letter),
        ];
        for (log_index, command) in (11..).zip(commands) {
            history.replay_entry(LogIndex(log_index), log_index, &[(0, command)]);
        }
        let events = history.into_events();
        let kinds: Vec<Kind> = events.iter().map(wire::HistoryEvent::kind).collect();
        assert_eq!(kinds, [Kind::HandedOut, Kind::Renewed, Kind::Released, Kind::DeadLettered]);
        assert_eq!((events[1].count, events[1].until_ms, events[2].until_ms), (2, 14, 20));
    }
}
