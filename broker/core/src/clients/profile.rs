//! Client profiles: the identity, groups and subscriptions that a client reports in its settings or
//! heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use raftmq_proto::raftmq as wire;
use raftmq_proto::time::WallTime;
use serde::{Deserialize, Serialize};

/// The behaviour of a client that the broker must take into account. The front end of the client's
/// protocol sets it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientOptions {
    /// Whether the client has declared itself a producer, and consumes nothing.
    pub is_producer: bool,
    /// Whether the client is a push consumer in all its groups, regardless of [`Member::pushes`].
    pub always_pushes: bool,
    /// Whether the client consumes with pop in all its groups, regardless of [`Member::receives`].
    pub always_pops: bool,
    /// The client's support for consuming lite topics.
    pub lite_support: LiteSupport,
    /// Whether the client reports its subscriptions and, until it pops, divides the queues with the
    /// other members of its group (client-side rebalancing).
    pub rebalances: bool,
    /// Whether the client is alive only while it is connected to a node. Any other client also
    /// stays alive for a while after each request.
    pub needs_connection: bool,
    /// Whether several processes may use the client's ID, so that their heartbeats are merged.
    pub may_share_id: bool,
    /// Whether other users may address replies and admin queries to the ID that the client reports.
    pub is_addressable: bool,
    /// Whether the client's route has one address for the broker group, such as a load balancer's,
    /// so that it is connected to only one node.
    pub has_one_address: bool,
}

/// The way in which a client consumes lite topics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LiteSupport {
    /// The client cannot consume lite topics.
    #[default]
    Unsupported,
    /// A response may contain the messages of only one lite topic.
    OnePerResponse,
    /// A response may contain the messages of several lite topics.
    ManyPerResponse,
}

/// The labels of the connection metrics: consumer group (empty if none), language and protocol.
pub(crate) type ConnectionLabels = (String, String, String);

/// The self-reported description of a client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    /// The name of the client's protocol, such as `grpc`. It is only shown and used as a label.
    pub protocol: String,
    /// The name of the client's type, such as `PUSH_CONSUMER`. It is only shown.
    pub client_type: String,
    /// The client's behaviour.
    pub options: ClientOptions,
    /// A recognized language name or `unknown`, because the value is used as a metric label.
    pub language: String,
    /// The `ip:port` of the client's connection.
    pub address: String,
    /// The RocketMQ version number that a remoting client sends in its request headers.
    pub version: i32,
    /// The version of the client library, or empty if it is unknown.
    pub release: String,
    /// The client's membership in each of its consumer groups, by group name.
    pub groups: BTreeMap<String, Member>,
    /// The producer groups of a remoting client. A transaction check may go to any member of a
    /// producer group.
    pub producer_groups: BTreeSet<String>,
    /// The client's user, if access control is enabled.
    pub user: Option<String>,
    /// The [`key_hash`] with which the client last authenticated, or 0 without a user.
    pub key_hash: u64,
}

/// Returns a nonzero hash of a secret key, with which a revoked key is detected.
pub(crate) fn key_hash(key: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key.as_bytes()).max(1)
}

/// Returns the [`key_hash`] of each valid key of a user, who has two during a rotation.
pub(crate) fn key_hashes(user: &wire::UserRecord) -> impl Iterator<Item = u64> {
    user.secret.iter().chain(&user.previous_secret).map(|secret| key_hash(&secret.key))
}

/// Returns whether `hash` is the [`key_hash`] of a valid key of `user`.
pub(crate) fn has_key(user: &wire::UserRecord, hash: u64) -> bool {
    key_hashes(user).any(|valid| valid == hash)
}

impl Profile {
    /// Returns whether the client's application pulls for `group` from queues that it may have chosen itself.
    /// Some, such as Flink's source, keep the list of queues that they found at their start.
    pub fn may_choose_queues(&self, group: &str) -> bool {
        let pulls = |member: &Member| !member.pushes && !member.receives;
        self.options.rebalances && self.groups.get(group).is_some_and(pulls)
    }

