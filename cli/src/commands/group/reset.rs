//! `raftmq group reset-offset`: moves a consumer group's offsets in one topic.

use clap::Args;
use raftmq_client::Admin;
use raftmq_ops::impact::{missing_text, up_to};
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::raftmq::{ResetOffsetRequest, ResetOffsetResponse, ResetQueue};
use raftmq_proto::rpc;

use crate::commands::queue_name;
use crate::confirm::ConfirmArgs;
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

pub(crate) async fn run(args: ResetArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let request = |execute| ResetOffsetRequest {
        group: args.group.clone(),
        topic: args.topic.clone(),
        queue_id: args.queue,
        to: Some(args.to.clone()),
        execute,
        lite_topic: args.lite_topic.clone(),
    };
    if !args.confirm.execute {
        let preview = admin.call(request(false), rpc::RESET_OFFSET).await?;
        args.confirm.confirm_response(
            output,
            &preview,
            text(&args, &preview),
            "Reset the offsets?",
        )?;
    }
    let reset = admin.call(request(true), rpc::RESET_OFFSET).await?;
    output.print_response(&reset, |reset| text(&args, reset))?;
    Failure::check_complete(&reset.missing_broker_groups)
}

fn effect_text(queue: &ResetQueue) -> String {
    match (queue.replayed_count, queue.skipped_count) {
        (0, 0) => "-".to_owned(),
        (replayed, 0) => format!("{replayed} replayed"),
        (0, skipped) => format!("{skipped} skipped"),
        (replayed, skipped) => format!("{replayed} replayed, {skipped} skipped"),
    }
}

fn text(args: &ResetArgs, reset: &ResetOffsetResponse) -> String {
    let is_changed =
        |queue: &&ResetQueue| queue.from_offset != queue.to_offset || queue.inflight_count > 0;
    let changed: Vec<_> = reset.queues.iter().filter(is_changed).collect();
    let table = Table::new(&changed)
        .column(">QUEUE", |queue| queue_name(&queue.broker_group, queue.queue_id))
        .column(">FROM", |queue| queue.from_offset)
        .column(">TO", |queue| queue.to_offset)
        .column(if reset.is_upper_bound { "MESSAGES, AT MOST" } else { "MESSAGES" }, |queue| {
            effect_text(queue)
        })
        .column(">IN FLIGHT, DISCARDED", |queue| queue.inflight_count);
    let retries = match reset.discarded_retry_count {
        0 => String::new(),
        count => format!("; waiting retries discarded: {count}"),
    };
    let bound = |count: u64| up_to(reset.is_upper_bound && count > 0);
    let table = format!(
        "{}total: {}{} replayed and {}{} skipped, in {} of {}{retries}",
        table.text_or(""),
        bound(reset.replayed_count),
        output::plural(reset.replayed_count, "message"),
        bound(reset.skipped_count),
        reset.skipped_count,
        changed.len(),
        output::plural(reset.queues.len(), "queue"),
    );
    let ResetArgs { group, topic, to, .. } = args;
    let time = match to {
        To::Position(start) if start.kind() == Kind::Timestamp => {
            format!(" to {}", output::time_ms(start.timestamp_ms))
        }
        _ => String::new(),
    };
    let subject = format!("the offsets of consumer group {group} in topic {topic}");
    if reset.executed {
        format!("{table}\nreset {subject}{time}\n")
    } else {
        let missing = missing_text(&reset.missing_broker_groups);
        format!("{table}\n{subject} would be reset{time}\n{missing}")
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
        let queue = |from_offset: u64, to_offset: u64| ResetQueue {
            broker_group: String::new(),
            queue_id: 0,
            from_offset,
            to_offset,
            inflight_count: 2,
            skipped_count: to_offset.saturating_sub(from_offset),
            replayed_count: from_offset.saturating_sub(to_offset),
        };
        let args = ResetArgs {
            group: "g".to_owned(),
            topic: "t".to_owned(),
            queue: None,
            lite_topic: String::new(),
            to: To::Offset(4),
            confirm: ConfirmArgs::default(),
        };
        let mut reset = ResetOffsetResponse {
            executed: false,
            replayed_count: 5,
            skipped_count: 5,
            missing_broker_groups: Vec::new(),
            queues: vec![queue(9, 4), queue(4, 9), ResetQueue { inflight_count: 0, ..queue(4, 4) }],
            discarded_retry_count: 0,
            is_upper_bound: false,
        };
        let dry = text(&args, &reset);
        for part in ["5 replayed", "5 skipped", "in 2 of 3 queues", "would be reset"] {
            assert!(dry.contains(part), "{part} is not in {dry}");
        }
        reset.executed = true;
        assert!(!text(&args, &reset).contains("would"));
    }
}
