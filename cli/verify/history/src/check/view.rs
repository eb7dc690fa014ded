//! An index of a history (the Jepsen-style event log of a test run), shared by all checkers.
//!
//! A message is identified by its *value*: its body, which is unique within a run.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use raftmq_proto::names::DEAD_LETTER_PREFIX;

use super::chain::{ChainKey, DeliveryChain, chains};
use super::operation::{Operation, Outcome, pair_events};
use super::window::{RECOVERY_GRACE_NS, Window, windows};

use crate::event::{Action, Deletion, Delivery, Event, MessageKind, RaftRole};

/// The duration of a send from which one of its attempts may have timed out on a healthy node.
const SLOW_SEND_NS: u64 = 2_000_000_000;

/// The operations and observations of a history, grouped by type. It is built once for all
/// checkers.
pub struct HistoryView<'a> {
    pub(super) events: &'a [Event],
    /// All operations, in invocation order.
    pub(super) operations: Vec<Operation<'a>>,
    /// The indexes of events that complete an operation or end a fault, but have no matching start
    /// event.
    pub(super) unmatched_ends: Vec<u64>,
    pub(crate) sends: Vec<SendOp<'a>>,
    /// The sent messages, keyed by topic and value.
    pub(crate) messages: HashMap<(&'a str, &'a str), Message<'a>>,
    positions: Positions<'a>,
    pub(crate) receives: Vec<ReceiveOp<'a>>,
    pub(super) chains: BTreeMap<ChainKey<'a>, DeliveryChain<'a>>,
    pub(super) admins: Vec<AdminOp<'a>>,
    pub(super) stored: Vec<Stored<'a>>,
    /// The index of the first `stored` event of each dead letter, keyed by group and value.
    pub(super) dead_letters: HashMap<(&'a str, &'a str), u64>,
    pub(super) statuses: Vec<Status<'a>>,
    pub(crate) windows: Vec<Window<'a>>,
    /// The nodes that have a `replica`, `stored` or `status` event.
    replicas: BTreeSet<&'a str>,
    /// The broker group of each node that has a `replica` event.
    pub(super) broker_groups: HashMap<&'a str, &'a str>,
    /// The limits of the `retries` events, keyed by topic.
    pub(super) send_attempts_max: HashMap<&'a str, usize>,
    /// The value prefixes of the `filter` events, keyed by consumer group.
    pub(super) filters: HashMap<&'a str, &'a str>,
    /// The messages that the brokers were allowed to delete, keyed by topic and value.
    pub(super) deleted: HashMap<(&'a str, &'a str), Deletion>,
    deleted_topics: HashSet<&'a str>,
    deleted_groups: HashSet<&'a str>,
}

#[derive(Clone, Copy)]
pub(crate) struct SendOp<'a> {
    pub topic: &'a str,
    pub value: &'a str,
    pub message_id: Option<&'a str>,
    pub offset: Option<u64>,
    pub kind: &'a MessageKind,
    pub operation: Operation<'a>,
}

/// One message, which may have been sent several times because of retries.
pub(crate) struct Message<'a> {
    /// The first send that was invoked.
    pub send: SendOp<'a>,
    /// The time of the earliest acknowledgement of any of the sends.
    pub ok_ns: Option<u64>,
    /// The recalls of the message, in invocation order.
    pub recalls: Vec<Operation<'a>>,
    /// The commits and rollbacks of the message's transaction, in invocation order.
    pub decisions: Vec<Operation<'a>>,
}

pub(crate) struct ReceiveOp<'a> {
    pub group: &'a str,
    pub topic: &'a str,
    pub deliveries: &'a [Delivery],
    /// The maximum number of messages that the consumer requested, if known.
    pub batch_size: Option<u32>,
    pub attempt_id: Option<&'a str>,
    pub operation: Operation<'a>,
}

pub(super) struct AdminOp<'a> {
    pub kind: &'a str,
    pub name: &'a str,
    pub verb: &'a str,
    pub existed: Option<bool>,
    pub operation: Operation<'a>,
}

/// A message that was read directly from the replica on `node`.
pub(super) struct Stored<'a> {
    pub node: &'a str,
    pub position: MessagePosition<'a>,
    pub value: &'a str,
    pub message_id: &'a str,
    pub event: &'a Event,
}

/// The Raft status and state hash that a node reported at one point in time.
pub(super) struct Status<'a> {
    pub node: &'a str,
    pub term: u64,
    pub role: RaftRole,
    pub leader_id: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub state_hash: u64,
    pub event: &'a Event,
}

