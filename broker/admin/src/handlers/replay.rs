//! Builds the history of one message from the commands that name it. The caller reads the log.
//!
//! A command records what the leader decided or a client requested. Whether it took effect can
//! depend on other messages, so an event states an effect only if the log or the current state
//! proves it. Otherwise the event states the decision or the request, or is omitted.

mod selections;

use std::collections::{BTreeMap, BTreeSet};

use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq::history_event::{Cause, Kind};
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::LogIndex;

use self::selections::{Selection, Status};
use raftmq_core::compat::sent_back::sent_back_from;
use raftmq_core::log::Record;
use raftmq_state::command::{Command, NewMessage, Visibility};
use raftmq_state::{IndexEntry, SharedState, command};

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
    /// The consumer group of each retry topic and dead-letter topic.
    pub owners: BTreeMap<TopicId, GroupId>,
}

impl Names {
    pub(crate) fn from_state(state: &SharedState) -> Self {
        let topics = state.filter_map_topics(|topic| Some((topic.id(), topic.record.name.clone())));
        let groups = state.map_groups(|group| (group.id(), group.name.clone()));
        let ids: BTreeMap<&str, GroupId> = groups.iter().map(|(id, name)| (&**name, *id)).collect();
        let owner = |(topic_id, name): &(TopicId, String)| {
            Some((*topic_id, *ids.get(names::group_of_topic(name)?)?))
        };
        let owners = topics.iter().filter_map(owner).collect();
        Self { topics: topics.into_iter().collect(), groups: groups.into_iter().collect(), owners }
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
    pub(crate) names: Names,
    message_id: Vec<u8>,
    /// The known positions of the message. The caller adds those of copies that are sent back.
    pub(crate) positions: Vec<QueuePosition>,
    /// The IDs of the copies that were sent back, because a repeated request stores nothing.
    sent_back: BTreeSet<bytes::Bytes>,
    /// The last entry that purged messages, by dead-letter topic.
    pub(crate) last_purge: BTreeMap<TopicId, LogIndex>,
    /// The last entry that redrove messages, by dead-letter topic.
    pub(crate) last_redrive: BTreeMap<TopicId, LogIndex>,
    /// The last entry that changed a topic, and thus possibly its retention.
    pub(crate) last_topic_update: LogIndex,
    group_states: BTreeMap<Key, GroupState>,
    events: Vec<wire::HistoryEvent>,
    /// The latest entry timestamp. As in the state machine, it never decreases.
    time: LogTime,
    /// Whether the entry's rules make a dead letter of a message that no member wants any more.
    pub(super) dead_letters_unwanted: bool,
    /// The log index of the current entry.
    log_index: LogIndex,
}

/// An index in [`History::positions`], and a consumer group.
type Key = (usize, GroupId);

/// The evidence in the log about one consumer group and one position of the message.
#[derive(Debug, Default)]
struct GroupState {
    selections: Vec<Selection>,
    /// Whether a command has been seen that may have moved the cursor past the message.
    is_touched: bool,
    end: End,
    /// The log index of the last offset reset, and whether it awaits a consumer's confirmation.
    reset: Option<(LogIndex, bool)>,
}

/// The cause of a group's having passed the message, if the state shows that it has.
#[derive(Debug, Default)]
enum End {
    /// No command has finished the message.
    #[default]
    Open,
    /// Several commands may have finished the message.
    Unknown,
    Event(wire::HistoryEvent),
}

impl End {
    fn event(&self) -> Option<&wire::HistoryEvent> {
        match self {
            Self::Event(event) => Some(event),
            Self::Open | Self::Unknown => None,
        }
    }
}

/// The reason for which a command sets cursors.
#[derive(Clone, Copy)]
struct Move {
    kind: Kind,
    /// For a command that only advances cursors, the log index of the reset that it confirms.
    confirms: Option<u64>,
    /// The log index of the last reset that the command may override, if it is limited.
    overrides: Option<u64>,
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

    /// Returns the event with which a group finished the message at `positions[index]`.
    pub(crate) fn end(&self, index: usize, group_id: GroupId) -> Option<&wire::HistoryEvent> {
        self.group_states.get(&(index, group_id))?.end.event()
    }

    /// Returns whether any command may have moved a group's cursor past `positions[index]`.
    pub(crate) fn is_touched(&self, index: usize, group_id: GroupId) -> bool {
        self.group_states.get(&(index, group_id)).is_some_and(|state| state.is_touched)
    }

    /// Iterates over the arguments for which [`Self::end`] has an event.
    pub(crate) fn ended(&self) -> impl Iterator<Item = Key> {
        let ended = self.group_states.iter().filter(|(_, state)| state.end.event().is_some());
        ended.map(|(key, _)| *key).filter(|(index, id)| self.positions[*index].entry.is_for(*id))
    }

    /// Returns the latest event of a group at one position.
    pub(crate) fn last_event(&self, (index, group_id): Key) -> Option<&wire::HistoryEvent> {
        let group = self.names.group(group_id);
        let place = Some(self.names.position(&self.positions[index]));
        self.events.iter().rfind(|event| event.group == group && event.place == place)
    }

