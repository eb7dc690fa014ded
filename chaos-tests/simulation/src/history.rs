//! Records the history of a run in virtual time, and remembers the topics and messages that it names.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmq_env::{time, trace};
use raftmq_history::{Action, Event, Phase};

/// The rule by which the brokers delete the messages of a topic.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    Cluster,
    Forever,
    UntilConsumed,
    Compacted,
}

/// A topic whose creation was acknowledged.
pub struct Topic {
    /// The name in the history. It differs for each topic that reuses a name, and survives a rename.
    pub label: String,
    pub retention: Retention,
    /// Whether several broker groups may have queues of the topic. Its queue IDs are then ambiguous,
    /// and a retry is not deduplicated.
    pub is_spread: bool,
    /// Whether the operator may delete the topic.
    pub is_temporary: bool,
}

/// A message that a client has sent, or is about to.
pub struct Sent {
    pub topic: Arc<Topic>,
    /// The key in a compacted topic.
    pub key: Option<String>,
    /// Whether the producer of a half message rolls it back.
    pub rolls_back: bool,
    pub is_acknowledged: bool,
    /// The queue offset in the acknowledgement.
    pub offset: Option<u64>,
    /// Whether the operator has accepted the loss of the message.
    pub is_lost: bool,
}

/// The events of a history.
#[derive(Clone, Default)]
pub struct Events(pub Vec<Event>);

impl Events {
    pub fn push(&mut self, process: u32, phase: Phase, action: Action, node: Option<String>) {
        // Virtual time stands still while tasks run, but the checkers order events by their time.
        let after_ns = self.0.last().map_or(0, |last| last.time_ns + 1);
        let time_ns = after_ns.max(time::elapsed().as_nanos() as u64);
        self.0.push(Event {
            index: self.0.len() as u64,
            time_ns,
            wall_ms: time::true_wall_ms(),
            process,
            phase,
            action,
            node,
            error: None,
        });
    }

    pub fn observe(&mut self, action: Action) {
        self.push(0, Phase::Info, action, None);
    }
}

/// An operation that has no completion yet. Its outcome is unknown if it never gets one.
pub struct Pending {
    process: u32,
    pub action: Action,
}

#[derive(Default)]
pub struct History {
    pub events: Events,
    /// The topics that no operator has tried to delete, by their current name.
    pub topics: BTreeMap<String, Arc<Topic>>,
    /// The messages by ID. The ID is also the value in the history.
    pub messages: BTreeMap<String, Sent>,
    /// The number of [`Action::Rollback`] events.
    pub rollbacks: u64,
    last_number: u64,
}

impl History {
    /// Returns a name that has not been used.
    pub fn new_name(&mut self, prefix: &str) -> String {
        self.last_number += 1;
        format!("{prefix}-{}", self.last_number)
    }

    /// Returns the ID of a new message for an existing topic.
    pub fn new_message(&mut self, topic: &str) -> String {
        let id = self.new_name("message");
        let topic = self.topics[topic].clone();
        self.messages.insert(
            id.clone(),
            Sent {
                topic,
                key: None,
                rolls_back: false,
                is_acknowledged: false,
                offset: None,
                is_lost: false,
            },
        );
        id
    }

    pub fn message(&mut self, id: &str) -> &mut Sent {
        self.messages.get_mut(id).expect("a producer has sent the message")
    }

    /// Starts an operation, as a new process.
    pub fn invoke(&mut self, action: Action) -> Pending {
        let process = self.events.0.len() as u32 + 1;
        self.events.push(process, Phase::Invoke, action.clone(), None);
        Pending { process, action }
    }

    pub fn complete(&mut self, Pending { process, action }: Pending, phase: Phase) {
        trace::record(format_args!("{phase:?}: {action:?}"));
        if let (Action::Send { value, offset, .. }, Phase::Ok) = (&action, phase) {
            let sent = self.message(value);
            sent.is_acknowledged = true;
            sent.offset = *offset;
        }
        self.events.push(process, phase, action, None);
    }

    /// Records an admin operation that has just ended.
    pub fn admin(
        &mut self,
        kind: &str,
        name: &str,
        verb: &str,
        existed: Option<bool>,
        phase: Phase,
    ) {
        let operation = self.invoke(Action::Admin {
            kind: kind.to_owned(),
            name: name.to_owned(),
            verb: verb.to_owned(),
            existed,
        });
        self.complete(operation, phase);
    }

    /// Records that the cluster continues from an earlier state.
    pub fn record_rollback(&mut self) {
        self.rollbacks += 1;
        self.events.observe(Action::Rollback);
    }

    /// Returns the names of the topics that the operator may delete.
    pub fn temporary_topics(&self) -> Vec<String> {
        self.topics
            .iter()
            .filter(|(_, topic)| topic.is_temporary)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Records that a topic may be deleted at any time from now on.
    pub fn forget_topic(&mut self, name: &str) {
        if let Some(topic) = self.topics.remove(name) {
            self.admin("topic", &topic.label, "delete", None, Phase::Unknown);
        }
    }
}
