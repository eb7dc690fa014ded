//! `raftmq message peek`: shows stored messages without consuming them.

use clap::Args;
use raftmq_proto::raftmq::PeekMessagesRequest;
use raftmq_proto::rpc;
use raftmq_proto::v2::Message;

use crate::commands::body::{ContentView, peeked_text};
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

pub(crate) async fn run(args: PeekArgs, output: OutputArgs) -> Result<(), Failure> {
    let request = PeekMessagesRequest {
        topic: args.topic,
        queue_id: args.queue,
        offset: args.offset,
        count: args.count,
        local: args.read.local,
        lite_topic: args.lite_topic,
    };
    let admin = args.read.scoped_admin(&args.admin.admin()).await?;
    let peeked = admin.call(request, rpc::PEEK_MESSAGES).await?;
    if peeked.messages.is_empty() {
        Failure::check_complete(&peeked.missing_broker_groups)?;
    }
    output.print_response(&peeked, |peeked| {
        if peeked.messages.is_empty() {
            "no messages found".to_owned()
        } else {
            peeked_text(peeked, text)
        }
    })?;
    Failure::check_complete(&peeked.missing_broker_groups)
}

/// Formats a stored message. `broker_group` is empty if the request covered only one.
pub fn text(broker_group: &str, message: &Message) -> String {
    let system = message.system_properties.clone().unwrap_or_default();
    let properties = message.user_properties.clone();
    let content = ContentView::new(&message.body, system.tag, system.keys, properties);
    let labels: String = content.labels().iter().flat_map(|label| ["  ", label.as_str()]).collect();
    // A delayed or half message has no position yet.
    let queue = queue_name(broker_group, system.queue_id as u32);
    let position = system.queue_offset.map(|offset| format!("  queue {queue}  offset {offset}"));
    let stored = system.store_timestamp.and_then(|time| time.try_into().ok()).map(output::time);
    let heading = format!(
        "{}{}  stored {}{labels}",
        system.message_id,
        position.unwrap_or_default(),
        stored.as_deref().unwrap_or("at an unknown time"),
    );
    output::lines([heading, format!("  {}", content.body.excerpt())])
}

#[cfg(test)]
mod tests {
    use raftmq_client::OutgoingMessage;

    use super::*;

    #[test]
    fn message_is_shown_with_its_queue_and_offset() {
        let mut message =
            Message { body: OutgoingMessage::new("hello").body, ..Message::default() };
        let pending = text("", &message);
        assert_eq!(pending, "  stored at an unknown time\n  hello\n");
        message.system_properties.get_or_insert_default().queue_offset = Some(0);
        let shown = text("", &message);
        assert_eq!(shown, "  queue 0  offset 0  stored at an unknown time\n  hello\n");
    }
}
