//! Sums the lag of a consumer group over its queues, and diagnoses its cause.

mod diagnosis;

pub use self::diagnosis::{Samples, is_at_rate_limit};
use crate::raftmq::{ConsumerLag, GroupSummary, QueueProgress};
use crate::text;

impl From<&QueueProgress> for ConsumerLag {
    fn from(queue: &QueueProgress) -> Self {
        Self::total([queue])
    }
}

impl ConsumerLag {
    /// Returns the sum of the counts of `queues`, with the age of the oldest unconsumed message.
    pub fn total<'a>(queues: impl IntoIterator<Item = &'a QueueProgress>) -> Self {
        let mut total = Self::default();
        for queue in queues {
            total.lag_count +=
                queue.ready_count + queue.inflight_count + queue.retry_count + queue.held_count;
            total.redelivered_count += queue.redelivered_count;
            total.ready_count += queue.ready_count;
            total.inflight_count += queue.inflight_count;
            total.retry_count += queue.retry_count;
            total.held_count += queue.held_count;
            total.lag_ms = total.lag_ms.max(queue.lag_ms);
            total.queueing_ms = total.queueing_ms.max(queue.queueing_ms);
        }
        total
    }

    /// Returns one line that describes the unconsumed messages.
    pub fn summary(&self) -> String {
        if self.lag_count == 0 {
            return "no backlog".to_owned();
        }
        let Self {
            ready_count, inflight_count, redelivered_count, retry_count, held_count, ..
        } = self;
        // The age of a retry that was sent back is unknown until it is due.
        let age = match self.lag_ms {
            0 => String::new(),
            lag_ms => format!("; the oldest is {} old", text::duration_ms(lag_ms)),
        };
        format!(
            "{} behind: {ready_count} ready, {inflight_count} in flight ({redelivered_count} \
             redelivered), {retry_count} waiting for a retry, {held_count} deferred{age}",
            text::plural(self.lag_count, "message")
        )
    }
}

impl GroupSummary {
    /// Returns whether most of the group's lag waits for a retry.
    pub fn is_failing(&self) -> bool {
        self.retry_count * 2 > self.lag_count
    }
}
