//! The types of gRPC and JSON API clients, and the behaviour that each of them implies.

use raftmq_core::clients::{ClientOptions, LiteSupport};
use raftmq_proto::v2;

/// The type of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientKind {
    /// A client that sends messages.
    Producer,
    /// A consumer whose SDK receives in the background and calls a listener.
    PushConsumer,
    /// A consumer whose application receives and acknowledges explicitly.
    SimpleConsumer,
    /// A consumer that reads queues by offset and commits its own offsets.
    PullConsumer,
    /// A push consumer that subscribes to lite topics.
    LitePushConsumer,
    /// A simple consumer that subscribes to lite topics.
    LiteSimpleConsumer,
    /// The callers of the JSON API that receive for one consumer group from one address. They are
    /// registered only to be listed, and do not affect how other members share the queues.
    JsonApi,
}

impl ClientKind {
    /// Converts the client type. Returns `None` if it is unspecified.
    pub(super) fn from_wire(client_type: v2::ClientType) -> Option<Self> {
        Some(match client_type {
            v2::ClientType::Unspecified => return None,
            v2::ClientType::Producer => Self::Producer,
            v2::ClientType::PushConsumer => Self::PushConsumer,
            v2::ClientType::SimpleConsumer => Self::SimpleConsumer,
            v2::ClientType::PullConsumer => Self::PullConsumer,
            v2::ClientType::LitePushConsumer => Self::LitePushConsumer,
            v2::ClientType::LiteSimpleConsumer => Self::LiteSimpleConsumer,
        })
    }

    /// Returns the name that the admin API shows.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Producer => "PRODUCER",
            Self::PushConsumer => "PUSH_CONSUMER",
            Self::SimpleConsumer => "SIMPLE_CONSUMER",
            Self::PullConsumer => "PULL_CONSUMER",
            Self::LitePushConsumer => "LITE_PUSH_CONSUMER",
            Self::LiteSimpleConsumer => "LITE_SIMPLE_CONSUMER",
            Self::JsonApi => "JSON_API",
        }
    }

    /// Returns whether the client consumes lite topics.
    pub(super) fn is_lite(self) -> bool {
        self.options().lite_support != LiteSupport::Unsupported
    }

    /// Returns the behaviour of this type of client.
    pub(super) fn options(self) -> ClientOptions {
        ClientOptions {
            is_producer: self == Self::Producer,
            always_pushes: self == Self::PushConsumer,
            always_pops: !matches!(self, Self::Producer | Self::PullConsumer | Self::JsonApi),
            lite_support: match self {
                Self::LitePushConsumer => LiteSupport::OnePerResponse,
                Self::LiteSimpleConsumer => LiteSupport::ManyPerResponse,
                _ => LiteSupport::Unsupported,
            },
            ..ClientOptions::default()
        }
    }
}
