//! `raftmq message find`: finds messages by id or key, or scans or follows a topic, and shows the
//! state of each message in each consumer group.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use clap::{ArgGroup, Args};
use raftmq_client::{Admin, AdminError};
use raftmq_ops::ResponseJson;
use raftmq_proto::names::DEAD_LETTER_PREFIX;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::raftmq::found_message::MessageState;
use raftmq_proto::raftmq::group_state::State;
use raftmq_proto::raftmq::{
    FindMessagesRequest, FoundMessage, GroupState, MessageHistoryRequest, MessageHistoryResponse,
    Scan, ScanProgress,
};
use raftmq_proto::rpc;

use super::{history, peek};
use crate::commands::body::attributes_text;
use crate::commands::{AdminArgs, ReadArgs};
use crate::exit::{Exit, Failure};
use crate::output::OutputArgs;
use crate::progress::Progress;
use crate::{logging, output, parse, stop};

/// The pause between two requests of `--follow` while no messages are waiting.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);
/// The number of messages that `--follow` requests at a time.
const FOLLOW_COUNT: u32 = 100;

#[derive(Args)]
#[command(group(ArgGroup::new("scan").multiple(true).conflicts_with("id").args([
    "filter", "sql", "property", "body", "from", "to", "oldest_first", "cursor", "scan_limit",
    "follow", "original_topic",
])))]
pub struct FindArgs {
    /// Topic to search; %DLQ%<group> holds the dead letters of a consumer group
    topic: String,

    /// Find the message with this id
    #[arg(long, conflicts_with = "key")]
    id: Option<String>,

    /// Only messages with this key; with no conditions but times, this uses an index instead of a scan
    #[arg(long)]
    key: Option<String>,

    /// Only messages with one of these tags, such as 'a || b'
    #[arg(long, value_name = "TAGS")]
    filter: Option<String>,

    /// Only messages that match this SQL92 filter, such as "region = 'eu' AND size > 3"
    #[arg(long, value_name = "EXPRESSION")]
    sql: Option<String>,

    /// Only messages with this property; may be repeated
    #[arg(long, value_parser = parse::property, value_name = "NAME=VALUE")]
    property: Vec<(String, String)>,

    /// Only messages whose body contains this text (case-sensitive)
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    body: Option<String>,

    /// Only dead letters or retries that were originally sent to this topic
    #[arg(long, value_name = "TOPIC")]
    original_topic: Option<String>,

    /// Only messages stored at or after this time: '2026-01-31 10:00' (local time) or 10m (ten
    /// minutes ago)
    #[arg(long, value_parser = parse::past_time_ms, value_name = "TIME")]
    from: Option<u64>,

    /// Only messages stored before this time
    #[arg(long, value_parser = parse::past_time_ms, value_name = "TIME")]
    to: Option<u64>,

    /// Scan from old to new messages [default: newest first]
    #[arg(long)]
    oldest_first: bool,

    /// Continue the scan that printed this cursor; repeat its other options
    #[arg(long)]
    cursor: Option<String>,

    /// Number of messages to examine in each broker group, 1 to 50000 [default: 50000]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=50_000))]
    scan_limit: Option<u32>,

    /// Show the newest matches, and then new ones as they arrive, until Ctrl-C
    #[arg(long, short, conflicts_with_all = ["to", "oldest_first", "cursor", "history"])]
    follow: bool,

    /// Search only this queue [default: all queues]
    #[arg(long, value_name = "ID")]
    queue: Option<u32>,

    /// Search only this lite topic
    #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
    lite_topic: String,

    /// Number of messages to show, 1 to 100
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    count: u32,

    /// Show the delivery history of each message and its exact outcome in each consumer group; this
    /// reads the log from that message onward
    #[arg(long)]
    history: bool,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    admin: AdminArgs,
}

impl FindArgs {
    fn scan(&self) -> Scan {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        Scan {
            from_ms: self.from.unwrap_or_default(),
            to_ms: self.to.map_or(0, |to_ms| to_ms.max(1)),
            tags: text(&self.filter),
            sql: text(&self.sql),
            key: text(&self.key),
            properties: self.property.iter().cloned().collect(),
            body_contains: text(&self.body),
            oldest_first: self.oldest_first,
            cursor: text(&self.cursor),
            limit: self.scan_limit.unwrap_or_default(),
            original_topic: text(&self.original_topic),
        }
    }

    fn by(&self) -> By {
        let scan = self.scan();
        // The keys of dead letters are not indexed, and only an explicit scan has a cursor.
        let is_indexed =
            scan == Scan {
                key: scan.key.clone(),
                from_ms: scan.from_ms,
                to_ms: scan.to_ms,
                ..Scan::default()
            } && !self.topic.starts_with(DEAD_LETTER_PREFIX);
        match (&self.id, &self.key) {
            (Some(id), _) => By::MessageId(id.clone()),
            (None, Some(key)) if is_indexed => By::Key(key.clone()),
            (None, _) => By::Scan(scan),
        }
    }

