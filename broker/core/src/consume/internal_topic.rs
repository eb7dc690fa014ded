//! Creates the topics that the broker manages, on their first use.

use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::MessageType;
use raftmq_state::ApplyError;

use crate::node::Node;
use crate::request::HandleError;

/// Returns the id of a topic whose name is reserved for the broker, such as a retry or dead-letter
/// topic, and creates the topic if necessary. Must run on the leader.
///
/// # Errors
/// Returns `HandleError::Rejected` if the creation is rejected, or `HandleError::RetryOnLeader` if
/// the proposal fails, in which case the topic may have been created.
pub async fn ensure_internal_topic(node: &Node, name: &str) -> Result<TopicId, HandleError> {
    if let Ok(topic_id) = node.topic_id(name) {
        return Ok(topic_id);
    }
    let command = wire::CreateTopic {
        name: name.to_owned(),
        queue_count: 1,
        settings: Some(wire::TopicSettings {
            message_types: vec![MessageType::Normal.into()],
            ..Default::default()
        }),
        ..Default::default()
    };
    match node.proposer.execute(command).await? {
        Ok(topic) => Ok(topic.id()),
        // A concurrent request created the topic first.
        Err(ApplyError::Exists(_)) => Ok(node.topic_id(name)?),
        Err(rejection) => Err(rejection.into()),
    }
}
