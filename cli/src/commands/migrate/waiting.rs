//! Counts the delayed and half messages that a RocketMQ source has not yet put into their topics.
//!
//! RaftMQ does not expose these counts through the remoting protocol.

use std::collections::HashMap;

use raftmq_client::remoting::CallError;
use raftmq_client::remoting::Cluster;
use raftmq_client::remoting::Queue;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::codes;
use serde::Deserialize;
use serde::Serialize;

use super::offsets;
use super::queue::bound;

/// RocketMQ's topic for half messages, and the consumer group with which its broker checks them.
const HALF_MESSAGES: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const CHECKER: &str = "CID_RMQ_SYS_TRANS";

/// The messages that will become visible in their topics later.
#[derive(Default, Serialize)]
pub struct Waiting {
    /// The number of delayed messages, including consumer retries.
    delayed: i64,
    /// The number of half messages. A finished transaction counts until the broker's next check,
    /// which runs every 30 s.
    transactions: i64,
}

#[derive(Deserialize)]
struct Figures {
    table: HashMap<String, String>,
}

/// Counts the pending messages on all brokers. Returns `None` if the cluster is a RaftMQ cluster.
pub async fn count(cluster: &Cluster) -> Result<Option<Waiting>, CallError> {
    let mut waiting = Waiting::default();
    for broker in cluster.brokers().await? {
        let ask = Frame::request(codes::GET_BROKER_RUNTIME_INFO);
        let answer = cluster.ask_broker(&broker, ask).await?;
        let Figures { table } = cluster.json(&answer.body)?;
        if table.get("brokerVersionDesc").is_some_and(|version| version.starts_with("RaftMQ")) {
            return Ok(None);
        }
        waiting.delayed += delayed(&table);
        waiting.transactions += transactions(cluster, broker).await?;
    }
    Ok(Some(waiting))
}

pub fn text(waiting: &Waiting) -> String {
    let Waiting { delayed, transactions } = waiting;
    format!("pending at the source: {delayed} delayed messages, {transactions} half messages")
}

fn delayed(table: &HashMap<String, String>) -> i64 {
    let number = |text: &str| text.parse::<i64>().unwrap_or(0);
    let figures = table.iter().map(|(name, text)| match (name.as_str(), text.split_once(',')) {
        // For each delay level, the value is the next offset and the end offset.
        (name, Some((next, end))) if name.starts_with("scheduleMessageOffset_") => {
            number(end) - number(next)
        }
        // Timer messages: the ones in the timer wheel, and the ones waiting to enter it.
        ("timerCongestNum" | "timerOffsetBehind", None) => number(text),
        _ => 0,
    });
    figures.sum()
}

async fn transactions(cluster: &Cluster, broker: String) -> Result<i64, CallError> {
    let queue = Queue { broker, id: 0 };
    let end = bound(cluster, HALF_MESSAGES, &queue, codes::GET_MAX_OFFSET).await?;
    let ended = offsets::get(cluster, HALF_MESSAGES, CHECKER, &queue).await?.unwrap_or(0);
    Ok((end - ended).max(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_messages_are_counted_in_both_forms() {
        let figures = [
            ("scheduleMessageOffset_3", "5,7"),
            ("scheduleMessageOffset_18", "0,1"),
            ("timerCongestNum", "10"),
            ("timerOffsetBehind", "20"),
            ("timerReadBehind", "40"),
            ("putTps", "1.0 2.0 3.0"),
        ];
        let table = figures.map(|(name, text)| (name.to_owned(), text.to_owned()));
        assert_eq!(delayed(&HashMap::from(table)), 33);
    }
}
