//! The remoting workload: sends, pulls, offset commits and send-backs, as RocketMQ 4 clients use them.
//!
//! Each queue has one consumer, which occasionally discards its position and resumes at the
//! committed offset. The history has each pull twice: as a `pull` for the checks of offsets, and as
//! a `receive` of the messages that are new to the consumer for the check of losses. A message that
//! is sent back is acknowledged only when it arrives in the retry topic.
//!
//! A send is never retried, because brokers cannot always deduplicate that retry.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raftmq_client::MessageId;
use raftmq_client::remoting::{self, Cluster, PullRequest, Queue, RemoteQueue, RemotingError};
use raftmq_history::{Action, Delivery, MessageKind, value_of};
use raftmq_proto::names;
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes, properties};
use raftmq_proto::route::QUEUES_DEFAULT;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::{Context, Pacer, RequestError, Workload, now_ms};

/// The timeout of a request, in addition to its long polling time. It is that of the Java client.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const LONG_POLL_TIME: Duration = Duration::from_secs(1);
const PULL_COUNT_MAX: u32 = 32;
/// The maximum number of sends in flight per queue.
const SENDERS_MAX: usize = 16;
/// The probability that a consumer fails the first delivery of a message, and sends it back.
const SEND_BACK_PROBABILITY: f64 = 0.1;
/// The probability of discarding the position after a pull and fetching the committed offset.
const REFETCH_PROBABILITY: f64 = 0.2;
/// The property that holds the ID of a message.
const MESSAGE_ID: &str = "UNIQ_KEY";

/// A workload that uses only the remoting protocol.
#[derive(Clone, Debug)]
pub struct Remoting {
    /// The name of the broker group that stores the topic.
    pub broker_group: String,
    /// The name of both the topic and the consumer group.
    pub topic: String,
    /// The number of messages sent per second.
    pub rate_per_s: f64,
}

impl Workload for Remoting {
    fn name(&self) -> &'static str {
        "remoting"
    }

    fn topics(&self) -> Vec<String> {
        vec![self.topic.clone()]
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let client = |topic: &str, id| {
            let queue = Queue { broker: self.broker_group.clone(), id };
            Client::new(context, &self.topic, topic, queue)
        };
        let mut tasks = JoinSet::new();
        let rate_per_s = self.rate_per_s / f64::from(QUEUES_DEFAULT);
        for id in 0..QUEUES_DEFAULT {
            tasks.spawn(context.sending.track_future(client(&self.topic, id).send_all(rate_per_s)));
            tasks.spawn(client(&self.topic, id).consume());
        }
        tasks.spawn(client(&names::retry_topic(&self.topic), 0).consume());
        tasks
    }
}

/// A client of one queue, which records its requests in the history.
#[derive(Clone)]
struct Client {
    context: Context,
    /// The name of the consumer group, and of the topic to which its messages were sent.
    group: String,
    remote: RemoteQueue,
    process: u32,
}

impl Client {
    fn new(context: &Context, group: &str, topic: &str, queue: Queue) -> Self {
        // The nodes serve as name servers, and return the address that their routes have.
        let cluster = Cluster::new(context.brokers.join(","));
        let cluster = Arc::new(cluster.with_timeout(LONG_POLL_TIME + REQUEST_TIMEOUT));
        let remote = RemoteQueue::new(&cluster, topic, queue);
        let process = context.recorder.new_process();
        Self { context: context.clone(), group: group.to_owned(), remote, process }
    }

