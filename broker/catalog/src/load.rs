//! Queries the load of broker groups, for the plan of a rebalance and the end of a drain.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_core::node::Node;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_raft_store::ProposeError;
use raftmq_state::Topic;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::{moves, peer};

/// The time in which a broker group must list all its topics.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The load that a topic puts on one broker group.
#[derive(Serialize, Deserialize)]
pub struct TopicLoad {
    /// The name of the topic.
    pub name: String,
    /// The size of its messages, without replication.
    pub stored_bytes: u64,
    /// The bytes that were sent and received per second in the last minute.
    pub bytes_per_second: u64,
    /// The consumer groups that read the topic there.
    pub consumers: Vec<String>,
}

/// The `member_id` of a broker group, and the loads of its topics unless it has not responded.
pub type LoadReport = (u64, Result<Vec<TopicLoad>, Status>);

/// Queries every broker group for the load of `topic`, or of all its topics.
pub fn measure_loads<'a>(node: &'a Node, topic: Option<&str>) -> BoxFuture<'a, Vec<LoadReport>> {
    let request = MeasureLoad { topic: topic.map(str::to_owned) };
    Box::pin(async move {
        node.refresh_listing().await;
        let catalog = node.catalog();
        let calls: Vec<_> = catalog
            .members
            .iter()
            .map(|member| peer::call_any(node, member, &request, TIMEOUT))
            .collect();
        let reports = join_all(calls).await;
        catalog.members.iter().map(|member| member.member_id).zip(reports).collect()
    })
}

/// Returns whether a member is draining and has no data left, or `None` if it does not respond.
pub fn is_drained(node: &Node, member_id: u64) -> BoxFuture<'_, Option<bool>> {
    Box::pin(async move {
        node.refresh_listing().await;
        let catalog = node.catalog();
        peer::call_any(node, catalog.member(member_id)?, &CheckDrained, TIMEOUT).await.ok()
    })
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MeasureLoad {
    topic: Option<String>,
}

impl BrokerRequest for MeasureLoad {
    const NAME: &'static str = "measure-load";
    type Response = Vec<TopicLoad>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            let name = self.topic.clone();
            let loads = node.spawn_blocking(move |node| {
                let size = |topic: &Topic| Some((topic.record.clone(), topic.stored_bytes()));
                let topics = match name {
                    Some(name) => Vec::from_iter(node.state.read().topic(&name).and_then(size)),
                    None => node.state.filter_map_topics(size),
                };
                let loads = topics.into_iter().map(|(topic, stored_bytes)| {
                    let consumers = node.state.read().consumers(topic.id());
                    TopicLoad {
                        consumers,
                        name: topic.name.clone(),
                        stored_bytes,
                        bytes_per_second: node.byte_rates(topic.id()).iter().sum(),
                    }
                });
                loads.collect()
            });
            Ok(loads.await.ok_or(ProposeError::NotLeader)?)
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct CheckDrained;

impl BrokerRequest for CheckDrained {
    const NAME: &'static str = "check-drained";
    type Response = bool;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, bool> {
        Box::pin(async move {
            let is_vacated = node.state.read().catalog.is_vacated();
            Ok(is_vacated
                && node.raft.confirm_leadership().await.is_ok()
                && node.spawn_blocking(moves::local_bytes).await == Some(0))
        })
    }
}
