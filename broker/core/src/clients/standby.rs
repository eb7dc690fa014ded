//! The followers' copies of the consumer group members that are connected to only one node.
//!
//! A new leader learns the members from the nodes that they are connected to. Behind a load
//! balancer, a member whose node has failed reconnects within seconds, but Java 4 and Go clients
//! identify themselves only in their next heartbeat, up to 30 s later. Until then their pulls would
//! have no filter, and the other members would take their queues.
//!
//! The leader therefore copies these members to its followers whenever their consumer group changes.
//! The next leader registers the copies as reports of [`STANDBY_NODE`], which expire like those of
//! an unreachable node.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClientRegistry, Profile};

/// The reporting node of a registered copy. No member of a broker group has this ID.
pub(crate) const STANDBY_NODE: u64 = 0;

/// The members of consumer groups, by group name. Each has its encoded `ClientKey`, and a profile
/// that is restricted to that group. An empty list deletes the copy of a group.
pub(crate) type StandbyMembers = BTreeMap<String, Vec<(String, Profile)>>;

impl ClientRegistry {
    /// Updates the copies of `groups` on the leader of `term`, and returns them for its followers.
    pub(crate) fn copy_members(&self, term: u64, groups: &BTreeSet<String>) -> StandbyMembers {
        // A new leader must register its copies before it replaces them.
        self.begin_client_lists(term);
        let mut copies = StandbyMembers::new();
        for group in groups {
            // Lock once per client, because every request contends for the lock.
            let copy = |id: String| {
                let index = self.index.lock();
                let profile = &index.by_id.peek(&id)?.profile;
                let member =
                    profile.groups.get(group).filter(|_| profile.options.has_one_address)?;
                Some((id, profile.with_groups([(group.clone(), member.clone())].into())))
            };
            let members: Vec<_> =
                self.rebalancing_members(group).into_iter().filter_map(copy).collect();
            if !members.is_empty() || self.has_standby(group) {
                copies.insert(group.clone(), members);
            }
        }
        self.store_standby(copies.clone());
        copies
    }

    /// Replaces this node's copies of the given consumer groups.
    pub(crate) fn store_standby(&self, copies: StandbyMembers) {
        let mut standby = self.standby.lock();
        for (group, members) in copies {
            if members.is_empty() {
                standby.remove(&group);
            } else {
                standby.insert(group, members);
            }
        }
    }

    /// Discards this node's copies. A follower calls this before it requests new ones from its leader.
    pub(crate) fn clear_standby(&self) {
        self.standby.lock().clear();
    }

    pub(super) fn has_standby(&self, group: &str) -> bool {
        self.standby.lock().contains_key(group)
    }

    /// Returns the consumer groups of which this node has a copy.
    pub(super) fn standby_groups(&self) -> BTreeSet<String> {
        self.standby.lock().keys().cloned().collect()
    }

    /// Registers the copied members that are not connected to this node, which has become the leader.
    pub(super) fn register_standby(&self) {
        let copies: Vec<_> = self.standby.lock().values().flatten().cloned().collect();
        let mut profiles = BTreeMap::<String, Profile>::new();
        for (id, mut profile) in copies {
            if let Some(other_groups) = profiles.remove(&id) {
                profile.groups.extend(other_groups.groups);
            }
            profiles.insert(id, profile);
        }
        for (id, profile) in profiles.into_iter().filter(|(id, _)| !self.is_connected(id)) {
            // If the registry is full, the client is registered at its next heartbeat.
            let _ = self.register(&id, profile, Some(STANDBY_NODE));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::clients::{TestClient, test_profile};

    fn registry() -> ClientRegistry {
        ClientRegistry::new(Arc::default())
    }

    fn balanced(groups: &[&str]) -> Profile {
        let mut profile = test_profile(TestClient::Remoting, groups);
        profile.options.has_one_address = true;
        profile
    }

    /// Returns a leader that knows the balanced client `c` through node 3, and its follower.
    fn leader_and_follower() -> (ClientRegistry, ClientRegistry) {
        let leader = registry();
        let follower = registry();
        let direct = test_profile(TestClient::Remoting, &["g"]);
        leader.heartbeat("direct", direct, Some(3)).unwrap();
        let changed = leader.heartbeat("c", balanced(&["g", "h"]), Some(3)).unwrap();
        follower.store_standby(leader.copy_members(1, &changed));
        (leader, follower)
    }

    #[test]
    fn next_leader_knows_a_balanced_member_although_its_node_has_restarted() {
        let (_, follower) = leader_and_follower();
        assert!(follower.rebalancing_members("g").is_empty());
        follower.complete_client_list(2, 3);
        for group in ["g", "h"] {
            assert_eq!(follower.rebalancing_members(group), ["c"]);
        }
    }

    #[test]
    fn copy_ends_when_the_member_is_seen_again() {
        for has_heartbeat in [false, true] {
            let (_, follower) = leader_and_follower();
            follower.begin_client_lists(2);
            if has_heartbeat {
                follower.heartbeat("c", balanced(&["g", "h"]), Some(1)).unwrap();
            }
            assert_eq!(follower.disconnected("c", Some(1)).len(), 2);
        }
    }

    #[test]
    fn departure_of_the_last_member_is_copied() {
        let (leader, follower) = leader_and_follower();
        leader.mark_changed(leader.disconnected("c", Some(3)));
        follower.store_standby(leader.copy_members(1, &leader.take_changed()));
        assert!(follower.standby_groups().is_empty());
    }
}
