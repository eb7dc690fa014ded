//! This broker group's copy of the cluster's catalog.
//!
//! The entries are indexed by revision, so they also serve as a compacted log of changes. A deleted
//! item keeps its entry until every broker group has confirmed the deletion.
//!
//! This module only stores the catalog. `raftmq-catalog` decides how it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use raftmq_proto::raftmq as wire;
pub use raftmq_proto::raftmq::catalog_entry::Kind;
use raftmq_raft_store::state::StateStore;

use crate::Counts;
use crate::keys::{self, table};

/// The position of an entry in the order of changes: its revision, kind and name. Revisions can
/// repeat while another cluster's catalog replaces this one.
pub type Position = (u64, Kind, Arc<str>);

/// The part of the catalog that every request reads. Readers need no state lock.
#[derive(Debug, Default)]
pub struct Published {
    /// The cluster-wide settings, if there is a catalog.
    pub settings: Option<Arc<wire::ClusterSettings>>,
    /// See [`Catalog::stored_state`].
    pub stored_state: wire::CatalogState,
    /// The Raft group ID with which the copy lists its own broker group.
    pub broker_group_id: Option<u64>,
    /// Whether the cluster has more than one broker group.
    pub has_other_members: bool,
}

impl Published {
    /// Returns the state of the Raft group `broker_group_id`, which has this copy. A restore or a
    /// recovery assigns a new ID, and thereby detaches a member.
    pub fn state(&self, broker_group_id: u64) -> wire::CatalogState {
        let has_new_id = self.broker_group_id.is_some_and(|listed| listed != broker_group_id);
        match self.stored_state {
            wire::CatalogState::Member if has_new_id => wire::CatalogState::Detached,
            state => state,
        }
    }
}

/// A copy of the catalog. The default is that of a broker group that has not joined a cluster.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The version, the members and the settings.
    pub header: Arc<wire::CatalogHeader>,
    /// The `member_id` of the broker group that has written this copy.
    pub local_member_id: u64,
    /// Whether some entries of the header's version are still missing.
    pub is_partial: bool,
    /// The state that the last command has stored. [`Published::state`] returns the state in effect.
    pub stored_state: wire::CatalogState,
    /// The entries of each kind, by name.
    entries: [BTreeMap<Arc<str>, Arc<wire::CatalogEntry>>; 4],
    positions: BTreeSet<Position>,
    /// The positions of the incomplete deletions.
    deletions: BTreeSet<Position>,
    /// The number of topics that each member stores or will receive, by `member_id`.
    topic_counts: Counts<u64>,
    /// The topics with moves, by the source of the running one.
    moving: BTreeSet<(u64, Arc<str>)>,
    /// The part of `moving` whose running move is cancelled.
    cancelled: BTreeSet<(u64, Arc<str>)>,
}

impl Catalog {
    /// Returns the entry of an item, even if it is an incomplete deletion.
    pub fn entry(&self, kind: Kind, name: &str) -> Option<&Arc<wire::CatalogEntry>> {
        self.entries[kind as usize].get(name)
    }

    /// Returns the entry of an item that exists.
    pub fn get(&self, kind: Kind, name: &str) -> Option<&Arc<wire::CatalogEntry>> {
        self.entry(kind, name).filter(|entry| !entry.is_deleted())
    }

    /// Iterates over the existing items whose names start with `prefix`, without visiting the others.
    pub fn with_prefix<'a>(
        &'a self,
        kind: Kind,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a Arc<wire::CatalogEntry>> {
        let from_prefix = (Bound::Included(prefix), Bound::Unbounded);
        let entries = self.entries[kind as usize].range::<str, _>(from_prefix);
        let matching =
            entries.map_while(move |(name, entry)| name.starts_with(prefix).then_some(entry));
        matching.filter(|entry| !entry.is_deleted())
    }

    /// Returns the number of entries of a kind, including incomplete deletions.
    pub fn count(&self, kind: Kind) -> usize {
        self.entries[kind as usize].len()
    }

    /// Returns the Raft group ID with which the copy lists its own broker group.
    pub(crate) fn broker_group_id(&self) -> Option<u64> {
        self.header.member(self.local_member_id).map(|member| member.broker_group_id)
    }

    /// Returns the part of the copy that every request reads.
    pub fn published(&self) -> Published {
        Published {
            settings: self.header.settings().map(Arc::new),
            stored_state: self.stored_state,
            broker_group_id: self.broker_group_id(),
            has_other_members: self.header.members.len() > 1,
        }
    }

    /// Returns a broker group that stores a topic, unless the local broker group does.
    pub fn remote_placement(&self, topic: &str) -> Option<&wire::CatalogMember> {
        let entry = self
            .get(Kind::Topic, topic)
            .filter(|entry| !entry.is_placed_in(self.local_member_id))?;
        entry.placement.iter().find_map(|member_id| self.header.member(*member_id))
    }