    /// Returns whether the message was redriven from the group of `dead_lettered` after that event.
    pub(crate) fn is_redriven_after(&self, dead_lettered: &wire::HistoryEvent) -> bool {
        self.events.iter().any(|event| {
            event.kind() == Kind::Redriven
                && event.group == dead_lettered.group
                && event.log_index > dead_lettered.log_index
        })
    }

    /// Returns the events. A copy for one consumer group has none of the other groups, which only skip it.
    pub(crate) fn into_events(mut self) -> Vec<wire::HistoryEvent> {
        for position in &self.positions {
            let owner = position.entry.recipient.map(|group_id| self.names.group(group_id));
            let place = Some(self.names.position(position));
            let is_foreign = |group: &str| {
                !group.is_empty() && owner.as_ref().is_some_and(|owner| owner != group)
            };
            self.events.retain(|event| event.place != place || !is_foreign(&event.group));
        }
        self.events
    }

    /// Replays the next log entry. Each command is paired with its ordinal in the entry; sends may
    /// be omitted. The log index and the ordinal form the nonce that identifies a delivery in its
    /// receipt. Returns the copies that pull consumers have sent back, with their topics.
    pub(crate) fn replay_entry<'a>(
        &mut self,
        log_index: LogIndex,
        time: LogTime,
        commands: &'a [(u64, Command)],
    ) -> Vec<(TopicId, &'a NewMessage)> {
        let mut copies = Vec::new();
        self.log_index = log_index;
        self.time = self.time.max(time);
        for (ordinal, command) in commands {
            self.replay_command(log_index.get() * command::COMMANDS_MAX as u64 + ordinal, command);
            if let Command::Send(send) = command
                && let Some(&group_id) = self.names.owners.get(&send.topic_id)
            {
                let own = send.messages.iter().filter(|copy| self.send_back(group_id, copy));
                copies.extend(own.map(|copy| (send.topic_id, copy)));
            }
        }
        self.record_requeues(commands);
        copies
    }

    /// Replays a send to a retry or dead-letter topic. Returns whether it is a copy of the message.
    fn send_back(&mut self, group_id: GroupId, copy: &NewMessage) -> bool {
        let index = sent_back_from(&copy.message_id).and_then(|from| self.position_index(from));
        let Some(index) = index else { return false };
        // A client can send with any ID, but then its record has that ID too.
        let original = Record::decode(copy.record.clone()).map(Record::into_message);
        if !original.is_ok_and(|message| message.message_id.as_bytes() == self.message_id) {
            return false;
        }
        let id = [&group_id.get().to_be_bytes()[..], &copy.message_id].concat();
        if !self.sent_back.insert(id.into()) {
            return false;
        }
        let key = (index, group_id);
        match copy.visibility {
            Visibility::Delayed(due_ms) => {
                self.push_end(key, Kind::SentBack, |end| end.until_ms = due_ms);
            }
            _ => self.push_end(key, Kind::DeadLettered, |end| end.set_cause(Cause::Rejected)),
        }
        true
    }

