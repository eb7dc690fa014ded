//! Reads the entries of the local copy, and builds the commands that update it.

use std::sync::Arc;

use prost::Message;
use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;
use raftmq_state::catalog::Kind;
use raftmq_state::command::{CHANGES_MAX, effect_changes};
use tokio::sync::OwnedMutexGuard;

use crate::effects;
use crate::error::{CatalogError, Result};
use crate::shared::shared;

/// The number of timelines that the catalog keeps. A broker group that is down while more leaders
/// than this change the catalog must be admitted again.
const TIMELINES_MAX: usize = 256;
/// The encoded size of an entry that costs as much as one change.
const BYTES_PER_CHANGE: usize = 1024;

/// Returns the entries that have changed after `revision` and the record of the same moment. It
/// blocks, and releases the state lock between steps.
pub(crate) fn read_after(
    node: &Node,
    revision: u64,
) -> (wire::CatalogRecord, Vec<Arc<wire::CatalogEntry>>) {
    // An entry that changes during the scan is found again at the end, and replaces its old value.
    let mut entries = std::collections::BTreeMap::new();
    let mut last = (revision + 1, Kind::User, Arc::from(""));
    loop {
        let state = node.state.read();
        let is_done = state.step(state.catalog.after(last.clone()), |(position, entry)| {
            entries.insert((position.1, position.2.clone()), entry.clone());
            last = position.clone();
        });
        if is_done {
            let record = state.catalog.record();
            drop(state);
            return (record, entries.into_values().collect());
        }
    }
}

/// Returns all entries of the local copy, sorted by kind and name.
pub(crate) async fn read_all(node: &Node) -> Result<Vec<Arc<wire::CatalogEntry>>> {
    node.spawn_blocking(|node| read_after(node, 0).1).await.ok_or_else(CatalogError::stopping)
}

/// Returns the entries of the topics that exist.
pub(crate) async fn read_topics(node: &Node) -> Result<Vec<Arc<wire::CatalogEntry>>> {
    let mut entries = read_all(node).await?;
    entries.retain(|entry| entry.topic().is_some());
    Ok(entries)
}

/// Returns whether this broker group owns the catalog, according to its own copy.
pub(crate) fn is_owner(node: &Node) -> bool {
    node.catalog().owner().is_some_and(|owner| owner.name == node.config.broker_group)
        && node.is_in_cluster()
}

/// Sets or clears the fence, unless the local copy no longer has `version`.
pub(crate) async fn set_fence(
    node: &Node,
    version: wire::CatalogVersion,
    fence: wire::Fence,
) -> Result<()> {
    if node.fence() == fence {
        return Ok(());
    }
    let mut writer = Writer::acquire(node).await;
    if writer.header.version() != version {
        return Err(CatalogError::Conflict);
    }
    writer.fence = fence;
    writer.commit().await
}

/// The exclusive right to update the local copy, and the next command.
pub(crate) struct Writer<'a> {
    node: &'a Node,
    pub(crate) header: wire::CatalogHeader,
    pub(crate) local_member_id: u64,
    pub(crate) is_partial: bool,
    pub(crate) fence: wire::Fence,
    /// The meaning of the next deletion that is added.
    pub(crate) deletion: effects::Deletion,
    command: wire::UpdateCatalog,
    /// The estimated work of applying `command`.
    changes: usize,
    _permit: OwnedMutexGuard<()>,
}

impl<'a> Writer<'a> {
    /// Waits for the previous writer, and starts from the current copy.
    pub(crate) async fn acquire(node: &'a Node) -> Self {
        let permit = shared(node).write_permit.clone().lock_owned().await;
        let wire::CatalogRecord { header, local_member_id, is_partial, .. } =
            node.state.read().catalog.record();
        let header = header.unwrap_or_default();
        let command = wire::UpdateCatalog { replaces: header.version, ..Default::default() };
        Self {
            node,
            header,
            local_member_id,
            is_partial,
            fence: node.fence(),
            deletion: effects::Deletion::Trusted,
            command,
            changes: 0,
            _permit: permit,
        }
    }

    /// Like [`Self::acquire`], but fails unless this broker group may change the catalog.
    pub(crate) async fn acquire_as_owner(node: &'a Node) -> Result<Self> {
        crate::clone::verify(node).await?;
        let writer = Self::acquire(node).await;
        if writer.fence == wire::Fence::RolledBack {
            let owner = node.config.broker_group.clone();
            return Err(CatalogError::RolledBack { owner, shares_history: true });
        }
        if !is_owner(node) || writer.is_partial {
            let name = &node.config.broker_group;
            return Err(CatalogError::Unavailable(format!(
                "broker group {name} no longer owns the catalog; retry"
            )));
        }
        Ok(writer)
    }

