//! Consumer group queries on the client registry: members, consumption mode and membership changes.

use std::collections::{BTreeMap, BTreeSet};

use super::index::Client;
use super::{ClientRegistry, ConsumeFrom, Member, Profile};

impl ClientRegistry {
    fn member_ids(&self, group: &str) -> Vec<String> {
        let index = self.index.lock();
        let others = index.members_in(&index.others_by_group, group);
        others.chain(index.subscribing_members(group)).map(|(id, _)| id.clone()).collect()
    }

    /// Returns the number of live members of each consumer group that has registered clients.
    pub fn member_counts(&self) -> BTreeMap<String, u32> {
        let groups: Vec<String> = {
            let index = self.index.lock();
            let all = [&index.others_by_group, &index.rebalancing_by_group, &index.pop_by_group];
            all.into_iter().flat_map(|ids| ids.0.keys().cloned()).collect()
        };
        let is_alive = |id: &String| self.index.lock().by_id.peek(id).is_some_and(Client::is_alive);
        let with_count = |group: String| {
            let count = self.member_ids(&group).into_iter().filter(is_alive).count();
            (group, count as u32)
        };
        groups.into_iter().map(with_count).collect()
    }

    /// Returns the clients of a consumer group with their IDs, each profile restricted to that group.
    pub fn clients_in_group(&self, group: &str) -> Vec<(String, Client)> {
        // Lock once per client, because profiles can be large and every request contends for the
        // lock.
        let client = |id: String| {
            let client = self.index.lock().by_id.peek(&id)?.in_group(group);
            Some((id, client))
        };
        self.member_ids(group).into_iter().filter_map(client).collect()
    }

    /// Returns the IDs and profiles of a group's consumers, each profile restricted to that group.
    /// RocketMQ requires all members to have the same subscriptions, so filters are included only
    /// for the first member that has any.
    pub fn consumers(&self, group: &str) -> Vec<(String, Profile)> {
        let mut has_filters = false;
        let copy = |id: String| {
            let index = self.index.lock();
            let profile = &index.by_id.peek(&id)?.profile;
            let member = profile.groups.get(group)?;
            let filters = if has_filters { BTreeMap::new() } else { member.filters.clone() };
            has_filters |= !filters.is_empty();
            let groups = [(group.to_owned(), Member { filters, ..*member })];
            Some((id, profile.with_groups(groups.into())))
        };
        self.member_ids(group).into_iter().filter_map(copy).collect()
    }

    /// Returns the consumer groups in which a member uses client-side rebalancing.
    pub(crate) fn rebalancing_groups(&self) -> BTreeSet<String> {
        self.index.lock().rebalancing_by_group.0.keys().cloned().collect()
    }

    /// Returns the consumer groups with a member that [may choose its queues](Profile::may_choose_queues), each
    /// with the topics to which such a member subscribes.
    pub fn pulling_groups(&self) -> BTreeMap<String, BTreeSet<String>> {
        let with_topics = |group: String| {
            let index = self.index.lock();
            let mut profiles = index.subscribing_members(&group).map(|(_, client)| &client.profile);
            let profile = profiles.find(|profile| profile.may_choose_queues(&group))?;
            let topics = profile.groups[&group].filters.keys().cloned().collect();
            Some((group.clone(), topics))
        };
        self.rebalancing_groups().into_iter().filter_map(with_topics).collect()
    }

    /// Returns the consumer groups whose registered remoting members subscribe to `topic`.
    pub(crate) fn groups_of_topic(&self, topic: &str) -> BTreeSet<String> {
        let mut groups: BTreeSet<_> = {
            let index = self.index.lock();
            index
                .rebalancing_by_group
                .0
                .keys()
                .chain(index.pop_by_group.0.keys())
                .cloned()
                .collect()
        };
        // Lock once per group to limit contention. RocketMQ requires all members of a group to have
        // the same subscriptions, so checking one is enough.
        groups.retain(|group| {
            let index = self.index.lock();
            let member = index.subscribing_members(group).next();
            let member = member.and_then(|(_, client)| client.profile.groups.get(group));
            member.is_some_and(|member| member.filters.contains_key(topic))
        });
        groups
    }

