//! The basic queue workload: sends unique values at a fixed rate, receives and acknowledges them.
//!
//! Some deliveries are abandoned (never acknowledged) and must be redelivered. Some messages are
//! sent twice with the same id and must be stored once.

use std::sync::Arc;

use futures::future::join_all;
use raftmq_client::OutgoingMessage;
use raftmq_history::MessageKind;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::member::Member;
use super::sender::{LibrarySender, Sender};
use super::{Context, Pacer, Workload};

/// The maximum number of receives in flight.
pub(super) const RECEIVERS: u64 = 16;
/// The probability that a successful send is repeated with the same message id.
const RESEND_PROBABILITY: f64 = 0.02;

/// A workload that sends and consumes normal messages.
#[derive(Clone, Debug)]
pub struct Queue {
    /// The name of both the topic and the consumer group.
    pub topic: String,
    /// The number of messages sent per second.
    pub rate_per_s: f64,
    /// The maximum number of sends in flight.
    pub senders: usize,
    /// The probability, from 0 to 1, that a first delivery is not acknowledged.
    pub abandon_probability: f64,
    /// The minimum size of a body. The unique value that forms the body is padded to this size.
    pub body_bytes: usize,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            topic: "chaos-queue".to_owned(),
            rate_per_s: 150.0,
            senders: 64,
            abandon_probability: 0.02,
            body_bytes: 64,
        }
    }
}

impl Workload for Queue {
    fn name(&self) -> &'static str {
        "queue"
    }

    fn topics(&self) -> Vec<String> {
        vec![self.topic.clone()]
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let sending = context.sending.track_future(send_all(self.clone(), context.clone()));
        tasks.spawn(sending);
        tasks.spawn(receive_all(self.clone(), context.clone()));
        tasks
    }
}

pub(super) async fn send_all(queue: Queue, context: Context) {
    if !context.is_adversarial() {
        return send_until_acknowledged(&queue, &context).await;
    }
    let Some(producer) = LibrarySender::start(&context, &queue.topic).await else { return };
    let pace = Arc::new(Pacer::new(&context, queue.rate_per_s));
    let mut senders = JoinSet::new();
    for number in 0..queue.senders as u64 {
        let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8));
        senders.spawn(send(producer.fork(), queue.clone(), pace.clone(), random));
    }
    while senders.join_next().await.is_some() {}
}

/// Retries each send until it succeeds. The library's producer gives up after a few attempts.
async fn send_until_acknowledged(queue: &Queue, context: &Context) {
    let Some((first, _checks)) = Sender::start(context, &queue.topic) else { return };
    let pace = &Pacer::new(context, queue.rate_per_s);
    let senders = (0..context.concurrency(queue.rate_per_s, queue.senders)).map(|_| first.fork());
    join_all(senders.map(|sender| async move {
        while let Some(number) = pace.tick(&context.stop).await {
            sender.send(&format!("{}-{number}", queue.topic), &MessageKind::Normal).await;
        }
    }))
    .await;
}

async fn send(producer: LibrarySender, queue: Queue, pace: Arc<Pacer>, mut random: ChaCha8Rng) {
    while let Some(number) = pace.tick(&producer.context.stop).await {
        let value = format!("{}-{number}", queue.topic);
        let message = OutgoingMessage::new(format!("{value:<width$}", width = queue.body_bytes));
        if producer.send(&message).await.is_ok() && random.random_bool(RESEND_PROBABILITY) {
            _ = producer.send(&message).await;
        }
    }
}

pub(super) async fn receive_all(queue: Queue, context: Context) {
    let Some(first) = Member::join(&context, &queue.topic, &queue.topic) else { return };
    let mut members = JoinSet::new();
    for number in 0..context.concurrency(queue.rate_per_s, RECEIVERS as usize) as u64 {
        let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 1);
        members.spawn(receive(first.fork(), queue.abandon_probability, random));
    }
    while members.join_next().await.is_some() {}
}

/// Receives and acknowledges messages, but abandons first deliveries with probability
/// `abandon_probability`.
pub(super) async fn receive(mut member: Member, abandon_probability: f64, mut random: ChaCha8Rng) {
    while !member.context.end.is_cancelled() {
        for delivery in member.receive(16).await {
            let is_abandoned =
                delivery.recorded.attempt <= 1 && random.random_bool(abandon_probability);
            if !is_abandoned {
                member.ack(&delivery).await;
            }
        }
    }
}

/// Receives and acknowledges the messages of a topic with one consumer, until the run ends.
pub async fn consume_all(context: Context, group: &str, topic: &str) {
    if let Some(member) = Member::join(&context, group, topic) {
        receive(member, 0.0, ChaCha8Rng::seed_from_u64(context.seed)).await;
    }
}
