//! Formats the settings of a consumer group.

use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::raftmq::{Backoff, GroupSettings};

use crate::output;

pub fn order_text(settings: &GroupSettings) -> &'static str {
    if settings.fifo() {
        "fifo"
    } else if settings.concurrent() {
        "concurrent"
    } else {
        "order by topic"
    }
}

/// Formats the limits on the deliveries of one push consumer.
pub fn prefetch_text(settings: &GroupSettings) -> String {
    let count = match settings.prefetch() {
        0 => "adaptive".to_owned(),
        count => count.to_string(),
    };
    format!(
        "prefetch {count}, max processing time {}",
        output::duration_ms(settings.processing_time_limit_ms())
    )
}

/// Formats the start position in the syntax of `--start`.
pub fn start_text(settings: &GroupSettings) -> String {
    let start = settings.start.unwrap_or_default();
    match start.kind() {
        Kind::Earliest => "earliest".to_owned(),
        Kind::Latest => "latest".to_owned(),
        Kind::Timestamp => output::time_ms(start.timestamp_ms),
    }
}

/// Formats the delays between delivery attempts. `None` is the backoff of the client API.
pub fn backoff_text(backoff: Option<&Backoff>) -> String {
    let Some(Backoff { delays_ms, initial_ms, max_ms, multiplier }) = backoff else {
        return "default".to_owned();
    };
    let duration = |ms: &u64| output::duration_ms(*ms);
    if delays_ms.is_empty() {
        format!("{} to {}, multiplier {multiplier}", duration(initial_ms), duration(max_ms))
    } else {
        delays_ms.iter().map(duration).collect::<Vec<_>>().join(", ")
    }
}
