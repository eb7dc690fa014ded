//! `raftmq dlq redrive` and `raftmq dlq purge`: process a dead-letter queue page by page.
//!
//! Messages that are dead-lettered while the command runs are not processed. Otherwise a redriven
//! message that fails again would loop forever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use raftmq_client::{Admin, AdminError};
use raftmq_ops::impact::missing_text;
use raftmq_proto::names::dead_letter_topic;
use raftmq_proto::raftmq::{
    DeadLettersRequest, DeadLettersResponse, DescribeTopicRequest, DescribeTopicResponse,
    MissingBrokerGroup, QueueRange,
};
use raftmq_proto::rpc;
use raftmq_proto::v2::{FilterExpression, FilterType};
use tracing::warn;

use super::check_group;
use crate::confirm::ConfirmArgs;
use crate::exit::{Exit, Failure};
use crate::output::OutputArgs;
use crate::progress::Progress;
use crate::{parse, stop};

/// The maximum number of dead letters scanned per request.
const PAGE_MAX: u32 = 1000;
/// The number of pages into which one second's worth of `--rate` is split, to keep bursts small.
const PAGES_PER_S: u32 = 10;
/// The time for which a page is retried after its first failure. It covers an election.
const RETRY_PERIOD: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Args)]
pub struct SweepArgs {
    /// Consumer group whose dead letters are processed
    group: String,

    /// Only dead letters that were originally sent to this topic
    #[arg(long)]
    topic: Option<String>,

    /// Only dead letters with one of these tags, such as 'a || b'
    #[arg(long, value_name = "TAGS")]
    filter: Option<String>,

    /// Only dead letters that match this SQL92 filter, such as "region = 'eu' AND size > 3"
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "filter")]
    sql: Option<String>,

    /// Only the dead letters at these offsets, as shown by `dlq peek`, such as 3,7; with several
    /// broker groups, such as broker-a:3,broker-b:7
    #[arg(long, value_delimiter = ',', value_parser = parse_offset, value_name = "OFFSETS")]
    offset: Vec<(String, u64)>,

    /// Maximum number of messages per second, such as 100/s [default: no limit]
    #[arg(long, value_parser = parse::rate, value_name = "RATE")]
    rate: Option<u32>,

    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Parses `OFFSET` or `BROKER_GROUP:OFFSET`.
fn parse_offset(text: &str) -> Result<(String, u64), Failure> {
    let (broker_group, offset) = text.rsplit_once(':').unwrap_or(("", text));
    let offset =
        offset.parse().map_err(|_| Failure::usage("expected OFFSET or BROKER_GROUP:OFFSET"))?;
    Ok((broker_group.to_owned(), offset))
}

/// The action applied to the selected dead letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepAction {
    Redrive,
    Purge,
}

