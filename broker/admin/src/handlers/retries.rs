//! Ends the retries of remoting consumers together with the messages that a request skips or deletes.

use raftmq_core::consume::sent_back::{self, EndedRetries};
use raftmq_core::node::Node;
use raftmq_core::request::HandleError;
use raftmq_proto::ids::GroupTopic;
use raftmq_proto::{names, raftmq as wire};
use tonic::Status;

/// Discards `retries` if `execute` is set, and returns their number.
pub(super) async fn end(node: &Node, retries: &EndedRetries, execute: bool) -> Result<u64, Status> {
    let counted = if execute { retries.discard(node).await } else { retries.count(node).await };
    let count = counted.map_err(|error| match error {
        HandleError::Rejected(error) => Status::failed_precondition(error.to_string()),
        HandleError::RetryOnLeader(error) => Status::unavailable(error.to_string()),
    })?;
    if execute
        && let Ok(group_id) = node.group_id(&retries.group)
        && let Ok(topic_id) = node.topic_id(&names::retry_topic(&retries.group))
    {
        node.count_skipped(GroupTopic::new(group_id, topic_id), count);
    }
    Ok(count)
}

/// Ends the retries of `topic` in the consumer group `group`, or in all. Returns one row for each group that has some.
pub(super) async fn end_of_topic(
    node: &Node,
    group: Option<&str>,
    topic: &str,
    execute: bool,
) -> Result<Vec<wire::ConsumerImpact>, Status> {
    let groups =
        group.map_or_else(|| sent_back::groups_with_retries(node), |one| vec![one.to_owned()]);
    let all: Vec<_> =
        groups.iter().map(|group| EndedRetries::of_topic(node, group, topic)).collect();
    let mut rows = Vec::new();
    for retries in all {
        if let unconsumed_count @ 1.. = end(node, &retries, execute).await? {
            let topic = names::retry_topic(&retries.group);
            let group = retries.group;
            rows.push(wire::ConsumerImpact {
                group,
                topic,
                unconsumed_count,
                ..Default::default()
            });
        }
    }
    Ok(rows)
}

/// Discards the retries of a topic that only other broker groups store. An orderly consumer sends its own copy of
/// a failed message to any broker group.
pub(super) async fn end_strays(
    node: &Node,
    group: Option<&str>,
    topic: &str,
) -> Result<(), Status> {
    let is_remote = {
        let state = node.state.read();
        state.topic(topic).is_none() && state.catalog.remote_placement(topic).is_some()
    };
    if is_remote {
        end_of_topic(node, group, topic, true).await?;
    }
    Ok(())
}
