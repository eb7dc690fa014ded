//! The request with which a broker group stores the outbox records of another one.

use raftmq_env::time::Instant;
use raftmq_proto::ids::QueueId;
use raftmq_proto::raftmq as wire;
use raftmq_state::command;
use serde::{Deserialize, Serialize};

use crate::log::Record;
use crate::node::Node;
use crate::produce::{SendMessages, SendOptions};
use crate::remote::Protobuf;
use crate::request::{
    BrokerRequest, HandleError, HandlerFuture, RequestContext, RequestError, Resources, TopicAccess,
};

/// Stores consecutive records of one stream, apart from the ones that the topic already has.
#[derive(Serialize, Deserialize)]
pub(crate) struct Deliver {
    pub(crate) stream: Protobuf<wire::OutboxStream>,
    /// The records with their sequence numbers, in commit order.
    pub(crate) records: Vec<(u64, Protobuf<wire::OutboxRecord>)>,
}

impl BrokerRequest for Deliver {
    const NAME: &'static str = "deliver-outbox";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::topic(&self.stream.0.topic)
    }

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Send)
    }

    fn payload_bytes(&self) -> usize {
        self.records.iter().map(|(_, Protobuf(record))| prost::Message::encoded_len(record)).sum()
    }

    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(self.store(node, caller))
    }
}

impl Deliver {
    async fn store(&self, node: &Node, caller: &RequestContext) -> Result<(), HandleError> {
        let started = Instant::now();
        let Protobuf(stream) = &self.stream;
        let not_found = || RequestError::TopicNotFound(stream.topic.clone());
        let topic = node.state.read().topic(&stream.topic).map(|topic| topic.record.clone());
        let topic_id = topic.filter(|topic| topic.uid == stream.uid).ok_or_else(not_found)?.id();
        let mut command = command::Commit { header: Default::default(), sends: Vec::new() };
        let mut admitted = Vec::new();
        let mut rejection = None;
        for (sequence, Protobuf(record)) in &self.records {
            let sequence = wire::OutboxSequence {
                source_id: record.source_id,
                slot: stream.slot,
                sequence: *sequence,
            };
            if node.state.read().outbox.has_received(topic_id, &sequence) {
                continue;
            }
            let send = to_send(stream, record)?;
            match send.admit(node, caller, &send.sizes()).await {
                Ok((part, _)) if part.topic_id != topic_id => return Err(not_found().into()),
                Ok((part, permits)) => {
                    command.header.sequences.push(sequence);
                    command.sends.push(part);
                    admitted.push((send, permits));
                }
                // The earlier records are stored, because the whole batch may never fit into a limit.
                Err(error) => {
                    rejection = Some(error);
                    break;
                }
            }
        }
        if !admitted.is_empty() {
            node.proposer.execute(command).await??;
        }
        for (send, _permits) in admitted {
            send.record_metrics(node, topic_id, &send.sizes(), 0, started);
        }
        rejection.map_or(Ok(()), Err)
    }
}

/// Returns the send for a record. The commit has checked its messages, so only the topic's limits apply.
fn to_send(
    stream: &wire::OutboxStream,
    record: &wire::OutboxRecord,
) -> Result<SendMessages, RequestError> {
    let messages: Result<_, _> = record.messages.iter().cloned().map(Record::decode).collect();
    let messages = messages
        .map_err(|error| RequestError::Invalid(format!("an outbox record is corrupt: {error}")))?;
    Ok(SendMessages {
        options: SendOptions {
            charges_rate_limit: true,
            has_independent_fields: true,
            ..Default::default()
        },
        ..SendMessages::new(stream.topic.clone(), messages, record.queue_id.map(QueueId))
    })
}
