//! A raw gRPC client for the features that RaftMQ's client library lacks: message groups, delays,
//! transactions, pulls and lite topics.
//!
//! The client connects to all brokers directly, without name servers, and moves to the next broker
//! when the current one fails. Each method makes one attempt on one broker, so that every attempt
//! is an operation in the history. The workloads decide what to send and when to retry.
//!
//! A telemetry stream to each broker registers the client and receives transaction checks. The
//! client reopens the stream when it closes.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use raftmq_client::MessageId;
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::v2::telemetry_command::Command;
use raftmq_proto::v2::{Code, MessageType, Resource, Settings};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use super::Context;
use crate::history::{self, Action};

/// The request timeout, excluding any long polling time.
const TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE: Duration = Duration::from_secs(5);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before a closed telemetry stream is reopened.
const REOPEN_DELAY: Duration = Duration::from_millis(500);
/// The capacity of the queue of unprocessed transaction checks.
const CHECKS_MAX: usize = 1024;

/// The error of a failed request.
#[derive(Debug)]
pub(super) struct RequestError {
    /// Whether the request definitely had no effect.
    pub(super) had_no_effect: bool,
    /// The status code, if the broker responded.
    pub(super) code: Option<Code>,
    text: String,
}

impl RequestError {
    /// Returns whether a broker responded and rejected the request without executing it.
    pub(super) fn is_rejection(&self) -> bool {
        self.code.is_some() && self.had_no_effect
    }

    /// Treats `InvalidReceiptHandle` as an unknown outcome, for requests that invalidate their own
    /// handle. A follower that loses the leader's response retries with the old handle, so the
    /// first attempt may have succeeded.
    fn unknown_if_handle_invalid(mut self) -> Self {
        self.had_no_effect &= self.code != Some(Code::InvalidReceiptHandle);
        self
    }
}

impl Context {
    /// Awaits `call` and records it in the history as an operation of `process`. `action` builds
    /// the event: from `None` for the invocation, and from the result for the completion.
    pub(super) async fn record<T>(
        &self,
        process: u32,
        request: impl Future<Output = Result<T, RequestError>>,
        action: impl Fn(Option<&Result<T, RequestError>>) -> Action,
    ) -> Result<T, RequestError> {
        let operation = self.recorder.invoke(process, action(None), None);
        let result = request.await;
        let completion = action(Some(&result));
        match &result {
            Ok(_) => operation.ok(completion, None),
            Err(error) if error.had_no_effect => operation.fail(completion, error.text.clone()),
            Err(error) => operation.unknown(completion, error.text.clone()),
        }
        result
    }
}

/// A broker's request for the outcome of a half message's transaction.
pub(super) struct TransactionCheck {
    pub(super) message: v2::Message,
    pub(super) transaction_id: String,
}

