//! Keeps the messages, topics, consumer groups and offsets of two RaftMQ clusters in sync.
//!
//! Each queue is copied in both directions. Every copy is marked with the id of its source topic
//! and is never copied back.

mod bindings;
mod groups;
mod pair;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::join_all;
use raftmq_client::remoting::{Cluster, Queue, RemotingError};
use serde::Serialize;
use tokio::task::JoinSet;

use self::bindings::BoundGroups;
pub use self::pair::Lag;
use self::pair::QueuePair;
use super::check_distinct;
use super::metadata;
use crate::Failure;

/// The mirroring progress of one topic.
#[derive(Serialize)]
pub struct Report<'a> {
    /// The name of the topic.
    pub topic: &'a str,
    /// The lag from the first cluster to the second.
    pub there: Lag,
    /// The lag from the second cluster to the first.
    pub back: Lag,
    /// The error or warning for this topic, if any.
    pub warnings: Option<String>,
}

/// A mirrored topic and its copy tasks. Dropping it aborts the tasks.
#[derive(Default)]
struct MirroredTopic {
    /// The queue pairs. Empty if the topic cannot be mirrored.
    pairs: Vec<Arc<QueuePair>>,
    tasks: JoinSet<()>,
    /// The reason why the topic, or some of its queues, cannot be mirrored.
    error: Option<String>,
    /// The reason why moving applications to the other cluster would reorder the messages of a
    /// message group. The topic is still mirrored, because it may not use message groups.
    ordering_warning: Option<String>,
}

/// The state of a running mirror.
pub struct Mirror {
    clusters: [Arc<Cluster>; 2],
    /// The topics to mirror. Empty means all topics.
    selected_topics: BTreeSet<String>,
    topics: BTreeMap<String, MirroredTopic>,
    groups: BTreeSet<String>,
    bound_groups: BoundGroups,
}

impl Mirror {
    /// Starts mirroring `selected_topics`, or all topics if it is empty.
    pub async fn start(
        clusters: [Cluster; 2],
        selected_topics: BTreeSet<String>,
    ) -> Result<Self, Failure> {
        check_distinct(&clusters[0], &clusters[1]).await?;
        let mut mirror = Self {
            clusters: clusters.map(Arc::new),
            selected_topics,
            topics: Default::default(),
            groups: Default::default(),
            bound_groups: Default::default(),
        };
        mirror.discover().await?;
        Ok(mirror)
    }

    /// Starts mirroring new topics and queues. Topics and consumer groups that exist in only one
    /// cluster are created in the other.
    pub async fn discover(&mut self) -> Result<(), RemotingError> {
        let [one, other] = &self.clusters;
        let mut names = self.selected_topics.clone();
        if names.is_empty() {
            let (first, second) = tokio::try_join!(metadata::topics(one), metadata::topics(other))?;
            names.extend(first.into_iter().chain(second));
            names.retain(|name| !metadata::is_dead_letter_topic(name));
        }
        // These groups come first, because a new JMS queue would get one with the default settings.
        self.bound_groups.discover(&self.clusters, &names).await?;
        // Forget topics that were deleted in both clusters, and failed topics so that they are
        // retried.
        self.topics.retain(|name, topic| names.contains(name) && !topic.pairs.is_empty());
        let (first, second) =
            tokio::try_join!(metadata::queues_of_all(one), metadata::queues_of_all(other))?;
        let queues = [first, second];
        for (name, topic) in &mut self.topics {
            topic.discover_queues(&self.clusters, name, &queues).await;
        }
        names.retain(|name| !self.topics.contains_key(name));
        let started =
            join_all(names.iter().map(|name| MirroredTopic::start(&self.clusters, name))).await;
        self.topics.extend(names.into_iter().zip(started));
        metadata::copy_groups(one, other, metadata::PausedGroups::AreResumed).await?;
        metadata::copy_groups(other, one, metadata::PausedGroups::AreResumed).await?;
        let groups = metadata::application_groups(one).await?;
        self.groups = groups.into_iter().map(|(name, _)| name).collect();
        self.groups.extend(self.bound_groups.names().cloned());
        Ok(())
    }

    /// Returns the topics that cannot be mirrored completely.
    pub fn excluded_topics(&self) -> Vec<&str> {
        let topics = self.topics.iter().filter(|(_, topic)| topic.error.is_some());
        topics.map(|(name, _)| name.as_str()).collect()
    }

    /// Copies the offsets of all consumer groups, and returns the first error.
    pub async fn sync_offsets(&self) -> Result<(), RemotingError> {
        let pairs = self.topics.values().flat_map(|topic| &topic.pairs);
        join_all(pairs.map(|pair| pair.refresh_offset_syncs())).await;
        groups::copy_all(&self.clusters, &self.groups, &self.topics).await
    }

