//! A consumer of one topic for one consumer group. As with the official `SimpleConsumer`, the
//! caller decides when to receive and when to acknowledge.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftmq_proto::route::broker_group_of;
use raftmq_proto::v2::settings::PubSub;
use raftmq_proto::v2::{
    AckMessageEntry, AckMessageRequest, ClientType, FilterExpression, FilterType,
    LiteSubscriptionAction, MessageQueue, ReceiveMessageRequest, Subscription, SubscriptionEntry,
    SyncLiteSubscriptionRequest,
};

use super::connection::Connection;
use super::message::resource;
use super::pool::{ConnectionPool, call_with_failover};
use super::{Delivery, REQUEST_TIMEOUT, Route, RpcError};

/// The maximum number of messages that servers return in one response.
const BATCH_MAX: i32 = 32;
/// The long-polling time per broker group when polling several groups round-robin.
const ROUND_ROBIN_WAIT: Duration = Duration::from_millis(100);
/// The time for which an Apache RocketMQ server may hold a long poll even if the request specifies
/// less. The request timeout must allow for it.
const SERVER_WAIT_MIN: Duration = Duration::from_secs(5);

/// The configuration of a [`Consumer`].
#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    /// The servers to query for the route, as `host:port`. They are tried in order.
    pub endpoints: Vec<String>,
    /// The topic to receive from.
    pub topic: String,
    /// The consumer group.
    pub group: String,
    /// The tag filter: `*` for all messages, or a list such as `a || b`.
    pub filter: String,
    /// An SQL filter expression. If it is set, `filter` is ignored.
    pub sql: Option<String>,
    /// The lite topics to subscribe to. It must be empty unless the topic has the type LITE.
    pub lite_topics: Vec<String>,
    /// Whether received messages stay invisible to other consumers for as long as this consumer is
    /// alive, as with the official push consumers.
    pub auto_renew: bool,
}

impl ConsumerOptions {
    /// Creates options that subscribe to all messages, which is the default of the official
    /// clients.
    pub fn new(endpoints: Vec<String>, topic: impl Into<String>, group: impl Into<String>) -> Self {
        Self {
            endpoints,
            topic: topic.into(),
            group: group.into(),
            filter: "*".to_owned(),
            sql: None,
            lite_topics: Vec::new(),
            auto_renew: false,
        }
    }

    /// Returns the part of a client's settings that declares it as this consumer.
    pub fn subscription(&self) -> PubSub {
        let entry = SubscriptionEntry {
            topic: Some(resource(&self.topic)),
            expression: Some(self.filter_expression()),
        };
        PubSub::Subscription(Subscription {
            group: Some(resource(&self.group)),
            subscriptions: vec![entry],
            ..Subscription::default()
        })
    }

    pub(crate) fn filter_expression(&self) -> FilterExpression {
        let (kind, expression) = match &self.sql {
            Some(sql) => (FilterType::Sql, sql),
            None => (FilterType::Tag, &self.filter),
        };
        FilterExpression { r#type: kind.into(), expression: expression.clone() }
    }

    /// Builds the request that receives messages from a queue.
    pub fn receive_request(
        &self,
        queue: MessageQueue,
        receive: ReceiveOptions,
    ) -> ReceiveMessageRequest {
        ReceiveMessageRequest {
            group: Some(resource(&self.group)),
            message_queue: Some(queue),
            filter_expression: Some(self.filter_expression()),
            batch_size: i32::try_from(receive.count_max).unwrap_or(BATCH_MAX).clamp(1, BATCH_MAX),
            invisible_duration: prost_types::Duration::try_from(receive.invisible).ok(),
            auto_renew: self.auto_renew,
            long_polling_timeout: prost_types::Duration::try_from(receive.wait).ok(),
            attempt_id: None,
        }
    }

    /// Builds the request that acknowledges `entries`.
    pub fn ack_request(&self, entries: Vec<AckMessageEntry>) -> AckMessageRequest {
        let group = Some(resource(&self.group));
        let topic = Some(resource(&self.topic));
        AckMessageRequest { group, topic, entries }
    }

    /// Builds the request that changes the lite topic subscription.
    pub fn lite_request(
        &self,
        action: LiteSubscriptionAction,
        lite_topics: Vec<String>,
    ) -> SyncLiteSubscriptionRequest {
        SyncLiteSubscriptionRequest {
            action: action.into(),
            topic: Some(resource(&self.topic)),
            group: Some(resource(&self.group)),
            lite_topic_set: lite_topics,
            ..SyncLiteSubscriptionRequest::default()
        }
    }
}

/// The parameters of one receive request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiveOptions {
    /// The maximum number of messages, from 1 to 32.
    pub count_max: u32,
    /// The long-polling timeout. Servers cap it at 20 s, and Apache RocketMQ may raise it to 5 s.
    pub wait: Duration,
    /// The time for which received messages stay invisible to other consumers, from 10 s to 12 h.
    /// It is ignored with [`ConsumerOptions::auto_renew`].
    pub invisible: Duration,
}