/// The role that a client announces in its telemetry settings.
#[derive(Clone, Copy, Debug)]
pub(super) enum Role<'a> {
    /// A producer for the given topic.
    Producer(&'a str),
    /// A simple consumer in the given group.
    Consumer(&'a str),
    /// A lite topic consumer with the given group, parent topic and client type.
    Lite(&'a str, &'a str, v2::ClientType),
}

/// A gRPC client for all brokers. Dropping it disconnects without notifying them.
pub(super) struct Client {
    id: String,
    brokers: Vec<MessagingServiceClient<Channel>>,
    /// The index of the broker for the next request, modulo the number of brokers.
    current: AtomicUsize,
    /// The tasks that keep the telemetry streams open.
    _streams: JoinSet<()>,
}

impl Client {
    /// Creates a client that connects lazily to `brokers` (`host:port`). Also returns the receiver
    /// of its transaction checks.
    pub(super) fn start(
        brokers: &[String],
        role: Role<'_>,
    ) -> anyhow::Result<(Arc<Self>, mpsc::Receiver<TransactionCheck>)> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let id = format!("chaos@{}@{number}@{}", std::process::id(), crate::cluster::now_ms());
        let brokers = brokers.iter().map(|address| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEPALIVE)
                .keep_alive_timeout(KEEPALIVE)
                .keep_alive_while_idle(true);
            anyhow::Ok(MessagingServiceClient::new(endpoint.connect_lazy()))
        });
        let brokers = brokers.collect::<anyhow::Result<Vec<_>>>()?;
        let (checks, check_receiver) = mpsc::channel(CHECKS_MAX);
        let mut streams = JoinSet::new();
        for broker in &brokers {
            let (id, settings) = (id.clone(), settings(role));
            streams.spawn(run_telemetry(broker.clone(), id, settings, checks.clone()));
        }
        // Spread the clients over the brokers.
        let current = AtomicUsize::new(number as usize);
        Ok((Arc::new(Self { id, brokers, current, _streams: streams }), check_receiver))
    }

    /// Sends one request to the current broker, and moves to the next broker if it fails.
    async fn call<T>(
        &self,
        timeout: Duration,
        call: impl AsyncFnOnce(MessagingServiceClient<Channel>) -> Result<T, tonic::Status>,
    ) -> Result<T, RequestError> {
        let current = self.current.load(Ordering::Relaxed);
        let broker = self.brokers[current % self.brokers.len()].clone();
        let error = match tokio::time::timeout(timeout, call(broker)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => RequestError {
                had_no_effect: is_not_connected(&status),
                code: None,
                text: format!("{}: {}", status.code(), status.message()),
            },
            Err(_) => {
                let text = format!("request timed out after {timeout:?}");
                RequestError { had_no_effect: false, code: None, text }
            }
        };
        // Move to the next broker, unless a concurrent request already has.
        let next = current.wrapping_add(1);
        let _advanced =
            self.current.compare_exchange(current, next, Ordering::Relaxed, Ordering::Relaxed);
        Err(error)
    }

    /// Converts a response status into a result. If the outcome is unknown, moves to the next
    /// broker, which may not have the same problem.
    fn check_status(&self, status: Option<v2::Status>) -> Result<(), RequestError> {
        let result = status_to_result(status);
        if result.as_ref().is_err_and(|error| !error.had_no_effect) {
            self.current.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    fn request<T>(&self, message: T, timeout: Duration) -> tonic::Request<T> {
        request(&self.id, message, Some(timeout))
    }

    pub(super) async fn send(
        &self,
        message: v2::Message,
    ) -> Result<v2::SendResultEntry, RequestError> {
        let request = self.request(v2::SendMessageRequest { messages: vec![message] }, TIMEOUT);
        let response = self.call(TIMEOUT, async |mut broker| broker.send_message(request).await);
        let mut response = response.await?.into_inner();
        self.check_status(response.status)?;
        let Some(entry) = response.entries.pop() else { return Err(malformed("no result entry")) };
        self.check_status(entry.status.clone())?;
        Ok(entry)
    }

    /// Receives a batch, which is empty if the long poll times out.
    pub(super) async fn receive(
        &self,
        (group, topic): (&str, &str),
        receive: &ReceiveParams<'_>,
    ) -> Result<Vec<v2::Message>, RequestError> {
        let message = v2::ReceiveMessageRequest {
            group: Some(resource(group)),
            message_queue: Some(queue(topic, 0)),
            filter_expression: Some(match_all_filter()),
            batch_size: receive.count_max,
            invisible_duration: prost_types::Duration::try_from(receive.invisible).ok(),
            auto_renew: false,
            long_polling_timeout: prost_types::Duration::try_from(receive.long_poll_timeout).ok(),
            attempt_id: Some(receive.attempt_id.to_owned()),
        };
        let timeout = receive.long_poll_timeout + TIMEOUT;
        let request = self.request(message, timeout);
        let response = self.call(timeout, async |mut broker| {
            let mut parts = broker.receive_message(request).await?.into_inner();
            let (mut status, mut messages) = (None, Vec::new());
            while let Some(part) = parts.message().await? {
                match part.content {
                    Some(Content::Status(received)) => status = Some(received),
                    Some(Content::Message(message)) => messages.push(*message),
                    Some(Content::DeliveryTimestamp(_)) | None => (),
                }
            }
            Ok((status, messages))
        });
        let (status, messages) = response.await?;
        match self.check_status(status) {
            Err(RequestError { code: Some(Code::MessageNotFound), .. }) => Ok(Vec::new()),
            result => result.map(|()| messages),
        }
    }

    pub(super) async fn ack(
        &self,
        (group, topic): (&str, &str),
        delivery: &Delivery,
    ) -> Result<(), RequestError> {
        let entry = v2::AckMessageEntry {
            message_id: delivery.recorded.message_id.clone(),
            receipt_handle: delivery.receipt_handle.clone(),
            lite_topic: delivery.lite_topic.clone(),
        };
        let message = v2::AckMessageRequest {
            group: Some(resource(group)),
            topic: Some(resource(topic)),
            entries: vec![entry],
        };
        let request = self.request(message, TIMEOUT);
        let response = self.call(TIMEOUT, async |mut broker| broker.ack_message(request).await);
        let mut response = response.await?.into_inner();
        match response.entries.pop() {
            Some(entry) => self.check_status(entry.status),
            None => self.check_status(response.status).and(Err(malformed("no result entry"))),
        }
    }

    /// Changes the invisible duration, and stores the new receipt handle in `delivery`.
    pub(super) async fn change_invisible(
        &self,
        (group, topic): (&str, &str),
        delivery: &mut Delivery,
        invisible: Duration,
    ) -> Result<(), RequestError> {
        let message = v2::ChangeInvisibleDurationRequest {
            group: Some(resource(group)),
            topic: Some(resource(topic)),
            receipt_handle: delivery.receipt_handle.clone(),
            invisible_duration: prost_types::Duration::try_from(invisible).ok(),
            message_id: delivery.recorded.message_id.clone(),
            ..Default::default()
        };
        let request = self.request(message, TIMEOUT);
        let response = self
            .call(TIMEOUT, async |mut broker| broker.change_invisible_duration(request).await)
            .await?
            .into_inner();
        self.check_status(response.status).map_err(RequestError::unknown_if_handle_invalid)?;
        delivery.receipt_handle = response.receipt_handle;
        Ok(())
    }

    pub(super) async fn dead_letter(
        &self,
        (group, topic): (&str, &str),
        delivery: &Delivery,
    ) -> Result<(), RequestError> {
        let attempt = i32::try_from(delivery.recorded.attempt).unwrap_or(i32::MAX);
        let message = v2::ForwardMessageToDeadLetterQueueRequest {
            group: Some(resource(group)),
            topic: Some(resource(topic)),
            receipt_handle: delivery.receipt_handle.clone(),
            message_id: delivery.recorded.message_id.clone(),
            delivery_attempt: attempt,
            max_delivery_attempts: attempt,
            lite_topic: delivery.lite_topic.clone(),
        };
        let request = self.request(message, TIMEOUT);
        let response = self.call(TIMEOUT, async |mut broker| {
            broker.forward_message_to_dead_letter_queue(request).await
        });
        let mut status = response.await?.into_inner().status;
        // For an expired delivery the broker returns OK with a different message, because push
        // consumers would retry an error forever.
        if let Some(status) = &mut status
            && status.code() == Code::Ok
            && status.message != "OK"
        {
            status.set_code(Code::InvalidReceiptHandle);
        }
        self.check_status(status).map_err(RequestError::unknown_if_handle_invalid)
    }

    /// Changes the client's lite topic subscription.
    pub(super) async fn subscribe(
        &self,
        (group, topic): (&str, &str),
        action: v2::LiteSubscriptionAction,
        lite_topics: Vec<String>,
    ) -> Result<(), RequestError> {
        let message = v2::SyncLiteSubscriptionRequest {
            action: action.into(),
            topic: Some(resource(topic)),
            group: Some(resource(group)),
            lite_topic_set: lite_topics,
            ..Default::default()
        };
        let request = self.request(message, TIMEOUT);
        let response =
            self.call(TIMEOUT, async |mut broker| broker.sync_lite_subscription(request).await);
        self.check_status(response.await?.into_inner().status)
    }

    /// Notifies the broker that the client is terminating.
    pub(super) async fn terminate(&self, group: &str) -> Result<(), RequestError> {
        let message = v2::NotifyClientTerminationRequest { group: Some(resource(group)) };
        let request = self.request(message, TIMEOUT);
        let response =
            self.call(TIMEOUT, async |mut broker| broker.notify_client_termination(request).await);
        self.check_status(response.await?.into_inner().status)
    }

    pub(super) async fn recall(&self, topic: &str, handle: &str) -> Result<(), RequestError> {
        let message = v2::RecallMessageRequest {
            topic: Some(resource(topic)),
            recall_handle: handle.to_owned(),
        };
        let request = self.request(message, TIMEOUT);
        let response = self.call(TIMEOUT, async |mut broker| broker.recall_message(request).await);
        self.check_status(response.await?.into_inner().status)
    }

    pub(super) async fn end_transaction(
        &self,
        topic: &str,
        transaction: &Transaction,
        commit: bool,
        checked: bool,
    ) -> Result<(), RequestError> {
        let resolution = match commit {
            true => v2::TransactionResolution::Commit,
            false => v2::TransactionResolution::Rollback,
        };
        let source = match checked {
            true => v2::TransactionSource::SourceServerCheck,
            false => v2::TransactionSource::SourceClient,
        };
        let message = v2::EndTransactionRequest {
            topic: Some(resource(topic)),
            message_id: transaction.message_id.clone(),
            transaction_id: transaction.id.clone(),
            resolution: resolution.into(),
            source: source.into(),
            trace_context: String::new(),
        };
        let request = self.request(message, TIMEOUT);
        let response = self.call(TIMEOUT, async |mut broker| broker.end_transaction(request).await);
        self.check_status(response.await?.into_inner().status)
    }

    /// Pulls messages from `offset`, and returns them with the next offset.
    pub(super) async fn pull(
        &self,
        (group, topic): (&str, &str),
        queue_id: u32,
        offset: u64,
        long_poll_timeout: Duration,
    ) -> Result<(Vec<v2::Message>, Option<u64>), RequestError> {
        use v2::pull_message_response::Content;
        let message = v2::PullMessageRequest {
            group: Some(resource(group)),
            message_queue: Some(queue(topic, queue_id)),
            offset: i64::try_from(offset).unwrap_or(i64::MAX),
            batch_size: 16,
            filter_expression: Some(match_all_filter()),
            long_polling_timeout: prost_types::Duration::try_from(long_poll_timeout).ok(),
        };
        let timeout = long_poll_timeout + TIMEOUT;
        let request = self.request(message, timeout);
        let response = self.call(timeout, async |mut broker| {
            let mut parts = broker.pull_message(request).await?.into_inner();
            let (mut status, mut messages, mut next) = (None, Vec::new(), None);
            while let Some(part) = parts.message().await? {
                match part.content {
                    Some(Content::Status(received)) => status = Some(received),
                    Some(Content::Message(message)) => messages.push(message),
                    Some(Content::NextOffset(offset)) => next = u64::try_from(offset).ok(),
                    None => (),
                }
            }
            Ok((status, messages, next))
        });
        let (status, messages, next) = response.await?;
        match self.check_status(status) {
            Err(RequestError { code: Some(Code::MessageNotFound), .. }) => {
                Ok((Vec::new(), next.or(Some(offset))))
            }
            result => result.map(|()| (messages, next)),
        }
    }

    pub(super) async fn update_offset(
        &self,
        (group, topic): (&str, &str),
        queue_id: u32,
        offset: u64,
    ) -> Result<(), RequestError> {
        let message = v2::UpdateOffsetRequest {
            group: Some(resource(group)),
            message_queue: Some(queue(topic, queue_id)),
            offset: i64::try_from(offset).unwrap_or(i64::MAX),
        };
        let request = self.request(message, TIMEOUT);
        let response = self.call(TIMEOUT, async |mut broker| broker.update_offset(request).await);
        self.check_status(response.await?.into_inner().status)
    }

    /// Returns the group's committed offset, or `None` if it has never committed one.
    pub(super) async fn get_offset(
        &self,
        (group, topic): (&str, &str),
        queue_id: u32,
    ) -> Result<Option<u64>, RequestError> {
        let message = v2::GetOffsetRequest {
            group: Some(resource(group)),
            message_queue: Some(queue(topic, queue_id)),
        };
        let request = self.request(message, TIMEOUT);
        let response = self.call(TIMEOUT, async |mut broker| broker.get_offset(request).await);
        let response = response.await?.into_inner();
        match self.check_status(response.status) {
            Err(RequestError { code: Some(Code::OffsetNotFound), .. }) => Ok(None),
            result => result.map(|()| u64::try_from(response.offset).ok()),
        }
    }

    /// Returns the queue's minimum offset, which retention advances.
    pub(super) async fn first_offset(
        &self,
        topic: &str,
        queue_id: u32,
    ) -> Result<u64, RequestError> {
        let message = v2::QueryOffsetRequest {
            message_queue: Some(queue(topic, queue_id)),
            query_offset_policy: v2::QueryOffsetPolicy::Beginning.into(),
            timestamp: None,
        };
        let request = self.request(message, TIMEOUT);
        let response = self.call(TIMEOUT, async |mut broker| broker.query_offset(request).await);
        let response = response.await?.into_inner();
        self.check_status(response.status)?;
        u64::try_from(response.offset).map_err(|_| malformed("negative offset"))
    }
}

/// The parameters of a receive request.
pub(super) struct ReceiveParams<'a> {
    pub(super) count_max: i32,
    pub(super) long_poll_timeout: Duration,
    pub(super) invisible: Duration,
    pub(super) attempt_id: &'a str,
}

