//! Adds queues to a FIFO or compacted topic while preserving the order within each message group.
//!
//! In a *split*, each new queue takes over half of the message groups of one older queue, its
//! parent (linear hashing). The topic records the parent's end offset at the time of the split. A
//! consumer group that is FIFO or that locks queues reads the new queue only after it has consumed
//! the parent up to that offset.

use std::iter;

use raftmq_proto::ids::{QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;

use crate::{ConsumerState, Topic};

/// The linear hashing layout that maps message groups to the queues of a topic.
#[derive(Clone, Copy)]
pub struct Splits<'a> {
    /// The number of queues that the topic was created with. These queues have no parent.
    initial_count: u32,
    /// For each added queue, the end offset of its parent at the time of the split.
    offsets: &'a [u64],
}

impl<'a> Splits<'a> {
    /// Returns the layout that results from the splits recorded in `topic`.
    pub fn new(topic: &'a wire::TopicRecord) -> Self {
        let initial_count = match topic.message_group_queue_count {
            0 => topic.queue_count,
            count => count,
        };
        Self { initial_count, offsets: &topic.split_offsets }
    }

    pub(crate) fn queue_count(self) -> u32 {
        self.initial_count + self.offsets.len() as u32
    }

    /// Returns the ID of the queue for the message group with this hash.
    pub fn queue(self, hash: u64) -> QueueId {
        let count = self.queue_count();
        let size = self.level_size(count);
        match (hash % u64::from(2 * size)) as u32 {
            queue_id if queue_id < count => QueueId(queue_id),
            queue_id => QueueId(queue_id - size),
        }
    }

    /// Returns the queue from which `queue_id` was split, or `None` for an initial queue.
    pub fn parent(self, QueueId(queue_id): QueueId) -> Option<QueueId> {
        (queue_id >= self.initial_count).then(|| QueueId(queue_id - self.level_size(queue_id)))
    }

    /// Returns whether the message at this offset must be consumed before a child queue can be
    /// read.
    pub(crate) fn blocks_child(self, QueueId(queue_id): QueueId, offset: QueueOffset) -> bool {
        if self.offsets.is_empty() {
            return false;
        }
        let sizes = iter::successors(Some(self.initial_count), |size| size.checked_mul(2));
        let children =
            sizes.filter(|size| *size > queue_id).map(|size| size.saturating_add(queue_id));
        children.map_while(|child| self.split_offset(QueueId(child))).any(|end| offset < end)
    }

    /// Returns the end offset of the parent at the time when `queue_id` was split from it.
    fn split_offset(self, queue_id: QueueId) -> Option<QueueOffset> {
        self.offsets
            .get(queue_id.get().checked_sub(self.initial_count)? as usize)
            .copied()
            .map(QueueOffset)
    }

    /// Returns the largest `initial_count * 2^n` that does not exceed `count`, which must be at
    /// least `initial_count`.
    fn level_size(self, count: u32) -> u32 {
        self.initial_count << (count / self.initial_count).ilog2()
    }
}

impl Topic {
    /// Returns whether a consumer group must first consume earlier messages of this queue's message
    /// groups in an ancestor queue.
    pub fn waits_for_parent(
        &self,
        consumer_state: Option<&ConsumerState>,
        queue_id: QueueId,
    ) -> bool {
        let splits = Splits::new(&self.record);
        let split = |child| Some((splits.split_offset(child)?, splits.parent(child)?));
        iter::successors(split(queue_id), |(_, parent)| split(*parent)).any(|(end, parent)| {
            let consumed = consumer_state
                .and_then(|state| state.cursor(parent))
                .map(|cursor| cursor.commit_offset());
            consumed.unwrap_or_default().max(self.queues[parent.index()].min) < end
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_group_moves_only_from_the_parent_to_the_new_queue() {
        let offsets = [1; 40];
        for (initial_count, hash) in
            (1..=5).flat_map(|count| (1..500).map(move |hash| (count, hash)))
        {
            let splits = |added| Splits { initial_count, offsets: &offsets[..added] };
            assert_eq!(u64::from(splits(0).queue(hash).get()), hash % u64::from(initial_count));
            for added in 1..offsets.len() {
                let before = splits(added - 1);
                let after = splits(added);
                let from = before.queue(hash);
                let to = after.queue(hash);
                if from != to {
                    assert_eq!((to, after.parent(to)), (QueueId(before.queue_count()), Some(from)));
                    assert!(
                        after.blocks_child(from, QueueOffset(0))
                            && !after.blocks_child(from, QueueOffset(1))
                    );
                }
            }
        }
    }
}
