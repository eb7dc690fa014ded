//! A consumer group that is absent during the faults, and the check that dead letters stay.
//!
//! The checker of lost messages requires that the group receives every message once it is back.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use raftmq_env::trace;
use raftmq_history::{Action, Phase};
use raftmq_proto::names::dead_letter_topic;
use tokio::time::timeout;

use super::consumer::Consumer;
use super::topics::{self, SUBSCRIBED};
use crate::cluster::Cluster;
use crate::random::random_duration;

const GROUP: &str = "audit";

/// Subscribes the consumer group. Its consumers stop within seconds, and leave deliveries and retries behind.
pub async fn start(cluster: &Arc<Cluster>) {
    topics::create_group(cluster, GROUP, cluster.plan.fifo).await;
    for topic in SUBSCRIBED {
        topics::subscribe(cluster, GROUP, topic).await;
    }
    tokio::spawn(timeout(random_duration(0, 5000), consume(cluster.clone())));
}

/// Consumes until the run ends.
pub async fn consume(cluster: Arc<Cluster>) {
    let consumer = |topic| Consumer::new(&cluster, topic, GROUP, cluster.plan.fifo, false).run();
    join_all(SUBSCRIBED.map(consumer)).await;
}

/// Checks that the brokers still have each dead letter that they have confirmed.
pub async fn check_dead_letters(cluster: &Cluster) {
    let mut stored = BTreeSet::new();
    for (process, broker) in cluster.groups.iter().filter_map(|group| group.leader_node()) {
        let messages = process.run(async move { broker.contents() }).await;
        stored.extend(messages.into_iter().map(|message| (message.topic, message.message_id)));
    }
    for event in &cluster.history.lock().events.0 {
        if let (Action::DeadLetter { group, value, .. }, Phase::Ok) = (&event.action, event.phase)
            && !stored.contains(&(dead_letter_topic(group), value.clone()))
        {
            trace::violation(format_args!("the dead letter {value} of group {group} is gone"));
        }
    }
}