/// A received message with its receipt handle.
#[derive(Clone, Debug)]
pub(super) struct Delivery {
    /// The delivery as the history records it.
    pub(super) recorded: history::Delivery,
    pub(super) receipt_handle: String,
    lite_topic: Option<String>,
}

impl Delivery {
    pub(super) fn from_message(message: v2::Message) -> Self {
        let value = value(&message);
        let system = message.system_properties.unwrap_or_default();
        let recorded = history::Delivery {
            value,
            message_id: system.message_id,
            attempt: system
                .delivery_attempt
                .and_then(|attempt| u32::try_from(attempt).ok())
                .unwrap_or(0),
            queue_id: u32::try_from(system.queue_id).ok(),
            offset: system.queue_offset.and_then(|offset| u64::try_from(offset).ok()),
        };
        let receipt_handle = system.receipt_handle.unwrap_or_default();
        Self { recorded, receipt_handle, lite_topic: system.lite_topic }
    }
}

/// The ids that identify a half message when its transaction is ended.
#[derive(Clone, Debug)]
pub(super) struct Transaction {
    pub(super) message_id: String,
    pub(super) id: String,
}

/// Returns the message's value in the history: its body without trailing padding.
pub(super) fn value(message: &v2::Message) -> String {
    String::from_utf8_lossy(&message.body).trim_end().to_owned()
}