    fn request(&self, by: By, count: u32) -> FindMessagesRequest {
        FindMessagesRequest {
            topic: self.topic.clone(),
            by: Some(by),
            count,
            queue_id: self.queue,
            since_ms: self.from.unwrap_or_default(),
            until_ms: self.to.map(|to_ms| to_ms.saturating_sub(1)),
            lite_topic: self.lite_topic.clone(),
            local: self.read.local,
            omit_bodies: false,
        }
    }
}

pub(crate) async fn run(args: FindArgs, output: OutputArgs) -> Result<(), Failure> {
    let admin = args.read.scoped_admin(&args.admin.admin()).await?;
    if args.follow {
        let signal = pin!(stop::requested()?);
        let closed = pin!(output::closed());
        return tokio::select! {
            () = signal => Ok(()),
            () = closed => Ok(()),
            result = follow(&admin, &args, output) => result,
        };
    }
    let found = admin.call(args.request(args.by(), args.count), rpc::FIND_MESSAGES).await?;
    let extent = found.scan.as_ref().map(|scan| extent(scan, found.is_truncated));
    if found.messages.is_empty() {
        Failure::check_complete(&found.missing_broker_groups)?;
        let is_partial =
            found.is_truncated || found.scan.is_some_and(|scan| scan.remaining_count > 0);
        let part = if is_partial { "the scanned part of " } else { "" };
        let text = format!("no matching message found in {part}topic {}", args.topic);
        return Err(Failure::new(Exit::NotFound, text).details(extent));
    }
    if found.is_truncated && extent.is_none() {
        logging::print("warning: the search stopped at its limit; older messages may match too\n");
    }
    let mut json = ResponseJson::new(&found);
    let mut histories = vec![None; found.messages.len()];
    if args.history {
        // Each history can take seconds to read.
        let mut progress = Progress::new(output, histories.len() as u64);
        for (index, message) in found.messages.iter().enumerate() {
            progress.show(index as u64, "reading the log");
            histories[index] = read_history(&admin, &args, message).await?;
        }
        let items = histories.iter().map(|history| history.as_ref().map(ResponseJson::new));
        let items = serde_json::to_value(items.collect::<Vec<_>>()).map_err(Failure::failed)?;
        json = json.with("histories", items);
    }
    output.print(&json, |_| {
        let messages = found.messages.iter().zip(&histories);
        messages.map(|(message, history)| text(message, history.as_ref())).collect()
    })?;
    if let Some(extent) = extent {
        logging::print(&output::lines([extent]));
    }
    Failure::check_complete(&found.missing_broker_groups)
}

/// Describes how far a scan has come, and how to continue it.
fn extent(scan: &ScanProgress, is_cut: bool) -> String {
    let count = output::plural(scan.scanned_count, "message");
    let bytes = output::bytes(scan.scanned_bytes);
    if scan.remaining_count == 0 {
        return format!("scanned {count} ({bytes}); the scan is complete");
    }
    let reason = if is_cut { " and stopped at the limit" } else { "" };
    format!(
        "scanned {count} ({bytes}){reason}; to scan the other {}, add --cursor {}",
        scan.remaining_count,
        raftmq_proto::names::shell_quote(&scan.cursor)
    )
}

