//! Recalling (cancelling) delayed messages before they are delivered.

use raftmq_proto::raftmq as wire;
use serde::Deserialize;
use serde::Serialize;

use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Refusal;
use crate::call::Subject;
use crate::call::handle;
use crate::metrics::Counted;
use crate::node::Node;
use crate::state::CommandReply;
use crate::state::command::Command;

/// A request to cancel the delayed message that a recall handle identifies. It is idempotent, and
/// is rejected if the message was already delivered or never existed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Recall {
    pub(crate) topic: String,
    pub(crate) recall_handle: String,
}

impl Call for Recall {
    const NAME: &'static str = "recall";
    /// The id of the recalled message.
    type Answer = String;

    fn subject(&self) -> Subject<'_> {
        Subject::topic(&self.topic)
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<String, Failure> {
        let topic_id = node.topic_id(&self.topic)?;
        let timer = handle::decode_recall(&self.recall_handle)
            .filter(|(of_topic, _)| *of_topic == topic_id)
            .map(|(_, timer)| timer)
            .ok_or_else(|| Refusal::ForeignRecallHandle(self.topic.clone()))?;
        let command = Command::Recall(wire::Recall { topic_id, timer: Some(timer) });
        match node.proposer.propose(&command).await? {
            CommandReply::Recalled { message_id } => {
                node.counters.add(Counted::topic(topic_id), &[("raftmq_recalled_total", 1)]);
                Ok(String::from_utf8_lossy(&message_id).into_owned())
            }
            CommandReply::Rejected(rejection) => Err(rejection.into()),
            other => panic!("unexpected reply to a recall: {other:?}"),
        }
    }
}