/// Builds a message of the given kind whose body is the unique `value`.
pub(super) fn message(
    topic: &str,
    id: &str,
    value: &str,
    kind: &history::MessageKind,
) -> v2::Message {
    let mut system = v2::SystemProperties {
        message_id: id.to_owned(),
        body_encoding: v2::Encoding::Identity.into(),
        message_type: MessageType::Normal.into(),
        born_timestamp: Some(std::time::SystemTime::now().into()),
        ..Default::default()
    };
    match kind {
        history::MessageKind::Normal => (),
        history::MessageKind::Fifo { message_group } => {
            system.message_type = MessageType::Fifo.into();
            system.message_group = Some(message_group.clone());
        }
        history::MessageKind::Lite { lite_topic } => {
            system.message_type = MessageType::Lite.into();
            system.lite_topic = Some(lite_topic.clone());
        }
        history::MessageKind::Delay { due_ms } => {
            system.message_type = MessageType::Delay.into();
            system.delivery_timestamp = Some(timestamp(*due_ms));
        }
        history::MessageKind::Half { recovery_ms } => {
            system.message_type = MessageType::Transaction.into();
            let recovery = Duration::from_millis(*recovery_ms);
            system.orphaned_transaction_recovery_duration = (*recovery_ms > 0)
                .then(|| prost_types::Duration::try_from(recovery).ok())
                .flatten();
        }
    }
    v2::Message {
        topic: Some(resource(topic)),
        user_properties: Default::default(),
        system_properties: Some(system),
        body: value.to_owned().into_bytes().into(),
    }
}

