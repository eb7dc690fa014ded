//! Lists the clients that are connected to this node, for operators.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};

use raftmq_proto::ClientKey;
use raftmq_proto::names::RETRY_PREFIX;
use raftmq_proto::time::WallTime;
use serde::{Deserialize, Serialize};

use super::index::Client;
use super::traffic::{ClientRates, ObservedClient};
use super::{ClientRegistry, Profile};

/// The maximum number of names in each list of a [`ClientSummary`].
pub const NAMES_MAX: usize = 20;
/// The producer group that every Java remoting client reports, even if it only consumes.
const INTERNAL_PRODUCER_GROUP: &str = "CLIENT_INNER_PRODUCER";

/// The order of a listing. Every order but `Id` puts the busiest client first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientOrder {
    /// By ID and user.
    #[default]
    Id,
    /// By the messages sent per second.
    Sent,
    /// By the messages received per second.
    Received,
    /// By the bytes sent and received per second.
    Bytes,
}

impl ClientOrder {
    /// Compares the rates of two clients. Among equals, the one with more messages comes first, so
    /// that idle clients are last in every order but `Id`.
    pub fn compare(self, left: &ClientRates, right: &ClientRates) -> Ordering {
        let value: fn(&ClientRates) -> f64 = match self {
            Self::Id => return Ordering::Equal,
            Self::Sent => |rates| rates.sent_per_second,
            Self::Received => |rates| rates.received_per_second,
            Self::Bytes => |rates| rates.sent_bytes_per_second + rates.received_bytes_per_second,
        };
        let messages = |rates: &ClientRates| rates.sent_per_second + rates.received_per_second;
        value(right).total_cmp(&value(left)).then(messages(right).total_cmp(&messages(left)))
    }
}

/// Selects a page of clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClientFilter {
    /// The lowercase text that the client's ID, address, user, or a topic or group must contain.
    pub search: String,
    /// The user to which the client must belong, or `None` for any user.
    pub user: Option<String>,
    /// Whether the client must be a producer.
    pub only_producers: bool,
    /// Whether the client must be a consumer.
    pub only_consumers: bool,
    /// The order of the clients.
    pub order: ClientOrder,
    /// The encoded `ClientKey` after which a page in the order `Id` starts, or empty for the first page.
    pub after: String,
    /// The maximum number of clients.
    pub count: usize,
}

impl ClientFilter {
    fn is_in(&self, text: &str) -> bool {
        self.search.is_empty() || text.to_lowercase().contains(&self.search)
    }
}

/// What a listing needs of a consumer group's topics. It is computed once for all members.
#[derive(Default)]
struct GroupTopics {
    /// Whether the search text is in any of the topics.
    is_match: bool,
    /// The first names, up to one more than [`NAMES_MAX`].
    first: Vec<String>,
}

/// A page of one node's clients.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ClientPage {
    /// The clients, in the order of the filter.
    pub clients: Vec<ClientSummary>,
    /// The number of matching clients on all pages.
    pub total_count: u64,
}

/// A client and its connections to one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientSummary {
    /// The encoded `ClientKey`.
    pub key: String,
    /// The name of the client's protocol.
    pub protocol: String,
    /// The name of the client's type.
    pub client_type: String,
    /// The programming language of the client library.
    pub language: String,
    /// The version of the client library, or empty if it is unknown.
    pub version: String,
    /// Whether the client has declared itself a producer, or has recently sent messages.
    pub is_producer: bool,
    /// The first topics to which the client has sent messages.
    pub published_topics: Vec<String>,
    /// The first of the client's producer groups.
    pub producer_groups: Vec<String>,
    /// The first of the client's consumer groups.
    pub groups: Vec<String>,
    /// The first topics to which the client subscribes.
    pub subscribed_topics: Vec<String>,
    /// Whether one of the four lists was cut off at [`NAMES_MAX`] names.
    pub is_truncated: bool,
    /// The `ip:port` of the most recent connection.
    pub address: String,
    /// The time since which the client has been connected.
    #[serde(rename = "connected_ms")]
    pub connected_at: WallTime,
    /// The number of open connections.
    pub connection_count: u32,
    /// The client's rates at this node.
    pub rates: ClientRates,
}

/// Returns the value by which the client with an encoded `ClientKey` is sorted: its ID and its user.
pub fn sort_key(key: &str) -> (&str, &str) {
    (ClientKey::id_of(key), ClientKey::user_of(key).unwrap_or_default())
}

