//! `raftmq group reset-offset`: moves a consumer group's offsets in one topic.

use clap::Args;
use raftmq_client::Admin;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::{ResetOffsetRequest, ResetQueue};
use serde::Serialize;

use crate::commands::queue_name;
use crate::exit::Failure;
use crate::output::{OutputArgs, Table};
use crate::parse;

#[derive(Args)]
pub struct ResetArgs {
    /// Consumer group whose offsets are reset
    group: String,

    /// Topic in which the offsets are reset
    #[arg(long)]
    topic: String,

    /// Reset only this queue [default: all queues]
    #[arg(long, value_name = "ID")]
    queue: Option<u32>,

    /// Lite topic to reset, for topics of type lite
    #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
    lite_topic: String,

    /// New position: first, last, offset:N, a time such as 2026-01-31T10:00:00Z, or group:NAME to
    /// copy the offsets of another consumer group
    #[arg(long, value_parser = parse_target, value_name = "PLACE")]
    to: To,

    /// Reset the offsets; without this flag, the command is a dry run
    #[arg(long)]
    execute: bool,
}

/// Parses `offset:N`, `group:NAME` or a start position (`first`, `last` or a timestamp).
fn parse_target(text: &str) -> Result<To, String> {
    if let Some(group) = text.strip_prefix("group:") {
        return Ok(To::SourceGroup(group.to_owned()));
    }
    let Some(offset) = text.strip_prefix("offset:") else {
        return parse::position(text).map(To::Position);
    };
    let invalid = |_| format!("invalid offset {offset:?}: expected a value such as offset:100");
    offset.parse().map(To::Offset).map_err(invalid)
}

pub async fn run(args: ResetArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let request = ResetOffsetRequest {
        group: args.group.clone(),
        topic: args.topic.clone(),
        queue_id: args.queue,
        to: Some(args.to),
        dry_run: !args.execute,
        lite_topic: args.lite_topic,
    };
    let parts = admin.apply_to_all(request, AdminClient::reset_offset).await?;
    let queues = parts.into_iter().flat_map(|(broker_group, part)| {
        part.queues.into_iter().map(move |queue| QueueView::new(broker_group.clone(), &queue))
    });
    let ResetArgs { group, topic, execute: executed, .. } = args;
    output.print(&ResetView { group, topic, executed, queues: queues.collect() }, text)
}

#[derive(Serialize)]
struct ResetView {
    group: String,
    topic: String,
    executed: bool,
    queues: Vec<QueueView>,
}

#[derive(Serialize)]
struct QueueView {
    /// The queue's broker group, or empty if the cluster has only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    broker_group: String,
    queue_id: u32,
    from_offset: u64,
    to_offset: u64,
    inflight_count: u64,
}

impl QueueView {
    fn new(broker_group: String, queue: &ResetQueue) -> Self {
        Self {
            broker_group,
            queue_id: queue.queue_id,
            from_offset: queue.from_offset,
            to_offset: queue.to_offset,
            inflight_count: queue.inflight_count,
        }
    }

    fn effect(&self) -> String {
        let (from, to) = (self.from_offset, self.to_offset);
        match to.cmp(&from) {
            std::cmp::Ordering::Less => format!("{} replayed", from - to),
            std::cmp::Ordering::Equal => "-".to_owned(),
            std::cmp::Ordering::Greater => format!("{} skipped", to - from),
        }
    }
}

fn text(reset: &ResetView) -> String {
    let table = Table::new(&reset.queues)
        .column(">QUEUE", |queue| queue_name(&queue.broker_group, queue.queue_id))
        .column(">FROM", |queue| queue.from_offset)
        .column(">TO", |queue| queue.to_offset)
        .column("MESSAGES", |queue| queue.effect())
        .column(">IN FLIGHT, FORGOTTEN", |queue| queue.inflight_count);
    let (group, topic) = (&reset.group, &reset.topic);
    if reset.executed {
        format!("{table}\nreset the offsets of consumer group {group} in topic {topic}\n")
    } else {
        format!(
            "{table}\nnothing was changed; run the same command with --execute to reset the \
             offsets of consumer group {group} in topic {topic}\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_positions_or_offsets() {
        assert_eq!(parse_target("offset:7"), Ok(To::Offset(7)));
        assert_eq!(parse_target("group:g"), Ok(To::SourceGroup("g".to_owned())));
        assert_eq!(parse_target("last"), parse::position("last").map(To::Position));
        assert!(parse_target("offset:-1").unwrap_err().contains("offset:100"));
        assert!(parse_target("7").is_err());
    }

    #[test]
    fn dry_run_suggests_the_execute_flag() {
        let queue = |from_offset, to_offset| QueueView {
            broker_group: String::new(),
            queue_id: 0,
            from_offset,
            to_offset,
            inflight_count: 2,
        };
        let mut reset = ResetView {
            group: "g".to_owned(),
            topic: "t".to_owned(),
            executed: false,
            queues: vec![queue(9, 4), queue(4, 9), queue(4, 4)],
        };
        let dry = text(&reset);
        for part in ["5 replayed", "5 skipped", "nothing was changed", "--execute"] {
            assert!(dry.contains(part), "{part} is not in {dry}");
        }
        reset.executed = true;
        assert!(!text(&reset).contains("--execute"));
    }
}
