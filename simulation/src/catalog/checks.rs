//! Compares the broker groups with each other and with the model.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::trace;
use raftmq_proto::names;
use raftmq_state::catalog::Kind;

use super::world::{MEMBERS, NAME_SERVERS, World};
use crate::cluster::eventually;

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Describes the consumer groups and users that every broker group must have.
fn definitions(broker: &SimulatedBroker) -> BTreeSet<String> {
    let state = broker.state().read();
    let groups = state
        .groups
        .values()
        .map(|group| format!("group {} (FIFO: {})", group.name, group.settings().fifo()));
    let users = state.acl.users().map(|user| format!("user {}", user.name));
    let version =
        format!("{:?} (partial: {})", state.catalog.header.version(), state.catalog.is_partial);
    groups.chain(users).chain([version]).collect()
}

/// Returns the reason why the cluster has not converged yet, if any.
fn divergence(world: &World) -> Option<String> {
    let mut first = None;
    for index in MEMBERS {
        if world.leader(index).is_none() {
            return Some(format!("broker group {index} has no leader"));
        }
        let name = world.broker_group(index).name;
        if NAME_SERVERS.iter().any(|host| !world.route(*host, names::TRACE_TOPIC).contains(&name)) {
            return Some(format!("broker group {index} is not registered"));
        }
        for (_, broker) in world.nodes(index) {
            let own = definitions(&broker);
            let first = first.get_or_insert_with(|| own.clone());
            if let Some(different) = first.symmetric_difference(&own).next() {
                return Some(format!("broker groups 0 and {index} disagree about {different}"));
            }
        }
    }
    topic_divergence(world)
}

/// Describes a topic that is not stored exactly where the catalog places it, or whose definition
/// differs between nodes.
fn topic_divergence(world: &World) -> Option<String> {
    let nodes: Vec<_> = MEMBERS.flat_map(|index| world.nodes(index)).collect();
    let mut topics = BTreeSet::new();
    for (_, broker) in &nodes {
        let state = broker.state().read();
        topics.extend(state.topics.values().map(|topic| topic.record.name.clone()));
    }
    for name in topics.iter().filter(|name| !names::is_broker_managed_topic(name)) {
        let mut variants = BTreeSet::new();
        for (process, broker) in &nodes {
            let state = broker.state().read();
            let entry = state.catalog.get(Kind::Topic, name);
            let is_placed =
                entry.is_some_and(|entry| entry.is_placed_in(state.catalog.local_member_id));
            let stored = state.topic(name).filter(|topic| topic.is_local());
            if stored.is_some() != is_placed {
                return Some(format!(
                    "{process:?} does not follow the placement of topic {name} (placed: {is_placed})"
                ));
            }
            let Some(topic) = stored else { continue };
            // A merge increases the queue count in only one broker group.
            let queue_count = (!world.has_moves).then_some(topic.record.queue_count);
            variants.insert((topic.record.uid, queue_count));
        }
        if variants.len() > 1 {
            return Some(format!("topic {name} has several ids or queue counts: {variants:?}"));
        }
    }
    None
}

/// Waits until all broker groups are registered and all their nodes have the same definitions.
pub async fn wait_for_convergence(world: &World) {
    if !eventually(CONVERGENCE_TIMEOUT, || divergence(world).is_none()).await {
        let reason = divergence(world).unwrap_or_default();
        trace::violation(format_args!("the cluster did not converge: {reason}"));
    }
}

/// Checks that every broker group has the acknowledged definitions, messages and revocations.
pub async fn check_acknowledged(world: &World) {
    for index in MEMBERS {
        let Some((process, leader)) = world.leader(index) else { continue };
        let topics = world.model.lock().topics.clone();
        let reader = leader.clone();
        let contents = process.run(async move { reader.contents() }).await;
        let stored: BTreeSet<_> =
            contents.iter().map(|message| (&message.topic, &message.message_id)).collect();
        let state = leader.state().read();
        let report = |fault: String| trace::violation(format_args!("broker group {index} {fault}"));
        for (name, topic) in &topics {
            for (id, _) in topic.messages.iter().filter(|(_, stored_in)| **stored_in == index) {
                if !stored.contains(&(name, id)) {
                    report(format!("lost the acknowledged {id} of topic {name}"));
                }
            }
            let entry = state.catalog.get(Kind::Topic, name);
            if entry.is_none_or(|entry| entry.placement.is_empty()) {
                report(format!("has no placement for the topic {name}"));
            }
            let is_placed =
                entry.is_some_and(|entry| entry.is_placed_in(state.catalog.local_member_id));
            let is_expected = topic.fifo_in.map_or(is_placed, |only| only == index);
            if state.topic(name).is_some() != is_expected {
                report(format!("lacks or duplicates the topic {name}"));
            }
        }
        let model = world.model.lock();
        for name in model.users.iter().filter(|name| state.acl.user(name).is_none()) {
            report(format!("lost the user {name}"));
        }
        for name in model.revoked_users.iter().filter(|name| state.acl.user(name).is_some()) {
            report(format!("has the revoked or foreign user {name}"));
        }
    }
}
