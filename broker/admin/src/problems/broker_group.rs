//! Lists the problems of a broker group from the statuses of its nodes.

use std::collections::BTreeMap;

use raftmq_diagnostics::problem::{self, normalize};
use raftmq_proto::names::{command_line, shell_quote};
use raftmq_proto::raftmq::{
    AbsentNode, ClusterStatusResponse, MemberStatus, NodeStatusResponse, Problem, ProblemKind,
};
use raftmq_raft_store::MemberInfo;

use super::comparison;

/// The smallest number of voters with which a broker group tolerates a failure.
const REDUNDANT_VOTER_COUNT: u32 = 3;

/// Returns the problems that the nodes report, and the problems that a comparison of the nodes reveals.
/// `members` is the membership of the responding node, which knows whom the leader cannot reach.
/// `is_drained` states that all topics have left the broker group.
pub(crate) fn of_broker_group(
    status: &ClusterStatusResponse,
    members: &[MemberInfo],
    is_drained: bool,
) -> Vec<Problem> {
    let mut problems: Vec<_> = status.statuses().flat_map(|own| own.problems.clone()).collect();
    if status.successor().is_some() {
        problems.retain(|problem| problem.kind() == ProblemKind::SiteReplaced);
        return normalize(problems);
    }
    if !status.has_formed() {
        let kind = ProblemKind::NodeNotMember;
        // The problem that a node reports itself comes first, because it has the precise remedy.
        let subjects = status.members.iter().map(|member| member.broker_name.as_str());
        problems.extend(subjects.map(|name| problem::new(kind, name, "")));
        for unjoined in problems.iter_mut().filter(|problem| problem.kind() == kind) {
            unjoined.summary = problem::no_leader_text(status);
        }
        return normalize(problems);
    }
    if let Some(promotion) = status.statuses().find_map(|own| own.succession.as_ref()) {
        let repeat = command_line("site promote", &promotion.site, "");
        let is_detached =
            |problem: &&mut Problem| problem.kind() == ProblemKind::BrokerGroupDetached;
        for problem in problems.iter_mut().filter(is_detached) {
            problem.remedy = format!(
                "if `{repeat}` was interrupted, run it again; otherwise {}",
                problem.remedy
            );
        }
    }
    let no_leader = check_leader(status);
    for member in status.members.iter().filter(|member| !member.leaving) {
        let is_cut_off =
            members.iter().any(|info| info.node_id == member.node_id && info.unreachable);
        problems.extend(match &member.status {
            None => Some(unreachable_node(status, member)),
            // Without a leader no node is ready, which is not a separate problem.
            Some(_) if no_leader.is_some() => None,
            Some(own) => check_readiness(member, own, is_cut_off),
        });
    }
    problems.extend(no_leader);
    // A drained broker group loses its quorum when an operator stops its nodes.
    problems.retain(|problem| !is_drained || problem.kind() != ProblemKind::NoLeader);
    problems.extend(check_disks(status));
    problems.extend(status.absent_nodes.iter().filter_map(|node| check_absent_node(status, node)));
    problems.extend(check_zone_majority(status).or_else(|| check_leader_zone(status)));
    problems.extend(comparison::of_nodes(status));
    normalize(problems)
}

/// Reports a lost quorum at once, and an election only when it has taken longer than usual.
fn check_leader(status: &ClusterStatusResponse) -> Option<Problem> {
    let problem = || {
        problem::new(ProblemKind::NoLeader, &status.broker_group, problem::no_leader_text(status))
    };
    let mut running = status.members.iter().filter(|member| member.status.is_some());
    if let Some(standby) = running.clone().next()
        && running.all(|member| member.is_standby)
    {
        return Some(problem().with_remedy(format!(
            "start the unreachable nodes, or repair the network between the nodes; if their site is \
             lost, run `raftmq site promote {}`",
            shell_quote(&standby.site)
        )));
    }
    if !status.has_quorum() {
        return Some(problem().with_remedy(
            "start the unreachable nodes, or repair the network between the nodes; if a majority is \
             permanently lost, stop the others and run `raftmq cluster recover`",
        ));
    }
    let is_led = status.statuses().any(|own| own.has_leader_contact);
    (!is_led).then(problem)
}

fn unreachable_node(status: &ClusterStatusResponse, member: &MemberStatus) -> Problem {
    let MemberStatus { node_id, broker_name, peer_address, unreachable, .. } = member;
    let summary =
        format!("{broker_name} is unreachable from its peers at {peer_address}: {unreachable}");
    let problem = problem::new(ProblemKind::NodeUnreachable, broker_name, summary);
    // Without a quorum, a node can neither rejoin with an empty disk nor be replaced.
    if !status.has_quorum() {
        return problem;
    }
    let remedy = format!(
        "{}; if its disk is lost, start it on any machine with node_id {node_id} and an empty data \
         directory",
        problem.remedy
    );
    problem.with_remedy(remedy)
}

