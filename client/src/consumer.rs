//! Receives and acknowledges messages of one topic for one consumer group, as the simple consumer
//! of official clients does: the caller decides when to receive and when to acknowledge.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_proto::route::broker_group_of;
use raftmq_proto::v2::AckMessageEntry;
use raftmq_proto::v2::ClientType;
use raftmq_proto::v2::FilterExpression;
use raftmq_proto::v2::FilterType;
use raftmq_proto::v2::LiteSubscriptionAction;
use raftmq_proto::v2::MessageQueue;
use raftmq_proto::v2::ReceiveMessageRequest;
use raftmq_proto::v2::Subscription;
use raftmq_proto::v2::SubscriptionEntry;
use raftmq_proto::v2::SyncLiteSubscriptionRequest;
use raftmq_proto::v2::settings::PubSub;

use super::CallError;
use super::Delivery;
use super::REQUEST_TIMEOUT;
use super::Route;
use super::link::Link;
use super::links::Links;
use super::links::first_answer;
use super::message::resource;

/// Messages in one answer; servers give no more.
const BATCH_MAX: i32 = 32;
/// How long one broker group of several is asked for messages.
const TURN: Duration = Duration::from_millis(100);
/// Servers do not wait less for a message, whatever they are asked.
const SERVER_WAIT_MIN: Duration = Duration::from_secs(5);

/// How a [`Consumer`] is to work.
#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    /// Servers to ask for the route, `host:port`, tried in order.
    pub endpoints: Vec<String>,
    /// The topic to receive from.
    pub topic: String,
    /// The consumer group to receive for.
    pub group: String,
    /// `*` for all messages, or tags: `a || b`.
    pub filter: String,
    /// Only messages for which this SQL expression is true; then `filter` does not count.
    pub sql: Option<String>,
    /// The lite topics to subscribe to, of a topic of such; none for any other.
    pub lite_topics: Vec<String>,
    /// What is received stays invisible to others for as long as this consumer lives, as for official push consumers.
    pub auto_renew: bool,
}

impl ConsumerOptions {
    /// All messages, as official clients do.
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
}

/// What one receive asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiveOptions {
    /// 1 to 32 messages.
    pub count_max: u32,
    /// How long the server waits for a first message. Servers bring it into 5 s to 20 s.
    pub wait: Duration,
    /// How long what is received stays invisible to others, 10 s to 12 h; not with [`ConsumerOptions::auto_renew`].
    pub invisible: Duration,
}

impl Default for ReceiveOptions {
    fn default() -> Self {
        Self { count_max: 32, wait: Duration::from_secs(5), invisible: Duration::from_secs(30) }
    }
}

/// The answer to one receive.
#[derive(Clone, Debug)]
pub struct Received {
    /// None when no message came in time.
    pub deliveries: Vec<Delivery>,
    /// The broker that answered.
    pub broker_name: String,
    /// That broker's address.
    pub address: String,
}

/// Receives from one topic for one group. Shared by reference between any number of tasks.
pub struct Consumer {
    pub(crate) options: ConsumerOptions,
    pub(crate) links: Links,
    next_queue: AtomicUsize,
    next_broker_group: AtomicUsize,
}

impl Consumer {
    /// Asks for the route, and exchanges settings with the first broker of it that answers.
    ///
    /// # Errors
    /// [`CallError`] when no endpoint knows the topic, the group does not exist, or no broker
    /// answers.
    pub async fn start(options: ConsumerOptions) -> Result<Self, CallError> {
        let client_type = match options.lite_topics.is_empty() {
            true => ClientType::SimpleConsumer,
            false => ClientType::LiteSimpleConsumer,
        };
        let (endpoints, topic) = (&options.endpoints, &options.topic);
        let subscription = PubSub::Subscription(subscription(&options));
        let links =
            Links::start(endpoints, topic, REQUEST_TIMEOUT, client_type, subscription).await?;
        let (next_queue, next_broker_group) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let consumer = Self { options, links, next_queue, next_broker_group };
        if !consumer.options.lite_topics.is_empty() {
            consumer.subscribe_lite().await?;
        }
        Ok(consumer)
    }

