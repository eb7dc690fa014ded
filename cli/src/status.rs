//! Queries the status of broker groups and summarizes consumer lag.

use std::collections::BTreeMap;

use futures::future::join_all;
use raftmq_client::{Admin, AdminError};
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{
    BrokerGroup, ClusterStatusRequest, ClusterStatusResponse, NodeStatusResponse, QueueProgress,
};
use serde::Serialize;
use tracing::warn;

use crate::exit::Failure;
use crate::output;

/// Queries every admin address and returns one status per broker group, taken from the node that
/// reaches the most members.
pub async fn status(admin: &Admin) -> Result<Vec<ClusterStatusResponse>, Failure> {
    let query = |address: &String| {
        let node = Admin::new(vec![address.clone()]);
        async move { node.call(ClusterStatusRequest {}, AdminClient::cluster_status).await }
    };
    let mut responses = Vec::new();
    let mut causes = Vec::new();
    let mut failure = None;
    for response in join_all(admin.addresses().iter().map(query)).await {
        match response {
            Ok(status) => responses.push(status),
            Err(AdminError::Unreachable(tried)) => causes.extend(tried),
            Err(error) => failure = Some(error),
        }
    }
    match (responses.is_empty(), failure) {
        (false, _) => Ok(by_broker_group(responses)),
        (true, Some(error)) => Err(error.into()),
        (true, None) => Err(AdminError::Unreachable(causes).into()),
    }
}

/// Keeps, for each broker group, the status from the node that reaches the most members. Groups
/// that share a name by mistake are kept apart by their ids.
pub fn by_broker_group(responses: Vec<ClusterStatusResponse>) -> Vec<ClusterStatusResponse> {
    let reached = |status: &ClusterStatusResponse| {
        status.members.iter().filter(|member| member.unreachable.is_empty()).count()
    };
    let mut broker_groups: BTreeMap<(String, String, u64), ClusterStatusResponse> = BTreeMap::new();
    for status in responses {
        let key = (status.cluster.clone(), status.group.clone(), status.group_id);
        if broker_groups.get(&key).is_none_or(|known| reached(known) < reached(&status)) {
            broker_groups.insert(key, status);
        }
    }
    let mut broker_groups: Vec<_> = broker_groups.into_values().collect();
    // A node that has not joined yet reports broker group id 0 and sorts first. Prefer the more
    // complete status of the group that it is about to join.
    broker_groups.dedup_by(|next, known| {
        let joins =
            known.group_id == 0 && (&known.cluster, &known.group) == (&next.cluster, &next.group);
        if joins {
            std::mem::swap(next, known);
        }
        joins
    });
    broker_groups
}

/// Returns the status of every reachable broker group, including groups known only through name
/// servers, and the name servers' list of broker groups.
pub async fn status_of_all_groups(
    admin: &Admin,
) -> Result<(Vec<ClusterStatusResponse>, Vec<BrokerGroup>), Failure> {
    let mut broker_groups = status(admin).await?;
    let listed = admin.broker_groups().await;
    let is_new = |name: &String| !broker_groups.iter().any(|known| known.group == *name);
    let names = listed.iter().map(|group| group.name.clone()).filter(is_new);
    let others = names.collect::<Vec<_>>().into_iter().map(async |name| {
        let broker_group = admin.for_broker_group(name.as_str());
        let status = broker_group.call(ClusterStatusRequest {}, AdminClient::cluster_status).await;
        status.inspect_err(|error| {
            warn!(broker_group = name, %error, "failed to query a broker group; omitting it");
        })
    });
    broker_groups.extend(join_all(others).await.into_iter().flatten());
    Ok((broker_groups, listed))
}

/// Returns the leader's status, or `None` if no reachable node is the leader or `has_quorum` is
/// false.
pub fn leader(broker_group: &ClusterStatusResponse) -> Option<&NodeStatusResponse> {
    if !has_quorum(broker_group) {
        return None;
    }
    statuses(broker_group).filter(|status| status.role == "leader").max_by_key(|status| status.term)
}

/// Returns whether the number of reachable nodes, including non-voters, exceeds half the number of
/// voters.
pub fn has_quorum(broker_group: &ClusterStatusResponse) -> bool {
    statuses(broker_group).count() * 2 > broker_group.voter_count as usize
}

/// Returns the self-reported status of each reachable node.
pub fn statuses(broker_group: &ClusterStatusResponse) -> impl Iterator<Item = &NodeStatusResponse> {
    broker_group.members.iter().filter_map(|member| member.status.as_ref())
}

/// Returns a sentence that describes a leaderless broker group and names its unreachable nodes.
pub fn no_leader_text(broker_group: &ClusterStatusResponse) -> String {
    let missing = broker_group.members.iter().filter(|member| !member.unreachable.is_empty());
    let missing: Vec<_> = missing.map(|member| member.node_id.to_string()).collect();
    let name = &broker_group.group;
    if missing.is_empty() {
        return format!("broker group {name} has no leader, although all its nodes are reachable");
    }
    let reason = if has_quorum(broker_group) {
        "the others have not elected one yet, which takes two seconds".to_owned()
    } else {
        format!("a majority of {} voters is needed", broker_group.voter_count)
    };
    let unreachable_nodes = match &*missing {
        [one] => format!("node {one} is unreachable"),
        all => format!("nodes {} are unreachable", all.join(", ")),
    };
    format!("broker group {name} has no leader: {unreachable_nodes}, and {reason}")
}

/// The messages that a consumer group has not consumed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LagView {
    /// The sum of `ready_count`, `inflight_count` and `held_count`.
    pub lag_count: u64,
    pub ready_count: u64,
    pub inflight_count: u64,
    /// The in-flight messages that have been delivered more than once.
    pub retry_count: u64,
    /// The deferred messages: those that were skipped for now, because an earlier message of their
    /// message group is unconsumed or because they match only another consumer's filter.
    pub held_count: u64,
    /// The age of the oldest unconsumed message, in milliseconds.
    pub lag_ms: u64,
}

impl From<&QueueProgress> for LagView {
    fn from(queue: &QueueProgress) -> Self {
        Self {
            lag_count: queue.ready_count + queue.inflight_count + queue.held_count,
            ready_count: queue.ready_count,
            inflight_count: queue.inflight_count,
            retry_count: queue.retry_count,
            held_count: queue.held_count,
            lag_ms: queue.lag_ms,
        }
    }
}

impl LagView {
    /// Sums the lag over `queues`.
    pub fn total(queues: &[QueueProgress]) -> Self {
        queues.iter().map(Self::from).fold(Self::default(), Self::combine)
    }

    pub fn text(&self) -> String {
        match self.lag_count {
            0 => "no backlog".to_owned(),
            count => format!(
                "{count} messages behind: {} ready, {} in flight ({} redelivered), {} deferred; \
                 the oldest is {} old",
                self.ready_count,
                self.inflight_count,
                self.retry_count,
                self.held_count,
                self.age()
            ),
        }
    }

    pub fn combine(self, other: Self) -> Self {
        Self {
            lag_count: self.lag_count + other.lag_count,
            ready_count: self.ready_count + other.ready_count,
            inflight_count: self.inflight_count + other.inflight_count,
            retry_count: self.retry_count + other.retry_count,
            held_count: self.held_count + other.held_count,
            lag_ms: self.lag_ms.max(other.lag_ms),
        }
    }

    pub fn age(&self) -> String {
        match self.lag_count {
            0 => "-".to_owned(),
            _ => output::duration_ms(self.lag_ms),
        }
    }
}
