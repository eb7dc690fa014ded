//! `raftmq message pull`: reads one queue from an offset, like a pull consumer.

use std::time::Duration;

use clap::Args;
use raftmq_client::{Consumer, ConsumerOptions, Delivery, PullOptions, Pulled};
use serde::Serialize;

use crate::commands::EndpointArgs;
use crate::commands::body::ContentView;
use crate::exit::{Exit, Failure};
use crate::output;
use crate::output::OutputArgs;
use crate::parse;

#[derive(Args)]
pub struct PullArgs {
    /// Topic to read from
    topic: String,

    /// Consumer group to read as; its committed offsets do not change
    #[arg(long, short)]
    group: String,

    /// Queue to read from
    #[arg(long, value_name = "ID")]
    queue: u32,

    /// Broker group of the queue; required if several have the topic
    #[arg(long, value_name = "NAME")]
    broker_group: Option<String>,

    /// Offset of the first message to read
    #[arg(long)]
    offset: u64,

    /// Maximum number of messages to read, 1 to 32
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=32))]
    count: u32,

    /// Time to wait for the first message
    #[arg(long, default_value = "5s", value_parser = parse::duration, value_name = "DURATION")]
    wait: Duration,

    /// Only messages with one of these tags, such as 'a || b'
    #[arg(long, default_value = "*", value_name = "TAGS")]
    filter: String,

    /// Only messages that match this SQL92 filter, such as "region = 'eu' AND size > 3"
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "filter")]
    sql: Option<String>,

    #[command(flatten)]
    pub(super) endpoint: EndpointArgs,
}

pub(crate) async fn run(args: PullArgs, output: OutputArgs) -> Result<(), Failure> {
    let options = ConsumerOptions {
        filter: args.filter,
        sql: args.sql,
        ..ConsumerOptions::new(args.endpoint.endpoints(), &args.topic, &args.group)
    };
    let consumer = Consumer::start(options).await?;
    let pull = PullOptions {
        queue_id: args.queue,
        offset: args.offset,
        count_max: args.count,
        wait: args.wait,
    };
    let pulled = async {
        let broker_group = select(consumer.broker_groups(), args.broker_group, &args.topic)?;
        let pulled = consumer.pull(&broker_group, pull).await?;
        Ok::<_, Failure>(PulledView { broker_group, ..pulled.into() })
    };
    let pulled = pulled.await;
    consumer.close().await;
    output.print(&pulled?, text)
}

/// Returns the broker group to read from, among those that serve `topic`.
fn select(serving: Vec<String>, wanted: Option<String>, topic: &str) -> Result<String, Failure> {
    let text = format!("topic {topic} is served by these broker groups: {}", serving.join(", "));
    match (wanted, &serving[..]) {
        (None, [only]) => Ok(only.clone()),
        (None, _) => Err(Failure::usage(text).hint("select one with --broker-group")),
        (Some(name), _) if serving.contains(&name) => Ok(name),
        (Some(name), _) => {
            Err(Failure::new(Exit::Unavailable, format!("{text}, but not by {name}")))
        }
    }
}

#[derive(Serialize)]
struct PulledView {
    broker_group: String,
    messages: Vec<MessageView>,
    next_offset: u64,
}

#[derive(Serialize)]
struct MessageView {
    message_id: String,
    queue_offset: i64,
    #[serde(flatten)]
    content: ContentView,
}

impl From<Pulled> for PulledView {
    fn from(pulled: Pulled) -> Self {
        let message = |delivery: Delivery| MessageView {
            content: ContentView::from_delivery(&delivery),
            message_id: delivery.message_id,
            queue_offset: delivery.queue_offset,
        };
        let messages = pulled.deliveries.into_iter().map(message).collect();
        Self { broker_group: String::new(), messages, next_offset: pulled.next_offset }
    }
}

fn text(pulled: &PulledView) -> String {
    let mut text = String::new();
    for MessageView { message_id, queue_offset, content } in &pulled.messages {
        let tag = content.tag.as_ref().map(|tag| format!("  tag {tag}")).unwrap_or_default();
        let body = content.body.excerpt();
        let heading = format!("{message_id}  offset {queue_offset}{tag}");
        text += &output::lines([heading, format!("  {body}")]);
    }
    let PulledView { broker_group, next_offset, .. } = pulled;
    let next = format!("continue with --offset {next_offset} --broker-group {broker_group}");
    text + &output::lines([next])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_shows_the_next_offset() {
        let pulled = Pulled { deliveries: Vec::new(), next_offset: 7 };
        let view = PulledView { broker_group: "a".to_owned(), ..pulled.into() };
        assert_eq!(text(&view), "continue with --offset 7 --broker-group a\n");
    }
}
