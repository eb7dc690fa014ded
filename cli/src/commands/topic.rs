//! `raftmq topic`: creates, updates, moves, lists, describes, purges, deletes and restores topics.

mod move_topic;

use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};
use raftmq_client::Admin;
use raftmq_ops::impact;
use raftmq_ops::topic::{Retention, TopicType, parse_permission, validate_new_name};
use raftmq_proto::names;
use raftmq_proto::raftmq::{
    CreateTopicRequest, DeleteTopicRequest, DeletedTopic, DescribeTopicRequest,
    DescribeTopicResponse, DestinationKind, ListDeletedTopicsRequest, ListTopicsRequest,
    PurgeMessagesRequest, Topic, TopicPermission, TopicSettings, UndeleteTopicRequest,
    UpdateTopicRequest,
};
use raftmq_proto::rpc;
use raftmq_proto::v2::MessageType;

use super::{ReadArgs, messages_per_second};
use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::output::{OutputArgs, Table};
use crate::{output, parse};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq topic create orders --queues 16
  raftmq topic create payments --type fifo     ordered within each message group
  raftmq topic create sensors --retention 1h   shorter or longer than the cluster's retention
  raftmq topic create jobs --retention until-consumed --max-size 10GiB
  raftmq topic create sessions --type lite     one queue per name, created on first use
  raftmq topic create prices --type compacted  keeps the newest message of each key forever
  raftmq topic create shop/orders --type jms-queue
  raftmq topic update orders --max-send-rate 500   messages per second; 0 means no limit
  raftmq topic update orders --queues 32 --retention 12h
  raftmq topic update orders --permission read-only
  raftmq topic update orders --deduplicate-by eventId
  raftmq topic describe orders
  raftmq topic undelete orders                 within 24 hours of its deletion
  raftmq topic list --output json";

