//! Migrates topics from one cluster to another. Either cluster can be RocketMQ or RaftMQ.

pub mod acl;
pub mod broker_conf;
mod groups;
mod pending;
mod queue;
pub mod settings;
pub mod users;

use std::sync::Arc;
use std::time::Instant;

use futures::future::{join_all, try_join_all};
use raftmq_client::remoting::{Cluster, RemoteQueue, RemotingError};
use serde::Serialize;
use tokio::task::JoinSet;

pub use self::pending::PendingMessages;
use self::queue::MigratedQueue;
use super::queue::{CopyOptions, QueueCopier};
use super::retries::RetryQueues;
use super::{check_distinct, metadata};
use crate::Failure;

/// The migration progress of one topic.
#[derive(Serialize)]
pub struct Report<'a> {
    /// The name of the topic.
    pub topic: &'a str,
    /// The number of messages copied since this command started.
    pub copied: u64,
    /// The number of messages still to be copied, or `None` if unknown.
    pub left: Option<u64>,
    /// The number of retries that wait in the source until their consumer groups run only in the target.
    pub retries: u64,
    /// The number of consumer groups whose offsets were synchronized, or whose consumers already
    /// use the target cluster.
    pub groups: usize,
    /// The error that blocks the copy, if any.
    pub warnings: Option<String>,
}

impl Report<'_> {
    /// Returns whether the topic's queues and offsets are copied.
    pub fn has_caught_up(&self) -> bool {
        self.left == Some(0) && self.warnings.is_none()
    }
}

/// The progress of the whole migration.
#[derive(Serialize)]
pub struct Round<'a> {
    /// The progress of each topic.
    #[serde(skip)]
    pub topics: Vec<Report<'a>>,
    /// What the source has in addition.
    #[serde(flatten)]
    pub pending: PendingMessages,
    /// Whether the source owes no consumer group a message of these topics.
    pub is_complete: bool,
}

/// The migration of one topic.
struct TopicCopy {
    name: String,
    /// The queues, or the error that prevents copying the topic.
    queues: Result<Vec<Arc<MigratedQueue>>, RemotingError>,
    /// The earliest time to retry after an error.
    retry_at: Instant,
}

/// The state of a running migration. Dropping it aborts the copy tasks.
pub struct Migration {
    from: Arc<Cluster>,
    to: Arc<Cluster>,
    /// The topics to copy. Empty means all topics.
    selected_topics: Vec<String>,
    topics: Vec<TopicCopy>,
    tasks: JoinSet<()>,
    options: Arc<CopyOptions>,
    /// The consumer groups of the copied JMS queues and durable subscriptions.
    bound_groups: metadata::GroupSettings,
}

impl Migration {
    /// Starts copying `selected_topics`, or all topics if it is empty. Fails if a selected topic
    /// cannot be copied. `skipped` has the positions of the messages to leave out.
    pub async fn start(
        from: Cluster,
        to: Cluster,
        selected_topics: Vec<String>,
        skipped: Vec<String>,
    ) -> Result<Self, Failure> {
        check_distinct(&from, &to).await?;
        try_join_all([&from, &to].map(metadata::create_tools_group)).await?;
        let (_, is_to_raftmq) =
            tokio::try_join!(pending::is_raftmq(&from), pending::is_raftmq(&to))?;
        let from = Arc::new(from);
        let to = Arc::new(to);
        let mut migration = Self {
            from,
            to,
            selected_topics,
            topics: Vec::new(),
            tasks: JoinSet::new(),
            options: Arc::new(CopyOptions { is_to_raftmq, skipped: skipped.into_iter().collect() }),
            bound_groups: Default::default(),
        };
        migration.discover().await?;
        if !migration.selected_topics.is_empty() {
            migration.check()?;
        }
        Ok(migration)
    }

    /// Starts copying new topics, consumer groups and dead-letter topics, and retries the topics
    /// that failed earlier.
    pub async fn discover(&mut self) -> Result<(), RemotingError> {
        self.topics.retain(|topic| topic.queues.is_ok() || Instant::now() < topic.retry_at);
        let from = &self.from;
        let to = &self.to;
        let mut names = if self.selected_topics.is_empty() {
            metadata::topics(from).await?
        } else {
            self.selected_topics.clone()
        };
        if self.options.is_to_raftmq {
            // These groups come first, because a new JMS queue would get one with the default settings.
            self.bound_groups = copy_bound_groups(from, to, &names).await?;
        }
        names.retain(|name| self.topics.iter().all(|topic| topic.name != *name));
        let (dead_letters, names) =
            names.into_iter().partition(|name| metadata::is_dead_letter_topic(name));
        let mut new = prepare_all(from, to, names, &self.options).await;
        // Create groups after topics. In RaftMQ, a group that is older than a topic can start at
        // the beginning of that topic instead of at its configured start position.
        metadata::copy_groups(from, to).await?;
        // A dead-letter topic can exist only after its group exists.
        new.extend(prepare_all(from, to, dead_letters, &self.options).await);
        for queue in new.iter().flat_map(|topic| &topic.queues).flatten() {
            self.tasks.spawn(queue.clone().run());
        }
        self.topics.extend(new);
        Ok(())
    }

