//! The idempotent send workload: deliberately resends messages with the same id.
//!
//! A duplicate is sent right after the acknowledgement, seconds later under another leader,
//! concurrently by another client, or after cancelling the first attempt. Each message must be
//! stored once, and every duplicate must return the position of the original.
//!
//! The general checkers cover this: `duplicate` verifies that a value is stored at one position,
//! and `one_value` that every producer received that position.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raftmq_client::OutgoingMessage;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::queue::receive_all;
use super::sender::Caller;
use super::{Context, Pace, Queue, Workload};

/// The number of clients that send the same message concurrently.
const TOGETHER: usize = 3;
/// The number of acknowledged messages that a sender keeps for resending: several seconds' worth.
const REMEMBERED: usize = 40;
/// The maximum delay before a send is cancelled, roughly the latency of a send.
const HASTE_MS_MAX: u64 = 20;

/// The name of both the topic and the consumer group.
const TOPIC: &str = "chaos-retried";
/// The number of distinct messages per second. Each is sent about twice.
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
    for _ in 0..TOGETHER {
        let Some(producer) = Caller::start(&context, TOPIC).await else { return };
        producers.push(producer);
    }
    let pace = Arc::new(Pace::new(RATE_PER_S));
    let mut senders = JoinSet::new();
    for number in 0..SENDERS {
        let sender = Sender {
            copies: producers.iter().map(Caller::another).collect(),
            acknowledged: VecDeque::new(),
            random: ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 4),
        };
        senders.spawn(sender.run(pace.clone()));
    }
    while senders.join_next().await.is_some() {}
}

struct Sender {
    copies: Vec<Caller>,
    acknowledged: VecDeque<OutgoingMessage>,
    random: ChaCha8Rng,
}

impl Sender {
    async fn run(mut self, pace: Arc<Pace>) {
        while let Some(number) = pace.turn(&self.copies[0].context.stop).await {
            let letter = OutgoingMessage::new(format!("{TOPIC}-{number}"));
            let acknowledged = match self.random.random_range(0..4) {
                0 => self.send(0, &letter).await && self.send(1, &letter).await,
                1 => self.send_together(&letter).await,
                2 => self.send_hastily(&letter).await,
                _ => self.send(0, &letter).await,
            };
            if acknowledged {
                self.acknowledged.push_back(letter);
            }
            self.repeat_an_old_one().await;
        }
    }

    async fn send_together(&self, letter: &OutgoingMessage) -> bool {
        let (one, two, three) =
            tokio::join!(self.send(0, letter), self.send(1, letter), self.send(2, letter));
        one || two || three
    }

    /// Cancels a send while its outcome is unknown, and immediately resends the message.
    async fn send_hastily(&mut self, letter: &OutgoingMessage) -> bool {
        let patience = Duration::from_millis(self.random.random_range(0..HASTE_MS_MAX));
        let begun = tokio::time::timeout(patience, self.send(0, letter)).await;
        if begun.is_err() {
            // The cancelled operation stays open in the history, so continue as a new process.
            self.copies[0].process = self.copies[0].context.recorder.process();
        }
        self.send(1, letter).await
    }

    async fn repeat_an_old_one(&mut self) {
        let chosen = self.random.random_range(0..REMEMBERED);
        if self.acknowledged.len() > REMEMBERED {
            self.acknowledged.pop_front();
        }
        if let Some(letter) = self.acknowledged.get(chosen).cloned() {
            self.send(2, &letter).await;
        }
    }

    async fn send(&self, copy: usize, letter: &OutgoingMessage) -> bool {
        self.copies[copy].send(letter).await.is_ok()
    }
}
