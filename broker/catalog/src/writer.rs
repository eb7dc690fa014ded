//! Reads the entries of the local copy, and builds the commands that update it.

use std::sync::Arc;

use prost::Message;
use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::clock;
use raftmq_state::Rules;
use raftmq_state::catalog::Kind;
use raftmq_state::command::{CHANGES_MAX, effect_changes};
use tokio::sync::OwnedMutexGuard;

use crate::error::{CatalogError, Result};
use crate::shared::shared;
use crate::{effects, rules, settings};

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

/// Generates the ID of a cluster, topic, consumer group, user or move. The upper bits are a timestamp, so
/// older IDs are smaller.
pub fn new_id() -> u64 {
    const RANDOM_BITS: u32 = 22;
    (clock::system_ms() << RANDOM_BITS) | (rand::random::<u64>() >> (u64::BITS - RANDOM_BITS))
}

/// The exclusive right to update the local copy, and the next command.
pub(crate) struct Writer<'a> {
    node: &'a Node,
    pub(crate) header: wire::CatalogHeader,
    pub(crate) local_member_id: u64,
    pub(crate) is_partial: bool,
    pub(crate) state: wire::CatalogState,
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
        let mut record = node.state.read().catalog.record();
        let header = record.header.take().unwrap_or_default();
        let command = wire::UpdateCatalog { replaces: header.version, ..Default::default() };
        Self {
            node,
            header,
            local_member_id: record.local_member_id,
            is_partial: record.is_partial,
            state: record.state(),
            deletion: effects::Deletion::Trusted,
            command,
            changes: 0,
            _permit: permit,
        }
    }

    /// Like [`Self::acquire`], but fails if the copy has changed since a decision was based on `version`.
    pub(crate) async fn acquire_at(node: &'a Node, version: wire::CatalogVersion) -> Result<Self> {
        let writer = Self::acquire(node).await;
        if writer.header.version() == version { Ok(writer) } else { Err(CatalogError::Conflict) }
    }

    /// Like [`Self::acquire`], but fails unless this broker group may change the catalog.
    pub(crate) async fn acquire_as_owner(node: &'a Node) -> Result<Self> {
        let writer = Self::acquire(node).await;
        if !node.owns_catalog() || writer.is_partial {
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
        }
        version.revision
    }

    /// Starts the epoch `epoch`, in which this broker group owns the catalog, and commits that.
    pub(crate) async fn take_ownership(mut self, epoch: u64) -> Result<()> {
        if std::mem::take(&mut self.is_partial) {
            // The copy matches no version, so no other broker group may follow it without an admission.
            self.header.timelines.clear();
            let newest = read_all(self.node).await?.iter().map(|entry| entry.revision).max();
            let version = self.header.version.get_or_insert_default();
            version.revision = version.revision.max(newest.unwrap_or(0));
        }
        self.next_revision();
        self.header.version.get_or_insert_default().epoch = epoch;
        self.header.owner_member_id = self.local_member_id;
        self.header.base_settings = Some(settings::next_base(&self.node.config, &self.header));
        self.state = wire::CatalogState::Member;
        self.commit().await
    }

    /// Founds a cluster that starts with the local copy. The cluster gets a new ID and forgets the IDs of
    /// the other members, so it can never affect the cluster from which the copy was restored.
    pub(crate) async fn found_cluster(mut self) -> Result<()> {
        let name = self.node.config.broker_group.clone();
        if self
            .header
            .member_named(&name)
            .is_some_and(|member| member.member_id != self.local_member_id)
        {
            return Err(CatalogError::Rejected(format!(
                "the data of this broker group is not that of {name}; restore it under its own name"
            )));
        }
        let cluster_id = new_id();
        self.header.version.get_or_insert_default().cluster_id = cluster_id;
        if self.header.original_cluster_id == 0 {
            self.header.original_cluster_id = cluster_id;
            self.local_member_id = 1;
            let rules = Rules::of_group(&self.node.raft);
            self.header.feature_level = if rules.has_teams { rules.level } else { 0 };
        }
        for member in &mut self.header.members {
            member.broker_group_id = 0;
        }
        self.put_member(wire::CatalogMember {
            member_id: self.local_member_id,
            name,
            broker_group_id: self.node.raft.broker_group_id(),
            ..Default::default()
        });
        self.take_ownership(1).await?;
        tracing::info!(cluster_id = format!("{cluster_id:016x}"), "broker group founded a cluster");
        Ok(())
    }

    /// Adds a member, or replaces the one with the same `member_id`.
    pub(crate) fn put_member(&mut self, member: wire::CatalogMember) {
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
        self.header.timelines.drain(..rules::obsolete_timeline_count(&self.header));
    }

    /// Adds an entry to the next command, unless the state already matches it. One command must not
    /// contain an item twice. See [`effects::plan`] for `consumers`.
    pub(crate) fn put(&mut self, entry: wire::CatalogEntry, consumers: &[String]) {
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
            state: self.state.into(),
        });
        self.node.proposer.execute(command).await?.map_err(|_| CatalogError::Conflict)
    }
}
