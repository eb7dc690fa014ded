//! What a RocketMQ holds back: messages that come into their topics later.
//!
//! Not here: the same of RaftMQ, which does not say it in this protocol.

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

/// Where RocketMQ keeps messages of transactions, and the group with which it looks whether they have ended.
const HALF_MESSAGES: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const CHECKER: &str = "CID_RMQ_SYS_TRANS";

/// Messages that are in no topic yet.
#[derive(Default, Serialize)]
pub struct Waiting {
    /// Retries of consumer groups among them.
    delayed: i64,
    /// Those that have just ended count until the next look, which comes every 30 s.
    transactions: i64,
}

#[derive(Deserialize)]
struct Figures {
    table: HashMap<String, String>,
}

/// `None`: it is no RocketMQ.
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
    format!("still to come: {delayed} delayed messages, {transactions} of transactions")
}

fn delayed(table: &HashMap<String, String>) -> i64 {
    let number = |text: &str| text.parse::<i64>().unwrap_or(0);
    let figures = table.iter().map(|(name, text)| match (name.as_str(), text.split_once(',')) {
        // Of each level: which one is next, and where they end.
        (name, Some((next, end))) if name.starts_with("scheduleMessageOffset_") => {
            number(end) - number(next)
        }
        // With a time of their own: those in order of time, and those that are to be put there.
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
