//! An index of a history, shared by all checkers.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use raftmq_proto::names::DEAD_LETTER_PREFIX;

use super::chain::{Chain, Key, chains};
use super::operation::{Operation, Outcome, pair};
use super::window::{Window, windows};
use crate::history::{Action, Delivery, Event, Kind};

/// The operations and observations of a history, grouped by type. It is built once for all
/// checkers.
pub struct View<'a> {
    pub(super) events: &'a [Event],
    /// All operations, in invocation order.
    pub(super) operations: Vec<Operation<'a>>,
    /// The indexes of completions and fault ends that have no matching start event.
    pub(super) stray: Vec<u64>,
    pub(crate) sends: Vec<Send<'a>>,
    /// The sent messages, keyed by topic and value.
    pub(super) messages: HashMap<(&'a str, &'a str), Message<'a>>,
    places: Places<'a>,
    pub(crate) receives: Vec<Receive<'a>>,
    pub(super) chains: BTreeMap<Key<'a>, Chain<'a>>,
    pub(super) admins: Vec<Admin<'a>>,
    pub(super) stored: Vec<Stored<'a>>,
    /// The index of the first `stored` event of each dead letter, keyed by group and value.
    pub(super) dead_letters: HashMap<(&'a str, &'a str), u64>,
    pub(super) statuses: Vec<Status<'a>>,
    pub(crate) windows: Vec<Window<'a>>,
    /// The nodes that have a `stored` or `status` event.
    replicas: BTreeSet<&'a str>,
    deleted_topics: HashSet<&'a str>,
    deleted_groups: HashSet<&'a str>,
}

#[derive(Clone, Copy)]
pub(crate) struct Send<'a> {
    pub topic: &'a str,
    pub value: &'a str,
    pub message_id: Option<&'a str>,
    pub offset: Option<u64>,
    pub kind: &'a Kind,
    pub operation: Operation<'a>,
}

/// One message, which may have been sent several times because of retries.
pub(super) struct Message<'a> {
    /// The first send that was invoked.
    pub send: Send<'a>,
    /// The time of the earliest acknowledgement of any of the sends.
    pub ok_ns: Option<u64>,
    /// The recalls of the message, in invocation order.
    pub recalls: Vec<Operation<'a>>,
    /// The commits and rollbacks of the message's transaction, in invocation order.
    pub ends: Vec<Operation<'a>>,
}

pub(crate) struct Receive<'a> {
    pub group: &'a str,
    pub topic: &'a str,
    pub deliveries: &'a [Delivery],
    pub attempt_id: Option<&'a str>,
    pub operation: Operation<'a>,
}

pub(super) struct Admin<'a> {
    pub kind: &'a str,
    pub name: &'a str,
    pub verb: &'a str,
    pub existed: Option<bool>,
    pub operation: Operation<'a>,
}

pub(super) struct Stored<'a> {
    pub node: &'a str,
    pub place: MessagePosition<'a>,
    pub value: &'a str,
    pub message_id: &'a str,
    pub event: &'a Event,
}

pub(super) struct Status<'a> {
    pub node: &'a str,
    pub term: u64,
    pub role: &'a str,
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
pub(super) type Places<'a> = HashMap<(&'a str, &'a str), (MessagePosition<'a>, u64)>;

/// A message observed at a known position, either on a replica or in a delivery.
pub(super) struct Sighting<'a> {
    pub place: MessagePosition<'a>,
    pub value: &'a str,
    pub message_id: &'a str,
    /// The node of the replica, or `None` for a delivery.
    pub node: Option<&'a str>,
    pub line: u64,
}

