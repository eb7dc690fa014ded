//! Copies each consumer group's offsets from the cluster where it is active to the cluster where it
//! is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt;
use raftmq_client::remoting::{Cluster, Queue, RemotingError};
use raftmq_proto::names;
use raftmq_proto::remoting::{Frame, codes};
use serde::Deserialize;

use super::MirroredTopic;
use crate::copy::retries;

/// The number of consumer groups that are processed concurrently.
const CONCURRENCY_MAX: usize = 16;

/// A consumer group's progress in one cluster.
#[derive(Default)]
struct Progress {
    /// Whether the group has received messages in the last one to two minutes.
    is_active: bool,
    /// The consumer offset and the end offset, by topic and queue.
    offsets: BTreeMap<(String, Queue), (i64, i64)>,
    /// The brokers whose offsets could not be read, each with its error.
    failures: BTreeMap<String, RemotingError>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stats {
    /// The consumption rate, in messages per second.
    consume_tps: f64,
    /// Alternating entries: a queue, then the group's offsets in that queue.
    offset_table: Vec<Entry>,
}

/// A key (the first three fields) or a value (the two offsets) of RocketMQ's offset table.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Entry {
    topic: String,
    broker_name: String,
    queue_id: u32,
    consumer_offset: i64,
    broker_offset: i64,
}

/// Copies each group's offsets from the cluster where it recently received messages to the cluster
/// where it did not. A group that is active in both keeps its offsets, because its consumers are
/// either switching clusters or run in both. Regardless of activity, an offset that the other
/// cluster lacks is copied once all messages below it are mirrored. The group of a JMS queue or durable
/// subscription has offsets from its creation on, so an idle one is advanced to those of the other cluster.
pub(crate) async fn copy_all(
    clusters: &[Arc<Cluster>; 2],
    groups: &BTreeSet<String>,
    topics: &BTreeMap<String, MirroredTopic>,
) -> Result<(), RemotingError> {
    let brokers = [clusters[0].brokers().await?, clusters[1].brokers().await?];
    let copies = futures::stream::iter(groups)
        .map(|group| copy(clusters, &brokers, group, topics))
        .buffer_unordered(CONCURRENCY_MAX);
    copies.collect::<Vec<_>>().await.into_iter().collect()
}

/// Copies one group's offsets and returns the first error. A broker or a queue that fails does not
/// stop the others.
async fn copy(
    clusters: &[Arc<Cluster>; 2],
    brokers: &[Vec<String>; 2],
    group: &str,
    topics: &BTreeMap<String, MirroredTopic>,
) -> Result<(), RemotingError> {
    let (one, other) = tokio::join!(
        progress(&clusters[0], &brokers[0], group),
        progress(&clusters[1], &brokers[1], group)
    );
    let mut outcome = Ok(());
    for (side, source, target) in [(0, &one, &other), (1, &other, &one)] {
        let is_active_at_source = source.is_active && !target.is_active;
        for ((topic, queue), (offset, _)) in &source.offsets {
            let mut pairs = topics.get(topic).into_iter().flat_map(|topic| &topic.pairs);
            let Some(pair) = pairs.find(|pair| pair.sides[side].queue == *queue) else { continue };
            let key = (topic.clone(), pair.sides[1 - side].queue.clone());
            if target.failures.contains_key(&key.1.broker) {
                continue;
            }
            let current = target.offsets.get(&key).map(|(offset, _)| *offset);
            // The group has never consumed this queue in the other cluster.
            let is_missing = current.is_none() && pair.is_copied(side, *offset);
            if is_active_at_source || is_missing {
                outcome = outcome.and(pair.sync_group_offset(side, group, *offset, current).await);
            } else if let Some(current) = current
                && names::is_derived_group(group)
                && !target.is_active
                && pair.is_copied(side, *offset)
            {
                outcome =
                    outcome.and(pair.advance_group_offset(side, group, *offset, current).await);
            }
        }
        // When the group has switched clusters, move the unconsumed messages of its retry topic to
        // the cluster where it is now active.
        let retries = names::retry_topic(group);
        let mut waiting = source.offsets.iter().filter(|((topic, _), _)| *topic == retries);
        let has_retries = waiting.any(|(_, (offset, end))| offset < end);
        if has_retries && target.is_active && !source.is_active {
            let moved = retries::move_retries(&clusters[side], &clusters[1 - side], group).await;
            outcome = outcome.and(moved);
        }
    }
    one.failures.into_values().chain(other.failures.into_values()).next().map_or(outcome, Err)
}

