//! Reconstructs the delivery history of one message by replaying commands.
//!
//! A command records what the leader decided or a client requested; whether it took effect is known
//! only when it is applied. This module therefore applies the rules of `state::delivery` to a
//! single message. `admin::history` reads the log.
//!
//! The replay has one blind spot: the leader may select a FIFO message that the applier then
//! defers, because another leader has already delivered from the same message group.

use std::collections::BTreeMap;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::history_event::Kind;

use crate::state::Delivery;
use crate::state::Handover;
use crate::state::IndexEntry;
use crate::state::SharedState;
use crate::state::command;
use crate::state::command::Command;

/// A position of the message in a queue, with its index entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuePosition {
    pub(crate) topic_id: u32,
    pub(crate) queue_id: u32,
    pub(crate) offset: u64,
    pub(crate) entry: IndexEntry,
}

impl QueuePosition {
    pub(crate) fn is(&self, other: &Self) -> bool {
        (self.topic_id, self.queue_id, self.offset)
            == (other.topic_id, other.queue_id, other.offset)
    }
}

/// The names of topics and consumer groups, by ID.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    pub(crate) topics: BTreeMap<u32, String>,
    pub(crate) groups: BTreeMap<u32, String>,
}

impl Names {
    pub(crate) fn of(state: &SharedState) -> Self {
        let topics = state.in_topics(|it| Some((it.record.id, it.record.name.clone())));
        let groups = state.in_groups(|group| (group.id, group.name.clone()));
        Self { topics: topics.into_iter().collect(), groups: groups.into_iter().collect() }
    }

    fn group(&self, id: u32) -> String {
        self.groups.get(&id).cloned().unwrap_or_else(|| format!("(deleted group {id})"))
    }

    pub(crate) fn topic(&self, id: u32) -> String {
        self.topics.get(&id).cloned().unwrap_or_else(|| format!("(deleted topic {id})"))
    }

    pub(crate) fn position(&self, position: &QueuePosition) -> wire::MessagePlace {
        wire::MessagePlace {
            topic: self.topic(position.topic_id),
            queue_id: position.queue_id,
            offset: position.offset,
        }
    }
}

/// The maximum number of events in one history.
const EVENTS_MAX: usize = 2_000;

/// Builds the history of one message from log entries that are fed in order.
#[derive(Debug)]
pub(crate) struct History {
    names: Names,
    message_id: Vec<u8>,
    positions: Vec<QueuePosition>,
    /// The delivery state, by (index in `positions`, consumer group ID).
    tracks: BTreeMap<(usize, u32), Track>,
    events: Vec<wire::HistoryEvent>,
    /// The latest entry timestamp. As in the state machine, it never decreases.
    time_ms: u64,
    /// The log index of the current entry.
    log_index: u64,
}

/// The replayed state of one consumer group for one position of the message.
#[derive(Debug, Default)]
struct Track {
    /// The group's next offset in the queue, or `None` if it is unknown.
    cursor: Option<u64>,
    delivery: Option<Delivery>,
}

impl History {
    /// Creates an empty history. `positions` must contain all index entries of the message.
    pub(crate) fn new(names: Names, message_id: &[u8], positions: Vec<QueuePosition>) -> Self {
        Self {
            names,
            message_id: message_id.to_vec(),
            positions,
            tracks: BTreeMap::new(),
            events: Vec::new(),
            time_ms: 0,
            log_index: 0,
        }
    }

