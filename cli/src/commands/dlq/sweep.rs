//! `raftmq dlq redrive` and `raftmq dlq purge`: process a dead-letter queue page by page.
//!
//! Messages that are dead-lettered while the command runs are not processed. Otherwise a redriven
//! message that fails again would loop forever.

use std::time::{Duration, Instant};

use clap::Args;
use raftmq_client::{Admin, AdminError, GroupResults, collect_results};
use raftmq_proto::names::dead_letter_topic;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{DeadLettersRequest, DeadLettersResponse, DescribeTopicRequest};
use raftmq_proto::v2::{FilterExpression, FilterType};
use serde::Serialize;

use super::check_group;
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::parse;
use crate::progress::Progress;

/// The maximum number of dead letters scanned per request.
const PAGE_MAX: u32 = 1000;
/// The number of pages into which one second's worth of `--rate` is split, to keep bursts small.
const PAGES_PER_S: u32 = 10;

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

    /// Only dead letters that match this SQL92 filter, such as 'region = "eu" AND size > 3'
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "filter")]
    sql: Option<String>,

    /// Only the dead letter at this offset, as shown by `dlq peek`; requires --broker-group if the
    /// cluster has several broker groups
    #[arg(long)]
    offset: Option<u64>,

    /// Maximum number of messages per second, such as 100/s [default: no limit]
    #[arg(long, value_parser = parse::rate, value_name = "RATE")]
    rate: Option<u32>,

    /// Apply the change; without this flag, the command is a dry run
    #[arg(long)]
    execute: bool,
}

/// The action applied to the selected dead letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepAction {
    Redrive,
    Purge,
}

impl SweepAction {
    async fn process_page(
        self,
        admin: &Admin,
        request: DeadLettersRequest,
    ) -> Result<DeadLettersResponse, AdminError> {
        match self {
            SweepAction::Redrive => admin.call(request, AdminClient::redrive_dead_letters).await,
            SweepAction::Purge => admin.call(request, AdminClient::purge_dead_letters).await,
        }
    }

    fn past_participle(self) -> &'static str {
        match self {
            SweepAction::Redrive => "sent back",
            SweepAction::Purge => "removed",
        }
    }
}

pub async fn run(
    action: SweepAction,
    args: SweepArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let mut swept = SweptView::new(action, args.group.clone(), args.execute);
    let throttle = Throttle { started: Instant::now(), rate: args.rate.filter(|_| args.execute) };
    let mut outcomes = Vec::new();
    let admins = admin.by_broker_group().await?;
    if args.offset.is_some() && admins.len() > 1 {
        return Err(Failure::usage(
            "--offset requires --broker-group, because offsets are per broker group",
        ));
    }
    for admin in admins {
        let outcome = sweep(&admin, &args, &throttle, output, &mut swept).await;
        outcomes.push((admin.broker_group().unwrap_or_default().to_owned(), outcome));
    }
    swept.finish(outcomes)?;
    output.print(&swept, text)
}

/// Processes the dead letters in one broker group.
async fn sweep(
    admin: &Admin,
    args: &SweepArgs,
    throttle: &Throttle,
    output: OutputArgs,
    swept: &mut SweptView,
) -> Result<(), AdminError> {
    let Some((first, end)) = range(admin, args).await? else { return Ok(()) };
    let (first, end) =
        args.offset.map_or((first, end), |offset| (offset, offset.saturating_add(1)));
    let action = swept.action;
    let mut progress = Progress::new(output, end - first);
    let mut next = Some(first);
    while let Some(from_offset) = next.filter(|next| *next < end) {
        let count = u64::from(throttle.page_size()).min(end - from_offset) as u32;
        let page = action.process_page(admin, request(args, from_offset, count)).await?;
        swept.done_count += page.done_count;
        swept.skipped_count += page.skipped_count;
        next = page.next_offset;
        let so_far = format!("{} {}", swept.done_count, action.past_participle());
        progress.show(next.unwrap_or(end) - first, &so_far);
        if next.is_some() {
            tokio::time::sleep(throttle.pause(swept.done_count)).await;
        }
    }
    Ok(())
}

/// Returns the current offset range of the dead-letter queue, or `None` if the group never had a
/// dead letter.
async fn range(admin: &Admin, args: &SweepArgs) -> Result<Option<(u64, u64)>, AdminError> {
    let request = DescribeTopicRequest { name: dead_letter_topic(&args.group), this_node: false };
    match admin.call(request, AdminClient::describe_topic).await {
        Ok(topic) => Ok(topic.queues.first().map(|queue| (queue.min_offset, queue.max_offset))),
        Err(error) if error.is_not_found() => check_group(admin, &args.group).await.map(|()| None),
        Err(error) => Err(error),
    }
}

fn request(args: &SweepArgs, from_offset: u64, count: u32) -> DeadLettersRequest {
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
        from_offset,
        to_offset: args.offset.map(|offset| offset.saturating_add(1)),
        count,
        dry_run: !args.execute,
    }
}

