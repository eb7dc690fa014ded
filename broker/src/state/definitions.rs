//! Versions of the metadata (topics, consumer groups and users) that all broker groups of a cluster
//! share.
//!
//! Each name has creation, modification and deletion timestamps. Broker groups compare them to
//! detect missing changes and converge.
//!
//! Invariants:
//!
//! - Broker groups with the same versions have the same hash.
//! - A broker group that missed a deletion cannot resurrect the object, as long as the deletion is
//!   among the last [`DELETED_MAX`].
//! - A deletion targets a unique ID and leaves other objects with the same name intact.
//!
//! Two broker groups that concurrently create the same name choose different random IDs. Both adopt
//! the smaller ID when they synchronize.
//!
//! The `apply` module resolves conflicting commands, and a background task sends changes to other
//! broker groups.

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

/// The maximum number of deleted names to retain, about 1 MB in total.
const DELETED_MAX: usize = 10_000;
/// The maximum number of deletions to retain for one name.
const DELETIONS_MAX: usize = 16;

/// The version of an object that was auto-created with default settings for a client. Any explicit
/// configuration is newer and overrides it.
pub(crate) const DEFAULTS: wire::Times = wire::Times {
    created_ms: 0,
    changed_ms: 1,
    deleted_ms: 0,
    id: 0,
    deletions: Vec::new(),
    overrides: false,
};

/// Identifies a topic, consumer group or user by kind and name.
pub(crate) type Key = (Kind, String);

/// The versions of all metadata that this broker group shares with the rest of its cluster.
#[derive(Debug, Default)]
pub(crate) struct Definitions {
    times: BTreeMap<Key, wire::Times>,
    /// The deleted names, ordered by deletion time.
    deleted: BTreeSet<(u64, Key)>,
    version: wire::DefinitionsVersion,
}

impl Definitions {
    /// Returns the version of a name. All timestamps are 0 if the name never existed.
    pub(crate) fn times(&self, kind: Kind, name: &str) -> wire::Times {
        self.times.get(&(kind, name.to_owned())).cloned().unwrap_or_default()
    }

    pub(crate) fn version(&self) -> wire::DefinitionsVersion {
        self.version
    }

    /// Iterates over the entries that follow `last`, ordered by kind and name.
    pub(crate) fn after(&self, last: &Key) -> impl Iterator<Item = (&Key, &wire::Times)> {
        self.times.range::<Key, _>((Bound::Excluded(last), Bound::Unbounded))
    }

    /// Replaces the version of `key`. Returns the key of the oldest tombstone if it had to be
    /// evicted.
    pub(super) fn put(&mut self, key: Key, times: wire::Times) -> Option<Key> {
        self.forget(&key);
        self.version.hash ^= hash(&key, &times);
        // Ignore the creation time, which is not propagated. It would keep this broker group
        // permanently ahead, so that it would never fetch changes from the others.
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

/// Returns the time of the most recent creation, modification or deletion.
pub(crate) fn newest_ms(times: &wire::Times) -> u64 {
    times.created_ms.max(times.changed_ms).max(times.deleted_ms)
}

/// Returns whether the object with this unique ID was deleted at or after `since_ms`.
pub(crate) fn is_deleted(times: &wire::Times, id: u64, since_ms: u64) -> bool {
    times.deletions.iter().any(|it| it.id == id && it.deleted_ms >= since_ms)
}

/// Adds a deletion to the version of a name. The result does not depend on the order in which
/// deletions arrive.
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

/// Hashes a version. The creation time is excluded, because it is local to each broker group.
fn hash((kind, name): &Key, times: &wire::Times) -> u64 {
    let deletions = times.deletions.iter().flat_map(|it| [it.id, it.deleted_ms]);
    let numbers = [*kind as u64, times.id, times.changed_ms].into_iter().chain(deletions);
    numbers.fold(xxh3_64_with_seed(name.as_bytes(), 0), |seed, number| {
        xxh3_64_with_seed(&number.to_le_bytes(), seed)
    })
}

impl State {
    /// Returns whether a topic, consumer group or user with this name exists.
    pub(crate) fn has(&self, kind: Kind, name: &str) -> bool {
        match kind {
            Kind::User => self.rules.user(name).is_some(),
            Kind::ConsumerGroup => self.group(name).is_some(),
            Kind::Topic => self.topic(name).is_some(),
        }
    }

    /// Returns whether the object is replicated to all broker groups of the cluster. Internal
    /// topics, such as dead-letter topics, and ordered topics belong to a single broker group.
    pub(crate) fn is_shared(&self, kind: Kind, name: &str) -> bool {
        let is_ordered = || self.topic(name).is_some_and(Topic::is_ordered);
        kind != Kind::Topic || names::new_topic(name).is_ok() && !is_ordered()
    }

    /// Returns the object's metadata in the form that is sent to other broker groups.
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

    /// Returns the names of the consumer groups that have consumed from a topic.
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
        // A tombstone that is older than all others is evicted immediately.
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
