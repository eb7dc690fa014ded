//! Remembers the filters of remoting members that have left, so that a pull does not skip their messages.
//!
//! `shared_filters` stores the filters of a group whose members differ. A stored filter without a live member is absent.

use raftmq_proto::raftmq as wire;
use raftmq_state::{ConsumerState, Rules};

use crate::node::Node;
use crate::request::queue::find_consumer;

/// Returns whether the broker remembers the filters of the members that leave a subscription. A single stored
/// filter belongs to a consumer that pops, because the filters of members that pull are stored only if they differ.
pub(super) fn are_kept(node: &Node, consumer: &ConsumerState) -> bool {
    (consumer.subscriptions.len() > 1 || !consumer.absent_filters.is_empty())
        && Rules::of_group(&node.raft).keeps_unconsumed
        && !node.settings().expire_unconsumed()
}

/// Returns the filters that the members of a group use or have used, unless they were all equal.
pub(crate) fn remembered(node: &Node, group: &str, topic: &str) -> Vec<wire::FilterExpression> {
    let state = node.state.read();
    let consumer = find_consumer(&state, group, topic);
    consumer.filter(|consumer| are_kept(node, consumer)).map_or_else(Vec::new, |consumer| {
        [&consumer.subscriptions[..], &consumer.absent_filters].concat()
    })
}