    /// Returns the progress of each topic.
    pub fn reports(&self) -> impl Iterator<Item = Report<'_>> {
        self.topics.iter().map(|(name, topic)| topic.report(name))
    }

    /// Returns the number of consumer groups whose offsets are mirrored.
    pub fn group_count(&self) -> usize {
        self.groups.len()
    }
}

impl MirroredTopic {
    async fn start(clusters: &[Arc<Cluster>; 2], name: &str) -> Self {
        let mut topic = Self::default();
        let found = async {
            let queues = queues(clusters, name).await?;
            topic.ordering_warning = check_ordering(clusters, name, &queues).await?;
            topic.add_pairs(clusters, name, &queues).await
        };
        topic.error = found.await.err().map(|error| error.to_string());
        topic
    }

    /// Starts copying the queues that are not copied yet. `queues` has all of them, sorted.
    ///
    /// Fails and starts nothing unless every broker group has a partner with the same queues.
    async fn add_pairs(
        &mut self,
        clusters: &[Arc<Cluster>; 2],
        name: &str,
        queues: &[Vec<Queue>; 2],
    ) -> Result<(), RemotingError> {
        let is_same_group = |one: &Queue, next: &Queue| one.broker == next.broker;
        let groups = queues.each_ref().map(|queues| queues.chunk_by(is_same_group).collect());
        let brokers = queues.each_ref().map(|queues| queues.iter().map(|queue| &*queue.broker));
        metadata::check_broker_group_counts(name, brokers.map(Iterator::collect))?;
        let partners = self.pair_broker_groups(clusters, name, groups).await?;
        if let Some([first, second]) = partners.iter().find(|[one, other]| one.len() != other.len())
        {
            return Err(RemotingError::Permanent(format!(
                "topic {name} has {} queues per broker group in one cluster and {} in the other: \
                 set the same number in both with `raftmq topic update {} --queues {}`",
                first.len(),
                second.len(),
                raftmq_proto::names::shell_quote(name),
                first.len().max(second.len())
            )));
        }
        let copied: BTreeSet<_> =
            self.pairs.iter().map(|pair| pair.sides[0].queue.clone()).collect();
        let pairs = partners.into_iter().flat_map(|[first, second]| first.iter().zip(second));
        for (first, second) in pairs.filter(|(first, _)| !copied.contains(first)) {
            let pair = Arc::new(QueuePair::new(clusters, name, [first.clone(), second.clone()]));
            self.tasks.spawn(pair.clone().run());
            self.pairs.push(pair);
        }
        Ok(())
    }

    /// Assigns each broker group a partner in the other cluster. `groups` has the queues of each
    /// broker group, and the same number of broker groups for both clusters.
    ///
    /// Broker groups that have already mirrored the topic remain partners, because only the pair
    /// that has written a marker recognizes it. The others are paired in the given order.
    async fn pair_broker_groups<'a>(
        &self,
        clusters: &[Arc<Cluster>; 2],
        name: &str,
        groups: [Vec<&'a [Queue]>; 2],
    ) -> Result<Vec<[&'a [Queue]; 2]>, RemotingError> {
        let [first, mut second] = groups;
        if let ([one], [other]) = (&first[..], &second[..]) {
            return Ok(vec![[one, other]]);
        }
        let mut partners = Vec::new();
        let mut unpaired = Vec::new();
        'first: for one in first {
            for (position, other) in second.iter().enumerate() {
                let queues = [one[0].clone(), other[0].clone()];
                let is_running = (self.pairs.iter())
                    .any(|pair| pair.sides.iter().map(|side| &side.queue).eq(&queues));
                if is_running || QueuePair::new(clusters, name, queues).has_progress().await? {
                    partners.push([one, second.remove(position)]);
                    continue 'first;
                }
            }
            unpaired.push(one);
        }
        partners.extend(unpaired.into_iter().zip(second).map(|(one, other)| [one, other]));
        Ok(partners)
    }

    /// Starts copying newly added queues. A copy task ends only if the topic was deleted in one
    /// cluster. The topic is then stopped, and the next call of `Mirror::discover` recreates it,
    /// which leaves time to delete it in the other cluster too.
    async fn discover_queues(
        &mut self,
        clusters: &[Arc<Cluster>; 2],
        name: &str,
        queues: &[HashMap<String, Vec<Queue>>; 2],
    ) {
        if self.tasks.try_join_next().is_some() {
            let text = format!(
                "topic {name} was deleted in one cluster: it will be recreated there unless you \
                 also delete it in the other cluster"
            );
            *self = Self { error: Some(text), ..Self::default() };
            return;
        }
        // Include the copied queues, so that a broker group keeps its partner while that is down.
        let queues = [0, 1].map(|side| {
            let copied = self.pairs.iter().map(|pair| &pair.sides[side].queue);
            let all: BTreeSet<_> =
                copied.chain(queues[side].get(name).into_iter().flatten()).collect();
            all.into_iter().cloned().collect::<Vec<_>>()
        });
        let has_new_queue = queues.iter().any(|queues| queues.len() > self.pairs.len());
        self.error = None;
        if has_new_queue && let Err(error) = self.add_pairs(clusters, name, &queues).await {
            self.error = Some(format!("new queues are not copied: {error}"));
        }
    }

    fn report<'a>(&self, name: &'a str) -> Report<'a> {
        let error = self.pairs.iter().find_map(|pair| pair.last_error());
        Report {
            topic: name,
            there: self.lag(0),
            back: self.lag(1),
            warnings: error
                .or_else(|| self.error.clone())
                .or_else(|| self.ordering_warning.clone()),
        }
    }

    fn lag(&self, side: usize) -> Lag {
        let lags: Vec<_> = self.pairs.iter().map(|pair| pair.lag(side)).collect();
        Lag {
            copied: lags.iter().map(|lag| lag.copied).sum(),
            // The lag of a topic that is not copied is unknown.
            lag_messages: match self.error {
                Some(_) => None,
                None => lags.iter().map(|lag| lag.lag_messages).sum(),
            },
            lag_seconds: lags.iter().map(|lag| lag.lag_seconds).max().unwrap_or(0),
            missed: lags.iter().map(|lag| lag.missed).sum(),
        }
    }
}

