//! Shows what the deletion of a topic or consumer group, or a shorter retention, would lose.

use raftmq_proto::raftmq::{ConsumerImpact, Impact, MissingBrokerGroup};
use serde::Serialize;

use crate::confirm::MissingView;
use crate::output::{self, Table};

/// The preview of a command that deletes messages or offsets.
#[derive(Serialize)]
pub struct ImpactView {
    /// Always false, as in the previews of the other commands.
    executed: bool,
    pub message_count: u64,
    delayed_count: u64,
    transaction_count: u64,
    /// Whether the two previous counts are lower bounds.
    is_truncated: bool,
    kept_dead_letter_count: u64,
    consumers: Vec<ConsumerView>,
    missing_broker_groups: MissingView,
}

#[derive(Serialize)]
struct ConsumerView {
    group: String,
    topic: String,
    unconsumed_count: u64,
    offset_count: u64,
}

impl ImpactView {
    pub fn new(impact: Option<Impact>, missing: &[MissingBrokerGroup]) -> Self {
        let impact = impact.unwrap_or_default();
        let consumer = |ConsumerImpact { group, topic, unconsumed_count, offset_count }| {
            ConsumerView { group, topic, unconsumed_count, offset_count }
        };
        Self {
            executed: false,
            message_count: impact.message_count,
            delayed_count: impact.delayed_count,
            transaction_count: impact.transaction_count,
            is_truncated: impact.is_truncated,
            kept_dead_letter_count: impact.kept_dead_letter_count,
            consumers: impact.consumers.into_iter().map(consumer).collect(),
            missing_broker_groups: MissingView::from(missing),
        }
    }

    /// Formats the preview below the line `summary`.
    pub fn text(&self, summary: &str) -> String {
        let mut lines = vec![summary.to_owned()];
        let at_least = if self.is_truncated { "at least " } else { "" };
        if self.delayed_count > 0 || self.is_truncated {
            lines.push(format!(
                "delayed messages that would be lost: {at_least}{}",
                self.delayed_count
            ));
        }
        if let count @ 1.. = self.transaction_count {
            lines.push(format!("open transactions that would be lost: {at_least}{count}"));
        }
        if let count @ 1.. = self.kept_dead_letter_count {
            lines.push(format!("dead letters that are kept until `raftmq dlq purge`: {count}"));
        }
        let table = Table::new(&self.consumers)
            .column("CONSUMER GROUP", |consumer| &consumer.group)
            .column("TOPIC", |consumer| &consumer.topic)
            .column(">UNCONSUMED", |consumer| consumer.unconsumed_count)
            .column(">OFFSETS DELETED", |consumer| consumer.offset_count)
            .text_or("no consumer offsets are affected\n");
        output::lines(lines) + &table + &self.missing_broker_groups.text()
    }
}