/// The topic, queue and offset of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct MessagePosition<'a> {
    pub topic: &'a str,
    pub queue_id: u32,
    pub offset: u64,
}

impl std::fmt::Display for MessagePosition<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { topic, queue_id, offset } = self;
        write!(formatter, "topic {topic} queue {queue_id} offset {offset}")
    }
}

/// The position of each message and the index of an event that shows it, keyed by topic and value.
pub(super) type Positions<'a> = HashMap<(&'a str, &'a str), (MessagePosition<'a>, u64)>;

/// A message observed at a known position, either on a replica or in a delivery.
pub(super) struct Sighting<'a> {
    pub position: MessagePosition<'a>,
    pub value: &'a str,
    pub message_id: &'a str,
    /// The node of the replica, or `None` for a delivery.
    pub node: Option<&'a str>,
    pub event_index: u64,
}

impl<'a> HistoryView<'a> {
    /// Indexes the events of a history.
    pub fn new(events: &'a [Event]) -> Self {
        let (operations, mut unmatched_ends) = pair_events(events);
        let (windows, unmatched_fault_ends) = windows(events);
        unmatched_ends.extend(unmatched_fault_ends);
        unmatched_ends.sort_unstable();
        let mut view = Self {
            events,
            operations: Vec::new(),
            unmatched_ends,
            sends: Vec::new(),
            messages: HashMap::new(),
            positions: HashMap::new(),
            receives: Vec::new(),
            chains: chains(&operations),
            admins: Vec::new(),
            stored: Vec::new(),
            dead_letters: HashMap::new(),
            statuses: Vec::new(),
            windows,
            replicas: BTreeSet::new(),
            broker_groups: HashMap::new(),
            send_attempts_max: HashMap::new(),
            filters: HashMap::new(),
            deleted: HashMap::new(),
            deleted_topics: HashSet::new(),
            deleted_groups: HashSet::new(),
        };
        operations.iter().for_each(|operation| view.add_operation(*operation));
        events.iter().for_each(|event| view.add_observation(event));
        view.record_deletions();
        view.operations = operations;
        view.messages = messages(&view.sends, &view.operations);
        view.positions = first_positions(view.sightings());
        view
    }

    fn add_operation(&mut self, operation: Operation<'a>) {
        match operation.action() {
            Action::Send { topic, value, message_id, offset, kind } => self.sends.push(SendOp {
                topic,
                value,
                message_id: message_id.as_deref(),
                offset: *offset,
                kind,
                operation,
            }),
            Action::Receive { group, topic, deliveries, batch_size, attempt_id, .. } => {
                self.receives.push(ReceiveOp {
                    group,
                    topic,
                    deliveries,
                    batch_size: *batch_size,
                    attempt_id: attempt_id.as_deref(),
                    operation,
                });
            }
            Action::Admin { kind, name, verb, existed } => {
                self.admins.push(AdminOp { kind, name, verb, existed: *existed, operation });
            }
            _ => (),
        }
    }

    fn add_observation(&mut self, event: &'a Event) {
        let node = event.node.as_deref().unwrap_or_default();
        match &event.action {
            Action::Stored { topic, queue_id, offset, value, message_id } => {
                let position = MessagePosition { topic, queue_id: *queue_id, offset: *offset };
                self.stored.push(Stored { node, position, value, message_id, event });
                if let Some(group) = dead_letter_group(topic) {
                    self.dead_letters.entry((group, value)).or_insert(event.index);
                }
            }
            Action::Status { term, role, leader_id, commit_index, applied_index, state_hash } => {
                self.statuses.push(Status {
                    node,
                    term: *term,
                    role: *role,
                    leader_id: *leader_id,
                    commit_index: *commit_index,
                    applied_index: *applied_index,
                    state_hash: *state_hash,
                    event,
                })
            }
            Action::Replica { broker_group } => _ = self.broker_groups.insert(node, broker_group),
            Action::Retries { topic, attempts_max } => {
                _ = self.send_attempts_max.insert(topic, *attempts_max)
            }
            Action::Filter { group, prefix } => _ = self.filters.insert(group, prefix),
            Action::Deleted { topic, value, reason } => {
                _ = self.deleted.insert((topic, value), *reason)
            }
            _ => return,
        }
        if !node.is_empty() {
            self.replicas.insert(node);
        }
    }

    fn record_deletions(&mut self) {
        for admin in &self.admins {
            let may_have_deleted =
                admin.operation.outcome() != Outcome::Fail && admin.existed != Some(false);
            match (admin.verb, admin.kind) {
                ("delete", "topic") if may_have_deleted => self.deleted_topics.insert(admin.name),
                ("delete", "group") if may_have_deleted => self.deleted_groups.insert(admin.name),
                _ => continue,
            };
        }
    }