    /// Any node of a broker group takes it for the whole group. Each group has messages of its own.
    async fn subscribe_lite(&self) -> Result<(), CallError> {
        let request = SyncLiteSubscriptionRequest {
            action: LiteSubscriptionAction::CompleteAdd.into(),
            topic: Some(resource(&self.options.topic)),
            group: Some(resource(&self.options.group)),
            lite_topic_set: self.options.lite_topics.clone(),
            ..SyncLiteSubscriptionRequest::default()
        };
        for broker_group in self.links.route.current().by_broker_group() {
            let subscribe = |link: Link| {
                let (request, settings) = (request.clone(), &self.links.settings);
                async move {
                    link.greet(settings).await?;
                    link.subscribe_lite(request).await
                }
            };
            first_answer(self.links.to_all(&broker_group)?, subscribe).await?;
        }
        Ok(())
    }

    /// The name brokers know this consumer by.
    pub fn client_id(&self) -> &str {
        self.links.client_id()
    }

    /// The route as it is known now.
    pub fn route(&self) -> Arc<Route> {
        self.links.route.current()
    }

    /// Asks one broker for messages; queues take turns from call to call.
    ///
    /// # Errors
    /// [`CallError`] of that broker; the next call asks another one.
    ///
    /// # Cancel safety
    /// Dropping the future may leave messages invisible until their time is over.
    pub async fn receive(&self, receive: ReceiveOptions) -> Result<Received, CallError> {
        self.receive_by(&self.links.route.current(), receive).await
    }

    /// The same; but of several broker groups each call asks another one, and waits for a moment only.
    ///
    /// # Errors
    /// See [`Consumer::receive`].
    ///
    /// # Cancel safety
    /// See [`Consumer::receive`].
    pub async fn receive_in_turn(&self, receive: ReceiveOptions) -> Result<Received, CallError> {
        let broker_groups = self.links.route.current().by_broker_group();
        if broker_groups.len() < 2 {
            return self.receive(receive).await;
        }
        let turn = self.next_broker_group.fetch_add(1, Ordering::Relaxed);
        let wait = receive.wait.min(TURN);
        self.receive_by(
            &broker_groups[turn % broker_groups.len()],
            ReceiveOptions { wait, ..receive },
        )
        .await
    }

    async fn receive_by(
        &self,
        route: &Route,
        receive: ReceiveOptions,
    ) -> Result<Received, CallError> {
        let (queue, link, broker_name) = self.choose(route)?;
        let received = self.receive_from(&link, queue, receive).await;
        if received.is_err() {
            self.links.route.refresh_soon();
        }
        let messages = received?.into_iter();
        let deliveries =
            messages.map(|message| Delivery::from_wire(message, &broker_name)).collect();
        Ok(Received { deliveries, broker_name, address: link.address().to_owned() })
    }

    /// Acknowledges what [`Consumer::receive`] returned; one result for each, in their order.
    ///
    /// # Errors
    /// [`CallError`] when no broker of the group that delivered them answers. Acknowledging again
    /// is safe.
    pub async fn ack(
        &self,
        deliveries: &[Delivery],
    ) -> Result<Vec<Result<(), CallError>>, CallError> {
        let Some(first) = deliveries.first() else { return Ok(Vec::new()) };
        let entries: Vec<_> = deliveries.iter().map(ack_entry).collect();
        let links = self.links_to_broker_group_of(&first.broker_name)?;
        let ack = |link: Link| {
            let (entries, settings) = (entries.clone(), &self.links.settings);
            let group = resource(&self.options.group);
            let topic = resource(&self.options.topic);
            async move {
                link.greet(settings).await?;
                let results = link.ack(group, topic, entries).await?;
                Ok(in_order(deliveries, results, link.address()))
            }
        };
        first_answer(links, ack).await
    }