impl<'a> View<'a> {
    /// Indexes the events of a history.
    pub fn new(events: &'a [Event]) -> Self {
        let (operations, mut stray) = pair(events);
        let (windows, stray_faults) = windows(events);
        stray.extend(stray_faults);
        stray.sort_unstable();
        let mut view = Self {
            events,
            operations: Vec::new(),
            stray,
            sends: Vec::new(),
            messages: HashMap::new(),
            places: HashMap::new(),
            receives: Vec::new(),
            chains: chains(&operations),
            admins: Vec::new(),
            stored: Vec::new(),
            dead_letters: HashMap::new(),
            statuses: Vec::new(),
            windows,
            replicas: BTreeSet::new(),
            deleted_topics: HashSet::new(),
            deleted_groups: HashSet::new(),
        };
        operations.iter().for_each(|operation| view.add_operation(*operation));
        events.iter().for_each(|event| view.add_observation(event));
        view.note_deleted();
        view.operations = operations;
        view.messages = messages(&view.sends, &view.operations);
        view.places = places(view.sightings());
        view
    }

    fn add_operation(&mut self, operation: Operation<'a>) {
        match operation.action() {
            Action::Send { topic, value, message_id, offset, kind } => self.sends.push(Send {
                topic,
                value,
                message_id: message_id.as_deref(),
                offset: *offset,
                kind,
                operation,
            }),
            Action::Receive { group, topic, deliveries, attempt_id, .. } => {
                let attempt_id = attempt_id.as_deref();
                self.receives.push(Receive { group, topic, deliveries, attempt_id, operation });
            }
            Action::Admin { kind, name, verb, existed } => {
                self.admins.push(Admin { kind, name, verb, existed: *existed, operation });
            }
            _ => (),
        }
    }

    fn add_observation(&mut self, event: &'a Event) {
        let node = event.node.as_deref().unwrap_or_default();
        match &event.action {
            Action::Stored { topic, queue_id, offset, value, message_id } => {
                let place = MessagePosition { topic, queue_id: *queue_id, offset: *offset };
                self.stored.push(Stored { node, place, value, message_id, event });
                if let Some(group) = dead_letters_of(topic) {
                    self.dead_letters.entry((group, value)).or_insert(event.index);
                }
            }
            Action::Status { term, role, leader_id, commit_index, applied_index, state_hash } => {
                self.statuses.push(Status {
                    node,
                    term: *term,
                    role,
                    leader_id: *leader_id,
                    commit_index: *commit_index,
                    applied_index: *applied_index,
                    state_hash: *state_hash,
                    event,
                })
            }
            _ => return,
        }
        if !node.is_empty() {
            self.replicas.insert(node);
        }
    }

    fn note_deleted(&mut self) {
        for admin in &self.admins {
            let may_have =
                admin.operation.outcome() != Outcome::Fail && admin.existed != Some(false);
            match (admin.verb, admin.kind) {
                ("delete", "topic") if may_have => self.deleted_topics.insert(admin.name),
                ("delete", "group") if may_have => self.deleted_groups.insert(admin.name),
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

    /// Returns the last mark event with this name.
    pub(super) fn mark(&self, wanted: &str) -> Option<&'a Event> {
        let is = |event: &&Event| matches!(&event.action, Action::Mark { what } if what == wanted);
        self.events.iter().rev().find(is)
    }

    /// Returns the `drained` mark if an `end` mark follows it. At that mark, all messages have been
    /// consumed and the final read starts.
    pub(super) fn drained(&self) -> Option<&'a Event> {
        let (drained, end) = (self.mark("drained")?, self.mark("end")?);
        (drained.time_ns <= end.time_ns && drained.index < end.index).then_some(drained)
    }

    /// Returns every observation of a message at a known position: first on replicas, then in
    /// receives, then in pulls. Deleted topics are excluded, because their offsets restart.
    pub(super) fn sightings(&self) -> impl Iterator<Item = Sighting<'a>> + '_ {
        let stored = self.stored.iter().map(|one| Sighting {
            place: one.place,
            value: one.value,
            message_id: one.message_id,
            node: Some(one.node),
            line: one.event.index,
        });
        let delivered = self.receives.iter().flat_map(|receive| {
            let line = receive.operation.end.map_or(0, |end| end.index);
            receive.deliveries.iter().filter_map(move |delivery| {
                let (queue_id, offset) = (delivery.queue_id?, delivery.offset?);
                let place = MessagePosition { topic: receive.topic, queue_id, offset };
                let (value, message_id) = (&*delivery.value, &*delivery.message_id);
                Some(Sighting { place, value, message_id, node: None, line })
            })
        });
        let pulled = self.operations.iter().flat_map(|operation| {
            let line = operation.end.map_or(0, |end| end.index);
            let (topic, queue_id, deliveries) = match operation.action() {
                Action::Pull { topic, queue_id, deliveries, .. } => {
                    (topic.as_str(), *queue_id, deliveries.as_slice())
                }
                _ => ("", 0, &[][..]),
            };
            deliveries.iter().filter_map(move |delivery| {
                let place = MessagePosition { topic, queue_id, offset: delivery.offset? };
                let (value, message_id) = (&*delivery.value, &*delivery.message_id);
                Some(Sighting { place, value, message_id, node: None, line })
            })
        });
        stored
            .chain(delivered)
            .chain(pulled)
            .filter(|seen| !self.is_topic_deleted(seen.place.topic))
    }

    pub(super) fn places(&self) -> &Places<'a> {
        &self.places
    }
}

