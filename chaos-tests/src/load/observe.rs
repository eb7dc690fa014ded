//! Records the status of every node during a run, and the stored messages of every node at its end.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use raftmq_history::Action;
use raftmq_history::check::Retention;
use raftmq_proto::names::dead_letter_topic;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_proto::v2::MessageType;
use raftmq_test_cluster::cluster::{Gaps, channel, read_queue};
use raftmq_workload::Context;
use raftmq_workload::Recorder;
use tokio::task::JoinSet;

const STATUS_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const LITE_TOPIC_PAGE_SIZE: u32 = 1000;

/// Polls and records the status of each node, given as name and peer address, until the run ends.
pub fn observe(context: &Context, nodes: Vec<(String, String)>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for (name, address) in nodes {
        let context = context.clone();
        tasks.spawn(async move {
            while !context.end.is_cancelled() {
                if let Ok(status) = status(&address).await {
                    context.recorder.observe(status, Some(name.clone()));
                }
                tokio::time::sleep(STATUS_INTERVAL).await;
            }
        });
    }
    tasks
}

/// Queries a node's status and returns it as a history action.
pub(crate) async fn status(peer_address: &str) -> anyhow::Result<Action> {
    let channel = channel(peer_address, TIMEOUT)?;
    let response = PeerClient::new(channel).node_status(wire::NodeStatusRequest {}).await?;
    Ok(response.get_ref().into())
}

/// Records all messages that each of the `replicas`, given as name and admin address, stores locally
/// for `topics` and for the dead-letter topics of `groups`.
pub(crate) async fn record_stored_messages(
    recorder: &Recorder,
    replicas: &[(String, String)],
    topics: &[String],
    groups: &[String],
    retention: Retention,
) -> anyhow::Result<()> {
    let dead_letter_topics = groups.iter().map(|group| dead_letter_topic(group));
    for topic in topics.iter().cloned().chain(dead_letter_topics) {
        // Retention leaves the same gaps on all replicas, so it does not explain the gap of only one.
        let mut common_gap_ends = BTreeMap::new();
        for (name, admin_address) in replicas {
            let gap_ends = match read_topic(recorder, name, admin_address, &topic, retention).await
            {
                // The topic is in another broker group, or has no dead letter yet. The checker reports
                // a topic that no broker group has.
                Err(error) if is_not_found(&error) => continue,
                read => {
                    read.with_context(|| format!("failed to read topic {topic} from {name}"))?
                }
            };
            for (queue_id, end) in gap_ends {
                let common = common_gap_ends.entry(queue_id).or_insert(end);
                *common = end.min(*common);
            }
        }
        for (queue_id, end) in common_gap_ends {
            record_trimmed(recorder, &topic, queue_id, end);
        }
    }
    Ok(())
}

fn record_trimmed(recorder: &Recorder, topic: &str, queue_id: u32, min_offset: u64) {
    if min_offset > 0 {
        recorder.observe(Action::Trimmed { topic: topic.to_owned(), queue_id, min_offset }, None);
    }
}

/// Returns whether `error` is a gRPC `NotFound` status, as for an unknown topic or group.
pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    let status = error.downcast_ref::<tonic::Status>();
    status.is_some_and(|status| status.code() == tonic::Code::NotFound)
}

/// Records the messages of one replica. Returns for each queue the offset that follows its last
/// gap, or 0 if it has no gap.
async fn read_topic(
    recorder: &Recorder,
    name: &str,
    admin_address: &str,
    topic: &str,
    retention: Retention,
) -> anyhow::Result<BTreeMap<u32, u64>> {
    let mut node = AdminClient::new(channel(admin_address, READ_TIMEOUT)?)
        .max_decoding_message_size(usize::MAX);
    let request = wire::DescribeTopicRequest { name: topic.to_owned(), local: true };
    let described = node.describe_topic(request).await?.into_inner();
    let ordinary = described
        .queues
        .iter()
        .map(|queue| (String::new(), queue.queue_id, queue.min_offset, queue.max_offset));
    let mut queues: Vec<_> = ordinary.collect();
    if described
        .topic
        .is_some_and(|topic| topic.settings().message_types.contains(&MessageType::Lite.into()))
    {
        let lite_topics = lite_topics(admin_address, topic).await?.into_iter();
        queues.extend(
            lite_topics.map(|lite| (lite.name, lite.queue_id, lite.min_offset, lite.max_offset)),
        );
    }
    let mut gap_ends = BTreeMap::new();
    for (lite_topic, queue_id, min_offset, max_offset) in queues {
        record_trimmed(recorder, topic, queue_id, min_offset);
        let request = wire::PeekMessagesRequest {
            topic: topic.to_owned(),
            queue_id: Some(queue_id),
            local: true,
            lite_topic,
            ..Default::default()
        };
        // Retention keeps a message that is in flight, and can delete later messages of the same queue.
        // The checker decides for each queue whether it was entitled to.
        let gaps = match retention {
            Retention::KeepsAll => Gaps::of_untrimmed(topic),
            _ => Gaps::Anywhere,
        };
        let mut gap_end = 0;
        let mut next = min_offset;
        for message in read_queue(&mut node, "", request, min_offset..max_offset, gaps).await? {
            let properties = message.system_properties.unwrap_or_default();
            let offset = properties.queue_offset.unwrap_or_default() as u64;
            if offset > next {
                gap_end = offset;
            }
            next = offset + 1;
            let stored = Action::Stored {
                topic: topic.to_owned(),
                queue_id,
                offset,
                value: raftmq_history::value_of(&message.body),
                message_id: properties.message_id,
            };
            recorder.observe(stored, Some(name.to_owned()));
        }
        if gaps == Gaps::Anywhere && next < max_offset {
            gap_end = max_offset;
        }
        gap_ends.insert(queue_id, gap_end);
    }
    Ok(gap_ends)
}

/// Lists all lite topics of `topic` from the node's local state.
async fn lite_topics(admin_address: &str, topic: &str) -> anyhow::Result<Vec<wire::LiteTopic>> {
    let mut node = AdminClient::new(channel(admin_address, TIMEOUT)?);
    let topic = topic.to_owned();
    let count = LITE_TOPIC_PAGE_SIZE;
    let mut request =
        wire::ListLiteTopicsRequest { topic, count, local: true, ..Default::default() };
    let mut all = Vec::new();
    loop {
        let page = node.list_lite_topics(request.clone()).await?.into_inner();
        all.extend(page.lite_topics);
        if page.next_name.is_empty() {
            return Ok(all);
        }
        request.from_name = page.next_name;
    }
}