impl Default for ReceiveOptions {
    fn default() -> Self {
        Self { count_max: 32, wait: Duration::from_secs(5), invisible: Duration::from_secs(30) }
    }
}

/// The result of one receive request.
#[derive(Clone, Debug)]
pub struct Received {
    /// The received messages. It is empty if the long poll timed out.
    pub deliveries: Vec<Delivery>,
    /// The name of the broker that responded.
    pub broker_name: String,
    /// The address of the broker that responded.
    pub address: String,
}

/// A consumer of one topic for one consumer group. It can be shared by reference between any number
/// of tasks.
pub struct Consumer {
    pub(crate) options: ConsumerOptions,
    pub(crate) pool: ConnectionPool,
    next_queue: AtomicUsize,
    next_broker_group: AtomicUsize,
}

impl Consumer {
    /// Queries the route, and opens a session with the first broker that responds.
    ///
    /// # Errors
    /// Returns an [`RpcError`] if no endpoint has a route for the topic, the consumer group does
    /// not exist, or no broker responds.
    pub async fn start(options: ConsumerOptions) -> Result<Self, RpcError> {
        let client_type = if options.lite_topics.is_empty() {
            ClientType::SimpleConsumer
        } else {
            ClientType::LiteSimpleConsumer
        };
        let endpoints = &options.endpoints;
        let topic = &options.topic;
        let subscription = options.subscription();
        let pool =
            ConnectionPool::start(endpoints, topic, REQUEST_TIMEOUT, client_type, subscription)
                .await?;
        let next_queue = AtomicUsize::new(0);
        let next_broker_group = AtomicUsize::new(0);
        let consumer = Self { options, pool, next_queue, next_broker_group };
        if !consumer.options.lite_topics.is_empty() {
            consumer.subscribe_lite().await?;
        }
        Ok(consumer)
    }

    /// Subscribes to the lite topics in every broker group, because each broker group stores
    /// different messages. Any node accepts the subscription for its whole broker group.
    async fn subscribe_lite(&self) -> Result<(), RpcError> {
        let lite_topics = self.options.lite_topics.clone();
        let request = self.options.lite_request(LiteSubscriptionAction::CompleteAdd, lite_topics);
        for broker_group in self.pool.route.current().by_broker_group() {
            let subscribe = async |connection: Connection| {
                connection.ensure_session(&self.pool.settings).await?;
                connection.subscribe_lite(request.clone()).await
            };
            call_with_failover(self.pool.get_all(&broker_group)?, subscribe).await?;
        }
        Ok(())
    }

    /// Returns the currently cached route.
    pub fn route(&self) -> Arc<Route> {
        self.pool.route.current()
    }

    /// Receives messages from one broker. Successive calls use the queues round-robin.
    ///
    /// # Errors
    /// Returns the [`RpcError`] of the selected broker. If that broker did not respond, later calls
    /// avoid it for a while.
    ///
    /// # Cancel safety
    /// If the future is dropped, messages may stay invisible until their invisible duration
    /// expires.
    pub async fn receive(&self, options: ReceiveOptions) -> Result<Received, RpcError> {
        self.receive_via_route(&self.pool.route.current(), options).await
    }

    /// Receives messages like [`Consumer::receive`]. If the topic spans several broker groups, each
    /// call polls the next one with a long-polling timeout of at most 100 ms, so that an idle
    /// broker group does not delay the messages of the others.
    ///
    /// # Errors
    /// See [`Consumer::receive`].
    ///
    /// # Cancel safety
    /// See [`Consumer::receive`].
    pub async fn receive_round_robin(&self, options: ReceiveOptions) -> Result<Received, RpcError> {
        let broker_groups = self.pool.route.current().by_broker_group();
        if broker_groups.len() < 2 {
            return self.receive(options).await;
        }
        let sequence = self.next_broker_group.fetch_add(1, Ordering::Relaxed);
        let wait = options.wait.min(ROUND_ROBIN_WAIT);
        let route = &broker_groups[sequence % broker_groups.len()];
        self.receive_via_route(route, ReceiveOptions { wait, ..options }).await
    }