    /// Returns the client's IP address, if it is known.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.address.parse::<SocketAddr>().ok().map(|address| address.ip())
    }

    /// Returns the profile with the given user and hash of its secret key.
    pub fn owned_by(self, user: Option<&str>, key_hash: u64) -> Self {
        Self { user: user.map(str::to_owned), key_hash, ..self }
    }

    /// Returns a copy with `groups` as its consumer groups. This avoids cloning the original
    /// groups, which may subscribe to thousands of topics.
    pub(super) fn with_groups(&self, groups: BTreeMap<String, Member>) -> Self {
        Self {
            protocol: self.protocol.clone(),
            client_type: self.client_type.clone(),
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

    /// Returns the sets of metric labels under which this client is counted.
    pub(super) fn connection_labels(&self) -> impl Iterator<Item = ConnectionLabels> {
        let no_group = self.groups.is_empty().then(String::new);
        let groups = self.groups.keys().cloned().chain(no_group);
        groups.map(move |group| (group, self.language.clone(), self.protocol.clone()))
    }
}

/// A client's membership in a consumer group. Only remoting clients report non-default settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// Whether the client is a push consumer, as opposed to one that the application polls.
    pub pushes: bool,
    /// Whether the client uses broadcasting mode, in which every member gets every message.
    pub broadcasts: bool,
    /// The start position in a queue for which the group has no committed offset.
    pub start: ConsumeFrom,
    /// The subscription filters, by topic.
    pub filters: BTreeMap<String, TopicFilter>,
    /// Whether a remoting client consumes with pop instead of pulling from its assigned queues. Its
    /// first pop sets the flag, and later heartbeats do not clear it.
    pub receives: bool,
    /// The join time, or 0 if no node has recorded it yet.
    #[serde(rename = "since_ms")]
    pub since: WallTime,
}

impl Member {
    /// Keeps the earlier subscription time of each topic that `previous` also subscribed to.
    pub(super) fn keep_subscription_times(&mut self, previous: &Self) {
        for (topic, filter) in &mut self.filters {
            if let Some(previous) = previous.filters.get(topic) {
                filter.since = filter.since.min(previous.since);
            }
        }
    }

    fn bytes(&self) -> usize {
        let filters =
            self.filters.iter().map(|(topic, filter)| topic.len() + filter.expression.len() + 100);
        size_of::<Self>() + filters.sum::<usize>()
    }
}

/// The start position of a remoting consumer in a queue without a committed offset
/// (`ConsumeFromWhere` in RocketMQ).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsumeFrom {
    /// The end of the queue (`CONSUME_FROM_LAST_OFFSET`).
    #[default]
    Last,
    /// The oldest retained message (`CONSUME_FROM_FIRST_OFFSET`).
    First,
    /// A time that only the client knows (`CONSUME_FROM_TIMESTAMP`).
    Timestamp,
}

/// A remoting client's subscription filter for one topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TopicFilter {
    /// Whether `expression` is an SQL92 condition instead of a list of tags.
    pub is_sql: bool,
    /// Tags separated by `||`, `*` for all messages, or an SQL92 condition.
    pub expression: String,
    /// The subscription version, which increases with each change.
    pub version: i64,
    /// The earliest time at which the client is known to have subscribed to the topic, with any
    /// filter.
    #[serde(rename = "since_ms")]
    pub since: WallTime,
}

impl TopicFilter {
    pub(super) fn has_same_expression(&self, other: &Self) -> bool {
        (self.is_sql, &self.expression) == (other.is_sql, &other.expression)
    }
}

/// A typical client, for [`test_profile`].
#[cfg(any(test, feature = "test-util"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestClient {
    /// A client that only sends.
    Producer,
    /// A client that always pops.
    PushConsumer,
    /// A client with the options of the remoting protocol.
    Remoting,
}

/// Returns a test profile that is a member of the given consumer groups.
#[cfg(any(test, feature = "test-util"))]
pub fn test_profile(client: TestClient, groups: &[&str]) -> Profile {
    let is_remoting = client == TestClient::Remoting;
    Profile {
        protocol: if is_remoting { "remoting" } else { "grpc" }.to_owned(),
        client_type: format!("{client:?}"),
        options: ClientOptions {
            is_producer: client == TestClient::Producer,
            always_pushes: client == TestClient::PushConsumer,
            always_pops: client == TestClient::PushConsumer,
            lite_support: LiteSupport::Unsupported,
            rebalances: is_remoting,
            needs_connection: is_remoting,
            may_share_id: is_remoting,
            is_addressable: is_remoting,
            has_one_address: false,
        },
        language: "JAVA".to_owned(),
        address: String::new(),
        version: 0,
        release: String::new(),
        groups: groups.iter().map(|group| ((*group).to_owned(), Member::default())).collect(),
        producer_groups: BTreeSet::new(),
        user: None,
        key_hash: 0,
    }
}
