//! Clients that make exactly one attempt per call, for tests that record every attempt.
//!
//! They connect to a fixed list of brokers without querying a route, and leave retries to the
//! caller. Requests go to the same broker until it does not respond or the outcome of a request is
//! unknown, and then to the next broker. A failed call returns the [`RpcError`] of its one attempt.
//!
//! A background task per broker keeps a telemetry session open, and requests do not wait for it.
//! Dropping a client disconnects it without notifying the brokers, as a crash would.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftmq_client::wire::{Connection, Identity, TransactionCheck, publishing, resource};
use raftmq_client::{
    ConsumerOptions, Outcome, OutgoingMessage, PullOptions, REQUEST_TIMEOUT, ReceiveOptions,
    RpcError,
};
use raftmq_proto::v2;
use raftmq_proto::v2::ClientType;
use raftmq_proto::v2::settings::PubSub;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The delay before a closed telemetry session is reopened.
const REOPEN_DELAY: Duration = Duration::from_millis(500);
/// The capacity of the queue of unprocessed transaction checks.
const CHECKS_MAX: usize = 1024;

/// A single-attempt producer for one topic.
pub struct DirectProducer {
    topic: String,
    brokers: Brokers,
}

/// The IDs that identify a half message when its transaction is ended.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The ID of the half message.
    pub message_id: String,
    /// The transaction ID from the send response or from a transaction check.
    pub id: String,
}

impl DirectProducer {
    /// Creates a producer that connects lazily to `brokers` (`host:port`). Also returns the
    /// receiver of its transaction checks.
    ///
    /// # Errors
    /// Returns an [`RpcError`] if `brokers` is empty or contains an invalid address.
    pub fn start(
        brokers: &[String],
        topic: &str,
    ) -> Result<(Self, mpsc::Receiver<TransactionCheck>), RpcError> {
        let (checks, receiver) = mpsc::channel(CHECKS_MAX);
        let brokers =
            Brokers::start(brokers, ClientType::Producer, publishing(topic), Some(checks))?;
        Ok((Self { topic: topic.to_owned(), brokers }, receiver))
    }

    /// Sends one message.
    pub async fn send(&self, message: &OutgoingMessage) -> Result<v2::SendResultEntry, RpcError> {
        self.send_wire(message.to_wire(&self.topic, 0)).await
    }

    /// Sends a half message, which is delivered once its transaction commits. `check_after`
    /// overrides the broker's delay before the first transaction check.
    pub async fn send_half(
        &self,
        message: &OutgoingMessage,
        check_after: Option<Duration>,
    ) -> Result<v2::SendResultEntry, RpcError> {
        let mut message = message.to_wire(&self.topic, 0);
        let system = message.system_properties.get_or_insert_default();
        system.set_message_type(v2::MessageType::Transaction);
        system.orphaned_transaction_recovery_duration =
            check_after.and_then(|delay| delay.try_into().ok());
        self.send_wire(message).await
    }

    async fn send_wire(&self, message: v2::Message) -> Result<v2::SendResultEntry, RpcError> {
        let messages = vec![message];
        let mut entries = self.brokers.attempt(async |broker| broker.send(messages).await).await?;
        // The connection verified that the response has one result per message.
        Ok(entries.swap_remove(0))
    }

    /// Commits or rolls back a transaction. `checked` states whether the decision is the response
    /// to a transaction check.
    pub async fn end_transaction(
        &self,
        transaction: &Transaction,
        commit: bool,
        checked: bool,
    ) -> Result<(), RpcError> {
        use v2::TransactionResolution::{Commit, Rollback};
        use v2::TransactionSource::{SourceClient, SourceServerCheck};

        let request = v2::EndTransactionRequest {
            topic: Some(resource(&self.topic)),
            message_id: transaction.message_id.clone(),
            transaction_id: transaction.id.clone(),
            resolution: i32::from(if commit { Commit } else { Rollback }),
            source: i32::from(if checked { SourceServerCheck } else { SourceClient }),
            trace_context: String::new(),
        };
        self.brokers.attempt(async |broker| broker.end_transaction(request).await).await
    }

    /// Responds to a transaction check that the outcome is still unknown.
    pub async fn report_unknown(&self, transaction: &Transaction) -> Result<(), RpcError> {
        let request = v2::EndTransactionRequest {
            topic: Some(resource(&self.topic)),
            message_id: transaction.message_id.clone(),
            transaction_id: transaction.id.clone(),
            source: v2::TransactionSource::SourceServerCheck.into(),
            ..Default::default()
        };
        self.brokers.attempt(async |broker| broker.end_transaction(request).await).await
    }

