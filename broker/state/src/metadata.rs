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
//!   retained (see `TOMBSTONES_MAX` and `DELETIONS_PER_NAME_MAX`).
//! - Each object has a random unique ID. A deletion targets that ID and leaves other objects with
//!   the same name intact.
//!
//! Two broker groups that concurrently create the same name choose different random IDs. Both adopt
//! the smaller ID when they synchronize.
//!
//! The `apply` module resolves conflicting commands, and a background task sends changes to other
//! broker groups.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use raftmq_proto::ids::TopicId;
pub use raftmq_proto::raftmq::metadata_entry::Kind;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::state::StateStore;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::keys::table;
use crate::{State, Topic};

/// The maximum number of deleted names to retain, about 1 MB in total.
const TOMBSTONES_MAX: usize = 10_000;
/// The maximum number of deletions to retain for one name.
const DELETIONS_PER_NAME_MAX: usize = 16;

/// The version of an object that was auto-created with default settings for a client. Any explicit
/// configuration is newer and overrides it.
pub const AUTO_CREATED_VERSION: wire::MetadataVersion = wire::MetadataVersion {
    created_ms: 0,
    changed_ms: 1,
    deleted_ms: 0,
    id: 0,
    deletions: Vec::new(),
    overrides: false,
};

/// Identifies a topic, consumer group or user by kind and name.
pub(crate) type MetadataKey = (Kind, String);

/// The versions of all metadata that this broker group shares with the rest of its cluster.
#[derive(Debug, Default)]
pub struct MetadataCatalog {
    versions: BTreeMap<MetadataKey, wire::MetadataVersion>,
    /// The deleted names, ordered by deletion time.
    tombstones: BTreeSet<(u64, MetadataKey)>,
    version: wire::DefinitionsVersion,
}

impl MetadataCatalog {
    /// Returns the version of a name. All timestamps are 0 if the name never existed or its
    /// tombstone was evicted.
    pub fn get(&self, kind: Kind, name: &str) -> wire::MetadataVersion {
        self.versions.get(&(kind, name.to_owned())).cloned().unwrap_or_default()
    }

    /// Returns the version of the whole catalog: a hash of all versions, and the time of the newest
    /// change or deletion.
    pub fn version(&self) -> wire::DefinitionsVersion {
        self.version
    }

    /// Iterates over the entries that follow `last`, ordered by kind and name.
    pub fn after(
        &self,
        last: &MetadataKey,
    ) -> impl Iterator<Item = (&MetadataKey, &wire::MetadataVersion)> {
        self.versions.range::<MetadataKey, _>((Bound::Excluded(last), Bound::Unbounded))
    }

    /// Replaces the version of `key`. Returns the key of the oldest tombstone if it had to be
    /// evicted.
    pub(super) fn put(
        &mut self,
        key: MetadataKey,
        version: wire::MetadataVersion,
    ) -> Option<MetadataKey> {
        self.remove(&key);
        self.version.hash ^= hash(&key, &version);
        // A broker group fetches changes only from groups that are at least as recent as its own
        // `newest_ms`. The creation time may differ between groups, so including it could keep this
        // group ahead of all others and stop it from fetching.
        let changed_ms = version.changed_ms.max(version.deleted_ms);
        self.version.newest_ms = self.version.newest_ms.max(changed_ms);
        if version.created_ms == 0 {
            self.tombstones.insert((version.deleted_ms, key.clone()));
        }
        self.versions.insert(key, version);
        if self.tombstones.len() <= TOMBSTONES_MAX {
            return None;
        }
        let (_, oldest) = self.tombstones.pop_first()?;
        self.remove(&oldest);
        Some(oldest)
    }

    fn remove(&mut self, key: &MetadataKey) {
        if let Some(version) = self.versions.remove(key) {
            self.version.hash ^= hash(key, &version);
            self.tombstones.remove(&(version.deleted_ms, key.clone()));
        }
    }
}

/// Returns the time of the most recent creation, modification or deletion.
pub fn last_modified_ms(version: &wire::MetadataVersion) -> u64 {
    version.created_ms.max(version.changed_ms).max(version.deleted_ms)
}

/// Returns whether the object with this unique ID was deleted at or after `since_ms`.
pub fn is_deleted(version: &wire::MetadataVersion, id: u64, since_ms: u64) -> bool {
    version.deletions.iter().any(|deletion| deletion.id == id && deletion.deleted_ms >= since_ms)
}

