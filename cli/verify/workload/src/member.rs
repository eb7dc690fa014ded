//! A gRPC consumer that records each of its operations in the history.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use raftmq_client::ReceiveOptions;
use raftmq_history::Action;
use raftmq_proto::v2::{ClientType, LiteSubscriptionAction, SystemProperties};

use super::Context;

use crate::RequestError;
use crate::direct::DirectConsumer;

/// The invisible duration of received messages. It is the minimum that brokers accept, so that
/// abandoned messages are redelivered soon.
const INVISIBLE_DURATION: Duration = Duration::from_secs(10);
pub(super) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// A received message.
#[derive(Clone, Debug)]
pub(super) struct Delivery {
    /// The delivery as the history records it.
    pub(super) recorded: raftmq_history::Delivery,
    /// The properties that the broker sent, which include the receipt handle.
    properties: SystemProperties,
}

/// A member of a consumer group. The history records it as one logical process, as in Jepsen, so it
/// must run one operation at a time.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) group: String,
    pub(super) topic: String,
    pub(super) context: Context,
    client: Arc<DirectConsumer>,
    client_type: ClientType,
    process: u32,
    /// The sequence number in the attempt id of the current receive. A retry reuses the id, so that
    /// the broker can return the messages of a lost response again.
    attempt: u64,
}

impl Member {
    /// Creates a simple consumer with a new client. Returns `None` if a broker address is invalid.
    pub(super) fn join(context: &Context, group: &str, topic: &str) -> Option<Self> {
        Self::join_as(context, group, topic, ClientType::SimpleConsumer)
    }

    /// Creates a consumer with a new client. With a lite `client_type`, it consumes the lite topics
    /// of `topic` to which it subscribes.
    pub(super) fn join_as(
        context: &Context,
        group: &str,
        topic: &str,
        client_type: ClientType,
    ) -> Option<Self> {
        let client = DirectConsumer::start(&context.brokers, topic, group, client_type).ok()?;
        Some(Self {
            group: group.to_owned(),
            topic: topic.to_owned(),
            client: Arc::new(client),
            client_type,
            process: context.recorder.new_process(),
            attempt: 0,
            context: context.clone(),
        })
    }

    /// Returns a member that shares this member's client, but is a separate process in the history
    /// and can therefore run operations concurrently.
    pub(super) fn fork(&self) -> Self {
        Self { process: self.context.recorder.new_process(), attempt: 0, ..self.clone() }
    }

    /// Notifies the broker that the client, which other members may share, is terminating. Errors
    /// are ignored.
    pub(super) async fn leave(self) {
        let _result = self.client.terminate().await;
    }

    /// Drops this member without notifying the broker or acknowledging its in-flight messages, and
    /// returns a replacement.
    pub(super) fn crash_and_replace(self) -> Option<Self> {
        Self::join_as(&self.context, &self.group, &self.topic, self.client_type)
    }

    /// Changes the lite topic subscription, and returns whether the change definitely succeeded.
    /// `all` is the complete subscription after the change.
    pub(super) async fn subscribe(
        &self,
        action: LiteSubscriptionAction,
        names: Vec<String>,
        all: &BTreeSet<String>,
    ) -> bool {
        let subscribe = Action::Subscribe {
            group: self.group.clone(),
            topic: self.topic.clone(),
            lite_topics: all.iter().cloned().collect(),
        };
        let request = self.client.subscribe_lite(action, names);
        let is_done =
            self.context.record(self.process, request, |_| subscribe.clone()).await.is_ok();
        if !is_done {
            self.context.back_off().await;
        }
        is_done
    }

    /// Receives one batch, which is empty on failure. Reuses the attempt id until a receive returns
    /// messages.
    pub(super) async fn receive(&mut self, count_max: u32) -> Vec<Delivery> {
        let deliveries = self.receive_once(count_max).await;
        if !deliveries.is_empty() {
            self.attempt += 1;
        }
        deliveries
    }

    /// Repeats the last receive that returned messages, with the same attempt id, as if its
    /// response had been lost.
    pub(super) async fn repeat_receive(&mut self, count_max: u32) -> Vec<Delivery> {
        self.attempt -= 1;
        let deliveries = self.receive_once(count_max).await;
        self.attempt += 1;
        deliveries
    }

    async fn receive_once(&mut self, count_max: u32) -> Vec<Delivery> {
        let attempt_id = format!("{}-{}-{}", self.group, self.process, self.attempt);
        let options =
            ReceiveOptions { count_max, wait: LONG_POLL_TIMEOUT, invisible: INVISIBLE_DURATION };
        let request = self.client.receive(options, &attempt_id);
        let recorded = self.context.record(self.process, request, |result| Action::Receive {
            group: self.group.clone(),
            topic: self.topic.clone(),
            deliveries: match result {
                Some(Ok(messages)) => messages.iter().map(raftmq_history::Delivery::from).collect(),
                _ => Vec::new(),
            },
            invisible_ms: INVISIBLE_DURATION.as_millis() as u64,
            batch_size: Some(count_max),
            attempt_id: Some(attempt_id.clone()),
        });
        let Ok(messages) = recorded.await else {
            self.context.back_off().await;
            return Vec::new();
        };
        let deliveries = messages.into_iter().map(|message| Delivery {
            recorded: raftmq_history::Delivery::from(&message),
            properties: message.system_properties.unwrap_or_default(),
        });
        deliveries.collect()
    }

    /// Acknowledges a delivery, and returns whether that definitely succeeded.
    pub(super) async fn ack(&self, delivery: &Delivery) -> bool {
        let action = Action::Ack {
            group: self.group.clone(),
            topic: self.topic.clone(),
            value: delivery.recorded.value.clone(),
            attempt: delivery.recorded.attempt,
        };
        let request = self.client.ack(&delivery.properties);
        self.context.record(self.process, request, |_| action.clone()).await.is_ok()
    }

    /// Makes the message invisible for `invisible` from now, and returns whether that definitely
    /// succeeded. On success, `delivery` holds the new receipt handle.
    pub(super) async fn change_invisible(
        &self,
        delivery: &mut Delivery,
        invisible: Duration,
    ) -> bool {
        let action = Action::ChangeInvisible {
            group: self.group.clone(),
            topic: self.topic.clone(),
            value: delivery.recorded.value.clone(),
            attempt: delivery.recorded.attempt,
            invisible_ms: invisible.as_millis() as u64,
        };
        let request = self.client.change_invisible(&mut delivery.properties, invisible);
        let request = request.map_err(RequestError::unknown_if_handle_invalid);
        self.context.record(self.process, request, |_| action.clone()).await.is_ok()
    }

    /// Dead-letters the message, and returns whether that definitely succeeded.
    pub(super) async fn dead_letter(&self, delivery: &Delivery) -> bool {
        let action = Action::DeadLetter {
            group: self.group.clone(),
            topic: self.topic.clone(),
            value: delivery.recorded.value.clone(),
            attempt: delivery.recorded.attempt,
        };
        let request = self.client.dead_letter(&delivery.properties);
        let request = request.map_err(RequestError::unknown_if_handle_invalid);
        self.context.record(self.process, request, |_| action.clone()).await.is_ok()
    }
}
