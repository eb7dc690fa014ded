//! Describes the lag of a consumer group, and diagnoses its cause.

mod diagnosis;

use raftmq_proto::raftmq::{ConsumerLag, GroupSummary};

pub use self::diagnosis::{Samples, is_at_rate_limit};
use crate::text;

/// Returns one line that describes the unconsumed messages.
pub fn summary(lag: &ConsumerLag) -> String {
    if lag.lag_count == 0 {
        return "no backlog".to_owned();
    }
    let ConsumerLag {
        ready_count, inflight_count, redelivered_count, retry_count, held_count, ..
    } = lag;
    // The age of a retry that was sent back is unknown until it is due.
    let age = match lag.lag_ms {
        0 => String::new(),
        lag_ms => format!("; the oldest is {} old", text::duration_ms(lag_ms)),
    };
    format!(
        "{} behind: {ready_count} ready, {inflight_count} in flight ({redelivered_count} \
             redelivered), {retry_count} waiting for a retry, {held_count} deferred{age}",
        text::plural(lag.lag_count, "message")
    )
}

/// Returns whether most of the group's lag waits for a retry.
pub fn is_failing(group: &GroupSummary) -> bool {
    group.retry_count * 2 > group.lag_count
}
