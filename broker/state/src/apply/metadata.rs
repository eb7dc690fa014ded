//! Conflict resolution for commands that change cluster-wide metadata: topics, consumer groups and
//! users.
//!
//! Each object has a version: the times of its creation, last change and deletion, and a random
//! unique ID that distinguishes it from other objects of the same name. If two broker groups change
//! the same object, the last writer wins, regardless of the order of arrival. A deletion from
//! another broker group affects only the object with the ID that it names.

use std::sync::Arc;

use prost::Message;
use raftmq_proto::raftmq as wire;

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, State, keys, table};
use crate::Topic;
use crate::command::Command;
use crate::metadata::{Kind, MetadataKey, is_deleted, last_modified_ms, with_deletion};

/// The effect of a command on a topic, consumer group or user.
enum Change {
    Put,
    Delete,
}

impl ApplyContext<'_> {
    /// Applies a command and, if it changes metadata that all broker groups share, records the new
    /// version. A command without version times gets the timestamp of its log entry, raised if
    /// necessary to be later than the stored version.
    pub(super) fn apply_versioned(&mut self, command: Command) -> ApplyResult {
        let (command, incoming) = match command {
            Command::Versioned(command, incoming) => (*command, incoming),
            command => (command, wire::MetadataVersion::default()),
        };
        let Some((key, change)) = metadata_change(&command) else {
            return self.apply_command(command);
        };
        let is_local_change = last_modified_ms(&incoming) == 0;
        if !is_shared(self.state, &key, &command) {
            // The object is an internal, FIFO-only or compacted topic. Such a topic belongs to one
            // broker group, so ignore changes from other groups.
            if !is_local_change {
                return Ok(CommandReply::Done);
            }
            let is_new = matches!(command, Command::CreateTopic(_));
            let reply = self.apply_command(command)?;
            if is_new {
                self.set_uid(&key.1, incoming.id);
            }
            return Ok(reply);
        }
        let stored = self.state.catalog.get(key.0, &key.1);
        let exists = self.state.contains(key.0, &key.1);
        let now_ms = self.time_ms.max(last_modified_ms(&stored).saturating_add(1));
        let or_now = |time_ms: u64| if time_ms == 0 { now_ms } else { time_ms };
        let created_ms = or_now(incoming.created_ms);
        let changed_ms = or_now(incoming.changed_ms);
        // Detects that another broker group has independently created an object with the same name.
        let is_name_conflict =
            incoming.created_ms > 0 && incoming.id != stored.id && is_update(&command);
        let version = match (change, exists) {
            (Change::Delete, _) => {
                let is_remote_deletion = incoming.deleted_ms > 0;
                let id = if is_remote_deletion { incoming.id } else { stored.id };
                let deleted_ms = or_now(incoming.deleted_ms);
                let targets_existing = exists && stored.id == id && stored.created_ms <= deleted_ms;
                let version = with_deletion(stored, id, deleted_ms);
                if is_remote_deletion && !targets_existing {
                    self.put_version(key, version);
                    return Ok(CommandReply::Done);
                }
                wire::MetadataVersion { created_ms: 0, changed_ms: 0, id: 0, ..version }
            }
            (Change::Put, true)
                if is_name_conflict && is_deleted(&stored, incoming.id, created_ms) =>
            {
                return Err(ApplyError::Exists(key.1));
            }
            (Change::Put, true) if is_name_conflict && incoming.overrides => {
                wire::MetadataVersion {
                    id: incoming.id,
                    changed_ms: changed_ms.max(stored.changed_ms),
                    ..stored
                }
            }
            (Change::Put, true) => {
                let id = if is_name_conflict { stored.id.min(incoming.id) } else { stored.id };
                if changed_ms < stored.changed_ms {
                    if id == stored.id {
                        return Err(ApplyError::Exists(key.1));
                    }
                    self.put_version(key, wire::MetadataVersion { id, ..stored });
                    return Ok(CommandReply::Done);
                }
                wire::MetadataVersion { id, changed_ms, ..stored }
            }
            // The object that the command would create has already been deleted, so do not revive
            // it.
            (Change::Put, false) if is_deleted(&stored, incoming.id, created_ms) => {
                return Ok(CommandReply::Done);
            }
            (Change::Put, false) => {
                wire::MetadataVersion { created_ms, changed_ms, id: incoming.id, ..stored }
            }
        };
        let queue_count = match &command {
            Command::UpdateTopic(update) if !is_local_change => update.queue_count.unwrap_or(0),
            _ => 0,
        };
        let reply = self.apply_command(command)?;
        // One command adds a limited number of queues, so keep the old version until the topic has
        // all of them. If the leader fails in between, its successor sees that the other broker
        // group has a newer version and applies the change again.
        if !matches!(&reply, CommandReply::Topic(topic) if topic.queue_count < queue_count) {
            self.put_version(key, version);
        }
        Ok(reply)
    }

    fn put_version(&mut self, key: MetadataKey, version: wire::MetadataVersion) {
        if key.0 == Kind::Topic {
            self.set_uid(&key.1, version.id);
        }
        self.set(keys::metadata_version_key(&key), version.encode_to_vec());
        if let Some(evicted) = self.state.catalog.put(key, version) {
            self.unset(keys::metadata_version_key(&evicted));
        }
    }

    /// Stores the cluster-wide unique ID in the record of a topic, if the topic exists.
    fn set_uid(&mut self, name: &str, uid: u64) {
        let Some(id) = self.state.topic_ids.get(name).copied() else { return };
        if let Some(topic) = self.state.topics.get_mut(&id).filter(|topic| topic.record.uid != uid)
        {
            Arc::make_mut(&mut topic.record).uid = uid;
            self.batch.put(&keys::key(table::TOPIC, id), &topic.record.encode_to_vec());
        }
    }

    /// Records the cluster that this broker group belongs to, and its other broker groups. The
    /// first ID is permanent.
    pub(super) fn join_cluster(&mut self, command: &wire::JoinCluster) -> CommandReply {
        if self.state.cluster_id == 0 && command.cluster_id != 0 {
            self.state.cluster_id = command.cluster_id;
            self.batch.put(&[table::COUNTERS, 6], &command.cluster_id.to_be_bytes());
        }
        if command.has_other_groups {
            self.state.has_other_groups = true;
            self.batch.put(&[table::COUNTERS, 7], &[1]);
        }
        if !command.broker_groups.is_empty() {
            let known = &mut self.state.known_broker_groups;
            known.extend(
                command.broker_groups.iter().map(|other| (other.name.clone(), other.clone())),
            );
            let known =
                wire::KnownBrokerGroups { broker_groups: known.values().cloned().collect() };
            self.batch.put(&[table::COUNTERS, 8], &known.encode_to_vec());
        }
        CommandReply::Done
    }

    /// Records whether this broker group is draining (being emptied for removal), and which broker
    /// group stores new messages of a topic (0 means this one). A topic does not move away while it
    /// has unconsumed messages in this group.
    pub(super) fn drain(&mut self, command: &wire::Drain) -> CommandReply {
        let wire::Drain { draining, to_broker_group_id, .. } = *command;
        let topic_id = command.topic_id();
        let mut is_changed = std::mem::replace(&mut self.state.is_draining, draining) != draining;
        self.batch.put(&[table::COUNTERS, 4], &[u8::from(draining)]);
        let may_move = to_broker_group_id == 0 || self.state.unconsumed_count(topic_id) == 0;
        if let Some(topic) = self.state.topics.get_mut(&topic_id).filter(|_| may_move) {
            topic.moved_to = to_broker_group_id;
            let key = keys::key(table::MOVED_TOPIC, topic_id);
            match to_broker_group_id {
                0 => self.batch.delete(&key),
                _ => self.batch.put(&key, &to_broker_group_id.to_be_bytes()),
            }
            is_changed = true;
        }
        if is_changed {
            self.bump_revision();
        }
        CommandReply::Done
    }
}