    /// Records a request, and pauses after a failure.
    async fn record<T, E: Into<RequestError>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
        action: impl Fn(Option<&T>) -> Action,
    ) -> Option<T> {
        let action =
            |result: Option<&Result<T, _>>| action(result.and_then(|result| result.as_ref().ok()));
        let result = self.context.record(self.process, request, action).await;
        if result.is_err() {
            self.context.back_off().await;
        }
        result.ok()
    }

    async fn send_all(self, rate_per_s: f64) {
        let pace = &Pacer::new(&self.context, rate_per_s);
        let senders = (0..self.context.concurrency(rate_per_s, SENDERS_MAX)).map(|_| async {
            let sender = Self { process: self.context.recorder.new_process(), ..self.clone() };
            while let Some(number) = pace.tick(&self.context.stop).await {
                sender.send(format!("{}-{}-{number}", self.group, self.remote.queue.id)).await;
            }
        });
        join_all(senders).await;
    }

    async fn send(&self, value: String) {
        let RemoteQueue { topic, queue, .. } = &self.remote;
        let id = MessageId::generate().to_string();
        let request = remoting::send(codes::SEND_MESSAGE_V2, &self.group, topic, queue)
            .with("g", now_ms())
            .with("i", properties::encode([(MESSAGE_ID, id.as_str())]))
            .with_body(value.clone());
        let action = |response: Option<&Frame>| {
            let offset = response.and_then(|response| response.unsigned_field("queueOffset"));
            Action::send(topic, &value, Some(id.clone()), offset, MessageKind::Normal)
        };
        self.record(self.remote.call(request), action).await;
    }

    /// Consumes the queue until the run ends.
    async fn consume(self) {
        let mut random = ChaCha8Rng::seed_from_u64(self.context.seed ^ u64::from(self.process));
        let mut processed = HashSet::new();
        let pull_process = self.context.recorder.new_process();
        while !self.context.end.is_cancelled() {
            let Some(mut position) = self.fetch_offset().await else { continue };
            while let Some((records, next)) =
                Box::pin(self.pull(position, &processed, pull_process)).await
            {
                for record in records {
                    let is_failed =
                        !self.is_retry_queue() && random.random_bool(SEND_BACK_PROBABILITY);
                    self.process(&record, is_failed).await;
                    processed.insert(value_of(&record.body));
                }
                let is_committed = next == position || self.commit_offset(next).await;
                if !is_committed || random.random_bool(REFETCH_PROBABILITY) {
                    break;
                }
                position = next;
            }
        }
    }

    fn is_retry_queue(&self) -> bool {
        self.remote.topic != self.group
    }

    /// Returns the committed offset, or 0 if there is none. Returns `None` on failure.
    async fn fetch_offset(&self) -> Option<u64> {
        let action = |offset: Option<&Option<i64>>| Action::GetOffset {
            group: self.group.clone(),
            topic: self.remote.topic.clone(),
            queue_id: self.remote.queue.id,
            offset: offset.copied().flatten().map(|offset| offset as u64),
        };
        let offset = self.record(self.remote.committed_offset(&self.group), action).await?;
        Some(offset.unwrap_or(0) as u64)
    }

    async fn commit_offset(&self, offset: u64) -> bool {
        let action = |_: Option<&()>| Action::UpdateOffset {
            group: self.group.clone(),
            topic: self.remote.topic.clone(),
            queue_id: self.remote.queue.id,
            offset,
        };
        self.record(self.remote.commit_offset(&self.group, offset as i64), action).await.is_some()
    }

    /// Pulls once, and returns the messages that are not in `processed`, and the next offset.
    async fn pull(
        &self,
        from_offset: u64,
        processed: &HashSet<String>,
        pull_process: u32,
    ) -> Option<(Vec<Record>, u64)> {
        let request = self.remote.pull(PullRequest {
            group: &self.group,
            offset: from_offset as i64,
            count_max: PULL_COUNT_MAX,
            wait: LONG_POLL_TIME,
            ..PullRequest::default()
        });
        let pull = async {
            // The checkers would take a retry for a message that is stored twice.
            let batch = if self.is_retry_queue() {
                request.await?
            } else {
                let action = |result: Option<&Result<remoting::Batch, _>>| {
                    let batch = result.and_then(|result| result.as_ref().ok());
                    Action::Pull {
                        group: self.group.clone(),
                        topic: self.group.clone(),
                        queue_id: self.remote.queue.id,
                        from_offset,
                        deliveries: batch
                            .iter()
                            .flat_map(|batch| &batch.records)
                            .map(pulled)
                            .collect(),
                        next_offset: batch.map(|batch| batch.next_offset() as u64),
                    }
                };
                self.context.record(pull_process, request, action).await?
            };
            let next = batch.next_offset() as u64;
            let mut records = batch.records;
            // A send-back that was repeated on a new leader can add a second retry.
            let mut values = HashSet::new();
            records.retain(|record| {
                let value = value_of(&record.body);
                !processed.contains(&value) && values.insert(value)
            });
            Ok::<_, RequestError>((records, next))
        };
        let action = |pulled: Option<&(Vec<Record>, u64)>| Action::Receive {
            group: self.group.clone(),
            topic: self.group.clone(),
            deliveries: pulled.iter().flat_map(|(records, _)| records).map(received).collect(),
            invisible_ms: 0,
            batch_size: None,
            attempt_id: None,
        };
        Box::pin(self.record(pull, action)).await
    }

    /// Acknowledges a message or, if it `is_failed`, sends it back until a broker accepts that.
    async fn process(&self, record: &Record, is_failed: bool) {
        let Delivery { value, attempt, .. } = received(record);
        let group = self.group.clone();
        let topic = self.group.clone();
        if !is_failed {
            // The protocol has no acknowledgement. The next commit covers the message.
            let ack = Action::Ack { group, topic, value, attempt };
            self.record(async { Ok::<_, RemotingError>(()) }, |_| ack.clone()).await;
            return;
        }
        let request = Frame::request(codes::CONSUMER_SEND_MSG_BACK)
            .with("group", &group)
            .with("originTopic", &topic)
            .with("offset", record.physical_offset)
            .with("delayLevel", 1);
        let action = Action::ChangeInvisible { group, topic, value, attempt, invisible_ms: 0 };
        while self.record(self.remote.call(request.clone()), |_| action.clone()).await.is_none() {}
    }
}

/// Describes a message without its position.
fn received(record: &Record) -> Delivery {
    Delivery {
        value: value_of(&record.body),
        message_id: properties::parse(&record.properties).remove(MESSAGE_ID).unwrap_or_default(),
        attempt: record.reconsume_times as u32 + 1,
        queue_id: None,
        offset: None,
    }
}

/// Describes a message with its position.
fn pulled(record: &Record) -> Delivery {
    let offset = Some(record.queue_offset as u64);
    Delivery { queue_id: Some(record.queue_id as u32), offset, ..received(record) }
}
