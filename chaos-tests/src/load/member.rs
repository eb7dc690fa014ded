//! A gRPC consumer that records each of its operations in the history.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::v2::{ClientType, LiteSubscriptionAction};

use super::Context;
use super::grpc_client::{Client, Delivery, ReceiveParams, RequestError, Role};
use super::sender::RETRY_BACKOFF;
use crate::history::Action;

/// The invisible duration of received messages. It is the minimum that brokers accept, so that
/// abandoned messages are redelivered soon.
const INVISIBLE_DURATION: Duration = Duration::from_secs(10);
pub(super) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// A member of a consumer group. It is one history process, so it runs one operation at a time.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) group: String,
    pub(super) topic: String,
    pub(super) context: Context,
    client: Arc<Client>,
    /// The client type, if this member consumes lite topics.
    lite: Option<ClientType>,
    process: u32,
    /// The sequence number in the attempt id of the current receive. Retries reuse it.
    attempt: u64,
}

impl Member {
    /// Creates a simple consumer with a new client. Returns `None` if a broker address is invalid.
    pub(super) fn join(context: &Context, group: &str, topic: &str) -> Option<Self> {
        Self::join_as(context, group, topic, None)
    }

    /// Creates a consumer with a new client. If `lite` is set, it consumes the lite topics of
    /// `topic` to which it subscribes.
    pub(super) fn join_as(
        context: &Context,
        group: &str,
        topic: &str,
        lite: Option<ClientType>,
    ) -> Option<Self> {
        let role = match lite {
            Some(client_type) => Role::Lite(group, topic, client_type),
            None => Role::Consumer(group),
        };
        let (client, _) = Client::start(&context.brokers, role).ok()?;
        Some(Self {
            group: group.to_owned(),
            topic: topic.to_owned(),
            client,
            lite,
            process: context.recorder.new_process(),
            attempt: 0,
            context: context.clone(),
        })
    }

    /// Returns a new history process that shares this member's client.
    pub(super) fn fork(&self) -> Self {
        Self { process: self.context.recorder.new_process(), attempt: 0, ..self.clone() }
    }

    /// Notifies the broker that the client, which other members may share, is terminating. Errors
    /// are ignored.
    pub(super) async fn leave(self) {
        let _result = self.client.terminate(&self.group).await;
    }

    /// Drops this member without notifying the broker or acknowledging its in-flight messages, and
    /// returns a replacement.
    pub(super) fn crash_and_replace(self) -> Option<Self> {
        Self::join_as(&self.context, &self.group, &self.topic, self.lite)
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
        let request = self.client.subscribe((&self.group, &self.topic), action, names);
        let is_done =
            self.context.record(self.process, request, |_| subscribe.clone()).await.is_ok();
        if !is_done {
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        is_done
    }

    /// Receives one batch, which is empty on failure. Reuses the attempt id until a receive returns
    /// messages.
    pub(super) async fn receive(&mut self, count_max: i32) -> Vec<Delivery> {
        let deliveries = self.receive_once(count_max).await;
        if !deliveries.is_empty() {
            self.attempt += 1;
        }
        deliveries
    }

    /// Repeats the last successful receive with the same attempt id, as if its response had been
    /// lost.
    pub(super) async fn repeat_receive(&mut self, count_max: i32) -> Vec<Delivery> {
        self.attempt -= 1;
        let deliveries = self.receive_once(count_max).await;
        self.attempt += 1;
        deliveries
    }

    async fn receive_once(&mut self, count_max: i32) -> Vec<Delivery> {
        let attempt_id = format!("{}-{}-{}", self.group, self.process, self.attempt);
        let receive = ReceiveParams {
            count_max,
            long_poll_timeout: LONG_POLL_TIMEOUT,
            invisible: INVISIBLE_DURATION,
            attempt_id: &attempt_id,
        };
        let request = async {
            let messages = self.client.receive((&self.group, &self.topic), &receive).await?;
            Ok::<Vec<Delivery>, RequestError>(
                messages.into_iter().map(Delivery::from_message).collect(),
            )
        };
        let recorded = self.context.record(self.process, request, |result| Action::Receive {
            group: self.group.clone(),
            topic: self.topic.clone(),
            deliveries: match result {
                Some(Ok(deliveries)) => {
                    deliveries.iter().map(|delivery| delivery.recorded.clone()).collect()
                }
                _ => Vec::new(),
            },
            invisible_ms: INVISIBLE_DURATION.as_millis() as u64,
            attempt_id: Some(attempt_id.clone()),
        });
        let Ok(deliveries) = recorded.await else {
            tokio::time::sleep(RETRY_BACKOFF).await;
            return Vec::new();
        };
        deliveries
    }

    /// Acknowledges a delivery, and returns whether that definitely succeeded.
    pub(super) async fn ack(&self, delivery: &Delivery) -> bool {
        let action = Action::Ack {
            group: self.group.clone(),
            topic: self.topic.clone(),
            value: delivery.recorded.value.clone(),
            attempt: delivery.recorded.attempt,
        };
        let request = self.client.ack((&self.group, &self.topic), delivery);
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
        let request = self.client.change_invisible((&self.group, &self.topic), delivery, invisible);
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
        let request = self.client.dead_letter((&self.group, &self.topic), delivery);
        self.context.record(self.process, request, |_| action.clone()).await.is_ok()
    }
}
