//! `raftmq migrate`: copies topics, consumer groups, messages and offsets from one cluster to
//! another.
//!
//! Both sides are accessed through the remoting protocol, so either can be RocketMQ or RaftMQ. Each
//! source queue is copied in order into one target queue. Every copy carries its source queue and
//! offset in a property, so a restarted migration resumes after the last copied message.

#[cfg(test)]
pub(super) mod fake;
pub(super) mod metadata;
pub(super) mod offsets;
mod pending;
pub(super) mod queue;
pub(super) mod retries;

use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use clap::Args;
use futures::future::join_all;
use futures::future::try_join_all;
use raftmq_client::remoting::Cluster;
use raftmq_client::remoting::RemotingError;
use serde::Serialize;
use tokio::task::JoinSet;

use self::queue::QueueCopier;
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::stop;

const AFTER_HELP: &str = "\
Examples:
  raftmq migrate --from rocketmq:9876 --to raftmq:9876               all topics, until stopped
  raftmq migrate --from rocketmq:9876 --to raftmq:9876 orders        one topic
  raftmq migrate --from raftmq:9876 --to rocketmq:9876 --once        migrate back, then exit

Move a topic's consumers first, then its producers: see docs/migrate-from-rocketmq.md.";

/// The interval between progress reports, each of which also copies the consumer offsets.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The number of consecutive reports with errors and no progress after which `--once` fails.
const STUCK_REPORTS_MAX: u32 = 12;

/// Copy topics, consumer groups, messages and offsets from RocketMQ to RaftMQ, or back.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct MigrateArgs {
    /// Name server of the source cluster
    #[arg(long, value_name = "HOST:PORT")]
    from: String,

    /// Name server of the target cluster, at its port for RocketMQ 4 clients
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9876")]
    to: String,

    /// Topics to copy [default: all]
    topics: Vec<String>,

    /// Exit once all messages and offsets are copied; fail after a minute of errors without
    /// progress
    #[arg(long)]
    once: bool,

    #[command(flatten)]
    output: OutputArgs,
}

/// The migration progress of one topic.
#[derive(Serialize)]
struct Report<'a> {
    topic: &'a str,
    /// The number of messages copied since this command started.
    copied: u64,
    /// The number of messages still to be copied, or `None` if unknown.
    left: Option<u64>,
    /// The number of consumer groups whose offsets are in sync, or that have already moved to the
    /// target.
    groups: usize,
    /// The error that blocks the copy, if any.
    trouble: Option<String>,
}

/// The migration of one topic, with a copier for each of its queues.
struct TopicCopy {
    name: String,
    /// The queue copiers, or the error that prevents copying the topic.
    queues: Result<Vec<Arc<QueueCopier>>, RemotingError>,
    /// The earliest time to retry after an error.
    retry_at: Instant,
}

/// The state of a running migration.
struct Migration {
    from: Arc<Cluster>,
    to: Arc<Cluster>,
    /// The topics to copy. Empty means all topics.
    selected_topics: Vec<String>,
    topics: Vec<TopicCopy>,
    tasks: JoinSet<()>,
}

pub async fn run(args: MigrateArgs) -> Result<(), Failure> {
    let stop = stop::requested()?;
    let (from, to) = (Arc::new(Cluster::new(args.from)), Arc::new(Cluster::new(args.to)));
    check_distinct(&from, &to).await?;
    try_join_all([&from, &to].map(|cluster| metadata::create_tools_group(cluster))).await?;
    let (topics, copying) = Default::default();
    let mut migration =
        Migration { from, to, selected_topics: args.topics, topics, tasks: copying };
    migration.discover().await?;
    if !migration.selected_topics.is_empty() {
        migration.check()?;
    }
    tokio::select! {
        reported = migration.report(args.once, args.output) => reported,
        () = stop => Ok(()),
    }
}

impl Migration {
    /// Starts copying new topics, consumer groups and dead-letter topics, and retries the topics
    /// that failed earlier.
    async fn discover(&mut self) -> Result<(), RemotingError> {
        self.topics.retain(|topic| topic.queues.is_ok() || Instant::now() < topic.retry_at);
        let (from, to) = (&self.from, &self.to);
        let mut names = match self.selected_topics.is_empty() {
            true => metadata::topics(from).await?,
            false => self.selected_topics.clone(),
        };
        names.retain(|name| self.topics.iter().all(|topic| topic.name != *name));
        let (dead_letters, names) =
            names.into_iter().partition(|name| metadata::is_dead_letter_topic(name));
        let mut new = prepare_all(from, to, names).await;
        // Create groups after topics, because a group that is older than a topic reads the topic
        // from the beginning.
        metadata::copy_groups(from, to).await?;
        // A dead-letter topic can exist only after its group exists.
        new.extend(prepare_all(from, to, dead_letters).await);
        for queue in new.iter().flat_map(|topic| &topic.queues).flatten() {
            self.tasks.spawn(queue.clone().run());
        }
        self.topics.extend(new);
        Ok(())
    }

    /// Fails if any topic cannot be copied.
    fn check(&mut self) -> Result<(), RemotingError> {
        let failed = self.topics.iter().position(|topic| topic.queues.is_err());
        failed.map_or(Ok(()), |index| self.topics.swap_remove(index).queues.map(drop))
    }

