//! Derives the commands that make a broker group's state match an entry of the catalog.

use prost::Message as _;
use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_effect::Command as Effect;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_state::State;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The meaning of a deletion for the data that this broker group has now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deletion {
    /// The deletion continues the history of the local copy.
    Trusted,
    /// The deletion may have been issued for other data, so it quarantines the messages.
    Untrusted,
    /// A later entry of the same update restores the topic under another name.
    Undone,
}

/// Returns the commands for the member `member_id`, which are none if `state` already matches. An
/// earlier item of the same name must have been deleted. `consumers` are the consumer groups that
/// read the topic in another broker group.
pub(crate) fn plan(
    state: &State,
    member_id: u64,
    entry: &wire::CatalogEntry,
    consumers: &[String],
    deletion: Deletion,
) -> Vec<Effect> {
    let is_meant = deletion == Deletion::Trusted && is_requested(state, entry);
    let name = entry.name.clone();
    let effect = match &entry.definition {
        None => match entry.kind() {
            Kind::User => {
                state.acl.stored_user(&name).map(|_| Effect::DeleteUser(wire::DeleteUser { name }))
            }
            Kind::Team => None,
            Kind::ConsumerGroup => return delete_group(state, entry, is_meant),
            Kind::Topic if deletion == Deletion::Undone => {
                let is_same = state.topic(&name).is_some_and(|topic| topic.record.uid == entry.id);
                delete_topic(state, entry, is_same)
            }
            Kind::Topic => delete_topic(state, entry, is_meant && entry.is_placed_in(member_id)),
        },
        Some(Definition::User(user)) => {
            let revision = user_revision(user, entry.revision);
            let user = wire::UserRecord { revision, ..user.clone() };
            let is_current = state.acl.stored_user(&name).is_some_and(|local| {
                wire::UserRecord { created_ms: 0, changed_ms: 0, ..wire::UserRecord::clone(local) }
                    == user
            });
            (!is_current).then_some(Effect::PutUser(wire::PutUser { user: Some(user) }))
        }
        // Storing the entry of a team is its whole effect.
        Some(Definition::Team(_)) => None,
        Some(Definition::ConsumerGroup(settings)) => plan_group(state, name, settings.completed()),
        // Only the move creates and removes the topic in its source and its target.
        Some(Definition::Topic(topic)) if is_in_transit(state, member_id, entry) => {
            let local = state.topic(&name);
            return local.map_or_else(Vec::new, |local| update_topic(&name, &local.record, topic));
        }
        Some(Definition::Topic(topic)) if entry.is_placed_in(member_id) => {
            return plan_topic(state, entry, topic, [consumers, &topic.consumers].concat());
        }
        Some(Definition::Topic(_)) => return quarantine(state, entry),
    };
    Vec::from_iter(effect)
}

/// Returns the value by which nodes compare their copies of a user. It depends on the definition, because
/// a promoted owner can reuse catalog revisions. It is never 0, which means that there is no user.
pub(crate) fn user_revision(user: &wire::UserRecord, catalog_revision: u64) -> u64 {
    xxh3_64_with_seed(&user.encode_to_vec(), catalog_revision).max(1)
}

/// Returns whether the running move of `entry` has fenced the topic here, or is bringing it here.
fn is_in_transit(state: &State, member_id: u64, entry: &wire::CatalogEntry) -> bool {
    let Some(running) = entry.moves().first() else { return false };
    let (party, move_id) = if entry.is_placed_in(member_id) {
        (running.source_member_id, state.moves.export(&entry.name).map(|export| export.move_id))
    } else {
        (running.target_member_id, state.moves.import(&entry.name).map(|import| import.move_id))
    };
    party == member_id && move_id == Some(running.id)
}

/// Sets aside any local copy of a topic that is placed elsewhere. It predates an admission.
fn quarantine(state: &State, entry: &wire::CatalogEntry) -> Vec<Effect> {
    let name = entry.name.clone();
    // The copy is already deleted if the topic has been restored under another name.
    let Some(deleted) = state.deleted_with_uid(entry.id) else {
        return if may_exist(state, &name) { vec![set_aside(name)] } else { Vec::new() };
    };
    vec![
        Effect::UndeleteTopic(wire::UndeleteTopic { topic_id: deleted.id, name: name.clone() }),
        set_aside(name),
    ]
}

fn set_aside(name: String) -> Effect {
    Effect::DeleteTopic(wire::DeleteTopic { name, placement: Vec::new(), quarantines: true })
}

fn may_exist(state: &State, topic: &str) -> bool {
    // An import may give the topic its name before the command is applied.
    state.topic(topic).is_some() || state.moves.import(topic).is_some()
}