    /// Recalls a delayed message, and returns its message ID.
    pub async fn recall(&self, recall_handle: &str) -> Result<String, RpcError> {
        self.brokers.attempt(async |broker| broker.recall(&self.topic, recall_handle).await).await
    }
}

/// A single-attempt consumer of one topic for one consumer group. It returns messages exactly as
/// the broker sent them.
pub struct DirectConsumer {
    options: ConsumerOptions,
    brokers: Brokers,
}

impl DirectConsumer {
    /// Creates a consumer of all messages that connects lazily to `brokers` (`host:port`), and
    /// registers with them as `client_type`.
    ///
    /// # Errors
    /// Returns an [`RpcError`] if `brokers` is empty or contains an invalid address.
    pub fn start(
        brokers: &[String],
        topic: &str,
        group: &str,
        client_type: ClientType,
    ) -> Result<Self, RpcError> {
        let options = ConsumerOptions::new(Vec::new(), topic, group);
        let brokers = Brokers::start(brokers, client_type, options.subscription(), None)?;
        Ok(Self { options, brokers })
    }

    /// Changes the lite topic subscription.
    pub async fn subscribe_lite(
        &self,
        action: v2::LiteSubscriptionAction,
        lite_topics: Vec<String>,
    ) -> Result<(), RpcError> {
        let request = self.options.lite_request(action, lite_topics);
        self.brokers.attempt(async |broker| broker.subscribe_lite(request).await).await
    }

    /// Receives a batch, which is empty if the long poll times out. A retry with the same
    /// `attempt_id` may return the same deliveries.
    pub async fn receive(
        &self,
        options: ReceiveOptions,
        attempt_id: &str,
    ) -> Result<Vec<v2::Message>, RpcError> {
        let mut request = self.options.receive_request(self.options.queue(0), options);
        request.attempt_id = Some(attempt_id.to_owned());
        self.brokers.attempt(async |broker| broker.receive(request, options.wait).await).await
    }

    /// Acknowledges the received message that has these system properties.
    pub async fn ack(&self, delivery: &v2::SystemProperties) -> Result<(), RpcError> {
        let entry = v2::AckMessageEntry {
            message_id: delivery.message_id.clone(),
            receipt_handle: delivery.receipt_handle().to_owned(),
            lite_topic: delivery.lite_topic.clone(),
        };
        let ack = async |broker: Connection| {
            let result = broker.ack(self.options.ack_request(vec![entry])).await?.pop();
            RpcError::check(broker.address(), "AckMessage", result.and_then(|result| result.status))
        };
        self.brokers.attempt(ack).await
    }

    /// Makes a received message invisible for `invisible` from now, and stores the new receipt
    /// handle in `delivery`.
    pub async fn change_invisible(
        &self,
        delivery: &mut v2::SystemProperties,
        invisible: Duration,
    ) -> Result<(), RpcError> {
        let request = v2::ChangeInvisibleDurationRequest {
            group: Some(resource(&self.options.group)),
            topic: Some(resource(&self.options.topic)),
            receipt_handle: delivery.receipt_handle().to_owned(),
            invisible_duration: invisible.try_into().ok(),
            message_id: delivery.message_id.clone(),
            ..Default::default()
        };
        let changed = self.brokers.attempt(async |broker| broker.change_invisible(request).await);
        delivery.receipt_handle = Some(changed.await?);
        Ok(())
    }

    /// Forwards a received message to the group's dead-letter topic. Fails with
    /// `InvalidReceiptHandle` if the delivery has expired.
    pub async fn dead_letter(&self, delivery: &v2::SystemProperties) -> Result<(), RpcError> {
        let request = v2::ForwardMessageToDeadLetterQueueRequest {
            group: Some(resource(&self.options.group)),
            topic: Some(resource(&self.options.topic)),
            receipt_handle: delivery.receipt_handle().to_owned(),
            message_id: delivery.message_id.clone(),
            delivery_attempt: delivery.delivery_attempt(),
            max_delivery_attempts: delivery.delivery_attempt(),
            lite_topic: delivery.lite_topic.clone(),
        };
        self.brokers.attempt(async |broker| broker.dead_letter(request).await).await
    }