    fn replay_command(&mut self, nonce: u64, command: &Command) {
        match command {
            Command::Pop(pop) => self.pop(nonce, pop),
            Command::Ack(ack) => self.ack(ack),
            Command::ChangeInvisible(change) => self.change_invisible(nonce, change),
            Command::DeadLetter(dead_letter) => self.dead_letter(dead_letter),
            Command::Renew(renew) => self.renew(renew),
            Command::ReleaseClient(release) => self.release_client(release),
            Command::Commit(commit) => self.commit(&commit.header),
            Command::Release(release) => self.release(release),
            Command::ReleaseClaim(release) => self.release_claim(release),
            Command::SetOffsets(set) => {
                let kind = match (set.is_reset, set.reset_index) {
                    (true, _) => Kind::OffsetReset,
                    (false, Some(_)) => Kind::OffsetCommitted,
                    (false, None) => Kind::StartedAfter,
                };
                let reason = Move { kind, confirms: None, overrides: set.reset_index };
                self.move_cursors(set.ids(), &set.queues, reason);
            }
            Command::CommitOffsets(commit) => {
                let kind = if commit.is_start { Kind::StartedAfter } else { Kind::OffsetCommitted };
                let reason = Move { kind, confirms: Some(commit.reset_index), overrides: None };
                self.move_cursors(commit.ids(), &commit.queues, reason);
            }
            Command::DeleteSubscription(delete) => {
                self.close_all(Status::Over, |_, ids| ids == delete.ids());
            }
            // A topic rejects the commands of its consumers while it moves.
            Command::ExportTopic(export) => {
                self.close_all(Status::Uncertain, |topic, _| topic == export.topic);
            }
            Command::Discard(purge) => _ = self.last_purge.insert(purge.topic_id(), self.log_index),
            Command::Redrive(redrive) => {
                self.last_redrive.insert(redrive.topic_id(), self.log_index);
            }
            Command::UpdateTopic(_) => self.last_topic_update = self.log_index,
            Command::UpdateCatalog(update) => {
                for effect in update.effects.iter().cloned().filter_map(Command::from_effect) {
                    self.replay_command(nonce, &effect);
                }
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
            let redriven_from = commands.iter().find_map(|(_, command)| {
                let Command::Redrive(redrive) = command else { return None };
                let mut targets = redrive.messages.iter().map(wire::RedrivenMessage::to_topic_id);
                targets.any(|topic_id| topic_id == position.topic_id).then(|| redrive.topic_id())
            });
            let is_commit = |(_, command): &(u64, Command)| {
                let Command::EndTransaction(end) = command else { return false };
                end.topic_id() == position.topic_id && end.transaction_id == self.message_id
            };
            let kind = if position.entry.dead_letter {
                Kind::BecameDeadLetter
            } else if redriven_from.is_some() {
                Kind::Redriven
            } else if commands.iter().any(is_commit) {
                Kind::Committed
            } else {
                Kind::Due
            };
            // A retry or a dead letter concerns only the consumer group of its topic.
            let from = redriven_from.filter(|_| kind == Kind::Redriven);
            let topic = self.names.topics.get(&from.unwrap_or(position.topic_id));
            let group = topic.and_then(|name| names::group_of_topic(name)).unwrap_or_default();
            let event = wire::HistoryEvent { group: group.into(), ..self.event(kind, position) };
            self.events.push(event);
        }
    }

    fn move_cursors(&mut self, ids: GroupTopic, queues: &[wire::QueueOffset], reason: Move) {
        for (index, position) in self.positions.clone().into_iter().enumerate() {
            if position.topic_id != ids.topic {
                continue;
            }
            for queue in queues.iter().filter(|queue| queue.queue_id() == position.queue_id) {
                self.move_cursor((index, ids.group), queue.offset(), reason);
            }
        }
    }

    fn move_cursor(&mut self, key: Key, cursor: QueueOffset, reason: Move) {
        let state = self.group_states.entry(key).or_default();
        if let Some((reset_index, is_pending)) = &mut state.reset {
            if reason.overrides.is_some_and(|known| reset_index.get() > known)
                || *is_pending && reason.confirms.is_some_and(|known| reset_index.get() != known)
            {
                return;
            }
            *is_pending &= reason.confirms.is_none();
        }
        if reason.kind == Kind::OffsetReset {
            state.reset = Some((self.log_index, true));
        }
        let is_past = cursor > self.positions[key.0].offset;
        let was_in_flight = state.may_be_in_flight();
        if reason.confirms.is_some() && (!is_past || was_in_flight) {
            // A command that only advances ends a delivery or not, depending on other messages.
            if is_past {
                state.close(Status::Uncertain);
            }
            return;
        }
        state.close(Status::Over);
        let describe = |event: &mut wire::HistoryEvent| event.cursor = cursor.get();
        if !is_past {
            let was_ended = !matches!(std::mem::take(&mut state.end), End::Open);
            if was_ended || was_in_flight {
                describe(self.push_event(key, reason.kind, 0));
            }
        } else if matches!(state.end, End::Open) {
            self.push_end(key, reason.kind, describe);
        } else if state.end.event().is_some_and(|end| end.kind() == Kind::AckRequested) {
            // The group is now past the message, whether or not the acknowledgement took effect.
            state.end = End::Unknown;
        }
    }

    fn position_index(&self, wanted: (TopicId, QueueId, QueueOffset)) -> Option<usize> {
        let is_wanted =
            |known: &QueuePosition| (known.topic_id, known.queue_id, known.offset) == wanted;
        self.positions.iter().position(is_wanted)
    }

    fn state(&mut self, key: Key) -> &mut GroupState {
        self.group_states.entry(key).or_default()
    }

    /// Adds the event with which a group finishes the message. `describe` fills in its details.
    fn push_end(&mut self, key: Key, kind: Kind, describe: impl FnOnce(&mut wire::HistoryEvent)) {
        let event = self.push_event(key, kind, 0);
        describe(event);
        let end = End::Event(event.clone());
        let state = self.state(key);
        state.end = end;
        state.is_touched = true;
    }

    /// Adds an event of a consumer group, and returns it so that the caller can fill in further
    /// fields.
    fn push_event(
        &mut self,
        (index, group_id): Key,
        kind: Kind,
        attempt: u32,
    ) -> &mut wire::HistoryEvent {
        let group = self.names.group(group_id);
        let event = self.event(kind, &self.positions[index]);
        self.events.push(wire::HistoryEvent { group, attempt, ..event });
        self.events.last_mut().expect("an event was just added")
    }

    fn event(&self, kind: Kind, position: &QueuePosition) -> wire::HistoryEvent {
        wire::HistoryEvent {
            kind: kind.into(),
            log_index: self.log_index.get(),
            time_ms: self.time.get(),
            place: Some(self.names.position(position)),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests;