/// Checks a node that has responded. `is_cut_off` is whether the leader gets no response from it.
fn check_readiness(
    member: &MemberStatus,
    own: &NodeStatusResponse,
    is_cut_off: bool,
) -> Option<Problem> {
    let name = &member.broker_name;
    if is_cut_off && !own.has_leader_contact {
        let summary =
            format!("{name} is running, but its leader cannot reach it at {}", member.peer_address);
        let problem = problem::new(ProblemKind::NodeUnreachable, name, summary);
        return Some(problem.with_remedy("repair the network between the node and its leader"));
    }
    // A learner is expected to lag, but an operator wants to know for how long a large fetch runs.
    if own.not_ready.is_empty() || !own.is_voter() && own.fetch_total_bytes == 0 {
        return None;
    }
    Some(problem::new(ProblemKind::NodeNotReady, name, &own.not_ready))
}

/// Reports a broker group that has a quorum only together with a slow disk.
fn check_disks(status: &ClusterStatusResponse) -> Option<Problem> {
    let voters = status.statuses().filter(|own| own.is_voter());
    let fast_count =
        voters.filter(|own| own.problem_summary(ProblemKind::DiskSlow).is_none()).count();
    if !status.has_quorum() || fast_count * 2 > status.voter_count as usize {
        return None;
    }
    let name = &status.broker_group;
    let summary =
        format!("the sends of broker group {name} wait for a slow disk, because no quorum is fast");
    Some(problem::new(ProblemKind::WritesStalled, name, summary))
}

/// Reports a configured node that waits to be added, or without which the broker group tolerates no failure.
fn check_absent_node(status: &ClusterStatusResponse, node: &AbsentNode) -> Option<Problem> {
    let ClusterStatusResponse { broker_group: name, voter_count, .. } = status;
    let AbsentNode { node_id, peer_address, is_waiting } = node;
    let (state, remedy) = if *is_waiting {
        ("waits to be added", format!("the log of the node at {peer_address} has the reason"))
    } else if *voter_count < REDUNDANT_VOTER_COUNT {
        let remedy = if status.statuses().any(|own| own.succession.is_some()) {
            "if it was in the lost site, start it with its data and run `raftmq site rejoin`; \
             otherwise start it with an empty data directory, or remove it from `members`"
        } else {
            "start it with an empty data directory, or remove it from `members`"
        };
        ("is in the `members` setting, but is not a member", remedy.to_owned())
    } else {
        return None;
    };
    let voters = if *voter_count == 1 { "voter" } else { "voters" };
    let summary =
        format!("broker group {name} has {voter_count} {voters}, and node {node_id} {state}");
    let problem = problem::new(ProblemKind::NodeNotMember, format!("{name}-{node_id}"), summary);
    Some(problem.with_remedy(format!(
        "{remedy}; if it was removed, it joins only after `raftmq cluster readmit-node {node_id} \
         --broker-group {}`",
        shell_quote(name)
    )))
}

/// Reports a zone that has a majority of the voters of a replicated broker group.
fn check_zone_majority(status: &ClusterStatusResponse) -> Option<Problem> {
    let ClusterStatusResponse { broker_group: name, voter_count, .. } = status;
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for own in status.statuses().filter(|own| own.is_voter() && !own.zone.is_empty()) {
        *counts.entry(&own.zone).or_default() += 1;
    }
    let (zone, count) =
        counts.into_iter().find(|&(_, count)| count > 1 && count > voter_count / 2)?;
    let summary = format!(
        "zone {zone} has {count} of the {voter_count} voters of {name}, so its failure stops the broker \
         group and can lose messages"
    );
    Some(problem::new(ProblemKind::ZonesUnbalanced, name, summary))
}

/// Reports a preferred zone that has no node. An unreachable node may be in any zone.
fn check_leader_zone(status: &ClusterStatusResponse) -> Option<Problem> {
    let name = &status.broker_group;
    let zone = status.leader()?.leader_zone()?;
    let is_elsewhere =
        |member: &MemberStatus| member.status.as_ref().is_some_and(|own| own.zone != zone);
    if !status.members.iter().filter(|member| !member.is_standby).all(is_elsewhere) {
        return None;
    }
    let summary = format!("leader_zone of {name} is {zone}, but none of its nodes is in that zone");
    Some(problem::new(ProblemKind::ZonesUnbalanced, name, summary))
}
