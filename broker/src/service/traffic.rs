//! Requests for the throughput statistics of the broker group, which the leader maintains.

use serde::Deserialize;
use serde::Serialize;

use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Subject;
use crate::log::clock;
use crate::node::Node;
use crate::node::traffic::Consumed;
use crate::state::State;
use crate::state::Total;

/// The message count since the broker group was created, and the rates over the last 10 s, 1 min
/// and 10 min.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Flow {
    pub(crate) total: u64,
    pub(crate) per_second: [f64; 3],
    /// The value of `total` at the start of yesterday and at the start of today (UTC).
    pub(crate) day_begins: [u64; 2],
}

/// A request for the `[inbound, outbound]` message statistics.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetTraffic;

impl Call for GetTraffic {
    const NAME: &'static str = "get-traffic";
    type Answer = [Flow; 2];

    fn subject(&self) -> Subject<'_> {
        Subject::default()
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<[Flow; 2], Failure> {
        let [come, gone] = {
            let state = node.state.read();
            state.totals(clock::not_before(state.time_ms))
        };
        let rates = node.traffic.rates();
        let flow =
            |Total { now: total, day_begins }, per_second| Flow { total, per_second, day_begins };
        Ok([flow(come, rates[0]), flow(gone, rates[1])])
    }
}

/// A request for the leader's average send latency. See [`crate::node::traffic::Traffic::send_ms`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetSendTime;

impl Call for GetSendTime {
    const NAME: &'static str = "get-send-time";
    type Answer = f64;

    fn subject(&self) -> Subject<'_> {
        Subject::default()
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<f64, Failure> {
        Ok(node.traffic.send_ms())
    }
}

/// A request for the volume delivered to each of `groups` in the last minute, from one topic or
/// from all topics.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetConsumed {
    pub(crate) groups: Vec<String>,
    pub(crate) topic: Option<String>,
}

impl Call for GetConsumed {
    const NAME: &'static str = "get-consumed";
    type Answer = Vec<Consumed>;

    fn subject(&self) -> Subject<'_> {
        Subject::default()
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<Vec<Consumed>, Failure> {
        // ID 0 is never assigned, so an unknown topic or group yields zero.
        let topic_id = self.topic.as_ref().map(|topic| node.topic_id(topic).unwrap_or(0));
        let id = |state: &State, group: &String| Some(state.group(group).map_or(0, |it| it.id));
        let group_ids = node.state.find_all(&self.groups, id).into_iter();
        Ok(group_ids.map(|group_id| node.traffic.consumed(group_id, topic_id)).collect())
    }
}