/// Returns a topic's queues in both clusters, creating the topic where it is missing.
async fn queues(
    clusters: &[Arc<Cluster>; 2],
    topic: &str,
) -> Result<[Vec<Queue>; 2], RemotingError> {
    let [one, other] = clusters;
    let (mut first, mut second) =
        tokio::try_join!(metadata::queues(one, topic), metadata::queues(other, topic))?;
    match (first.is_empty(), second.is_empty()) {
        (true, true) => {
            return Err(RemotingError::Permanent(format!(
                "topic {topic} exists in neither cluster"
            )));
        }
        (false, true) => second = metadata::create_mirror_topic(one, other, topic, &first).await?,
        (true, false) => first = metadata::create_mirror_topic(other, one, topic, &second).await?,
        (false, false) => {
            metadata::check_same_kind([(one, &first), (other, &second)], topic).await?
        }
    }
    Ok([first, second])
}

/// Returns a warning if the clusters map message groups to different queues. Message groups use
/// only the queues that a topic was created with.
async fn check_ordering(
    clusters: &[Arc<Cluster>; 2],
    topic: &str,
    queues: &[Vec<Queue>; 2],
) -> Result<Option<String>, RemotingError> {
    let first = metadata::message_group_queue_counts(&clusters[0], topic, &queues[0]).await?;
    let second = metadata::message_group_queue_counts(&clusters[1], topic, &queues[1]).await?;
    let differs = !first.is_empty() && !second.is_empty() && first != second;
    Ok(differs.then(|| {
        format!(
            "topic {topic} has message groups in {} queues in one cluster and in {} in the other, \
             so a switchover breaks their order: delete it in the cluster that applications do \
             not use, once the report shows nothing left to copy from there. The mirror recreates \
             and refills it",
            first.iter().sum::<u32>(),
            second.iter().sum::<u32>()
        )
    }))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::remoting::codes;
    use serde_json::json;

    use super::*;
    use crate::copy::fake::cluster;

    #[tokio::test]
    async fn mismatched_initial_queue_counts_are_reported() {
        // Each of the two brokers has two queues, so message groups use two queues unless
        // `raftmq.messageGroupQueueCount` says otherwise.
        let with = |attributes: serde_json::Value| {
            let settings = json!({ "attributes": attributes, "readQueueNums": 2 }).to_string();
            cluster(move |request| request.response(codes::SUCCESS).with_body(settings.clone()))
        };
        let topic_queues = ["a", "b"].map(|broker| Queue { broker: broker.to_owned(), id: 0 });
        let queues = [topic_queues.to_vec(), topic_queues.to_vec()];
        for (first, differs) in [("2", false), ("1", true)] {
            let grown = json!({ "message.type": "MIXED", "raftmq.messageGroupQueueCount": first });
            let clusters = [with(grown).await, with(json!({ "message.type": "MIXED" })).await];
            let warning = check_ordering(&clusters.map(Arc::new), "t", &queues).await.unwrap();
            assert_eq!(warning.is_some(), differs, "{warning:?}");
        }
    }

    #[test]
    fn the_lag_of_a_topic_that_is_not_copied_is_unknown() {
        let topic =
            MirroredTopic { error: Some("it was deleted".to_owned()), ..MirroredTopic::default() };
        assert_eq!(topic.report("t").there.lag_messages, None);
    }
}