    /// Returns the IDs and profiles of the remoting clients in a producer group, or in any producer
    /// group if `group` is empty.
    pub fn producers(&self, group: &str) -> Vec<(String, Profile)> {
        let ids: BTreeSet<String> = {
            let index = self.index.lock();
            match group {
                "" => index.by_producer_group.0.values().flatten().cloned().collect(),
                _ => index.by_producer_group.0.get(group).cloned().unwrap_or_default(),
            }
        };
        let copy = |id: String| {
            let profile = self.index.lock().by_id.peek(&id)?.profile.with_groups(BTreeMap::new());
            Some((id, profile))
        };
        ids.into_iter().filter_map(copy).collect()
    }

    /// Returns the sorted IDs of the live members that take part in the client-side rebalance of
    /// `group`.
    pub fn rebalancing_members(&self, group: &str) -> Vec<String> {
        self.index.lock().rebalancing_members(group).map(|(id, _)| id.clone()).collect()
    }

    /// Returns whether the group uses client-side rebalancing. Returns `false` if a pop consumer
    /// joined the group first.
    pub fn uses_client_rebalance(&self, group: &str) -> bool {
        let index = self.index.lock();
        index.rebalancing_members(group).next().is_some() && !index.uses_pop(group)
    }

    /// Returns whether the client is registered as a consumer in `group`.
    pub fn is_member(&self, id: &str, group: &str) -> bool {
        let index = self.index.lock();
        index.by_id.peek(id).is_some_and(|client| client.profile.groups.contains_key(group))
    }

    /// Returns the client's start position for a queue without a committed offset. Returns `None`
    /// for a broadcasting consumer, which does not share its offsets with the group, and for a
    /// non-push consumer, which may never commit any.
    pub(crate) fn consume_from(&self, id: &str, group: &str) -> Option<ConsumeFrom> {
        let index = self.index.lock();
        let member = index.by_id.peek(id)?.profile.groups.get(group)?;
        (member.pushes && !member.broadcasts).then_some(member.start)
    }

    /// Returns the start position that the client has reported for `group`, whatever its mode.
    pub fn start_position(&self, id: &str, group: &str) -> Option<ConsumeFrom> {
        Some(self.index.lock().by_id.peek(id)?.profile.groups.get(group)?.start)
    }

    /// Returns whether the client is a broadcasting member of `group`.
    pub fn is_broadcasting(&self, id: &str, group: &str) -> bool {
        let index = self.index.lock();
        let member = index.by_id.peek(id).and_then(|client| client.profile.groups.get(group));
        member.is_some_and(|member| member.broadcasts)
    }

    /// Returns whether `id` is a remoting client that consumes from `group` with pop.
    pub fn client_uses_pop(&self, id: &str, group: &str) -> bool {
        self.index.lock().by_id.peek(id).is_some_and(|client| client.has_pop_flag(group))
    }

    /// Returns whether the group consumes with pop. Returns `false` if a remoting client that uses
    /// client-side rebalancing joined the group first.
    pub(crate) fn uses_pop(&self, group: &str) -> bool {
        self.index.lock().uses_pop(group)
    }

    /// Queues a membership change notification for the members of `groups`.
    pub fn mark_changed(&self, mut groups: BTreeSet<String>) {
        // Only groups that use client-side rebalancing need the notification. The followers' copy of
        // a group must also be deleted when its last member has left.
        groups.retain(|group| self.uses_client_rebalance(group) || self.has_standby(group));
        if !groups.is_empty() {
            self.changed.send_modify(|changed| changed.extend(groups));
        }
    }

    /// Waits until at least one group has a pending change notification.
    pub(crate) async fn wait_for_changes(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.changed.subscribe().wait_for(|changed| !changed.is_empty()).await;
    }

