//! `raftmq group`: manages consumer groups and their offsets.

mod create;
mod describe;
mod reset;

use std::collections::BTreeMap;

use clap::{ArgGroup, Subcommand};
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::raftmq::{
    Backoff, ConsumerGroup, DeleteGroupRequest, ListGroupsRequest, Start, UpdateGroupRequest,
};
use serde::Serialize;
use serde_json::json;

use self::create::BackoffView;
use super::{AdminCommand, ReadArgs, messages_per_second};
use crate::exit::Failure;
use crate::output;
use crate::output::Table;

pub const AFTER_HELP: &str = "\
Examples:
  raftmq group create readers --max-attempts 5 --backoff 1s,5s,30s
  raftmq group create billing --fifo --start last
  raftmq group update readers --receive-rate 500   messages per second; 0 means no limit
  raftmq group update readers --max-attempts 5 --backoff 1s,10s,1m
  raftmq group update readers --paused true        stop delivery until --paused false
  raftmq group describe readers     show its lag per queue and its clients
  raftmq group reset-offset readers --topic orders --to 2026-01-31T10:00:00Z
  raftmq group reset-offset auditors --topic orders --to group:readers   copy offsets
  raftmq group list --output json";

#[derive(Subcommand)]
pub enum GroupCommand {
    /// Create a consumer group
    Create(create::CreateArgs),
    /// Update a consumer group; omitted settings keep their values
    #[command(group(
        ArgGroup::new("change")
            .args(["receive_rate", "max_attempts", "backoff", "lite_subscriptions", "paused"])
            .args(["keep_locks", "broadcasting"])
            .required(true)
            .multiple(true)
    ))]
    Update {
        /// Consumer group to update
        name: String,
        /// Receive rate limit of the whole group, in messages per second; 0 means no limit
        #[arg(long, value_name = "COUNT")]
        receive_rate: Option<u32>,
        /// Maximum delivery attempts before a message moves to the dead-letter topic %DLQ%<group>,
        /// 1 to 1000
        #[arg(long, value_name = "COUNT")]
        max_attempts: Option<u32>,
        /// Delay before each retry: a list such as 1s,5s,30s,
        /// exponential:initial=5s,max=2h,multiplier=2, or the word default for the client API's
        /// backoff
        #[arg(long, value_parser = create::parse_backoff_update, value_name = "DELAYS")]
        backoff: Option<Backoff>,
        /// Maximum lite topic subscriptions per client and topic, up to 100000
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        lite_subscriptions: Option<u32>,
        /// Whether the queue locks of a disconnected orderly consumer last until they expire (40 s)
        #[arg(long, value_name = "BOOL")]
        keep_locks: Option<bool>,
        /// Whether push consumers may broadcast; `mqadmin updateSubGroup` sets false by default
        #[arg(long, value_name = "BOOL")]
        broadcasting: Option<bool>,
        /// Whether the group is paused, so that its consumers receive no messages
        #[arg(long, value_name = "BOOL")]
        paused: Option<bool>,
    },
    /// List all consumer groups
    List {
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Show the lag of a consumer group in each queue, and its clients
    Describe {
        /// Consumer group to describe
        name: String,
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Reset the offsets of a consumer group to replay or skip messages; a dry run without
    /// --execute
    ResetOffset(reset::ResetArgs),
    /// Delete a consumer group and its offsets
    Delete {
        /// Consumer group to delete
        name: String,
    },
}

pub async fn run(args: AdminCommand<GroupCommand>) -> Result<(), Failure> {
    let (admin, output) = (args.admin.admin(), args.output);
    match args.command {
        GroupCommand::Create(create) => create::run(create, &admin, output).await,
        GroupCommand::Update {
            name,
            receive_rate,
            max_attempts,
            backoff,
            lite_subscriptions,
            keep_locks,
            broadcasting,
            paused,
        } => {
            let request = UpdateGroupRequest {
                name,
                receive_rate_max: receive_rate,
                max_attempts,
                backoff,
                lite_subscriptions_max: lite_subscriptions,
                keep_locks,
                broadcasting_disabled: broadcasting.map(|is_allowed| !is_allowed),
                paused,
            };
            let group = admin.query_any(request, AdminClient::update_group).await?;
            output.print(&GroupView::from(group), |group| {
                let (name, attempts) = (&group.name, group.max_attempts);
                let state = if group.paused { "is paused; once resumed, it" } else { "now" };
                format!(
                    "consumer group {name} {state} receives {}, with at most {attempts} attempts \
                     per message, backoff {}",
                    messages_per_second(group.receive_rate_max),
                    group.backoff()
                )
            })
        }
        GroupCommand::List { read } => {
            let request = ListGroupsRequest { this_node: read.this_node };
            let admin = read.scoped_admin(&admin);
            let parts = admin.query_all(request, AdminClient::list_groups).await?;
            let groups = parts.into_iter().flat_map(|(_, part)| part.groups);
            let groups = groups.map(|group| (group.name.clone(), group));
            let groups = groups.collect::<BTreeMap<_, _>>().into_values();
            let groups: Vec<_> = groups.map(GroupView::from).collect();
            output.print(&groups[..], list_text)
        }
        GroupCommand::Describe { name, read } => describe::run(name, read, &admin, output).await,
        GroupCommand::ResetOffset(reset) => reset::run(reset, &admin, output).await,
        GroupCommand::Delete { name } => {
            let request = DeleteGroupRequest { name: name.clone() };
            admin.query_any(request, AdminClient::delete_group).await?;
            output
                .print(&json!({ "deleted": name }), |_| format!("consumer group {name} is deleted"))
        }
    }
}

#[derive(Serialize)]
struct GroupView {
    name: String,
    max_attempts: u32,
    fifo: bool,
    paused: bool,
    /// The start position: `first`, `last` or a timestamp.
    start: String,
    /// The retry backoff, or `None` if the group uses the default delays.
    #[serde(skip_serializing_if = "Option::is_none")]
    backoff: Option<BackoffView>,
    /// The receive rate limit in messages per second, or 0 for no limit.
    receive_rate_max: u32,
    lite_subscriptions_max: u32,
    lite_exclusive: bool,
    keep_locks: bool,
    broadcasting: bool,
    created: String,
}

impl From<ConsumerGroup> for GroupView {
    fn from(group: ConsumerGroup) -> Self {
        Self {
            name: group.name,
            max_attempts: group.max_attempts,
            fifo: group.fifo,
            paused: group.paused,
            start: position_text(group.start.unwrap_or_default()),
            backoff: group.backoff.map(BackoffView::from),
            receive_rate_max: group.receive_rate_max,
            lite_subscriptions_max: group.lite_subscriptions_max,
            lite_exclusive: group.lite_exclusive,
            keep_locks: group.keep_locks,
            broadcasting: !group.broadcasting_disabled,
            created: output::time_ms(group.created_ms),
        }
    }
}

impl GroupView {
    fn order(&self) -> &'static str {
        if self.fifo { "fifo" } else { "concurrent" }
    }

    fn backoff(&self) -> String {
        self.backoff.as_ref().map_or("default".to_owned(), BackoffView::text)
    }
}

/// Formats a start position in the syntax of `--start`.
fn position_text(start: Start) -> String {
    match start.kind() {
        Kind::First => "first".to_owned(),
        Kind::Last => "last".to_owned(),
        Kind::Timestamp => output::time_ms(start.timestamp_ms),
    }
}

fn list_text(groups: &[GroupView]) -> String {
    Table::new(groups)
        .column("NAME", |group| &group.name)
        .column(">MAX ATTEMPTS", |group| group.max_attempts)
        .column("ORDER", |group| group.order())
        .column("START", |group| &group.start)
        .column("PAUSED", |group| if group.paused { "yes" } else { "no" })
        .column("CREATED", |group| &group.created)
        .text_or("no consumer groups yet; create one with `raftmq group create NAME`")
}
