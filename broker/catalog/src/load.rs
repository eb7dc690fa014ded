//! Queries the load of broker groups, for the plan of a rebalance and the end of a drain.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_core::node::Node;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_raft_store::ProposeError;
use raftmq_state::Topic;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::moves::size_limit::{Capacity, MovedSize};
use crate::{moves, peer};

/// The time in which a broker group must list all its topics.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The load that a topic puts on one broker group.
#[derive(Serialize, Deserialize)]
pub struct TopicLoad {
    /// The name of the topic.
    pub name: String,
    /// The size of its messages, without replication.
    pub size: MovedSize,
    /// The bytes that were sent and received per second in the last minute.
    pub bytes_per_second: u64,
    /// The consumer groups that read the topic there.
    pub consumers: Vec<String>,
    /// The consumer groups whose members may have chosen its queues themselves.
    #[serde(default)]
    pub pulling_groups: Vec<String>,
}

/// The load of one broker group.
#[derive(Default, Serialize, Deserialize)]
pub struct Load {
    /// The requested topics.
    pub topics: Vec<TopicLoad>,
    /// The space for further topics.
    pub capacity: Capacity,
}

/// The `member_id` of a broker group, and its load unless it has not responded.
pub type LoadReport = (u64, Result<Load, Status>);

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
    type Response = Load;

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
            let load = node.spawn_blocking(move |node| measure(node, name.as_deref()));
            Ok(load.await.ok_or(ProposeError::NotLeader)?)
        })
    }
}

/// Blocks on the state store.
fn measure(node: &Node, name: Option<&str>) -> Load {
    let usages = node.measure_storage(None);
    let sizes: BTreeMap<_, _> =
        usages.iter().map(|usage| (usage.record.id(), MovedSize::of(usage))).collect();
    // The plan adds the topics that are arriving.
    let settled = usages.iter().filter(|usage| !usage.is_moving());
    let capacity = Capacity::new(node, settled.map(|usage| usage.live.log_bytes()).sum());
    let record = |topic: &Topic| Some(topic.record.clone());
    let records = match name {
        Some(name) => Vec::from_iter(node.state.read().topic(name).and_then(record)),
        None => node.state.filter_map_topics(record),
    };
    let pulling = node.pulling_groups();
    let mut subscribers = BTreeMap::<_, Vec<_>>::new();
    for (group, topics) in &pulling {
        topics.iter().for_each(|topic| subscribers.entry(topic).or_default().push(group.clone()));
    }
    let topics = records.into_iter().map(|topic| {
        let consumers = node.state.read().consumers(topic.id());
        // A consumer that assigns its queues need not subscribe, and one that stores its offsets has no cursor.
        let mut pulling_groups = subscribers.remove(&topic.name).unwrap_or_default();
        pulling_groups
            .extend(consumers.iter().filter(|group| pulling.contains_key(*group)).cloned());
        TopicLoad {
            pulling_groups,
            consumers,
            name: topic.name.clone(),
            size: sizes.get(&topic.id()).copied().unwrap_or_default(),
            bytes_per_second: node.byte_rates(topic.id()).iter().sum(),
        }
    });
    Load { topics: topics.collect(), capacity }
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
