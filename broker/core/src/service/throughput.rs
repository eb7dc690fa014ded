//! Requests for the throughput statistics of the broker group, which the leader maintains.

use raftmq_proto::ids::GroupId;
use serde::{Deserialize, Serialize};

use crate::metrics::throughput::ConsumedVolume;
use crate::node::Node;
use crate::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_state::{MessageCounter, State};

/// The message count since the broker group was created, and the rates over the last 10 s, 1 min
/// and 10 min.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct FlowStats {
    /// The number of messages since the broker group was created.
    pub total: u64,
    /// The average messages per second over the last 10 s, 1 min and 10 min, in this order.
    pub per_second: [f64; 3],
    /// The value of `total` at the start of yesterday and at the start of today (UTC).
    pub day_begins: [u64; 2],
}

/// A request for the statistics of the messages sent by producers and of those delivered to
/// consumers, in that order.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetThroughput;

impl BrokerRequest for GetThroughput {
    const NAME: &'static str = "get-traffic";
    type Response = [FlowStats; 2];

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, [FlowStats; 2]> {
        Box::pin(async move {
            let [inbound, outbound] = {
                let state = node.state.read();
                state.totals(node.log_time())
            };
            let rates = node.throughput.rates();
            let flow = |MessageCounter { current: total, at_day_start: day_begins }, per_second| {
                FlowStats { total, per_second, day_begins }
            };
            Ok([flow(inbound, rates[0]), flow(outbound, rates[1])])
        })
    }
}

/// A request for the p50, p99 and p99.9 of the leader's send latency over the last minute, in
/// milliseconds. They are 0 if there were no sends.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetSendLatency;

impl BrokerRequest for GetSendLatency {
    const NAME: &'static str = "get-send-time";
    type Response = [f64; 3];

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, [f64; 3]> {
        Box::pin(async move { Ok(node.throughput.send_latency_ms()) })
    }
}

/// A request for the traffic delivered to each of `groups` in the last minute, from one topic or
/// from all topics.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetConsumed {
    /// The names of the consumer groups. The response has one item for each, in the same order.
    pub groups: Vec<String>,
    /// The topic to count, or `None` to sum over all topics.
    pub topic: Option<String>,
}

impl BrokerRequest for GetConsumed {
    const NAME: &'static str = "get-consumed";
    type Response = Vec<ConsumedVolume>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            // ID 0 is never assigned, so an unknown topic or group yields zero.
            let topic_id =
                self.topic.as_ref().map(|topic| node.topic_id(topic).unwrap_or_default());
            let id = |state: &State, group: &String| {
                Some(state.group(group).map_or(GroupId(0), |record| record.id()))
            };
            let group_ids = node.state.flat_map_in_steps(&self.groups, id).into_iter();
            Ok(group_ids.map(|group_id| node.throughput.consumed(group_id, topic_id)).collect())
        })
    }
}
