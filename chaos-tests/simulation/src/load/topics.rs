//! The topics and the consumer group of the clients.

use std::sync::Arc;

use raftmq_history::Action;
use raftmq_proto::raftmq::{self as wire, MessageType};
use tonic::{Code, Status};

use crate::cluster::{Cluster, admin};
use crate::group::nodes::BrokerGroup;
use crate::history::{Retention, Topic};
use crate::plan::Feature;
use crate::wait::{retry, wait_until_resolved};

/// The main topic, which has every message type and consumers.
pub const MAIN: &str = "orders";
/// A spread topic with consumers.
pub const SPREAD: &str = "events";
/// The topics to which [`GROUP`] subscribes before the first send, if the plan keeps backlogs.
pub const SUBSCRIBED: [&str; 2] = [MAIN, SPREAD];
pub const COMPACTED: &str = "prices";
/// The parent of the lite topics.
pub const LITE: &str = "sessions";
/// A topic whose retention is longer than any run.
pub const ARCHIVE: &str = "archive";
/// An until-consumed topic that fills small disks.
pub const BACKLOG: &str = "uploads";
/// The consumer group of [`MAIN`], [`SPREAD`] and [`BACKLOG`].
pub const GROUP: &str = "billing";
const MAX_ATTEMPTS: u32 = 1000;

/// Returns the parent of the lite topics to which faults send their probes and bursts.
pub fn local(group: usize) -> String {
    format!("local-{group}")
}

/// Creates the consumer group, and the topics that the plan needs.
pub async fn create_all(cluster: &Cluster) {
    use MessageType::*;
    let plan = &cluster.plan;
    let place = |count: usize| -> Vec<usize> {
        (0..cluster.groups.len())
            .cycle()
            .skip(cluster.any_group().index)
            .take(count.min(cluster.groups.len()))
            .collect()
    };
    create_group(cluster, GROUP, plan.fifo).await;
    let retention =
        if plan.has(Feature::KeptTopics) { Retention::UntilConsumed } else { Retention::Cluster };
    create(cluster, MAIN, &[Normal, Fifo, Delay, Transaction], retention, &place(1)).await;
    if plan.has(Feature::SpreadTopics) {
        create(cluster, SPREAD, &[Normal, Delay, Transaction], Retention::Cluster, &place(2)).await;
    }
    if plan.has(Feature::Compaction) {
        create(cluster, COMPACTED, &[Normal], Retention::Compacted, &place(1)).await;
    }
    if plan.has(Feature::LiteTopics) {
        create(cluster, LITE, &[Lite], Retention::Cluster, &place(1)).await;
    }
    if plan.has(Feature::KeptTopics) {
        create(cluster, ARCHIVE, &[Normal, Delay], Retention::Forever, &place(1)).await;
    }
    if plan.has(Feature::SmallDisks) {
        create(cluster, BACKLOG, &[Normal], Retention::UntilConsumed, &place(1)).await;
    }
    for index in 0..cluster.groups.len() {
        create(cluster, &local(index), &[Lite], Retention::Cluster, &[index]).await;
    }
    for topic in SUBSCRIBED {
        if plan.keeps_backlogs() && cluster.history.lock().topics.contains_key(topic) {
            subscribe(cluster, GROUP, topic).await;
        }
    }
}

/// Subscribes a consumer group to a topic, and retries until every broker group of the topic knows that.
pub async fn subscribe(cluster: &Cluster, group: &str, topic: &str) {
    let request = wire::CreateSubscriptionRequest {
        group: group.to_owned(),
        topic: topic.to_owned(),
        start: None,
    };
    retry("subscribe", async || {
        let response = admin!(cluster.any_group(), create_subscription, request.clone())?;
        anyhow::ensure!(
            response.get_ref().missing_broker_groups.is_empty(),
            "a broker group is missing"
        );
        Ok(())
    })
    .await;
}

/// Creates a topic in the broker groups of `placement`, and retries until that succeeds.
pub async fn create(
    cluster: &Cluster,
    name: &str,
    types: &[MessageType],
    retention: Retention,
    placement: &[usize],
) {
    let settings = wire::TopicSettings {
        message_types: types.iter().map(|kind| i32::from(*kind)).collect(),
        compacted: (retention == Retention::Compacted).then_some(true),
        retention_ms: (retention == Retention::Forever).then_some(3650 * 86_400_000),
        until_consumed: (retention == Retention::UntilConsumed).then_some(true),
        ..Default::default()
    };
    let request = wire::CreateTopicRequest {
        name: name.to_owned(),
        queue_count: cluster.plan.queue_count,
        settings: Some(settings),
        broker_groups: placement.iter().map(|index| cluster.groups[*index].name.clone()).collect(),
        ..Default::default()
    };
    retry("create a topic", async || {
        exists(admin!(cluster.any_group(), create_topic, request.clone()))
    })
    .await;
    wait_until_resolved(|| {
        (cluster.placement(name).len() != placement.len())
            .then(|| format!("topic {name} is not placed"))
    })
    .await;
    register(
        cluster,
        name,
        Topic {
            label: name.to_owned(),
            retention,
            is_spread: placement.len() > 1,
            is_temporary: false,
        },
    );
}

/// Adds a topic that was just created to the history.
pub fn register(cluster: &Cluster, name: &str, topic: Topic) {
    let mut history = cluster.history.lock();
    if topic.is_spread {
        // A node that forwards a send may repeat it in another broker group.
        history.events.observe(Action::Retries { topic: topic.label.clone(), attempts_max: 2 });
    }
    history.topics.insert(name.to_owned(), Arc::new(topic));
}

/// Creates a consumer group, and retries until that succeeds.
pub async fn create_group(cluster: &Cluster, name: &str, fifo: bool) {
    retry("create a consumer group", async || {
        try_create_group(cluster, cluster.any_group(), name, fifo).await
    })
    .await;
}

/// Creates a consumer group through the broker group `via`, and records it in the history.
pub async fn try_create_group(
    cluster: &Cluster,
    via: &BrokerGroup,
    name: &str,
    fifo: bool,
) -> anyhow::Result<()> {
    let mut request = wire::CreateGroupRequest { name: name.to_owned(), ..Default::default() };
    request.settings_mut().fifo = Some(fifo);
    request.settings_mut().max_attempts = Some(MAX_ATTEMPTS);
    // The default backoff of push consumers would outlast the run.
    let backoff = wire::Backoff { delays_ms: vec![1_000], ..Default::default() };
    request.settings_mut().backoff = Some(backoff);
    exists(admin!(via, create_group, request))?;
    cluster.history.lock().events.observe(Action::Group {
        group: name.to_owned(),
        max_attempts: MAX_ATTEMPTS,
        fifo,
    });
    Ok(())
}

/// Succeeds if this creation or an earlier attempt has succeeded.
fn exists<T>(result: Result<T, Status>) -> anyhow::Result<()> {
    match result {
        Err(status) if status.code() != Code::AlreadyExists => Err(status.into()),
        _ => Ok(()),
    }
}
