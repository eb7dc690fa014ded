//! The dead-letter workload. Its consumer group allows three delivery attempts by default.
//!
//! Some messages are never acknowledged: their invisible duration expires, or the consumer returns
//! them for a retry. The others are acknowledged, though not always on the first attempt. A second
//! group consumes the dead-letter topic like any other topic.
//!
//! The workload only records its operations. The `dead_letters` checker later verifies that each
//! message got the allowed number of attempts before it was dead-lettered.

use std::time::Duration;

use raftmq_proto::names::dead_letter_topic;
use raftmq_proto::raftmq as wire;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::member::Member;
use super::queue::send_all;
use super::{Context, Queue, Workload};

/// The delay before a returned message is redelivered, and between empty polls of the dead-letter
/// topic.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The number of consumers in the group.
const MEMBERS: u64 = 6;

/// A workload whose consumers let some messages become dead letters.
#[derive(Clone, Debug)]
pub struct DeadLetters {
    /// The topic and the producer settings. The consumer settings are ignored.
    pub queue: Queue,
    /// The number of delivery attempts after which a message is dead-lettered.
    pub max_attempts: u32,
}

impl Default for DeadLetters {
    fn default() -> Self {
        let topic = "chaos-dead-letters".to_owned();
        let queue = Queue { topic, rate_per_s: 25.0, senders: 16, ..Queue::default() };
        Self { queue, max_attempts: 3 }
    }
}

impl DeadLetters {
    fn group(&self) -> &str {
        &self.queue.topic
    }

    fn reader_group(&self) -> String {
        format!("{}-reader", self.queue.topic)
    }
}

impl Workload for DeadLetters {
    fn name(&self) -> &'static str {
        "dead-letters"
    }

    fn topics(&self) -> Vec<String> {
        self.queue.topics()
    }

    fn groups(&self) -> Vec<String> {
        vec![self.group().to_owned(), self.reader_group()]
    }

    fn group_requests(&self) -> Vec<wire::CreateGroupRequest> {
        let name = self.group().to_owned();
        let max_attempts = self.max_attempts;
        let main_group = wire::CreateGroupRequest {
            name,
            settings: Some(wire::GroupSettings {
                max_attempts: Some(max_attempts),
                ..Default::default()
            }),
            ..Default::default()
        };
        vec![
            main_group,
            wire::CreateGroupRequest { name: self.reader_group(), ..Default::default() },
        ]
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let sending = send_all(self.queue.clone(), context.clone());
        tasks.spawn(context.sending.track_future(sending));
        for number in 0..MEMBERS {
            let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 11);
            if let Some(member) = Member::join(context, self.group(), &self.queue.topic) {
                tasks.spawn(consume(member, self.max_attempts, random));
            }
        }
        let reader = Member::join(context, &self.reader_group(), &dead_letter_topic(self.group()));
        tasks.spawn(async move {
            if let Some(reader) = reader {
                consume_dead_letters(reader).await;
            }
        });
        tasks
    }
}

/// The consumer's treatment of a message, derived from the number at the end of its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Treatment {
    /// The consumer acknowledges the message.
    Acknowledge,
    /// The consumer lets every delivery expire.
    Abandon,
    /// The consumer returns every delivery for a retry.
    Retry,
}

fn treatment(value: &str) -> Treatment {
    let number = value.rsplit_once('-').and_then(|(_, number)| number.parse::<u64>().ok());
    match number.map(|number| number % 16) {
        Some(3) => Treatment::Abandon,
        Some(7 | 11) => Treatment::Retry,
        _ => Treatment::Acknowledge,
    }
}

async fn consume(mut member: Member, max_attempts: u32, mut random: ChaCha8Rng) {
    while !member.context.end.is_cancelled() {
        for mut delivery in member.receive(16).await {
            match treatment(&delivery.recorded.value) {
                Treatment::Abandon => (),
                Treatment::Retry => _ = member.change_invisible(&mut delivery, RETRY_DELAY).await,
                // Occasionally skip the acknowledgement, but only while two more attempts remain,
                // so that one lost receive response cannot dead-letter the message.
                Treatment::Acknowledge
                    if delivery.recorded.attempt + 1 < max_attempts && random.random_bool(0.03) => {
                }
                Treatment::Acknowledge => _ = member.ack(&delivery).await,
            }
        }
    }
}

/// Consumes a dead-letter topic, which does not exist until the first dead letter.
pub(super) async fn consume_dead_letters(mut reader: Member) {
    while !reader.context.end.is_cancelled() {
        let deliveries = reader.receive(16).await;
        if deliveries.is_empty() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        for delivery in deliveries {
            reader.ack(&delivery).await;
        }
    }
}
