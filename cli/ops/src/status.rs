//! Queries the status of broker groups and summarizes consumer lag.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{join, join_all};
use raftmq_client::{Admin, AdminError, ConnectError};
use raftmq_diagnostics::problem::{self, down_remedy};
use raftmq_proto::raftmq::{
    BrokerGroup, ClusterStatusRequest, ClusterStatusResponse, ListBrokerGroupsRequest,
    MissingBrokerGroup, Problem,
};
use raftmq_proto::rpc;
use tracing::warn;

use crate::{Exit, Failure, text};

/// The remedy for nodes that run, but are not members of a broker group.
pub const NOT_SERVING_HINT: &str = "a new broker group forms once all nodes in `members` are \
                                    running and can reach each other's peer ports; start the nodes \
                                    that it waits for, or see their logs";

/// Queries every node that `admin` may contact, and returns one status per broker group.
async fn status(admin: &Admin) -> Result<Vec<ClusterStatusResponse>, AdminError> {
    let nodes = admin.per_node().await?;
    let query = async |node: Admin| {
        node.for_broker_group("").call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await
    };
    let mut responses = Vec::new();
    let mut causes = Vec::new();
    let mut failure = None;
    for response in join_all(nodes.into_iter().map(query)).await {
        match response {
            Ok(status) => responses.push(status),
            Err(AdminError::Unreachable(tried)) => causes.extend(tried),
            Err(error) => failure = Some(error),
        }
    }
    match (responses.is_empty(), failure) {
        (false, _) => Ok(by_broker_group(responses)),
        (true, Some(error)) => Err(error),
        (true, None) => Err(AdminError::Unreachable(causes)),
    }
}

/// Keeps, for each broker group, the most reliable status: that of the leader, or else of a ready
/// node, or else of the node that reaches the most members. A removed node has a stale view.
/// Broker groups that share a name by mistake are kept apart by their ids.
pub fn by_broker_group(responses: Vec<ClusterStatusResponse>) -> Vec<ClusterStatusResponse> {
    let rank = |status: &ClusterStatusResponse| {
        let ready = status.responder().filter(|own| own.not_ready.is_empty());
        let reached = status.members.iter().filter(|member| member.unreachable.is_empty()).count();
        (ready.map(|own| own.is_leader()), reached)
    };
    let mut broker_groups: BTreeMap<(String, String, u64), ClusterStatusResponse> = BTreeMap::new();
    for status in responses {
        let key = (status.cluster.clone(), status.broker_group.clone(), status.broker_group_id);
        if broker_groups.get(&key).is_none_or(|known| rank(known) < rank(&status)) {
            broker_groups.insert(key, status);
        }
    }
    let mut broker_groups: Vec<_> = broker_groups.into_values().collect();
    // A node that has not joined yet reports broker group id 0 and sorts first. Prefer the more
    // complete status of the group that it is about to join.
    broker_groups.dedup_by(|next, known| {
        let joins = known.broker_group_id == 0
            && (&known.cluster, &known.broker_group) == (&next.cluster, &next.broker_group);
        if joins {
            std::mem::swap(next, known);
        }
        joins
    });
    broker_groups
}

/// The status of the whole cluster, or of the broker group that the user selected.
#[derive(Debug, Default)]
pub struct Overview {
    /// The broker groups of which a node responded, those at the contacted addresses first.
    pub broker_groups: Vec<ClusterStatusResponse>,
    /// The broker groups that the cluster knows, but whose status is unavailable.
    pub missing: Vec<MissingBrokerGroup>,
    /// The broker groups that are registered with the name servers.
    pub listed: Vec<BrokerGroup>,
}

impl Overview {
    /// Returns the problems of all these broker groups, most severe first.
    pub fn problems(&self) -> Vec<Problem> {
        raftmq_admin::problems::of_cluster(&self.broker_groups, &self.missing)
    }
}

