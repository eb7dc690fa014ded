//! The ownership and the members of the catalog, and the agreement of its copies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{bail, ensure};
use raftmq_broker::simulation::SimulatedBroker;
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::catalog::Kind;

use crate::cluster::{Cluster, admin};
use crate::group::nodes::{BrokerGroup, NAME_SERVERS};
use crate::plan::{Fault, Feature};
use crate::wait::{retry, wait_until_resolved};

/// Waits until all broker groups are registered, all nodes have the same definitions, and no topic
/// is moving.
pub async fn wait_for_convergence(cluster: &Cluster) {
    wait_until_resolved(|| divergence(cluster)).await;
}

/// Describes a broker group that is detached or has quarantined a topic, although no operator has
/// restored, recovered or replaced one.
pub fn false_alarm(cluster: &Cluster) -> Option<String> {
    let disasters = [Fault::Recover, Fault::Restore, Fault::IsolatedOwner, Fault::LoseSite];
    let had_disaster =
        || disasters.iter().any(|fault| cluster.count(&format!("fault {fault:?}")) > 0);
    cluster.groups.iter().find_map(|group| {
        let (_, leader) = group.leader_node()?;
        let state = leader.state().read();
        // The operator keeps the clients away from a broker group until it is admitted.
        if state.catalog.stored_state == wire::CatalogState::Detached
            && group.is_reachable.load(Ordering::Relaxed)
        {
            return Some(format!("{} was detached without a reason", group.name));
        }
        let topic = state.quarantined()?;
        if had_disaster() {
            return None;
        }
        Some(format!("{} has quarantined {} without a reason", group.name, topic.record.name))
    })
}

/// Returns the reason why the cluster has not converged yet, if any.
fn divergence(cluster: &Cluster) -> Option<String> {
    let mut first = None;
    for group in &cluster.groups {
        let name = &group.name;
        if group.leader().is_none() {
            return Some(format!("{name} has no leader"));
        }
        let is_registered =
            NAME_SERVERS.iter().all(|host| cluster.route(*host, names::TRACE_TOPIC).contains(name));
        if cluster.plan.has_several_groups() && !is_registered {
            return Some(format!("{name} is not registered"));
        }
        for (process, broker) in group.nodes() {
            let own = definitions(&broker);
            let first = first.get_or_insert_with(|| own.clone());
            if let Some(different) = first.symmetric_difference(&own).next() {
                return Some(format!("{process:?} disagrees about {different}"));
            }
        }
    }
    topic_divergence(cluster)
}

/// Describes the consumer groups and users that every broker group must have.
fn definitions(broker: &SimulatedBroker) -> BTreeSet<String> {
    let state = broker.state().read();
    let groups = state
        .groups
        .values()
        .filter(|group| !names::is_ephemeral(&group.name))
        .map(|group| format!("group {} (FIFO: {})", group.name, group.settings().fifo()));
    let users = state.acl.users().map(|user| format!("user {}", user.name));
    let version =
        format!("{:?} (partial: {})", state.catalog.header.version(), state.catalog.is_partial);
    groups.chain(users).chain([version]).collect()
}

/// Describes a topic that is not stored exactly where the catalog places it, or whose definition
/// differs between nodes.
fn topic_divergence(cluster: &Cluster) -> Option<String> {
    let nodes = cluster.nodes();
    let mut topics = BTreeSet::new();
    for (_, broker) in &nodes {
        let state = broker.state().read();
        topics.extend(state.topics.values().map(|topic| topic.record.name.clone()));
    }
    for name in topics
        .iter()
        .filter(|name| !names::is_broker_managed_topic(name) && !names::is_ephemeral(name))
    {
        let mut variants = BTreeSet::new();
        for (process, broker) in &nodes {
            let state = broker.state().read();
            let entry = state.catalog.get(Kind::Topic, name);
            if let Some(planned) = entry.and_then(|entry| entry.topic()?.moves.first()) {
                return Some(format!("{process:?} still lists a move of {name}: {planned:?}"));
            }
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
            let queue_count =
                (!cluster.plan.has(Feature::Moves)).then_some(topic.record.queue_count);
            variants.insert((topic.record.uid, queue_count));
        }
        if variants.len() > 1 {
            return Some(format!("topic {name} has several ids or queue counts: {variants:?}"));
        }
    }
    None
}

/// Returns the owner in the newest catalog of the running nodes.
pub fn owner(cluster: &Cluster) -> Option<&Arc<BrokerGroup>> {
    let owners = cluster.nodes().into_iter().filter_map(|(_, broker)| {
        let state = broker.state().read();
        let header = &state.catalog.header;
        header.owner().map(|owner| (header.version(), owner.name.clone()))
    });
    let (_, name) = owners.max()?;
    cluster.groups.iter().find(|group| group.name == name)
}

/// Transfers the catalog to a random broker group.
pub async fn transfer(cluster: &Cluster, via: &BrokerGroup) {
    let name = cluster.any_group().name.clone();
    let _may_fail = admin!(via, transfer_catalog, wire::TransferCatalogRequest { name });
}

/// Promotes a broker group, and returns whether that succeeded.
pub async fn promote(group: &BrokerGroup) -> bool {
    let request = wire::PromoteCatalogRequest { name: group.name.clone(), execute: true };
    admin!(group, promote_catalog, request).is_ok()
}

/// Promotes the broker group that has the newest copy, apart from `lost`.
pub async fn replace_owner(cluster: &Cluster, lost: &BrokerGroup) {
    retry("promote a broker group", async || {
        for survivor in cluster.groups_except(lost) {
            if promote(survivor).await {
                return Ok(());
            }
        }
        bail!("every survivor was rejected")
    })
    .await;
    cluster.record_coverage("action Promote");
}

/// Admits a broker group through another one.
pub async fn admit(cluster: &Cluster, group: &BrokerGroup) {
    admit_via(cluster.groups_except(group)[0], group).await;
}

/// Admits a broker group, until it has the same catalog as `via`, which lists its current ID.
pub async fn admit_via(via: &BrokerGroup, group: &BrokerGroup) {
    let is_member = || {
        let (_, own) = group.leader_node()?;
        let version = via.leader_node()?.1.state().read().catalog.header.version();
        let id = own.raft().broker_group_id();
        let state = own.state().read();
        let header = &state.catalog.header;
        Some(
            header.version() == version
                && !state.catalog.is_partial
                && header.member_named(&group.name)?.broker_group_id == id,
        )
    };
    retry("admit a broker group", async || {
        if is_member() == Some(true) {
            return Ok(());
        }
        let request = wire::AdmitBrokerGroupRequest {
            name: group.name.clone(),
            execute: true,
            fingerprint: 0,
        };
        admin!(via, admit_broker_group, request)?;
        ensure!(is_member() == Some(true), "{} has not adopted the catalog", group.name);
        Ok(())
    })
    .await;
}
