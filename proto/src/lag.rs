//! Sums the lag of a consumer group over its queues.

use crate::raftmq::{ConsumerLag, QueueProgress};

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
}
