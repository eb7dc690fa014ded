//! Counts the messages that the source has not yet put into a queue from which they can be copied.
//!
//! A message goes from the timers to RocketMQ's revive log, and from there to a retry topic. The counts are read
//! in that order, so a message that moves on meanwhile is counted twice, and is never missed.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::try_join_all;
use raftmq_client::remoting::{Cluster, Queue, RemoteQueue, RemotingError};
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, PENDING_COUNT_STAT, codes, properties};
use serde::{Deserialize, Serialize};

use super::settings::{self, BrokerConfig};
use crate::copy::read::Reader;

/// RocketMQ's topic for half messages, and the consumer group with which its broker checks them.
const HALF_MESSAGE_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const TRANSACTION_CHECK_GROUP: &str = "CID_RMQ_SYS_TRANS";
/// RocketMQ's topic with one queue for each delay level.
const SCHEDULE_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";
/// RocketMQ's topic for the POP deliveries whose invisible time has ended, and the group that processes them.
const REVIVE_TOPIC_PREFIX: &str = "rmq_sys_REVIVE_LOG_";
const REVIVE_GROUP: &str = "CID_RMQ_SYS_REVIVE_GROUP";
/// The number of deliveries in one revive queue at which counting stops.
const REVIVED_MAX: u64 = 1000;
/// The settings with which RocketMQ keeps messages where no request counts them, each with its remedy.
const UNCOUNTED: [(&str, &str); 3] = [
    (
        "popConsumerKVServiceEnable",
        "unacknowledged deliveries; set it to false, and run `mqadmin exportPopRecord`",
    ),
    ("timerRocksDBEnable", "delayed messages; set it to false once the last one has been due"),
    ("transRocksDBEnable", "half messages; set it to false once all transactions have ended"),
];

/// The messages of all topics of the source that will enter a queue later.
#[derive(Default, Serialize)]
pub struct PendingMessages {
    /// The number of delayed messages. It includes retries that are not due, RocketMQ's timers for POP
    /// deliveries and their acknowledgements, and RaftMQ's half messages.
    pub delayed: u64,
    /// The number of RocketMQ's half messages. A finished transaction counts until the broker's next check,
    /// which runs every 30 s.
    pub transactions: u64,
    /// The number of POP deliveries that RocketMQ is about to retry, unless they were acknowledged.
    pub deliveries: u64,
    /// What the source may have in addition, each with its remedy.
    pub uncounted: BTreeSet<String>,
}

impl PendingMessages {
    /// Returns whether the source is known to have none.
    pub fn is_empty(&self) -> bool {
        self.delayed + self.transactions + self.deliveries == 0 && self.uncounted.is_empty()
    }
}

type RuntimeTable = HashMap<String, String>;

#[derive(Deserialize)]
struct RuntimeInfo {
    table: RuntimeTable,
}

async fn runtime_info(cluster: &Cluster, broker: &str) -> Result<RuntimeTable, RemotingError> {
    let request = Frame::request(codes::GET_BROKER_RUNTIME_INFO);
    let response = cluster.call_broker(broker, request).await?;
    Ok(cluster.json::<RuntimeInfo>(&response.body)?.table)
}

/// Returns whether a cluster is a RaftMQ cluster.
///
/// # Errors
/// Fails for a version of RaftMQ that lacks the requests of this command.
pub(crate) async fn is_raftmq(cluster: &Cluster) -> Result<bool, RemotingError> {
    let Some(broker) = cluster.brokers().await?.pop() else { return Ok(false) };
    let table = runtime_info(cluster, &broker).await?;
    match table.get("brokerVersionDesc").filter(|version| version.starts_with("RaftMQ")) {
        Some(version) if !table.contains_key(PENDING_COUNT_STAT) => {
            Err(RemotingError::Permanent(format!(
                "broker {broker} runs {version}, which is older than this command; upgrade it first"
            )))
        }
        version => Ok(version.is_some()),
    }
}

/// Counts the pending messages on all brokers.
pub(crate) async fn count(cluster: &Arc<Cluster>) -> Result<PendingMessages, RemotingError> {
    let mut pending = PendingMessages::default();
    for name in cluster.brokers().await? {
        let table = runtime_info(cluster, &name).await?;
        if let Some(count) = table.get(PENDING_COUNT_STAT) {
            pending.delayed += number(count);
            continue;
        }
        let config = settings::read(cluster, &name).await?;
        let broker = Broker { cluster, name, config };
        pending.delayed += timers(&table) + broker.delayed(&table).await?;
        pending.transactions += broker.transactions().await?;
        pending.deliveries += broker.deliveries().await?;
        let hiding = UNCOUNTED.iter().filter(|(key, _)| broker.setting(key) == "true");
        pending.uncounted.extend(hiding.map(|(key, remedy)| format!("{key} hides {remedy}")));
    }
    Ok(pending)
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or(0)
}

/// Counts the timer messages in the timer wheel, and those that wait to enter it.
fn timers(table: &RuntimeTable) -> u64 {
    let counts = ["timerOffsetBehind", "timerCongestNum"].map(|name| table.get(name));
    counts.into_iter().flatten().map(|text| number(text)).sum()
}

