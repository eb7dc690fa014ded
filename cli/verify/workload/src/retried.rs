//! The idempotent send workload: deliberately resends messages with the same id.
//!
//! A duplicate is sent right after the acknowledgement, seconds later (possibly under another
//! leader), concurrently by another client, or after cancelling the first attempt. Each message
//! must be stored once, and every duplicate must return the queue and offset of the original.
//!
//! The checkers that run on every recorded history cover this: `duplicate` verifies that a message
//! is stored at one position, and `one_value` that every producer received that position.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raftmq_client::OutgoingMessage;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::queue::receive_all;
use super::sender::LibrarySender;
use super::{Context, Pacer, Queue, Workload};

/// The number of clients that send the same message concurrently.
const CONCURRENT_DUPLICATES: usize = 3;
/// The number of acknowledged messages that a sender keeps for resending: about 16 seconds' worth.
const RESEND_WINDOW: usize = 40;
/// The maximum delay before a send is cancelled, roughly the latency of a send.
const CANCEL_AFTER_MS_MAX: u64 = 20;

/// The name of both the topic and the consumer group.
const TOPIC: &str = "chaos-retried";
/// The number of distinct messages per second. Each is sent about three times.
const RATE_PER_S: f64 = 60.0;
/// The maximum number of distinct messages in flight.
const SENDERS: u64 = 24;

/// A workload that resends messages with the same id.
#[derive(Clone, Copy, Debug)]
pub struct Retried;

impl Workload for Retried {
    fn name(&self) -> &'static str {
        "retried"
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let sending = context.sending.track_future(send_all(context.clone()));
        tasks.spawn(sending);
        let queue = Queue { topic: TOPIC.to_owned(), ..Queue::default() };
        tasks.spawn(receive_all(queue, context.clone()));
        tasks
    }
}

async fn send_all(context: Context) {
    let mut producers = Vec::new();
    // Each duplicate uses a separate client, with separate connections and queue selection.
    for _ in 0..CONCURRENT_DUPLICATES {
        let Some(producer) = LibrarySender::start(&context, TOPIC).await else { return };
        producers.push(producer);
    }
    let pace = Arc::new(Pacer::new(&context, RATE_PER_S));
    let mut senders = JoinSet::new();
    for number in 0..SENDERS {
        let sender = Sender {
            producers: producers.iter().map(LibrarySender::fork).collect(),
            acknowledged: VecDeque::new(),
            random: ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 4),
        };
        senders.spawn(sender.run(pace.clone()));
    }
    while senders.join_next().await.is_some() {}
}

struct Sender {
    producers: Vec<LibrarySender>,
    acknowledged: VecDeque<OutgoingMessage>,
    random: ChaCha8Rng,
}

impl Sender {
    async fn run(mut self, pace: Arc<Pacer>) {
        while let Some(number) = pace.tick(&self.producers[0].context.stop).await {
            let message = OutgoingMessage::new(format!("{TOPIC}-{number}"));
            let acknowledged = match self.random.random_range(0..4) {
                0 => self.send(0, &message).await && self.send(1, &message).await,
                1 => self.send_concurrently(&message).await,
                2 => self.cancel_and_resend(&message).await,
                _ => self.send(0, &message).await,
            };
            if acknowledged {
                self.acknowledged.push_back(message);
            }
            self.resend_old_message().await;
        }
    }

    async fn send_concurrently(&self, message: &OutgoingMessage) -> bool {
        let (one, two, three) =
            tokio::join!(self.send(0, message), self.send(1, message), self.send(2, message));
        one || two || three
    }

    /// Cancels a send while its outcome is unknown, and immediately resends the message.
    async fn cancel_and_resend(&mut self, message: &OutgoingMessage) -> bool {
        let timeout = Duration::from_millis(self.random.random_range(0..CANCEL_AFTER_MS_MAX));
        let first_attempt = tokio::time::timeout(timeout, self.send(0, message)).await;
        if first_attempt.is_err() {
            // The cancelled send never completes in the recorded history. A logical process may
            // have only one operation in progress, so continue under a new process ID.
            self.producers[0].process = self.producers[0].context.recorder.new_process();
        }
        self.send(1, message).await
    }

    async fn resend_old_message(&mut self) {
        let chosen = self.random.random_range(0..RESEND_WINDOW);
        if self.acknowledged.len() > RESEND_WINDOW {
            self.acknowledged.pop_front();
        }
        if let Some(message) = self.acknowledged.get(chosen).cloned() {
            self.send(2, &message).await;
        }
    }

    async fn send(&self, producer_index: usize, message: &OutgoingMessage) -> bool {
        self.producers[producer_index].send(message).await.is_ok()
    }
}
