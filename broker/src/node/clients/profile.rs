//! What a client says that it is.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use serde::Deserialize;
use serde::Serialize;

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClientKind {
    Producer,
    PushConsumer,
    SimpleConsumer,
    PullConsumer,
    LitePushConsumer,
    LiteSimpleConsumer,
    /// Speaks the remoting protocol, and may be producer and consumer at once.
    Classic,
}

impl ClientKind {
    /// As operators see it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Producer => "PRODUCER",
            Self::PushConsumer => "PUSH_CONSUMER",
            Self::SimpleConsumer => "SIMPLE_CONSUMER",
            Self::PullConsumer => "PULL_CONSUMER",
            Self::LitePushConsumer => "LITE_PUSH_CONSUMER",
            Self::LiteSimpleConsumer => "LITE_SIMPLE_CONSUMER",
            Self::Classic => "CLASSIC",
        }
    }

    /// Whether it consumes lite topics.
    pub(crate) fn is_lite(self) -> bool {
        matches!(self, Self::LitePushConsumer | Self::LiteSimpleConsumer)
    }

    /// Whether the broker hands it messages, rather than that it reads queues.
    pub(super) fn receives(self) -> bool {
        !matches!(self, Self::Producer | Self::PullConsumer | Self::Classic)
    }
}

/// What metrics count together: clients with this consumer group (or none), language and protocol.
pub(crate) type Connection = (String, String, &'static str);

/// What a client says that it is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) kind: ClientKind,
    /// One that is known, or `unknown`: it becomes a label of metrics.
    pub(crate) language: String,
    /// `ip:port` of its connection.
    pub(crate) address: String,
    /// Of a classic client: the number of its release.
    pub(crate) version: i32,
    /// Of a gRPC client: the version of its library.
    pub(crate) release: String,
    /// What it is to each of its consumer groups.
    pub(crate) groups: BTreeMap<String, Member>,
    /// Groups of producers, of which any can be asked about a transaction. Classic clients only.
    pub(crate) producer_groups: BTreeSet<String>,
    /// The user who owns the client id, where access control is on.
    pub(crate) user: Option<String>,
}

impl Profile {
    /// A copy with other consumer groups: its own may have thousands of topics.
    pub(super) fn with_groups(&self, groups: BTreeMap<String, Member>) -> Self {
        Self {
            language: self.language.clone(),
            address: self.address.clone(),
            release: self.release.clone(),
            groups,
            producer_groups: self.producer_groups.clone(),
            user: self.user.clone(),
            ..*self
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let groups = self.groups.iter().map(|(name, member)| name.len() + member.bytes());
        let producers = self.producer_groups.iter().map(|name| name.len() + 32);
        size_of::<Self>() + self.release.len() + groups.sum::<usize>() + producers.sum::<usize>()
    }

    /// As what it is counted.
    pub(super) fn connections(&self) -> impl Iterator<Item = Connection> {
        let protocol = if self.kind == ClientKind::Classic { "remoting" } else { "grpc" };
        let none = self.groups.is_empty().then(String::new);
        let groups = self.groups.keys().cloned().chain(none);
        groups.map(move |group| (group, self.language.clone(), protocol))
    }
}

/// A member of a consumer group. All but the default is said by classic clients only.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// Messages are given to the application, rather than that it asks for them.
    pub(crate) pushes: bool,
    /// Each member gets every message, rather than a share.
    pub(crate) broadcasts: bool,
    /// Where it begins in a queue of which the group has no offset.
    pub(crate) start: Start,
    /// What it reads, by topic.
    pub(crate) filters: BTreeMap<String, TopicFilter>,
    /// The broker hands it messages, rather than that it has queues of its own. Stays so while the client lives.
    pub(crate) receives: bool,
    /// When it was first heard of, in milliseconds since 1970; 0: nobody has noted it yet.
    pub(crate) since_ms: u64,
}

impl Member {
    fn bytes(&self) -> usize {
        let filters =
            self.filters.iter().map(|(topic, it)| topic.len() + it.expression.len() + 100);
        size_of::<Self>() + filters.sum::<usize>()
    }
}

/// Where a classic client begins in a queue of which its group has no offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Start {
    #[default]
    Last,
    First,
    Timestamp,
}

/// Which messages of a topic a classic client wants.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TopicFilter {
    /// A condition, rather than tags.
    pub(crate) is_sql: bool,
    pub(crate) expression: String,
    /// Grows with each change.
    pub(crate) version: i64,
}

impl TopicFilter {
    pub(super) fn wants_the_same(&self, other: &Self) -> bool {
        (self.is_sql, &self.expression) == (other.is_sql, &other.expression)
    }
}

/// A profile with these consumer groups, for tests.
#[cfg(test)]
pub(crate) fn profile(kind: ClientKind, groups: &[&str]) -> Profile {
    Profile {
        kind,
        language: "JAVA".to_owned(),
        address: String::new(),
        version: 0,
        release: String::new(),
        groups: groups.iter().map(|group| ((*group).to_owned(), Member::default())).collect(),
        producer_groups: BTreeSet::new(),
        user: None,
    }
}