/// A broker of RocketMQ.
struct Broker<'a> {
    cluster: &'a Arc<Cluster>,
    name: String,
    config: BrokerConfig,
}

impl Broker<'_> {
    fn setting(&self, key: &str) -> &str {
        self.config.get(key).map_or("", String::as_str)
    }

    fn queue(&self, topic: &str, id: u32) -> RemoteQueue {
        RemoteQueue::new(self.cluster, topic, Queue { broker: self.name.clone(), id })
    }

    /// Counts the messages in the delay levels. `table` omits a level that has not delivered a message yet.
    async fn delayed(&self, table: &RuntimeTable) -> Result<u64, RemotingError> {
        let levels = self.setting("messageDelayLevel").split_whitespace().zip(0..);
        let counts = levels.map(async |(_, id)| {
            let queue = self.queue(SCHEDULE_TOPIC, id);
            let reported = table.get(&format!("scheduleMessageOffset_{}", id + 1));
            let next = match reported.and_then(|text| text.split_once(',')) {
                Some((next, _)) => number(next) as i64,
                None => queue.start_offset().await?,
            };
            Ok((queue.end_offset().await? - next).max(0) as u64)
        });
        Ok(try_join_all(counts).await?.into_iter().sum())
    }

    async fn transactions(&self) -> Result<u64, RemotingError> {
        let queue = self.queue(HALF_MESSAGE_TOPIC, 0);
        let checked = queue.group_offset(TRANSACTION_CHECK_GROUP).await?.unwrap_or(0);
        Ok((queue.end_offset().await? - checked).max(0) as u64)
    }

    async fn deliveries(&self) -> Result<u64, RemotingError> {
        let topic = format!("{REVIVE_TOPIC_PREFIX}{}", self.setting("brokerClusterName"));
        let ids = 0..number(self.setting("reviveQueueNum")) as u32;
        let counts = ids.map(|id| unrevived_deliveries(self.queue(&topic, id)));
        Ok(try_join_all(counts).await?.into_iter().sum())
    }
}

/// Counts the deliveries after the last checkpoint that the broker has processed in a revive queue. The
/// acknowledgements after that checkpoint stay there, so the offsets alone do not tell.
async fn unrevived_deliveries(queue: RemoteQueue) -> Result<u64, RemotingError> {
    let mut next = queue.committed_offset(REVIVE_GROUP).await?.map_or(0, |last| last + 1);
    let end = queue.end_offset().await?;
    let mut count = 0;
    while next < end && count < REVIVED_MAX {
        let batch = Reader { queue: &queue, wants_stored_form: false }.pull(next).await?;
        count += batch.records.iter().filter_map(checkpoint_size).sum::<u64>();
        next = batch.next_offset().max(next + 1);
    }
    Ok(count)
}

/// Returns the number of deliveries in `record`, if it is a checkpoint (`PopCheckPoint` in RocketMQ).
fn checkpoint_size(record: &Record) -> Option<u64> {
    properties::pairs(&record.properties).find(|pair| *pair == ("TAGS", "ck"))?;
    let checkpoint: serde_json::Value = serde_json::from_slice(&record.body).unwrap_or_default();
    Some(checkpoint["n"].as_u64().unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::copy::fake;

    #[tokio::test]
    async fn every_place_of_a_rocketmq_broker_is_counted() {
        let cluster = fake::cluster(|request| {
            let ok = request.response(codes::SUCCESS);
            let topic = request.field("topic");
            let queue_id = request.field("queueId");
            match request.code {
                codes::GET_BROKER_RUNTIME_INFO => {
                    let table = json!({ "scheduleMessageOffset_1": "5,7", "timerCongestNum": "10",
                        "timerOffsetBehind": "20", "timerReadBehind": "40" });
                    ok.with_body(json!({ "table": table }).to_string())
                }
                codes::GET_BROKER_CONFIG => ok.with_body(
                    "messageDelayLevel=1s 2h\nbrokerClusterName=c\nreviveQueueNum=1\n\
                     timerRocksDBEnable=true",
                ),
                codes::GET_MAX_OFFSET if topic == SCHEDULE_TOPIC => {
                    ok.with("offset", if queue_id == "0" { 7 } else { 100 })
                }
                codes::GET_MAX_OFFSET => ok.with("offset", 3),
                codes::PULL_MESSAGE => {
                    assert_eq!(
                        (topic, request.field("queueOffset")),
                        ("rmq_sys_REVIVE_LOG_c", "1")
                    );
                    let mut body = Vec::new();
                    for (offset, tag) in [(1, "ack"), (2, "ck")] {
                        let properties = properties::encode([("TAGS", tag)]);
                        let record = Record { properties, ..fake::record(offset) };
                        Record { body: r#"{"n":4}"#.into(), ..record }.encode(&mut body);
                    }
                    ok.with_body(body)
                }
                _ => ok.with("offset", 0),
            }
        });
        // The cluster has two such brokers.
        let pending = count(&Arc::new(cluster.await)).await.unwrap();
        assert_eq!([pending.delayed, pending.transactions, pending.deliveries], [264, 6, 8]);
        assert!(pending.uncounted.first().unwrap().starts_with("timerRocksDBEnable hides delayed"));
    }
}
