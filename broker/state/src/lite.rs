//! Lite topics: named queues of a parent topic that are created on first use. A parent may have
//! hundreds of thousands, and clients subscribe to them by name.
//!
//! A lite topic is a queue whose ID is at least [`FIRST_LITE_QUEUE_ID`], so index entries, cursors,
//! deliveries and receipts work as for any other queue. Each lite topic costs about 200 bytes in
//! the maps of this module, and only its name on disk.
//!
//! Invariants:
//!
//! - The ID of an existing lite topic is never assigned to another lite topic of the same parent.
//! - Every subscription appears in both maps of `LiteConsumerState`, and is added through
//!   [`ConsumerStates`](crate::Consumptions).
//!
//! `apply` persists lite topics and enforces quotas. The leader's dispatchers choose which
//! subscriber receives which message.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use raftmq_proto::raftmq as wire;

use crate::Queue;
use crate::QueueCursor;

/// The lowest queue ID of a lite topic. All regular queues have lower IDs.
pub const FIRST_LITE_QUEUE_ID: u32 = 1 << 24;

/// The default limit on lite topics per parent topic. This many take 40 MB of memory on every node.
pub const LITE_TOPICS_DEFAULT: u32 = 200_000;

/// The default limit on the number of lite topics that one client subscribes to.
pub const LITE_SUBSCRIPTIONS_DEFAULT: u32 = 2_000;

/// The time for which an empty lite topic without subscribers is retained after its last use.
pub const EMPTY_LITE_TOPIC_TTL_MS: u64 = 3_600_000;

/// Returns the maximum number of lite topics that `topic` may have.
pub fn lite_topics_max(topic: &wire::TopicRecord) -> u32 {
    match topic.lite_topics_max {
        0 => LITE_TOPICS_DEFAULT,
        max => max,
    }
}

/// Returns the maximum number of lite topics per parent that a client of `group` may subscribe to.
pub fn lite_subscriptions_max(group: &wire::GroupRecord) -> u32 {
    match group.lite_subscriptions_max {
        0 => LITE_SUBSCRIPTIONS_DEFAULT,
        max => max,
    }
}

/// Returns whether a queue ID belongs to a lite topic.
pub fn is_lite(queue_id: u32) -> bool {
    queue_id >= FIRST_LITE_QUEUE_ID
}

/// The lite topics of one parent topic.
#[derive(Clone, Debug, Default)]
pub struct LiteTopics {
    by_id: BTreeMap<u32, LiteTopic>,
    ids: BTreeMap<Arc<str>, u32>,
}

/// A lite topic and the queue that backs it.
#[derive(Clone, Debug)]
pub struct LiteTopic {
    pub name: Arc<str>,
    pub queue: Queue,
    /// The leader's timestamp at its creation or last message.
    pub touched_ms: u64,
}

impl LiteTopics {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn get(&self, queue_id: u32) -> Option<&LiteTopic> {
        self.by_id.get(&queue_id)
    }

    pub(crate) fn queue_mut(&mut self, queue_id: u32) -> Option<&mut Queue> {
        self.by_id.get_mut(&queue_id).map(|lite| &mut lite.queue)
    }

    pub fn id(&self, name: &str) -> Option<u32> {
        self.ids.get(name).copied()
    }

