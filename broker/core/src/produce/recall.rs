//! Recalling (cancelling) delayed messages before they are delivered.

use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_state::key_index;
use raftmq_state::moves::recall_hash;
use serde::{Deserialize, Serialize};

use crate::metrics::SeriesKey;
use crate::node::Node;
use crate::request::{
    BrokerRequest, HandlerFuture, RequestContext, RequestError, Resources, TopicAccess, handle,
};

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

impl BrokerRequest for Recall {
    const NAME: &'static str = "recall";
    /// The id of the recalled message.
    type Response = String;

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Recall)
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic(&self.topic)
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, String> {
        Box::pin(async move {
            let topic_id = node.topic_id(&self.topic)?;
            let foreign = || RequestError::ForeignRecallHandle(self.topic.clone());
            let (issued_for, timer) =
                handle::decode_recall(&self.recall_handle).ok_or_else(foreign)?;
            let timer = match find_moved(node, topic_id, recall_hash(issued_for, &timer)).await {
                Some(moved) => moved,
                None if issued_for == topic_id => timer,
                None => return Err(foreign().into()),
            };
            let command = wire::Recall { topic_id: topic_id.get(), timer: Some(timer) };
            let message_id = node.proposer.execute(command).await??;
            node.counters.add(SeriesKey::topic(topic_id), &[("raftmq_recalled_total", 1)]);
            Ok(String::from_utf8_lossy(&message_id).into_owned())
        })
    }
}

/// Returns the timer of a delayed message that has moved here since its recall handle was issued.
async fn find_moved(node: &Node, topic_id: TopicId, handle_hash: u64) -> Option<wire::Timer> {
    node.state.read().topics.get(&topic_id)?.record.origins.first()?;
    let find = move |node: &Node| {
        key_index::by_key(
            &node.state,
            node.raft.store(),
            topic_id,
            handle_hash,
            LogTime(0)..=LogTime::MAX,
        )
        .find_map(|row| row.timer)
    };
    node.spawn_blocking(find).await?
}