impl SweepAction {
    /// Processes one page, and retries a change across a failover. That is safe, because the entry
    /// that redrives a dead letter also removes it.
    async fn process_page(
        self,
        admin: &Admin,
        request: DeadLettersRequest,
    ) -> Result<DeadLettersResponse, AdminError> {
        use AdminError::{Unavailable, Unknown, Unreachable};
        let mut first_failure = None;
        loop {
            let page = request.clone();
            let result = match self {
                SweepAction::Redrive => admin.call(page, rpc::REDRIVE_DEAD_LETTERS).await,
                SweepAction::Purge => admin.call(page, rpc::PURGE_DEAD_LETTERS).await,
            };
            let Err(error @ (Unavailable(_) | Unknown { .. } | Unreachable(_))) = &result else {
                return result;
            };
            if !request.execute
                || first_failure.is_some_and(|at: Instant| at.elapsed() >= RETRY_PERIOD)
            {
                return result;
            }
            if first_failure.is_none() {
                warn!(%error, "retrying a failed batch; the reported total may be too low");
                first_failure = Some(Instant::now());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn past_participle(self) -> &'static str {
        match self {
            SweepAction::Redrive => "sent back",
            SweepAction::Purge => "removed",
        }
    }

    /// Returns the failure of a command that `error` has ended after it has processed `swept`.
    fn interrupted(self, swept: &DeadLettersResponse, error: impl Into<Failure>) -> Failure {
        let failure = error.into();
        match (swept.executed, swept.done_count) {
            (true, done @ 1..) => failure.hint(format!(
                "{} {} so far; run the same command again to continue",
                crate::output::plural(done, "dead letter"),
                self.past_participle()
            )),
            _ => failure,
        }
    }
}

pub(crate) async fn run(
    action: SweepAction,
    args: SweepArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    // The preview and the change use the same end offsets, however long the confirmation takes.
    let request = DescribeTopicRequest { name: dead_letter_topic(&args.group), local: false };
    let topic = match admin.call(request, rpc::DESCRIBE_TOPIC).await {
        Ok(topic) => Some(topic),
        // The dead-letter topic is created only with the first dead letter.
        Err(error) if error.is_not_found() => {
            check_group(admin, &args.group).await.map(|()| None)?
        }
        Err(error) => return Err(error.into()),
    };
    if !args.confirm.execute {
        let preview = sweep_cluster(action, &args, topic.as_ref(), admin, output, false).await?;
        let question = match action {
            SweepAction::Redrive => "Deliver them to this consumer group again?",
            SweepAction::Purge => "Delete them permanently?",
        };
        args.confirm.confirm_response(
            output,
            &preview,
            text(action, &args.group, &preview),
            question,
        )?;
    }
    let swept = sweep_cluster(action, &args, topic.as_ref(), admin, output, true).await?;
    output.print_response(&swept, |swept| text(action, &args.group, swept))?;
    Failure::check_complete(&swept.missing_broker_groups)
}

/// Processes the dead letters in all selected broker groups, or only counts them unless `execute`.
/// Returns the sum of the responses to all pages.
async fn sweep_cluster(
    action: SweepAction,
    args: &SweepArgs,
    topic: Option<&DescribeTopicResponse>,
    admin: &Admin,
    output: OutputArgs,
    execute: bool,
) -> Result<DeadLettersResponse, Failure> {
    let mut swept = DeadLettersResponse { executed: execute, ..Default::default() };
    let rate = if execute { args.rate } else { None };
    let mut throttle = Throttle::new(rate);
    if execute {
        throttle.signal = stop::requested()?.boxed().shared();
    }
    let Some(described) = topic else { return Ok(swept) };
    // Queues name their broker group only if the request has covered several.
    let covers_several = described.queues.iter().any(|queue| !queue.broker_group.is_empty());
    let mut selected = BTreeMap::<&str, BTreeSet<u64>>::new();
    for (broker_group, offset) in &args.offset {
        selected.entry(broker_group).or_default().insert(*offset);
    }
    if selected.contains_key("") && covers_several {
        return Err(Failure::usage(
            "offsets are per broker group; write --offset BROKER_GROUP:OFFSET, or add --broker-group",
        ));
    }
    if let Some(scope) = admin.broker_group()
        && let Some(other) = selected.keys().find(|name| !name.is_empty() && **name != scope)
    {
        return Err(Failure::usage(format!(
            "--offset names broker group {other}, but --broker-group is {scope}; remove one of them"
        )));
    }
    let mut parts: Vec<_> =
        selected.iter().map(|(name, offsets)| (*name, Selection::Offsets(offsets))).collect();
    if parts.is_empty() {
        swept.missing_broker_groups.clone_from(&described.missing_broker_groups);
        let all = described.queues.iter();
        parts.extend(all.map(|queue| (&*queue.broker_group, Selection::All(queue))));
    }
    let mut unknown_error = None;
    for (broker_group, selection) in parts {
        let admin = admin.for_listed_group(broker_group);
        let result = match selection {
            Selection::All(queue) => {
                sweep(action, &admin, queue, args, &throttle, output, &mut swept).await
            }
            Selection::Offsets(offsets) => {
                sweep_offsets(action, &admin, offsets, args, &throttle, &mut swept).await
            }
        };
        if result.is_ok() && throttle.signal.peek().is_some() {
            let text = "the command was cancelled";
            return Err(action.interrupted(&swept, Failure::new(Exit::Failed, text)));
        }
        match result {
            // The broker group of an offset may be misspelled.
            Err(error) if error.is_not_found() && !selected.is_empty() => {
                return Err(action.interrupted(&swept, error));
            }
            Ok(()) => (),
            // A consumer group's dead letters outlive it, so another broker group may still know it.
            Err(error) if error.is_not_found() => unknown_error = Some(error),
            // Any broker group would reject the request, for example for its filter.
            Err(error @ AdminError::Rejected { .. }) if swept.done_count == 0 => {
                return Err(error.into());
            }
            Err(error) if covers_several => {
                let name = broker_group.to_owned();
                let reason = error.to_string();
                swept.missing_broker_groups.push(MissingBrokerGroup { name, reason });
            }
            Err(error) => return Err(action.interrupted(&swept, error)),
        }
    }
    if let (Some(error), 0) = (unknown_error, swept.done_count + swept.skipped_count) {
        return Err(error.into());
    }
    Ok(swept)
}

/// The dead letters to process in one broker group.
enum Selection<'a> {
    All(&'a QueueRange),
    Offsets(&'a BTreeSet<u64>),
}

/// Processes the dead letters at `offsets` in one broker group.
async fn sweep_offsets(
    action: SweepAction,
    admin: &Admin,
    offsets: &BTreeSet<u64>,
    args: &SweepArgs,
    throttle: &Throttle,
    swept: &mut DeadLettersResponse,
) -> Result<(), AdminError> {
    let offsets: Vec<_> = offsets.iter().copied().collect();
    for offsets in offsets.chunks(throttle.page_size() as usize) {
        if !throttle.wait(swept.done_count).await {
            break;
        }
        let request =
            DeadLettersRequest { offsets: offsets.to_vec(), ..request(args, swept.executed) };
        let page = action.process_page(admin, request).await?;
        swept.add_counts(&page);
    }
    Ok(())
}

/// Processes all dead letters in one broker group.
async fn sweep(
    action: SweepAction,
    admin: &Admin,
    queue: &QueueRange,
    args: &SweepArgs,
    throttle: &Throttle,
    output: OutputArgs,
    swept: &mut DeadLettersResponse,
) -> Result<(), AdminError> {
    let first = queue.min_offset;
    let end = queue.max_offset;
    let mut progress = Progress::new(output, end - first);
    let mut next = Some(first);
    while let Some(from_offset) = next.filter(|next| *next < end) {
        let to_offset = Some(end);
        let count = throttle.page_size();
        let request =
            DeadLettersRequest { from_offset, to_offset, count, ..request(args, swept.executed) };
        let page = action.process_page(admin, request).await?;
        swept.add_counts(&page);
        next = page.next_offset;
        let so_far = format!("{} {}", swept.done_count, action.past_participle());
        progress.show(next.unwrap_or(end) - first, &so_far);
        if next.is_some() && !throttle.wait(swept.done_count).await {
            break;
        }
    }
    Ok(())
}

fn request(args: &SweepArgs, execute: bool) -> DeadLettersRequest {
    let expression = |kind: FilterType, text: &String| FilterExpression {
        r#type: kind.into(),
        expression: text.clone(),
    };
    let tags = args.filter.as_ref().map(|tags| expression(FilterType::Tag, tags));
    let sql = args.sql.as_ref().map(|sql| expression(FilterType::Sql, sql));
    DeadLettersRequest {
        group: args.group.clone(),
        topic: args.topic.clone().unwrap_or_default(),
        filter: tags.or(sql),
        execute,
        ..Default::default()
    }
}

/// Enforces `--rate` by choosing the page size and the pause between pages.
struct Throttle {
    started: Instant,
    /// The limit in messages per second.
    rate: Option<u32>,
    /// Resolves when the user cancels the command.
    signal: Shared<BoxFuture<'static, ()>>,
}

impl Throttle {
    fn new(rate: Option<u32>) -> Self {
        Self { started: Instant::now(), rate, signal: std::future::pending().boxed().shared() }
    }

    /// Waits until the next page is due. Returns `false` if the command is cancelled.
    async fn wait(&self, done_count: u64) -> bool {
        tokio::time::timeout(self.pause(done_count), self.signal.clone()).await.is_err()
    }

    fn page_size(&self) -> u32 {
        self.rate.map_or(PAGE_MAX, |rate| (rate / PAGES_PER_S).clamp(1, PAGE_MAX))
    }

    /// Returns how long to pause so that `done_count` messages stay within the rate limit.
    fn pause(&self, done_count: u64) -> Duration {
        let Some(rate) = self.rate else { return Duration::ZERO };
        let due = Duration::from_secs_f64(done_count as f64 / f64::from(rate));
        due.saturating_sub(self.started.elapsed())
    }
}

fn text(action: SweepAction, group: &str, swept: &DeadLettersResponse) -> String {
    let DeadLettersResponse { executed, done_count, skipped_count, undeliverable_count, .. } =
        swept;
    let mut skipped = match skipped_count.saturating_sub(*undeliverable_count) {
        0 => String::new(),
        count => format!(", {count} skipped"),
    };
    if *undeliverable_count > 0 {
        skipped += &format!(
            ", {undeliverable_count} left because their topic is deleted, compacted or in another \
             broker group, where a second redrive finds them"
        );
    }
    let done = action.past_participle();
    if *executed {
        let verb = if done_count.to_string() == "1" { "was" } else { "were" };
        format!(
            "{} of group {group} {verb} {done}{skipped}",
            crate::output::plural(done_count, "dead letter")
        )
    } else {
        let missing = missing_text(&swept.missing_broker_groups);
        let letters = crate::output::plural(done_count, "dead letter");
        format!("{letters} of group {group} would be {done}{skipped}\n{missing}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_shrinks_pages_and_adds_pauses() {
        let throttle = Throttle::new;
        assert_eq!(throttle(None).page_size(), PAGE_MAX);
        assert_eq!(throttle(Some(5)).page_size(), 1);
        assert_eq!(throttle(Some(200)).page_size(), 20);
        assert_eq!(throttle(Some(1_000_000)).page_size(), PAGE_MAX);
        assert_eq!(throttle(None).pause(1_000), Duration::ZERO);
        let limited = throttle(Some(100));
        let pause = limited.pause(200);
        let wanted = Duration::from_secs(2);
        assert!(pause <= wanted && pause + limited.started.elapsed() >= wanted, "{pause:?}");
    }

    #[test]
    fn preview_says_what_would_happen() {
        let mut swept =
            DeadLettersResponse { done_count: 3, skipped_count: 2, ..Default::default() };
        let dry = text(SweepAction::Redrive, "g", &swept);
        for part in ["3 dead letters of group g would be sent back", "2 skipped"] {
            assert!(dry.contains(part), "{part} is not in {dry}");
        }
        swept.executed = true;
        assert_eq!(
            text(SweepAction::Purge, "g", &swept),
            "3 dead letters of group g were removed, 2 skipped"
        );
    }
}
