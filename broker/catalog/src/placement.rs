//! Chooses the broker group of a new topic.

use raftmq_core::node::Node;

/// The size of a broker group's log that counts as much as one more topic.
const BYTES_PER_TOPIC: u64 = 1 << 30;

/// Returns the `member_id` of the least loaded broker group, or `None` if all are draining. Running
/// ones come first.
pub(crate) fn choose(node: &Node) -> Option<u64> {
    let listed = node.listing().unwrap_or_default().broker_groups;
    let state = node.state.read();
    let catalog = &state.catalog;
    let members = catalog.header.members.iter().filter(|member| !member.is_draining);
    let chosen = members.min_by_key(|member| {
        let is_remote = member.member_id != catalog.local_member_id;
        let route = listed.iter().find(|route| route.broker_group_id == member.broker_group_id);
        let bytes = route.map_or(0, |route| route.log_bytes);
        let load = catalog.topic_count(member.member_id) as u64 + bytes / BYTES_PER_TOPIC;
        (is_remote && route.is_none(), load, is_remote)
    });
    chosen.map(|member| member.member_id)
}
