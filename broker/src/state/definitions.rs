//! When each topic, consumer group and user was created, changed and deleted, so that the broker groups of a cluster find
//! out what they lack, and agree.
//!
//! Invariants: groups with the same times have the same hash; what was deleted does not come back from a group that has not
//! heard of it, as long as it is among the last [`DELETED_MAX`]; a deletion names an id, and deletes nothing else of that name.
//!
//! Two groups that create the same name at the same time draw different ids. Both keep the smaller one when they compare.
//!
//! Not here: what they do to a command (`apply::definitions`), telling other groups (`background::definitions`).

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Bound;

use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
pub(crate) use raftmq_proto::raftmq::definition::Kind;
use raftmq_raft_store::state::StateStore;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::State;
use super::Topic;
use super::keys::table;

/// Deletions that are remembered: about 1 MB.
const DELETED_MAX: usize = 10_000;
/// Deletions that are remembered under one name.
const DELETIONS_MAX: usize = 16;

/// Of what has default settings, because a client asked for it: every other setting is newer.
pub(crate) const DEFAULTS: wire::Times = wire::Times {
    created_ms: 0,
    changed_ms: 1,
    deleted_ms: 0,
    id: 0,
    deletions: Vec::new(),
    overrides: false,
};

/// A kind and a name.
pub(crate) type Key = (Kind, String);

/// Of all that this group shares with the others of its cluster.
#[derive(Debug, Default)]
pub(crate) struct Definitions {
    times: BTreeMap<Key, wire::Times>,
    /// Those that are deleted, by that time.
    deleted: BTreeSet<(u64, Key)>,
    version: wire::DefinitionsVersion,
}

impl Definitions {
    /// Of what never existed, all times are 0.
    pub(crate) fn times(&self, kind: Kind, name: &str) -> wire::Times {
        self.times.get(&(kind, name.to_owned())).cloned().unwrap_or_default()
    }

    pub(crate) fn version(&self) -> wire::DefinitionsVersion {
        self.version
    }

    /// Those behind `last`, by kind and name.
    pub(crate) fn after(&self, last: &Key) -> impl Iterator<Item = (&Key, &wire::Times)> {
        self.times.range::<Key, _>((Bound::Excluded(last), Bound::Unbounded))
    }

    /// Replaces the times of one. Returns the deletion that is forgotten to make room.
    pub(super) fn put(&mut self, key: Key, times: wire::Times) -> Option<Key> {
        self.forget(&key);
        self.version.hash ^= hash(&key, &times);
        // Not the time of its creation, which no other group takes over: one that is ahead for good never looks for changes.
        let changed_ms = times.changed_ms.max(times.deleted_ms);
        self.version.newest_ms = self.version.newest_ms.max(changed_ms);
        if times.created_ms == 0 {
            self.deleted.insert((times.deleted_ms, key.clone()));
        }
        self.times.insert(key, times);
        if self.deleted.len() <= DELETED_MAX {
            return None;
        }
        let (_, oldest) = self.deleted.pop_first()?;
        self.forget(&oldest);
        Some(oldest)
    }

    fn forget(&mut self, key: &Key) {
        if let Some(times) = self.times.remove(key) {
            self.version.hash ^= hash(key, &times);
            self.deleted.remove(&(times.deleted_ms, key.clone()));
        }
    }
}

/// When something last happened to it.
pub(crate) fn newest_ms(times: &wire::Times) -> u64 {
    times.created_ms.max(times.changed_ms).max(times.deleted_ms)
}

/// Whether the one with this id was deleted at `since_ms` or later.
pub(crate) fn is_deleted(times: &wire::Times, id: u64, since_ms: u64) -> bool {
    times.deletions.iter().any(|it| it.id == id && it.deleted_ms >= since_ms)
}

/// Adds a deletion to the times of a name. The result does not depend on the order in which deletions arrive.
pub(super) fn with_deletion(mut times: wire::Times, id: u64, deleted_ms: u64) -> wire::Times {
    if !is_deleted(&times, id, deleted_ms) {
        times.deletions.retain(|it| it.id != id);
        times.deletions.push(wire::Deletion { id, deleted_ms });
        times.deletions.sort_unstable_by_key(|it| (it.deleted_ms, it.id));
        if times.deletions.len() > DELETIONS_MAX {
            times.deletions.remove(0);
        }
    }
    times.deleted_ms = times.deleted_ms.max(deleted_ms);
    times
}

