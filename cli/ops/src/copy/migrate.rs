//! Migrates topics from one cluster to another. Either cluster can be RocketMQ or RaftMQ.

pub mod acl;
mod groups;
mod pending;
mod queue;
pub mod settings;

use std::sync::Arc;
use std::time::Instant;

use futures::future::{join_all, try_join_all};
use raftmq_client::remoting::{Cluster, RemoteQueue, RemotingError};
use serde::Serialize;
use tokio::task::JoinSet;

pub use self::pending::PendingMessages;
use self::queue::MigratedQueue;
use super::queue::QueueCopier;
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
    /// The number of consumer groups whose offsets were synchronized, or whose consumers already
    /// use the target cluster.
    pub groups: usize,
    /// The error that blocks the copy, if any.
    pub warnings: Option<String>,
}

/// The migration of one topic.
pub struct TopicCopy {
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
    /// Whether the target is a RaftMQ cluster, which accepts the messages and groups of JMS clients.
    accepts_jms: bool,
    /// The consumer groups of the copied JMS queues and durable subscriptions.
    bound_groups: metadata::GroupSettings,
}

impl Migration {
    /// Starts copying `selected_topics`, or all topics if it is empty. Fails if a selected topic
    /// cannot be copied.
    pub async fn start(
        from: Cluster,
        to: Cluster,
        selected_topics: Vec<String>,
    ) -> Result<Self, Failure> {
        check_distinct(&from, &to).await?;
        try_join_all([&from, &to].map(metadata::create_tools_group)).await?;
        let accepts_jms = pending::is_raftmq(&to).await?;
        let from = Arc::new(from);
        let to = Arc::new(to);
        let mut migration = Self {
            from,
            to,
            selected_topics,
            topics: Vec::new(),
            tasks: JoinSet::new(),
            accepts_jms,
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
        if self.accepts_jms {
            // These groups come first, because a new JMS queue would get one with the default settings.
            self.bound_groups = copy_bound_groups(from, to, &names).await?;
        }
        names.retain(|name| self.topics.iter().all(|topic| topic.name != *name));
        let (dead_letters, names) =
            names.into_iter().partition(|name| metadata::is_dead_letter_topic(name));
        let mut new = prepare_all(from, to, names, self.accepts_jms).await;
        // Create groups after topics. In RaftMQ, a group that is older than a topic can start at
        // the beginning of that topic instead of at its configured start position.
        metadata::copy_groups(from, to).await?;
        // A dead-letter topic can exist only after its group exists.
        new.extend(prepare_all(from, to, dead_letters, self.accepts_jms).await);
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

    /// Returns the topics that are being migrated.
    pub fn topics(&self) -> &[TopicCopy] {
        &self.topics
    }

    /// Copies the consumer offsets of `topic`, and returns its progress.
    pub async fn sync<'a>(&self, topic: &'a TopicCopy) -> Report<'a> {
        let TopicCopy { name: topic, queues, .. } = topic;
        let queues = match queues {
            Ok(queues) => queues,
            Err(error) => {
                let warnings = Some(error.to_string());
                return Report { topic, copied: 0, left: None, groups: 0, warnings };
            }
        };
        // Read the backlog first, so that `left == 0` means that the offsets were copied after the
        // last message was.
        let left = queues.iter().map(|queue| queue.remaining()).sum();
        let groups = if metadata::is_dead_letter_topic(topic) {
            Ok(0)
        } else {
            groups::copy(&self.from, topic, queues, &self.bound_groups).await
        };
        let warnings = queues.iter().find_map(|queue| queue.last_error());
        let warnings = warnings.or(check_added_queues(&self.from, topic, queues.len()).await);
        Report {
            topic,
            copied: queues.iter().map(|queue| queue.copied()).sum(),
            left,
            groups: groups.as_ref().map_or(0, |count| *count),
            warnings: warnings.or_else(|| groups.err().map(|error| error.to_string())),
        }
    }

    /// Counts the delayed and half messages at the source. Returns `None` for a RaftMQ source.
    pub async fn pending(&self) -> Result<Option<PendingMessages>, RemotingError> {
        pending::count(&self.from).await
    }
}

impl TopicCopy {
    /// Returns whether the copy of the topic has started.
    pub fn is_started(&self) -> bool {
        self.queues.is_ok()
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
    keeps_extensions: bool,
) -> Vec<TopicCopy> {
    let prepared = names.into_iter().map(|name| async move {
        let started_at = Instant::now();
        let queues = prepare(from, to, &name, keeps_extensions).await;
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
    keeps_extensions: bool,
) -> Result<Vec<Arc<MigratedQueue>>, RemotingError> {
    let pairs = metadata::copy_topic(from, to, topic).await?;
    let copy = |(source, target)| {
        let source = RemoteQueue::new(from, topic, source);
        let target = RemoteQueue::new(to, topic, target);
        Arc::new(MigratedQueue::new(
            QueueCopier::new(source, target).keeping_extensions(keeps_extensions),
        ))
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
