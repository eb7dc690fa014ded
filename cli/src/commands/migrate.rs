//! `raftmq migrate`: copies topics, consumer groups, messages and offsets from one cluster to
//! another.

use std::time::Duration;

use clap::Args;
use raftmq_client::remoting::Cluster;

use crate::copy::migrate::{Migration, PendingMessages, Report};
use crate::exit::Failure;
use crate::output;
use crate::output::OutputArgs;
use crate::stop;

const AFTER_HELP: &str = "\
Examples:
  raftmq migrate --from rocketmq:9876 --to raftmq:9876               all topics, until stopped
  raftmq migrate --from rocketmq:9876 --to raftmq:9876 orders        one topic
  raftmq migrate --from raftmq:9876 --to rocketmq:9876 --once        migrate back, then exit

Move a topic's consumers first, then its producers: see docs/guides/migrate.md.";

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

    /// Name server of the target cluster [default: --endpoint]
    #[arg(long, value_name = "HOST:PORT")]
    to: Option<String>,

    #[command(flatten)]
    endpoint: super::EndpointArgs,

    /// Topics to copy [default: all]
    topics: Vec<String>,

    /// Exit once all messages and offsets are copied; fail after a minute of errors without
    /// progress
    #[arg(long)]
    once: bool,

    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: MigrateArgs) -> Result<(), Failure> {
    let stop = stop::requested()?;
    let to = args.to.unwrap_or_else(|| args.endpoint.endpoints().join(","));
    let migration =
        Migration::start(Cluster::new(args.from), Cluster::new(to), args.topics).await?;
    tokio::select! {
        reported = report(migration, args.once, args.output) => reported,
        () = stop => Ok(()),
    }
}

/// Prints the progress periodically. With `once`, returns when the copy is complete or stuck.
async fn report(mut migration: Migration, once: bool, output: OutputArgs) -> Result<(), Failure> {
    let mut copied_before = 0;
    let mut stuck_count = 0;
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let discovered = migration.discover().await;
        if let Err(error) = &discovered {
            tracing::warn!(%error, "failed to copy new topics and groups");
        }
        let mut is_done = discovered.is_ok();
        let mut copied = 0;
        let mut error_text = discovered.err().map(|error| error.to_string());
        for topic in migration.topics() {
            let report = migration.sync(topic).await;
            is_done &= !topic.is_started() || report.left == Some(0) && report.warnings.is_none();
            output.report(&report, text)?;
            copied += report.copied;
            error_text = error_text
                .or(report.warnings.as_ref().map(|text| format!("{}: {text}", report.topic)));
        }
        // The count is informational, so errors are ignored.
        if let Ok(Some(pending)) = migration.pending().await {
            output.report(&pending, pending_text)?;
        }
        if is_done && once {
            return Ok(migration.check()?);
        }
        let is_stuck = error_text.is_some() && copied == copied_before;
        copied_before = copied;
        stuck_count = if is_stuck { stuck_count + 1 } else { 0 };
        if let Some(error_text) = error_text.filter(|_| once && stuck_count >= STUCK_REPORTS_MAX) {
            return Err(Failure::failed(format!("the copy is not making progress: {error_text}")));
        }
    }
}

fn text(report: &Report<'_>) -> String {
    let Report { topic, copied, left, groups, warnings } = report;
    let left = left.map_or("?".to_owned(), |left| left.to_string());
    let warnings = warnings.as_ref().map_or(String::new(), |text| format!("; {text}"));
    let line = format!(
        "{topic}: {copied} copied, {left} left, offsets of {}{warnings}",
        output::plural(groups, "group")
    );
    output::lines([line])
}

fn pending_text(pending: &PendingMessages) -> String {
    let PendingMessages { delayed, transactions } = pending;
    format!("pending at the source: {delayed} delayed messages, {transactions} half messages")
}
