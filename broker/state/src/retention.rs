//! The messages that a topic keeps after the cluster's retention has ended. [`crate::liveness`] applies
//! these rules.

use raftmq_proto::ids::GroupTopic;
use raftmq_proto::v2::MessageType;
use raftmq_proto::{names, raftmq as wire};

use crate::{State, Topic};

/// The messages that a topic keeps after the cluster's retention has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The topic keeps the messages that are younger than this many milliseconds.
    Unexpired(u64),
    /// The topic keeps the unconsumed messages.
    Unconsumed,
    /// The topic keeps the unconsumed messages that are younger than this many milliseconds. This
    /// matters only if segments are deleted early to free space.
    UnconsumedAndUnexpired(u64),
}

impl Rule {
    /// Returns the rule of a topic, or `None` if only the cluster's retention keeps its messages.
    /// `default_ms` is the cluster's retention, or 0 if that has no limit.
    pub fn of(state: &State, topic: &Topic, default_ms: u64) -> Option<Self> {
        let settings = topic.record.settings();
        if settings.compacted() || topic.is_lite() && !topic.record.is_quarantined {
            None
        } else if topic.record.is_quarantined || state.has_retries_to_keep(topic) {
            Some(Self::Unconsumed)
        } else {
            Self::of_settings(settings, default_ms)
        }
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

impl State {
    /// Returns whether `topic` is the retry topic of a group that consumes an `until_consumed` or
    /// quarantined topic. The group has not finished the messages that it has sent back.
    fn has_retries_to_keep(&self, topic: &Topic) -> bool {
        let name = topic.record.name.strip_prefix(names::RETRY_PREFIX);
        let Some(group) = name.and_then(|name| self.group(name)) else { return false };
        let mut consumed = self
            .consumer_states
            .ids_for_group(group.id())
            .filter_map(|ids| self.topics.get(&ids.topic));
        consumed.any(|topic| topic.record.settings().until_consumed())
            || self.quarantined_topics().any(|topic| {
                let ids = GroupTopic::new(group.id(), topic.id());
                self.consumer_states.has_consumed(ids)
            })
    }
}
