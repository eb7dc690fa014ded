//! How a FIFO or compacted topic gets more queues and keeps the order of its message groups.
//!
//! Each new queue takes half of the message groups of one older queue, its parent (linear hashing). The topic records where
//! the parent ended at that moment. A consumer group that keeps order reads the new queue only after it has consumed the
//! parent up to there.

use std::iter;

use raftmq_proto::raftmq as wire;

use super::Consumption;
use super::Topic;

/// The queues of a topic that take message groups.
#[derive(Clone, Copy)]
pub(crate) struct Splits<'a> {
    /// Queues that the topic was created with. They have no parent.
    first_count: u32,
    /// For each further queue, where its parent ended.
    offsets: &'a [u64],
}

impl<'a> Splits<'a> {
    pub(crate) fn of(topic: &'a wire::TopicRecord) -> Self {
        let first_count = match topic.message_group_queue_count {
            0 => topic.queue_count,
            count => count,
        };
        Self { first_count, offsets: &topic.split_offsets }
    }

    pub(crate) fn queue_count(self) -> u32 {
        self.first_count + self.offsets.len() as u32
    }

    /// The queue of the message group with this hash.
    pub(crate) fn queue(self, hash: u64) -> u32 {
        let count = self.queue_count();
        let size = self.round(count);
        match (hash % u64::from(2 * size)) as u32 {
            queue_id if queue_id < count => queue_id,
            queue_id => queue_id - size,
        }
    }

    /// The queue from which this one takes its message groups.
    pub(crate) fn parent(self, queue_id: u32) -> Option<u32> {
        (queue_id >= self.first_count).then(|| queue_id - self.round(queue_id))
    }

    /// Whether a new queue waits for the message at this offset.
    pub(crate) fn is_awaited(self, queue_id: u32, offset: u64) -> bool {
        if self.offsets.is_empty() {
            return false;
        }
        let sizes = iter::successors(Some(self.first_count), |size| size.checked_mul(2));
        let children =
            sizes.filter(|size| *size > queue_id).map(|size| size.saturating_add(queue_id));
        children.map_while(|child| self.offset(child)).any(|end| offset < end)
    }

    /// Where the parent ended when this queue was split from it.
    fn offset(self, queue_id: u32) -> Option<u64> {
        self.offsets.get(queue_id.checked_sub(self.first_count)? as usize).copied()
    }

    /// The first count, doubled as often as that stays within `count`, which is no less than it.
    fn round(self, count: u32) -> u32 {
        self.first_count << (count / self.first_count).ilog2()
    }
}

impl Topic {
    /// Whether a consumer group has yet to consume earlier messages of the message groups of this queue, in other queues.
    pub(crate) fn waits_for_parent(&self, own: Option<&Consumption>, queue_id: u32) -> bool {
        let splits = Splits::of(&self.record);
        let split = |child| Some((splits.offset(child)?, splits.parent(child)?));
        iter::successors(split(queue_id), |(_, parent)| split(*parent)).any(|(end, parent)| {
            let consumed = own.and_then(|it| it.progress(parent)).map(|it| it.commit_offset());
            consumed.unwrap_or(0).max(self.queues[parent as usize].min) < end
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_group_moves_only_from_the_parent_to_the_new_queue() {
        let offsets = [1; 40];
        for (first_count, hash) in (1..=5).flat_map(|count| (1..500).map(move |it| (count, it))) {
            let splits = |added| Splits { first_count, offsets: &offsets[..added] };
            assert_eq!(u64::from(splits(0).queue(hash)), hash % u64::from(first_count));
            for added in 1..offsets.len() {
                let (before, after) = (splits(added - 1), splits(added));
                let (from, to) = (before.queue(hash), after.queue(hash));
                if from != to {
                    assert_eq!((to, after.parent(to)), (before.queue_count(), Some(from)));
                    assert!(after.is_awaited(from, 0) && !after.is_awaited(from, 1));
                }
            }
        }
    }
}
