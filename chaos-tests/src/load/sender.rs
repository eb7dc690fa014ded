//! Producers that send one request at a time and record each request in the history.

use std::sync::Arc;
use std::time::Duration;

use raftmq_client::{MessageId, Outcome, OutgoingMessage, Producer, ProducerOptions};
use raftmq_proto::v2::SendResultEntry;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Context;
use super::grpc_client::{Client, Role, TransactionCheck, message};
use crate::history::{Action, MessageKind};

/// The delay before a failed request is retried.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// The time for which a send is still retried after the workload stops.
const FINAL_SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before retrying the start of a producer that found no broker.
const START_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A producer that uses the raw gRPC client.
#[derive(Clone)]
pub(super) struct Sender {
    pub(super) client: Arc<Client>,
    pub(super) topic: String,
    pub(super) context: Context,
    pub(super) process: u32,
}

impl Sender {
    /// Creates a sender with a new client, and returns it with the receiver of its transaction
    /// checks. Returns `None` if a broker address is invalid.
    pub(super) fn start(
        context: &Context,
        topic: &str,
    ) -> Option<(Self, mpsc::Receiver<TransactionCheck>)> {
        let (client, checks) = Client::start(&context.brokers, Role::Producer(topic)).ok()?;
        let (topic, process) = (topic.to_owned(), context.recorder.new_process());
        Some((Self { client, topic, context: context.clone(), process }, checks))
    }

    /// Returns a new history process that shares this sender's client.
    pub(super) fn fork(&self) -> Self {
        Self { process: self.context.recorder.new_process(), ..self.clone() }
    }

    /// Sends a message and retries with the same id until it is acknowledged. Returns the id and
    /// the response, or `None` if retries still fail `FINAL_SEND_TIMEOUT` after the workload stops.
    pub(super) async fn send(
        &self,
        value: &str,
        kind: &MessageKind,
    ) -> Option<(String, SendResultEntry)> {
        let id = MessageId::generate().to_string();
        // Delayed and half messages are enqueued later, so their responses have no queue offset.
        let has_offset = matches!(kind, MessageKind::Fifo { .. } | MessageKind::Lite { .. });
        let mut stopped_at = None;
        loop {
            let request = self.client.send(message(&self.topic, &id, value, kind));
            let recorded = self.context.record(self.process, request, |result| {
                let offset = match result {
                    Some(Ok(entry)) if has_offset => u64::try_from(entry.offset).ok(),
                    _ => None,
                };
                Action::send(&self.topic, value, Some(id.clone()), offset, kind.clone())
            });
            if let Ok(entry) = recorded.await {
                return Some((id, entry));
            }
            if self.context.stop.is_cancelled()
                && stopped_at.get_or_insert_with(Instant::now).elapsed() > FINAL_SEND_TIMEOUT
            {
                return None;
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }
}

/// A producer that uses the client library, which discovers brokers through the name servers.
#[derive(Clone)]
pub(super) struct LibrarySender {
    producer: Arc<Producer>,
    topic: String,
    pub(super) context: Context,
    pub(super) process: u32,
}

impl LibrarySender {
    /// Starts a new producer, retrying until it finds a broker. Returns `None` if the workload
    /// stops first.
    pub(super) async fn start(context: &Context, topic: &str) -> Option<Self> {
        let options = ProducerOptions::new(context.endpoints.clone(), topic);
        let producer = loop {
            if let Ok(producer) = Producer::start(options.clone()).await {
                break producer;
            }
            // The producer may be starting during a fault.
            tokio::select! {
                () = context.stop.cancelled() => return None,
                () = tokio::time::sleep(START_RETRY_DELAY) => (),
            }
        };
        let (topic, process) = (topic.to_owned(), context.recorder.new_process());
        Some(Self { producer: Arc::new(producer), topic, context: context.clone(), process })
    }

    /// Returns a new history process that shares this producer's client.
    pub(super) fn fork(&self) -> Self {
        Self { process: self.context.recorder.new_process(), ..self.clone() }
    }

    /// Sends and records a message. Its value in the history is the body without trailing padding.
    pub(super) async fn send(&self, message: &OutgoingMessage) -> Result<(), Outcome> {
        let body = String::from_utf8_lossy(&message.body);
        let value = body.trim_end();
        let action =
            |id, offset| Action::send(&self.topic, value, Some(id), offset, MessageKind::Normal);
        let invocation = action(message.id.to_string(), None);
        let operation = self.context.recorder.invoke(self.process, invocation.clone(), None);
        match self.producer.send(message).await {
            Ok(sent) => {
                let offset = u64::try_from(sent.queue_offset).ok();
                operation.ok(action(sent.message_id, offset), Some(sent.broker_name));
                Ok(())
            }
            Err(error) => {
                match error.outcome() {
                    Outcome::NotApplied => operation.fail(invocation, error.to_string()),
                    Outcome::Unknown => operation.unknown(invocation, error.to_string()),
                }
                Err(error.outcome())
            }
        }
    }
}
