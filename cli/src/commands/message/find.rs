//! `raftmq message find`: finds messages by id, key or store time, and shows their state in each
//! consumer group.

use clap::{ArgGroup, Args};
use raftmq_client::Admin;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::raftmq::found_message::Whereabouts;
use raftmq_proto::raftmq::group_state::State;
use raftmq_proto::raftmq::{
    FindMessagesRequest, FoundMessage, GroupState, MessageHistoryRequest, TimeRange,
};
use serde::Serialize;

use super::history::HistoryView;
use super::history::PositionView;
use super::peek;
use super::peek::MessageView;
use crate::commands::{AdminArgs, ReadArgs};
use crate::exit::{Exit, Failure};
use crate::output::OutputArgs;
use crate::progress::Progress;
use crate::{logging, output, parse};

#[derive(Args)]
#[command(group(ArgGroup::new("what").required(true).args(["id", "key", "from"])))]
pub struct FindArgs {
    /// Topic to which the message was sent
    topic: String,

    /// Find the message with this id
    #[arg(long)]
    id: Option<String>,

    /// Find messages with this key, newest first
    #[arg(long)]
    key: Option<String>,

    /// Find messages stored at or after this time, oldest first: '2026-01-31 10:00' (local time)
    /// or 10m (ten minutes ago)
    #[arg(long, value_parser = parse_time_ms, value_name = "TIME")]
    from: Option<u64>,

    /// With --from: find only messages stored before this time [default: now]
    #[arg(long, value_parser = parse_time_ms, value_name = "TIME", requires = "from")]
    to: Option<u64>,

    /// Search only this queue [default: all queues]
    #[arg(long, value_name = "ID")]
    queue: Option<u32>,

    /// Search only this lite topic
    #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
    lite_topic: String,

    /// Number of messages to show, 1 to 100
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    count: u32,

    /// Show the delivery history of each message; this scans the log from that message onward
    #[arg(long)]
    history: bool,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    admin: AdminArgs,
}

fn parse_time_ms(text: &str) -> Result<u64, String> {
    parse::unix_time_ms(parse::past_time(text)?)
}

pub async fn run(args: FindArgs, output: OutputArgs) -> Result<(), Failure> {
    let by = match (args.id, args.key, args.from) {
        (Some(id), _, _) => By::MessageId(id),
        (_, Some(key), _) => By::Key(key),
        (_, _, from) => By::Stored(TimeRange {
            from_ms: from.unwrap_or_default(),
            to_ms: args.to.unwrap_or(u64::MAX),
        }),
    };
    let local = args.read.local;
    let request = FindMessagesRequest {
        topic: args.topic.clone(),
        by: Some(by),
        count: args.count,
        queue_id: args.queue,
        lite_topic: args.lite_topic,
        local,
        omit_bodies: false,
    };
    let admin = args.read.scoped_admin(&args.admin.admin()).await?;
    let found = admin.call(request, AdminClient::find_messages).await?;
    let mut views: Vec<_> = found.messages.into_iter().map(FoundView::new).collect();
    if views.is_empty() {
        Failure::check_complete(&found.missing_broker_groups)?;
        let text = format!("no matching message found in topic {}", args.topic);
        return Err(Failure::new(Exit::NotFound, text));
    }
    if found.cut {
        logging::print("warning: too many messages have this key; older ones may be missing\n");
    }
    if args.history {
        // Each history can take seconds to read.
        let mut progress = Progress::new(output, views.len() as u64);
        for (done, view) in (0..).zip(&mut views) {
            progress.show(done, "reading the log");
            view.history = history(&admin, &args.topic, view, local).await?;
        }
    }
    output.print(&views, |views| views.iter().map(text).collect())?;
    Failure::check_complete(&found.missing_broker_groups)
}

/// Fetches a message's delivery history. Returns `None` if the message is not in a queue, because
/// it has not entered one or has been deleted from it.
async fn history(
    admin: &Admin,
    topic: &str,
    found: &FoundView,
    local: bool,
) -> Result<Option<HistoryView>, Failure> {
    let ("in queue", Some(queue_id), Some(offset)) =
        (found.whereabouts, found.queue_id, found.queue_offset)
    else {
        return Ok(None);
    };
    let request = MessageHistoryRequest { topic: topic.to_owned(), queue_id, offset, local };
    let admin = admin.for_listed_group(&found.broker_group);
    let response = admin.call(request, AdminClient::message_history).await?;
    Ok(Some(HistoryView::from(response)))
}

