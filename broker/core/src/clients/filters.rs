//! Queries on the client registry for the subscription filters of remoting consumers.
//!
//! The members of a consumer group normally have the same filter for a topic, but they differ while
//! a new version of an application is rolled out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::time::WallTime;
use serde::{Deserialize, Serialize};

use super::index::{ClientIndex, host};
use super::{ClientRegistry, ConsumeFrom, Member, TopicFilter};

/// The maximum number of distinct filters of a group's members that a pull evaluates.
pub const FILTERS_MAX: usize = 64;
/// The debounce interval for filter changes, because many members may report their subscriptions at
/// once.
const FILTER_DEBOUNCE: Duration = Duration::from_secs(1);

/// The result of looking up the filter for a pull that does not include one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FilterLookup {
    /// The filter that the client has reported in its heartbeat.
    Own(TopicFilter),
    /// The only filter of the group that can be the client's. The client's latest heartbeat has not
    /// arrived, or its connection has not sent one yet.
    Inferred(TopicFilter),
    /// The group subscribes to the topic, but only the client's next heartbeat can identify its filter.
    Undetermined,
    /// No member of the group subscribes to the topic.
    Missing,
}

impl FilterLookup {
    /// Returns the filter, if one was found.
    pub fn filter(&self) -> Option<&TopicFilter> {
        match self {
            Self::Own(filter) | Self::Inferred(filter) => Some(filter),
            Self::Undetermined | Self::Missing => None,
        }
    }
}

/// Returns each distinct expression once, with its highest version. Stops at one more than
/// [`FILTERS_MAX`].
fn distinct<'a>(filters: impl Iterator<Item = &'a TopicFilter>) -> Vec<TopicFilter> {
    let mut newest = BTreeMap::new();
    for filter in filters {
        let kept = newest.entry((filter.is_sql, &filter.expression)).or_insert(filter);
        if filter.version > kept.version {
            *kept = filter;
        }
        if newest.len() > FILTERS_MAX {
            break;
        }
    }
    newest.into_values().cloned().collect()
}

impl ClientIndex {
    fn member(&self, id: &str, group: &str) -> Option<&Member> {
        self.by_id.peek(id)?.profile.groups.get(group)
    }

    fn filters_of<'a>(
        &'a self,
        group: &'a str,
        topic: &'a str,
    ) -> impl Iterator<Item = &'a TopicFilter> {
        let members = self.subscribing_members(group);
        members.filter_map(move |(_, client)| client.profile.groups.get(group)?.filters.get(topic))
    }

    /// Returns the distinct filters of all registered remoting members. The result is cached,
    /// because every pull needs it.
    fn distinct_filters(&mut self, group: &str, topic: &str) -> Arc<[TopicFilter]> {
        if let Some(cached) = self.filters.get(group).and_then(|topics| topics.get(topic)) {
            return cached.clone();
        }
        let filters: Arc<[TopicFilter]> = distinct(self.filters_of(group, topic)).into();
        // Caching only subscribed topics bounds the cache by the size of the profiles.
        if !filters.is_empty() {
            let topics = self.filters.entry(group.to_owned()).or_default();
            topics.insert(topic.to_owned(), filters.clone());
        }
        filters
    }

    /// Returns the distinct filters of the live members that share the topic's queues.
    fn clustering_filters(&self, group: &str, topic: &str) -> Vec<TopicFilter> {
        distinct(self.rebalancing_members(group).filter_map(|(_, client)| {
            let member = client.profile.groups.get(group).filter(|member| !member.broadcasts)?;
            // `DefaultMQPullConsumer` reports `*` with version 0, whichever filter it pulls with.
            member.filters.get(topic).filter(|filter| member.pushes || filter.version != 0)
        }))
    }
}

impl ClientRegistry {
    /// Returns the filter with which client `id` pulls from `topic`. `version` is the subscription
    /// version in its request, which the Go client leaves at 0.
    pub fn pull_filter(&self, id: &str, group: &str, topic: &str, version: i64) -> FilterLookup {
        let mut index = self.index.lock();
        let own = index.member(id, group).and_then(|member| member.filters.get(topic));
        if let Some(own) = own.filter(|own| own.version >= version) {
            return FilterLookup::Own(own.clone());
        }
        let all = index.distinct_filters(group, topic);
        let candidates = match &*all {
            [] => return FilterLookup::Missing,
            [only] if only.version >= version => vec![only.clone()],
            _ => distinct(index.filters_of(group, topic).filter(|other| other.version == version)),
        };
        match <[TopicFilter; 1]>::try_from(candidates) {
            Ok([filter]) => FilterLookup::Inferred(filter),
            Err(_) => FilterLookup::Undetermined,
        }
    }

    /// Waits until [`Self::pull_filter`] finds an expression other than that of `previous`.
    pub async fn wait_for_filter_change(
        &self,
        (id, group, topic, version): (&str, &str, &str, i64),
        previous: Option<&TopicFilter>,
    ) {
        let mut changes = self.filter_signal(group).subscribe();
        let is_unchanged = |current: &TopicFilter| {
            previous.is_some_and(|previous| current.has_same_expression(previous))
        };
        while self.pull_filter(id, group, topic, version).filter().is_none_or(is_unchanged) {
            tokio::time::sleep(FILTER_DEBOUNCE).await;
            // This cannot fail, because `self` owns the sender.
            let _ = changes.changed().await;
        }
    }

