//! Records the status of every node during a run, and the stored messages of every node at its end.

use std::time::Duration;

use anyhow::Context as _;
use raftmq_proto::names::dead_letter_topic;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_proto::v2::MessageType;
use tokio::task::JoinSet;

use super::Context;
use crate::cluster::{channel, read_queue};
use crate::history::{Action, Recorder};

const STATUS_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const LITE_TOPIC_PAGE_SIZE: u32 = 1000;
/// The node name that the history uses for responses from the leader, whichever node that is.
const LEADER: &str = "leader";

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
    let status = response.into_inner();
    Ok(Action::Status {
        term: status.term,
        role: status.role(),
        leader_id: status.leader_id,
        commit_index: status.commit_index,
        applied_index: status.applied_index,
        state_hash: status.state_hash,
    })
}

/// Records and returns the number of unresolved half messages of a topic. Any node returns the
/// leader's count.
pub(crate) async fn record_undecided(
    recorder: &Recorder,
    admin_address: &str,
    topic: &str,
) -> anyhow::Result<u64> {
    let mut node = AdminClient::new(channel(admin_address, TIMEOUT)?);
    let request = wire::ListTransactionsRequest { topic: topic.to_owned(), count: 1000 };
    let listed = node.list_transactions(request).await?.into_inner();
    // An expired half message gets no further checks, and is kept only for operators.
    let expired = listed.transactions.iter().filter(|transaction| transaction.is_expired).count();
    let count = listed.total_count - expired as u64;
    recorder.observe(Action::Undecided { topic: topic.to_owned(), count }, Some(LEADER.to_owned()));
    Ok(count)
}

/// Records all messages that the node `name` stores locally for `topics` and for the dead-letter
/// topics of `groups`.
pub(crate) async fn record_stored_messages(
    recorder: &Recorder,
    name: &str,
    admin_address: &str,
    topics: &[String],
    groups: &[String],
) -> anyhow::Result<()> {
    for topic in topics {
        read_topic(recorder, name, admin_address, topic)
            .await
            .with_context(|| format!("failed to read topic {topic} from {name}"))?;
    }
    for topic in groups.iter().map(|group| dead_letter_topic(group)) {
        match read_topic(recorder, name, admin_address, &topic).await {
            // A dead-letter topic does not exist until the first dead letter.
            Err(error) if is_not_found(&error) => (),
            read => read.with_context(|| format!("failed to read topic {topic} from {name}"))?,
        }
    }
    Ok(())
}

/// Returns whether `error` is a gRPC `NotFound` status, as for an unknown topic or group.
pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    let status = error.downcast_ref::<tonic::Status>();
    status.is_some_and(|status| status.code() == tonic::Code::NotFound)
}

async fn read_topic(
    recorder: &Recorder,
    name: &str,
    admin_address: &str,
    topic: &str,
) -> anyhow::Result<()> {
    let mut node = AdminClient::new(channel(admin_address, READ_TIMEOUT)?);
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
    for (lite_topic, queue_id, min_offset, max_offset) in queues {
        if min_offset > 0 {
            let topic = topic.to_owned();
            recorder.observe(Action::Trimmed { topic, queue_id, min_offset }, None);
        }
        let request = wire::PeekMessagesRequest {
            topic: topic.to_owned(),
            queue_id: Some(queue_id),
            local: true,
            lite_topic,
            ..Default::default()
        };
        for message in read_queue(&mut node, "", request, min_offset..max_offset).await? {
            let properties = message.system_properties.unwrap_or_default();
            let stored = Action::Stored {
                topic: topic.to_owned(),
                queue_id,
                offset: properties.queue_offset.unwrap_or_default() as u64,
                value: String::from_utf8_lossy(&message.body).trim_end().to_owned(),
                message_id: properties.message_id,
            };
            recorder.observe(stored, Some(name.to_owned()));
        }
    }
    Ok(())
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