async fn progress(cluster: &Cluster, brokers: &[String], group: &str) -> Progress {
    let mut progress = Progress::default();
    for broker in brokers {
        let request = Frame::request(codes::GET_CONSUME_STATS).with("consumerGroup", group);
        let stats = cluster.call_broker(broker, request).await.and_then(|response| {
            cluster.json::<Stats>(to_json(&String::from_utf8_lossy(&response.body)).as_bytes())
        });
        let stats = match stats {
            Ok(stats) => stats,
            Err(error) if error.has_code(codes::SUBSCRIPTION_GROUP_NOT_EXIST) => continue,
            Err(error) => {
                progress.failures.insert(broker.clone(), error);
                continue;
            }
        };
        progress.is_active |= stats.consume_tps > 0.0;
        for [queue, position] in stats.offset_table.as_chunks().0 {
            let queue_key = Queue { broker: queue.broker_name.clone(), id: queue.queue_id };
            let offsets = (position.consumer_offset, position.broker_offset);
            progress.offsets.insert((queue.topic.clone(), queue_key), offsets);
        }
    }
    progress
}

/// Converts RocketMQ's offset table, whose keys are objects, into valid JSON: a list of alternating
/// keys and values.
fn to_json(text: &str) -> String {
    // A key ends with its topic name, which may contain braces but no unescaped quotes.
    let list =
        text.replacen("\"offsetTable\":{", "\"offsetTable\":[", 1).replace(r#""}:{""#, r#""},{""#);
    format!("{}]}}", list.strip_suffix("}}").unwrap_or(&list))
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::super::pair::QueuePair;
    use super::*;
    use crate::copy::fake::cluster;

    #[tokio::test]
    async fn failing_broker_or_queue_does_not_block_the_others() {
        let one = cluster(|request| {
            let consumed = r#"{"consumeTps":1,"offsetTable":{{"brokerName":"b","queueId":0,"topic":"t"}:{"consumerOffset":0},{"brokerName":"b","queueId":1,"topic":"t"}:{"consumerOffset":0}}}"#;
            request.response(codes::SUCCESS).with_body(consumed)
        });
        let updated = Arc::new(Mutex::new(Vec::new()));
        let recorder = updated.clone();
        let other = cluster(move |request| {
            let done = request.response(codes::SUCCESS);
            match (request.code, request.field("queueId")) {
                _ if request.field("bname") == "a" => {
                    request.response_with_remark(codes::SYSTEM_ERROR, String::new())
                }
                (codes::GET_CONSUME_STATS, _) => {
                    done.with_body(r#"{"consumeTps":0,"offsetTable":{}}"#)
                }
                (_, "0") => request.response_with_remark(codes::SYSTEM_ERROR, String::new()),
                (codes::UPDATE_CONSUMER_OFFSET, queue_id) => {
                    recorder.lock().push(queue_id.to_owned());
                    done
                }
                _ => done.with("offset", 0),
            }
        });
        let clusters = [Arc::new(one.await), Arc::new(other.await)];
        let pair = |id| {
            let queue = Queue { broker: "b".to_owned(), id };
            Arc::new(QueuePair::new(&clusters, "t", [queue.clone(), queue]))
        };
        let topic = MirroredTopic { pairs: vec![pair(0), pair(1)], ..MirroredTopic::default() };
        let topics = BTreeMap::from([("t".to_owned(), topic)]);
        let copied = copy_all(&clusters, &BTreeSet::from(["g".to_owned()]), &topics).await;
        assert!(copied.is_err(), "operators must see the error");
        assert_eq!(*updated.lock(), ["1"]);
    }

    #[test]
    fn offset_table_is_converted_to_json() {
        let text = r#"{"consumeTps":0.5,"offsetTable":{{"brokerName":"a.0","queueId":1,"topic":"t"}:{"brokerOffset":7,"consumerOffset":5,"pullOffset":5}}}"#;
        let stats: Stats = serde_json::from_str(&to_json(text)).unwrap();
        let [queue, position] = &stats.offset_table[..] else { panic!("one queue") };
        assert_eq!((queue.topic.as_str(), queue.queue_id), ("t", 1));
        assert_eq!((position.consumer_offset, position.broker_offset), (5, 7));
        let none = to_json(r#"{"consumeTps":0,"offsetTable":{}}"#);
        assert_eq!(none, r#"{"consumeTps":0,"offsetTable":[]}"#);
    }
}
