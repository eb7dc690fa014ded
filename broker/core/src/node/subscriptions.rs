//! Finds the members of broadcasting groups, and supports the management of subscriptions.
//!
//! A subscription is one consumer group's interest in one topic, and is stored as its consumer state.
//! In a broadcasting group, each member has its own subscriptions, in an ephemeral consumer group.

use std::sync::Arc;

use raftmq_proto::ids::{GroupId, GroupTopic};
use raftmq_proto::{ClientKey, raftmq as wire};

use super::Node;
use super::remote_consumers::is_newer_topic;
use crate::metrics::SeriesKey;

impl Node {
    /// If `group_id` is the ephemeral consumer group of a broadcasting client, returns the broadcasting
    /// group and the client's ID.
    pub fn broadcast_member(&self, group_id: GroupId) -> Option<(GroupId, String)> {
        let state = self.state.read();
        let lease = state.member_lease(group_id)?;
        let client_id = ClientKey::id_of(&lease.renewed_by).to_owned();
        Some((state.group(&lease.member_of)?.id(), client_id))
    }

    /// Returns the subscriptions of the members of a broadcasting group.
    pub(super) fn member_subscriptions(&self, group_id: GroupId) -> Vec<GroupTopic> {
        let (name, lease_ids): (String, Vec<u64>) = {
            let state = self.state.read();
            let group = state.groups.get(&group_id).filter(|group| group.settings().broadcasts());
            let Some(group) = group else { return Vec::new() };
            (group.name.clone(), state.claims.lease_ids().collect())
        };
        self.state.flat_map_in_steps(&lease_ids, |state, lease_id| {
            let lease = state.claims.lease(*lease_id).filter(|lease| lease.member_of == name);
            let own = lease.and_then(|lease| state.group(&lease.group));
            own.into_iter()
                .flat_map(|own| state.consumer_states.ids_for_group(own.id()))
                .collect::<Vec<_>>()
        })
    }

    /// Returns the start position of a new subscription if its consumer group starts at the latest
    /// message. Any other start position means the same at all times and in all broker groups.
    pub fn relative_start(&self, ids: GroupTopic) -> Option<wire::Start> {
        let state = self.state.read();
        let group = state.groups.get(&ids.group)?;
        let start =
            group.settings().start.filter(|start| start.kind() == wire::start::Kind::Latest)?;
        let is_newer = is_newer_topic(group, &state.topics.get(&ids.topic)?.record);
        Some(if is_newer { wire::Start::default() } else { start })
    }

    /// Counts the unconsumed messages of a subscription that an operator has skipped.
    pub fn count_skipped(&self, ids: GroupTopic, count: u64) {
        if count > 0 {
            self.counters
                .add(SeriesKey::consumed(ids), &[("raftmq_skipped_messages_total", count)]);
        }
    }

    /// Discards what this node has cached about a subscription that was deleted.
    pub fn forget_subscription(&self, ids: GroupTopic) {
        self.dispatchers.remove(ids);
        let mut pairs = self.cluster_view.remote_consumers.pairs.lock();
        Arc::make_mut(&mut *pairs).remove(&ids);
    }
}