    pub(crate) fn take_changed(&self) -> BTreeSet<String> {
        self.changed.send_replace(BTreeSet::new())
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::time::WallTime;

    use std::sync::Arc;

    use super::super::profile::test_profile;
    use super::super::{TestClient, TopicFilter};
    use super::*;

    #[test]
    fn remoting_client_is_a_member_while_connected_to_any_node() {
        let clients = ClientRegistry::new(Arc::default());
        let remoting_profile = || test_profile(TestClient::Remoting, &["g"]);
        let members = || clients.rebalancing_members("g").len();
        for node_id in [2, 3] {
            clients.register("c", remoting_profile(), Some(node_id)).unwrap();
        }
        assert_eq!(
            clients.register("c", remoting_profile(), None),
            Ok(BTreeSet::new()),
            "no change"
        );
        assert_eq!(clients.disconnected("c", Some(2)), BTreeSet::new());
        assert_eq!(members(), 1);
        assert_eq!(Vec::from_iter(clients.disconnected("c", Some(3))), ["g"]);
        assert_eq!((members(), clients.index.lock().rebalancing_by_group.0.len()), (0, 0));
    }

    #[test]
    fn reelected_leader_drops_clients_that_have_left() {
        let clients = ClientRegistry::new(Arc::default());
        let register =
            |id| clients.register(id, test_profile(TestClient::Remoting, &["g"]), Some(2)).unwrap();
        register("gone");
        register("stays");
        clients.begin_client_lists(7);
        register("stays");
        assert_eq!(Vec::from_iter(clients.complete_client_list(7, 2)), ["g"]);
        assert_eq!(clients.rebalancing_members("g"), ["stays"]);
    }

    #[test]
    fn earliest_member_determines_the_mode_of_a_mixed_group() {
        let kinds = [TestClient::PushConsumer, TestClient::Remoting];
        for (first, second) in [(0, 1), (1, 0)] {
            let clients = ClientRegistry::new(Arc::default());
            for (since, kind) in [(1, kinds[first]), (2, kinds[second])] {
                let mut profile = test_profile(kind, &["g"]);
                profile.groups.get_mut("g").unwrap().since = WallTime(since);
                clients.register(&format!("{kind:?}"), profile.clone(), Some(2)).unwrap();
                // Another node reports the same client with a later join time.
                profile.groups.get_mut("g").unwrap().since = WallTime(9);
                clients.register(&format!("{kind:?}"), profile, Some(3)).unwrap();
            }
            let modes = || (clients.uses_client_rebalance("g"), clients.uses_pop("g"));
            assert_eq!(modes(), (first == 1, first == 0));
            clients.remove(&format!("{:?}", kinds[first]));
            assert_eq!(modes(), (first == 0, first == 1), "the remaining member sets the mode");
        }
    }

    #[test]
    fn filters_are_listed_once_and_a_join_wakes_no_other_group() {
        let clients = ClientRegistry::new(Arc::default());
        let [own, other] = ["g", "other"].map(|group| clients.filter_signal(group).subscribe());
        for id in ["a", "b"] {
            let mut profile = test_profile(TestClient::Remoting, &["g"]);
            let filters = &mut profile.groups.get_mut("g").unwrap().filters;
            filters.insert("t".to_owned(), TopicFilter::default());
            clients.register(id, profile, Some(2)).unwrap();
        }
        let listed = clients.consumers("g").into_iter();
        assert_eq!(
            listed.map(|(_, consumer)| consumer.groups["g"].filters.len()).collect::<Vec<_>>(),
            [1, 0]
        );
        assert!(own.has_changed().unwrap() && !other.has_changed().unwrap());
    }

    #[test]
    fn groups_of_a_topic_include_those_that_only_pop() {
        let clients = ClientRegistry::new(Arc::default());
        for (group, receives) in [("pops", true), ("pulls", false)] {
            let mut profile = test_profile(TestClient::Remoting, &[group]);
            let member = profile.groups.get_mut(group).unwrap();
            member.receives = receives;
            member.filters.insert("t".to_owned(), TopicFilter::default());
            clients.register(group, profile, Some(2)).unwrap();
        }
        assert_eq!(Vec::from_iter(clients.groups_of_topic("t")), ["pops", "pulls"]);
        assert!(clients.groups_of_topic("other").is_empty());
    }

    #[test]
    fn remoting_pop_member_is_excluded_from_rebalancing() {
        let clients = ClientRegistry::new(Arc::default());
        let mut pop_profile = test_profile(TestClient::Remoting, &["g"]);
        clients.register("c", pop_profile.clone(), Some(2)).unwrap();
        let modes = || (clients.uses_client_rebalance("g"), clients.uses_pop("g"));
        assert_eq!(modes(), (true, false));
        pop_profile.groups.get_mut("g").unwrap().receives = true;
        clients.register("c", pop_profile, Some(2)).unwrap();
        assert_eq!(modes(), (false, true));
        // `receives` marks a pop consumer. A heartbeat through another node lacks this flag and
        // must not clear it.
        clients.register("c", test_profile(TestClient::Remoting, &["g"]), Some(3)).unwrap();
        assert_eq!((modes(), clients.rebalancing_members("g").len()), ((false, true), 0));
    }
}
