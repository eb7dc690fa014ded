//! Lookups of the deleted topics that can still be restored.
//!
//! A *quarantined* topic is one that a broker group has set aside, because it has run on older or
//! restored data. It may hold the only copy of its messages, so it is never trimmed or purged.

use std::collections::BTreeSet;

use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;

use crate::{State, Topic};

/// The IDs of the deleted topics, each after its ID in the catalog.
#[derive(Debug, Default)]
pub(crate) struct DeletedIndex {
    purgeable: BTreeSet<(u64, TopicId)>,
    quarantined: BTreeSet<(u64, TopicId)>,
}

impl DeletedIndex {
    fn set_of(&mut self, topic: &wire::TopicRecord) -> &mut BTreeSet<(u64, TopicId)> {
        if topic.is_quarantined { &mut self.quarantined } else { &mut self.purgeable }
    }
}

impl State {
    /// Returns whether the deletion of `topic` keeps it for a restore.
    pub fn is_restorable(&self, topic: &Topic) -> bool {
        let has_dead_letters = topic.is_dead_letter_topic() && topic.stored_bytes() > 0;
        topic.record.uid != 0 || has_dead_letters && self.rules.keeps_unconsumed
    }

    /// Returns the most recently deleted topic that has the ID `uid` in the catalog.
    pub fn deleted_with_uid(&self, uid: u64) -> Option<&wire::TopicRecord> {
        let range = (uid, TopicId(0))..=(uid, TopicId(u32::MAX));
        let DeletedIndex { purgeable, quarantined } = &self.deleted_index;
        let keys = purgeable.range(range.clone()).chain(quarantined.range(range));
        keys.map(|(_, id)| &*self.deleted_topics[id].record).max_by_key(|topic| topic.deleted_ms)
    }

    /// Returns one of the quarantined topics.
    pub fn quarantined(&self) -> Option<&Topic> {
        self.quarantined_topics().next()
    }

    pub(crate) fn quarantined_topics(&self) -> impl Iterator<Item = &Topic> {
        self.deleted_index.quarantined.iter().map(|(_, id)| &self.deleted_topics[id])
    }

    /// Iterates over the deleted topics that are not quarantined.
    pub fn purgeable_topics(&self) -> impl ExactSizeIterator<Item = &Topic> {
        self.deleted_index.purgeable.iter().map(|(_, id)| &self.deleted_topics[id])
    }

    /// Returns a live or quarantined topic. Retention may drop the messages of any other topic early.
    pub fn topic_including_quarantined(&self, topic_id: TopicId) -> Option<&Topic> {
        let deleted = || self.deleted_topics.get(&topic_id);
        self.topics.get(&topic_id).or_else(|| deleted().filter(|topic| topic.record.is_quarantined))
    }

    pub(crate) fn insert_deleted(&mut self, topic: Topic) {
        self.deleted_index.set_of(&topic.record).insert((topic.record.uid, topic.id()));
        self.deleted_topics.insert(topic.id(), topic);
    }

    pub(crate) fn remove_deleted(&mut self, topic_id: TopicId) -> Option<Topic> {
        let topic = self.deleted_topics.remove(&topic_id)?;
        self.deleted_index.set_of(&topic.record).remove(&(topic.record.uid, topic_id));
        Some(topic)
    }
}