fn messages<'a>(
    sends: &[Send<'a>],
    operations: &[Operation<'a>],
) -> HashMap<(&'a str, &'a str), Message<'a>> {
    let mut messages: HashMap<(&'a str, &'a str), Message<'a>> = HashMap::new();
    for send in sends {
        let first = Message { send: *send, ok_ns: None, recalls: Vec::new(), ends: Vec::new() };
        let message = messages.entry((send.topic, send.value)).or_insert(first);
        message.ok_ns = message.ok_ns.into_iter().chain(send.operation.ok_ns()).min();
    }
    for operation in operations {
        match operation.action() {
            Action::Recall { topic, value } => {
                messages.entry((topic, value)).and_modify(|one| one.recalls.push(*operation));
            }
            Action::EndTransaction { topic, value, .. } => {
                messages.entry((topic, value)).and_modify(|one| one.ends.push(*operation));
            }
            _ => (),
        }
    }
    messages
}

fn places<'a>(sightings: impl Iterator<Item = Sighting<'a>>) -> Places<'a> {
    let mut places = HashMap::new();
    for seen in sightings {
        places.entry((seen.place.topic, seen.value)).or_insert((seen.place, seen.line));
    }
    places
}

/// Returns the consumer group that owns `topic` if it is a dead-letter topic.
pub(super) fn dead_letters_of(topic: &str) -> Option<&str> {
    topic.strip_prefix(DEAD_LETTER_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    #[test]
    fn a_reading_is_final_only_between_drained_and_end() {
        let mut history = History::new();
        history.mark("drained");
        assert!(View::new(&history.events).drained().is_none());
        history.mark("end");
        assert_eq!(View::new(&history.events).drained().map(|event| event.index), Some(0));
        history.mark("drained");
        assert!(View::new(&history.events).drained().is_none());
    }

    #[test]
    fn only_what_may_have_been_deleted_counts_as_deleted() {
        let mut history = History::new();
        history.admin(1, "topic", "gone", "delete", Some(true));
        history.admin(1, "topic", "never", "delete", Some(false));
        history.admin(1, "group", "gone", "delete", None);
        let view = View::new(&history.events);
        assert!(view.is_topic_deleted("gone") && view.is_group_deleted("gone"));
        assert!(!view.is_topic_deleted("never") && !view.is_group_deleted("never"));
    }

    #[test]
    fn places_come_from_replicas_and_from_deliveries() {
        let mut history = History::new();
        history.stored("n1", 3, 8, "a");
        history.received_at("g", "b", 4, 9);
        let view = View::new(&history.events);
        let places = view.places();
        assert_eq!(places[&("t", "a")].0, MessagePosition { topic: "t", queue_id: 3, offset: 8 });
        assert_eq!(places[&("t", "b")].0, MessagePosition { topic: "t", queue_id: 4, offset: 9 });
    }
}
