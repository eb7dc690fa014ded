//! `raftmq dlq peek`: shows dead letters without consuming them.

use std::time::SystemTime;

use clap::Args;
use raftmq_client::Admin;
use raftmq_proto::names::dead_letter_topic;
use raftmq_proto::raftmq::PeekMessagesRequest;
use raftmq_proto::rpc;
use raftmq_proto::v2::Message;

use super::check_group;
use crate::commands::body::{ContentView, peeked_text};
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

pub(crate) async fn run(args: PeekArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let request = PeekMessagesRequest {
        topic: dead_letter_topic(&args.group),
        offset: args.offset,
        count: args.count,
        ..PeekMessagesRequest::default()
    };
    let peeked = match admin.call(request, rpc::PEEK_MESSAGES).await {
        Ok(peeked) => peeked,
        // The dead-letter topic is created only with the first dead letter.
        Err(error) if error.is_not_found() => {
            check_group(admin, &args.group).await?;
            Default::default()
        }
        Err(error) => return Err(error.into()),
    };
    if peeked.messages.is_empty() {
        Failure::check_complete(&peeked.missing_broker_groups)?;
    }
    output.print_response(&peeked, |peeked| {
        if peeked.messages.is_empty() {
            format!("consumer group {} has no dead letters in this range", args.group)
        } else {
            peeked_text(peeked, text)
        }
    })?;
    Failure::check_complete(&peeked.missing_broker_groups)
}

fn text(broker_group: &str, letter: &Message) -> String {
    let system = letter.system_properties.clone().unwrap_or_default();
    let mut line = format!(
        "{}  offset {}  from topic {}",
        system.message_id,
        system.queue_offset.unwrap_or_default(),
        system.dead_letter_queue.unwrap_or_default().topic
    );
    let stored = system.store_timestamp.and_then(|stored| SystemTime::try_from(stored).ok());
    let age_ms = stored.map(|stored| stored.elapsed().unwrap_or_default().as_millis() as u64);
    let more = [
        (!broker_group.is_empty()).then(|| format!("in broker group {broker_group}")),
        system.delivery_attempt.map(|count| format!("after {}", output::plural(count, "attempt"))),
        age_ms.map(|ms| format!("{} ago", output::duration_ms(ms))),
        system.tag.map(|tag| format!("tag {tag}")),
        system.message_group.map(|message_group| format!("message group {message_group}")),
    ];
    let content = ContentView::new(&letter.body, None, system.keys, letter.user_properties.clone());
    for part in more.into_iter().flatten().chain(content.labels()) {
        line.push_str("  ");
        line.push_str(&part);
    }
    output::lines([line, format!("  {}", content.body.excerpt())])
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
        let shown = text("", &message);
        assert_eq!(
            shown,
            "id  offset 4  from topic orders  after 17 attempts  tag new  key k\n  hello\n"
        );
    }
}