/// Keeps a telemetry stream open and sends heartbeats until the client is dropped.
async fn run_telemetry(
    mut broker: MessagingServiceClient<Channel>,
    id: String,
    settings: Settings,
    checks: mpsc::Sender<TransactionCheck>,
) {
    let heartbeat = v2::HeartbeatRequest {
        group: match &settings.pub_sub {
            Some(v2::settings::PubSub::Subscription(subscription)) => subscription.group.clone(),
            _ => None,
        },
        client_type: settings.client_type.unwrap_or_default(),
    };
    loop {
        let first = v2::TelemetryCommand {
            status: None,
            command: Some(Command::Settings(settings.clone())),
        };
        // The outgoing stream never ends, so that it stays open as long as the client lives.
        let outgoing = futures::StreamExt::chain(
            futures::stream::iter([first]),
            futures::stream::pending::<v2::TelemetryCommand>(),
        );
        if let Ok(opened) = broker.telemetry(request(&id, outgoing, None)).await {
            let mut incoming = opened.into_inner();
            let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
            loop {
                tokio::select! {
                    command = incoming.message() => match command {
                        Ok(Some(command)) => enqueue_check(command, &checks),
                        Ok(None) | Err(_) => break,
                    },
                    _ = ticks.tick() => {
                        let request = request(&id, heartbeat.clone(), Some(TIMEOUT));
                        // The telemetry stream detects a broken connection.
                        let _response = broker.heartbeat(request).await;
                    }
                }
            }
        }
        tokio::time::sleep(REOPEN_DELAY).await;
    }
}

