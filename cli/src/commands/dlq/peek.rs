//! `raftmq dlq peek`: shows dead letters without consuming them.

use std::collections::BTreeMap;
use std::time::SystemTime;

use clap::Args;
use raftmq_client::Admin;
use raftmq_proto::names::dead_letter_topic;
use raftmq_proto::raftmq::PeekMessagesRequest;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::v2::Message;
use serde::Serialize;

use super::check_group;
use crate::commands::body::BodyView;
use crate::exit::Failure;
use crate::output;
use crate::output::OutputArgs;

#[derive(Args)]
pub struct PeekArgs {
    /// Consumer group whose dead letters are shown
    group: String,

    /// Number of messages to show per broker group, 1 to 100
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    count: u32,

    /// Start at this offset of the dead-letter queue [default: show the newest messages]
    #[arg(long)]
    offset: Option<u64>,
}

pub async fn run(args: PeekArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let request = PeekMessagesRequest {
        topic: dead_letter_topic(&args.group),
        offset: args.offset,
        count: args.count,
        ..PeekMessagesRequest::default()
    };
    let peeked = match admin.call(request, AdminClient::peek_messages).await {
        Ok(peeked) => peeked,
        // The dead-letter topic is created only with the first dead letter.
        Err(error) if error.is_not_found() => {
            check_group(admin, &args.group).await?;
            Default::default()
        }
        Err(error) => return Err(error.into()),
    };
    let broker_groups =
        peeked.broker_groups.iter().map(String::as_str).chain(std::iter::repeat(""));
    let letters = broker_groups
        .zip(peeked.messages)
        .map(|(name, message)| DeadLetterView::new(name, message));
    let letters: Vec<_> = letters.collect();
    if letters.is_empty() {
        Failure::check_complete(&peeked.missing_broker_groups)?;
    }
    output.print(&letters, |letters| {
        if letters.is_empty() {
            format!("consumer group {} has no dead letters in this range", args.group)
        } else {
            letters.iter().map(text).collect()
        }
    })?;
    Failure::check_complete(&peeked.missing_broker_groups)
}

#[derive(Serialize)]
struct DeadLetterView {
    message_id: String,
    /// The message's broker group, or empty if the cluster has only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    broker_group: String,
    queue_offset: i64,
    /// The topic to which the message was originally sent.
    origin_topic: String,
    /// The number of delivery attempts before the message was dead-lettered, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<i32>,
    /// The time at which the message was dead-lettered.
    dead_since: Option<String>,
    age_ms: Option<u128>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tag: Option<String>,
    keys: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_group: Option<String>,
    properties: BTreeMap<String, String>,
    #[serde(flatten)]
    body: BodyView,
}

impl DeadLetterView {
    fn new(broker_group: &str, message: Message) -> Self {
        let system = message.system_properties.unwrap_or_default();
        let dead = system.store_timestamp.and_then(|stored| SystemTime::try_from(stored).ok());
        Self {
            message_id: system.message_id,
            broker_group: broker_group.to_owned(),
            queue_offset: system.queue_offset.unwrap_or_default(),
            origin_topic: system.dead_letter_queue.unwrap_or_default().topic,
            attempts: system.delivery_attempt,
            dead_since: dead.map(output::time),
            age_ms: dead.map(|dead| dead.elapsed().unwrap_or_default().as_millis()),
            tag: system.tag,
            keys: system.keys,
            message_group: system.message_group,
            properties: message.user_properties.into_iter().collect(),
            body: BodyView::new(&message.body),
        }
    }
}

fn text(letter: &DeadLetterView) -> String {
    let mut line = format!(
        "{}  offset {}  from topic {}",
        letter.message_id, letter.queue_offset, letter.origin_topic
    );
    let broker_group = Some(&letter.broker_group).filter(|name| !name.is_empty());
    let more = [
        broker_group.map(|name| format!("in broker group {name}")),
        letter.attempts.map(|attempts| format!("after {}", output::plural(attempts, "attempt"))),
        letter.age_ms.map(|ms| format!("{} ago", output::duration_ms(ms as u64))),
        letter.tag.as_ref().map(|tag| format!("tag {tag}")),
        letter.message_group.as_ref().map(|message_group| format!("message group {message_group}")),
    ];
    let keys = letter.keys.iter().map(|key| format!("key {key}"));
    let properties = letter.properties.iter().map(|(key, value)| format!("{key}={value}"));
    for part in more.into_iter().flatten().chain(keys).chain(properties) {
        line.push_str("  ");
        line.push_str(&part);
    }
    output::lines([line, format!("  {}", letter.body.excerpt())])
}

#[cfg(test)]
mod tests {
    use raftmq_proto::v2::{DeadLetterQueue, SystemProperties};

    use super::*;

    #[test]
    fn a_dead_letter_is_shown_with_its_origin() {
        let origin = DeadLetterQueue { topic: "orders".to_owned(), message_id: "id".to_owned() };
        let system = SystemProperties {
            message_id: "id".to_owned(),
            queue_offset: Some(4),
            delivery_attempt: Some(17),
            dead_letter_queue: Some(origin),
            tag: Some("new".to_owned()),
            keys: vec!["k".to_owned()],
            ..SystemProperties::default()
        };
        let message =
            Message { system_properties: Some(system), body: "hello".into(), ..Message::default() };
        let shown = text(&DeadLetterView::new("", message));
        assert_eq!(
            shown,
            "id  offset 4  from topic orders  after 17 attempts  tag new  key k\n  hello\n"
        );
    }
}
