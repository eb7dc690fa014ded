//! `raftmq mirror`: keeps the messages, topics, consumer groups and offsets of two RaftMQ clusters
//! in sync.
//!
//! The mirror runs the queue copier of `raftmq migrate` in both directions. Each copy is marked
//! with the id of its source topic and is never copied back. One task per queue pair copies
//! messages, and the main loop periodically discovers topics, copies consumer offsets and reports
//! the lag.

mod groups;
mod pair;
mod stretches;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use clap::Args;
use futures::future::join_all;
use raftmq_client::remoting::CallError;
use raftmq_client::remoting::Cluster;
use raftmq_client::remoting::Queue;
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;

use self::pair::Lag;
use self::pair::Pair;
use super::migrate::settings;
use crate::commands::migrate::check_distinct;
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::quantity;
use crate::stop;

const AFTER_HELP: &str = "\
Examples:
  raftmq mirror east:9876 west:9876                    all topics, until stopped
  raftmq mirror east:9876 west:9876 orders payments    two topics

To switch over, move the clients to the other cluster: see docs/mirror.md.";

/// The features that are not mirrored, printed at startup. Keep the list in sync with
/// `docs/mirror.md`.
const NOT_COPIED: &str = "compacted topics, lite topics, dead letters, users, policies, rate limits, retention and backoff";

/// Discovery of new topics, queues and groups runs once per this many reports, and at least once
/// per `LOOK_INTERVAL_MAX`.
const REPORTS_OF_A_LOOK: u32 = 12;
const LOOK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Mirror two RaftMQ clusters in both directions: messages, topics, consumer groups and offsets.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct MirrorArgs {
    /// Name server of the first cluster, at its port for RocketMQ 4 clients
    #[arg(value_name = "HOST:PORT")]
    one: String,

    /// Name server of the second cluster, at its port for RocketMQ 4 clients
    #[arg(value_name = "HOST:PORT")]
    other: String,

    /// Topics to mirror [default: all]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,

    /// Interval between progress reports, and between copies of the consumer offsets
    #[arg(long, default_value = "5s", value_parser = quantity::interval, value_name = "DURATION")]
    interval: Duration,

    #[command(flatten)]
    output: OutputArgs,
}

/// The mirroring progress of one topic.
#[derive(Serialize)]
struct Report<'a> {
    topic: &'a str,
    /// The lag from the first cluster to the second.
    there: Lag,
    back: Lag,
    /// The error or warning for this topic, if any.
    trouble: Option<String>,
}

/// A mirrored topic and its copy tasks. Dropping it aborts the tasks.
#[derive(Default)]
struct Topic {
    /// The queue pairs. Empty if the topic cannot be mirrored.
    pairs: Vec<Arc<Pair>>,
    copying: JoinSet<()>,
    /// The reason why the topic, or some of its queues, cannot be mirrored.
    refused: Option<String>,
    /// The reason why a switchover would reorder message groups. The topic is still mirrored,
    /// because it may not use message groups.
    disorder: Option<String>,
}

struct Mirror {
    clusters: [Arc<Cluster>; 2],
    /// The topics to mirror. Empty means all topics.
    chosen: BTreeSet<String>,
    topics: BTreeMap<String, Topic>,
    groups: BTreeSet<String>,
}

pub async fn run(args: MirrorArgs) -> Result<(), Failure> {
    let stop = stop::requested()?;
    let clusters = [args.one, args.other].map(|address| Arc::new(Cluster::new(address)));
    let chosen = args.topics.into_iter().collect();
    let (topics, groups) = Default::default();
    let mut mirror = Mirror { clusters, chosen, topics, groups };
    tokio::select! {
        ended = mirror.run(args.interval, args.output) => ended,
        () = stop => Ok(()),
    }
}

impl Mirror {
    async fn run(&mut self, interval: Duration, output: OutputArgs) -> Result<(), Failure> {
        check_distinct(&self.clusters[0], &self.clusters[1]).await?;
        self.look().await?;
        self.report_left_out(output)?;
        let look_interval = interval.saturating_mul(REPORTS_OF_A_LOOK).min(LOOK_INTERVAL_MAX);
        let mut looked = Instant::now();
        loop {
            tokio::time::sleep(interval).await;
            if looked.elapsed() >= look_interval {
                looked = Instant::now();
                if let Err(error) = self.look().await {
                    tracing::warn!(%error, "failed to discover new topics and groups");
                }
            }
            self.report(output).await?;
        }
    }