    /// Tells all brokers that this consumer ends.
    pub async fn close(self) {
        self.links.leave(Some(resource(&self.options.group))).await;
    }

    async fn receive_from(
        &self,
        link: &Link,
        queue: MessageQueue,
        receive: ReceiveOptions,
    ) -> Result<Vec<raftmq_proto::v2::Message>, CallError> {
        link.greet(&self.links.settings).await?;
        let count = i32::try_from(receive.count_max).unwrap_or(BATCH_MAX).clamp(1, BATCH_MAX);
        let request = ReceiveMessageRequest {
            group: Some(resource(&self.options.group)),
            message_queue: Some(queue),
            filter_expression: Some(filter(&self.options)),
            batch_size: count,
            invisible_duration: prost_types::Duration::try_from(receive.invisible).ok(),
            auto_renew: self.options.auto_renew,
            long_polling_timeout: prost_types::Duration::try_from(receive.wait).ok(),
            attempt_id: None,
        };
        link.receive(request, receive.wait.max(SERVER_WAIT_MIN)).await
    }

    /// Queues take turns. The queue sent is one of the broker that is asked.
    fn choose(&self, route: &Route) -> Result<(MessageQueue, Link, String), CallError> {
        let turn = self.next_queue.fetch_add(1, Ordering::Relaxed);
        let queue = &route.queues[turn % route.queues.len()];
        let (position, link) = self.links.pick(route, queue.broker)?;
        let queue = match position == queue.broker {
            true => queue,
            false => route.queues.iter().find(|other| other.broker == position).unwrap_or(queue),
        };
        Ok((queue.wire.clone(), link, route.brokers[position].name.clone()))
    }

    /// The broker of that name and then the other nodes of its group, any of which passes receipts
    /// on to the leader.
    fn links_to_broker_group_of(&self, broker_name: &str) -> Result<Vec<Link>, CallError> {
        let route = self.links.route.current();
        let mut brokers: Vec<_> = route
            .brokers
            .iter()
            .filter(|broker| broker_group_of(&broker.name) == broker_group_of(broker_name))
            .collect();
        brokers.sort_by_key(|broker| broker.name != broker_name);
        let mut links = brokers
            .into_iter()
            .map(|broker| self.links.to(&broker.address))
            .collect::<Result<Vec<_>, _>>()?;
        links.sort_by_key(Link::is_suspect);
        Ok(links)
    }
}

fn subscription(options: &ConsumerOptions) -> Subscription {
    let entry = SubscriptionEntry {
        topic: Some(resource(&options.topic)),
        expression: Some(filter(options)),
    };
    Subscription {
        group: Some(resource(&options.group)),
        subscriptions: vec![entry],
        ..Subscription::default()
    }
}

pub(crate) fn filter(options: &ConsumerOptions) -> FilterExpression {
    let (kind, expression) = match &options.sql {
        Some(sql) => (FilterType::Sql, sql),
        None => (FilterType::Tag, &options.filter),
    };
    FilterExpression { r#type: kind.into(), expression: expression.clone() }
}

fn ack_entry(delivery: &Delivery) -> AckMessageEntry {
    AckMessageEntry {
        message_id: delivery.message_id.clone(),
        receipt_handle: delivery.receipt_handle.clone(),
        lite_topic: None,
    }
}

/// Results find their delivery by its receipt handle; a delivery without one was not acknowledged.
fn in_order(
    deliveries: &[Delivery],
    results: Vec<raftmq_proto::v2::AckMessageResultEntry>,
    address: &str,
) -> Vec<Result<(), CallError>> {
    let mut by_handle: std::collections::HashMap<_, _> =
        results.into_iter().map(|result| (result.receipt_handle, result.status)).collect();
    deliveries
        .iter()
        .map(|delivery| {
            let status = by_handle.remove(&delivery.receipt_handle).flatten();
            CallError::check(address, "AckMessage", status)
        })
        .collect()
}
