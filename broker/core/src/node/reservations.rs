//! The reservations that the handlers of other crates make before they propose a command.

use std::time::Duration;

use raftmq_proto::ids::{GroupTopic, TopicId};

use super::Node;
use crate::admission::disk::DiskReservation;
use crate::admission::state::{CLIENT_RECORD_BYTES, Item};
use crate::error::RequestError;

impl Node {
    /// Reserves disk space for records of the given sizes in bytes, until the result is dropped.
    ///
    /// # Errors
    /// Returns [`RequestError::DiskFull`] if a disk of the broker group is nearly full.
    pub fn reserve_disk(&self, sizes: &[usize]) -> Result<DiskReservation<'_>, RequestError> {
        self.disk_budget.reserve(sizes)
    }

    /// Reserves the memory for `count` records with a client ID, such as queue locks, that the client
    /// is about to add to the state of a consumer group in a topic.
    ///
    /// # Errors
    /// Returns `Limit::StateBytes` if the budget or the share of the client's user is exhausted.
    pub fn reserve_client_records(
        &self,
        client_key: &str,
        ids: GroupTopic,
        count: usize,
    ) -> Result<(), RequestError> {
        let bytes = count * CLIENT_RECORD_BYTES;
        self.memory.state.reserve(&self.state.read(), client_key, Item::Consumer(ids), bytes)
    }

    /// Charges `count` messages to a topic's limit of `rate_max` messages per second, and returns
    /// the time for which they must wait. Charges nothing and returns `None` if that time would
    /// exceed `wait_max`.
    pub fn reserve_send_rate(
        &self,
        topic_id: TopicId,
        rate_max: u32,
        count: usize,
        wait_max: Duration,
    ) -> Option<Duration> {
        self.rate_limiter.reserve_send(topic_id, rate_max, count, wait_max)
    }
}