    /// Returns the number of topics that a member stores or will receive.
    pub fn topic_count(&self, member_id: u64) -> usize {
        self.topic_counts.get(&member_id)
    }

    /// Returns whether this broker group is being emptied for its removal.
    pub fn is_draining(&self) -> bool {
        self.header.member(self.local_member_id).is_some_and(|member| member.is_draining)
    }

    /// Returns whether this broker group is draining, and has no topic of the catalog left.
    pub fn is_vacated(&self) -> bool {
        self.topic_count(self.local_member_id) == 0 && self.is_draining()
    }

    /// Returns the first move of a topic.
    pub fn running_move(&self, topic: &str) -> Option<wire::PlannedMove> {
        self.get(Kind::Topic, topic)?.moves().first().copied()
    }

    /// Iterates over the topics that have moves.
    pub fn moving(&self) -> impl ExactSizeIterator<Item = &Arc<str>> {
        self.moving.iter().map(|(_, topic)| topic)
    }

    /// Iterates over the topics after the name `last` whose running move has the source `member_id`.
    pub fn moving_from<'a>(
        &'a self,
        member_id: u64,
        last: &str,
    ) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        topics_of(&self.moving, member_id, last)
    }

    /// Iterates over the topics whose running move has the source `member_id` and is cancelled.
    pub fn cancelled_from(&self, member_id: u64) -> impl Iterator<Item = &Arc<str>> {
        topics_of(&self.cancelled, member_id, "")
    }

    /// Iterates over the incomplete deletions, oldest first.
    pub fn deletions(&self) -> impl ExactSizeIterator<Item = &Position> {
        self.deletions.iter()
    }

    /// Iterates over the entries that follow `last`, in the order of their changes.
    pub fn after(
        &self,
        last: Position,
    ) -> impl Iterator<Item = (&Position, &Arc<wire::CatalogEntry>)> {
        let positions = self.positions.range((Bound::Excluded(last), Bound::Unbounded));
        positions.map(|position| (position, &self.entries[position.1 as usize][&position.2]))
    }

    /// Returns everything but the entries, in the form in which it is stored.
    pub fn record(&self) -> wire::CatalogRecord {
        let header = Some(wire::CatalogHeader::clone(&self.header));
        wire::CatalogRecord {
            header,
            local_member_id: self.local_member_id,
            is_partial: self.is_partial,
            state: self.stored_state.into(),
        }
    }

    pub(crate) fn set_record(&mut self, record: wire::CatalogRecord) {
        self.stored_state = record.state();
        self.header = Arc::new(record.header.unwrap_or_default());
        self.local_member_id = record.local_member_id;
        self.is_partial = record.is_partial;
    }

    pub(crate) fn put(&mut self, entry: wire::CatalogEntry) {
        self.remove(entry.kind(), &entry.name);
        let name = Arc::<str>::from(entry.name.as_str());
        let position = (entry.revision, entry.kind(), name.clone());
        if entry.is_deleted() {
            self.deletions.insert(position.clone());
        }
        self.positions.insert(position);
        for member_id in entry.present_and_future_members() {
            self.topic_counts.update(member_id, 0, 1);
        }
        if let Some(running) = entry.moves().first() {
            let key = (running.source_member_id, name.clone());
            if running.is_cancelled {
                self.cancelled.insert(key.clone());
            }
            self.moving.insert(key);
        }
        self.entries[entry.kind() as usize].insert(name, Arc::new(entry));
    }

    pub(crate) fn remove(&mut self, kind: Kind, name: &str) {
        if let Some((name, entry)) = self.entries[kind as usize].remove_entry(name) {
            for member_id in entry.present_and_future_members() {
                self.topic_counts.update(member_id, 1, 0);
            }
            if let Some(running) = entry.moves().first() {
                let key = (running.source_member_id, name.clone());
                self.cancelled.remove(&key);
                self.moving.remove(&key);
            }
            let position = (entry.revision, kind, name);
            self.positions.remove(&position);
            self.deletions.remove(&position);
        }
    }

    pub(crate) fn load(store: &StateStore) -> Self {
        let mut catalog = Self::default();
        if let Some(value) = store.get(&keys::CATALOG_RECORD) {
            catalog.set_record(crate::decode(&value));
        }
        crate::scan(store, table::CATALOG_ENTRY, |_, value| catalog.put(crate::decode(value)));
        catalog
    }
}

fn topics_of<'a>(
    index: &'a BTreeSet<(u64, Arc<str>)>,
    member_id: u64,
    last: &str,
) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
    let later = index.range((Bound::Excluded((member_id, Arc::from(last))), Bound::Unbounded));
    later.map_while(move |(source, topic)| (*source == member_id).then_some(topic))
}
