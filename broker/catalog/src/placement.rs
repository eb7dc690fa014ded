//! Chooses the broker groups of a new topic.

use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;

/// The number of broker groups that a topic gets by default, unless it is FIFO or compacted.
pub const BROKER_GROUPS_DEFAULT: usize = 4;
/// The size of a broker group's log that counts as much as one more topic.
const BYTES_PER_TOPIC: u64 = 1 << 30;

/// Returns the sorted `member_id` of the least loaded broker groups. Running ones come first.
/// With `includes_local`, this broker group is among them, unless it is draining.
pub(crate) fn choose(node: &Node, topic: &wire::TopicSettings, includes_local: bool) -> Vec<u64> {
    let listed = node.listing().unwrap_or_default().broker_groups;
    let state = node.state.read();
    let catalog = &state.catalog;
    let mut members: Vec<_> =
        catalog.header.members.iter().filter(|member| !member.is_draining).collect();
    members.sort_by_cached_key(|member| {
        let is_remote = member.member_id != catalog.local_member_id;
        let route = listed.iter().find(|route| route.broker_group_id == member.broker_group_id);
        let bytes = route.map_or(0, |route| route.log_bytes);
        let load = catalog.topic_count(member.member_id) as u64 + bytes / BYTES_PER_TOPIC;
        (includes_local && is_remote, is_remote && route.is_none(), load, is_remote)
    });
    members.truncate(if topic.is_ordered() { 1 } else { BROKER_GROUPS_DEFAULT });
    let mut placement: Vec<_> = members.iter().map(|member| member.member_id).collect();
    placement.sort_unstable();
    placement
}
