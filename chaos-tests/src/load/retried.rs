//! Sends that are repeated on purpose, with the same message id: after they were acknowledged, at once
//! and seconds later, when another broker leads; at the same time, by another client; and after they
//! were given up in the middle. Each message is stored once, and each repetition is answered with the
//! place of the first.
//!
//! What is promised of that is what the checkers demand of all sends: a value lies at one place
//! (`duplicate`), and that is the one that every producer of it was told (`one_value`).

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

/// Copies at the same time.
const TOGETHER: usize = 3;
/// Acknowledged messages that a sender may repeat later: some seconds of them.
const REMEMBERED: usize = 40;
/// A send is given up after up to this time, about what an acknowledgement takes.
const HASTE_MS_MAX: u64 = 20;

/// The group is called the same.
const TOPIC: &str = "chaos-retried";
/// Messages a second; about two sends each.
const RATE_PER_S: f64 = 60.0;
/// Messages that may be under way.
const SENDERS: u64 = 24;

/// The workload.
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
    // Each copy by a client of its own, which has its own connections and chooses its own queue.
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

    /// Gives up, not knowing what became of it, and sends it again at once.
    async fn send_hastily(&mut self, letter: &OutgoingMessage) -> bool {
        let patience = Duration::from_millis(self.random.random_range(0..HASTE_MS_MAX));
        let begun = tokio::time::timeout(patience, self.send(0, letter)).await;
        if begun.is_err() {
            // The line of its begin stays without an end, and a process does one thing at a time.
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
