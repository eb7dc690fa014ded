//! Counts the delayed and half messages that the RocketMQ cluster being migrated has not yet put
//! into their topics.
//!
//! RaftMQ does not expose these counts through the remoting protocol.

use std::collections::HashMap;
use std::sync::Arc;

use raftmq_client::remoting::{Cluster, Queue, RemoteQueue, RemotingError};
use raftmq_proto::remoting::{Frame, codes};
use serde::{Deserialize, Serialize};

/// RocketMQ's topic for half messages, and the consumer group with which its broker checks them.
const HALF_MESSAGE_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const TRANSACTION_CHECK_GROUP: &str = "CID_RMQ_SYS_TRANS";

/// The messages that will become visible in their topics later.
#[derive(Default, Serialize)]
pub struct PendingMessages {
    /// The number of delayed messages, including consumer retries.
    pub delayed: i64,
    /// The number of half messages. A finished transaction counts until the broker's next check,
    /// which runs every 30 s.
    pub transactions: i64,
}

#[derive(Deserialize)]
struct RuntimeInfo {
    table: HashMap<String, String>,
}

async fn runtime_info(
    cluster: &Cluster,
    broker: &str,
) -> Result<HashMap<String, String>, RemotingError> {
    let request = Frame::request(codes::GET_BROKER_RUNTIME_INFO);
    let response = cluster.call_broker(broker, request).await?;
    Ok(cluster.json::<RuntimeInfo>(&response.body)?.table)
}

/// Returns whether a cluster is a RaftMQ cluster.
pub(crate) async fn is_raftmq(cluster: &Cluster) -> Result<bool, RemotingError> {
    let Some(broker) = cluster.brokers().await?.pop() else { return Ok(false) };
    let table = runtime_info(cluster, &broker).await?;
    Ok(table.get("brokerVersionDesc").is_some_and(|version| version.starts_with("RaftMQ")))
}

/// Counts the pending messages on all brokers. Returns `None` if the cluster is a RaftMQ cluster.
pub(crate) async fn count(
    cluster: &Arc<Cluster>,
) -> Result<Option<PendingMessages>, RemotingError> {
    if is_raftmq(cluster).await? {
        return Ok(None);
    }
    let mut waiting = PendingMessages::default();
    for broker in cluster.brokers().await? {
        waiting.delayed += delayed(&runtime_info(cluster, &broker).await?);
        waiting.transactions += transactions(cluster, broker).await?;
    }
    Ok(Some(waiting))
}

fn delayed(table: &HashMap<String, String>) -> i64 {
    let number = |text: &str| text.parse::<i64>().unwrap_or(0);
    let counts = table.iter().map(|(name, text)| match (name.as_str(), text.split_once(',')) {
        // For each delay level, the value is the next offset and the end offset.
        (name, Some((next, end))) if name.starts_with("scheduleMessageOffset_") => {
            number(end) - number(next)
        }
        // Timer messages: the ones in the timer wheel, and the ones waiting to enter it.
        ("timerCongestNum" | "timerOffsetBehind", None) => number(text),
        _ => 0,
    });
    counts.sum()
}

async fn transactions(cluster: &Arc<Cluster>, broker: String) -> Result<i64, RemotingError> {
    let queue = RemoteQueue::new(cluster, HALF_MESSAGE_TOPIC, Queue { broker, id: 0 });
    let end = queue.end_offset().await?;
    let checked = queue.group_offset(TRANSACTION_CHECK_GROUP).await?.unwrap_or(0);
    Ok((end - checked).max(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_messages_are_counted_in_both_forms() {
        let stats = [
            ("scheduleMessageOffset_3", "5,7"),
            ("scheduleMessageOffset_18", "0,1"),
            ("timerCongestNum", "10"),
            ("timerOffsetBehind", "20"),
            ("timerReadBehind", "40"),
            ("putTps", "1.0 2.0 3.0"),
        ];
        let table = stats.map(|(name, text)| (name.to_owned(), text.to_owned()));
        assert_eq!(delayed(&HashMap::from(table)), 33);
    }
}
