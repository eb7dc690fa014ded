//! Producers that send one request at a time and record each request in the history.

use std::sync::Arc;
use std::time::Duration;

use raftmq_client::{MessageId, Outcome, OutgoingMessage, Producer, ProducerOptions};
use raftmq_proto::v2::SendResultEntry;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Context;
use super::native::{Check, Client, Role, message};
use crate::history::{Action, Kind};

/// The delay before a failed request is retried.
pub(super) const PAUSE: Duration = Duration::from_millis(50);
/// The time for which a send is still retried after the workload stops.
const LAST_LIMIT: Duration = Duration::from_secs(30);
/// The delay before retrying the start of a producer that found no broker.
const START_PAUSE: Duration = Duration::from_millis(200);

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
    pub(super) fn start(context: &Context, topic: &str) -> Option<(Self, mpsc::Receiver<Check>)> {
        let (client, checks) = Client::start(&context.brokers, Role::Producer(topic)).ok()?;
        let (topic, process) = (topic.to_owned(), context.recorder.process());
        Some((Self { client, topic, context: context.clone(), process }, checks))
    }

    /// Returns a new history process that shares this sender's client.
    pub(super) fn another(&self) -> Self {
        Self { process: self.context.recorder.process(), ..self.clone() }
    }

    /// Sends a message and retries with the same id until it is acknowledged. Returns the id and
    /// the response, or `None` if retries still fail `LAST_LIMIT` after the workload stops.
    pub(super) async fn send(&self, value: &str, kind: &Kind) -> Option<(String, SendResultEntry)> {
        let id = MessageId::generate().to_string();
        // Delayed and half messages are enqueued later, so their responses have no queue offset.
        let is_stored = matches!(kind, Kind::Fifo { .. } | Kind::Lite { .. });
        let mut stopped_at = None;
        loop {
            let call = self.client.send(message(&self.topic, &id, value, kind));
            let recorded = self.context.record(self.process, call, |answer| {
                let offset = match answer {
                    Some(Ok(entry)) if is_stored => u64::try_from(entry.offset).ok(),
                    _ => None,
                };
                Action::send(&self.topic, value, Some(id.clone()), offset, kind.clone())
            });
            if let Ok(entry) = recorded.await {
                return Some((id, entry));
            }
            if self.context.stop.is_cancelled()
                && stopped_at.get_or_insert_with(Instant::now).elapsed() > LAST_LIMIT
            {
                return None;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// A producer that uses the client library, which discovers brokers through the name servers.
#[derive(Clone)]
pub(super) struct Caller {
    producer: Arc<Producer>,
    topic: String,
    pub(super) context: Context,
    pub(super) process: u32,
}

impl Caller {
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
                () = tokio::time::sleep(START_PAUSE) => (),
            }
        };
        let (topic, process) = (topic.to_owned(), context.recorder.process());
        Some(Self { producer: Arc::new(producer), topic, context: context.clone(), process })
    }

    /// Returns a new history process that shares this producer's client.
    pub(super) fn another(&self) -> Self {
        Self { process: self.context.recorder.process(), ..self.clone() }
    }

    /// Sends and records a message. Its value in the history is the body without trailing padding.
    pub(super) async fn send(&self, message: &OutgoingMessage) -> Result<(), Outcome> {
        let body = String::from_utf8_lossy(&message.body);
        let value = body.trim_end();
        let action = |id, offset| Action::send(&self.topic, value, Some(id), offset, Kind::Normal);
        let begun = action(message.id.to_string(), None);
        let operation = self.context.recorder.invoke(self.process, begun.clone(), None);
        match self.producer.send(message).await {
            Ok(sent) => {
                let offset = u64::try_from(sent.queue_offset).ok();
                operation.ok(action(sent.message_id, offset), Some(sent.broker_name));
                Ok(())
            }
            Err(error) => {
                match error.outcome() {
                    Outcome::NotDone => operation.fail(begun, error.to_string()),
                    Outcome::Unknown => operation.unknown(begun, error.to_string()),
                }
                Err(error.outcome())
            }
        }
    }
}