/// Returns whether the owner has issued the deletion `entry` for the very item that the local copy has.
/// A deletion that a follower has only inferred has no revision.
fn is_requested(state: &State, entry: &wire::CatalogEntry) -> bool {
    let local = state.catalog.get(entry.kind(), &entry.name);
    entry.revision > 0 && local.is_none_or(|local| local.id == entry.id)
}

/// Deletes the local copy of a topic if the deletion was meant for it, and otherwise quarantines it.
fn delete_topic(state: &State, entry: &wire::CatalogEntry, is_meant: bool) -> Option<Effect> {
    let name = entry.name.clone();
    if !may_exist(state, &name) {
        return None;
    }
    if !is_meant {
        return Some(set_aside(name));
    }
    let placement = entry.placement.clone();
    Some(Effect::DeleteTopic(wire::DeleteTopic { name, placement, quarantines: false }))
}

/// Deletes a consumer group. Unless the deletion was meant for it, its retry topic is quarantined.
/// Its dead letters always lose their retention time, which the catalog no longer keeps current.
fn delete_group(state: &State, entry: &wire::CatalogEntry, is_meant: bool) -> Vec<Effect> {
    if state.group(&entry.name).is_none() {
        return Vec::new();
    }
    let retry_topic = names::retry_topic(&entry.name);
    let mut effects = Vec::new();
    if !is_meant && may_exist(state, &retry_topic) {
        effects.push(set_aside(retry_topic));
    }
    effects.push(Effect::UpdateTopic(wire::UpdateTopic {
        name: names::dead_letter_topic(&entry.name),
        settings: Some(wire::Retention { retention_ms: 0, until_consumed: true }.into()),
        queue_count: None,
    }));
    effects.push(Effect::DeleteGroup(wire::DeleteGroup { name: entry.name.clone() }));
    effects
}

fn plan_group(state: &State, name: String, mut settings: wire::GroupSettings) -> Option<Effect> {
    let Some(local) = state.group(&name) else {
        return Some(Effect::CreateGroup(wire::CreateGroup { name, settings: Some(settings) }));
    };
    (*local.settings() != settings).then(|| {
        // An absent backoff would keep the local one, but an empty one selects the default.
        settings.backoff.get_or_insert_default();
        Effect::UpdateGroup(wire::UpdateGroup { name, settings: Some(settings) })
    })
}

fn plan_topic(
    state: &State,
    entry: &wire::CatalogEntry,
    topic: &wire::TopicDefinition,
    consumers: Vec<String>,
) -> Vec<Effect> {
    let name = entry.name.clone();
    if let Some(local) = state.topic(&name) {
        return update_topic(&name, &local.record, topic);
    }
    let mut effects = Vec::new();
    if let Some(deleted) = state.deleted_with_uid(entry.id) {
        effects.push(Effect::UndeleteTopic(wire::UndeleteTopic {
            topic_id: deleted.id,
            name: name.clone(),
        }));
        effects.extend(update_topic(&name, deleted, topic));
    }
    // After a restore, this takes effect only if the deleted topic has been purged meanwhile.
    effects.push(Effect::CreateTopic(wire::CreateTopic {
        name,
        queue_count: topic.queue_count,
        settings: topic.settings.clone(),
        uid: entry.id,
        consumers,
    }));
    effects
}

fn update_topic(
    name: &str,
    local: &wire::TopicRecord,
    topic: &wire::TopicDefinition,
) -> Vec<Effect> {
    let settings = topic.settings().completed();
    let update = (*local.settings() != settings).then(|| {
        Effect::UpdateTopic(wire::UpdateTopic {
            name: name.to_owned(),
            settings: Some(settings),
            queue_count: None,
        })
    });
    update.into_iter().chain(add_queues(name, local, topic.queue_count)).collect()
}

/// Returns the command that adds more of the queues that the topic `name` lacks, if any. One command
/// adds a limited number of queues.
pub(crate) fn next_queues(state: &State, name: &str) -> Option<Effect> {
    let queue_count = state.catalog.get(Kind::Topic, name)?.topic()?.queue_count;
    let local = state.topic(name).filter(|topic| topic.incoming.is_empty())?;
    add_queues(name, &local.record, queue_count)
}

fn add_queues(name: &str, local: &wire::TopicRecord, queue_count: u32) -> Option<Effect> {
    if local.queue_count >= queue_count {
        return None;
    }
    // In an ordered topic, new queues stay empty unless a split moves message groups to them.
    Some(if local.settings().is_ordered() {
        Effect::SplitQueues(wire::SplitQueues { topic_id: local.id, queue_count })
    } else {
        Effect::UpdateTopic(wire::UpdateTopic {
            name: name.to_owned(),
            settings: None,
            queue_count: Some(queue_count),
        })
    })
}