    /// Finds topics and consumer groups that exist in only one cluster, and creates them in the
    /// other.
    async fn look(&mut self) -> Result<(), CallError> {
        let [one, other] = &self.clusters;
        let mut names = self.chosen.clone();
        if names.is_empty() {
            let (here, there) = tokio::try_join!(settings::topics(one), settings::topics(other))?;
            names.extend(here.into_iter().chain(there));
            names.retain(|name| !settings::holds_dead_letters(name));
        }
        // Forget topics that were deleted in both clusters, and failed topics so that they are
        // retried.
        self.topics.retain(|name, topic| names.contains(name) && !topic.pairs.is_empty());
        let (here, there) =
            tokio::try_join!(settings::queues_of_all(one), settings::queues_of_all(other))?;
        let queues = [here, there];
        for (name, topic) in &mut self.topics {
            topic.look(&self.clusters, name, &queues);
        }
        names.retain(|name| !self.topics.contains_key(name));
        let begun = join_all(names.iter().map(|name| Topic::begin(&self.clusters, name))).await;
        self.topics.extend(names.into_iter().zip(begun));
        settings::copy_groups(one, other).await?;
        settings::copy_groups(other, one).await?;
        let groups = settings::groups_of_applications(one).await?;
        self.groups = groups.into_iter().map(|(name, _)| name).collect();
        Ok(())
    }

    /// Prints the features and topics that the other cluster will lack after a switchover.
    fn report_left_out(&self, output: OutputArgs) -> Result<(), Failure> {
        let topics = self.topics.iter().filter(|(_, topic)| topic.refused.is_some());
        let topics = Vec::from_iter(topics.map(|(name, _)| name.as_str()));
        output.report(&json!({ "not_copied": NOT_COPIED, "topics_left_out": topics }), |_| {
            let names = if topics.is_empty() { "none".to_owned() } else { topics.join(", ") };
            format!("not copied: {NOT_COPIED}; topics left out: {names}")
        })
    }

    async fn report(&self, output: OutputArgs) -> Result<(), Failure> {
        let pairs = self.topics.values().flat_map(|topic| &topic.pairs);
        join_all(pairs.map(|pair| pair.compare())).await;
        let copied = groups::copy_all(&self.clusters, &self.groups, &self.topics).await;
        for (name, topic) in &self.topics {
            output.report(&topic.report(name), text)?;
        }
        let (groups, trouble) = (self.groups.len(), copied.err().map(|error| error.to_string()));
        output.report(&json!({ "groups": groups, "trouble": trouble }), |_| {
            format!("offsets of {groups} groups{}", trouble_text(&trouble))
        })
    }
}

impl Topic {
    async fn begin(clusters: &[Arc<Cluster>; 2], name: &str) -> Self {
        let mut topic = Self::default();
        let found = async {
            let queues = queues(clusters, name).await?;
            topic.disorder = disorder(clusters, name, &queues).await?;
            Ok::<_, CallError>(queues)
        };
        let found = found.await;
        match found {
            Ok(queues) => topic.copy(clusters, name, queues),
            Err(error) => topic.refused = Some(error.to_string()),
        }
        topic
    }

    fn copy(&mut self, clusters: &[Arc<Cluster>; 2], name: &str, queues: [Vec<Queue>; 2]) {
        let [here, there] = queues;
        for (here, there) in here.into_iter().zip(there) {
            let pair = Arc::new(Pair::new(clusters.clone(), name.to_owned(), [here, there]));
            self.copying.spawn(pair.clone().run());
            self.pairs.push(pair);
        }
    }

    /// Starts copying newly added queues. A topic that was deleted in one cluster is recreated only
    /// by the next discovery, which leaves time to delete it in the other cluster too.
    fn look(
        &mut self,
        clusters: &[Arc<Cluster>; 2],
        name: &str,
        queues: &[HashMap<String, Vec<Queue>>; 2],
    ) {
        if self.copying.try_join_next().is_some() {
            let text = format!(
                "topic {name} was deleted in one cluster: it will be recreated there unless you \
                 also delete it in the other cluster"
            );
            *self = Self { refused: Some(text), ..Self::default() };
            return;
        }
        let [here, there] = [0, 1].map(|at| {
            let copied = BTreeSet::from_iter(self.pairs.iter().map(|pair| &pair.queues[at]));
            let queues = queues[at].get(name).into_iter().flatten();
            Vec::from_iter(queues.filter(|queue| !copied.contains(queue)).cloned())
        });
        let is_same = ids(&here) == ids(&there);
        self.refused = (!is_same).then(|| {
            format!(
                "topic {name} has {} new queues in one cluster and {} in the other, which are not \
                 copied: set the same number in both with `raftmq topic update {} --queues N`",
                here.len(),
                there.len(),
                raftmq_proto::names::quoted(name)
            )
        });
        if is_same {
            self.copy(clusters, name, [here, there]);
        }
    }