fn enqueue_check(command: v2::TelemetryCommand, checks: &mpsc::Sender<TransactionCheck>) {
    if let Some(Command::RecoverOrphanedTransactionCommand(command)) = command.command
        && let Some(message) = command.message
    {
        let check = TransactionCheck { message, transaction_id: command.transaction_id };
        // If the queue is full, drop the check. The broker will repeat it.
        let _full = checks.try_send(check);
    }
}

fn settings(role: Role<'_>) -> Settings {
    let (client_type, pub_sub) = match role {
        Role::Producer(topic) => {
            let topics = vec![resource(topic)];
            let publishing = v2::Publishing { topics, ..Default::default() };
            (v2::ClientType::Producer, v2::settings::PubSub::Publishing(publishing))
        }
        Role::Consumer(group) => {
            let group = Some(resource(group));
            let subscription = v2::Subscription { group, ..Default::default() };
            (v2::ClientType::SimpleConsumer, v2::settings::PubSub::Subscription(subscription))
        }
        Role::Lite(group, topic, client_type) => {
            let entry = v2::SubscriptionEntry {
                topic: Some(resource(topic)),
                expression: Some(match_all_filter()),
            };
            let subscription = v2::Subscription {
                group: Some(resource(group)),
                subscriptions: vec![entry],
                ..Default::default()
            };
            (client_type, v2::settings::PubSub::Subscription(subscription))
        }
    };
    Settings {
        client_type: Some(client_type.into()),
        request_timeout: prost_types::Duration::try_from(TIMEOUT).ok(),
        user_agent: Some(v2::Ua { language: v2::Language::Rust.into(), ..Default::default() }),
        pub_sub: Some(pub_sub),
        ..Default::default()
    }
}

