//! The operator's changes to topics, consumer groups and users.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raftmq_env::{draw, trace};
use raftmq_history::{Action, Phase};
use raftmq_proto::raftmq as wire;
use raftmq_proto::route::missing_broker_groups;
use tokio::time::sleep;

use super::catalog;
use crate::cluster::{Cluster, admin};
use crate::group::nodes::{BrokerGroup, NAME_SERVERS};
use crate::history::{Retention, Topic};
use crate::load::consumer::Consumer;
use crate::load::{producer, topics};
use crate::random::pick;

/// Makes several random changes, each through one of the broker groups in `via`.
pub async fn make_changes(cluster: &Arc<Cluster>, via: Vec<&Arc<BrokerGroup>>) {
    for _ in 0..draw().between(3, 10) {
        Box::pin(change(cluster, pick(&via).expect("a broker group is reachable"))).await;
        sleep(draw().micros(0, 1_000_000)).await;
    }
    cluster.record_coverage("action CatalogChanges");
}

async fn change(cluster: &Arc<Cluster>, via: &BrokerGroup) {
    let new_name = cluster.history.lock().new_name("item");
    let topic = pick(cluster.history.lock().temporary_topics());
    match (draw().between(0, 10), topic) {
        (0..=1, Some(name)) => {
            cluster.history.lock().forget_topic(&name);
            if delete_topic(via, &name).await && create_topic(cluster, via, &name).await {
                // A broker group that has missed the deletion would store this in the old topic.
                join_all(
                    (0..cluster.groups.len())
                        .map(|index| producer::send_one(cluster, &name, index)),
                )
                .await;
            }
        }
        (2, Some(name)) => delete_and_restore(cluster, via, name, new_name).await,
        (3, Some(name)) => {
            let queue_count = Some(draw().between(2, 12) as u32);
            let request = wire::UpdateTopicRequest { name, queue_count, ..Default::default() };
            let _may_fail = admin!(via, update_topic, request);
        }
        (4, _) => add_fifo_group(cluster, via, &new_name).await,
        (5, _) => {
            let phase = if create_user(via, &new_name).await { Phase::Ok } else { Phase::Unknown };
            cluster.history.lock().admin("user", &new_name, "create", None, phase);
        }
        (6..=7, _) => revoke_user(cluster, via).await,
        (8, _) => {
            // The send creates the topic.
            register(cluster, &new_name);
            if !producer::send_one(cluster, &new_name, via.index).await {
                cluster.history.lock().forget_topic(&new_name);
            }
        }
        (9, _) => catalog::transfer(cluster, via).await,
        _ => _ = create_topic(cluster, via, &new_name).await,
    }
}

fn register(cluster: &Cluster, name: &str) {
    let label = cluster.history.lock().new_name(name);
    cluster.history.lock().admin("topic", &label, "create", None, Phase::Ok);
    topics::register(
        cluster,
        name,
        Topic { label, retention: Retention::Cluster, is_spread: true, is_temporary: true },
    );
}

/// Creates a temporary topic in all broker groups that `via` knows, and returns whether that succeeded.
pub async fn create_topic(cluster: &Cluster, via: &BrokerGroup, name: &str) -> bool {
    let catalog = via.leader_node().map(|(_, leader)| leader.state().read().catalog.header.clone());
    let members = catalog.iter().flat_map(|catalog| &catalog.members);
    let broker_groups =
        members.filter(|member| !member.is_draining).map(|member| member.name.clone()).collect();
    let request = wire::CreateTopicRequest {
        name: name.to_owned(),
        queue_count: 2,
        broker_groups,
        ..Default::default()
    };
    let is_created = admin!(via, create_topic, request).is_ok();
    if is_created {
        register(cluster, name);
    }
    is_created
}

async fn delete_topic(via: &BrokerGroup, name: &str) -> bool {
    let request = wire::DeleteTopicRequest { name: name.to_owned(), execute: true };
    admin!(via, delete_topic, request).is_ok()
}

async fn delete_and_restore(
    cluster: &Cluster,
    via: &BrokerGroup,
    deleted_name: String,
    name: String,
) {
    let topic =
        cluster.history.lock().topics.remove(&deleted_name).expect("the topic was just picked");
    let request =
        wire::UndeleteTopicRequest { name: name.clone(), deleted_name: deleted_name.clone() };
    let is_restored =
        delete_topic(via, &deleted_name).await && admin!(via, undelete_topic, request).is_ok();
    let mut history = cluster.history.lock();
    history.topics.insert(name.clone(), topic);
    if !is_restored {
        history.forget_topic(&name);
    }
}

/// Creates a FIFO consumer group. The first one starts to consume at once, which must not create an
/// unordered one in a broker group that lags.
async fn add_fifo_group(cluster: &Arc<Cluster>, via: &BrokerGroup, name: &str) {
    const COVERAGE: &str = "action NewConsumerGroup";
    // A late group misses the consumed messages that retention has
    // deleted, and a single broker group can lose the group.
    let plan = &cluster.plan;
    let gets_all_messages =
        plan.has_several_groups() && plan.retention.is_zero() && plan.retention_bytes == 0;
    if topics::try_create_group(cluster, via, name, true).await.is_ok()
        && gets_all_messages
        && cluster.count(COVERAGE) == 0
    {
        cluster.record_coverage(COVERAGE);
        tokio::spawn(Consumer::new(cluster, topics::MAIN, name, true, false).run());
    }
}