impl ClientRegistry {
    /// Returns a page of the connected clients. Some consumers report no subscriptions, so
    /// `topics_of` returns the topics of a consumer group for them.
    pub(crate) fn list(
        &self,
        filter: &ClientFilter,
        topics_of: impl Fn(&str) -> Vec<String>,
    ) -> ClientPage {
        let rates = self.traffic.rates();
        let rates_of = |key: &str| rates.get(key).copied().unwrap_or_default();
        let mut keys: Vec<_> = {
            let index = self.index.lock();
            let connected = index.by_id.iter().filter(|(_, client)| client.is_connected());
            connected.map(|(key, _)| key.clone()).collect()
        };
        keys.extend(rates.keys().cloned());
        let _permit = self.memory.working_permit(keys.iter().map(|key| key.len() + 24).sum());
        if let Some(user) = &filter.user {
            keys.retain(|key| ClientKey::user_of(key) == Some(user.as_str()));
        }
        keys.sort_unstable_by(|left, right| sort_key(left).cmp(&sort_key(right)));
        keys.dedup();
        if filter.order != ClientOrder::Id {
            keys.sort_by(|left, right| filter.order.compare(&rates_of(left), &rates_of(right)));
        }
        let mut page = ClientPage::default();
        let mut topics_by_group = HashMap::new();
        let no_topics = GroupTopics::default();
        for key in keys {
            // Lock per client, because every request contends for the lock. `topics_of` takes the
            // state lock, so it runs without this one.
            let group = self.index.lock().by_id.peek(&key).and_then(|client| {
                let reports_topics = client.profile.options.rebalances;
                if reports_topics { None } else { client.profile.groups.keys().next().cloned() }
            });
            let group_topics = group.map_or(&no_topics, |group| {
                &*topics_by_group.entry(group).or_insert_with_key(|group| {
                    let mut first = topics_of(group);
                    let is_match = first.iter().any(|topic| filter.is_in(topic));
                    first.sort_unstable();
                    first.truncate(NAMES_MAX + 1);
                    first.shrink_to_fit();
                    GroupTopics { is_match, first }
                })
            });
            let observed = rates.get(&key).and_then(|_| self.traffic.client(&key));
            let index = self.index.lock();
            let registered = index.by_id.peek(&key);
            let observed = observed.as_ref();
            let client = ListedClient { key: &key, registered, observed, group_topics };
            if (registered.is_none() && observed.is_none()) || !client.is_match(filter) {
                continue;
            }
            page.total_count += 1;
            if page.clients.len() < filter.count && sort_key(&key) > sort_key(&filter.after) {
                page.clients.push(client.summarize(rates_of(&key)));
            }
        }
        page
    }
}

fn producer_groups(profile: &Profile) -> impl Iterator<Item = &String> {
    profile.producer_groups.iter().filter(|name| *name != INTERNAL_PRODUCER_GROUP)
}

/// Returns the topics in the client's own subscriptions, which may contain duplicates.
fn subscribed_topics(profile: &Profile) -> impl Iterator<Item = &String> {
    let topics = profile.groups.values().flat_map(|member| member.filters.keys());
    topics.filter(|topic| !topic.starts_with(RETRY_PREFIX))
}

/// Returns up to [`NAMES_MAX`] distinct names in order, and sets `is_truncated` if there are more.
fn first_names<'a>(
    names: impl Iterator<Item = &'a String>,
    is_truncated: &mut bool,
) -> Vec<String> {
    let mut first = BTreeSet::new();
    for name in names {
        first.insert(name);
        if first.len() > NAMES_MAX {
            *is_truncated = true;
            break;
        }
    }
    first.into_iter().take(NAMES_MAX).cloned().collect()
}

/// A client that is registered, has recent traffic, or both.
struct ListedClient<'a> {
    key: &'a str,
    registered: Option<&'a Client>,
    observed: Option<&'a ObservedClient>,
    group_topics: &'a GroupTopics,
}