/// Enforces `--rate` by choosing the page size and the pause between pages.
struct Throttle {
    started: Instant,
    /// The limit in messages per second.
    rate: Option<u32>,
}

impl Throttle {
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

#[derive(Serialize)]
struct SweptView {
    group: String,
    executed: bool,
    done_count: u64,
    /// The number of dead letters that were scanned but left alone, because they do not match the
    /// filters or cannot be sent back to their original topic.
    skipped_count: u64,
    /// Broker groups that do not know the consumer group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unknown_in: Vec<String>,
    #[serde(skip)]
    action: SweepAction,
}

impl SweptView {
    fn new(action: SweepAction, group: String, executed: bool) -> Self {
        Self { group, executed, done_count: 0, skipped_count: 0, unknown_in: Vec::new(), action }
    }

    /// Records which broker groups do not know the consumer group. Fails if none knows it, or if
    /// any broker group failed for another reason.
    fn finish(&mut self, outcomes: GroupResults<()>) -> Result<(), Failure> {
        for (broker_group, outcome) in &outcomes {
            if outcome.as_ref().is_err_and(AdminError::is_not_found) {
                self.unknown_in.push(broker_group.clone());
            }
        }
        let Err(error) = collect_results(outcomes, true) else { return Ok(()) };
        let failure = Failure::from(error);
        Err(match (self.executed, self.done_count) {
            (true, done @ 1..) => failure.hint(format!(
                "{done} dead letters were {}; run the same command again to continue",
                self.action.past_participle()
            )),
            _ => failure,
        })
    }
}

fn text(swept: &SweptView) -> String {
    let SweptView { group, executed, done_count, skipped_count, unknown_in, action: verb } = swept;
    let skipped = match (skipped_count, verb) {
        (0, _) => String::new(),
        (count, SweepAction::Redrive) => {
            format!(
                ", {count} skipped (filtered out, or their topic is deleted, compacted or in \
                 another broker group)"
            )
        }
        (count, SweepAction::Purge) => format!(", {count} skipped"),
    };
    let unknown =
        unknown_in.iter().map(|name| format!("\nbroker group {name} has no such consumer group"));
    let unknown = unknown.collect::<String>();
    let done = verb.past_participle();
    if *executed {
        format!("{done_count} dead letters of group {group} were {done}{skipped}{unknown}")
    } else {
        format!(
            "{done_count} dead letters of group {group} would be {done}{skipped}{unknown}\n\
             nothing was changed; run the same command with --execute to apply the change"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_shrinks_pages_and_adds_pauses() {
        let throttle = |rate| Throttle { started: Instant::now(), rate };
        assert_eq!(throttle(None).page_size(), PAGE_MAX);
        assert_eq!(throttle(Some(5)).page_size(), 1);
        assert_eq!(throttle(Some(200)).page_size(), 20);
        assert_eq!(throttle(Some(1_000_000)).page_size(), PAGE_MAX);
        assert_eq!(throttle(None).pause(1_000), Duration::ZERO);
        let limited = throttle(Some(100));
        let (pause, wanted) = (limited.pause(200), Duration::from_secs(2));
        assert!(pause <= wanted && pause + limited.started.elapsed() >= wanted, "{pause:?}");
    }

    #[test]
    fn dry_run_suggests_the_execute_flag() {
        let mut swept = SweptView::new(SweepAction::Redrive, "g".to_owned(), false);
        (swept.done_count, swept.skipped_count) = (3, 2);
        let dry = text(&swept);
        for part in ["3 dead letters of group g would be sent back", "2 skipped", "--execute"] {
            assert!(dry.contains(part), "{part} is not in {dry}");
        }
        swept.executed = true;
        swept.action = SweepAction::Purge;
        assert_eq!(text(&swept), "3 dead letters of group g were removed, 2 skipped");
    }

    #[test]
    fn consumer_group_missing_in_one_broker_group_is_not_a_failure() {
        let rejected = |code| {
            let (address, message) = ("a:1".to_owned(), "no".to_owned());
            Err(AdminError::Rejected { address, code, message })
        };
        let finish = |outcomes: [Result<(), AdminError>; 2]| {
            let mut swept = SweptView::new(SweepAction::Purge, "g".to_owned(), true);
            swept.done_count = 3;
            let names = ["a", "b"].map(str::to_owned);
            let finished = swept.finish(names.into_iter().zip(outcomes).collect());
            finished.map(|()| text(&swept)).map_err(|failure| failure.to_string())
        };
        let missing = || rejected(tonic::Code::NotFound);
        let done =
            "3 dead letters of group g were removed\nbroker group a has no such consumer group";
        assert_eq!(finish([missing(), Ok(())]).unwrap(), done);
        assert!(finish([missing(), missing()]).is_err());
        let failure = finish([rejected(tonic::Code::Internal), Ok(())]).unwrap_err();
        assert!(failure.contains("3 dead letters were removed; run"), "{failure}");
    }
}