    /// Returns the distinct filters of the live members that share the queues of `topic`, or
    /// nothing if they all have the same filter.
    pub(crate) fn differing_filters(&self, group: &str, topic: &str) -> Vec<TopicFilter> {
        let mut index = self.index.lock();
        if index.distinct_filters(group, topic).len() < 2 {
            return Vec::new();
        }
        let filters = index.clustering_filters(group, topic);
        if filters.len() < 2 { Vec::new() } else { filters }
    }

    /// Returns the distinct filters of the live members that share the queues of `topic`.
    pub(crate) fn clustering_filters(&self, group: &str, topic: &str) -> Vec<TopicFilter> {
        self.index.lock().clustering_filters(group, topic)
    }

    /// Returns the topics to which the rebalancing members of `group` subscribe.
    pub(crate) fn subscribed_topics(&self, group: &str) -> BTreeSet<String> {
        let mut topics = BTreeSet::new();
        // Lock once per client, because every request contends for the lock.
        for id in self.rebalancing_members(group) {
            if let Some(member) = self.index.lock().member(&id, group) {
                topics.extend(member.filters.keys().cloned());
            }
        }
        topics
    }

    /// Returns the consumer groups in which several clients share the queues.
    pub(crate) fn groups_with_several_members(&self) -> BTreeSet<String> {
        let index = self.index.lock();
        let groups = index.rebalancing_by_group.0.iter().filter(|(_, ids)| ids.len() > 1);
        groups.map(|(group, _)| group.clone()).collect()
    }

    /// Returns whether a live broadcasting member of `group` subscribes to `topic`.
    pub(crate) fn has_broadcasting_member(&self, group: &str, topic: &str) -> bool {
        let index = self.index.lock();
        let mut members = index.rebalancing_members(group);
        members.any(|(_, client)| {
            let member = client.profile.groups.get(group);
            member.is_some_and(|member| member.broadcasts && member.filters.contains_key(topic))
        })
    }

    /// Returns the time since which the client has subscribed to `topic` as a member of `group`.
    pub(crate) fn subscribed_since(&self, id: &str, group: &str, topic: &str) -> Option<WallTime> {
        Some(self.index.lock().member(id, group)?.filters.get(topic)?.since)
    }

    /// Returns the earliest [`Self::subscribed_since`] of the live broadcasting members that
    /// start at the end of a queue and run on the host of `address`.
    pub(crate) fn host_subscribed_since(
        &self,
        address: &str,
        group: &str,
        topic: &str,
    ) -> Option<WallTime> {
        let index = self.index.lock();
        let times = index.rebalancing_members(group).filter_map(|(_, client)| {
            let member = client.profile.groups.get(group)?;
            let is_candidate = member.broadcasts
                && member.start == ConsumeFrom::Last
                && host(&client.profile.address) == host(address);
            if is_candidate { Some(member.filters.get(topic)?.since) } else { None }
        });
        times.min()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{TestClient, test_profile};
    use super::*;

    fn join(clients: &ClientRegistry, id: &str, expression: &str, version: i64, mode: Member) {
        let expression = expression.to_owned();
        let since = version as u64;
        let filter = TopicFilter { is_sql: false, expression, version, since: WallTime(since) };
        let mut profile = test_profile(TestClient::Remoting, &[]);
        let member = Member { filters: [("t".to_owned(), filter)].into(), ..mode };
        profile.groups.insert("g".to_owned(), member);
        clients.register(id, profile, Some(2)).unwrap();
    }

    #[test]
    fn pull_never_gets_a_filter_that_may_belong_to_another_member() {
        let clients = ClientRegistry::new(Arc::default());
        let found = |id, version| {
            let lookup = clients.pull_filter(id, "g", "t", version);
            lookup.filter().map(|filter| filter.expression.clone()).unwrap_or_default()
        };
        assert_eq!(clients.pull_filter("old", "g", "t", 0), FilterLookup::Missing);
        join(&clients, "old", "a", 5, Member::default());
        assert_eq!([found("old", 5), found("unknown", 0), found("unknown", 6)], ["a", "a", ""]);
        join(&clients, "new", "b", 7, Member::default());
        assert_eq!([found("old", 0), found("new", 0), found("old", 6)], ["a", "b", ""]);
        assert_eq!([found("unknown", 5), found("unknown", 0)], ["a", ""]);
        clients.remove("old");
        assert_eq!(found("unknown", 0), "b");
        clients.remove("new");
        assert!(clients.index.lock().filters.is_empty());
    }

    #[test]
    fn only_members_that_share_queues_have_differing_filters() {
        let clients = ClientRegistry::new(Arc::default());
        join(&clients, "old", "a", 5, Member::default());
        join(&clients, "legacy pull consumer", "*", 0, Member::default());
        join(&clients, "broadcasting", "c", 6, Member { broadcasts: true, ..Member::default() });
        assert!(clients.differing_filters("g", "t").is_empty());
        join(&clients, "new", "b", 7, Member::default());
        assert_eq!(clients.differing_filters("g", "t").len(), 2);
        join(&clients, "old", "b", 8, Member::default());
        assert!(clients.differing_filters("g", "t").is_empty());
        assert_eq!(clients.subscribed_since("old", "g", "t"), Some(WallTime(5)));
    }
}
