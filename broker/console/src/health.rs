//! Adds the topology and the problems to the overview, from the status of all nodes and name servers.

use std::collections::BTreeMap;

use raftmq_admin::problems;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use raftmq_proto::raftmq::broker_group_summary::State;

/// Completes a merged overview. `may_query_others` is whether this node's TLS settings allow requests
/// to other broker groups.
pub(super) fn complete(
    overview: wire::Overview,
    mut name_servers: Vec<wire::NameServerStatus>,
    may_query_others: bool,
) -> wire::Overview {
    let missing = &overview.missing_broker_groups[..];
    let (state, down) =
        if may_query_others { (State::Down, missing) } else { (State::Unknown, &[][..]) };
    let mut broker_groups = Vec::new();
    for wire::MissingBrokerGroup { name, .. } in missing {
        let nodes = remembered_nodes(&name_servers, name);
        broker_groups.push(wire::BrokerGroupSummary {
            name: name.clone(),
            state: state.into(),
            nodes,
        });
    }
    let responding = overview.cluster.iter();
    let responding =
        responding.flat_map(|first| std::iter::once(first).chain(&first.other_broker_groups));
    broker_groups.extend(responding.clone().map(summarize));
    broker_groups.sort_by(|left, right| left.name.cmp(&right.name));
    for server in &mut name_servers {
        server.nodes.clear();
    }
    let nodes = || broker_groups.iter().flat_map(|broker_group| &broker_group.nodes);
    let members = responding.clone().flat_map(|status| &status.members);
    let http_addresses = members.filter_map(|member| {
        let address = Some(&member.load.as_ref()?.http_address).filter(|text| !text.is_empty())?;
        Some((member.broker_name.clone(), address.clone()))
    });
    // A broker group without a leader reports its nodes, but no figures.
    let leaderless = responding.clone().filter(|status| status.leader_id == 0).map(|status| {
        let reason = "the broker group has no leader".to_owned();
        wire::MissingBrokerGroup { name: status.broker_group.clone(), reason }
    });
    wire::Overview {
        missing_broker_groups: missing.iter().cloned().chain(leaderless).collect(),
        http_addresses: http_addresses.collect(),
        node_count: nodes().count() as u32,
        up_node_count: nodes().filter(|node| node.is_up).count() as u32,
        name_servers,
        problems: problems::of_cluster(responding, down),
        broker_groups,
        ..overview
    }
}

/// Returns the overview for a user without `Get` on the cluster. It copies only the fields and problems
/// that are listed here, because the texts of nodes can name any resource.
pub(super) fn without_cluster_details(overview: wire::Overview) -> wire::Overview {
    let kinds = [ProblemKind::BrokerGroupDown, ProblemKind::NoLeader];
    let problems = overview.problems.into_iter().filter(|problem| kinds.contains(&problem.kind()));
    let broker_groups = overview.broker_groups.into_iter().map(|summary| {
        wire::BrokerGroupSummary { name: summary.name, state: summary.state, ..Default::default() }
    });
    wire::Overview {
        sent_per_second: overview.sent_per_second,
        received_per_second: overview.received_per_second,
        topic_count: overview.topic_count,
        group_count: overview.group_count,
        lagging: overview.lagging,
        http_addresses: overview.http_addresses,
        broker_groups: broker_groups.collect(),
        problems: problems
            .map(|problem| wire::Problem {
                summary: String::new(),
                remedy: String::new(),
                ..problem
            })
            .collect(),
        missing_broker_groups: overview.missing_broker_groups,
        ..Default::default()
    }
}

/// Returns the nodes of a broker group that have announced themselves to any name server.
fn remembered_nodes(
    name_servers: &[wire::NameServerStatus],
    broker_group: &str,
) -> Vec<wire::NodeSummary> {
    let mut nodes = BTreeMap::new();
    let announced = name_servers.iter().flat_map(|server| &server.nodes);
    for node in announced.filter(|node| node.broker_group == broker_group) {
        let summary = nodes.entry(node.node_id).or_insert_with(|| wire::NodeSummary {
            node_id: node.node_id,
            name: format!("{broker_group}-{}", node.node_id),
            client_address: node.client_address.clone(),
            ..Default::default()
        });
        summary.is_up |= !node.is_unavailable;
    }
    nodes.into_values().collect()
}

/// Summarizes a broker group that has responded.
fn summarize(broker_group: &wire::ClusterStatusResponse) -> wire::BrokerGroupSummary {
    let has = |kinds: &[ProblemKind]| {
        broker_group.problems.iter().any(|problem| kinds.contains(&problem.kind()))
    };
    let state = if has(&[ProblemKind::NoLeader]) || !broker_group.has_formed() {
        State::Down
    } else if has(&[
        ProblemKind::NodeUnreachable,
        ProblemKind::NodeNotReady,
        ProblemKind::NodeNotMember,
    ]) {
        State::Degraded
    } else {
        State::Healthy
    };
    let nodes = broker_group.members.iter().map(|member| summarize_node(broker_group, member));
    let name = broker_group.broker_group.clone();
    wire::BrokerGroupSummary { name, state: state.into(), nodes: nodes.collect() }
}

fn summarize_node(
    broker_group: &wire::ClusterStatusResponse,
    member: &wire::MemberStatus,
) -> wire::NodeSummary {
    let node_id = member.node_id;
    let name = member.broker_name.clone();
    let Some(status) = &member.status else {
        return wire::NodeSummary { node_id, name, ..Default::default() };
    };
    let is_deposed = status.is_leader() && !broker_group.is_led_by(status);
    wire::NodeSummary {
        node_id,
        name,
        is_up: true,
        role: if is_deposed { wire::RaftRole::Unspecified } else { status.role() }.into(),
        client_address: status.client_address.clone(),
        version: status.version.clone(),
    }
}

#[cfg(test)]
mod tests {
    use raftmq_diagnostics::problem;

    use super::*;

    fn overview(problems: Vec<wire::Problem>) -> wire::Overview {
        let broker_group = "a".to_owned();
        let cluster = wire::ClusterStatusResponse {
            broker_group,
            voter_count: 3,
            problems,
            ..Default::default()
        };
        complete(wire::Overview { cluster: Some(cluster), ..Default::default() }, Vec::new(), true)
    }

    #[test]
    fn state_of_a_broker_group_follows_from_its_problems() {
        for (kind, state) in [
            (ProblemKind::BackupOld, State::Healthy),
            (ProblemKind::NodeUnreachable, State::Degraded),
            (ProblemKind::NoLeader, State::Down),
        ] {
            let problems = vec![problem::new(kind, "a", "")];
            let overview = overview(problems.clone());
            assert_eq!(overview.broker_groups[0].state(), state);
            assert_eq!(overview.problems, problems);
        }
    }

    #[test]
    fn restricted_overview_reports_outages_but_no_text_of_a_node() {
        let kinds = [ProblemKind::NoLeader, ProblemKind::TopicQuarantined];
        let problems = kinds.map(|kind| problem::new(kind, "a", "topic payroll"));
        let restricted = without_cluster_details(overview(problems.into()));
        assert_eq!(restricted.problems.len(), 1);
        assert!(!format!("{restricted:?}").contains("payroll"));
    }
}
