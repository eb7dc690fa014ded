//! Conflict resolution for commands that change cluster-wide metadata: topics, consumer groups and
//! users.
//!
//! If two broker groups change the same object, the last writer wins, regardless of the order of
//! arrival. A deletion from another broker group affects only the object with the unique ID that it
//! names.

use std::sync::Arc;

use prost::Message;
use raftmq_proto::raftmq as wire;
use raftmq_proto::route;

use super::CommandReply;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use super::keys;
use super::table;
use crate::state::Topic;
use crate::state::command::Command;
use crate::state::definitions::Key;
use crate::state::definitions::Kind;
use crate::state::definitions::is_deleted;
use crate::state::definitions::newest_ms;
use crate::state::definitions::with_deletion;

/// The effect of a command on a topic, consumer group or user.
enum Change {
    Put,
    Delete,
}

impl Step<'_> {
    /// Applies a command and, if it changes shared metadata, records the new version. A command
    /// without a version takes effect at the timestamp of its entry.
    pub(super) fn carry_out_at(&mut self, state: &mut State, command: Command) -> Outcome {
        let (command, given) = match command {
            Command::At(command, given) => (*command, given),
            command => (command, wire::Times::default()),
        };
        let Some((key, change)) = changed(&command) else {
            return self.carry_out(state, command);
        };
        let is_from_here = newest_ms(&given) == 0;
        if !is_shared(state, &key, &command) {
            // The object is local to this broker group, so ignore changes from other groups.
            if !is_from_here {
                return Ok(CommandReply::Done);
            }
            let is_new = matches!(command, Command::CreateTopic(_));
            let reply = self.carry_out(state, command)?;
            if is_new {
                self.set_uid(state, &key.1, given.id);
            }
            return Ok(reply);
        }
        let known = state.definitions.times(key.0, &key.1);
        let is_here = state.has(key.0, &key.1);
        let now_ms = self.time_ms.max(newest_ms(&known).saturating_add(1));
        let or_now = |time_ms: u64| if time_ms == 0 { now_ms } else { time_ms };
        let (created_ms, changed_ms) = (or_now(given.created_ms), or_now(given.changed_ms));
        // Detects that another broker group has independently created an object with the same name.
        let is_namesake = given.created_ms > 0 && given.id != known.id && is_update(&command);
        let times = match (change, is_here) {
            (Change::Delete, _) => {
                let is_told = given.deleted_ms > 0;
                let id = if is_told { given.id } else { known.id };
                let deleted_ms = or_now(given.deleted_ms);
                let is_meant = is_here && known.id == id && known.created_ms <= deleted_ms;
                let times = with_deletion(known, id, deleted_ms);
                if is_told && !is_meant {
                    self.put_times(state, key, times);
                    return Ok(CommandReply::Done);
                }
                wire::Times { created_ms: 0, changed_ms: 0, id: 0, ..times }
            }
            (Change::Put, true) if is_namesake && is_deleted(&known, given.id, created_ms) => {
                return Err(Rejection::Exists(key.1));
            }
            (Change::Put, true) if is_namesake && given.overrides => {
                wire::Times { id: given.id, changed_ms: changed_ms.max(known.changed_ms), ..known }
            }
            (Change::Put, true) => {
                let id = if is_namesake { known.id.min(given.id) } else { known.id };
                if changed_ms < known.changed_ms {
                    if id == known.id {
                        return Err(Rejection::Exists(key.1));
                    }
                    self.put_times(state, key, wire::Times { id, ..known });
                    return Ok(CommandReply::Done);
                }
                wire::Times { id, changed_ms, ..known }
            }
            // The object was deleted after this version was created.
            (Change::Put, false) if is_deleted(&known, given.id, created_ms) => {
                return Ok(CommandReply::Done);
            }
            (Change::Put, false) => wire::Times { created_ms, changed_ms, id: given.id, ..known },
        };
        let queue_count = match &command {
            Command::UpdateTopic(update) if !is_from_here => update.queue_count.unwrap_or(0),
            _ => 0,
        };
        let reply = self.carry_out(state, command)?;
        // Keep the old version until the topic has all its queues. The mismatch with the other
        // broker group makes a new leader add the remaining queues.
        if !matches!(&reply, CommandReply::Topic(topic) if topic.queue_count < queue_count) {
            self.put_times(state, key, times);
        }
        Ok(reply)
    }

    fn put_times(&mut self, state: &mut State, key: Key, times: wire::Times) {
        if key.0 == Kind::Topic {
            self.set_uid(state, &key.1, times.id);
        }
        self.set(keys::definition_key(&key), times.encode_to_vec());
        if let Some(forgotten) = state.definitions.put(key, times) {
            self.unset(keys::definition_key(&forgotten));
        }
    }

    /// Stores the cluster-wide unique ID in the record of a topic, if the topic exists.
    fn set_uid(&mut self, state: &mut State, name: &str, uid: u64) {
        let Some(id) = state.topic_ids.get(name).copied() else { return };
        if let Some(topic) = state.topics.get_mut(&id).filter(|topic| topic.record.uid != uid) {
            Arc::make_mut(&mut topic.record).uid = uid;
            self.batch.put(&keys::key(table::TOPIC, &[id]), &topic.record.encode_to_vec());
        }
    }

    /// Records the cluster that this broker group belongs to. The first ID is permanent.
    pub(super) fn join_cluster(&mut self, state: &mut State, cluster_id: u64) -> CommandReply {
        if state.cluster_id == 0 {
            state.cluster_id = cluster_id;
            self.batch.put(&[table::COUNTERS, 6], &cluster_id.to_be_bytes());
        }
        CommandReply::Done
    }

    /// Records whether this broker group is draining, and which broker group stores new messages of
    /// a topic. A topic does not move while it has unconsumed messages in this group.
    pub(super) fn drain(&mut self, state: &mut State, command: &wire::Drain) -> CommandReply {
        let wire::Drain { draining, topic_id, to_broker_group_id } = *command;
        let mut is_new = std::mem::replace(&mut state.is_draining, draining) != draining;
        self.batch.put(&[table::COUNTERS, 4], &[u8::from(draining)]);
        let may_move = to_broker_group_id == 0 || state.unconsumed_count(topic_id) == 0;
        if let Some(topic) = state.topics.get_mut(&topic_id).filter(|_| may_move) {
            topic.moved_to = to_broker_group_id;
            let key = keys::key(table::MOVED_TOPIC, &[topic_id]);
            match to_broker_group_id {
                0 => self.batch.delete(&key),
                _ => self.batch.put(&key, &to_broker_group_id.to_be_bytes()),
            }
            is_new = true;
        }
        if is_new {
            self.note_metadata(state);
        }
        CommandReply::Done
    }
}