/// Prints the newest matches and then every new one. It continues through outages, because the
/// cursor is valid on any leader.
async fn follow(admin: &Admin, args: &FindArgs, output: OutputArgs) -> Result<(), Failure> {
    let mut scan = args.scan();
    let mut warned = BTreeSet::new();
    loop {
        let is_first = !scan.oldest_first;
        let count = if is_first { args.count } else { FOLLOW_COUNT };
        let request = args.request(By::Scan(scan.clone()), count);
        let mut is_waiting = true;
        let warnings = match admin.call(request, rpc::FIND_MESSAGES).await {
            Ok(mut found) => {
                let progress = found.scan.unwrap_or_default();
                if is_first {
                    found.messages.reverse();
                }
                for message in found.messages {
                    let message = FoundMessage { groups: Vec::new(), ..message };
                    output.print_response(&message, |message| text(message, None))?;
                }
                if progress.deleted_count > 0 {
                    let count = output::plural(progress.deleted_count, "message");
                    logging::print(&format!("warning: skipped {count} that had been deleted\n"));
                }
                is_waiting = progress.remaining_count == 0;
                scan.cursor = if is_first { progress.end_cursor } else { progress.cursor };
                scan.oldest_first = true;
                let missing = found.missing_broker_groups.iter();
                missing.map(|missing| format!("broker group {} is missing", missing.name)).collect()
            }
            Err(error @ AdminError::Rejected { code, .. })
                if code != tonic::Code::ResourceExhausted =>
            {
                return Err(error.into());
            }
            Err(error) if is_first => return Err(error.into()),
            Err(_) => BTreeSet::from(["the cluster is unavailable".to_owned()]),
        };
        for warning in warnings.difference(&warned) {
            let text = format!("warning: {warning}; its messages will follow when it is back");
            logging::print(&output::lines([text]));
        }
        warned = warnings;
        if is_waiting {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }
}

/// Reads a message's delivery history. A message that has not entered a queue, or has been deleted
/// from it, has none.
async fn read_history(
    admin: &Admin,
    args: &FindArgs,
    found: &FoundMessage,
) -> Result<Option<MessageHistoryResponse>, Failure> {
    let (MessageState::InQueue, Some(queue_id), Some(offset)) =
        (found.message_state(), found.queue_id, found.offset)
    else {
        return Ok(None);
    };
    let topic = args.topic.clone();
    let local = args.read.local;
    let request = MessageHistoryRequest { topic, queue_id, offset, local };
    let admin = admin.for_listed_group(&found.broker_group);
    Ok(Some(admin.call(request, rpc::MESSAGE_HISTORY).await?))
}

/// Formats a message. With its history, the outcomes replace the states of the consumer groups.
fn text(found: &FoundMessage, history: Option<&MessageHistoryResponse>) -> String {
    let message = found.message.as_ref().map(|message| peek::text(&found.broker_group, message));
    let mut text = message.unwrap_or_default() + &attributes_text(found.attributes.as_ref());
    text += &message_state_text(found);
    let groups = history.map_or(&found.groups, |history| &history.outcomes);
    text += &output::lines(groups.iter().map(|group| group_text(group, history.is_some())));
    for copy in &found.copies {
        text += &output::lines([format!("  also in {}", history::place_text(copy))]);
    }
    text + &history.map(history::text).unwrap_or_default()
}

/// Returns a line with the location of a message, or an empty string if it is in its queue.
fn message_state_text(found: &FoundMessage) -> String {
    let since = output::time_ms(found.since_ms);
    let next = output::time_ms(found.next_ms);
    match found.message_state() {
        MessageState::InQueue => String::new(),
        MessageState::Delayed => format!(
            "  delayed since {since}, next at {next}\n  recall handle {}\n",
            found.recall_handle
        ),
        MessageState::Half if found.is_expired => format!(
            "  in an expired transaction, which is rolled back at {next} unless it is committed\n"
        ),
        MessageState::Half => format!(
            "  in a pending transaction since {since}, next at {next}, checked {}\n",
            output::plural(found.checks, "time")
        ),
        MessageState::Recalled => format!("  recalled since {since}\n"),
        MessageState::RolledBack => format!("  rolled back since {since}\n"),
        MessageState::ChecksExhausted => format!("  rolled back without an answer since {since}\n"),
        MessageState::Gone => format!("  gone since {since}\n"),
        MessageState::Expired => format!("  stored {since}, and since deleted by retention\n"),
    }
}

/// Formats the state of a message in one consumer group.
fn group_text(group: &GroupState, has_history: bool) -> String {
    let mut text = format!("  group {}: {}", group.group, state_name(group.state()));
    if group.attempt > 0 {
        text += &format!(", attempt {}", group.attempt);
    }
    if group.until_ms > 0 {
        text += &format!(", until {}", output::time_ms(group.until_ms));
    }
    match (group.state(), &group.place) {
        (State::Passed, _) if has_history => {
            text + " (the scanned part of the log does not show how)"
        }
        (State::Passed, _) => text + " (--history shows how)",
        (_, Some(place)) => format!("{text}  ({})", history::place_text(place)),
        (_, None) => text,
    }
}

fn state_name(state: State) -> &'static str {
    match state {
        State::NotReached => "not reached",
        State::InFlight => "in flight",
        State::WaitingForRetry => "waiting for a retry",
        State::InvisibleChanged => "invisible time changed",
        State::HeldBack => "held back",
        State::Passed => "passed",
        State::Acknowledged => "acknowledged",
        State::Filtered => "filtered out",
        State::Expired => "expired",
        State::SkippedByReset => "skipped by an offset reset",
        State::StartedAfter => "skipped, because the group started after it",
        State::OffsetCommitted => "passed by the committed offset of a pull consumer",
        State::SentBack => "sent back for a retry",
        State::DeadLettered => "in the dead-letter queue",
        State::Redriven => "dead-lettered, then redriven",
        State::Purged => "dead-lettered, then purged",
        State::DeadLetterExpired => "dead-lettered, then expired",
        State::DeadLetterRemoved => "dead-lettered, then removed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_message_shows_its_delivery_time() {
        let mut found = FoundMessage { next_ms: 1_609_459_200_000, ..FoundMessage::default() };
        found.set_message_state(MessageState::Delayed);
        found.recall_handle = "h".to_owned();
        let shown = text(&found, None);
        let expected = "  delayed since 1970-01-01T00:00:00Z, next at 2021-01-01T00:00:00Z\n  recall handle h\n";
        assert_eq!(shown, expected);
    }

    #[test]
    fn state_is_shown_for_each_consumer_group() {
        let state = |group: &str, state: State| GroupState {
            group: group.into(),
            state: state.into(),
            ..GroupState::default()
        };
        let inflight = GroupState { attempt: 2, until_ms: 1000, ..state("one", State::InFlight) };
        let groups = vec![inflight, state("two", State::Passed)];
        let shown = text(&FoundMessage { groups, ..FoundMessage::default() }, None);
        let expected = "  group one: in flight, attempt 2, until 1970-01-01T00:00:01Z\n  \
                        group two: passed (--history shows how)\n";
        assert_eq!(shown, expected);
    }
}