/// Adds a deletion to the version of a name. The result does not depend on the order in which
/// deletions arrive.
pub(super) fn with_deletion(
    mut version: wire::MetadataVersion,
    id: u64,
    deleted_ms: u64,
) -> wire::MetadataVersion {
    if !is_deleted(&version, id, deleted_ms) {
        version.deletions.retain(|deletion| deletion.id != id);
        version.deletions.push(wire::Deletion { id, deleted_ms });
        version.deletions.sort_unstable_by_key(|deletion| (deletion.deleted_ms, deletion.id));
        if version.deletions.len() > DELETIONS_PER_NAME_MAX {
            version.deletions.remove(0);
        }
    }
    version.deleted_ms = version.deleted_ms.max(deleted_ms);
    version
}

/// Hashes a version. The creation time is excluded, because it is local to each broker group.
fn hash((kind, name): &MetadataKey, version: &wire::MetadataVersion) -> u64 {
    let deletions =
        version.deletions.iter().flat_map(|deletion| [deletion.id, deletion.deleted_ms]);
    let numbers = [*kind as u64, version.id, version.changed_ms].into_iter().chain(deletions);
    numbers.fold(xxh3_64_with_seed(name.as_bytes(), 0), |seed, number| {
        xxh3_64_with_seed(&number.to_le_bytes(), seed)
    })
}

impl State {
    /// Returns whether a topic, consumer group or user with this name exists.
    pub fn contains(&self, kind: Kind, name: &str) -> bool {
        match kind {
            Kind::User => self.acl.user(name).is_some(),
            Kind::ConsumerGroup => self.group(name).is_some(),
            Kind::Topic => self.topic(name).is_some(),
        }
    }

    /// Returns whether the object is replicated to all broker groups of the cluster. Internal
    /// topics, such as dead-letter topics, and ordered (FIFO-only or compacted) topics belong to a
    /// single broker group.
    pub fn is_shared(&self, kind: Kind, name: &str) -> bool {
        let is_ordered = || self.topic(name).is_some_and(Topic::is_ordered);
        kind != Kind::Topic || names::validate_new_topic(name).is_ok() && !is_ordered()
    }

    /// Returns the object's metadata in the form that is sent to other broker groups.
    pub fn export_metadata(&self, kind: Kind, name: &str) -> wire::MetadataEntry {
        let topic = self.topic(name).filter(|_| kind == Kind::Topic && self.is_shared(kind, name));
        let user = self.acl.user(name).filter(|_| kind == Kind::User);
        let group = self.group(name).filter(|_| kind == Kind::ConsumerGroup);
        wire::MetadataEntry {
            kind: kind.into(),
            name: name.to_owned(),
            version: Some(self.catalog.get(kind, name)),
            user: user.map(|user| (**user).clone()),
            consumer_group: group.cloned(),
            topic: topic.map(|topic| (*topic.record).clone()),
            consumers: topic.map_or_else(Vec::new, |topic| self.consumers(topic.id())),
        }
    }

    /// Returns the names of the consumer groups that have consumed from a topic.
    pub fn consumers(&self, topic_id: TopicId) -> Vec<String> {
        let ids = self.consumer_states.ids_for_topic(topic_id);
        ids.filter_map(|ids| Some(self.groups.get(&ids.group)?.name.clone())).collect()
    }

    pub(super) fn load_catalog(&mut self, store: &StateStore) {
        crate::scan(store, table::METADATA_VERSION, |key, value| {
            if let Ok(kind) = Kind::try_from(i32::from(key[1])) {
                let name = String::from_utf8_lossy(&key[2..]).into_owned();
                self.catalog.put((kind, name), crate::decode(value));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_tombstones_are_evicted_and_removed_from_the_hash() {
        let put = |catalog: &mut MetadataCatalog, number: usize| {
            let version =
                wire::MetadataVersion { deleted_ms: number as u64 + 1, ..Default::default() };
            catalog.put((Kind::Topic, number.to_string()), version)
        };
        let mut all = MetadataCatalog::default();
        let mut last = MetadataCatalog::default();
        let evicted = (0..TOMBSTONES_MAX + 5).filter_map(|number| put(&mut all, number));
        assert_eq!(evicted.count(), 5);
        (5..TOMBSTONES_MAX + 5).for_each(|number| assert_eq!(put(&mut last, number), None));
        assert_eq!(all.version(), last.version());
        assert_eq!(all.get(Kind::Topic, "4"), wire::MetadataVersion::default());
        // A tombstone that is older than all others is evicted immediately.
        assert_eq!(put(&mut all, 0), Some((Kind::Topic, "0".to_owned())));
        assert_eq!(all.version(), last.version());
    }

    #[test]
    fn creation_time_does_not_affect_the_catalog_version() {
        let version = |created_ms| {
            let mut catalog = MetadataCatalog::default();
            catalog.put(
                (Kind::Topic, "t".to_owned()),
                wire::MetadataVersion { created_ms, ..AUTO_CREATED_VERSION },
            );
            catalog.version()
        };
        assert_eq!(version(100), version(200));
    }
}