/// Creates a super user without recording it, and returns whether that succeeded.
pub async fn create_user(via: &BrokerGroup, name: &str) -> bool {
    let secret = Some(wire::Secret { key: "a-simulated-secret-key".to_owned() });
    let request =
        wire::CreateUserRequest { name: name.to_owned(), secret, is_super: true, disabled: false };
    admin!(via, create_user, request).is_ok()
}

/// Returns the users that the history names.
fn users(cluster: &Cluster) -> BTreeSet<String> {
    let history = cluster.history.lock();
    history
        .events
        .0
        .iter()
        .filter_map(|event| match &event.action {
            Action::Admin { kind, name, .. } if kind == "user" => Some(name.clone()),
            _ => None,
        })
        .collect()
}

fn has_user(group: &BrokerGroup, name: &str) -> Option<bool> {
    // A paused node can still consider itself the leader of an earlier term.
    let leaders = group.nodes().into_iter().filter(|(_, broker)| broker.leading_term().is_some());
    let (_, leader) = leaders.max_by_key(|(_, broker)| broker.leading_term())?;
    Some(leader.state().read().acl.user(name).is_some())
}

async fn revoke_user(cluster: &Cluster, via: &BrokerGroup) {
    let Some(name) =
        pick(users(cluster).into_iter().filter(|name| has_user(via, name) == Some(true)))
    else {
        return;
    };
    let result = admin!(via, delete_user, wire::DeleteUserRequest { name: name.clone() });
    let phase = if result.is_ok() { Phase::Ok } else { Phase::Unknown };
    cluster.history.lock().admin("user", &name, "delete", None, phase);
    let Ok(response) = result else { return };
    let missing = missing_broker_groups(response.metadata());
    for group in &cluster.groups {
        if has_user(group, &name) == Some(true)
            && !missing.iter().any(|missing| missing.name == group.name)
        {
            trace::violation(format_args!(
                "{} still has the user {name}, but the response does not name it",
                group.name
            ));
        }
    }
}

/// Deletes a topic and creates a user in a broker group that must have no say in the cluster.
pub async fn vandalize(cluster: &Cluster, outsider: &BrokerGroup) {
    // A member's producer would create the deleted topic again, unless another member that stores it
    // must confirm the deletion. The admission of a deposed owner then deletes that new topic.
    let is_copy = outsider.index >= cluster.groups.len();
    let is_shared =
        |placement: Vec<usize>| placement.len() > 1 && placement.contains(&outsider.index);
    let mut topics = cluster.history.lock().temporary_topics();
    topics.retain(|name| is_copy || is_shared(cluster.placement(name)));
    if let Some(topic) = pick(topics) {
        delete_topic(outsider, &topic).await;
    }
    let name = cluster.history.lock().new_name("intruder");
    cluster.history.lock().admin("user", &name, "read", Some(false), Phase::Ok);
    create_user(outsider, &name).await;
}

/// Records whether each user and each temporary topic exists in a cluster that has converged.
pub fn read_all(cluster: &Cluster) {
    for name in users(cluster) {
        let exists = has_user(&cluster.groups[0], &name);
        cluster.history.lock().admin("user", &name, "read", exists, Phase::Ok);
    }
    let mut history = cluster.history.lock();
    for name in history.temporary_topics() {
        let label = history.topics[&name].label.clone();
        history.admin(
            "topic",
            &label,
            "read",
            Some(!cluster.placement(&name).is_empty()),
            Phase::Ok,
        );
    }
}

/// Checks in a healthy cluster that one of several concurrent creations succeeds, and that every
/// name server reflects a change as soon as it has succeeded.
pub async fn check_routes_follow_changes(cluster: &Cluster) {
    // A name server counts as unreachable until a registration after the last partition has succeeded.
    sleep(Duration::from_secs(5)).await;
    let name = "last";
    let check = |expected: usize| {
        for route in NAME_SERVERS.map(|host| cluster.route(host, name)) {
            if route.len() != expected {
                trace::violation(format_args!(
                    "expected {expected} broker groups in the route {route:?}"
                ));
            }
        }
    };
    let outcomes =
        join_all(cluster.groups.iter().map(|via| create_topic(cluster, via, name))).await;
    cluster.history.lock().forget_topic(name);
    if outcomes.iter().filter(|is_created| **is_created).count() != 1 {
        trace::violation(format_args!("concurrent creations of one topic returned {outcomes:?}"));
    }
    check(cluster.groups.len());
    // A node may forward the first attempt on an idle connection that a power cut has broken.
    if !delete_topic(cluster.any_group(), name).await {
        delete_topic(cluster.any_group(), name).await;
    }
    check(0);
}
