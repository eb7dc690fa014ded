//! The pull workload. Each queue has one consumer that tracks its offset, and that occasionally
//! discards it and fetches the committed offset from the broker.
//!
//! Only that consumer commits the queue's offset. If the outcome of an `update_offset` is unknown,
//! the consumer stops committing for a while, because the request could still take effect and
//! overwrite a later commit.
//!
//! The `pull` checker verifies the history.

use std::time::Duration;

use raftmq_client::{PullOptions, RpcError};
use raftmq_history::{Action, Delivery};
use raftmq_proto::raftmq as wire;
use raftmq_proto::v2::ClientType;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::member::LONG_POLL_TIMEOUT;
use super::queue::send_all;
use super::sender::RETRY_BACKOFF;
use super::{Context, Queue, Workload};
use crate::direct::DirectConsumer;

/// The time after which a timed-out commit is assumed to no longer take effect. It is longer than
/// any fault pauses a broker.
const PENDING_COMMIT_TIMEOUT: Duration = Duration::from_secs(12);
/// The probability of committing the offset after a pull. It is lower than `REFETCH_PROBABILITY`,
/// so that a commit that a new leader has lost is usually noticed before the next one replaces it.
const COMMIT_PROBABILITY: f64 = 0.1;
/// The probability of discarding the offset after a pull and fetching the committed one.
const REFETCH_PROBABILITY: f64 = 0.2;

/// The number of queues in the topic.
const QUEUES: u32 = 4;

/// A workload whose consumers pull messages and commit offsets.
#[derive(Clone, Debug)]
pub struct Pull {
    /// The topic and the producer settings. The consumer settings are ignored.
    pub queue: Queue,
}

impl Default for Pull {
    fn default() -> Self {
        let topic = "chaos-pull".to_owned();
        Self { queue: Queue { topic, rate_per_s: 60.0, ..Queue::default() } }
    }
}

impl Workload for Pull {
    fn name(&self) -> &'static str {
        "pull"
    }

    fn topics(&self) -> Vec<String> {
        self.queue.topics()
    }

    fn topic_requests(&self) -> Vec<wire::CreateTopicRequest> {
        let name = self.queue.topic.clone();
        let queue_count = QUEUES;
        vec![wire::CreateTopicRequest { name, queue_count, ..Default::default() }]
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let all_sent = CancellationToken::new();
        let sending = send_all(self.queue.clone(), context.clone());
        let sent = all_sent.clone().drop_guard();
        tasks.spawn(context.sending.track_future(async move {
            sending.await;
            drop(sent);
        }));
        for queue_id in 0..QUEUES {
            let group = &self.queue.topic;
            let client = DirectConsumer::start(
                &context.brokers,
                &self.queue.topic,
                group,
                ClientType::SimpleConsumer,
            );
            let Ok(client) = client else { continue };
            let puller = Puller {
                client,
                group: group.clone(),
                topic: self.queue.topic.clone(),
                queue_id,
                process: context.recorder.new_process(),
                random: ChaCha8Rng::seed_from_u64(context.seed ^ (u64::from(queue_id) << 8) ^ 10),
                commit_pending_until: Instant::now(),
                context: context.clone(),
            };
            tasks.spawn(context.sending.track_future(puller.run(all_sent.clone())));
        }
        tasks
    }
}

struct Puller {
    client: DirectConsumer,
    group: String,
    topic: String,
    queue_id: u32,
    process: u32,
    random: ChaCha8Rng,
    /// The time until which an `update_offset` with an unknown outcome may still take effect.
    commit_pending_until: Instant,
    context: Context,
}

impl Puller {
    /// Pulls until all sent messages are consumed and the final offset is committed.
    async fn run(mut self, all_sent: CancellationToken) {
        let mut position = None;
        while !self.context.end.is_cancelled() {
            let Some(from) = position else {
                position = self.fetch_offset().await;
                continue;
            };
            let was_all_sent = all_sent.is_cancelled();
            let Some((count, next)) = self.pull(from).await else {
                // The pull may have failed because retention deleted the message at this offset, so
                // restart from the committed offset.
                position = None;
                continue;
            };
            position = Some(next);
            let is_drained = was_all_sent && count == 0;
            if is_drained || self.random.random_bool(COMMIT_PROBABILITY) {
                let committed = self.commit_offset(next).await;
                if is_drained && committed {
                    return;
                }
            }
            if self.random.random_bool(REFETCH_PROBABILITY) {
                position = None;
            }
        }
    }

    /// Returns the committed offset, or the queue's minimum offset if there is none. Returns `None`
    /// on failure.
    async fn fetch_offset(&self) -> Option<u64> {
        let request = async {
            let offset = self.client.get_offset(self.queue_id).await?;
            let min_offset = self.client.min_offset(self.queue_id).await?;
            // Retention advances a committed offset that falls below the minimum offset. Record the
            // minimum, so that the checker accepts such an offset although no consumer committed
            // it.
            if min_offset > 0 {
                let topic = self.topic.clone();
                let queue_id = self.queue_id;
                let trimmed = Action::Trimmed { topic, queue_id, min_offset };
                self.context.recorder.observe(trimmed, None);
            }
            Ok::<_, RpcError>((offset, min_offset))
        };
        let recorded = self.context.record(self.process, request, |result| Action::GetOffset {
            group: self.group.clone(),
            topic: self.topic.clone(),
            queue_id: self.queue_id,
            offset: if let Some(Ok((offset, _))) = result { *offset } else { None },
        });
        let Ok((offset, min_offset)) = recorded.await else {
            tokio::time::sleep(RETRY_BACKOFF).await;
            return None;
        };
        Some(offset.unwrap_or(min_offset))
    }

    /// Pulls once, and returns the number of messages and the next offset.
    async fn pull(&self, from_offset: u64) -> Option<(usize, u64)> {
        let request = self.client.pull(PullOptions {
            queue_id: self.queue_id,
            offset: from_offset,
            count_max: 16,
            wait: LONG_POLL_TIMEOUT,
        });
        let recorded = self.context.record(self.process, request, |result| {
            let (deliveries, next_offset) = match result {
                Some(Ok((messages, next))) => {
                    (messages.iter().map(Delivery::from).collect(), *next)
                }
                _ => (Vec::new(), None),
            };
            Action::Pull {
                group: self.group.clone(),
                topic: self.topic.clone(),
                queue_id: self.queue_id,
                from_offset,
                deliveries,
                next_offset,
            }
        });
        let Ok((messages, next)) = recorded.await else {
            tokio::time::sleep(RETRY_BACKOFF).await;
            return None;
        };
        // A response without a next offset is invalid, and the checker reports it.
        Some((messages.len(), next.unwrap_or(from_offset + messages.len() as u64)))
    }

    /// Commits `offset`, unless an earlier commit may still take effect. Returns whether it
    /// succeeded.
    async fn commit_offset(&mut self, offset: u64) -> bool {
        if Instant::now() < self.commit_pending_until {
            return false;
        }
        let action = Action::UpdateOffset {
            group: self.group.clone(),
            topic: self.topic.clone(),
            queue_id: self.queue_id,
            offset,
        };
        let request = self.client.update_offset(self.queue_id, offset);
        let result = self.context.record(self.process, request, |_| action.clone()).await;
        if result.as_ref().is_err_and(|error| !error.had_no_effect) {
            self.commit_pending_until = Instant::now() + PENDING_COMMIT_TIMEOUT;
        }
        result.is_ok()
    }
}