    /// Fails if any topic cannot be copied.
    pub fn check(&mut self) -> Result<(), RemotingError> {
        let failed = self.topics.iter().position(|topic| topic.queues.is_err());
        failed.map_or(Ok(()), |index| self.topics.swap_remove(index).queues.map(drop))
    }

    /// Copies the consumer offsets and the retries, and counts what the source still owes.
    pub async fn sync(&self) -> Result<Round<'_>, RemotingError> {
        // A pending message that becomes due meanwhile is counted in its queue.
        let pending = pending::count(&self.from).await?;
        let retry_queues = RetryQueues::list(&self.from).await?;
        let mut topics = Vec::new();
        for topic in &self.topics {
            topics.push(self.sync_topic(topic, &retry_queues).await);
        }
        let is_complete = pending.is_empty()
            && topics.iter().all(|topic| topic.has_caught_up() && topic.retries == 0);
        Ok(Round { topics, pending, is_complete })
    }

    /// Returns whether the copy of `topic` has started.
    pub fn is_started(&self, topic: &str) -> bool {
        !self.topics.iter().any(|copy| copy.queues.is_err() && copy.name == topic)
    }

    async fn sync_topic<'a>(&self, topic: &'a TopicCopy, retries: &RetryQueues) -> Report<'a> {
        let TopicCopy { name: topic, queues, .. } = topic;
        let queues = match queues {
            Ok(queues) => queues,
            Err(error) => {
                let warnings = Some(error.to_string());
                return Report { topic, copied: 0, left: None, retries: 0, groups: 0, warnings };
            }
        };
        // Read the backlog first, so that `left == 0` means that the offsets were copied after the
        // last message was.
        let left = try_join_all(queues.iter().map(|queue| queue.remaining())).await;
        let groups = if metadata::is_dead_letter_topic(topic) {
            Ok(Default::default())
        } else {
            groups::copy(&self.from, topic, queues, &self.bound_groups, retries).await
        };
        let warnings = queues.iter().find_map(|queue| queue.last_error());
        let warnings = warnings.or(check_added_queues(&self.from, topic, queues.len()).await);
        let error = left.as_ref().err().or(groups.as_ref().err());
        let warnings = warnings.or_else(|| error.map(ToString::to_string));
        let groups = groups.unwrap_or_default();
        Report {
            topic,
            copied: queues.iter().map(|queue| queue.copied()).sum(),
            left: left.ok().map(|counts| counts.into_iter().sum()),
            retries: groups.retries,
            groups: groups.count,
            warnings,
        }
    }
}

/// Creates the missing consumer groups of the JMS queues and durable subscriptions that read `topics`.
/// Returns the groups that both clusters have.
async fn copy_bound_groups(
    from: &Cluster,
    to: &Cluster,
    topics: &[String],
) -> Result<metadata::GroupSettings, RemotingError> {
    let topics = topics.iter().cloned().collect();
    let existing = metadata::bound_groups(to, &topics).await?;
    let mut copied = metadata::GroupSettings::new();
    for (name, settings) in metadata::bound_groups(from, &topics).await? {
        if existing.contains_key(&name) || metadata::copy_bound_group(to, &settings).await? {
            copied.insert(name, settings);
        }
    }
    Ok(copied)
}

async fn prepare_all(
    from: &Arc<Cluster>,
    to: &Arc<Cluster>,
    names: Vec<String>,
    options: &Arc<CopyOptions>,
) -> Vec<TopicCopy> {
    let prepared = names.into_iter().map(|name| async move {
        let started_at = Instant::now();
        let queues = prepare(from, to, &name, options).await;
        // Back off in proportion to the cost: an attempt can scan 100,000 messages per target queue
        // to find the last message that was already copied.
        let retry_at = Instant::now() + started_at.elapsed() * 10;
        TopicCopy { name, queues, retry_at }
    });
    join_all(prepared).await
}

async fn prepare(
    from: &Arc<Cluster>,
    to: &Arc<Cluster>,
    topic: &str,
    options: &Arc<CopyOptions>,
) -> Result<Vec<Arc<MigratedQueue>>, RemotingError> {
    let pairs = metadata::copy_topic(from, to, topic, options.is_to_raftmq).await?;
    let copy = |(source, target)| {
        let source = RemoteQueue::new(from, topic, source);
        let target = RemoteQueue::new(to, topic, target);
        Arc::new(MigratedQueue::new(QueueCopier::new(source, target, options)))
    };
    let queues: Vec<_> = pairs.into_iter().map(copy).collect();
    try_join_all(queues.iter().map(|queue| queue.resume())).await?;
    Ok(queues)
}

/// Returns an error message if the source topic now has more than `copied` queues, because queues
/// were added or a source broker that was down has returned.
async fn check_added_queues(from: &Cluster, topic: &str, copied: usize) -> Option<String> {
    // Ignore errors here, because the queue copiers report them.
    let Ok(Some(queues)) = from.queues(topic).await else { return None };
    let count = queues.len();
    (count > copied).then(|| {
        format!(
            "the topic now has {count} queues, but only {copied} are copied: delete it in the \
             target cluster and restart the migration"
        )
    })
}
