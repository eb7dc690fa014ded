//! The messages that a topic keeps after the cluster's retention has ended. [`crate::liveness`] applies
//! these rules.

use raftmq_proto::ids::GroupTopic;
use raftmq_proto::v2::MessageType;
use raftmq_proto::{names, raftmq as wire};

use crate::{State, Topic};

/// The messages that a topic keeps after the cluster's retention has ended. A greater rule keeps
/// unconsumed messages longer, if both have the same kind or one is `Unconsumed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// The topic keeps the messages that are younger than this many milliseconds.
    Unexpired(u64),
    /// The topic keeps the unconsumed messages that are younger than this many milliseconds.
    UnconsumedAndUnexpired(u64),
    /// The topic keeps the unconsumed messages.
    Unconsumed,
}

impl Rule {
    /// Returns the rule of a topic, or `None` if only the cluster's retention and the topic's
    /// [backlog](State::keeps_backlog) keep its messages.
    pub fn of(state: &State, topic: &Topic, policy: &wire::RetentionPolicy) -> Option<Self> {
        let settings = topic.record.settings();
        let default_ms = policy.default_retention_ms;
        if settings.compacted() || topic.is_lite() && !topic.record.is_quarantined {
            None
        } else if topic.record.is_quarantined {
            Some(Self::Unconsumed)
        } else if !state.rules.keeps_unconsumed {
            let inherited = Self::inherited(state, topic, default_ms);
            inherited.max(Self::of_settings(settings, default_ms))
        } else if state.keeps_backlog(topic, policy) && topic.is_dead_letter_topic() {
            Some(Self::Unexpired(u64::MAX))
        } else if state.keeps_backlog(topic, policy) && names::is_retry_topic(&topic.record.name) {
            Some(Self::Unconsumed)
        } else {
            Self::of_settings(settings, default_ms)
        }
    }

    /// STORED BY 0.4.0: Returns the rule by which a retry or dead-letter topic keeps unconsumed messages as long
    /// as any topic of its consumer group would. Returns `None` if an operator has set the topic's retention.
    fn inherited(state: &State, topic: &Topic, default_ms: u64) -> Option<Self> {
        let name = &topic.record.name;
        let group_id = state.group(names::group_of_topic(name)?)?.id();
        let mut consumed = (state.consumer_states.ids_for_group(group_id))
            .filter_map(|ids| state.topics.get(&ids.topic))
            .filter(|origin| origin.id() != topic.id())
            .map(|origin| origin.record.settings());
        let has_quarantined = state.quarantined_topics().any(|origin| {
            state.consumer_states.has_consumed(GroupTopic::new(group_id, origin.id()))
        });
        if !state.rules.inherits_strongest_retention {
            let until_consumed = has_quarantined || consumed.any(|origin| origin.until_consumed());
            return (until_consumed && names::is_retry_topic(name)).then_some(Self::Unconsumed);
        }
        let own = topic.record.settings();
        if own.retention_ms() > 0 || own.until_consumed() {
            return None;
        }
        let rules = consumed.filter_map(|origin| match Self::of_settings(origin, default_ms) {
            _ if origin.compacted() => Some(Self::Unconsumed),
            Some(Self::Unexpired(age_ms)) => Some(Self::UnconsumedAndUnexpired(age_ms)),
            rule => rule,
        });
        rules.chain(has_quarantined.then_some(Self::Unconsumed)).max()
    }

    /// Returns the rule that the settings of a topic select, unless it is a lite or compacted topic.
    fn of_settings(settings: &wire::TopicSettings, default_ms: u64) -> Option<Self> {
        let retention_ms = settings.effective_retention_ms(default_ms);
        if settings.until_consumed() {
            Some(Self::Unconsumed)
        } else if default_ms > 0 && settings.retention_ms() >= default_ms {
            Some(Self::Unexpired(retention_ms))
        } else if settings.unconsumed_bytes_max() > 0 {
            Some(Self::UnconsumedAndUnexpired(retention_ms))
        } else {
            None
        }
    }
}

impl State {
    /// Returns whether a topic has the default retention, under which a message stays until every subscription
    /// has consumed it.
    pub fn keeps_backlog(&self, topic: &Topic, policy: &wire::RetentionPolicy) -> bool {
        let settings = topic.record.settings();
        self.rules.keeps_unconsumed
            && !policy.expires_unconsumed
            && settings.retention_ms() == 0
            && !settings.until_consumed()
    }

    /// Returns whether retention waits for a subscription. It does not for a throwaway consumer group.
    pub fn holds_messages(&self, ids: GroupTopic) -> bool {
        let found = self.groups.get(&ids.group).zip(self.topic_including_deleted(ids.topic));
        found.is_none_or(|(group, topic)| {
            !self.rules.keeps_unconsumed
                || !names::is_throwaway_group(&group.name, &topic.record.name)
        })
    }
}

/// The unexpired messages that the cluster's size limit cannot delete, in ascending order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    Nothing,
    Unconsumed,
    All,
}

impl Protection {
    fn of(settings: &wire::TopicSettings, default_ms: u64) -> Self {
        match Rule::of_settings(settings, default_ms) {
            None => Self::Nothing,
            Some(Rule::Unconsumed | Rule::UnconsumedAndUnexpired(_)) => Self::Unconsumed,
            Some(Rule::Unexpired(_)) => Self::All,
        }
    }
}

/// A change of the cluster's retention time or size.
#[derive(Clone, Copy, Debug)]
pub struct LimitsChange {
    /// The limits before the change.
    pub previous: wire::RetentionLimits,
    /// The limits after the change.
    pub next: wire::RetentionLimits,
}

/// Returns whether the cluster's size limit can delete messages that the `previous` settings protect.
pub fn loses_protection(
    settings: &wire::TopicSettings,
    previous: &wire::TopicSettings,
    limits: LimitsChange,
) -> bool {
    let is_lite = previous.message_types().any(|kind| kind == MessageType::Lite);
    limits.next.size_bytes > 0
        && !is_lite
        && !previous.compacted()
        && Protection::of(settings, limits.next.time_ms)
            < Protection::of(previous, limits.previous.time_ms)
}
