//! The redelivery workload.
//!
//! Consumers randomly let a delivery expire, return it for a retry, extend it and acknowledge with
//! the new receipt handle, or acknowledge after it has expired. Every message is acknowledged after
//! at most [`ATTEMPTS_MAX`] deliveries.
//!
//! The `duplicate` checker verifies that each delivery stays invisible for its duration, that
//! attempt numbers increase, and that a receipt handle is valid for only one delivery.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::member::{Delivery, Member};
use super::queue::{RECEIVERS, send_all};
use super::{Context, Queue, Workload};

/// The delivery attempt from which consumers always acknowledge. It is low enough that no message
/// is dead-lettered.
const ATTEMPTS_MAX: u32 = 4;
/// The delay before a returned message is redelivered.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The invisible duration of an extended delivery. Other deliveries expire after 10 s.
const EXTENDED_INVISIBLE_DURATION: Duration = Duration::from_secs(20);
/// The delay before an extended delivery is acknowledged. If the broker loses the extension, it
/// redelivers the message before then, which the checker detects.
const EXTENDED_ACK_DELAY: Duration = Duration::from_secs(12);
/// The delay before acknowledging with an expired receipt handle. By then the message has usually
/// been redelivered, and that delivery may still be unacknowledged.
const EXPIRED_ACK_DELAY: Duration = Duration::from_secs(13);

/// A workload whose consumers abandon, return and extend deliveries.
#[derive(Clone, Copy, Debug)]
pub struct Redelivery;

impl Workload for Redelivery {
    fn name(&self) -> &'static str {
        "redelivery"
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let topic = self.topics().swap_remove(0);
        let queue = Queue { topic, rate_per_s: 60.0, ..Queue::default() };
        let mut tasks = JoinSet::new();
        let sending = send_all(queue.clone(), context.clone());
        tasks.spawn(context.sending.track_future(sending));
        tasks.spawn(consume(queue, context.clone()));
        tasks
    }
}

async fn consume(queue: Queue, context: Context) {
    let Some(first) = Member::join(&context, &queue.topic, &queue.topic) else { return };
    let mut consumers = JoinSet::new();
    for number in 0..RECEIVERS {
        let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 5);
        let consumer = Consumer { member: first.fork(), random, delayed_acks: JoinSet::new() };
        consumers.spawn(consumer.run());
    }
    while consumers.join_next().await.is_some() {}
}

struct Consumer {
    member: Member,
    random: ChaCha8Rng,
    /// The tasks that acknowledge deliveries after a delay.
    delayed_acks: JoinSet<()>,
}

impl Consumer {
    async fn run(mut self) {
        while !self.member.context.end.is_cancelled() {
            let deliveries = self.member.receive(16).await;
            for delivery in deliveries {
                self.handle(delivery).await;
            }
            while self.delayed_acks.try_join_next().is_some() {}
        }
    }

    async fn handle(&mut self, mut delivery: Delivery) {
        // On the last attempt, and after sending stops, always acknowledge.
        let is_last = delivery.recorded.attempt >= ATTEMPTS_MAX;
        let must_ack = is_last || self.member.context.stop.is_cancelled();
        let choice = if must_ack { 9 } else { self.random.random_range(0..10) };
        match choice {
            0 => (),
            1 => self.ack_later(delivery, EXPIRED_ACK_DELAY),
            2 | 3 => _ = self.member.change_invisible(&mut delivery, RETRY_DELAY).await,
            4 => {
                if self.member.change_invisible(&mut delivery, EXTENDED_INVISIBLE_DURATION).await {
                    self.ack_later(delivery, EXTENDED_ACK_DELAY);
                }
            }
            _ => _ = self.member.ack(&delivery).await,
        }
    }

    /// Acknowledges after `delay` in the background. The recorded history allows each client only
    /// one operation at a time, so the task records its acknowledgement as a new client.
    fn ack_later(&mut self, delivery: Delivery, delay: Duration) {
        let member = self.member.fork();
        self.delayed_acks.spawn(async move {
            tokio::select! {
                () = member.context.end.cancelled() => (),
                () = tokio::time::sleep(delay) => {
                    member.ack(&delivery).await;
                }
            }
        });
    }
}