/// Returns the object that a command changes and the kind of change, or `None` if it is not a
/// metadata command.
fn changed(command: &Command) -> Option<(Key, Change)> {
    use Change::{Delete, Put};
    let (kind, name, change) = match command {
        Command::CreateTopic(it) => (Kind::Topic, &it.name, Put),
        Command::UpdateTopic(it) => (Kind::Topic, &it.name, Put),
        Command::UndeleteTopic(it) => (Kind::Topic, &it.name, Put),
        Command::DeleteTopic(it) => (Kind::Topic, &it.name, Delete),
        Command::CreateGroup(it) => (Kind::ConsumerGroup, &it.name, Put),
        Command::UpdateGroup(it) => (Kind::ConsumerGroup, &it.name, Put),
        Command::DeleteGroup(it) => (Kind::ConsumerGroup, &it.name, Delete),
        Command::PutUser(it) => (Kind::User, &it.user.as_ref()?.name, Put),
        Command::DeleteUser(it) => (Kind::User, &it.name, Delete),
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

fn is_shared(state: &State, (kind, name): &Key, command: &Command) -> bool {
    let is_ordered = match command {
        Command::CreateTopic(topic) => route::is_ordered(&topic.message_types, topic.compacted),
        Command::UndeleteTopic(it) => state.kept_topic(it.topic_id).is_some_and(Topic::is_ordered),
        _ => false,
    };
    !is_ordered && state.is_shared(*kind, name)
}
