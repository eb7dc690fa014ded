//! Copies each consumer group's offsets from the cluster where it is active to the cluster where it
//! is idle.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use raftmq_client::remoting::CallError;
use raftmq_client::remoting::Cluster;
use raftmq_client::remoting::Queue;
use raftmq_proto::names;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::codes;
use serde::Deserialize;

use super::Topic;
use crate::commands::migrate::retries;

/// The number of consumer groups that are processed concurrently.
const AT_ONCE_MAX: usize = 16;

/// A consumer group's progress in one cluster.
#[derive(Default)]
struct Progress {
    /// Whether the group has received messages in the last one to two minutes.
    is_active: bool,
    /// The consumer offset and the end offset, by topic and queue.
    offsets: BTreeMap<(String, Queue), (i64, i64)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stats {
    /// The consumption rate, in messages per second.
    consume_tps: f64,
    /// Alternating entries: a queue, then the group's offsets in that queue.
    offset_table: Vec<Entry>,
}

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
/// where it did not. A group that is active in both keeps its offsets, because it is either moving
/// or runs in both.
pub async fn copy_all(
    clusters: &[Arc<Cluster>; 2],
    groups: &BTreeSet<String>,
    topics: &BTreeMap<String, Topic>,
) -> Result<(), CallError> {
    let brokers = [clusters[0].brokers().await?, clusters[1].brokers().await?];
    let copies = futures::stream::iter(groups)
        .map(|group| copy(clusters, &brokers, group, topics))
        .buffer_unordered(AT_ONCE_MAX);
    copies.collect::<Vec<_>>().await.into_iter().collect()
}

/// Copies one group's offsets and returns the first error. It continues after an error, so a broker
/// that is down delays only its own queues.
async fn copy(
    clusters: &[Arc<Cluster>; 2],
    brokers: &[Vec<String>; 2],
    group: &str,
    topics: &BTreeMap<String, Topic>,
) -> Result<(), CallError> {
    let (one, other) = tokio::try_join!(
        progress(&clusters[0], &brokers[0], group),
        progress(&clusters[1], &brokers[1], group)
    )?;
    let mut outcome = Ok(());
    for (way, here, there) in [(0, &one, &other), (1, &other, &one)] {
        let lives_here = here.is_active && !there.is_active;
        for ((topic, queue), (offset, _)) in &here.offsets {
            let mut pairs = topics.get(topic).into_iter().flat_map(|topic| &topic.pairs);
            let Some(pair) = pairs.find(|pair| pair.queues[way] == *queue) else { continue };
            let place = (topic.clone(), pair.queues[1 - way].clone());
            let now = there.offsets.get(&place).map(|(offset, _)| *offset);
            // The group has never consumed this queue in the other cluster.
            let is_missing = now.is_none() && pair.is_copied(way, *offset);
            if lives_here || is_missing {
                outcome = outcome.and(pair.bring(way, group, *offset, now).await);
            }
        }
        // The retry messages of remoting consumers move with the group.
        let retries = names::retry_topic(group);
        let mut waiting = here.offsets.iter().filter(|((topic, _), _)| *topic == retries);
        let waits = waiting.any(|(_, (offset, end))| offset < end);
        if waits && there.is_active && !here.is_active {
            let taken = retries::take_along(&clusters[way], &clusters[1 - way], group).await;
            outcome = outcome.and(taken);
        }
    }
    outcome
}

async fn progress(
    cluster: &Cluster,
    brokers: &[String],
    group: &str,
) -> Result<Progress, CallError> {
    let mut progress = Progress::default();
    for broker in brokers {
        let ask = Frame::request(codes::GET_CONSUME_STATS).with("consumerGroup", group);
        let answer = match cluster.ask_broker(broker, ask).await {
            Err(error) if error.is(codes::SUBSCRIPTION_GROUP_NOT_EXIST) => continue,
            answer => answer?,
        };
        let text = to_json(&String::from_utf8_lossy(&answer.body));
        let stats: Stats = cluster.json(text.as_bytes())?;
        progress.is_active |= stats.consume_tps > 0.0;
        for entry in stats.offset_table.chunks_exact(2) {
            let (queue, known) = (&entry[0], &entry[1]);
            let place = Queue { broker: queue.broker_name.clone(), id: queue.queue_id };
            let offsets = (known.consumer_offset, known.broker_offset);
            progress.offsets.insert((queue.topic.clone(), place), offsets);
        }
    }
    Ok(progress)
}

/// Converts RocketMQ's offset table, whose keys are objects, into valid JSON: a list of alternating
/// keys and values.
fn to_json(text: &str) -> String {
    let list = text.replacen("\"offsetTable\":{", "\"offsetTable\":[", 1).replace("}:{", "},{");
    format!("{}]}}", list.strip_suffix("}}").unwrap_or(&list))
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::super::pair::Pair;
    use super::*;
    use crate::commands::migrate::fake::cluster;

    #[tokio::test]
    async fn a_queue_that_cannot_be_asked_holds_up_no_others() {
        let one = cluster(|request| {
            let consumed = r#"{"consumeTps":1,"offsetTable":{{"brokerName":"b","queueId":0,"topic":"t"}:{"consumerOffset":0},{"brokerName":"b","queueId":1,"topic":"t"}:{"consumerOffset":0}}}"#;
            request.response(codes::SUCCESS).with_body(consumed)
        });
        let brought = Arc::new(Mutex::new(Vec::new()));
        let bringing = brought.clone();
        let other = cluster(move |request| {
            let done = request.response(codes::SUCCESS);
            match (request.code, request.text("queueId")) {
                (codes::GET_CONSUME_STATS, _) => {
                    done.with_body(r#"{"consumeTps":0,"offsetTable":{}}"#)
                }
                (_, "0") => request.refusal(codes::SYSTEM_ERROR, String::new()),
                (codes::UPDATE_CONSUMER_OFFSET, queue_id) => {
                    bringing.lock().push(queue_id.to_owned());
                    done
                }
                _ => done.with("offset", 0),
            }
        });
        let clusters = [Arc::new(one.await), Arc::new(other.await)];
        let pair = |id| {
            let queue = Queue { broker: "b".to_owned(), id };
            Arc::new(Pair::new(clusters.clone(), "t".to_owned(), [queue.clone(), queue]))
        };
        let topic = Topic { pairs: vec![pair(0), pair(1)], ..Topic::default() };
        let topics = BTreeMap::from([("t".to_owned(), topic)]);
        let copied = copy_all(&clusters, &BTreeSet::from(["g".to_owned()]), &topics).await;
        assert!(copied.is_err(), "operators must see the error");
        assert_eq!(*brought.lock(), ["1"]);
    }

    #[test]
    fn tables_of_queues_are_read() {
        let text = r#"{"consumeTps":0.5,"offsetTable":{{"brokerName":"a.0","queueId":1,"topic":"t"}:{"brokerOffset":7,"consumerOffset":5,"pullOffset":5}}}"#;
        let stats: Stats = serde_json::from_str(&to_json(text)).unwrap();
        let [queue, known] = &stats.offset_table[..] else { panic!("one queue") };
        assert_eq!((queue.topic.as_str(), queue.queue_id), ("t", 1));
        assert_eq!((known.consumer_offset, known.broker_offset), (5, 7));
        let none = to_json(r#"{"consumeTps":0,"offsetTable":{}}"#);
        assert_eq!(none, r#"{"consumeTps":0,"offsetTable":[]}"#);
    }
}
