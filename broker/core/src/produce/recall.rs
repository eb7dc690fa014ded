//! Recalling (cancelling) delayed messages before they are delivered.

use raftmq_proto::raftmq as wire;
use serde::{Deserialize, Serialize};

use crate::metrics::SeriesKey;
use crate::node::Node;
use crate::request::{BrokerRequest, HandleError, RequestContext, RequestError, Resources, handle};

/// A request to cancel the delayed message that a recall handle identifies. It is rejected if the
/// message was already delivered or never existed. Repeating a successful recall succeeds too, at
/// least until the message would have been due.
#[derive(Debug, Serialize, Deserialize)]
pub struct Recall {
    /// The topic that the message was sent to.
    pub topic: String,
    /// The handle that the send response contained.
    pub recall_handle: String,
}

#[tonic::async_trait]
impl BrokerRequest for Recall {
    const NAME: &'static str = "recall";
    /// The id of the recalled message.
    type Response = String;

    fn resources(&self) -> Resources<'_> {
        Resources::topic(&self.topic)
    }

    async fn handle(&self, node: &Node, _: &RequestContext) -> Result<String, HandleError> {
        let topic_id = node.topic_id(&self.topic)?;
        let (_, timer) = handle::decode_recall(&self.recall_handle)
            .filter(|(handle_topic_id, _)| *handle_topic_id == topic_id)
            .ok_or_else(|| RequestError::ForeignRecallHandle(self.topic.clone()))?;
        let command = wire::Recall { topic_id: topic_id.get(), timer: Some(timer) };
        let message_id = node.proposer.execute(command).await??;
        node.counters.add(SeriesKey::topic(topic_id), &[("raftmq_recalled_total", 1)]);
        Ok(String::from_utf8_lossy(&message_id).into_owned())
    }
}