impl ListedClient<'_> {
    fn profile(&self) -> Option<&Profile> {
        self.registered.map(|client| &client.profile)
    }

    fn latest_topic(&self) -> Option<&String> {
        self.observed.map(|client| &client.topic).filter(|topic| !topic.is_empty())
    }

    fn published_topics(&self) -> impl Iterator<Item = &String> {
        let declared = self.registered.into_iter().flat_map(|client| &client.published_topics);
        self.latest_topic().into_iter().chain(declared)
    }

    fn producer_groups(&self) -> impl Iterator<Item = &String> {
        self.profile().into_iter().flat_map(producer_groups)
    }

    /// Returns the consumer groups. An unregistered client has only the group of its latest receive.
    fn groups(&self) -> impl Iterator<Item = &String> {
        let unregistered = if self.registered.is_none() { self.observed } else { None };
        let latest = unregistered.map(|client| &client.group).filter(|group| !group.is_empty());
        self.profile().into_iter().flat_map(|profile| profile.groups.keys()).chain(latest)
    }

    fn subscribed_topics(&self) -> impl Iterator<Item = &String> {
        self.profile().into_iter().flat_map(subscribed_topics)
    }

    fn is_producer(&self) -> bool {
        self.profile().is_some_and(|profile| profile.options.is_producer)
            || self.producer_groups().next().is_some()
            || self.latest_topic().is_some()
    }

    /// Returns the address of the most recent connection, the time since which the client has been
    /// connected, and the number of its connections.
    fn connections(&self) -> (&str, WallTime, usize) {
        let observed_count = self.observed.map_or(0, |client| client.open_connections().count());
        match (self.registered.filter(|client| client.is_connected()), self.observed) {
            (Some(client), _) => (
                &client.local_address,
                client.connected_at,
                observed_count.max(client.streams.len()),
            ),
            (None, Some(client)) => (&client.address, client.since, observed_count),
            (None, None) => ("", WallTime(0), 0),
        }
    }

    fn is_match(&self, filter: &ClientFilter) -> bool {
        let (address, ..) = self.connections();
        let mut names = self
            .published_topics()
            .chain(self.producer_groups())
            .chain(self.groups())
            .chain(self.subscribed_topics());
        (!filter.only_producers || self.is_producer())
            && (!filter.only_consumers || self.groups().next().is_some())
            && (self.group_topics.is_match
                || filter.is_in(self.key)
                || filter.is_in(address)
                || names.any(|name| filter.is_in(name)))
    }

    fn summarize(&self, rates: ClientRates) -> ClientSummary {
        let profile = self.profile();
        let observed_protocol = self.observed.map_or("", |client| client.protocol);
        let (address, connected_at, connection_count) = self.connections();
        let subscribed = self.subscribed_topics().chain(&self.group_topics.first);
        let mut is_truncated = false;
        ClientSummary {
            key: self.key.to_owned(),
            protocol: profile.map_or(observed_protocol, |profile| &profile.protocol).to_owned(),
            client_type: profile.map(|profile| profile.client_type.clone()).unwrap_or_default(),
            language: profile.map(|profile| profile.language.clone()).unwrap_or_default(),
            version: profile.map(|profile| format!("{:.64}", profile.release)).unwrap_or_default(),
            is_producer: self.is_producer(),
            published_topics: first_names(self.published_topics(), &mut is_truncated),
            producer_groups: first_names(self.producer_groups(), &mut is_truncated),
            groups: first_names(self.groups(), &mut is_truncated),
            subscribed_topics: first_names(subscribed, &mut is_truncated),
            is_truncated,
            address: address.to_owned(),
            connected_at,
            connection_count: connection_count as u32,
            rates,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;

    use super::*;
    use crate::clients::{TestClient, test_profile};

    #[test]
    fn connected_clients_are_filtered_and_paged() {
        let clients = ClientRegistry::new(Arc::default());
        let (stream, _receiver) = mpsc::channel(1);
        let release = "4.9.8".to_owned();
        let mut remoting = Profile { release, ..test_profile(TestClient::Remoting, &["h"]) };
        remoting.producer_groups.insert(INTERNAL_PRODUCER_GROUP.to_owned());
        for (key, profile) in [
            (ClientKey::new(Some("zoe"), "a"), test_profile(TestClient::Producer, &[])),
            (ClientKey::new(Some("amy"), "b"), test_profile(TestClient::PushConsumer, &["g"])),
            (ClientKey::new(Some("bob"), "b"), remoting),
        ] {
            clients.register(&key, profile, None).unwrap();
            clients.stream_opened(&key, stream.clone(), None);
        }
        clients.register("elsewhere", test_profile(TestClient::Producer, &[]), Some(2)).unwrap();
        let list = |filter| clients.list(&filter, |_| vec!["Orders".to_owned()]);
        let users = |filter| {
            let page: ClientPage = list(filter);
            let users = page.clients.iter().map(|client| sort_key(&client.key).1);
            (users.collect::<Vec<_>>().join(" "), page.total_count)
        };
        let all = || ClientFilter { count: 9, ..Default::default() };
        assert_eq!(users(ClientFilter { count: 2, ..all() }), ("zoe amy".into(), 3));
        let after = ClientKey::new(Some("amy"), "b").to_string();
        assert_eq!(users(ClientFilter { after, ..all() }), ("bob".into(), 3));
        assert_eq!(users(ClientFilter { only_producers: true, ..all() }), ("zoe".into(), 1));
        assert_eq!(users(ClientFilter { only_consumers: true, ..all() }), ("amy bob".into(), 2));
        assert_eq!(users(ClientFilter { search: "order".into(), ..all() }), ("amy".into(), 1));
        assert_eq!(users(ClientFilter { user: Some("bob".into()), ..all() }), ("bob".into(), 1));
        assert_eq!(list(all()).clients[2].version, "4.9.8");

        for (address, via_node) in [("10.0.0.1:5", None), ("10.0.0.1:6", Some(2))] {
            let address = address.to_owned();
            let profile = Profile { address, ..test_profile(TestClient::Producer, &[]) };
            clients.register(&ClientKey::new(Some("zoe"), "a"), profile, via_node).unwrap();
        }
        assert_eq!(list(all()).clients[0].address, "10.0.0.1:5");
    }
}
