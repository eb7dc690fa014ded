//! Counts the messages that a consumer group would receive, for previews.

use std::ops::Range;

use raftmq_core::node::Node;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_state as state;

/// The maximum number of index entries that one preview examines.
const ENTRIES_MAX: u64 = 1_000_000;

/// Counts messages for one preview, and knows whether its counts are exact. Its methods block.
pub(super) struct Counter<'a> {
    node: &'a Node,
    remaining_entries: u64,
    /// Whether a count may be too high.
    pub(super) is_upper_bound: bool,
}

impl<'a> Counter<'a> {
    pub(super) fn new(node: &'a Node) -> Self {
        Self { node, remaining_entries: ENTRIES_MAX, is_upper_bound: false }
    }

    /// Counts the messages at `offsets` that are meant for a consumer group. It evaluates no filter and no time
    /// to live, because both can decide otherwise until the delivery.
    pub(super) fn count(
        &mut self,
        ids: GroupTopic,
        queue_id: QueueId,
        offsets: Range<QueueOffset>,
    ) -> u64 {
        let length = offsets.end.distance_from(offsets.start);
        if length == 0 {
            return 0;
        }
        let Some(remaining) = self.remaining_entries.checked_sub(length) else {
            self.is_upper_bound = true;
            return length;
        };
        self.remaining_entries = remaining;
        let recipient = self.node.state.read().dead_letter_owner(ids.group);
        let mut count = 0;
        let mut may_expire = false;
        let Range { start, end } = offsets;
        state::index_entries(
            self.node.raft.store(),
            ids.topic,
            queue_id,
            start,
            end,
            |_, entry| {
                count += u64::from(entry.is_for(recipient));
                may_expire |= entry.expires_at.get() > 0;
                true
            },
        );
        self.is_upper_bound |= count > 0 && (may_expire || self.may_filter(ids));
        count
    }

    /// Returns whether the consumer group has a filter for the topic, or has never stated that it has none.
    fn may_filter(&self, ids: GroupTopic) -> bool {
        let state = self.node.state.read();
        let Some(consumer) = state.consumer_states.get(&ids) else { return true };
        !consumer.subscriptions.iter().any(|filter| matches!(filter.expression.trim(), "" | "*"))
    }
}
