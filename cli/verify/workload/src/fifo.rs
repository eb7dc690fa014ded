//! The FIFO workload.
//!
//! Each message group has one producer, which sends one message at a time and retries it with the
//! same id until it is acknowledged. Consumers process the messages in order, but sometimes leave
//! one unacknowledged, return it for a retry after one second, or crash with messages in flight.
//!
//! A poison message is left unacknowledged twice, for an invisible time of 10 seconds each. This
//! blocks its message group, but must not affect other message groups in the same queue. On the
//! third attempt, the consumer acknowledges or dead-letters it.
//!
//! The `fifo_order` checker verifies the order in the recorded sends and deliveries.

use std::collections::HashSet;
use std::time::Duration;

use raftmq_history::MessageKind;
use raftmq_proto::names::dead_letter_topic;
use raftmq_proto::raftmq as wire;
use raftmq_proto::v2::MessageType;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::dead_letters::consume_dead_letters;
use super::member::{Delivery, Member};
use super::sender::Sender;
use super::{Context, Workload};

/// The delay before a returned message is redelivered.
const RETRY_DELAY: Duration = Duration::from_secs(1);
pub(super) const BATCH_SIZE: u32 = 8;
/// The interval between poison messages, in messages, in the affected message groups.
const POISON_EVERY: u64 = 40;
/// The position of the first poison message, early in the run.
const POISON_FIRST: u64 = 4;
const POISONED_GROUPS: usize = 3;
/// The attempt on which a poison message is acknowledged or dead-lettered.
const POISON_ATTEMPTS: u32 = 3;

const QUEUES: u32 = 4;
/// The largest number of message groups. Each has one producer.
const MESSAGE_GROUPS: usize = 12;
/// The number of consumers in the group.
const MEMBERS: u64 = 6;

/// A workload that sends and consumes FIFO messages.
#[derive(Clone, Debug)]
pub struct Fifo {
    /// The name of both the topic and the consumer group.
    pub topic: String,
    /// The number of messages sent per second, across all message groups.
    pub rate_per_s: f64,
    /// Whether a second consumer group reads the dead letters.
    pub reads_dead_letters: bool,
}

impl Default for Fifo {
    fn default() -> Self {
        Self { topic: "chaos-fifo".to_owned(), rate_per_s: 48.0, reads_dead_letters: true }
    }
}

impl Fifo {
    fn reader_group(&self) -> Option<String> {
        self.reads_dead_letters.then(|| format!("{}-reader", self.topic))
    }
}

impl Workload for Fifo {
    fn name(&self) -> &'static str {
        "fifo"
    }

    fn topics(&self) -> Vec<String> {
        vec![self.topic.clone()]
    }

    fn groups(&self) -> Vec<String> {
        self.topics().into_iter().chain(self.reader_group()).collect()
    }

    fn topic_requests(&self) -> Vec<wire::CreateTopicRequest> {
        vec![wire::CreateTopicRequest {
            name: self.topic.clone(),
            queue_count: QUEUES,
            settings: Some(wire::TopicSettings {
                message_types: vec![MessageType::Fifo.into()],
                ..Default::default()
            }),
            ..Default::default()
        }]
    }

    fn group_requests(&self) -> Vec<wire::CreateGroupRequest> {
        let name = self.topic.clone();
        let main_group = wire::CreateGroupRequest {
            name,
            settings: Some(wire::GroupSettings { fifo: Some(true), ..Default::default() }),
            ..Default::default()
        };
        let readers =
            self.reader_group().map(|name| wire::CreateGroupRequest { name, ..Default::default() });
        std::iter::once(main_group).chain(readers).collect()
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        // The order is tested only if a message has a successor before its retry is due.
        let message_groups = context.concurrency(self.rate_per_s, MESSAGE_GROUPS);
        for number in 0..message_groups {
            let message_group = format!("g{number}");
            let kind = MessageKind::Fifo { message_group: message_group.clone() };
            let names = (self.topic.clone(), message_group);
            let producing =
                produce(names, kind, self.rate_per_s / message_groups as f64, context.clone());
            tasks.spawn(context.sending.track_future(producing));
        }
        for number in 0..MEMBERS {
            let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 6);
            if let Some(member) = Member::join(context, &self.topic, &self.topic) {
                tasks.spawn(consume(member, random));
            }
        }
        if let Some(group) = self.reader_group()
            && let Some(reader) = Member::join(context, &group, &dead_letter_topic(&self.topic))
        {
            tasks.spawn(consume_dead_letters(reader));
        }
        tasks
    }
}

