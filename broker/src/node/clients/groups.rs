//! Consumer group queries on the client registry: members, consumption mode, filters and membership
//! changes.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use super::Clients;
use super::Member;
use super::Profile;
use super::Start;
use super::TopicFilter;
use super::known::Client;

/// The debounce interval for filter changes, because many members may report their subscriptions at
/// once.
const FILTERS_PAUSE: Duration = Duration::from_secs(1);

impl Clients {
    fn ids_of_group(&self, group: &str) -> Vec<String> {
        let known = self.known.lock();
        known.others(group).chain(known.classic(group)).map(|(id, _)| id.clone()).collect()
    }

    /// Returns the clients of a consumer group with their IDs.
    pub(crate) fn of_group(&self, group: &str) -> Vec<(String, Client)> {
        // Lock once per client, because profiles can be large and every request contends for the
        // lock.
        let client = |id: String| {
            let client = self.known.lock().by_id.peek(&id)?.clone();
            Some((id, client))
        };
        self.ids_of_group(group).into_iter().filter_map(client).collect()
    }

    /// Returns the IDs and profiles of a group's consumers, restricted to that group. All members
    /// have the same subscriptions, so only the first profile includes the filters.
    pub(crate) fn consumers(&self, group: &str) -> Vec<(String, Profile)> {
        let mut has_filters = false;
        let copy = |id: String| {
            let known = self.known.lock();
            let profile = &known.by_id.peek(&id)?.profile;
            let member = profile.groups.get(group)?;
            let filters = if has_filters { BTreeMap::new() } else { member.filters.clone() };
            has_filters |= !filters.is_empty();
            let groups = [(group.to_owned(), Member { filters, ..*member })];
            Some((id, profile.with_groups(groups.into())))
        };
        self.ids_of_group(group).into_iter().filter_map(copy).collect()
    }

    /// Returns the consumer groups whose registered remoting members subscribe to `topic`.
    pub(crate) fn groups_of_topic(&self, topic: &str) -> Vec<String> {
        let mut groups = Vec::from_iter(self.known.lock().classic_of_group.0.keys().cloned());
        // Lock once per group to limit contention. All members of a group have the same
        // subscriptions, so checking one is enough.
        groups.retain(|group| {
            let known = self.known.lock();
            let member = known.classic(group).next();
            let member = member.and_then(|(_, client)| client.profile.groups.get(group));
            member.is_some_and(|member| member.filters.contains_key(topic))
        });
        groups
    }

    /// Returns the IDs and profiles of the remoting clients in a producer group, or in any producer
    /// group if `group` is empty.
    pub(crate) fn producers(&self, group: &str) -> Vec<(String, Profile)> {
        let ids: BTreeSet<String> = {
            let known = self.known.lock();
            match group {
                "" => known.of_producer_group.0.values().flatten().cloned().collect(),
                producer_group => known.of_producer_group.get(producer_group).cloned().collect(),
            }
        };
        let copy = |id: String| {
            let profile = self.known.lock().by_id.peek(&id)?.profile.with_groups(BTreeMap::new());
            Some((id, profile))
        };
        ids.into_iter().filter_map(copy).collect()
    }

    /// Returns the sorted IDs of the live members that take part in the client-side rebalance of
    /// `group`.
    pub(crate) fn members(&self, group: &str) -> Vec<String> {
        self.known.lock().dividing(group).map(|(id, _)| id.clone()).collect()
    }

    /// Returns whether the group uses client-side rebalancing. Returns `false` if a pop consumer
    /// joined the group first.
    pub(crate) fn is_divided(&self, group: &str) -> bool {
        let known = self.known.lock();
        known.dividing(group).next().is_some() && !known.is_handed_out(group)
    }

    /// Returns whether the client is registered as a consumer in `group`.
    pub(crate) fn is_member(&self, id: &str, group: &str) -> bool {
        let known = self.known.lock();
        known.by_id.peek(id).is_some_and(|client| client.profile.groups.contains_key(group))
    }

    /// Returns the client's start position for a queue without a committed offset. Returns `None`
    /// for broadcasting and non-push consumers, which do not share the queues or do not commit
    /// their offsets.
    pub(crate) fn start(&self, id: &str, group: &str) -> Option<Start> {
        let known = self.known.lock();
        let member = known.by_id.peek(id)?.profile.groups.get(group)?;
        (member.pushes && !member.broadcasts).then_some(member.start)
    }

    /// Returns whether `id` is a remoting client that consumes from `group` with pop.
    pub(crate) fn is_handed(&self, id: &str, group: &str) -> bool {
        self.known.lock().by_id.peek(id).is_some_and(|client| client.is_handed(group))
    }

    /// Returns whether the group consumes with pop. Returns `false` if a remoting client that uses
    /// client-side rebalancing joined the group first.
    pub(crate) fn is_handed_out(&self, group: &str) -> bool {
        self.known.lock().is_handed_out(group)
    }

    /// Returns the newest filter for `topic` among the group's registered remoting members.
    pub(crate) fn filter(&self, group: &str, topic: &str) -> Option<TopicFilter> {
        self.known.lock().filter(group, topic)
    }

    /// Waits until the group's registered filter for `topic` differs from `known`.
    pub(crate) async fn until_other_filter(&self, group: &str, topic: &str, known: &TopicFilter) {
        let mut changes = self.filter_signal(group).subscribe();
        while self.filter(group, topic).is_none_or(|now| now.wants_the_same(known)) {
            tokio::time::sleep(FILTERS_PAUSE).await;
            // This cannot fail, because `self` owns the sender.
            let _ = changes.changed().await;
        }
    }

