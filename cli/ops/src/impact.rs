//! Describes what the deletion of a topic or consumer group, or a shorter retention, would lose.

use raftmq_proto::raftmq::{Impact, MissingBrokerGroup};

use crate::text::{self, Table};

/// Describes the risk for `topics`, which lose protection from the cluster's size limit.
pub fn exposure_text(topics: &str) -> String {
    format!(
        "{topics} would lose protection from retention_size, which could then delete messages \
         before they expire"
    )
}

/// Returns the words that precede a count if it `is_upper_bound`.
pub fn up_to(is_upper_bound: bool) -> &'static str {
    if is_upper_bound { "up to " } else { "" }
}

/// Formats a preview below the line `summary`. `missing` lists the broker groups that it omits.
pub fn text(summary: &str, impact: &Impact, missing: &[MissingBrokerGroup]) -> String {
    let mut lines = vec![summary.to_owned()];
    if impact.loses_protection {
        lines.push(exposure_text("the topic"));
    }
    let at_least = if impact.is_truncated { "at least " } else { "" };
    if impact.delayed_count > 0 || impact.is_truncated {
        lines.push(format!(
            "delayed messages that would be lost: {at_least}{}",
            impact.delayed_count
        ));
    }
    if let count @ 1.. = impact.transaction_count {
        lines.push(format!("open transactions that would be lost: {at_least}{count}"));
    }
    if let count @ 1.. = impact.kept_dead_letter_count {
        lines.push(format!("dead letters that are kept until `raftmq dlq purge`: {count}"));
    }
    let table = Table::new(&impact.consumers)
        .column("CONSUMER GROUP", |consumer| &consumer.group)
        .column("TOPIC", |consumer| &consumer.topic)
        .column(">UNCONSUMED", |consumer| {
            format!("{}{}", up_to(consumer.is_upper_bound), consumer.unconsumed_count)
        })
        .column(">OFFSETS DELETED", |consumer| consumer.offset_count)
        .text_or("no consumer offsets are affected\n");
    text::lines(lines) + &table + &missing_text(missing)
}

/// Returns one line for each broker group that a preview does not include.
pub fn missing_text(missing: &[MissingBrokerGroup]) -> String {
    text::lines(missing.iter().map(|MissingBrokerGroup { name, reason }| {
        format!("warning: these counts do not include broker group {name}: {reason}")
    }))
}