#[derive(Subcommand)]
pub enum TopicCommand {
    /// Create a topic
    Create(CreateArgs),
    /// Update a topic; omitted settings keep their values, and a shorter retention asks for
    /// confirmation
    #[command(group(
        ArgGroup::new("change")
            .args(["max_send_rate", "max_size", "queues", "retention", "max_lite_topics", "lite_expiration", "deduplicate_by", "permission"])
            .required(true)
            .multiple(true)
    ))]
    Update(UpdateArgs),
    /// Move a topic with its messages and consumer progress to other broker groups
    ///
    /// Shows the plan and asks for confirmation. Clients keep running. If this command is
    /// interrupted, the move continues.
    Move(move_topic::MoveArgs),
    /// List the topics
    List {
        /// Also list the retry topics of consumer groups
        #[arg(long)]
        all: bool,
        /// List the deleted topics that can still be restored
        #[arg(long, conflicts_with_all = ["all", "local"])]
        deleted: bool,
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Show the queues of a topic and the consumer groups that consume from it
    Describe {
        /// Topic to describe
        name: String,
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Permanently delete the stored messages of a topic, and keep the topic. Asks for confirmation
    ///
    /// Delayed messages that are not due, open transactions and dead letters are kept.
    Purge {
        /// Topic to purge
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Delete a topic and all its messages; undelete can restore it within 24 hours. Asks for
    /// confirmation
    Delete {
        /// Topic to delete
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Restore a deleted topic with its messages and consumer offsets
    Undelete {
        /// Name of the deleted topic; if several had this name, the most recently deleted one is
        /// restored
        name: String,
        /// Restore the topic under a different name, if the original name is in use again
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<String>,
    },
}

#[derive(Args)]
pub struct CreateArgs {
    /// Topic name: up to 127 letters, digits, inner dots and % | - _. The name of a JMS destination may
    /// have any printable characters except * and the comma
    name: String,
    /// Number of queues in each broker group, 1 to 1024; a JMS destination has one for each priority
    /// [default: 8]
    #[arg(long, visible_alias = "partitions", value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..))]
    queues: Option<u32>,
    /// Broker groups that store the topic, which a rebalance then does not change [default: the
    /// least loaded one, or the home broker group for a JMS destination]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    broker_groups: Vec<String>,
    /// Message type that the topic accepts; mixed accepts normal, fifo, delay and transaction
    /// messages
    #[arg(long = "type", value_parser = type_parser(), ignore_case = true,
          default_value = TopicType::NORMAL.name, value_name = "TYPE")]
    kind: TopicType,
    /// Send rate limit, in messages per second; 0 means no limit
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    max_send_rate: u32,
    /// Time after which messages expire, consumed or not, such as 30m or 90d; 0 means unlimited; or
    /// until-consumed [default: the cluster's retention, and then until consumed]
    #[arg(long, value_parser = Retention::parse, value_name = "DURATION")]
    retention: Option<Retention>,
    /// Limit on the unconsumed bytes in each broker group, such as 10GiB, beyond which sends are rejected; 0
    /// means no limit
    #[arg(long, value_parser = parse::size, value_name = "SIZE")]
    max_size: Option<u64>,
    /// Maximum number of lite topics, for type lite [default: 200000]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    max_lite_topics: Option<u32>,
    /// For type lite: delete a lite topic without subscribers this long after its last send,
    /// such as 24h [default: as soon as it is empty]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    lite_expiration: Option<Duration>,
    /// Message property, or KEYS, of which each value is stored only once within 10 minutes
    #[arg(long, value_name = "PROPERTY")]
    deduplicate_by: Option<String>,
}

#[derive(Args)]
pub struct UpdateArgs {
    /// Topic to update
    name: String,
    /// Send rate limit, in messages per second; 0 means no limit
    #[arg(long, value_name = "COUNT")]
    max_send_rate: Option<u32>,
    /// Number of queues in each broker group, up to 1024; it can only be increased
    #[arg(long, visible_alias = "partitions", value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..))]
    queues: Option<u32>,
    /// Time after which messages expire, consumed or not, such as 30m or 90d; 0 means unlimited; or
    /// until-consumed; or default for the cluster's retention
    #[arg(long, value_parser = Retention::parse, value_name = "DURATION")]
    retention: Option<Retention>,
    /// Limit on the unconsumed bytes in each broker group, such as 10GiB, beyond which sends are rejected; 0
    /// means no limit
    #[arg(long, value_parser = parse::size, value_name = "SIZE")]
    max_size: Option<u64>,
    /// Maximum number of lite topics, for type lite
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    max_lite_topics: Option<u32>,
    /// For type lite: delete a lite topic without subscribers this long after its last send,
    /// such as 24h; 0s deletes it as soon as it is empty
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    lite_expiration: Option<Duration>,
    /// Message property, or KEYS, of which each value is stored only once within 10 minutes; an
    /// empty name removes the setting
    #[arg(long, value_name = "PROPERTY")]
    deduplicate_by: Option<String>,
    /// Permission of clients: read-write, read-only (sends are rejected), write-only (receives are
    /// rejected) or none
    #[arg(long, value_parser = parse_permission, value_name = "PERMISSION")]
    permission: Option<TopicPermission>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Returns the parser of `--type`, which also lists the types in the help text.
fn type_parser() -> impl TypedValueParser<Value = TopicType> {
    let values = TopicType::ALL.map(|kind| PossibleValue::new(kind.name).help(kind.description));
    PossibleValuesParser::new(values).try_map(|name| TopicType::parse(&name))
}

pub(crate) async fn run(
    command: TopicCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let ms = |duration: Duration| duration.as_millis() as u64;
    match command {
        TopicCommand::Create(create) => {
            validate_new_name(&create.name, create.kind.destination_kind)?;
            let settings = TopicSettings {
                message_types: create.kind.message_types.iter().copied().map(i32::from).collect(),
                unconsumed_bytes_max: create.max_size,
                send_rate_max: Some(create.max_send_rate),
                compacted: Some(create.kind.compacted),
                destination_kind: Some(create.kind.destination_kind.into()),
                lite_topics_max: Some(create.max_lite_topics.unwrap_or_default()),
                lite_expiration_ms: Some(create.lite_expiration.map_or(0, ms)),
                deduplication_property: create.deduplicate_by,
                ..create.retention.map(Retention::settings).unwrap_or_default()
            };
            let mut broker_groups = create.broker_groups;
            if settings.is_ordered() && broker_groups.is_empty() {
                broker_groups.extend(admin.broker_group().map(str::to_owned));
            }
            let request = CreateTopicRequest {
                name: create.name,
                queue_count: create.queues.unwrap_or_default(),
                validate_only: false,
                per_broker_group: false,
                broker_groups,
                settings: Some(settings),
            };
            let created = admin.call(request, rpc::CREATE_TOPIC).await?;
            output.print_change(&admin, &created, created_text)
        }
        TopicCommand::Update(update) => {
            let request = UpdateTopicRequest {
                execute: true,
                name: update.name,
                queue_count: update.queues,
                settings: Some(TopicSettings {
                    send_rate_max: update.max_send_rate,
                    unconsumed_bytes_max: update.max_size,
                    lite_topics_max: update.max_lite_topics,
                    lite_expiration_ms: update.lite_expiration.map(ms),
                    deduplication_property: update.deduplicate_by,
                    permission: update.permission.map(i32::from),
                    ..update.retention.map(Retention::settings).unwrap_or_default()
                }),
            };
            if !update.confirm.execute {
                confirm_update(&request, update.confirm, &admin, output).await?;
            }
            let updated = admin.call(request, rpc::UPDATE_TOPIC).await?;
            Failure::check_complete(&updated.missing_broker_groups)?;
            output.print_change(&admin, &updated, |updated| {
                updated_text(&updated.topic.clone().unwrap_or_default())
            })
        }
        TopicCommand::Move(args) => Box::pin(move_topic::run(args, &admin, output)).await,
        TopicCommand::List { deleted: true, .. } => {
            let listed = admin.call(ListDeletedTopicsRequest {}, rpc::LIST_DELETED_TOPICS).await?;
            let missing = &listed.missing_broker_groups;
            output.print_list(&listed, listed.topics.is_empty(), missing, |listed| {
                deleted_text(&listed.topics)
            })
        }
        TopicCommand::List { all, read, .. } => {
            let request = ListTopicsRequest { local: read.local };
            let admin = read.scoped_admin(&admin).await?;
            let mut listed = admin.call(request, rpc::LIST_TOPICS).await?;
            listed.topics.retain(|topic| all || !raftmq_proto::names::is_retry_topic(&topic.name));
            listed
                .topics
                .sort_by_key(|topic| raftmq_proto::names::is_broker_managed_topic(&topic.name));
            let is_empty = listed.topics.is_empty();
            let missing = &listed.missing_broker_groups;
            output.print_list(&listed, is_empty, missing, |listed| list_text(&listed.topics))
        }
        TopicCommand::Describe { name, read } => {
            let request = DescribeTopicRequest { name, local: read.local };
            let admin = read.scoped_admin(&admin).await?;
            let described = admin.call(request, rpc::DESCRIBE_TOPIC).await?;
            output.print_response(&described, describe_text)?;
            Failure::check_complete(&described.missing_broker_groups)
        }
        TopicCommand::Purge { name, confirm } => {
            Box::pin(purge(&name, confirm, &admin, output)).await
        }
        TopicCommand::Delete { name, confirm } => {
            let request = |execute| DeleteTopicRequest { name: name.clone(), execute };
            if !confirm.execute {
                let preview = admin.call(request(false), rpc::DELETE_TOPIC).await?;
                let lost = preview.impact.clone().unwrap_or_default();
                let count = lost.message_count;
                let summary = format!("messages of topic {name} that would be deleted: {count}");
                let question = format!("Delete topic {name}?");
                let summary = match lost.restorable_ms {
                    0 => summary + "; this cannot be undone",
                    ms => format!("{summary}; it can be restored for {}", output::duration_ms(ms)),
                };
                let text = impact::text(&summary, &lost, &preview.missing_broker_groups);
                confirm.confirm_response(output, &preview, text, &question)?;
            }
            let deleted = admin.call(request(true), rpc::DELETE_TOPIC).await?;
            Failure::check_complete(&deleted.missing_broker_groups)?;
            output.print_change(&admin, &deleted, |_| format!("topic {name} is deleted"))
        }
        TopicCommand::Undelete { name: deleted_name, new_name } => {
            let name = new_name.unwrap_or_else(|| deleted_name.clone());
            let request = UndeleteTopicRequest { name, deleted_name };
            let topic = admin.call(request, rpc::UNDELETE_TOPIC).await?;
            output.print_change(&admin, &topic, |topic| format!("topic {} is restored", topic.name))
        }
    }
}

fn deleted_text(topics: &[DeletedTopic]) -> String {
    Table::new(topics)
        .column("TOPIC", |topic| &topic.name)
        .column(">SIZE", |topic| output::bytes(topic.stored_bytes))
        .column("DELETED", |topic| output::time_ms(topic.deleted_ms))
        .column("RESTORABLE UNTIL", |topic| match topic.purged_ms {
            0 => "no limit".to_owned(),
            purged_ms => output::time_ms(purged_ms),
        })
        .text_or("no deleted topic can be restored")
}

async fn purge(
    name: &str,
    confirm: ConfirmArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = |execute| PurgeMessagesRequest { topic: name.to_owned(), execute };
    if !confirm.execute {
        let preview = admin.call(request(false), rpc::PURGE_MESSAGES).await?;
        let lost = preview.impact.clone().unwrap_or_default();
        let count = lost.message_count;
        let summary = format!("messages of topic {name} that would be deleted: {count}");
        let question = format!("Permanently delete all messages of topic {name}?");
        let text = impact::text(&summary, &lost, &preview.missing_broker_groups);
        confirm.confirm_response(output, &preview, text, &question)?;
    }
    let purged = admin.call(request(true), rpc::PURGE_MESSAGES).await?;
    Failure::check_complete(&purged.missing_broker_groups)?;
    output.print_response(&purged, |_| format!("the messages of topic {name} are deleted"))
}

/// Asks for confirmation if `request` shortens the time for which messages are kept.
async fn confirm_update(
    request: &UpdateTopicRequest,
    confirm: ConfirmArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    // The broker applies any other update immediately.
    if !request.settings().needs_preview() {
        return Ok(());
    }
    let preview = UpdateTopicRequest { execute: false, ..request.clone() };
    let preview = admin.call(preview, rpc::UPDATE_TOPIC).await?;
    if preview.impact.is_none() && preview.missing_broker_groups.is_empty() {
        return Ok(());
    }
    let lost = preview.impact.clone().unwrap_or_default();
    let name = &request.name;
    let count = lost.message_count;
    let summary = format!("messages of topic {name} that would expire immediately: {count}");
    let question = format!("Keep the messages of topic {name} for a shorter time?");
    let text = impact::text(&summary, &lost, &preview.missing_broker_groups);
    confirm.confirm_response(output, &preview, text, &question)
}

/// Returns the value of `--type` in capitals. A topic with several message types is `MIXED`.
fn type_name(topic: &Topic) -> &'static str {
    let message_types: Vec<_> = topic.settings().message_types().collect();
    match (topic.settings().destination_kind(), &message_types[..]) {
        (DestinationKind::Queue, _) => "JMS-QUEUE",
        (DestinationKind::Topic, _) => "JMS-TOPIC",
        _ if topic.settings().compacted() => "COMPACTED",
        (_, [one]) => one.as_str_name(),
        _ => "MIXED",
    }
}

fn is_lite(topic: &Topic) -> bool {
    topic.settings().message_types().any(|kind| kind == MessageType::Lite)
}

/// Returns a sentence fragment with the topic's permission, or an empty string if the topic is
/// readable and writable.
fn restriction_text(topic: &Topic) -> String {
    match topic.settings().permission() {
        TopicPermission::ReadWrite => String::new(),
        permission => format!(", permission {}", permission.name()),
    }
}

/// Returns a sentence fragment with the topic's retention time, or an empty string if the broker's
/// retention applies.
fn retention_text(topic: &Topic) -> String {
    match Retention::of(topic.settings()) {
        Retention::Default => String::new(),
        Retention::Time(0) => ", retention unlimited".to_owned(),
        Retention::UntilConsumed => format!(", retention {}", Retention::UNTIL_CONSUMED),
        Retention::Time(retention_ms) => {
            format!(", retention {}", output::duration_ms(retention_ms))
        }
    }
}

/// Returns a sentence fragment with the topic's size limit, or an empty string if it has none.
fn size_limit_text(topic: &Topic) -> String {
    match topic.settings().unconsumed_bytes_max() {
        0 => String::new(),
        max => format!(", at most {} unconsumed per broker group", output::bytes(max)),
    }
}

/// Returns a sentence fragment with the topic's deduplication property, or an empty string if it has none.
fn deduplication_text(topic: &Topic) -> String {
    match topic.settings().deduplication_property() {
        "" => String::new(),
        property => format!(", deduplicates by {property}"),
    }
}

/// Returns the broker groups that store the topic, or `-` if each broker group manages its own.
fn placement_text(topic: &Topic) -> String {
    if topic.broker_groups.is_empty() {
        return "-".to_owned();
    }
    let pinned = if topic.is_pinned { " (pinned)" } else { "" };
    topic.broker_groups.join(",") + pinned
}

/// Returns the lines with the placement, the size and the byte rates of a topic.
fn size_text(description: &DescribeTopicResponse, topic: &Topic) -> String {
    format!(
        "broker groups: {}\n  size: {} stored, {} unconsumed{}{}\n  \
         last minute: {}/s sent, {}/s received",
        placement_text(topic),
        output::bytes(topic.stored_bytes),
        output::bytes(description.unconsumed_bytes),
        size_limit_text(topic),
        if description.is_full { " (full: sends are rejected)" } else { "" },
        output::bytes(description.sent_bytes_per_second),
        output::bytes(description.received_bytes_per_second),
    )
}

fn created_text(topic: &Topic) -> String {
    let name = &topic.name;
    let send = |options: &str| names::command_with("message send", &[name, "hello"], options);
    let receive = |options| names::command_line("message receive", name, options);
    let placement = placement_text(topic);
    if is_lite(topic) {
        return format!(
            "topic {name} is ready for lite topics in {placement}\n  \
             send to one:       {}\n  \
             receive from it:   raftmq group create readers\n                     \
             {}",
            send("--lite-topic s1"),
            receive("--lite-topic s1 --group readers")
        );
    }
    if topic.settings().is_destination() {
        let kind = topic.settings().destination_kind();
        let next = if kind == DestinationKind::Queue {
            let group = names::queue_group(name);
            let update = names::command_line("group update", &group, "--max-attempts 5");
            format!("limit its redeliveries:  {update}")
        } else {
            format!(
                "list its subscriptions:  raftmq subscription list {}",
                names::shell_option("--topic", name)
            )
        };
        return format!(
            "{} {name} is ready in {placement}\n  \
             send to it:              {}\n  {next}",
            kind.noun(),
            send("")
        );
    }
    // The example needs this option, because the topic rejects messages of other types.
    let option = match type_name(topic) {
        "FIFO" => " --message-group g1",
        "DELAY" => " --delay 10s",
        "PRIORITY" => " --priority 1",
        "COMPACTED" => " --key k",
        _ => "",
    };
    let send = match type_name(topic) {
        "TRANSACTION" => "from a program, in a transaction".to_owned(),
        _ => send(option.trim_start()),
    };
    let queues = crate::output::plural(topic.total_queue_count, "queue");
    format!(
        "topic {name} is ready with {queues} in {placement}\n  \
         send to it:       {send}\n  \
         receive from it:  raftmq group create readers\n                    \
         {}",
        receive("--group readers")
    )
}

fn updated_text(topic: &Topic) -> String {
    let name = &topic.name;
    let parts = if is_lite(topic) {
        format!("up to {}", output::plural(topic.settings().lite_topics_max(), "lite topic"))
    } else {
        output::plural(topic.total_queue_count, "queue")
    };
    format!(
        "topic {name} now has {parts}, accepts {}{}{}{}, permission {}",
        messages_per_second(topic.settings().send_rate_max()),
        retention_text(topic),
        size_limit_text(topic),
        deduplication_text(topic),
        topic.settings().permission().name()
    )
}

fn list_text(topics: &[Topic]) -> String {
    let broker_group_count = |topic: &Topic| {
        let total = topic.total_queue_count;
        let each = topic.queue_count;
        // After a merge, a broker group has more queues than the topic's queue count.
        let placed = topic.broker_groups.len() as u32;
        let count = total.checked_div(each).filter(|count| placed == 0 || *count == placed);
        count.filter(|count| *count > 1 && count * each == total)
    };
    let queues = |topic: &Topic| match broker_group_count(topic) {
        Some(count) => {
            format!("{} ({count} x {})", topic.total_queue_count, topic.queue_count)
        }
        None => topic.total_queue_count.to_string(),
    };
    let has_product = topics.iter().any(|topic| broker_group_count(topic).is_some());
    let legend = if has_product { "QUEUES: total (broker groups x queues in each)\n" } else { "" };
    Table::new(topics)
        .column("NAME", |topic| &topic.name)
        .column("TYPE", type_name)
        .column(">QUEUES", queues)
        .column(">SIZE", |topic| output::bytes(topic.stored_bytes))
        .column("PERMISSION", |topic| topic.settings().permission().name())
        .column("CREATED", |topic| output::time_ms(topic.created_ms))
        .column("BROKER GROUPS", placement_text)
        .text_or("no topics yet; create one with `raftmq topic create NAME`")
        + legend
}

fn groups_text(description: &DescribeTopicResponse) -> String {
    if description.groups.is_empty() { "none".to_owned() } else { description.groups.join(", ") }
}

fn describe_text(description: &DescribeTopicResponse) -> String {
    let topic = &description.topic.clone().unwrap_or_default();
    if is_lite(topic) {
        return lite_text(description, topic);
    }
    let table = Table::new(&description.queues)
        .column(">QUEUE", |queue| super::queue_name(&queue.broker_group, queue.queue_id))
        .column(">MIN OFFSET", |queue| queue.min_offset)
        .column(">MAX OFFSET", |queue| queue.max_offset)
        .column(">MESSAGES", |queue| queue.message_count);
    let legend = if topic.settings().is_destination() {
        "QUEUE: the JMSPriority of its messages; all messages with a message group are in queue 4\n"
    } else {
        ""
    };
    let groups = groups_text(description);
    let size = size_text(description, topic);
    format!(
        "topic {}\n  type {}{}, accepts {}{}{}, created {}\n  {size}\n  consumer groups: {groups}\n\n{table}{legend}",
        topic.name,
        type_name(topic),
        restriction_text(topic),
        messages_per_second(topic.settings().send_rate_max()),
        retention_text(topic),
        deduplication_text(topic),
        output::time_ms(topic.created_ms),
    )
}

fn lite_text(description: &DescribeTopicResponse, topic: &Topic) -> String {
    let expiration = match topic.settings().lite_expiration_ms() {
        0 => "when it is empty".to_owned(),
        ms => format!("{} after the last send", output::duration_ms(ms)),
    };
    format!(
        "topic {name}\n  type LITE{}, accepts {}{}, created {}\n  lite topics: {}, at most {}; a lite \
         topic without subscribers is deleted {expiration}\n  {size}\n  consumer groups: {}\n  list them: {}",
        restriction_text(topic),
        messages_per_second(topic.settings().send_rate_max()),
        deduplication_text(topic),
        output::time_ms(topic.created_ms),
        topic.lite_topic_count,
        topic.settings().lite_topics_max(),
        groups_text(description),
        names::command_line("lite-topic list", &topic.name, ""),
        name = topic.name,
        size = size_text(description, topic),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic_of(kind: &str) -> Topic {
        let kind = TopicType::parse(kind).unwrap();
        let message_types = kind.message_types.iter().copied().map(i32::from).collect();
        Topic {
            settings: Some(TopicSettings {
                message_types,
                compacted: Some(kind.compacted),
                ..Default::default()
            }),
            ..Topic::default()
        }
    }

    #[test]
    fn suggested_send_command_matches_the_topic_type() {
        for (kind, option) in [
            ("normal", "hello\n"),
            ("fifo", "hello --message-group"),
            ("delay", "hello --delay"),
            ("transaction", "in a transaction"),
            ("priority", "hello --priority"),
            ("lite", "hello --lite-topic s1"),
            ("compacted", "hello --key"),
            ("mixed", "hello\n"),
        ] {
            let text = created_text(&topic_of(kind));
            assert!(text.contains(option), "{text}");
        }
    }

    #[test]
    fn list_explains_the_queues_of_several_broker_groups() {
        let list = |total_queue_count| {
            list_text(&[Topic { queue_count: 16, total_queue_count, ..Topic::default() }])
        };
        assert!(list(32).contains("32 (2 x 16)"), "{}", list(32));
        assert!(!list(16).contains(" x "), "{}", list(16));
        let broker_groups = vec!["a".to_owned()];
        let merged =
            Topic { queue_count: 16, total_queue_count: 32, broker_groups, ..Topic::default() };
        assert!(!list_text(&[merged]).contains(" x "));
    }

    #[test]
    fn a_topic_of_several_types_is_mixed() {
        assert_eq!(type_name(&topic_of("fifo")), "FIFO");
        assert_eq!(type_name(&topic_of("compacted")), "COMPACTED");
        assert_eq!(type_name(&topic_of("mixed")), "MIXED");
        let names =
            TopicType::parse("mixed").unwrap().message_types.iter().map(|kind| kind.as_str_name());
        assert_eq!(names.collect::<Vec<_>>(), ["NORMAL", "FIFO", "DELAY", "TRANSACTION"]);
    }
}
