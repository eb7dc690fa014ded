//! The delayed message workload.
//!
//! Most messages are due within 20 seconds. A few are due in an hour, to detect early delivery
//! after a clock jump. Some are recalled before, around or after their due time.
//!
//! The `delays` checker verifies the history.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftmq_proto::v2::MessageType;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::member::Member;
use super::sender::{PAUSE, Sender};
use super::{Context, Pace, Workload};
use crate::cluster::now_ms;
use crate::history::{Action, Kind};

const DELAY_MS_MIN: u64 = 1_000;
const DELAY_MS_MAX: u64 = 20_000;
/// A delay that is longer than any run.
const FAR_MS: u64 = 3_600_000;
/// The maximum number of attempts to recall a message.
const ATTEMPTS: u32 = 4;
/// The timeout for outstanding deliveries after the last due time.
const LATE_LIMIT: Duration = Duration::from_secs(20);

/// The name of both the topic and the consumer group.
const TOPIC: &str = "chaos-delay";
/// The maximum number of sends in flight.
const SENDERS: usize = 24;
/// The number of consumers in the group.
const MEMBERS: usize = 4;

/// A workload that sends, recalls and consumes delayed messages.
#[derive(Clone, Copy, Debug)]
pub struct Delay {
    /// The number of messages sent per second.
    pub rate_per_s: f64,
}

impl Default for Delay {
    fn default() -> Self {
        Self { rate_per_s: 30.0 }
    }
}

impl Workload for Delay {
    fn name(&self) -> &'static str {
        "delay"
    }

    fn message_type(&self) -> MessageType {
        MessageType::Delay
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let (mut tasks, awaited) = (JoinSet::new(), Awaited::default());
        let sending = send_all(self.rate_per_s, context.clone(), awaited.clone());
        tasks.spawn(context.sending.track_future(sending));
        for number in 0..MEMBERS as u64 {
            let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 7);
            if let Some(member) = Member::join(context, TOPIC, TOPIC) {
                tasks.spawn(consume(member, random, awaited.clone()));
            }
        }
        tasks
    }
}

/// The messages that were sent but are not delivered yet.
#[derive(Clone, Default)]
struct Awaited(Arc<Mutex<Sets>>);

#[derive(Default)]
struct Sets {
    awaited: HashSet<String>,
    came: HashSet<String>,
}

impl Awaited {
    fn expect(&self, value: &str) {
        let mut sets = self.0.lock();
        if !sets.came.contains(value) {
            sets.awaited.insert(value.to_owned());
        }
    }

    /// Stops waiting for a message, because it was delivered or will be recalled.
    fn forget(&self, value: &str) {
        let mut sets = self.0.lock();
        sets.awaited.remove(value);
        sets.came.insert(value.to_owned());
    }

    fn is_over(&self) -> bool {
        self.0.lock().awaited.is_empty()
    }
}

async fn send_all(rate_per_s: f64, context: Context, awaited: Awaited) {
    let pace = Arc::new(Pace::new(rate_per_s));
    let mut senders = JoinSet::new();
    for number in 0..SENDERS as u64 {
        let Some((sender, _)) = Sender::start(&context, TOPIC) else { return };
        let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 8);
        senders.spawn(send(sender, pace.clone(), random, awaited.clone()));
    }
    while senders.join_next().await.is_some() {}
    // Wait for all due messages, so that none is pending when the drill checks the backlog.
    let last = Duration::from_millis(DELAY_MS_MAX) + LATE_LIMIT;
    let over = async {
        while !awaited.is_over() {
            tokio::time::sleep(PAUSE).await;
        }
    };
    let _missed = tokio::time::timeout(last, over).await;
}

async fn send(sender: Sender, pace: Arc<Pace>, mut random: ChaCha8Rng, awaited: Awaited) {
    let mut recalls = JoinSet::new();
    while let Some(number) = pace.turn(&sender.context.stop).await {
        let is_far = random.random_bool(0.03);
        let delay_ms =
            if is_far { FAR_MS } else { random.random_range(DELAY_MS_MIN..=DELAY_MS_MAX) };
        let value = format!("{}-{number}", sender.topic);
        let kind = Kind::Delay { due_ms: now_ms() + delay_ms };
        let Some((_, sent)) = sender.send(&value, &kind).await else { continue };
        if !is_far {
            awaited.expect(&value);
        }
        if random.random_bool(if is_far { 0.5 } else { 0.15 }) {
            awaited.forget(&value);
            // Some recalls deliberately arrive after the due time.
            let after_ms = random.random_range(0..DELAY_MS_MAX.min(delay_ms) + 1_500);
            let another = sender.another();
            recalls.spawn(async move {
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                another.recall(value, &sent.recall_handle).await;
            });
        }
        while recalls.try_join_next().is_some() {}
    }
    while recalls.join_next().await.is_some() {}
}

impl Sender {
    async fn recall(&self, value: String, handle: &str) {
        let action = Action::Recall { topic: self.topic.clone(), value };
        for _ in 0..ATTEMPTS {
            let call = self.client.recall(&self.topic, handle);
            let answer = self.context.record(self.process, call, |_| action.clone()).await;
            if answer.is_ok() || answer.is_err_and(|failed| failed.is_refusal()) {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn consume(mut member: Member, mut random: ChaCha8Rng, awaited: Awaited) {
    while !member.context.end.is_cancelled() {
        for delivery in member.receive(16).await {
            awaited.forget(&delivery.seen.value);
            let is_abandoned = delivery.seen.attempt == 1 && random.random_bool(0.02);
            if !is_abandoned {
                member.ack(&delivery).await;
            }
        }
    }
}