    /// Assigns the next revision, and returns it.
    pub(crate) fn next_revision(&mut self) -> u64 {
        let id = shared(self.node).timeline_id();
        let version = self.header.version.get_or_insert_default();
        version.revision += 1;
        version.timeline_id = id;
        let timelines = &mut self.header.timelines;
        if timelines.last().is_none_or(|timeline| timeline.id != id) {
            timelines.push(wire::Timeline { id, first_revision: version.revision });
            timelines.drain(..timelines.len().saturating_sub(TIMELINES_MAX));
        }
        version.revision
    }

    /// Starts the next epoch, in which the member `member_id` owns the catalog.
    pub(crate) fn next_epoch(&mut self, member_id: u64) {
        self.next_revision();
        self.header.version.get_or_insert_default().epoch += 1;
        // The owner's flag protects all members from `retention_size`, so it moves with the ownership.
        if self.header.has_tiered_owner() {
            self.mark_tiered(member_id);
        }
        self.header.owner_member_id = member_id;
        self.fence = wire::Fence::None;
    }

    /// Sets `is_tiered` of a member, and returns whether that has changed the header.
    pub(crate) fn mark_tiered(&mut self, member_id: u64) -> bool {
        let member = self.header.members.iter_mut().find(|member| member.member_id == member_id);
        member.is_some_and(|member| !std::mem::replace(&mut member.is_tiered, true))
    }

    /// Adds a member, or replaces the one with the same `member_id` and inherits its `is_tiered`.
    pub(crate) fn put_member(&mut self, mut member: wire::CatalogMember) {
        member.is_tiered |= self.header.member(member.member_id).is_some_and(|old| old.is_tiered);
        let members = &mut self.header.members;
        members.retain(|other| other.member_id != member.member_id);
        assert!(
            members.iter().all(|other| other.name != member.name),
            "member names must be unique"
        );
        members.push(member);
        members.sort_by(|left, right| left.name.cmp(&right.name));
    }

    /// Records the revision that all members have confirmed to this owner.
    pub(crate) fn collect_confirmations(&mut self) {
        let shared = shared(self.node);
        let confirmed =
            self.header.members.iter().map(|member| shared.confirmed_by(&self.header, member));
        self.header.confirmed_revision = confirmed.min().unwrap_or(0);
    }

    /// Adds an entry to the next command, unless the state already matches it. One command must not
    /// contain an item twice. See [`effects::plan`] for `consumers`.
    pub(crate) fn put(&mut self, entry: wire::CatalogEntry, consumers: &[String]) {
        if entry.kind() == Kind::User {
            self.header.user_revision = self.header.user_revision.max(entry.revision);
        }
        let state = self.node.state.read();
        let effects = effects::plan(&state, self.local_member_id, &entry, consumers, self.deletion);
        let is_stored =
            state.catalog.entry(entry.kind(), &entry.name).is_some_and(|local| **local == entry);
        drop(state);
        if is_stored && effects.is_empty() {
            return;
        }
        self.changes += 1 + entry.encoded_len() / BYTES_PER_CHANGE;
        self.command.entries.push(entry);
        for command in effects {
            let effect = wire::CatalogEffect { command: Some(command) };
            self.changes += effect_changes(&effect);
            self.command.effects.push(effect);
        }
    }

    /// Gives `entry` the next revision and adds it, after committing the command if that is full.
    pub(crate) async fn revise(&mut self, entry: wire::CatalogEntry) -> Result<()> {
        if self.is_full() {
            self.commit().await?;
        }
        let revision = self.next_revision();
        self.put(wire::CatalogEntry { revision, ..entry }, &[]);
        Ok(())
    }

    /// Returns whether the next command should take no more entries.
    pub(crate) fn is_full(&self) -> bool {
        self.changes >= CHANGES_MAX
    }

    /// Proposes the command, and waits until it is applied.
    pub(crate) async fn commit(&mut self) -> Result<()> {
        let topics = self.command.entries.iter().filter(|entry| entry.topic().is_some());
        let topics: Vec<_> = topics.map(|entry| entry.name.clone()).collect();
        self.propose().await?;
        let added = self.add_missing_queues(&topics).await;
        added.map_err(|error| CatalogError::OutcomeUnknown(error.to_string()))
    }

    /// Adds the queues that the catalog defines for `topics`, but that this broker group lacks.
    pub(crate) async fn add_missing_queues(&mut self, topics: &[String]) -> Result<()> {
        for name in topics {
            loop {
                let command = effects::next_queues(&self.node.state.read(), name);
                if command.is_none() {
                    break;
                }
                self.command.effects.push(wire::CatalogEffect { command });
                self.propose().await?;
            }
        }
        Ok(())
    }

    async fn propose(&mut self) -> Result<()> {
        let next = wire::UpdateCatalog { replaces: self.header.version, ..Default::default() };
        let mut command = std::mem::replace(&mut self.command, next);
        self.changes = 0;
        command.record = Some(wire::CatalogRecord {
            header: Some(self.header.clone()),
            local_member_id: self.local_member_id,
            is_partial: self.is_partial,
            fence: self.fence.into(),
        });
        self.node.proposer.execute(command).await?.map_err(|_| CatalogError::Conflict)
    }
}