    /// Returns the nodes whose replicas are checked, sorted: `expected`, or all observed nodes if
    /// `expected` is empty.
    pub(super) fn replicas<'b>(&'b self, expected: &'b BTreeSet<String>) -> Vec<&'b str> {
        if expected.is_empty() {
            self.replicas.iter().copied().collect()
        } else {
            expected.iter().map(String::as_str).collect()
        }
    }

    /// Returns whether the topic may have been deleted at any point. If so, its messages may
    /// legitimately be missing, and a re-created topic restarts at offset 0.
    pub(super) fn is_topic_deleted(&self, topic: &str) -> bool {
        self.deleted_topics.contains(topic)
    }

    /// Returns whether the consumer group may have been deleted at any point. If so, its progress
    /// may legitimately reset.
    pub(super) fn is_group_deleted(&self, group: &str) -> bool {
        self.deleted_groups.contains(group)
    }

    /// Returns the name, the maximum number of delivery attempts and the FIFO flag of each consumer
    /// group that was not deleted.
    pub(super) fn groups(&self) -> impl Iterator<Item = (&'a str, u32, bool)> + '_ {
        let groups = self.events.iter().filter_map(|event| match &event.action {
            Action::Group { group, max_attempts, fifo } => {
                Some((group.as_str(), *max_attempts, *fifo))
            }
            _ => None,
        });
        groups.filter(|(group, ..)| !self.is_group_deleted(group))
    }

    /// Returns the last mark with this name. A mark is an event that starts a phase of the run.
    pub(super) fn mark(&self, name: &str) -> Option<&'a Event> {
        let is_match =
            |event: &&Event| matches!(&event.action, Action::Mark { what } if what == name);
        self.events.iter().rev().find(is_match)
    }

    /// Returns the `drained` mark if an `end` mark follows it. At that mark, all messages have been
    /// consumed and the final read, which lists the contents of each replica, starts.
    pub(super) fn drained(&self) -> Option<&'a Event> {
        let drained = self.mark("drained")?;
        let end = self.mark("end")?;
        (drained.time_ns <= end.time_ns && drained.index < end.index).then_some(drained)
    }

    /// Returns every observation of a message at a known position: first on replicas, then in
    /// receives, then in pulls. Deleted topics are excluded, because their offsets restart.
    pub(super) fn sightings(&self) -> impl Iterator<Item = Sighting<'a>> + '_ {
        let stored = self.stored.iter().map(|stored| Sighting {
            position: stored.position,
            value: stored.value,
            message_id: stored.message_id,
            node: Some(stored.node),
            event_index: stored.event.index,
        });
        let delivered = self.receives.iter().flat_map(|receive| {
            let event_index = receive.operation.end.map_or(0, |end| end.index);
            receive.deliveries.iter().filter_map(move |delivery| {
                let queue_id = delivery.queue_id?;
                let offset = delivery.offset?;
                let position = MessagePosition { topic: receive.topic, queue_id, offset };
                let value = &*delivery.value;
                let message_id = &*delivery.message_id;
                Some(Sighting { position, value, message_id, node: None, event_index })
            })
        });
        let pulled = self.operations.iter().flat_map(|operation| {
            let event_index = operation.end.map_or(0, |end| end.index);
            let (topic, queue_id, deliveries) = match operation.action() {
                Action::Pull { topic, queue_id, deliveries, .. } => {
                    (topic.as_str(), *queue_id, deliveries.as_slice())
                }
                _ => ("", 0, &[][..]),
            };
            deliveries.iter().filter_map(move |delivery| {
                let position = MessagePosition { topic, queue_id, offset: delivery.offset? };
                let value = &*delivery.value;
                let message_id = &*delivery.message_id;
                Some(Sighting { position, value, message_id, node: None, event_index })
            })
        });
        stored
            .chain(delivered)
            .chain(pulled)
            .filter(|sighting| !self.is_topic_deleted(sighting.position.topic))
    }

    /// Returns the broker group of a node, which is empty if the history does not name it.
    pub(super) fn broker_group(&self, node: &str) -> &'a str {
        self.broker_groups.get(node).copied().unwrap_or_default()
    }

    /// Returns the topic and value of each message whose copies an [`Action::Retries`] explains.
    pub(super) fn repeated_sends(&self) -> HashSet<(&'a str, &'a str)> {
        let mut copies_max: HashMap<(&'a str, &'a str), usize> = HashMap::new();
        for send in &self.sends {
            let Some(attempts_max) = self.send_attempts_max.get(send.topic) else { continue };
            let attempts = if self.may_have_retried(&send.operation) { *attempts_max } else { 1 };
            let max = copies_max.entry((send.topic, send.value)).or_default();
            *max = attempts.max(*max);
        }
        let mut copies: HashMap<_, HashSet<MessagePosition<'a>>> = HashMap::new();
        for seen in self.sightings() {
            let key = (seen.position.topic, seen.value);
            if copies_max.get(&key).is_some_and(|max| *max > 1) {
                copies.entry(key).or_default().insert(seen.position);
            }
        }
        copies.retain(|key, positions| (2..=copies_max[key]).contains(&positions.len()));
        copies.into_keys().collect()
    }

    /// Returns whether a send failed, was slow, or overlapped a fault or the recovery from it.
    fn may_have_retried(&self, send: &Operation<'_>) -> bool {
        let Some(ok_ns) = send.ok_ns() else { return true };
        let from_ns = send.invoke_ns().saturating_sub(RECOVERY_GRACE_NS);
        ok_ns.saturating_sub(send.invoke_ns()) >= SLOW_SEND_NS
            || self.windows.iter().any(|window| window.overlaps(from_ns, ok_ns))
    }

    /// Returns whether `group` still exists, and its filter matches the message.
    pub(super) fn is_subscribed(&self, group: &str, send: &SendOp<'_>) -> bool {
        let matches = self.filters.get(group).is_none_or(|prefix| send.value.starts_with(prefix));
        matches && !self.is_group_deleted(group)
    }

    pub(super) fn positions(&self) -> &Positions<'a> {
        &self.positions
    }
}