/// Returns the object that a command changes and the kind of change, or `None` if it is not a
/// metadata command.
fn metadata_change(command: &Command) -> Option<(MetadataKey, Change)> {
    use Change::{Delete, Put};
    let (kind, name, change) = match command {
        Command::CreateTopic(create) => (Kind::Topic, &create.name, Put),
        Command::UpdateTopic(update) => (Kind::Topic, &update.name, Put),
        Command::UndeleteTopic(undelete) => (Kind::Topic, &undelete.name, Put),
        Command::DeleteTopic(delete) => (Kind::Topic, &delete.name, Delete),
        Command::CreateGroup(create) => (Kind::ConsumerGroup, &create.name, Put),
        Command::UpdateGroup(update) => (Kind::ConsumerGroup, &update.name, Put),
        Command::DeleteGroup(delete) => (Kind::ConsumerGroup, &delete.name, Delete),
        Command::PutUser(put) => (Kind::User, &put.user.as_ref()?.name, Put),
        Command::DeleteUser(delete) => (Kind::User, &delete.name, Delete),
        _ => return None,
    };
    Some(((kind, name.clone()), change))
}

/// Returns whether a command modifies an existing object.
fn is_update(command: &Command) -> bool {
    match command {
        Command::UpdateTopic(_) | Command::UpdateGroup(_) => true,
        Command::PutUser(put) => put.replaces != 0,
        _ => false,
    }
}

fn is_shared(state: &State, (kind, name): &MetadataKey, command: &Command) -> bool {
    let is_ordered = match command {
        Command::CreateTopic(topic) => topic.settings().is_ordered(),
        Command::UndeleteTopic(undelete) => {
            state.topic_including_deleted(undelete.topic_id()).is_some_and(Topic::is_ordered)
        }
        _ => false,
    };
    !is_ordered && state.is_shared(*kind, name)
}
