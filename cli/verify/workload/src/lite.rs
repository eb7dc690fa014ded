//! The workload for lite topics, which are lightweight ordered subtopics of a parent topic.
//!
//! Each lite topic has one sequential producer, and new lite topics appear during the run. The
//! consumers of one group subscribe to overlapping sets of lite topics. They change their
//! subscriptions, leave messages unacknowledged or request their redelivery, and crash and are
//! replaced. Some messages are poison: they fail repeatedly, which blocks their lite topic.
//!
//! A consumer sends its subscription only when it changes, which tests that subscriptions survive a
//! leader change.
//!
//! The `lite` and `fifo_order` checkers verify the history. The latter treats a lite topic as a
//! message group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftmq_history::MessageKind;
use raftmq_proto::raftmq as wire;
use raftmq_proto::v2::{ClientType, LiteSubscriptionAction, MessageType};
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::fifo::{BATCH_SIZE, process_batch, produce};
use super::member::Member;
use super::{Context, Workload};

/// The interval at which new lite topics appear.
const CREATION_INTERVAL: Duration = Duration::from_secs(4);
/// A lite topic is shared by all consumers if its number is a multiple of this value.
const SHARED_EVERY: usize = 4;

/// The name of both the parent topic and the consumer group.
const TOPIC: &str = "chaos-lite";
const INITIAL_LITE_TOPICS: usize = 20;
const LITE_TOPICS_MAX: usize = 40;
/// The number of messages sent per second to each lite topic.
const RATE_PER_S: f64 = 1.5;
/// The number of consumers in the group.
const MEMBERS: usize = 3;

/// A workload that sends to and consumes from lite topics.
#[derive(Clone, Copy, Debug)]
pub struct Lite;

impl Workload for Lite {
    fn name(&self) -> &'static str {
        "lite"
    }

    fn message_type(&self) -> MessageType {
        MessageType::Lite
    }

    fn group_requests(&self) -> Vec<wire::CreateGroupRequest> {
        let name = TOPIC.to_owned();
        vec![wire::CreateGroupRequest {
            name,
            settings: Some(wire::GroupSettings { fifo: Some(true), ..Default::default() }),
            ..Default::default()
        }]
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let topic_count = Arc::new(AtomicUsize::new(INITIAL_LITE_TOPICS));
        let producing = produce_all(topic_count.clone(), context.clone());
        tasks.spawn(context.sending.track_future(producing));
        for number in 0..MEMBERS {
            let random = ChaCha8Rng::seed_from_u64(context.seed ^ ((number as u64) << 8) ^ 9);
            let client_type = match number % 2 {
                0 => ClientType::LiteSimpleConsumer,
                _ => ClientType::LitePushConsumer,
            };
            if let Some(member) = Member::join_as(context, TOPIC, TOPIC, client_type) {
                let subscriber = Subscriber {
                    member,
                    interest: Interest { number, dropped: None },
                    topic_count: topic_count.clone(),
                    subscribed: BTreeSet::new(),
                    random,
                };
                tasks.spawn(subscriber.run());
            }
        }
        tasks
    }
}

fn name(number: usize) -> String {
    format!("g{number}")
}

async fn produce_all(topic_count: Arc<AtomicUsize>, context: Context) {
    let mut producers = JoinSet::new();
    let mut spawn = |number| {
        let topic = TOPIC.to_owned();
        let lite_topic = name(number);
        let kind = MessageKind::Lite { lite_topic: lite_topic.clone() };
        producers.spawn(produce((topic, lite_topic), kind, RATE_PER_S, context.clone()));
    };
    (0..INITIAL_LITE_TOPICS).for_each(&mut spawn);
    for number in INITIAL_LITE_TOPICS..LITE_TOPICS_MAX {
        tokio::select! {
            () = context.stop.cancelled() => break,
            () = tokio::time::sleep(CREATION_INTERVAL) => (),
        }
        // The first message deliberately races with the consumers' subscriptions.
        topic_count.store(number + 1, Ordering::Relaxed);
        spawn(number);
    }
    while producers.join_next().await.is_some() {}
}

/// Determines the lite topics to which one consumer subscribes.
#[derive(Clone, Copy, Debug)]
struct Interest {
    number: usize,
    /// A shared lite topic that this consumer has temporarily unsubscribed from. Another consumer
    /// still subscribes to it.
    dropped: Option<usize>,
}

impl Interest {
    /// Returns whether this consumer always subscribes to the lite topic.
    fn is_own(&self, lite_topic: usize) -> bool {
        lite_topic % MEMBERS == self.number
    }

    fn is_shared(lite_topic: usize) -> bool {
        lite_topic.is_multiple_of(SHARED_EVERY)
    }

    fn lite_topics(&self, topic_count: usize) -> BTreeSet<String> {
        let wanted =
            (0..topic_count).filter(|number| self.is_own(*number) || Self::is_shared(*number));
        wanted.filter(|number| self.dropped != Some(*number)).map(name).collect()
    }

    /// Resubscribes to the dropped lite topic, or drops a random shared one.
    fn toggle_shared(&mut self, topic_count: usize, random: &mut ChaCha8Rng) {
        self.dropped = match self.dropped {
            Some(_) => None,
            None => {
                let others = (0..topic_count)
                    .filter(|number| Self::is_shared(*number) && !self.is_own(*number));
                others.choose(random)
            }
        };
    }
}

struct Subscriber {
    member: Member,
    interest: Interest,
    /// The current number of lite topics.
    topic_count: Arc<AtomicUsize>,
    /// The last subscription that a broker acknowledged.
    subscribed: BTreeSet<String>,
    random: ChaCha8Rng,
}

impl Subscriber {
    async fn run(mut self) {
        while !self.member.context.end.is_cancelled() {
            // After sending stops, acknowledge everything to drain the backlog.
            let is_draining = self.member.context.stop.is_cancelled();
            let topic_count = self.topic_count.load(Ordering::Relaxed);
            if !is_draining && self.random.random_bool(0.01) {
                self.interest.toggle_shared(topic_count, &mut self.random);
            }
            if !self.subscribe(topic_count).await {
                continue;
            }
            let mut deliveries = self.member.receive(BATCH_SIZE).await;
            if deliveries.is_empty() {
                continue;
            }
            if !is_draining && self.random.random_bool(0.01) {
                let Some(replacement) = self.member.crash_and_replace() else { return };
                self.member = replacement;
                self.subscribed.clear();
                continue;
            }
            if !is_draining && self.random.random_bool(0.05) {
                deliveries = self.member.repeat_receive(BATCH_SIZE).await;
            }
            process_batch(&self.member, deliveries, is_draining, &mut self.random).await;
        }
    }

    /// Sends any change of the subscription. Returns whether the subscription is up to date.
    async fn subscribe(&mut self, topic_count: usize) -> bool {
        let wanted = self.interest.lite_topics(topic_count);
        if wanted == self.subscribed {
            return true;
        }
        let added: Vec<String> = wanted.difference(&self.subscribed).cloned().collect();
        let removed: Vec<String> = self.subscribed.difference(&wanted).cloned().collect();
        let (action, names) = match (added.is_empty(), removed.is_empty()) {
            (false, true) if self.random.random_bool(0.5) => {
                (LiteSubscriptionAction::PartialAdd, added)
            }
            (true, false) if self.random.random_bool(0.5) => {
                (LiteSubscriptionAction::PartialRemove, removed)
            }
            _ => (LiteSubscriptionAction::CompleteAdd, wanted.iter().cloned().collect()),
        };
        let done = self.member.subscribe(action, names, &wanted).await;
        if done {
            self.subscribed = wanted;
        }
        done
    }
}
