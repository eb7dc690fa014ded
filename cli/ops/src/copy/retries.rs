//! Counts a consumer group's retry messages in the source cluster, and moves them after the group's
//! consumers have switched to the target.
//!
//! RocketMQ keeps the retries of pull consumers in `%RETRY%group`. Its POP consumers, which include all gRPC
//! consumers, advance their offsets when they receive, and get what they do not acknowledge again from a retry
//! topic of the group and the topic. RaftMQ has one retry topic for both.
//!
//! Retries that are not due yet are pending at the source, and enter these topics later.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmq_client::remoting::{Cluster, Queue, RemoteQueue, RemotingError};
use raftmq_proto::names;
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes, properties};
use serde::Deserialize;

use super::queue::QueueCopier;
use super::read::Reader;

/// The property that names the topic of the original.
const RETRY_TOPIC: &str = "RETRY_TOPIC";

/// The queues of each retry topic of a cluster.
#[derive(Default)]
pub struct RetryQueues(BTreeMap<String, Vec<Queue>>);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Topics {
    topic_config_table: BTreeMap<String, Topic>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Topic {
    read_queue_nums: u32,
}

impl RetryQueues {
    /// Asks the brokers, because name servers learn of a POP retry topic up to 30 s late.
    pub(crate) async fn list(cluster: &Cluster) -> Result<Self, RemotingError> {
        let mut all = Self::default();
        for broker in cluster.brokers().await? {
            let request = Frame::request(codes::GET_ALL_TOPIC_CONFIG);
            let response = cluster.call_broker(&broker, request).await?;
            let topics = cluster.json::<Topics>(&response.body)?.topic_config_table;
            for (name, topic) in topics.into_iter().filter(|(name, _)| names::is_retry_topic(name))
            {
                let ids = 0..topic.read_queue_nums;
                let queues = ids.map(|id| Queue { broker: broker.clone(), id });
                all.0.entry(name).or_default().extend(queues);
            }
        }
        Ok(all)
    }

    /// Returns the retries that `group` can have of the topic that `copier` copies.
    pub fn of<'a>(&self, group: &'a str, copier: &'a QueueCopier) -> Retries<'a> {
        let RemoteQueue { cluster, topic, .. } = &copier.source;
        let shared = names::retry_topic(group);
        // The separator depends on the broker's `enableRetryTopicV2`.
        let names = [format!("{shared}_{topic}"), format!("{shared}+{topic}"), shared];
        let queues = names.iter().flat_map(|name| {
            let queues = self.0.get(name).into_iter().flatten();
            queues.map(move |queue| RemoteQueue::new(cluster, name, queue.clone()))
        });
        Retries { group, copier, queues: queues.collect() }
    }
}

/// The retry queues of one consumer group and topic in the source.
pub struct Retries<'a> {
    group: &'a str,
    /// The copier of a queue of that topic.
    copier: &'a QueueCopier,
    queues: Vec<RemoteQueue>,
}

impl Retries<'_> {
    /// Returns the number of retries that the group has not consumed.
    pub async fn count(&self) -> Result<u64, RemotingError> {
        let mut count = 0;
        for queue in &self.queues {
            let (next, end) = tokio::try_join!(self.next_offset(queue), queue.end_offset())?;
            count += (end - next).max(0) as u64;
        }
        Ok(count)
    }

    /// Copies the unconsumed retries to the target, and marks them as consumed at the source.
    pub async fn move_all(&self) -> Result<(), RemotingError> {
        for queue in &self.queues {
            self.move_queue(queue).await?;
        }
        Ok(())
    }

    async fn next_offset(&self, queue: &RemoteQueue) -> Result<i64, RemotingError> {
        let (committed, start) =
            tokio::try_join!(queue.group_offset(self.group), queue.start_offset())?;
        Ok(committed.unwrap_or(0).max(start))
    }

    async fn move_queue(&self, queue: &RemoteQueue) -> Result<(), RemotingError> {
        let options = &self.copier.options;
        let reader = Reader { queue, wants_stored_form: options.is_to_raftmq };
        let mut next = self.next_offset(queue).await?;
        loop {
            let mut batch = reader.pull(next).await?;
            if batch.next_offset() <= next {
                return Ok(());
            }
            if queue.topic != names::retry_topic(self.group) {
                let origin = properties::encode([(RETRY_TOPIC, &*self.copier.source.topic)]);
                for record in &mut batch.records {
                    // Some versions of RocketMQ do not end the last property.
                    record.properties = format!("{}\u{2}{origin}", record.properties);
                }
            }
            for run in batch.records.chunk_by(|one, next| origin(one) == origin(next)) {
                let Some(target) = self.target(origin(&run[0])).await? else { return Ok(()) };
                QueueCopier::new(queue.clone(), target, options).send(run).await?;
            }
            next = batch.next_offset();
            // If this commit fails, the messages are copied again and the group may receive duplicates.
            queue.commit_offset(self.group, next).await?;
        }
    }

    /// Returns the target's queue for the retries of the topic `origin`, if it has one yet.
    async fn target(&self, origin: Option<&str>) -> Result<Option<RemoteQueue>, RemotingError> {
        let cluster: &Arc<Cluster> = &self.copier.target.cluster;
        let topic = names::retry_topic(self.group);
        let first_of = async |topic| Ok(cluster.queues(topic).await?.into_iter().flatten().next());
        let queue = if self.copier.options.is_to_raftmq {
            // A gRPC consumer gets only the retries in the broker groups of its topic.
            let stored = first_of(origin.unwrap_or(&self.copier.target.topic)).await?;
            Some(Queue { id: 0, ..stored.unwrap_or_else(|| self.copier.target.queue.clone()) })
        } else {
            first_of(&topic).await?
        };
        Ok(queue.map(|queue| RemoteQueue::new(cluster, &topic, queue)))
    }
}

fn origin(retry: &Record) -> Option<&str> {
    let named = properties::pairs(&retry.properties).filter(|(name, _)| *name == RETRY_TOPIC);
    named.last().map(|(_, topic)| topic)
}
