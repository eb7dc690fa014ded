//! The problems of a cluster: the one list that the status, `raftmq doctor`, the console and the metric
//! `raftmq_problem` show.
//!
//! Each component records its problems in the status of its node. [`run`] adds the problems that need
//! a periodic check. A request for the status of a broker group collects the lists of its nodes, and adds
//! the problems that only a comparison of the nodes reveals.
//!
//! - `broker_group` and `comparison` are pure functions of statuses.
//! - `node` checks the resources of one node, and `clients` and `backlogs` check consumers, transactions and moves.

mod backlogs;
mod broker_group;
mod clients;
mod comparison;
mod node;
mod rejected_clients;
mod status;
mod stranded_producers;
#[cfg(test)]
mod tests;

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_core::node::Node;
use raftmq_core::remote::{Destination, Protobuf};
use raftmq_core::request::{BrokerRequest, HandlerFuture, Receiver, RequestContext, Resources};
use raftmq_core::service::RequestRegistry;
use raftmq_diagnostics::problem::{self, normalize};
use raftmq_proto::raftmq::{ClusterStatusResponse, MissingBrokerGroup, Problem, ProblemKind};
use raftmq_raft_store::timer::sleep_aligned;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

pub use self::node::{certificate_problem, missing_topics_problem};
pub use self::rejected_clients::RejectedClients;
pub use self::stranded_producers::{StrandedProducer, StrandedProducers};

/// The interval at which the catalog owner compares the broker groups.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of a request for the status of another broker group.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Merges the problems of `broker_groups`, and adds one for each broker group whose status is `missing`.
pub fn of_cluster<'a>(
    broker_groups: impl IntoIterator<Item = &'a ClusterStatusResponse>,
    missing: &[MissingBrokerGroup],
) -> Vec<Problem> {
    let down = missing.iter().map(|down| problem::broker_group_down(&down.name, &down.reason));
    let reported = broker_groups.into_iter().flat_map(|status| status.problems.iter().cloned());
    normalize(down.chain(reported).collect())
}

/// Returns the status of the broker group of `node`, which includes its problems.
pub fn broker_group_status(node: &Node) -> BoxFuture<'_, ClusterStatusResponse> {
    Box::pin(status::collect_status(node))
}

/// Runs the periodic checks until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let checks = async {
            tokio::join!(node::run(&node), clients::run(&node), compare_broker_groups(&node));
        };
        stop.run_until_cancelled(checks).await;
    })
}

/// Replaces the problems of `kinds` in the status of `node` with those in `found`.
fn report(node: &Node, kinds: &[ProblemKind], found: &[Problem]) {
    for &kind in kinds {
        let problems = found.iter().filter(|problem| problem.kind() == kind).cloned();
        node.raft.problems.replace(kind, problems);
    }
}

/// Reports the differences between broker groups, while this node leads the catalog owner.
async fn compare_broker_groups(node: &Node) {
    loop {
        sleep_aligned(COMPARISON_INTERVAL).await;
        let mut found = Vec::new();
        if node.leading_term().is_some() && node.owns_catalog() {
            found = comparison::of_broker_groups(&node.config.cluster, &all_statuses(node).await);
        }
        report(node, &comparison::KINDS, &found);
    }
}

/// Returns the status of each broker group that responds, or nothing if the cluster has only one.
async fn all_statuses(node: &Node) -> Vec<ClusterStatusResponse> {
    let others = node.other_broker_groups().await;
    if others.is_empty() {
        return Vec::new();
    }
    let running = others.iter().filter(|other| !other.route.leader_peer_address.is_empty());
    let requests = running.map(|other| {
        node.call_peer(Destination::leader_of(&other.route), &GetStatus, STATUS_TIMEOUT)
    });
    let responses = join_all(requests.collect::<Vec<_>>()).await;
    let mut statuses = vec![status::collect_status(node).await];
    statuses.extend(responses.into_iter().flatten().map(|Protobuf(status)| status));
    statuses
}

/// A request for the status of the receiving node's broker group.
#[derive(Serialize, Deserialize)]
struct GetStatus;

impl BrokerRequest for GetStatus {
    const NAME: &'static str = "get-status";
    const RECEIVER: Receiver = Receiver::AnyNode;
    type Response = Protobuf<ClusterStatusResponse>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move { Ok(Protobuf(status::collect_status(node).await)) })
    }
}

/// Registers the request type of this module.
pub fn register_requests(registry: &mut RequestRegistry) {
    registry.register::<GetStatus>();
}
