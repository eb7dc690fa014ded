//! The values that describe a topic, both in flags and in a definitions file.

use raftmq_proto::names;
use raftmq_proto::raftmq::{DestinationKind, TopicPermission, TopicSettings};
use raftmq_proto::v2::MessageType;

use crate::{Failure, parse};

/// The topic type, which determines the messages that a topic accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicType {
    /// The spelling in flags and files.
    pub name: &'static str,
    /// The help text.
    pub description: &'static str,
    /// The accepted message types, in ascending order.
    pub message_types: &'static [MessageType],
    /// Whether the topic keeps only the newest message per key.
    pub compacted: bool,
    /// The kind of JMS destination, if the topic is one.
    pub destination_kind: DestinationKind,
}

impl TopicType {
    /// The default type.
    pub const NORMAL: Self = Self {
        name: "normal",
        description: "Ordinary messages",
        message_types: &[MessageType::Normal],
        compacted: false,
        destination_kind: DestinationKind::Unspecified,
    };

    /// All types, in the order of the help text.
    pub const ALL: [Self; 10] = [
        Self::NORMAL,
        Self {
            name: "fifo",
            description: "Messages that are delivered in order within their message group",
            message_types: &[MessageType::Fifo],
            ..Self::NORMAL
        },
        Self {
            name: "delay",
            description: "Messages with a delay or a delivery time",
            message_types: &[MessageType::Delay],
            ..Self::NORMAL
        },
        Self {
            name: "transaction",
            description: "Messages that are delivered when their transaction is committed",
            message_types: &[MessageType::Transaction],
            ..Self::NORMAL
        },
        Self {
            name: "priority",
            description: "Messages with a priority; higher priorities are delivered first",
            message_types: &[MessageType::Priority],
            ..Self::NORMAL
        },
        Self {
            name: "lite",
            description: "Messages addressed to a lite topic, a named queue that clients subscribe \
                          to",
            message_types: &[MessageType::Lite],
            ..Self::NORMAL
        },
        Self {
            name: "compacted",
            description: "Normal messages with one key each; only the newest message per key is \
                          kept, and an empty body deletes the key",
            message_types: &[MessageType::Normal],
            compacted: true,
            ..Self::NORMAL
        },
        Self {
            name: "mixed",
            description: "Normal, fifo, delay and transaction messages",
            message_types: &raftmq_proto::route::MIXED_TYPES,
            ..Self::NORMAL
        },
        Self {
            name: "jms-queue",
            description: "A JMS queue: keeps each message until one consumer has consumed it",
            message_types: &raftmq_proto::route::MIXED_TYPES,
            destination_kind: DestinationKind::Queue,
            ..Self::NORMAL
        },
        Self {
            name: "jms-topic",
            description: "A JMS topic: keeps each message until all its durable subscriptions have \
                          consumed it",
            message_types: &raftmq_proto::route::MIXED_TYPES,
            destination_kind: DestinationKind::Topic,
            ..Self::NORMAL
        },
    ];

    /// Returns the type with this name, in any case.
    pub fn parse(name: &str) -> Result<Self, Failure> {
        Self::ALL.into_iter().find(|kind| kind.name.eq_ignore_ascii_case(name)).ok_or_else(|| {
            let all = Self::ALL.map(|kind| kind.name).join(", ");
            Failure::usage(format!("invalid topic type {name:?}: expected one of {all}"))
        })
    }
}

/// The retention of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The cluster's retention applies.
    Default,
    /// Messages expire after this many milliseconds, consumed or not. As for the cluster, 0 means unlimited.
    Time(u64),
    /// Messages stay until every consumer group has consumed them, and wait for the first one.
    UntilConsumed,
}

impl Retention {
    /// The spelling of [`Self::Default`].
    pub const DEFAULT: &str = "default";
    /// The spelling of [`Self::UntilConsumed`].
    pub const UNTIL_CONSUMED: &str = "until-consumed";

    /// Returns the retention of a topic with these settings.
    pub fn of(settings: &TopicSettings) -> Self {
        match settings.retention_ms() {
            _ if settings.until_consumed() => Self::UntilConsumed,
            0 => Self::Default,
            TopicSettings::RETENTION_UNLIMITED_MS => Self::Time(0),
            ms => Self::Time(ms),
        }
    }

    /// Parses a duration, `default` or `until-consumed`.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        match &*text.to_ascii_lowercase() {
            Self::DEFAULT => Ok(Self::Default),
            Self::UNTIL_CONSUMED => Ok(Self::UntilConsumed),
            _ => parse::duration(text).map(|time| Self::Time(time.as_millis() as u64)).map_err(
                |error| {
                    Failure::usage(format!(
                        "{error}, or use {} or {}",
                        Self::DEFAULT,
                        Self::UNTIL_CONSUMED
                    ))
                },
            ),
        }
    }

    /// Returns settings in which only this retention is present.
    pub fn settings(self) -> TopicSettings {
        let lasting = |ms| TopicSettings { retention_ms: Some(ms), ..Default::default() };
        match self {
            Self::Default => lasting(0),
            Self::Time(0) => lasting(TopicSettings::RETENTION_UNLIMITED_MS),
            Self::Time(ms) => lasting(ms),
            Self::UntilConsumed => {
                TopicSettings { until_consumed: Some(true), ..Default::default() }
            }
        }
    }
}

/// Parses the name of a permission, such as `read-only`.
pub fn parse_permission(text: &str) -> Result<TopicPermission, Failure> {
    use TopicPermission::{NoAccess, ReadOnly, ReadWrite, WriteOnly};
    let mut all = [ReadWrite, ReadOnly, WriteOnly, NoAccess].into_iter();
    all.find(|permission| permission.name().eq_ignore_ascii_case(text))
        .ok_or_else(|| Failure::usage("expected read-write, read-only, write-only or none"))
}

/// Validates the name of a new topic, whose allowed characters depend on its kind.
pub fn validate_new_name(name: &str, kind: DestinationKind) -> Result<(), Failure> {
    if kind != DestinationKind::Unspecified {
        return names::validate_new_destination(name).map_err(Failure::usage);
    }
    names::validate_new_topic(name).map_err(|error| match names::validate_new_destination(name) {
        Ok(()) => Failure::usage(format!("{error}, unless the type is jms-queue or jms-topic")),
        Err(_) => Failure::usage(error),
    })
}