    /// Pulls messages, and returns them with the next offset, or `None` if the broker omitted it.
    pub async fn pull(
        &self,
        pull: PullOptions,
    ) -> Result<(Vec<v2::Message>, Option<u64>), RpcError> {
        let request = self.options.pull_request(pull);
        self.brokers.attempt(async |broker| broker.pull(request, pull.wait).await).await
    }

    /// Commits the group's offset in a queue.
    pub async fn update_offset(&self, queue_id: u32, offset: u64) -> Result<(), RpcError> {
        let request = v2::UpdateOffsetRequest {
            group: Some(resource(&self.options.group)),
            message_queue: Some(self.options.queue(queue_id)),
            offset: i64::try_from(offset).unwrap_or(i64::MAX),
        };
        self.brokers.attempt(async |broker| broker.update_offset(request).await).await
    }

    /// Returns the group's committed offset in a queue, or `None` if it has never committed one.
    pub async fn get_offset(&self, queue_id: u32) -> Result<Option<u64>, RpcError> {
        let request = v2::GetOffsetRequest {
            group: Some(resource(&self.options.group)),
            message_queue: Some(self.options.queue(queue_id)),
        };
        self.brokers.attempt(async |broker| broker.get_offset(request).await).await
    }

    /// Returns the minimum offset of a queue, which retention advances.
    pub async fn min_offset(&self, queue_id: u32) -> Result<u64, RpcError> {
        let request = v2::QueryOffsetRequest {
            message_queue: Some(self.options.queue(queue_id)),
            query_offset_policy: v2::QueryOffsetPolicy::Beginning.into(),
            timestamp: None,
        };
        self.brokers.attempt(async |broker| broker.query_offset(request).await).await
    }

    /// Notifies the current broker that this consumer is terminating.
    pub async fn terminate(&self) -> Result<(), RpcError> {
        let group = Some(resource(&self.options.group));
        self.brokers.attempt(async |broker| broker.terminate(group).await).await
    }
}

/// The connections of one client to all brokers.
struct Brokers {
    connections: Vec<Connection>,
    /// The index of the broker for the next request, modulo the number of brokers.
    current: AtomicUsize,
    /// The tasks that keep the telemetry sessions open.
    _sessions: JoinSet<()>,
}

impl Brokers {
    fn start(
        addresses: &[String],
        client_type: ClientType,
        pub_sub: PubSub,
        checks: Option<mpsc::Sender<TransactionCheck>>,
    ) -> Result<Self, RpcError> {
        /// Spreads the clients of this process over the brokers.
        static NEXT_BROKER: AtomicUsize = AtomicUsize::new(0);

        if addresses.is_empty() {
            return Err(RpcError::NoAddress);
        }
        let identity = Identity::generate();
        let settings = identity.settings(client_type, pub_sub, REQUEST_TIMEOUT);
        let mut connections = Vec::new();
        let mut sessions = JoinSet::new();
        for address in addresses {
            let connection = Connection::new(address, identity.clone(), REQUEST_TIMEOUT)?;
            sessions.spawn(keep_session_open(connection.clone(), settings.clone(), checks.clone()));
            connections.push(connection);
        }
        let current = AtomicUsize::new(NEXT_BROKER.fetch_add(1, Ordering::Relaxed));
        Ok(Self { connections, current, _sessions: sessions })
    }

    /// Sends one request to the current broker. If it fails for any reason other than a definite
    /// rejection, moves to the next broker, which may not have the same problem.
    async fn attempt<T>(
        &self,
        call: impl AsyncFnOnce(Connection) -> Result<T, RpcError>,
    ) -> Result<T, RpcError> {
        let current = self.current.load(Ordering::Relaxed);
        let connection = self.connections[current % self.connections.len()].clone();
        // Boxed because the futures of RPCs are large.
        let result = Box::pin(call(connection)).await;
        if let Err(error) = &result
            && (error.is_unreachable() || error.outcome() == Outcome::Unknown)
        {
            // The exchange fails if a concurrent request has already moved on.
            let next = current.wrapping_add(1);
            let _moved =
                self.current.compare_exchange(current, next, Ordering::Relaxed, Ordering::Relaxed);
        }
        result
    }
}

async fn keep_session_open(
    connection: Connection,
    settings: v2::Settings,
    checks: Option<mpsc::Sender<TransactionCheck>>,
) {
    loop {
        if let Ok(session) = connection.open_session(&settings, checks.clone()).await {
            session.closed().await;
        }
        tokio::time::sleep(REOPEN_DELAY).await;
    }
}