    /// Receives messages like [`Consumer::receive`], but only from the brokers of `route`. With
    /// [`Route::by_broker_group`], a caller can poll all broker groups concurrently.
    ///
    /// # Errors
    /// See [`Consumer::receive`].
    ///
    /// # Panics
    /// Panics if `route` has no queue.
    ///
    /// # Cancel safety
    /// See [`Consumer::receive`].
    pub async fn receive_via_route(
        &self,
        route: &Route,
        options: ReceiveOptions,
    ) -> Result<Received, RpcError> {
        let sequence = self.next_queue.fetch_add(1, Ordering::Relaxed);
        let mut queue = &route.queues[sequence % route.queues.len()];
        let (position, connection) = self.pool.pick(route, queue.broker)?;
        if position != queue.broker {
            // The queue's broker recently failed to respond, so the pool picked another broker. Use
            // one of that broker's queues.
            queue = route.queues.iter().find(|other| other.broker == position).unwrap_or(queue);
        }
        let broker_name = route.brokers[position].name.clone();
        let receive = async {
            connection.ensure_session(&self.pool.settings).await?;
            let request = self.options.receive_request(queue.wire.clone(), options);
            connection.receive(request, options.wait.max(SERVER_WAIT_MIN)).await
        };
        let messages = receive.await.inspect_err(|_| self.pool.route.refresh_soon())?.into_iter();
        let deliveries =
            messages.map(|message| Delivery::from_wire(message, &broker_name)).collect();
        Ok(Received { deliveries, broker_name, address: connection.address().to_owned() })
    }

    /// Acknowledges deliveries from [`Consumer::receive`], and returns one result per delivery, in
    /// the same order. All of them are sent to the broker group of the first delivery.
    ///
    /// # Errors
    /// Returns an [`RpcError`] if no node of the delivering broker group responds. It is safe to
    /// retry.
    pub async fn ack(
        &self,
        deliveries: &[Delivery],
    ) -> Result<Vec<Result<(), RpcError>>, RpcError> {
        let Some(first) = deliveries.first() else { return Ok(Vec::new()) };
        let ack = async |connection: Connection| {
            connection.ensure_session(&self.pool.settings).await?;
            let request = self.options.ack_request(deliveries.iter().map(ack_entry).collect());
            let results = connection.ack(request).await?.into_iter();
            // The server may reorder the results, so they are matched by receipt handle. A delivery
            // without a result counts as not acknowledged.
            let mut by_handle: HashMap<_, _> =
                results.map(|result| (result.receipt_handle, result.status)).collect();
            let check = |delivery: &Delivery| {
                let status = by_handle.remove(&delivery.receipt_handle).flatten();
                RpcError::check(connection.address(), "AckMessage", status)
            };
            Ok(deliveries.iter().map(check).collect())
        };
        call_with_failover(self.broker_group_connections(&first.broker_name)?, ack).await
    }

    /// Notifies all brokers that this consumer is terminating.
    pub async fn close(self) {
        self.pool.notify_termination(Some(resource(&self.options.group))).await;
    }

    /// Returns the connections to the named broker and then to the other nodes of its broker group,
    /// with recently unresponsive nodes last. Any of them forwards acknowledgements to the leader.
    fn broker_group_connections(&self, broker_name: &str) -> Result<Vec<Connection>, RpcError> {
        let route = self.pool.route.current();
        let mut brokers: Vec<_> = route.brokers.iter().collect();
        brokers.retain(|broker| broker_group_of(&broker.name) == broker_group_of(broker_name));
        brokers.sort_by_key(|broker| broker.name != broker_name);
        let connections = brokers.into_iter().map(|broker| self.pool.get(&broker.address));
        let mut connections = connections.collect::<Result<Vec<_>, _>>()?;
        connections.sort_by_key(Connection::is_suspect);
        Ok(connections)
    }
}

fn ack_entry(delivery: &Delivery) -> AckMessageEntry {
    AckMessageEntry {
        message_id: delivery.message_id.clone(),
        receipt_handle: delivery.receipt_handle.clone(),
        lite_topic: None,
    }
}
