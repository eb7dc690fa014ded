//! Members of consumer groups: who they are, how they read, and that they have changed.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use super::Clients;
use super::Member;
use super::Profile;
use super::Start;
use super::TopicFilter;
use super::known::Client;

/// Many members of a group may say within a moment how they read a topic.
const FILTERS_PAUSE: Duration = Duration::from_secs(1);

impl Clients {
    fn ids_of_group(&self, group: &str) -> Vec<String> {
        let known = self.known.lock();
        known.others(group).chain(known.classic(group)).map(|(id, _)| id.clone()).collect()
    }

    /// The clients of a consumer group, by id.
    pub(crate) fn of_group(&self, group: &str) -> Vec<(String, Client)> {
        // One by one, since everybody waits and they may have said much.
        let client = |id: String| {
            let client = self.known.lock().by_id.peek(&id)?.clone();
            Some((id, client))
        };
        self.ids_of_group(group).into_iter().filter_map(client).collect()
    }

    /// The same with what they say about this group only. All subscribe to the same, so only the first has its filters.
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

    /// The consumer groups whose classic members subscribe to a topic, as far as this node knows.
    pub(crate) fn groups_of_topic(&self, topic: &str) -> Vec<String> {
        let mut groups = Vec::from_iter(self.known.lock().classic_of_group.0.keys().cloned());
        // One by one, since everybody waits. All members of a group subscribe to the same.
        groups.retain(|group| {
            let known = self.known.lock();
            let member = known.classic(group).next();
            let member = member.and_then(|(_, client)| client.profile.groups.get(group));
            member.is_some_and(|member| member.filters.contains_key(topic))
        });
        groups
    }

    /// The classic clients with a producer in this group, or in any without a name, by id.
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

    /// Ids of the living members that divide the queues of a consumer group, in order.
    pub(crate) fn members(&self, group: &str) -> Vec<String> {
        self.known.lock().dividing(group).map(|(id, _)| id.clone()).collect()
    }

    /// Whether classic clients divide the queues of the group. Not if the broker handed its messages to others before
    /// they came.
    pub(crate) fn is_divided(&self, group: &str) -> bool {
        let known = self.known.lock();
        known.dividing(group).next().is_some() && !known.is_handed_out(group)
    }

    /// Whether the client has said that it consumes in the group.
    pub(crate) fn is_member(&self, id: &str, group: &str) -> bool {
        let known = self.known.lock();
        known.by_id.peek(id).is_some_and(|client| client.profile.groups.contains_key(group))
    }

    /// Where the client begins in a queue of which the group has no offset. `None`: it does not divide the queues of the
    /// group with other members, or does not commit how far it is in them.
    pub(crate) fn start(&self, id: &str, group: &str) -> Option<Start> {
        let known = self.known.lock();
        let member = known.by_id.peek(id)?.profile.groups.get(group)?;
        (member.pushes && !member.broadcasts).then_some(member.start)
    }

    /// Whether this is a classic client to which the broker hands messages of the group.
    pub(crate) fn is_handed(&self, id: &str, group: &str) -> bool {
        self.known.lock().by_id.peek(id).is_some_and(|client| client.is_handed(group))
    }

    /// Whether the broker hands the messages of the group to its members. Not if classic clients divided its queues
    /// before these came.
    pub(crate) fn is_handed_out(&self, group: &str) -> bool {
        self.known.lock().is_handed_out(group)
    }

    /// With which filter a member of the group that is known here reads a topic.
    pub(crate) fn filter(&self, group: &str, topic: &str) -> Option<TopicFilter> {
        self.known.lock().filter(group, topic)
    }

    /// Resolves when the group reads a topic with another filter than this one, as far as this node knows.
    pub(crate) async fn until_other_filter(&self, group: &str, topic: &str, known: &TopicFilter) {
        let mut changes = self.filter_signal(group).subscribe();
        while self.filter(group, topic).is_none_or(|now| now.wants_the_same(known)) {
            tokio::time::sleep(FILTERS_PAUSE).await;
            // An error would mean that this is gone.
            let _ = changes.changed().await;
        }
    }

    /// The members of these consumer groups are to be told that their group has changed.
    pub(crate) fn note_changed(&self, mut groups: BTreeSet<String>) {
        // The others do not share queues.
        groups.retain(|group| self.is_divided(group));
        if !groups.is_empty() {
            self.changed.send_modify(|changed| changed.extend(groups));
        }
    }

    /// Resolves when there are groups to tell.
    pub(crate) async fn changed(&self) {
        // An error would mean that this is gone.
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
        assert_eq!(clients.introduce("c", classic(), None), Ok(BTreeSet::new()), "nothing new");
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
                // Another node hears of it later.
                profile.groups.get_mut("g").unwrap().since_ms = 9;
                clients.introduce(kind.name(), profile, Some(3)).unwrap();
            }
            let is = || (clients.is_divided("g"), clients.is_handed_out("g"));
            assert_eq!(is(), (first == 1, first == 0));
            clients.remove(kinds[first].name());
            assert_eq!(is(), (first == 0, first == 1), "the others have it now");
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
        // Its heartbeat to another node does not say it.
        clients.introduce("c", profile(ClientKind::Classic, &["g"]), Some(3)).unwrap();
        assert_eq!((is(), clients.members("g").len()), ((false, true), 0));
    }
}