#[derive(Serialize)]
struct FoundView {
    /// The message's broker group, or empty if the cluster has only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    broker_group: String,
    whereabouts: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue_id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue_offset: Option<u64>,
    /// The time at which the message entered the state in `whereabouts`.
    since: String,
    /// The delivery time of a delayed message, or the next check time of a half message.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    checks: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<MessageView>,
    groups: Vec<GroupView>,
    copies: Vec<PositionView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<HistoryView>,
}

/// The state of the message in one consumer group.
#[derive(Serialize)]
struct GroupView {
    group: String,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<String>,
}

impl FoundView {
    fn new(found: FoundMessage) -> Self {
        let (whereabouts, is_pending) = match found.whereabouts() {
            Whereabouts::InQueue => ("in queue", false),
            Whereabouts::Delayed => ("delayed", true),
            Whereabouts::Half => ("in a pending transaction", true),
            Whereabouts::Recalled => ("recalled", false),
            Whereabouts::RolledBack => ("rolled back", false),
            Whereabouts::GivenUp => ("rolled back without an answer", false),
            Whereabouts::Gone => ("gone", false),
        };
        Self {
            broker_group: found.broker_group.clone(),
            whereabouts,
            queue_id: found.queue_id,
            queue_offset: found.offset,
            since: output::time_ms(found.since_ms),
            next: is_pending.then(|| output::time_ms(found.next_ms)),
            checks: (found.whereabouts() == Whereabouts::Half).then_some(found.checks),
            message: found.message.map(|message| MessageView::new(&found.broker_group, message)),
            groups: found.groups.into_iter().map(GroupView::from).collect(),
            copies: found.copies.into_iter().map(PositionView::from).collect(),
            history: None,
        }
    }
}

impl From<GroupState> for GroupView {
    fn from(group_state: GroupState) -> Self {
        let is_inflight = group_state.state() == State::InFlight;
        Self {
            state: match group_state.state() {
                State::NotReached => "not reached",
                State::InFlight => "in flight",
                State::HeldBack => "held back",
                State::Consumed => "consumed",
            },
            attempt: is_inflight.then_some(group_state.attempt),
            until: is_inflight.then(|| output::time_ms(group_state.until_ms)),
            group: group_state.group,
        }
    }
}

fn text(found: &FoundView) -> String {
    let mut text = found.message.as_ref().map(peek::text).unwrap_or_default();
    if found.whereabouts != "in queue" {
        let next = found.next.as_ref().map(|next| format!(", next at {next}")).unwrap_or_default();
        let checks =
            found.checks.map(|count| format!(", checked {}", output::plural(count, "time")));
        let checks = checks.unwrap_or_default();
        text += &format!("  {} since {}{next}{checks}\n", found.whereabouts, found.since);
    }
    for group in &found.groups {
        let attempt =
            group.attempt.map(|attempt| format!(", attempt {attempt}")).unwrap_or_default();
        let until = group.until.as_ref().map(|time| format!(", until {time}")).unwrap_or_default();
        let line = format!("  group {}: {}{attempt}{until}", group.group, group.state);
        text += &output::lines([line]);
    }
    for copy in &found.copies {
        text += &output::lines([format!("  also in {}", copy.text())]);
    }
    if let Some(history) = &found.history {
        text += &history.text();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_message_shows_its_delivery_time() {
        let mut found = FoundMessage { next_ms: 1_609_459_200_000, ..FoundMessage::default() };
        found.set_whereabouts(Whereabouts::Delayed);
        let shown = text(&FoundView::new(found));
        let expected = "  delayed since 1970-01-01T00:00:00Z, next at 2021-01-01T00:00:00Z\n";
        assert_eq!(shown, expected);
    }

    #[test]
    fn state_is_shown_for_each_consumer_group() {
        let state = |group: &str, state: State| {
            let mut group_state =
                GroupState { group: group.into(), attempt: 2, ..GroupState::default() };
            group_state.set_state(state);
            group_state
        };
        let groups = vec![state("one", State::InFlight), state("two", State::Consumed)];
        let shown = text(&FoundView::new(FoundMessage { groups, ..FoundMessage::default() }));
        let expected = "  group one: in flight, attempt 2, until 1970-01-01T00:00:00Z\n  \
                        group two: consumed\n";
        assert_eq!(shown, expected);
    }
}