    /// Iterates over the lite topics and their queue IDs in name order, starting at `name`.
    pub fn iter_from_name<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (u32, &'a LiteTopic)> + use<'a> {
        let from = self.ids.range::<str, _>((Bound::Included(name), Bound::Unbounded));
        from.filter_map(|(_, id)| Some((*id, self.by_id.get(id)?)))
    }

    /// Iterates over the lite topics in queue ID order, starting at `queue_id`.
    pub fn iter_from(&self, queue_id: u32) -> impl Iterator<Item = (u32, &LiteTopic)> {
        self.by_id.range(queue_id..).map(|(id, lite)| (*id, lite))
    }

    /// Returns the next ID after `last` that this parent does not use. `last` is the most recently
    /// assigned ID across all parents.
    pub(super) fn next_id(&self, last: u32) -> u32 {
        let mut id = last;
        loop {
            // IDs wrap around after about four billion lite topics.
            id = id.wrapping_add(1).max(FIRST_LITE_QUEUE_ID);
            if !self.by_id.contains_key(&id) {
                return id;
            }
        }
    }

    pub fn insert(&mut self, queue_id: u32, name: &str, touched_ms: u64) {
        let name: Arc<str> = name.into();
        self.ids.insert(name.clone(), queue_id);
        let lite = LiteTopic { name, queue: Queue::default(), touched_ms };
        self.by_id.insert(queue_id, lite);
    }

    pub fn remove(&mut self, queue_id: u32) {
        if let Some(lite) = self.by_id.remove(&queue_id) {
            self.ids.remove(&lite.name);
        }
    }

    /// Records that a message was appended to a lite topic at `time_ms`.
    pub fn touch(&mut self, queue_id: u32, time_ms: u64) {
        if let Some(lite) = self.by_id.get_mut(&queue_id) {
            lite.touched_ms = lite.touched_ms.max(time_ms);
        }
    }
}

/// The cursors and subscriptions of one consumer group in the lite topics of one parent.
#[derive(Clone, Debug, Default)]
pub struct LiteConsumerState {
    /// The cursors of the lite topics that the group has ever subscribed to, by queue ID.
    pub cursors: BTreeMap<u32, QueueCursor>,
    members: BTreeMap<Arc<str>, BTreeSet<u32>>,
    subscribers: BTreeMap<u32, BTreeSet<Arc<str>>>,
    /// The total number of subscriptions of all members.
    pub(super) subscription_count: usize,
}

impl LiteConsumerState {
    /// Returns the queue IDs of the lite topics that a client subscribes to.
    pub fn subscriptions(&self, client_id: &str) -> Option<&BTreeSet<u32>> {
        self.members.get(client_id)
    }

    /// Iterates over the subscribers of a lite topic, in client ID order.
    pub fn subscribers(&self, queue_id: u32) -> impl Iterator<Item = &Arc<str>> {
        self.subscribers.get(&queue_id).into_iter().flatten()
    }

    pub fn subscriber_count(&self, queue_id: u32) -> usize {
        self.subscribers.get(&queue_id).map_or(0, BTreeSet::len)
    }

    /// Iterates over the subscribed clients, each with the queue IDs of its lite topics.
    pub fn members(&self) -> impl Iterator<Item = (&Arc<str>, &BTreeSet<u32>)> {
        self.members.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.cursors.is_empty() && self.members.is_empty()
    }

    pub(super) fn subscribe(&mut self, client_id: &str, queue_id: u32) {
        let existing = self.members.get_key_value(client_id).map(|(existing, _)| existing.clone());
        let client_id = existing.unwrap_or_else(|| client_id.into());
        let is_new = self.members.entry(client_id.clone()).or_default().insert(queue_id);
        self.subscription_count += usize::from(is_new);
        self.subscribers.entry(queue_id).or_default().insert(client_id);
    }

    pub(super) fn unsubscribe(&mut self, client_id: &str, queue_id: u32) {
        if let Some(subscribed) = self.members.get_mut(client_id) {
            self.subscription_count -= usize::from(subscribed.remove(&queue_id));
            if subscribed.is_empty() {
                self.members.remove(client_id);
            }
        }
        if let Some(subscribers) = self.subscribers.get_mut(&queue_id) {
            subscribers.remove(client_id);
            if subscribers.is_empty() {
                self.subscribers.remove(&queue_id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_are_indexed_by_client_and_by_queue() {
        let mut lite = LiteConsumerState::default();
        lite.subscribe("c", 1);
        lite.subscribe("d", 1);
        lite.subscribe("c", 2);
        assert_eq!(
            lite.subscribers(1).map(|client_id| &**client_id).collect::<Vec<_>>(),
            ["c", "d"]
        );
        assert_eq!(lite.subscriptions("c"), Some(&BTreeSet::from([1, 2])));
        lite.unsubscribe("c", 1);
        lite.unsubscribe("d", 1);
        assert_eq!(lite.subscriber_count(1), 0);
        assert_eq!(lite.members().count(), 1);
    }
}
