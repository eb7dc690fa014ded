//! The sample topics and the traffic of `raftmq dev --demo`, which imitate a small shop.

use std::time::{Duration, SystemTime};

use futures::future::{join, join_all};
use raftmq_client::{
    Admin, AdminError, Consumer, ConsumerOptions, OutgoingMessage, Producer, ProducerOptions,
    ReceiveOptions, RpcError,
};
use raftmq_proto::raftmq::{CreateGroupRequest, CreateTopicRequest, GroupSettings, TopicSettings};
use raftmq_proto::rpc;
use raftmq_proto::v2::MessageType;
use serde_json::json;
use tonic::Code;

use crate::exit::Failure;

/// The tag of the orders that no consumer acknowledges, so that they become dead letters.
const DECLINED_TAG: &str = "declined";
const ATTEMPTS_MAX: u32 = 2;
/// The shortest invisible time that the broker accepts.
const INVISIBLE: Duration = Duration::from_secs(10);
const RECEIVE_INTERVAL: Duration = Duration::from_secs(1);
const REMINDER_DELAY: Duration = Duration::from_secs(60);

struct SampleTopic {
    name: &'static str,
    message_type: MessageType,
    send_interval: Duration,
    /// Builds the message with the given sequence number.
    message: fn(u64) -> OutgoingMessage,
}

struct SampleGroup {
    name: &'static str,
    topic: &'static str,
    /// The most messages that the group receives per [`RECEIVE_INTERVAL`].
    count_max: u32,
    /// The tag filter.
    filter: &'static str,
}

static TOPICS: [SampleTopic; 3] = [
    SampleTopic {
        name: "orders",
        message_type: MessageType::Normal,
        send_interval: Duration::from_millis(500),
        message: order,
    },
    SampleTopic {
        name: "payments",
        message_type: MessageType::Fifo,
        send_interval: Duration::from_secs(1),
        message: payment,
    },
    SampleTopic {
        name: "reminders",
        message_type: MessageType::Delay,
        send_interval: Duration::from_secs(5),
        message: reminder,
    },
];

static GROUPS: [SampleGroup; 4] = [
    SampleGroup { name: "billing", topic: "orders", count_max: 32, filter: "*" },
    // This group is slower than the producer, so its lag grows.
    SampleGroup { name: "analytics", topic: "orders", count_max: 1, filter: "placed" },
    SampleGroup { name: "ledger", topic: "payments", count_max: 32, filter: "*" },
    SampleGroup { name: "notifier", topic: "reminders", count_max: 32, filter: "*" },
];

fn order(number: u64) -> OutgoingMessage {
    let tag = if number.is_multiple_of(60) { DECLINED_TAG } else { "placed" };
    let body = json!({ "order": number, "items": 1 + number % 4 });
    OutgoingMessage {
        tag: Some(tag.to_owned()),
        keys: vec![format!("order-{number}")],
        ..OutgoingMessage::new(body.to_string())
    }
}

fn payment(number: u64) -> OutgoingMessage {
    let body = json!({ "payment": number, "cents": 499 + 250 * (number % 7) });
    OutgoingMessage {
        message_group: Some(format!("account-{}", number % 5)),
        ..OutgoingMessage::new(body.to_string())
    }
}

fn reminder(number: u64) -> OutgoingMessage {
    OutgoingMessage {
        deliver_at: Some(SystemTime::now() + REMINDER_DELAY),
        ..OutgoingMessage::new(json!({ "cart": number }).to_string())
    }
}

/// The connected clients of the demo.
pub(super) struct Demo {
    producers: Vec<(&'static SampleTopic, Producer)>,
    consumers: Vec<(&'static SampleGroup, Consumer)>,
}

impl Demo {
    /// Creates the topics and consumer groups that are missing, and connects their clients.
    pub(super) async fn start(endpoint: String) -> Result<Self, Failure> {
        let endpoints = vec![endpoint];
        let admin = Admin::discover(endpoints.clone());
        let mut producers = Vec::new();
        for topic in &TOPICS {
            let message_types = vec![topic.message_type.into()];
            let request = CreateTopicRequest {
                name: topic.name.to_owned(),
                settings: Some(TopicSettings { message_types, ..Default::default() }),
                ..Default::default()
            };
            accept_existing(admin.call(request, rpc::CREATE_TOPIC).await)?;
            let options = ProducerOptions::new(endpoints.clone(), topic.name);
            producers.push((topic, Producer::start(options).await?));
        }
        let mut consumers = Vec::new();
        for group in &GROUPS {
            let settings = GroupSettings { max_attempts: Some(ATTEMPTS_MAX), ..Default::default() };
            let request = CreateGroupRequest {
                name: group.name.to_owned(),
                settings: Some(settings),
                ..Default::default()
            };
            accept_existing(admin.call(request, rpc::CREATE_GROUP).await)?;
            let options = ConsumerOptions {
                filter: group.filter.to_owned(),
                ..ConsumerOptions::new(endpoints.clone(), group.topic, group.name)
            };
            consumers.push((group, Consumer::start(options).await?));
        }
        Ok(Self { producers, consumers })
    }

    /// Sends and receives until the future is dropped. A failed request is no reason for a warning,
    /// because users are expected to change and delete the samples.
    pub(super) async fn run(self) {
        let sending = self.producers.iter().map(|(topic, producer)| produce(topic, producer));
        let receiving = self.consumers.iter().map(|(group, consumer)| consume(group, consumer));
        join(join_all(sending), join_all(receiving)).await;
    }
}

fn accept_existing<T>(created: Result<T, AdminError>) -> Result<(), AdminError> {
    match created {
        Ok(_) | Err(AdminError::Rejected { code: Code::AlreadyExists, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

async fn produce(topic: &SampleTopic, producer: &Producer) {
    for number in 0..u64::MAX {
        if let Err(error) = producer.send(&(topic.message)(number)).await {
            tracing::debug!(%error, topic = topic.name, "a producer of the demo failed to send");
        }
        tokio::time::sleep(topic.send_interval).await;
    }
}

async fn consume(group: &SampleGroup, consumer: &Consumer) {
    loop {
        if let Err(error) = consume_batch(group, consumer).await {
            tracing::debug!(%error, group = group.name, "a consumer of the demo failed");
        }
        tokio::time::sleep(RECEIVE_INTERVAL).await;
    }
}

async fn consume_batch(group: &SampleGroup, consumer: &Consumer) -> Result<(), RpcError> {
    let options =
        ReceiveOptions { count_max: group.count_max, invisible: INVISIBLE, ..Default::default() };
    let mut deliveries = consumer.receive(options).await?.deliveries;
    deliveries.retain(|delivery| delivery.tag.as_deref() != Some(DECLINED_TAG));
    consumer.ack(&deliveries).await?.into_iter().collect()
}