fn request<T>(id: &str, message: T, timeout: Option<Duration>) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let headers = request.metadata_mut();
    let mut insert = |name, value: &str| {
        if let Ok(value) = value.parse() {
            headers.insert(name, value);
        }
    };
    insert("x-mq-client-id", id);
    insert("x-mq-language", "RUST");
    insert("x-mq-client-version", env!("CARGO_PKG_VERSION"));
    insert("x-mq-protocol", "v2");
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    request
}

fn resource(name: &str) -> Resource {
    Resource { name: name.to_owned(), ..Resource::default() }
}

fn queue(topic: &str, id: u32) -> v2::MessageQueue {
    let id = i32::try_from(id).unwrap_or(i32::MAX);
    v2::MessageQueue { topic: Some(resource(topic)), id, ..Default::default() }
}

fn match_all_filter() -> v2::FilterExpression {
    v2::FilterExpression { r#type: v2::FilterType::Tag.into(), expression: "*".to_owned() }
}

fn timestamp(ms: u64) -> prost_types::Timestamp {
    prost_types::Timestamp {
        seconds: i64::try_from(ms / 1000).unwrap_or(i64::MAX),
        nanos: i32::try_from(ms % 1000).unwrap_or(0) * 1_000_000,
    }
}

fn malformed(problem: &str) -> RequestError {
    RequestError {
        had_no_effect: false,
        code: None,
        text: format!("malformed response: {problem}"),
    }
}

/// Converts a response status into a result. A 4xxxx code means that the request was rejected
/// before it had any effect. Any other error may follow a Raft proposal whose outcome is unknown.
fn status_to_result(status: Option<v2::Status>) -> Result<(), RequestError> {
    let Some(status) = status else { return Err(malformed("no status")) };
    match status.code() {
        Code::Ok => Ok(()),
        code => Err(RequestError {
            had_no_effect: (40_000..50_000).contains(&i32::from(code)),
            code: Some(code),
            text: format!("{} ({})", status.message, code.as_str_name()),
        }),
    }
}

/// Sends one message through one broker without recording it in the history. The inner error is the
/// broker's status code, or `None` if the broker did not respond.
pub(crate) async fn send_one(
    broker: &str,
    topic: &str,
) -> anyhow::Result<Result<(), Option<Code>>> {
    let (client, _) = Client::start(&[broker.to_owned()], Role::Producer(topic))?;
    let id = MessageId::generate().to_string();
    let sent = client.send(message(topic, &id, "one", &history::MessageKind::Normal)).await;
    Ok(sent.map(drop).map_err(|error| error.code))
}

/// Returns whether the connection failed, in which case the request was never sent.
fn is_not_connected(status: &tonic::Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_client_errors_definitely_had_no_effect() {
        let status = |code: Code| Some(v2::Status { code: code.into(), message: "no".to_owned() });
        assert!(status_to_result(status(Code::Ok)).is_ok());
        let rejected = status_to_result(status(Code::InvalidReceiptHandle)).unwrap_err();
        assert!(rejected.had_no_effect);
        assert_eq!(rejected.code, Some(Code::InvalidReceiptHandle));
        assert!(!status_to_result(status(Code::HaNotAvailable)).unwrap_err().had_no_effect);
        assert!(!status_to_result(None).unwrap_err().had_no_effect);
    }
}