/// Sends the messages of one message group or lite topic, one at a time.
pub(super) async fn produce(
    (topic, ordering_key): (String, String),
    kind: MessageKind,
    rate_per_s: f64,
    context: Context,
) {
    let Some((sender, _)) = Sender::start(&context, &topic) else { return };
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / rate_per_s));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for position in 0_u64.. {
        tokio::select! {
            () = context.stop.cancelled() => return,
            _ = ticks.tick() => (),
        }
        // Stop after a send whose outcome is unknown, because it could still be stored after the
        // next message.
        if sender.send(&format!("{topic}-{ordering_key}-{position}"), &kind).await.is_none() {
            return;
        }
    }
}

async fn consume(mut member: Member, mut random: ChaCha8Rng) {
    while !member.context.end.is_cancelled() {
        let mut deliveries = member.receive(BATCH_SIZE).await;
        if deliveries.is_empty() {
            continue;
        }
        // After sending stops, acknowledge everything to drain the backlog.
        let is_draining = member.context.stop.is_cancelled();
        let misbehaves = !is_draining && member.context.is_adversarial();
        if misbehaves && random.random_bool(0.02) {
            let Some(replacement) = member.crash_and_replace() else { return };
            member = replacement;
            continue;
        }
        if misbehaves && random.random_bool(0.05) {
            deliveries = member.repeat_receive(BATCH_SIZE).await;
        }
        process_batch(&member, deliveries, is_draining, &mut random).await;
    }
}

/// Processes a batch in order. After a message is left unconsumed, skips the remaining messages of
/// its message group.
pub(super) async fn process_batch(
    member: &Member,
    deliveries: Vec<Delivery>,
    is_draining: bool,
    random: &mut ChaCha8Rng,
) {
    let is_adversarial = member.context.is_adversarial();
    let mut blocked_groups: HashSet<String> = HashSet::new();
    for mut delivery in deliveries {
        let message_group = message_group(&delivery.recorded.value).to_owned();
        if blocked_groups.contains(&message_group) {
            continue;
        }
        let value = &delivery.recorded.value;
        let attempt = delivery.recorded.attempt;
        let consumed = if is_draining {
            member.ack(&delivery).await
        } else if is_adversarial && is_poison(value) {
            match (attempt < POISON_ATTEMPTS, random.random_bool(0.5)) {
                (true, _) => false,
                (false, true) => member.dead_letter(&delivery).await,
                (false, false) => member.ack(&delivery).await,
            }
        } else if is_adversarial && attempt == 1 && random.random_bool(0.02) {
            false
        } else if attempt == 1 && random.random_bool(if is_adversarial { 0.03 } else { 0.1 }) {
            member.change_invisible(&mut delivery, RETRY_DELAY).await;
            false
        } else {
            member.ack(&delivery).await
        };
        if !consumed {
            blocked_groups.insert(message_group);
        }
    }
}

fn message_group(value: &str) -> &str {
    value.rsplit_once('-').map_or("", |(before, _)| before)
}

fn is_poison(value: &str) -> bool {
    let position = value.rsplit_once('-').and_then(|(_, position)| position.parse::<u64>().ok());
    let in_poisoned = (0..POISONED_GROUPS).any(|number| value.contains(&format!("-g{number}-")));
    in_poisoned && position.is_some_and(|position| position % POISON_EVERY == POISON_FIRST)
}
