//! `raftmq group reset-offset`: moves a consumer group's offsets in one topic.

use clap::Args;
use raftmq_client::Admin;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::raftmq::{ResetOffsetRequest, ResetOffsetResponse, ResetQueue};
use serde::Serialize;

use crate::commands::queue_name;
use crate::confirm::{ConfirmArgs, MissingView};
use crate::exit::Failure;
use crate::output::{OutputArgs, Table};
use crate::{output, parse};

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

    /// New position: earliest, latest, offset:N, a time such as '2026-01-31 10:00' (local time) or 10m
    /// (ten minutes ago), or group:NAME to copy the offsets of another consumer group
    #[arg(long, value_parser = parse_target, value_name = "POSITION")]
    to: To,

    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Parses `offset:N`, `group:NAME` or a start position (`earliest`, `latest` or a timestamp).
fn parse_target(text: &str) -> Result<To, Failure> {
    if let Some(group) = text.strip_prefix("group:") {
        return Ok(To::SourceGroup(group.to_owned()));
    }
    let Some(offset) = text.strip_prefix("offset:") else {
        return parse::position(text).map(To::Position);
    };
    let invalid = |_| {
        Failure::usage(format!("invalid offset {offset:?}: expected a value such as offset:100"))
    };
    offset.parse().map(To::Offset).map_err(invalid)
}

pub async fn run(args: ResetArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let ResetArgs { group, topic, queue, lite_topic, to, confirm } = args;
    let request = |execute| ResetOffsetRequest {
        group: group.clone(),
        topic: topic.clone(),
        queue_id: queue,
        to: Some(to.clone()),
        execute,
        lite_topic: lite_topic.clone(),
    };
    let view = |response: &ResetOffsetResponse| ResetView {
        group: group.clone(),
        topic: topic.clone(),
        time: match &to {
            To::Position(start) if start.kind() == Kind::Timestamp => {
                Some(output::time_ms(start.timestamp_ms))
            }
            _ => None,
        },
        executed: response.executed,
        replayed_count: total(response, |queue| queue.from_offset.saturating_sub(queue.to_offset)),
        skipped_count: total(response, |queue| queue.skipped_count),
        queues: response.queues.iter().map(QueueView::from).collect(),
        missing_broker_groups: MissingView::from(&response.missing_broker_groups[..]),
    };
    if !confirm.execute {
        let preview = admin.call(request(false), AdminClient::reset_offset).await?;
        confirm.confirm(output, &view(&preview), text, "Reset the offsets?")?;
    }
    let reset = admin.call(request(true), AdminClient::reset_offset).await?;
    output.print(&view(&reset), text)?;
    Failure::check_complete(&reset.missing_broker_groups)
}

fn total(response: &ResetOffsetResponse, count: fn(&ResetQueue) -> u64) -> u64 {
    response.queues.iter().map(count).fold(0, u64::saturating_add)
}

#[derive(Serialize)]
struct ResetView {
    group: String,
    topic: String,
    /// The target time as it was understood, if the target is a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    executed: bool,
    /// The totals of all queues.
    replayed_count: u64,
    skipped_count: u64,
    queues: Vec<QueueView>,
    missing_broker_groups: MissingView,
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
    skipped_count: u64,
}

impl From<&ResetQueue> for QueueView {
    fn from(queue: &ResetQueue) -> Self {
        Self {
            broker_group: queue.broker_group.clone(),
            queue_id: queue.queue_id,
            from_offset: queue.from_offset,
            to_offset: queue.to_offset,
            inflight_count: queue.inflight_count,
            skipped_count: queue.skipped_count,
        }
    }
}

impl QueueView {
    fn effect(&self) -> String {
        match (self.from_offset.saturating_sub(self.to_offset), self.skipped_count) {
            (0, 0) => "-".to_owned(),
            (replayed, 0) => format!("{replayed} replayed"),
            (0, skipped) => format!("{skipped} skipped"),
            (replayed, skipped) => format!("{replayed} replayed, {skipped} skipped"),
        }
    }
}

fn text(reset: &ResetView) -> String {
    let is_changed =
        |queue: &&QueueView| queue.from_offset != queue.to_offset || queue.inflight_count > 0;
    let changed: Vec<_> = reset.queues.iter().filter(is_changed).collect();
    let table = Table::new(&changed)
        .column(">QUEUE", |queue| queue_name(&queue.broker_group, queue.queue_id))
        .column(">FROM", |queue| queue.from_offset)
        .column(">TO", |queue| queue.to_offset)
        .column("MESSAGES", |queue| queue.effect())
        .column(">IN FLIGHT, DISCARDED", |queue| queue.inflight_count);
    let table = format!(
        "{}total: {} replayed and {} skipped, in {} of {}",
        table.text_or(""),
        output::plural(reset.replayed_count, "message"),
        reset.skipped_count,
        changed.len(),
        output::plural(reset.queues.len(), "queue"),
    );
    let group = &reset.group;
    let topic = &reset.topic;
    let time = reset.time.as_ref().map(|time| format!(" to {time}")).unwrap_or_default();
    let subject = format!("the offsets of consumer group {group} in topic {topic}");
    if reset.executed {
        format!("{table}\nreset {subject}{time}\n")
    } else {
        format!("{table}\n{subject} would be reset{time}\n{}", reset.missing_broker_groups.text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_positions_or_offsets() {
        assert_eq!(parse_target("offset:7"), Ok(To::Offset(7)));
        assert_eq!(parse_target("group:g"), Ok(To::SourceGroup("g".to_owned())));
        assert_eq!(parse_target("latest"), parse::position("latest").map(To::Position));
        assert!(parse_target("offset:-1").unwrap_err().message().contains("offset:100"));
        assert!(parse_target("7").is_err());
    }

    #[test]
    fn preview_counts_replayed_and_skipped_messages() {
        let queue = |from_offset: u64, to_offset: u64| QueueView {
            broker_group: String::new(),
            queue_id: 0,
            from_offset,
            to_offset,
            inflight_count: 2,
            skipped_count: to_offset.saturating_sub(from_offset),
        };
        let mut reset = ResetView {
            group: "g".to_owned(),
            topic: "t".to_owned(),
            time: None,
            executed: false,
            replayed_count: 5,
            skipped_count: 5,
            missing_broker_groups: MissingView::default(),
            queues: vec![queue(9, 4), queue(4, 9), QueueView { inflight_count: 0, ..queue(4, 4) }],
        };
        let dry = text(&reset);
        for part in ["5 replayed", "5 skipped", "in 2 of 3 queues", "would be reset"] {
            assert!(dry.contains(part), "{part} is not in {dry}");
        }
        reset.executed = true;
        assert!(!text(&reset).contains("would"));
    }
}
