//! `raftmq message peek`: shows stored messages without consuming them.

use clap::Args;
use raftmq_proto::raftmq::PeekMessagesRequest;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::v2::Message;
use serde::Serialize;

use crate::commands::body::ContentView;
use crate::commands::{AdminArgs, ReadArgs, queue_name};
use crate::exit::Failure;
use crate::output;
use crate::output::OutputArgs;

#[derive(Args)]
pub struct PeekArgs {
    /// Topic to read from
    topic: String,

    /// Show only this queue [default: all queues]
    #[arg(long, value_name = "ID")]
    queue: Option<u32>,

    /// Lite topic to read from, for topics of type lite
    #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
    lite_topic: String,

    /// Start at this offset in each queue [default: show the newest messages]
    #[arg(long)]
    offset: Option<u64>,

    /// Number of messages to show per queue, 1 to 100
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    count: u32,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    admin: AdminArgs,
}

pub async fn run(args: PeekArgs, output: OutputArgs) -> Result<(), Failure> {
    let request = PeekMessagesRequest {
        topic: args.topic,
        queue_id: args.queue,
        offset: args.offset,
        count: args.count,
        local: args.read.local,
        lite_topic: args.lite_topic,
    };
    let admin = args.read.scoped_admin(&args.admin.admin()).await?;
    let peeked = admin.call(request, AdminClient::peek_messages).await?;
    let broker_groups =
        peeked.broker_groups.iter().map(String::as_str).chain(std::iter::repeat(""));
    let messages =
        broker_groups.zip(peeked.messages).map(|(name, message)| MessageView::new(name, message));
    let messages: Vec<_> = messages.collect();
    if messages.is_empty() {
        Failure::check_complete(&peeked.missing_broker_groups)?;
    }
    output.print(&messages, |messages| {
        if messages.is_empty() {
            "no messages found".to_owned()
        } else {
            messages.iter().map(text).collect()
        }
    })?;
    Failure::check_complete(&peeked.missing_broker_groups)
}

#[derive(Serialize)]
pub struct MessageView {
    message_id: String,
    /// The message's broker group, or empty if the cluster has only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    broker_group: String,
    /// The position, which a delayed or half message does not have yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    queue_id: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue_offset: Option<i64>,
    #[serde(flatten)]
    content: ContentView,
    stored: Option<String>,
}

impl MessageView {
    pub fn new(broker_group: &str, message: Message) -> Self {
        let system = message.system_properties.unwrap_or_default();
        let content =
            ContentView::new(&message.body, system.tag, system.keys, message.user_properties);
        Self {
            message_id: system.message_id,
            broker_group: broker_group.to_owned(),
            queue_id: system.queue_offset.map(|_| system.queue_id),
            queue_offset: system.queue_offset,
            content,
            stored: system.store_timestamp.and_then(|time| time.try_into().ok()).map(output::time),
        }
    }
}

pub fn text(message: &MessageView) -> String {
    let labels = message.content.labels().into_iter().map(|label| format!("  {label}"));
    let labels: String = labels.collect();
    let position = message.queue_id.zip(message.queue_offset).map(|(queue_id, offset)| {
        format!("  queue {}  offset {offset}", queue_name(&message.broker_group, queue_id as u32))
    });
    let heading = format!(
        "{}{}  stored {}{labels}",
        message.message_id,
        position.unwrap_or_default(),
        message.stored.as_deref().unwrap_or("at an unknown time"),
    );
    output::lines([heading, format!("  {}", message.content.body.excerpt())])
}

#[cfg(test)]
mod tests {
    use raftmq_client::OutgoingMessage;

    use super::*;

    #[test]
    fn message_is_shown_with_its_queue_and_offset() {
        let mut message =
            Message { body: OutgoingMessage::new("hello").body, ..Message::default() };
        let pending = text(&MessageView::new("", message.clone()));
        assert_eq!(pending, "  stored at an unknown time\n  hello\n");
        message.system_properties.get_or_insert_default().queue_offset = Some(0);
        let shown = text(&MessageView::new("", message));
        assert_eq!(shown, "  queue 0  offset 0  stored at an unknown time\n  hello\n");
    }
}
