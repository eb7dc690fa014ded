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

use crate::keys::{self, table};

/// The position of an entry in the order of changes: its revision, kind and name. Revisions can
/// repeat while another cluster's catalog replaces this one.
pub type Position = (u64, Kind, Arc<str>);

/// A copy of the catalog. The default is that of a broker group that has not joined a cluster.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The version, the members and the settings.
    pub header: Arc<wire::CatalogHeader>,
    /// The `member_id` of the broker group that has written this copy.
    pub local_member_id: u64,
    /// Whether some entries of the header's version are still missing.
    pub is_partial: bool,
    /// The reason why the copy is known to be outdated, if any.
    pub fence: wire::Fence,
    /// The entries of each kind, by name.
    entries: [BTreeMap<Arc<str>, Arc<wire::CatalogEntry>>; 3],
    positions: BTreeSet<Position>,
    /// The positions of the incomplete deletions.
    deletions: BTreeSet<Position>,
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

    /// Returns the number of entries of a kind, including incomplete deletions.
    pub fn count(&self, kind: Kind) -> usize {
        self.entries[kind as usize].len()
    }

    /// Returns whether the catalog defines nothing but a first user, and does not require
    /// authentication.
    pub fn is_empty(&self) -> bool {
        self.count(Kind::Topic) + self.count(Kind::ConsumerGroup) == 0
            && self.count(Kind::User) <= 1
            && !self.header.settings.as_ref().is_some_and(|settings| settings.require_auth())
    }

    /// Returns the broker group that stores a FIFO or compacted topic, unless that is this one.
    pub fn remote_placement(&self, topic: &str) -> Option<&wire::CatalogMember> {
        let entry = self.get(Kind::Topic, topic)?;
        self.header.member(entry.placement).filter(|_| !entry.is_placed_in(self.local_member_id))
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
            fence: self.fence.into(),
        }
    }

    pub(crate) fn set_record(&mut self, record: wire::CatalogRecord) {
        self.fence = record.fence();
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
        self.entries[entry.kind() as usize].insert(name, Arc::new(entry));
    }

    pub(crate) fn remove(&mut self, kind: Kind, name: &str) {
        if let Some((name, entry)) = self.entries[kind as usize].remove_entry(name) {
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
