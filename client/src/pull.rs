//! Pull consumption: reads a queue from an offset that the caller tracks. Pulled messages stay
//! visible to other consumers and are not acknowledged.

use std::time::Duration;

use raftmq_proto::route::broker_group_of;
use raftmq_proto::v2::{MessageQueue, PullMessageRequest};

use super::connection::Connection;
use super::message::resource;
use super::pool::call_with_failover;
use super::{Consumer, ConsumerOptions, Delivery, RpcError};

/// The parameters of one pull request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PullOptions {
    /// The zero-based queue ID.
    pub queue_id: u32,
    /// The offset of the first message to read.
    pub offset: u64,
    /// The maximum number of messages, from 1 to 32.
    pub count_max: u32,
    /// The long-polling timeout.
    pub wait: Duration,
}

/// The result of one pull request.
#[derive(Clone, Debug)]
pub struct Pulled {
    /// The messages, or none if the long poll timed out. They have no receipt handle and no attempt
    /// number.
    pub deliveries: Vec<Delivery>,
    /// The offset to resume from.
    pub next_offset: u64,
}

impl ConsumerOptions {
    /// Returns the `MessageQueue` for queue `id` of the topic, with its `broker` field unset.
    pub fn queue(&self, id: u32) -> MessageQueue {
        let id = i32::try_from(id).unwrap_or(i32::MAX);
        MessageQueue { topic: Some(resource(&self.topic)), id, ..MessageQueue::default() }
    }

    /// Builds the request that pulls messages by offset.
    pub fn pull_request(&self, pull: PullOptions) -> PullMessageRequest {
        PullMessageRequest {
            group: Some(resource(&self.group)),
            message_queue: Some(self.queue(pull.queue_id)),
            offset: i64::try_from(pull.offset).unwrap_or(i64::MAX),
            batch_size: i32::try_from(pull.count_max).unwrap_or(i32::MAX),
            filter_expression: Some(self.filter_expression()),
            long_polling_timeout: prost_types::Duration::try_from(pull.wait).ok(),
        }
    }
}

impl Consumer {
    /// Returns the sorted names of the broker groups in the topic's route.
    pub fn broker_groups(&self) -> Vec<String> {
        let routes = self.pool.route.current().by_broker_group();
        routes.iter().map(|route| broker_group_of(&route.brokers[0].name).to_owned()).collect()
    }

    /// Reads messages from one queue of a broker group. Other broker groups have different queues
    /// with the same IDs, so the request never fails over to them. Any number of consumers may read
    /// the same messages, and the consumer group's offset is neither used nor changed.
    ///
    /// # Errors
    /// Returns an [`RpcError`] if no node of `broker_group` responds, or if a broker rejects the
    /// request, for example because the offset is out of range.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because a pull has no side effects.
    pub async fn pull(&self, broker_group: &str, pull: PullOptions) -> Result<Pulled, RpcError> {
        let mut routes = self.pool.route.current().by_broker_group().into_iter();
        let route = routes.find(|route| broker_group_of(&route.brokers[0].name) == broker_group);
        let route = route.ok_or(RpcError::NoAddress)?;
        let pull_from = async |connection: Connection| {
            connection.ensure_session(&self.pool.settings).await?;
            let request = self.options.pull_request(pull);
            let (messages, next_offset) = connection.pull(request, pull.wait).await?;
            let broker = route.brokers.iter().find(|broker| broker.address == connection.address());
            let broker_name = broker.map_or("", |broker| &broker.name);
            let deliveries =
                messages.into_iter().map(|wire| Delivery::from_wire(wire, broker_name));
            let next_offset = next_offset.unwrap_or(pull.offset);
            Ok(Pulled { deliveries: deliveries.collect(), next_offset })
        };
        call_with_failover(self.pool.get_all(&route)?, pull_from).await
    }
}