    /// Adds the first event, which describes the send.
    pub(crate) fn begin(&mut self, event: wire::HistoryEvent) {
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
    /// be omitted.
    pub(crate) fn entry(&mut self, log_index: u64, time_ms: u64, commands: &[(u64, Command)]) {
        self.log_index = log_index;
        self.time_ms = self.time_ms.max(time_ms);
        for (ordinal, command) in commands {
            self.command(log_index * command::COMMANDS_MAX as u64 + ordinal, command);
        }
        self.came_into_queues(commands);
    }

    fn command(&mut self, nonce: u64, command: &Command) {
        match command {
            Command::Checkout(checkout) => self.checkout(nonce, checkout),
            Command::Ack(ack) => self.ack(&ack.receipt.unwrap_or_default()),
            Command::ChangeInvisible(change) => self.change_invisible(nonce, change),
            Command::DeadLetter(dead_letter) => self.dead_letter(dead_letter),
            Command::Renew(renew) => self.renew(renew),
            Command::ReleaseClient(release) => self.release_client(release),
            Command::SetOffsets(it) => {
                self.move_cursors((it.group_id, it.topic_id), &it.queues, false)
            }
            Command::CommitOffsets(it) => {
                self.move_cursors((it.group_id, it.topic_id), &it.queues, true)
            }
            // A trim moves cursors past the deleted messages, so their positions become unknown.
            Command::Trim(_) | Command::TrimQueues(_) => {
                self.tracks.values_mut().for_each(|track| track.cursor = None);
            }
            _ => (),
        }
    }

    /// Adds an event for each position at which the current entry requeued the message.
    fn came_into_queues(&mut self, commands: &[(u64, Command)]) {
        let arrived =
            |position: &&QueuePosition| position.entry.requeued_index == Some(self.log_index);
        let arrived: Vec<QueuePosition> = self.positions.iter().filter(arrived).copied().collect();
        for position in arrived {
            let redriven_from = commands.iter().find_map(|(_, command)| match command {
                Command::Redrive(redrive) => {
                    let here =
                        redrive.messages.iter().any(|it| it.to_topic_id == position.topic_id);
                    here.then_some(redrive.topic_id)
                }
                _ => None,
            });
            let committed = commands.iter().any(|(_, command)| {
                matches!(command, Command::EndTransaction(end)
                    if end.topic_id == position.topic_id && end.transaction_id == self.message_id)
            });
            let kind = match redriven_from {
                _ if position.entry.dead_letter => Kind::BecameDeadLetter,
                Some(_) => Kind::Redriven,
                None if committed => Kind::Committed,
                None => Kind::Due,
            };
            let event = self.event(kind, &position);
            self.events.push(event);
        }
    }

    fn checkout(&mut self, nonce: u64, checkout: &wire::Checkout) {
        for (at, position) in self.positions.clone().into_iter().enumerate() {
            if position.topic_id != checkout.topic_id {
                continue;
            }
            for part in checkout.queues.iter().filter(|part| part.queue_id == position.queue_id) {
                self.part_of_checkout(nonce, checkout, part, at, &position);
            }
        }
    }

    /// Replays a pop for one queue, in the same order as the applier: dropped messages, repeated
    /// responses, redeliveries, first deliveries.
    fn part_of_checkout(
        &mut self,
        nonce: u64,
        checkout: &wire::Checkout,
        part: &wire::QueueCheckout,
        at: usize,
        position: &QueuePosition,
    ) {
        let (time_ms, offset) = (self.time_ms, position.offset);
        let track = self.tracks.entry((at, checkout.group_id)).or_default();
        let mut happened = Vec::new();
        let handover = Handover::new(checkout, nonce, time_ms);
        if part.dropped.contains(&offset)
            && track.delivery.as_ref().is_some_and(|it| it.is_free(time_ms))
        {
            track.delivery = None;
            happened.push((Kind::PassedOver, 0));
        }
        if part.reread.contains(&offset)
            && let Some(record) = track.delivery.as_ref().and_then(|it| handover.repeated(it))
        {
            happened.push((Kind::Repeated, record.attempt));
            track.delivery = Some(record.into());
        }
        if part.again.contains(&offset)
            && let Some(record) = track.delivery.as_ref().and_then(|it| handover.again(it))
        {
            happened.push((Kind::HandedOut, record.attempt));
            track.delivery = Some(record.into());
        }
        // If the pop starts at a different cursor, a leader change made it stale.
        let at_cursor = track.cursor.is_none_or(|cursor| cursor == part.from_offset);
        if part.next_offset != part.from_offset && at_cursor {
            track.cursor = Some(part.next_offset);
            if (part.from_offset..part.next_offset).contains(&offset) {
                let (kind, delivery) = if part.held.contains(&offset) {
                    (Kind::HeldBack, Some(Delivery::HeldBack { message_group_hash: 0 }))
                } else if part.taken.contains(&offset) {
                    (Kind::HandedOut, Some(handover.first(0).into()))
                } else {
                    (Kind::PassedOver, None)
                };
                happened.push((kind, delivery.as_ref().map_or(0, Delivery::attempt)));
                track.delivery = delivery;
            }
        }
        for (kind, attempt) in happened {
            let out = attempt > 0;
            self.push(at, checkout.group_id, |event| wire::HistoryEvent {
                kind: kind.into(),
                attempt,
                client_id: if out { checkout.client_id.clone() } else { String::new() },
                until_ms: if out { checkout.visible_at_ms } else { 0 },
                ..event
            });
        }
    }

    fn ack(&mut self, receipt: &wire::Receipt) {
        let time_ms = self.time_ms;
        let Some((at, track)) = self.track(receipt) else { return };
        // Without a delivery, this is a duplicate acknowledgement, which succeeds with no effect.
        let Some(delivery) = &track.delivery else { return };
        let attempt = delivery.attempt();
        let kind = match delivery.is_current(receipt.nonce, time_ms) {
            true => Kind::Acked,
            false => Kind::TooLate,
        };
        if kind == Kind::Acked {
            track.delivery = None;
        }
        self.push(at, receipt.group_id, |event| wire::HistoryEvent {
            kind: kind.into(),
            attempt,
            ..event
        });
    }

    fn change_invisible(&mut self, nonce: u64, change: &wire::ChangeInvisible) {
        let receipt = change.receipt.unwrap_or_default();
        let time_ms = self.time_ms;
        let Some((at, track)) = self.track(&receipt) else { return };
        let Some(delivery) = &track.delivery else { return };
        let attempt = delivery.attempt();
        let (kind, until_ms) = match delivery.change_invisible(change, nonce, time_ms) {
            None => (Kind::TooLate, 0),
            Some(record) => {
                track.delivery = Some(record.into());
                (Kind::InvisibleChanged, change.visible_at_ms)
            }
        };
        self.push(at, receipt.group_id, |event| wire::HistoryEvent {
            kind: kind.into(),
            attempt,
            until_ms,
            ..event
        });
    }

    fn dead_letter(&mut self, command: &wire::DeadLetter) {
        let receipt = command.receipt.unwrap_or_default();
        let time_ms = self.time_ms;
        let Some((at, track)) = self.track(&receipt) else { return };
        let Some(delivery) = &track.delivery else { return };
        let attempt = delivery.attempt();
        let kind = match delivery.is_given_up(command, time_ms) {
            true => Kind::DeadLettered,
            // A newer delivery made the leader's command stale, so it had no effect.
            false if command.exhausted => return,
            false => Kind::TooLate,
        };
        if kind == Kind::DeadLettered {
            track.delivery = None;
        }
        self.push(at, receipt.group_id, |event| wire::HistoryEvent {
            kind: kind.into(),
            attempt,
            ..event
        });
    }

    fn renew(&mut self, renew: &wire::Renew) {
        for receipt in &renew.receipts {
            let Some((at, track)) = self.track(receipt) else { continue };
            let delivery = track.delivery.as_ref();
            let record = delivery.and_then(|it| it.renew(receipt.nonce, Some(renew.visible_at_ms)));
            let Some(record) = record else { continue };
            let client_id = record.client_id().map(ToString::to_string).unwrap_or_default();
            let attempt = record.attempt;
            track.delivery = Some(record.into());
            self.note_renewal(at, receipt.group_id, attempt, client_id, renew.visible_at_ms);
        }
    }

    /// Records a renewal. Renewals occur every few seconds while a consumer works, so consecutive
    /// ones are merged into one event.
    fn note_renewal(
        &mut self,
        at: usize,
        group_id: u32,
        attempt: u32,
        client_id: String,
        until_ms: u64,
    ) {
        let group = self.names.group(group_id);
        let position = self.positions.get(at).map(|position| self.names.position(position));
        let of_this =
            |event: &&mut wire::HistoryEvent| event.group == group && event.place == position;
        if let Some(last) = self.events.iter_mut().rev().find(of_this)
            && last.kind() == Kind::Renewed
        {
            last.count += 1;
            last.until_ms = until_ms;
            return;
        }
        self.push(at, group_id, |event| wire::HistoryEvent {
            kind: Kind::Renewed.into(),
            attempt,
            client_id,
            until_ms,
            count: 1,
            ..event
        });
    }

    fn release_client(&mut self, release: &wire::ReleaseClient) {
        let mut released = Vec::new();
        for ((at, group_id), track) in &mut self.tracks {
            let delivery = track.delivery.as_ref();
            let Some(record) = delivery.and_then(|it| it.release(release)) else { continue };
            released.push((*at, *group_id, record.attempt));
            track.delivery = Some(record.into());
        }
        for (at, group_id, attempt) in released {
            self.push(at, group_id, |event| wire::HistoryEvent {
                kind: Kind::Released.into(),
                attempt,
                client_id: release.client_id.clone(),
                until_ms: release.visible_at_ms,
                ..event
            });
        }
    }

    fn move_cursors(
        &mut self,
        (group_id, topic_id): (u32, u32),
        queues: &[wire::QueueOffset],
        is_commit: bool,
    ) {
        for (at, position) in self.positions.clone().into_iter().enumerate() {
            if position.topic_id != topic_id {
                continue;
            }
            for queue in queues.iter().filter(|queue| queue.queue_id == position.queue_id) {
                let track = self.tracks.entry((at, group_id)).or_default();
                let passed = track.cursor.is_some_and(|cursor| cursor > position.offset);
                if is_commit && track.cursor.is_some_and(|cursor| cursor > queue.offset) {
                    continue;
                }
                let is_out = track.delivery.as_ref().is_some_and(|it| !it.is_free(self.time_ms));
                let stays = is_commit && is_out;
                let forgotten = !stays && track.delivery.take().is_some();
                track.cursor = Some(queue.offset);
                if forgotten || passed != (queue.offset > position.offset) {
                    self.push(at, group_id, |event| wire::HistoryEvent {
                        kind: Kind::OffsetReset.into(),
                        cursor: queue.offset,
                        ..event
                    });
                }
            }
        }
    }

    /// Returns the position index and the group state that a receipt refers to, ignoring its nonce.
    fn track(&mut self, receipt: &wire::Receipt) -> Option<(usize, &mut Track)> {
        let at = self.positions.iter().position(|position| {
            (position.topic_id, position.queue_id, position.offset)
                == (receipt.topic_id, receipt.queue_id, receipt.offset)
        })?;
        Some((at, self.tracks.get_mut(&(at, receipt.group_id))?))
    }

    fn push(
        &mut self,
        at: usize,
        group_id: u32,
        fill: impl FnOnce(wire::HistoryEvent) -> wire::HistoryEvent,
    ) {
        let Some(position) = self.positions.get(at) else { return };
        let event = wire::HistoryEvent {
            group: self.names.group(group_id),
            ..self.event(Kind::Stored, position)
        };
        self.events.push(fill(event));
    }

    fn event(&self, kind: Kind, position: &QueuePosition) -> wire::HistoryEvent {
        wire::HistoryEvent {
            kind: kind.into(),
            log_index: self.log_index,
            time_ms: self.time_ms,
            place: Some(self.names.position(position)),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: (u32, u32) = (1, 2);

    /// Returns an empty history for a message that entry 10 stored at offset 5 of queue 0.
    fn history() -> History {
        let entry = IndexEntry {
            log_index: 10,
            offset: 0,
            length: 1,
            tag_hash: 0,
            message_group_hash: 0,
            stored_ms: 0,
            dead_letter: false,
            requeued_index: None,
        };
        let position = QueuePosition { topic_id: IDS.1, queue_id: 0, offset: 5, entry };
        History::new(Names::default(), b"id", vec![position])
    }

    fn checkout(part: wire::QueueCheckout, visible_at_ms: u64, renew: &str) -> Command {
        Command::Checkout(wire::Checkout {
            group_id: IDS.0,
            topic_id: IDS.1,
            queues: vec![part],
            visible_at_ms,
            renew_client_id: renew.to_owned(),
            client_id: "c".to_owned(),
            attempt_hash: 0,
            filter_hash: 0,
        })
    }

    fn new(from_offset: u64, next_offset: u64) -> wire::QueueCheckout {
        let taken = (from_offset..next_offset).collect();
        wire::QueueCheckout { from_offset, next_offset, taken, ..Default::default() }
    }

    fn again() -> wire::QueueCheckout {
        wire::QueueCheckout { again: vec![5], ..Default::default() }
    }

    /// Returns the receipt of the delivery made by the first command of entry `log_index`.
    fn receipt(log_index: u64) -> wire::Receipt {
        let nonce = log_index * command::COMMANDS_MAX as u64;
        wire::Receipt { group_id: IDS.0, topic_id: IDS.1, queue_id: 0, offset: 5, nonce }
    }

    /// Replays each (time, command) pair as one entry. Returns the kind and attempt of each event.
    fn told(commands: Vec<(u64, Command)>) -> Vec<(Kind, u32)> {
        let mut history = history();
        for (log_index, (time_ms, command)) in (11..).zip(commands) {
            history.entry(log_index, time_ms, &[(0, command)]);
        }
        history.into_events().iter().map(|event| (event.kind(), event.attempt)).collect()
    }

    #[test]
    fn what_changes_nothing_is_not_told() {
        let ack = |log_index| Command::Ack(wire::Ack { receipt: Some(receipt(log_index)) });
        let commands = vec![
            (100, checkout(new(0, 3), 200, "")),
            // This pop is stale after a leader change: it does not start at the cursor.
            (100, checkout(new(4, 8), 200, "")),
            (100, checkout(new(3, 8), 200, "")),
            // The message is still invisible.
            (199, checkout(again(), 300, "")),
            (200, checkout(again(), 300, "")),
            (201, ack(13)),
            (202, ack(15)),
            // A duplicate acknowledgement has no effect.
            (203, ack(15)),
        ];
        let expected =
            [(Kind::HandedOut, 1), (Kind::HandedOut, 2), (Kind::TooLate, 2), (Kind::Acked, 2)];
        assert_eq!(told(commands), expected);
    }

    #[test]
    fn a_suspended_message_comes_again_as_the_same_attempt() {
        let change = |suspended| {
            let receipt = Some(receipt(11));
            let change = wire::ChangeInvisible { receipt, visible_at_ms: 5, suspended };
            let commands = vec![
                (1, checkout(new(0, 8), 9, "")),
                (2, Command::ChangeInvisible(change)),
                (5, checkout(again(), 9, "")),
            ];
            told(commands).last().copied()
        };
        assert_eq!(change(true), Some((Kind::HandedOut, 1)));
        assert_eq!(change(false), Some((Kind::HandedOut, 2)));
    }

    #[test]
    fn a_repeated_change_is_made_again_under_the_same_receipt() {
        let change = |log_index, visible_at_ms| {
            let receipt = Some(receipt(log_index));
            Command::ChangeInvisible(wire::ChangeInvisible {
                receipt,
                visible_at_ms,
                suspended: false,
            })
        };
        let commands = vec![
            (1, checkout(new(0, 8), 9, "")),
            (2, change(11, 19)),
            (3, change(11, 29)),
            (28, Command::Ack(wire::Ack { receipt: Some(receipt(12)) })),
        ];
        let changed = (Kind::InvisibleChanged, 1);
        assert_eq!(told(commands), [(Kind::HandedOut, 1), changed, changed, (Kind::Acked, 1)]);
        let late = vec![(1, checkout(new(0, 8), 9, "")), (2, change(11, 19)), (19, change(11, 29))];
        assert_eq!(told(late), [(Kind::HandedOut, 1), changed, (Kind::TooLate, 1)]);
    }

    #[test]
    fn what_nobody_wants_is_passed_over_and_held_back_messages_come_later() {
        let unwanted = wire::QueueCheckout { taken: Vec::new(), ..new(0, 8) };
        assert_eq!(told(vec![(1, checkout(unwanted, 9, ""))]), [(Kind::PassedOver, 0)]);
        let held = wire::QueueCheckout { held: vec![5], ..new(0, 8) };
        let commands = vec![(1, checkout(held, 9, "")), (2, checkout(again(), 9, ""))];
        assert_eq!(told(commands), [(Kind::HeldBack, 0), (Kind::HandedOut, 1)]);
    }

    #[test]
    fn renewals_in_a_row_are_one_event() {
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
            checkout(new(0, 8), 10, "c"),
            renew(12),
            renew(14),
            release,
            renew(16),
            Command::DeadLetter(dead_letter),
        ];
        for (log_index, command) in (11..).zip(commands) {
            history.entry(log_index, log_index, &[(0, command)]);
        }
        let events = history.into_events();
        let kinds: Vec<Kind> = events.iter().map(wire::HistoryEvent::kind).collect();
        assert_eq!(kinds, [Kind::HandedOut, Kind::Renewed, Kind::Released, Kind::DeadLettered]);
        assert_eq!((events[1].count, events[1].until_ms, events[2].until_ms), (2, 14, 20));
    }
}