/// Queries all broker groups, or only the selected one. The result is empty if that one is unknown.
///
/// # Errors
/// Fails if no node reports its status.
pub async fn overview(admin: &Admin) -> Result<Overview, AdminError> {
    let mut broker_groups = status(admin).await?;
    let listed = admin.call(ListBrokerGroupsRequest {}, rpc::LIST_BROKER_GROUPS);
    let (listed, names) = Box::pin(join(listed, admin.broker_group_names())).await;
    let (mut names, incomplete) =
        names.unwrap_or_else(|error| (BTreeSet::new(), error.to_string()));
    if !incomplete.is_empty() {
        warn!(reason = incomplete, "the list of broker groups may be incomplete");
    }
    let is_selected = |name: &str| admin.broker_group().is_none_or(|selected| selected == name);
    broker_groups.retain(|status| is_selected(&status.broker_group));
    names.retain(|name| {
        is_selected(name) && !broker_groups.iter().any(|known| known.broker_group == *name)
    });
    let others = names.into_iter().map(async |name| {
        let broker_group = admin.for_broker_group(name.as_str());
        let status = broker_group.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await;
        status.map_err(|error| MissingBrokerGroup { reason: first_cause(&error), name })
    });
    let mut missing = Vec::new();
    for status in join_all(others).await {
        match status {
            Ok(status) => broker_groups.push(status),
            Err(broker_group) => missing.push(broker_group),
        }
    }
    Ok(Overview { broker_groups, missing, listed: listed.unwrap_or_default().broker_groups })
}

/// Returns the failure for a selected broker group that the cluster does not have.
pub fn unknown_broker_group(name: &str, overview: &Overview) -> Failure {
    let known = overview.listed.iter().map(|broker_group| broker_group.name.as_str());
    let hint = match raftmq_proto::names::suggestion(name, known) {
        Some(similar) => format!("did you mean {similar}?"),
        None => "list all broker groups with `raftmq cluster status`".to_owned(),
    };
    Failure::new(Exit::NotFound, format!("the cluster has no broker group {name}")).hint(hint)
}

/// Returns one cause of a failed request, because every node that was asked reports the same.
fn first_cause(error: &AdminError) -> String {
    let AdminError::Unavailable(causes) = error else { return error.to_string() };
    match causes.first() {
        Some((_, ConnectError::Declined { outage: Some(reason), .. })) => reason.to_string(),
        Some((_, cause)) => cause.to_string(),
        None => error.to_string(),
    }
}

/// Fails with [`Exit::Unavailable`] if a broker group is missing or has no leader.
pub fn check_available(
    broker_groups: &[ClusterStatusResponse],
    missing: &[MissingBrokerGroup],
) -> Result<(), Failure> {
    let leaderless = broker_groups.iter().filter(|status| status.leader().is_none());
    let leaderless = leaderless.filter(|status| status.successor().is_none());
    let leaderless: Vec<_> = leaderless.map(problem::no_leader_text).collect();
    let name = if let [only] = missing { &only.name } else { "NAME" };
    let complete =
        Failure::check_complete(missing).map_err(|failure| failure.hint(down_remedy(name)));
    match (complete, leaderless.is_empty()) {
        (result, true) => result,
        (Err(failure), false) => {
            Err(failure.details(leaderless.iter().map(|text| format!("  {text}"))))
        }
        (Ok(()), false) => Err(Failure::new(Exit::Unavailable, leaderless.join("; "))
            .hint("`raftmq doctor` suggests a remedy")),
    }
}

/// Formats each problem as a title line, followed by its indented summary, remedy and runbook.
pub fn problems_text(problems: &[Problem]) -> String {
    text::lines(problems.iter().flat_map(|problem| {
        [
            format!(
                "{}: {} ({})",
                problem.severity().label(),
                problem.kind().label(),
                problem.subject
            ),
            format!("  {}", problem.summary),
            format!("  remedy: {}", problem.remedy),
            format!("  runbook: {}", problem.runbook),
        ]
    }))
}
