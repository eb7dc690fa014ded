//! Producers that send one request at a time and record each request in the history, the log of
//! operations that is checked after the test. As in Jepsen, each sequence of requests is a process.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use raftmq_client::wire::TransactionCheck;
use raftmq_client::{OutgoingMessage, Producer, ProducerOptions, RpcError, SendReceipt};
use raftmq_history::{Action, MessageKind, value_of};
use raftmq_proto::v2::SendResultEntry;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Context;
use crate::RequestError;
use crate::direct::DirectProducer;

/// The delay before a failed request is retried.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// The time for which an adversarial producer still retries a send after the workload stops.
const FINAL_SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before retrying the start of a producer that found no broker.
const START_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A producer that records each attempt as a separate operation.
#[derive(Clone)]
pub(super) struct Sender {
    pub(super) client: Arc<DirectProducer>,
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
        let (client, checks) = DirectProducer::start(&context.brokers, topic).ok()?;
        let client = Arc::new(client);
        let topic = topic.to_owned();
        let process = context.recorder.new_process();
        Some((Self { client, topic, context: context.clone(), process }, checks))
    }

    /// Returns a sender that shares this one's client but records as a new process.
    pub(super) fn fork(&self) -> Self {
        Self { process: self.context.recorder.new_process(), ..self.clone() }
    }

    /// Sends a message and retries with the same id until it is acknowledged. Returns the id and
    /// the response, or `None` if the producer gives up after `FINAL_SEND_TIMEOUT`.
    pub(super) async fn send(
        &self,
        value: &str,
        kind: &MessageKind,
    ) -> Option<(String, SendResultEntry)> {
        let mut message = OutgoingMessage::new(value.to_owned());
        let id = message.id.to_string();
        // Record the queue offset only for ordered messages. Delayed and half messages are enqueued
        // later, so their responses have none.
        let has_offset = matches!(kind, MessageKind::Fifo { .. } | MessageKind::Lite { .. });
        let mut stopped_at = None;
        let mut attempts = 0;
        loop {
            let request = self.attempt(&mut message, kind);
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
            if self.context.is_adversarial()
                && self.context.stop.is_cancelled()
                && stopped_at.get_or_insert_with(Instant::now).elapsed() > FINAL_SEND_TIMEOUT
            {
                return None;
            }
            attempts += 1;
            // The first retries try the other brokers.
            if attempts < self.context.brokers.len() {
                tokio::time::sleep(RETRY_BACKOFF).await;
            } else {
                self.context.back_off().await;
            }
        }
    }

    /// Sets the properties of `kind` on `message`, and sends it once.
    async fn attempt(
        &self,
        message: &mut OutgoingMessage,
        kind: &MessageKind,
    ) -> Result<SendResultEntry, RpcError> {
        match kind.clone() {
            MessageKind::Normal => (),
            MessageKind::Fifo { message_group } => message.message_group = Some(message_group),
            MessageKind::Lite { lite_topic } => message.lite_topic = Some(lite_topic),
            MessageKind::Delay { due_ms } => {
                message.deliver_at = Some(UNIX_EPOCH + Duration::from_millis(due_ms));
            }
            MessageKind::Half { recovery_ms } => {
                let check_after = (recovery_ms > 0).then(|| Duration::from_millis(recovery_ms));
                return self.client.send_half(message, check_after).await;
            }
        }
        self.client.send(message).await
    }
}

/// A producer that discovers brokers through the name servers and fails over between them. All
/// attempts of a send form one operation.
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
        let topic = topic.to_owned();
        let process = context.recorder.new_process();
        Some(Self { producer: Arc::new(producer), topic, context: context.clone(), process })
    }

    /// Returns a sender that shares this one's producer but records as a new process.
    pub(super) fn fork(&self) -> Self {
        Self { process: self.context.recorder.new_process(), ..self.clone() }
    }

    /// Sends and records a message. The history identifies it by its body without trailing
    /// whitespace.
    pub(super) async fn send(&self, message: &OutgoingMessage) -> Result<(), RequestError> {
        let value = value_of(&message.body);
        let action = |result: Option<&Result<SendReceipt, RequestError>>| {
            let (id, offset) = match result {
                Some(Ok(sent)) => (sent.message_id.clone(), u64::try_from(sent.queue_offset).ok()),
                _ => (message.id.to_string(), None),
            };
            Action::send(&self.topic, &value, Some(id), offset, MessageKind::Normal)
        };
        // Boxed because the future is large, and some workloads join several sends.
        let request = Box::pin(self.producer.send(message));
        let sink = (&self.context.recorder, self.process);
        crate::record(&sink, request, action, |sent| Some(sent.broker_name.clone())).await?;
        Ok(())
    }
}