    /// Queues a membership change notification for the members of `groups`.
    pub(crate) fn note_changed(&self, mut groups: BTreeSet<String>) {
        // Only groups that use client-side rebalancing need the notification.
        groups.retain(|group| self.is_divided(group));
        if !groups.is_empty() {
            self.changed.send_modify(|changed| changed.extend(groups));
        }
    }

    /// Waits until at least one group has a pending change notification.
    pub(crate) async fn changed(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.changed.subscribe().wait_for(|changed| !changed.is_empty()).await;
    }

    pub(crate) fn take_changed(&self) -> BTreeSet<String> {
        self.changed.send_replace(BTreeSet::new())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::ClientKind;
    use super::super::profile::profile;
    use super::*;

    #[test]
    fn a_classic_client_is_a_member_while_it_is_connected_to_any_node() {
        let clients = Clients::new(Arc::default());
        let classic = || profile(ClientKind::Classic, &["g"]);
        let members = || clients.members("g").len();
        for node_id in [2, 3] {
            clients.introduce("c", classic(), Some(node_id)).unwrap();
        }
        assert_eq!(clients.introduce("c", classic(), None), Ok(BTreeSet::new()), "no change");
        assert_eq!(clients.disconnected("c", Some(2)), BTreeSet::new());
        assert_eq!(members(), 1);
        assert_eq!(Vec::from_iter(clients.disconnected("c", Some(3))), ["g"]);
        assert_eq!((members(), clients.known.lock().classic_of_group.0.len()), (0, 0));
    }

    #[test]
    fn a_node_that_leads_again_forgets_who_left_meanwhile() {
        let clients = Clients::new(Arc::default());
        let introduce =
            |id| clients.introduce(id, profile(ClientKind::Classic, &["g"]), Some(2)).unwrap();
        introduce("gone");
        introduce("stays");
        clients.told_since(7);
        introduce("stays");
        assert_eq!(Vec::from_iter(clients.all_introduced(7, 2)), ["g"]);
        assert_eq!(clients.members("g"), ["stays"]);
    }

    #[test]
    fn a_member_that_comes_or_goes_leaves_what_is_known_of_newer_filters() {
        let clients = Clients::new(Arc::default());
        let come = |id: &str, version| {
            let mut profile = profile(ClientKind::Classic, &["g"]);
            let filter = TopicFilter { version, ..Default::default() };
            profile.groups.get_mut("g").unwrap().filters.insert("t".to_owned(), filter);
            clients.introduce(id, profile, Some(2)).unwrap();
        };
        let known = || {
            let known = clients.known.lock();
            Some(known.filters.get("g")?.get("t")?.version)
        };
        let asked = || clients.filter("g", "t").unwrap().version;
        come("a", 5);
        assert_eq!((asked(), known()), (5, Some(5)));
        come("b", 3);
        assert_eq!(known(), Some(5));
        come("c", 7);
        assert_eq!(known(), Some(7));
        clients.remove("b");
        assert_eq!(known(), Some(7));
        clients.remove("c");
        assert_eq!((known(), asked()), (None, 5));
        clients.remove("a");
        assert!(clients.known.lock().filters.is_empty());
    }

    #[test]
    fn a_client_of_the_other_protocol_does_not_stop_a_group() {
        let kinds = [ClientKind::PushConsumer, ClientKind::Classic];
        for (first, second) in [(0, 1), (1, 0)] {
            let clients = Clients::new(Arc::default());
            for (since_ms, kind) in [(1, kinds[first]), (2, kinds[second])] {
                let mut profile = profile(kind, &["g"]);
                profile.groups.get_mut("g").unwrap().since_ms = since_ms;
                clients.introduce(kind.name(), profile.clone(), Some(2)).unwrap();
                // Another node reports the same client with a later join time.
                profile.groups.get_mut("g").unwrap().since_ms = 9;
                clients.introduce(kind.name(), profile, Some(3)).unwrap();
            }
            let is = || (clients.is_divided("g"), clients.is_handed_out("g"));
            assert_eq!(is(), (first == 1, first == 0));
            clients.remove(kinds[first].name());
            assert_eq!(is(), (first == 0, first == 1), "the remaining member sets the mode");
        }
    }

    #[test]
    fn a_list_of_members_has_the_filters_once_and_a_new_member_wakes_no_other_group() {
        let clients = Clients::new(Arc::default());
        let [own, other] = ["g", "other"].map(|group| clients.filter_signal(group).subscribe());
        for id in ["a", "b"] {
            let mut profile = profile(ClientKind::Classic, &["g"]);
            let filters = &mut profile.groups.get_mut("g").unwrap().filters;
            filters.insert("t".to_owned(), TopicFilter::default());
            clients.introduce(id, profile, Some(2)).unwrap();
        }
        let listed = clients.consumers("g").into_iter();
        assert_eq!(Vec::from_iter(listed.map(|(_, it)| it.groups["g"].filters.len())), [1, 0]);
        assert!(own.has_changed().unwrap() && !other.has_changed().unwrap());
    }

    #[test]
    fn a_classic_member_that_is_handed_messages_has_no_queues() {
        let clients = Clients::new(Arc::default());
        let mut handed = profile(ClientKind::Classic, &["g"]);
        clients.introduce("c", handed.clone(), Some(2)).unwrap();
        let is = || (clients.is_divided("g"), clients.is_handed_out("g"));
        assert_eq!(is(), (true, false));
        handed.groups.get_mut("g").unwrap().receives = true;
        clients.introduce("c", handed, Some(2)).unwrap();
        assert_eq!(is(), (false, true));
        // A heartbeat through another node lacks the pop flag and must not clear it.
        clients.introduce("c", profile(ClientKind::Classic, &["g"]), Some(3)).unwrap();
        assert_eq!((is(), clients.members("g").len()), ((false, true), 0));
    }
}