/// When it was created is for each group to know.
fn hash((kind, name): &Key, times: &wire::Times) -> u64 {
    let deletions = times.deletions.iter().flat_map(|it| [it.id, it.deleted_ms]);
    let numbers = [*kind as u64, times.id, times.changed_ms].into_iter().chain(deletions);
    numbers.fold(xxh3_64_with_seed(name.as_bytes(), 0), |seed, number| {
        xxh3_64_with_seed(&number.to_le_bytes(), seed)
    })
}

impl State {
    /// Whether there is such a topic, consumer group or user.
    pub(crate) fn has(&self, kind: Kind, name: &str) -> bool {
        match kind {
            Kind::User => self.rules.user(name).is_some(),
            Kind::ConsumerGroup => self.group(name).is_some(),
            Kind::Topic => self.topic(name).is_some(),
        }
    }

    /// Whether every broker group of the cluster is to have it. A topic that the broker creates for itself, such as that of
    /// dead letters, and one whose messages have an order belong to one group.
    pub(crate) fn is_shared(&self, kind: Kind, name: &str) -> bool {
        let is_ordered = || self.topic(name).is_some_and(Topic::is_ordered);
        kind != Kind::Topic || names::new_topic(name).is_ok() && !is_ordered()
    }

    /// As other broker groups are told of it.
    pub(crate) fn definition(&self, kind: Kind, name: &str) -> wire::Definition {
        let topic = self.topic(name).filter(|_| kind == Kind::Topic && self.is_shared(kind, name));
        let user = self.rules.user(name).filter(|_| kind == Kind::User);
        let group = self.group(name).filter(|_| kind == Kind::ConsumerGroup);
        wire::Definition {
            kind: kind.into(),
            name: name.to_owned(),
            times: Some(self.definitions.times(kind, name)),
            user: user.map(|user| (**user).clone()),
            consumer_group: group.cloned(),
            topic: topic.map(|topic| (*topic.record).clone()),
            consumers: topic.map_or_else(Vec::new, |topic| self.consumers(topic.record.id)),
        }
    }

    /// Names of the consumer groups that have consumed from a topic.
    pub(crate) fn consumers(&self, topic_id: u32) -> Vec<String> {
        let ids = self.consumptions.ids_of_topic(topic_id);
        ids.filter_map(|(group_id, _)| Some(self.groups.get(&group_id)?.name.clone())).collect()
    }

    pub(super) fn load_definitions(&mut self, store: &StateStore) {
        super::scan(store, table::DEFINITION, |key, value| {
            if let Ok(kind) = Kind::try_from(i32::from(key[1])) {
                let name = String::from_utf8_lossy(&key[2..]).into_owned();
                self.definitions.put((kind, name), super::decode(value));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_deletions_are_forgotten_and_the_hash_is_that_of_the_rest() {
        let put = |definitions: &mut Definitions, number: usize| {
            let times = wire::Times { deleted_ms: number as u64 + 1, ..Default::default() };
            definitions.put((Kind::Topic, number.to_string()), times)
        };
        let (mut all, mut last) = (Definitions::default(), Definitions::default());
        let forgotten = (0..DELETED_MAX + 5).filter_map(|number| put(&mut all, number));
        assert_eq!(forgotten.count(), 5);
        (5..DELETED_MAX + 5).for_each(|number| assert_eq!(put(&mut last, number), None));
        assert_eq!(all.version(), last.version());
        assert_eq!(all.times(Kind::Topic, "4"), wire::Times::default());
        // One that is older than all of them finds no room.
        assert_eq!(put(&mut all, 0), Some((Kind::Topic, "0".to_owned())));
        assert_eq!(all.version(), last.version());
    }

    #[test]
    fn groups_that_created_the_same_at_different_times_have_one_version() {
        let version = |created_ms| {
            let mut definitions = Definitions::default();
            definitions.put((Kind::Topic, "t".to_owned()), wire::Times { created_ms, ..DEFAULTS });
            definitions.version()
        };
        assert_eq!(version(100), version(200));
    }
}
