//! Lets a diagnosis use the listener of its endpoint, and finds the nodes that lack a listener.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_client::probe;
use raftmq_diagnostics::problem;
use raftmq_proto::listener::find;
use raftmq_proto::raftmq::{ClusterStatusResponse, Problem, ProblemKind};

use super::liveness::{Endpoint, Topology};

/// Returns the named listener of the first reachable endpoint, if it has one.
pub(super) async fn of_endpoints(endpoints: &[Endpoint]) -> Option<String> {
    let reachable = endpoints.iter().find(|endpoint| endpoint.response.is_ok())?;
    probe::listener(&reachable.address).await
}

/// Replaces the client address of each node that has `listener`.
pub(super) fn select(broker_group: &mut ClusterStatusResponse, listener: Option<&str>) {
    for status in broker_group.members.iter_mut().filter_map(|member| member.status.as_mut()) {
        if let Some(addresses) = find(&status.listeners, listener) {
            status.client_address.clone_from(&addresses.client_address);
        }
    }
}

/// Reports each node that lacks the endpoint's listener, or one of another node of its cluster.
pub(super) fn check(topology: &Topology, endpoint_listener: Option<&str>) -> Vec<Problem> {
    let mut nodes = BTreeMap::new();
    for route in topology.routes() {
        for member in &route.members {
            nodes.insert((&route.cluster, &member.broker_name), &member.listeners);
        }
    }
    for member in topology.members() {
        if let Some(status) = &member.status {
            nodes.insert((&status.cluster, &member.broker_name), &status.listeners);
        }
    }
    let mut expected: BTreeMap<&String, BTreeSet<&str>> = BTreeMap::new();
    for (&(cluster, _), listeners) in &nodes {
        let names = listeners.iter().map(|addresses| addresses.name.as_str());
        expected.entry(cluster).or_default().extend(names.chain(endpoint_listener));
    }
    let mut problems = Vec::new();
    for ((cluster, broker), listeners) in nodes {
        let lacking = expected[&cluster].iter().find(|name| find(listeners, Some(name)).is_none());
        if let Some(name) = lacking {
            let summary =
                format!("{broker} lacks the listener {name}, whose clients cannot reach it");
            let remedy =
                "add it to `listeners` on that node, and restart it (docs/guides/listeners.md)";
            problems.push(
                problem::new(ProblemKind::AddressUnusable, broker, summary).with_remedy(remedy),
            );
        }
    }
    problems
}
