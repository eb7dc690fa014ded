//! `raftmq subscription`: manages the interest of one consumer group in one topic.

use clap::{Args, Subcommand};
use raftmq_client::Admin;
use raftmq_ops::impact;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::raftmq::{
    CreateSubscriptionRequest, DeadLetterMessageRequest, DeleteSubscriptionRequest,
    ForgetFiltersRequest, ListSubscriptionsRequest, ListSubscriptionsResponse, Start,
};
use raftmq_proto::rpc;

use crate::commands::{RETRIES_LABEL, oldest_text};
use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::output::{OutputArgs, Table};
use crate::{output, parse};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq subscription create readers --topic orders --start latest
  raftmq subscription list --topic orders

A consumer group also subscribes to a topic with its first receive.";

/// The arguments that name a subscription.
#[derive(Args)]
pub struct SubscriptionName {
    /// Consumer group of the subscription
    group: String,
    /// Topic of the subscription
    #[arg(long)]
    topic: String,
}

#[derive(Subcommand)]
pub enum SubscriptionCommand {
    /// List subscriptions with their lag; a broadcasting group has one for each member
    List {
        /// List only the subscriptions of this consumer group
        #[arg(long)]
        group: Option<String>,
        /// List only the subscriptions to this topic
        #[arg(long)]
        topic: Option<String>,
    },
    /// Subscribe a consumer group to a topic before its consumers start
    Create {
        #[command(flatten)]
        name: SubscriptionName,
        /// Start position: earliest, latest, or a time such as '2026-01-31 10:00' (local time) or 2h
        /// (two hours ago) [default: that of the consumer group]
        #[arg(long, value_parser = parse::position, value_name = "POSITION")]
        start: Option<Start>,
    },
    /// Delete the offsets and retries of a consumer group in one topic after confirmation
    ///
    /// Stop its consumers first, because their next receive subscribes again.
    Delete {
        #[command(flatten)]
        name: SubscriptionName,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Forget the filters that no member uses any more after confirmation, so that their messages are skipped
    /// instead of becoming dead letters
    ForgetFilters {
        #[command(flatten)]
        name: SubscriptionName,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Move one delivered message to the dead-letter queue after confirmation, to unblock its message group
    DeadLetter(DeadLetterArgs),
}

#[derive(Args)]
pub struct DeadLetterArgs {
    #[command(flatten)]
    name: SubscriptionName,
    /// Queue of the message
    #[arg(long, value_name = "ID", required_unless_present = "lite_topic")]
    queue: Option<u32>,
    /// Lite topic of the message, for topics of type lite
    #[arg(long, value_name = "NAME", conflicts_with = "queue")]
    lite_topic: Option<String>,
    /// Offset of the message
    #[arg(long)]
    offset: u64,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl SubscriptionName {
    fn text(&self) -> String {
        format!("the subscription of consumer group {} to topic {}", self.group, self.topic)
    }
}

pub(crate) async fn run(
    command: SubscriptionCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    match command {
        SubscriptionCommand::List { group, topic } => {
            let request = ListSubscriptionsRequest {
                group: group.unwrap_or_default(),
                topic: topic.unwrap_or_default(),
            };
            let listed = admin.call(request, rpc::LIST_SUBSCRIPTIONS).await?;
            let is_empty = listed.subscriptions.is_empty();
            output.print_list(&listed, is_empty, &listed.missing_broker_groups, list_text)
        }
        SubscriptionCommand::Create { name, start } => {
            let request = CreateSubscriptionRequest {
                group: name.group.clone(),
                topic: name.topic.clone(),
                start,
            };
            let created = admin.call(request, rpc::CREATE_SUBSCRIPTION).await?;
            output.print_response(&created, |_| format!("{} is created", name.text()))?;
            Failure::check_complete(&created.missing_broker_groups)
        }
        SubscriptionCommand::Delete { name, confirm } => {
            delete(&name, confirm, &admin, output).await
        }
        SubscriptionCommand::ForgetFilters { name, confirm } => {
            forget_filters(&name, confirm, &admin, output).await
        }
        SubscriptionCommand::DeadLetter(args) => dead_letter(args, &admin, output).await,
    }
}

async fn delete(
    name: &SubscriptionName,
    confirm: ConfirmArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = |execute| DeleteSubscriptionRequest {
        group: name.group.clone(),
        topic: name.topic.clone(),
        execute,
    };
    if !confirm.execute {
        let preview = admin.call(request(false), rpc::DELETE_SUBSCRIPTION).await?;
        let loss = format!(
            "{} would lose its offsets and retries; a running consumer would subscribe again. In a \
             broadcasting group, this affects only the dormant clients",
            name.text()
        );
        let freed = format!(
            "{} ({}) would no longer count for the topic's size limit and retention",
            output::plural(preview.freed_count, "message"),
            output::bytes(preview.freed_bytes)
        );
        let lost = preview.impact.clone().unwrap_or_default();
        let text =
            output::lines([loss]) + &impact::text(&freed, &lost, &preview.missing_broker_groups);
        confirm.confirm_response(output, &preview, text, "Delete the subscription?")?;
    }
    let deleted = admin.call(request(true), rpc::DELETE_SUBSCRIPTION).await?;
    output.print_response(&deleted, |_| format!("{} is deleted", name.text()))?;
    Failure::check_complete(&deleted.missing_broker_groups)
}

async fn forget_filters(
    name: &SubscriptionName,
    confirm: ConfirmArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = |execute| ForgetFiltersRequest {
        group: name.group.clone(),
        topic: name.topic.clone(),
        execute,
    };
    // The debug format escapes the control characters that a client may have sent.
    let describe = |verb: &str, filters: &[String]| match filters {
        [] => format!("{} has no absent filter", name.text()),
        _ => format!(
            "{} {verb} the messages that only these filters match: {filters:?}",
            name.text()
        ),
    };
    if !confirm.execute {
        let preview = admin.call(request(false), rpc::FORGET_FILTERS).await?;
        let text = output::lines([describe("would skip", &preview.filters)]);
        confirm.confirm_response(output, &preview, text, "Forget the filters?")?;
    }
    let forgotten = admin.call(request(true), rpc::FORGET_FILTERS).await?;
    output.print_response(&forgotten, |forgotten| describe("now skips", &forgotten.filters))?;
    Failure::check_complete(&forgotten.missing_broker_groups)
}

async fn dead_letter(
    args: DeadLetterArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = |execute| DeadLetterMessageRequest {
        group: args.name.group.clone(),
        topic: args.name.topic.clone(),
        queue_id: args.queue.unwrap_or_default(),
        offset: args.offset,
        lite_topic: args.lite_topic.clone().unwrap_or_default(),
        execute,
    };
    let group = &args.name.group;
    if !args.confirm.execute {
        let preview = admin.call(request(false), rpc::DEAD_LETTER_MESSAGE).await?;
        let text = format!(
            "message {} would become a dead letter of consumer group {group} after {}",
            preview.message_id,
            output::plural(preview.attempt, "attempt")
        );
        args.confirm.confirm_response(output, &preview, text, "Dead-letter the message?")?;
    }
    let moved = admin.call(request(true), rpc::DEAD_LETTER_MESSAGE).await?;
    output.print_response(&moved, |moved| {
        format!("message {} is a dead letter of consumer group {group}", moved.message_id)
    })
}

fn list_text(listed: &ListSubscriptionsResponse) -> String {
    Table::new(&listed.subscriptions)
        .column("CONSUMER GROUP", |found| &found.group)
        .column("TOPIC", |found| if found.is_retry { RETRIES_LABEL } else { &found.topic })
        .column(
            "MEMBER",
            |found| if found.client_id.is_empty() { "all" } else { found.client_id.as_str() },
        )
        .column("START", |found| match found.start {
            None => "default".to_owned(),
            Some(start) if start.kind() == Kind::Timestamp => output::time_ms(start.timestamp_ms),
            Some(_) => "earliest".to_owned(),
        })
        .column(">LAG", |found| found.lag_count)
        .column(">OLDEST", |found| oldest_text(found.lag_ms))
        .text_or(
            "no subscriptions; create one with `raftmq subscription create GROUP --topic TOPIC`",
        )
}