fn messages<'a>(
    sends: &[SendOp<'a>],
    operations: &[Operation<'a>],
) -> HashMap<(&'a str, &'a str), Message<'a>> {
    let mut messages: HashMap<(&'a str, &'a str), Message<'a>> = HashMap::new();
    for send in sends {
        let first =
            Message { send: *send, ok_ns: None, recalls: Vec::new(), decisions: Vec::new() };
        let message = messages.entry((send.topic, send.value)).or_insert(first);
        message.ok_ns = message.ok_ns.into_iter().chain(send.operation.ok_ns()).min();
    }
    for operation in operations {
        match operation.action() {
            Action::Recall { topic, value } => {
                messages
                    .entry((topic, value))
                    .and_modify(|message| message.recalls.push(*operation));
            }
            Action::EndTransaction { topic, value, .. } => {
                messages
                    .entry((topic, value))
                    .and_modify(|message| message.decisions.push(*operation));
            }
            _ => (),
        }
    }
    messages
}

fn first_positions<'a>(sightings: impl Iterator<Item = Sighting<'a>>) -> Positions<'a> {
    let mut positions = HashMap::new();
    for sighting in sightings {
        positions
            .entry((sighting.position.topic, sighting.value))
            .or_insert((sighting.position, sighting.event_index));
    }
    positions
}

/// Returns the consumer group that owns `topic` if it is a dead-letter topic.
pub(super) fn dead_letter_group(topic: &str) -> Option<&str> {
    topic.strip_prefix(DEAD_LETTER_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    #[test]
    fn final_read_requires_drained_mark_followed_by_end() {
        let mut history = History::new();
        history.mark("drained");
        assert!(HistoryView::new(&history.events).drained().is_none());
        history.mark("end");
        assert_eq!(HistoryView::new(&history.events).drained().map(|event| event.index), Some(0));
        history.mark("drained");
        assert!(HistoryView::new(&history.events).drained().is_none());
    }

    #[test]
    fn deleting_a_missing_object_does_not_count_as_deletion() {
        let mut history = History::new();
        history.admin(1, "topic", "gone", "delete", Some(true));
        history.admin(1, "topic", "never", "delete", Some(false));
        history.admin(1, "group", "gone", "delete", None);
        let view = HistoryView::new(&history.events);
        assert!(view.is_topic_deleted("gone") && view.is_group_deleted("gone"));
        assert!(!view.is_topic_deleted("never") && !view.is_group_deleted("never"));
    }

    #[test]
    fn positions_come_from_replicas_and_deliveries() {
        let mut history = History::new();
        history.stored("n1", 3, 8, "a");
        history.received_at("g", "b", 4, 9);
        let view = HistoryView::new(&history.events);
        let positions = view.positions();
        assert_eq!(
            positions[&("t", "a")].0,
            MessagePosition { topic: "t", queue_id: 3, offset: 8 }
        );
        assert_eq!(
            positions[&("t", "b")].0,
            MessagePosition { topic: "t", queue_id: 4, offset: 9 }
        );
    }
}
