//! `raftmq mirror`: keeps the messages, topics, consumer groups and offsets of two RaftMQ clusters
//! in sync.

use std::time::{Duration, Instant};

use clap::Args;
use raftmq_client::remoting::Cluster;
use raftmq_ops::copy::mirror::{Mirror, Report};
use serde_json::json;

use crate::exit::Failure;
use crate::output;
use crate::output::OutputArgs;
use crate::{parse, stop};

const AFTER_HELP: &str = "\
Examples:
  raftmq mirror east:9876 west:9876                    all topics, until stopped
  raftmq mirror east:9876 west:9876 orders payments    two topics

To switch over, move the clients to the other cluster: see docs/guides/mirror.md.";

/// The features that are not mirrored, printed at startup. Keep the list in sync with
/// `docs/guides/mirror.md`.
const NOT_COPIED: &str = "compacted topics, lite topics, dead letters, users, policies, rate limits, retention, backoff, topic permissions and pauses";

/// Discovery of new topics, queues and groups runs once per this many reports, and at least once
/// per `DISCOVERY_INTERVAL_MAX`.
const REPORTS_PER_DISCOVERY: u32 = 12;
const DISCOVERY_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Mirror two RaftMQ clusters in both directions: messages, topics, consumer groups and offsets.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct MirrorArgs {
    /// Name server of the first cluster
    #[arg(value_name = "HOST:PORT")]
    one: String,

    /// Name server of the second cluster [default: --endpoint]
    #[arg(value_name = "HOST:PORT")]
    other: Option<String>,

    #[command(flatten)]
    endpoint: super::EndpointArgs,

    /// Topics to mirror [default: all]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,

    /// Interval between progress reports, and between copies of the consumer offsets
    #[arg(long, default_value = "5s", value_parser = parse::interval, value_name = "DURATION")]
    interval: Duration,

    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(args: MirrorArgs) -> Result<(), Failure> {
    let stop = stop::requested()?;
    tokio::select! {
        result = mirror(args) => result,
        () = stop => Ok(()),
    }
}

async fn mirror(args: MirrorArgs) -> Result<(), Failure> {
    let MirrorArgs { one, mut other, endpoint, mut topics, interval, output } = args;
    // The second argument is a topic unless it ends with a port. A topic name may contain colons.
    let has_port =
        |text: &str| text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if let Some(topic) = other.take_if(|argument| !argument.split(',').any(has_port)) {
        topics.push(topic);
    }
    let other = other.unwrap_or_else(|| endpoint.endpoints().join(","));
    let mut mirror =
        Mirror::start([one, other].map(Cluster::new), topics.into_iter().collect()).await?;
    report_exclusions(&mirror, output)?;
    let discovery_interval =
        interval.saturating_mul(REPORTS_PER_DISCOVERY).min(DISCOVERY_INTERVAL_MAX);
    let mut last_discovery = Instant::now();
    loop {
        tokio::time::sleep(interval).await;
        if last_discovery.elapsed() >= discovery_interval {
            last_discovery = Instant::now();
            if let Err(error) = mirror.discover().await {
                tracing::warn!(%error, "failed to discover new topics and groups");
            }
        }
        report(&mirror, output).await?;
    }
}

/// Prints the features that are never mirrored, and the topics that cannot be mirrored completely.
fn report_exclusions(mirror: &Mirror, output: OutputArgs) -> Result<(), Failure> {
    let topics = mirror.excluded_topics();
    output.report(&json!({ "not_copied": NOT_COPIED, "topics_left_out": topics }), |_| {
        let names = if topics.is_empty() { "none".to_owned() } else { topics.join(", ") };
        output::lines([format!("not copied: {NOT_COPIED}; topics left out: {names}")])
    })
}

async fn report(mirror: &Mirror, output: OutputArgs) -> Result<(), Failure> {
    let error_text = mirror.sync_offsets().await.err().map(|error| error.to_string());
    for report in mirror.reports() {
        output.report(&report, text)?;
    }
    let groups = mirror.group_count();
    output.report(&json!({ "groups": groups, "warnings": error_text }), |_| {
        output::lines([format!(
            "offsets of {}{}",
            output::plural(groups, "group"),
            error_suffix(&error_text)
        )])
    })
}

fn text(report: &Report<'_>) -> String {
    let Report { topic, there, back, warnings } = report;
    let [there, back] = [there, back].map(|lag| {
        let left = lag.lag_messages.map_or("?".to_owned(), |left| left.to_string());
        let mut text = format!("{} copied, {left} left", lag.copied);
        if lag.lag_seconds > 0 {
            text += &format!(", {} s old", lag.lag_seconds);
        }
        if lag.missed > 0 {
            text += &format!(", {} missed", lag.missed);
        }
        text
    });
    output::lines([format!("{topic}: {there}; back: {back}{}", error_suffix(warnings))])
}

fn error_suffix(error: &Option<String>) -> String {
    error.as_ref().map_or(String::new(), |text| format!("; {text}"))
}
