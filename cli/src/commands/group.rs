//! `raftmq group`: manages consumer groups and their offsets.

mod create;
mod describe;
mod reset;

use std::collections::BTreeMap;

use clap::{ArgGroup, Subcommand};
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::raftmq::{
    Backoff, ConsumerGroup, DeleteGroupRequest, GroupSettings, ListGroupsRequest, Start,
    UpdateGroupRequest,
};
use serde::Serialize;
use serde_json::json;

use self::create::BackoffView;
pub use self::create::{ATTEMPTS_DEFAULT, parse_backoff_update};
use super::impact::ImpactView;
use super::{AdminCommand, ReadArgs, messages_per_second};
use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::output;
use crate::output::Table;

pub const AFTER_HELP: &str = "\
Examples:
  raftmq group create readers --max-attempts 5 --backoff 1s,5s,30s
  raftmq group create billing --fifo --start latest
  raftmq group update readers --max-receive-rate 500   messages per second; 0 means no limit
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
            .args(["max_receive_rate", "max_attempts", "backoff", "max_lite_subscriptions", "paused"])
            .args(["keep_locks", "broadcasting"])
            .required(true)
            .multiple(true)
    ))]
    Update {
        /// Consumer group to update
        name: String,
        /// Receive rate limit of the whole group, in messages per second; 0 means no limit
        #[arg(long, value_name = "COUNT")]
        max_receive_rate: Option<u32>,
        /// Maximum delivery attempts before a message moves to the dead-letter topic %DLQ%<group>,
        /// 1 to 1000
        #[arg(long, value_name = "COUNT")]
        max_attempts: Option<u32>,
        /// Delay before each retry: a list such as 1s,5s,30s,
        /// exponential:initial=5s,max=2h,multiplier=2, or the word default for the client API's
        /// backoff
        #[arg(long, value_parser = parse_backoff_update, value_name = "DELAYS")]
        backoff: Option<Backoff>,
        /// Maximum lite topic subscriptions per client and topic, up to 100000
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        max_lite_subscriptions: Option<u32>,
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
    /// Reset the offsets of a consumer group to replay or skip messages; asks for confirmation
    ResetOffset(reset::ResetArgs),
    /// Delete a consumer group and its offsets; asks for confirmation
    Delete {
        /// Consumer group to delete
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub async fn run(args: AdminCommand<GroupCommand>) -> Result<(), Failure> {
    let admin = args.admin.admin();
    let output = args.output;
    match args.command {
        GroupCommand::Create(create) => create::run(create, &admin, output).await,
        GroupCommand::Update {
            name,
            max_receive_rate,
            max_attempts,
            backoff,
            max_lite_subscriptions,
            keep_locks,
            broadcasting,
            paused,
        } => {
            let request = UpdateGroupRequest {
                name,
                settings: Some(GroupSettings {
                    receive_rate_max: max_receive_rate,
                    max_attempts,
                    backoff,
                    lite_subscriptions_max: max_lite_subscriptions,
                    keep_locks,
                    broadcasting_disabled: broadcasting.map(|is_allowed| !is_allowed),
                    paused,
                    ..Default::default()
                }),
            };
            let group = admin.call(request, AdminClient::update_group).await?;
            output.print(&GroupView::from(group), |group| {
                let name = &group.name;
                let attempts = group.max_attempts;
                let state = if group.paused { "is paused; once resumed, it" } else { "now" };
                format!(
                    "consumer group {name} {state} receives {}, with at most {} \
                     per message, backoff {}",
                    messages_per_second(group.receive_rate_max),
                    crate::output::plural(attempts, "attempt"),
                    group.backoff()
                )
            })
        }
        GroupCommand::List { read } => {
            let request = ListGroupsRequest { local: read.local };
            let admin = read.scoped_admin(&admin).await?;
            let listed = admin.call(request, AdminClient::list_groups).await?;
            let lags = listed.lags.into_iter().map(|lag| (lag.group, lag.lag_count));
            let lags: BTreeMap<_, _> = lags.collect();
            let view = |group: ConsumerGroup| ListedView {
                lag_count: lags.get(&group.name).copied().unwrap_or(0),
                group: group.into(),
            };
            let groups: Vec<_> = listed.groups.into_iter().map(view).collect();
            output.print(&groups[..], list_text)?;
            Failure::check_complete(&listed.missing_broker_groups)
        }
        GroupCommand::Describe { name, read } => describe::run(name, read, &admin, output).await,
        GroupCommand::ResetOffset(reset) => reset::run(reset, &admin, output).await,
        GroupCommand::Delete { name, confirm } => {
            let request = |execute| DeleteGroupRequest { name: name.clone(), execute };
            if !confirm.execute {
                let preview = admin.call(request(false), AdminClient::delete_group).await?;
                let view = ImpactView::new(preview.impact, &preview.missing_broker_groups);
                let summary = format!("consumer group {name} would lose its offsets and retries");
                let question = format!("Delete consumer group {name}?");
                confirm.confirm(output, &view, |view| view.text(&summary), &question)?;
            }
            admin.call(request(true), AdminClient::delete_group).await?;
            output
                .print(&json!({ "deleted": name }), |_| format!("consumer group {name} is deleted"))
        }
    }
}

#[derive(Serialize)]
struct ListedView {
    #[serde(flatten)]
    group: GroupView,
    /// The number of unconsumed messages in all topics.
    lag_count: u64,
}

#[derive(Serialize)]
struct GroupView {
    name: String,
    max_attempts: u32,
    fifo: bool,
    paused: bool,
    /// The start position: `earliest`, `latest` or a timestamp.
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
        let settings = group.settings.unwrap_or_default();
        Self {
            name: group.name,
            max_attempts: settings.max_attempts(),
            fifo: settings.fifo(),
            paused: settings.paused(),
            start: position_text(settings.start.unwrap_or_default()),
            backoff: settings.backoff.clone().map(BackoffView::from),
            receive_rate_max: settings.receive_rate_max(),
            lite_subscriptions_max: settings.lite_subscriptions_max(),
            lite_exclusive: settings.lite_exclusive(),
            keep_locks: settings.keep_locks(),
            broadcasting: !settings.broadcasting_disabled(),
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
        Kind::Earliest => "earliest".to_owned(),
        Kind::Latest => "latest".to_owned(),
        Kind::Timestamp => output::time_ms(start.timestamp_ms),
    }
}

fn list_text(groups: &[ListedView]) -> String {
    Table::new(groups)
        .column("NAME", |row| &row.group.name)
        .column(">LAG", |row| row.lag_count)
        .column(">MAX ATTEMPTS", |row| row.group.max_attempts)
        .column("ORDER", |row| row.group.order())
        .column("START", |row| &row.group.start)
        .column("PAUSED", |row| if row.group.paused { "yes" } else { "no" })
        .column("CREATED", |row| &row.group.created)
        .text_or("no consumer groups yet; create one with `raftmq group create NAME`")
}