    async fn report(&mut self, once: bool, output: OutputArgs) -> Result<(), Failure> {
        let (mut copied_before, mut stuck_count) = (0, 0);
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let discovered = self.discover().await;
            if let Err(error) = &discovered {
                tracing::warn!(%error, "failed to copy new topics and groups");
            }
            let (from, to) = (&self.from, &self.to);
            let mut is_done = discovered.is_ok();
            let (mut copied, mut error_text) = (0, discovered.err().map(|error| error.to_string()));
            for topic in &self.topics {
                let report = topic.report(from, to).await;
                is_done &=
                    topic.queues.is_err() || report.left == Some(0) && report.trouble.is_none();
                output.report(&report, text)?;
                copied += report.copied;
                error_text =
                    error_text.or(report.trouble.map(|text| format!("{}: {text}", topic.name)));
            }
            // The count is informational, so errors are ignored.
            if let Ok(Some(waiting)) = pending::count(from).await {
                output.report(&waiting, pending::text)?;
            }
            if is_done && once {
                return Ok(self.check()?);
            }
            let is_stuck = error_text.is_some() && copied == copied_before;
            (copied_before, stuck_count) = (copied, if is_stuck { stuck_count + 1 } else { 0 });
            if let Some(error_text) =
                error_text.filter(|_| once && stuck_count >= STUCK_REPORTS_MAX)
            {
                return Err(RemotingError::Permanent(format!(
                    "the copy is not making progress: {error_text}"
                ))
                .into());
            }
        }
    }
}

async fn prepare_all(from: &Arc<Cluster>, to: &Arc<Cluster>, names: Vec<String>) -> Vec<TopicCopy> {
    let prepared = names.into_iter().map(|name| async move {
        let started_at = Instant::now();
        let queues = prepare(from, to, &name).await;
        // Back off in proportion to the cost: an attempt can scan 100,000 messages per queue for
        // the last copy.
        let retry_at = Instant::now() + started_at.elapsed() * 10;
        TopicCopy { name, queues, retry_at }
    });
    join_all(prepared).await
}

async fn prepare(
    from: &Arc<Cluster>,
    to: &Arc<Cluster>,
    topic: &str,
) -> Result<Vec<Arc<QueueCopier>>, RemotingError> {
    let pairs = metadata::copy_topic(from, to, topic).await?;
    let copy = |(source, target)| {
        Arc::new(QueueCopier::new(from.clone(), to.clone(), topic.to_owned(), source, target))
    };
    let queues: Vec<_> = pairs.into_iter().map(copy).collect();
    try_join_all(queues.iter().map(|queue| queue.resume())).await?;
    Ok(queues)
}

impl TopicCopy {
    async fn report(&self, from: &Arc<Cluster>, to: &Arc<Cluster>) -> Report<'_> {
        let topic = self.name.as_str();
        let queues = match &self.queues {
            Ok(queues) => queues,
            Err(error) => {
                let trouble = Some(error.to_string());
                return Report { topic, copied: 0, left: None, groups: 0, trouble };
            }
        };
        // Read the backlog before copying offsets, so that at the end both refer to the same
        // messages.
        let left = queues.iter().map(|queue| queue.remaining()).sum();
        let groups = match metadata::is_dead_letter_topic(topic) {
            true => Ok(0),
            false => offsets::copy(from, to, topic, queues).await,
        };
        let trouble = queues.iter().find_map(|queue| queue.last_error());
        let trouble = trouble.or(check_added_queues(from, topic, queues.len()).await);
        Report {
            topic,
            copied: queues.iter().map(|queue| queue.copied()).sum(),
            left,
            groups: groups.as_ref().map_or(0, |count| *count),
            trouble: trouble.or_else(|| groups.err().map(|error| error.to_string())),
        }
    }
}

/// Returns a remedy if the source topic has more queues than are being copied, because queues were
/// added or a broker came back.
async fn check_added_queues(from: &Cluster, topic: &str, copied: usize) -> Option<String> {
    // Ignore errors here, because the queue copiers report them.
    let count = from.queues(topic).await.ok()??.len();
    (count > copied).then(|| {
        format!(
            "the topic now has {count} queues, but only {copied} are copied: delete it in the \
             target cluster and restart the migration"
        )
    })
}

fn text(report: &Report<'_>) -> String {
    let Report { topic, copied, left, groups, trouble } = report;
    let left = left.map_or("?".to_owned(), |left| left.to_string());
    let trouble = trouble.as_ref().map_or(String::new(), |text| format!("; {text}"));
    format!("{topic}: {copied} copied, {left} left, offsets of {groups} groups{trouble}")
}

/// Returns a usage error if both clients reach the same cluster, which cannot be copied onto
/// itself.
pub(super) async fn check_distinct(from: &Cluster, to: &Cluster) -> Result<(), Failure> {
    let (from, to) = tokio::try_join!(from.masters(), to.masters())?;
    if from.iter().any(|master| to.contains(master)) {
        return Err(Failure::usage("both addresses lead to the same cluster")
            .hint("pass one name server from each of the two clusters"));
    }
    Ok(())
}
