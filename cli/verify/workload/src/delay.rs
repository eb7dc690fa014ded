//! The delayed message workload.
//!
//! Most messages are due within 20 seconds. A few are due in an hour, to detect early delivery
//! after a clock jump. Some are recalled before, around or after their due time.
//!
//! The workload only records its operations. The `delays` checker verifies them after the run.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftmq_history::{Action, MessageKind};
use raftmq_proto::v2::MessageType;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::member::Member;
use super::sender::{RETRY_BACKOFF, Sender};
use super::{Context, Pacer, Workload};
use crate::now_ms;

const DELAY_MS_MIN: u64 = 1_000;
const DELAY_MS_MAX: u64 = 20_000;
const COOPERATIVE_DELAY_MS_MAX: u64 = 5_000;
/// A delay that is longer than any run.
const LONG_DELAY_MS: u64 = 3_600_000;
/// The maximum number of attempts to recall a message.
const RECALL_ATTEMPTS: u32 = 4;
/// The timeout for outstanding deliveries after the last due time.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum number of sends in flight.
const SENDERS: usize = 24;
/// The number of consumers in the group.
const MEMBERS: usize = 4;

/// A workload that sends, recalls and consumes delayed messages.
#[derive(Clone, Debug)]
pub struct Delay {
    /// The name of both the topic and the consumer group.
    pub topic: String,
    /// The number of messages sent per second.
    pub rate_per_s: f64,
}

impl Default for Delay {
    fn default() -> Self {
        Self { topic: "chaos-delay".to_owned(), rate_per_s: 30.0 }
    }
}

impl Workload for Delay {
    fn name(&self) -> &'static str {
        "delay"
    }

    fn topics(&self) -> Vec<String> {
        vec![self.topic.clone()]
    }

    fn message_type(&self) -> MessageType {
        MessageType::Delay
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let pending = PendingMessages::default();
        let sending = send_all(self.clone(), context.clone(), pending.clone());
        tasks.spawn(context.sending.track_future(sending));
        for number in 0..MEMBERS as u64 {
            let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 7);
            if let Some(member) = Member::join(context, &self.topic, &self.topic) {
                tasks.spawn(consume(member, random, pending.clone()));
            }
        }
        tasks
    }
}

/// The messages whose delivery the workload still waits for. This excludes messages with the long
/// delay and those that will be recalled.
#[derive(Clone, Default)]
struct PendingMessages(Arc<Mutex<PendingState>>);

#[derive(Default)]
struct PendingState {
    pending: HashSet<String>,
    finished: HashSet<String>,
}

impl PendingMessages {
    fn expect(&self, value: &str) {
        let mut state = self.0.lock();
        if !state.finished.contains(value) {
            state.pending.insert(value.to_owned());
        }
    }

    /// Stops waiting for a message, because it was delivered or will be recalled.
    fn finish(&self, value: &str) {
        let mut state = self.0.lock();
        state.pending.remove(value);
        state.finished.insert(value.to_owned());
    }

    fn is_empty(&self) -> bool {
        self.0.lock().pending.is_empty()
    }
}

async fn send_all(Delay { topic, rate_per_s }: Delay, context: Context, pending: PendingMessages) {
    let pace = Arc::new(Pacer::new(&context, rate_per_s));
    let mut senders = JoinSet::new();
    for number in 0..context.concurrency(rate_per_s, SENDERS) as u64 {
        let Some((sender, _)) = Sender::start(&context, &topic) else { return };
        let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 8);
        senders.spawn(send(sender, pace.clone(), random, pending.clone()));
    }
    while senders.join_next().await.is_some() {}
    // Wait for the outstanding deliveries. Otherwise a message could become due after the chaos
    // test has found the backlog empty and stopped the consumers.
    let timeout = if context.is_adversarial() {
        Duration::from_millis(DELAY_MS_MAX) + DELIVERY_TIMEOUT
    } else {
        Duration::from_millis(COOPERATIVE_DELAY_MS_MAX + DELAY_MS_MIN)
    };
    let all_delivered = async {
        while !pending.is_empty() {
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    };
    let _missed = tokio::time::timeout(timeout, all_delivered).await;
}

async fn send(sender: Sender, pace: Arc<Pacer>, mut random: ChaCha8Rng, pending: PendingMessages) {
    let mut recalls = JoinSet::new();
    while let Some(number) = pace.tick(&sender.context.stop).await {
        let is_adversarial = sender.context.is_adversarial();
        let delay_ms_max = if is_adversarial { DELAY_MS_MAX } else { COOPERATIVE_DELAY_MS_MAX };
        let is_long = is_adversarial && random.random_bool(0.03);
        let delay_ms =
            if is_long { LONG_DELAY_MS } else { random.random_range(DELAY_MS_MIN..=delay_ms_max) };
        let value = format!("{}-{number}", sender.topic);
        let kind = MessageKind::Delay { due_ms: now_ms() + delay_ms };
        let Some((_, sent)) = sender.send(&value, &kind).await else { continue };
        if !is_long {
            pending.expect(&value);
        }
        if is_adversarial && random.random_bool(if is_long { 0.5 } else { 0.15 }) {
            pending.finish(&value);
            // Some recalls deliberately arrive after the due time.
            let after_ms = random.random_range(0..DELAY_MS_MAX.min(delay_ms) + 1_500);
            let recaller = sender.fork();
            recalls.spawn(async move {
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                recaller.recall(value, &sent.recall_handle).await;
            });
        }
        while recalls.try_join_next().is_some() {}
    }
    while recalls.join_next().await.is_some() {}
}

impl Sender {
    async fn recall(&self, value: String, handle: &str) {
        let action = Action::Recall { topic: self.topic.clone(), value };
        for _ in 0..RECALL_ATTEMPTS {
            let request = self.client.recall(handle);
            let result = self.context.record(self.process, request, |_| action.clone()).await;
            if result.is_ok() || result.is_err_and(|error| error.is_rejection()) {
                return;
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }
}

async fn consume(mut member: Member, mut random: ChaCha8Rng, pending: PendingMessages) {
    while !member.context.end.is_cancelled() {
        for delivery in member.receive(16).await {
            pending.finish(&delivery.recorded.value);
            let is_abandoned = member.context.is_adversarial()
                && delivery.recorded.attempt == 1
                && random.random_bool(0.02);
            if !is_abandoned {
                member.ack(&delivery).await;
            }
        }
    }
}