    fn report<'a>(&self, name: &'a str) -> Report<'a> {
        let trouble = self.pairs.iter().find_map(|pair| pair.trouble());
        Report {
            topic: name,
            there: self.lag(0),
            back: self.lag(1),
            trouble: trouble.or_else(|| self.refused.clone()).or_else(|| self.disorder.clone()),
        }
    }

    fn lag(&self, way: usize) -> Lag {
        let lags = Vec::from_iter(self.pairs.iter().map(|pair| pair.lag(way)));
        Lag {
            copied: lags.iter().map(|lag| lag.copied).sum(),
            // The lag of a topic that is not copied is unknown.
            lag_messages: match self.refused {
                Some(_) => None,
                None => lags.iter().map(|lag| lag.lag_messages).sum(),
            },
            lag_seconds: lags.iter().map(|lag| lag.lag_seconds).max().unwrap_or(0),
            missed: lags.iter().map(|lag| lag.missed).sum(),
        }
    }
}

/// Returns a topic's queues in both clusters, creating the topic where it is missing.
async fn queues(clusters: &[Arc<Cluster>; 2], topic: &str) -> Result<[Vec<Queue>; 2], CallError> {
    let [one, other] = clusters;
    let (mut here, mut there) =
        tokio::try_join!(settings::queues(one, topic), settings::queues(other, topic))?;
    match (here.is_empty(), there.is_empty()) {
        (true, true) => {
            return Err(CallError::Impossible(format!("topic {topic} exists in neither cluster")));
        }
        (false, true) => there = settings::make_topic(one, other, topic, &here).await?,
        (true, false) => here = settings::make_topic(other, one, topic, &there).await?,
        (false, false) => (),
    }
    if ids(&here) != ids(&there) {
        return Err(CallError::Impossible(format!(
            "topic {topic} has {} queues in one cluster and {} in the other, or is spread over a \
             different number of broker groups: add the missing queues or broker groups. \
             Alternatively, let its consumers read it to the end in one cluster, and only then \
             delete it there; the mirror recreates and refills it",
            here.len(),
            there.len()
        )));
    }
    Ok([here, there])
}

/// Returns a warning if the clusters map message groups to different queues. Message groups use
/// only the queues that a topic was created with.
async fn disorder(
    clusters: &[Arc<Cluster>; 2],
    topic: &str,
    queues: &[Vec<Queue>; 2],
) -> Result<Option<String>, CallError> {
    let here = settings::message_group_queue_counts(&clusters[0], topic, &queues[0]).await?;
    let there = settings::message_group_queue_counts(&clusters[1], topic, &queues[1]).await?;
    let differs = !here.is_empty() && !there.is_empty() && here != there;
    Ok(differs.then(|| {
        format!(
            "topic {topic} has message groups in {} queues in one cluster and in {} in the other, \
             so a switchover breaks their order: delete it in the cluster that applications do \
             not use, once the report shows nothing left to copy from there. The mirror recreates \
             and refills it",
            here.iter().sum::<u32>(),
            there.iter().sum::<u32>()
        )
    }))
}

/// Returns the queue ids, which must match in both clusters because the queue count determines each
/// message group's queue.
fn ids(queues: &[Queue]) -> Vec<u32> {
    queues.iter().map(|queue| queue.id).collect()
}

fn text(report: &Report<'_>) -> String {
    let Report { topic, there, back, trouble } = report;
    let [there, back] = [there, back].map(|lag| {
        let left = lag.lag_messages.map_or("?".to_owned(), |left| left.to_string());
        let age = if lag.lag_seconds > 0 {
            format!(", {} s old", lag.lag_seconds)
        } else {
            String::new()
        };
        let missed =
            if lag.missed > 0 { format!(", {} missed", lag.missed) } else { String::new() };
        format!("{} copied, {left} left{age}{missed}", lag.copied)
    });
    format!("{topic}: {there}; back: {back}{}", trouble_text(trouble))
}

fn trouble_text(trouble: &Option<String>) -> String {
    trouble.as_ref().map_or(String::new(), |text| format!("; {text}"))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::remoting::codes;

    use super::*;
    use crate::commands::migrate::fake::cluster;

    #[tokio::test]
    async fn a_topic_that_began_with_fewer_queues_in_one_cluster_is_reported() {
        // Both brokers have two queues.
        let with = |attributes: serde_json::Value| {
            let settings = json!({ "attributes": attributes, "readQueueNums": 2 }).to_string();
            cluster(move |request| request.response(codes::SUCCESS).with_body(settings.clone()))
        };
        let some = ["a", "b"].map(|broker| Queue { broker: broker.to_owned(), id: 0 });
        let queues = [some.to_vec(), some.to_vec()];
        for (first, differs) in [("4", false), ("1", true)] {
            let grown = json!({ "message.type": "MIXED", "raftmq.messageGroupQueueCount": first });
            let clusters = [with(grown).await, with(json!({ "message.type": "MIXED" })).await];
            let told = disorder(&clusters.map(Arc::new), "t", &queues).await.unwrap();
            assert_eq!(told.is_some(), differs, "{told:?}");
        }
    }

    #[test]
    fn the_lag_of_a_topic_that_is_not_copied_is_unknown() {
        let topic = Topic { refused: Some("it was deleted".to_owned()), ..Topic::default() };
        assert_eq!(topic.report("t").there.lag_messages, None);
    }
}
