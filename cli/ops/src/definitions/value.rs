//! The values of a definitions file that are written as text. Each has one canonical spelling, so
//! that `90m` in the file equals `5400s` in the cluster.

use jiff::Timestamp;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::raftmq::{Backoff, DestinationKind, Start, TopicPermission};
use raftmq_proto::v2::MessageType;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::topic::{Retention, TopicType, parse_permission};
use crate::{Failure, parse};

/// Rejects counts of 0, for which the admin API would select a default that the file does not show.
pub fn check_positive<const N: usize>(counts: [(&str, u32); N]) -> Result<(), Failure> {
    let zero = counts.into_iter().find(|(_, count)| *count == 0);
    zero.map_or(Ok(()), |(key, _)| {
        Err(Failure::usage(format!("{key} is 0; it must be at least 1")))
    })
}

/// A value with a text form.
pub trait Spelling: Sized {
    fn parse(text: &str) -> Result<Self, Failure>;
    fn format(&self) -> String;
}

/// A value that is serialized in its text form.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Text<T>(pub T);

impl<T: Spelling> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0.format())
    }
}

impl<'de, T: Spelling> Deserialize<'de> for Text<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = parse::deserialize_text(deserializer)?;
        T::parse(&text).map(Text).map_err(D::Error::custom)
    }
}

/// A duration in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Millis(pub u64);

impl Spelling for Millis {
    fn parse(text: &str) -> Result<Self, Failure> {
        parse::duration(text).map(|duration| Self(duration.as_millis() as u64))
    }

    fn format(&self) -> String {
        match self.0 {
            0 => "0s".to_owned(),
            ms => raftmq_broker::duration_text(std::time::Duration::from_millis(ms)),
        }
    }
}

impl Spelling for Retention {
    fn parse(text: &str) -> Result<Self, Failure> {
        Retention::parse(text)
    }

    fn format(&self) -> String {
        match self {
            Self::Default => Self::DEFAULT.to_owned(),
            Self::Time(ms) => Millis(*ms).format(),
            Self::UntilConsumed => Self::UNTIL_CONSUMED.to_owned(),
        }
    }
}

/// A size in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size(pub u64);

impl Spelling for Size {
    fn parse(text: &str) -> Result<Self, Failure> {
        parse::size(text).map(Self)
    }

    fn format(&self) -> String {
        raftmq_broker::size_text(self.0)
    }
}

/// A number of bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByteRate(pub u32);

impl Spelling for ByteRate {
    fn parse(text: &str) -> Result<Self, Failure> {
        parse::byte_rate(text).map(Self)
    }

    fn format(&self) -> String {
        Size(self.0.into()).format()
    }
}

impl Spelling for TopicPermission {
    fn parse(text: &str) -> Result<Self, Failure> {
        parse_permission(text)
            .map_err(|error| Failure::usage(format!("invalid permission {text:?}: {error}")))
    }

    fn format(&self) -> String {
        self.name().to_owned()
    }
}

impl Spelling for Backoff {
    fn parse(text: &str) -> Result<Self, Failure> {
        parse::backoff_update(text)
    }

    fn format(&self) -> String {
        let duration = |ms: &u64| Millis(*ms).format();
        if *self == Backoff::default() {
            "default".to_owned()
        } else if self.delays_ms.is_empty() {
            let initial = duration(&self.initial_ms);
            let max = duration(&self.max_ms);
            format!("exponential:initial={initial},max={max},multiplier={}", self.multiplier)
        } else {
            self.delays_ms.iter().map(duration).collect::<Vec<_>>().join(",")
        }
    }
}

impl Spelling for Start {
    /// Rejects local and relative times, which would mean another time in each run.
    fn parse(text: &str) -> Result<Self, Failure> {
        let (kind, timestamp_ms) = match (&*text.to_ascii_lowercase(), text.parse::<Timestamp>()) {
            ("earliest", _) => (Kind::Earliest, 0),
            ("latest", _) => (Kind::Latest, 0),
            (_, Ok(time)) if time.as_millisecond() > 0 => {
                (Kind::Timestamp, time.as_millisecond().unsigned_abs())
            }
            _ => {
                return Err(Failure::usage(format!(
                    "invalid start {text:?}: expected earliest, latest, or a time with a zone such as \
                     2026-01-31T10:00:00Z"
                )));
            }
        };
        Ok(Start { kind: kind.into(), timestamp_ms })
    }

    fn format(&self) -> String {
        match self.kind() {
            Kind::Earliest => "earliest".to_owned(),
            Kind::Latest => "latest".to_owned(),
            Kind::Timestamp => {
                let ms = i64::try_from(self.timestamp_ms).unwrap_or(i64::MAX);
                Timestamp::from_millisecond(ms).unwrap_or(Timestamp::MAX).to_string()
            }
        }
    }
}

/// The type of a topic: a value of `--type`, or a combination such as `normal,delay`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Types {
    /// The accepted message types, in ascending order.
    pub message_types: Vec<MessageType>,
    pub compacted: bool,
    pub destination_kind: DestinationKind,
}

impl From<TopicType> for Types {
    fn from(kind: TopicType) -> Self {
        let TopicType { message_types, compacted, destination_kind, .. } = kind;
        Self { message_types: message_types.to_vec(), compacted, destination_kind }
    }
}

impl Spelling for Types {
    fn parse(text: &str) -> Result<Self, Failure> {
        let mut types = Self {
            message_types: Vec::new(),
            compacted: false,
            destination_kind: DestinationKind::Unspecified,
        };
        for part in text.split(',') {
            let kind = TopicType::parse(part.trim())?;
            types.destination_kind = kind.destination_kind;
            if types.destination_kind != DestinationKind::Unspecified && part != text {
                let text =
                    format!("the topic type {} cannot be combined; remove the others", part.trim());
                return Err(Failure::usage(text));
            }
            types.message_types.extend(kind.message_types);
            types.compacted |= kind.compacted;
        }
        types.message_types.sort_unstable();
        types.message_types.dedup();
        Ok(types)
    }

    fn format(&self) -> String {
        match TopicType::ALL.into_iter().find(|kind| Self::from(*kind) == *self) {
            Some(kind) => kind.name.to_owned(),
            None => {
                let names = self.message_types.iter().map(|kind| kind.as_str_name().to_lowercase());
                names.collect::<Vec<_>>().join(",")
            }
        }
    }
}
