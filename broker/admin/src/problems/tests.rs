//! Tests of the rules that are pure functions of statuses.

use raftmq_proto::raftmq::node_status_response::Membership;
use raftmq_proto::raftmq::{AbsentNode, MemberStatus, NodeStatusResponse, RaftRole, TopicMove};
use raftmq_raft_store::MemberInfo;

use super::broker_group::of_broker_group;
use super::*;

/// Returns the status of a healthy broker group whose leader is node 2 of 3.
fn healthy(name: &str) -> ClusterStatusResponse {
    let member = |node_id: u64| MemberStatus {
        node_id,
        broker_name: format!("{name}-{node_id}"),
        peer_address: format!("10.0.0.{node_id}:8082"),
        status: Some(NodeStatusResponse {
            node_id,
            role: if node_id == 2 { RaftRole::Leader } else { RaftRole::Follower }.into(),
            version: "0.3.0".to_owned(),
            membership: Membership::Voter.into(),
            has_leader_contact: true,
            settings: [("allow_plaintext".to_owned(), "none".to_owned())].into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let members = (1..=3).map(member).collect();
    ClusterStatusResponse {
        broker_group: name.to_owned(),
        members,
        voter_count: 3,
        ..Default::default()
    }
}

fn own(status: &mut ClusterStatusResponse, node_id: usize) -> &mut NodeStatusResponse {
    status.members[node_id - 1].status.as_mut().unwrap()
}

fn stop(status: &mut ClusterStatusResponse, node_id: usize) {
    status.members[node_id - 1].status = None;
    status.members[node_id - 1].unreachable = "connection refused".to_owned();
}

fn after(change: impl Fn(&mut ClusterStatusResponse)) -> Vec<Problem> {
    let mut status = healthy("a");
    change(&mut status);
    of_broker_group(&status, &[], false)
}

fn titles(problems: &[Problem]) -> Vec<String> {
    let title = |problem: &Problem| {
        format!("{} {} {}", problem.severity().label(), problem.kind().label(), problem.subject)
    };
    problems.iter().map(title).collect()
}

#[test]
fn healthy_broker_group_has_no_problem() {
    assert_eq!(after(|_| ()), []);
}

#[test]
fn stopped_node_is_a_warning_and_a_lost_quorum_is_critical() {
    let problems = after(|status| stop(status, 3));
    assert_eq!(titles(&problems), ["warning node_unreachable a-3"]);
    assert!(problems[0].remedy.contains("with node_id 3 and an empty data directory"));

    let problems = after(|status| {
        status.members.push(MemberStatus { node_id: 4, ..status.members[1].clone() });
        own(status, 4).membership = Membership::Learner.into();
        stop(status, 1);
        stop(status, 3);
    });
    let expected =
        ["critical no_leader a", "warning node_unreachable a-1", "warning node_unreachable a-3"];
    assert_eq!(titles(&problems), expected);
    assert!(
        problems[0]
            .summary
            .ends_with("nodes 1, 3 are unreachable, and a majority of 3 voters is needed")
    );
    assert!(problems[0].remedy.contains("raftmq cluster recover"));
    assert!(!problems[1].remedy.contains("empty"), "an empty node cannot join without a quorum");
}

#[test]
fn election_is_critical_only_after_the_contact_with_the_last_leader_has_expired() {
    assert_eq!(titles(&after(|status| stop(status, 2))), ["warning node_unreachable a-2"]);
    let problems = after(|status| {
        stop(status, 2);
        for node_id in [1, 3] {
            own(status, node_id).has_leader_contact = false;
            own(status, node_id).not_ready = "no contact".to_owned();
        }
    });
    assert_eq!(titles(&problems), ["critical no_leader a", "warning node_unreachable a-2"]);
    assert!(problems[0].summary.contains("the others have not elected one yet"));
}

#[test]
fn running_node_that_the_leader_cannot_reach_needs_no_start() {
    let mut status = healthy("a");
    own(&mut status, 3).has_leader_contact = false;
    let cut_off = MemberInfo { node_id: 3, unreachable: true, ..Default::default() };
    let problems = of_broker_group(&status, &[cut_off], false);
    assert_eq!(titles(&problems), ["warning node_unreachable a-3"]);
    assert_eq!(problems[0].remedy, "repair the network between the node and its leader");
}

#[test]
fn lagging_voter_is_a_problem_but_a_learner_or_a_leaving_node_is_not() {
    let lags = |membership: Membership, leaving| {
        titles(&after(|status| {
            status.members[2].leaving = leaving;
            own(status, 3).membership = membership.into();
            own(status, 3).not_ready = "this node has yet to apply 90000 log entries".to_owned();
        }))
    };
    assert_eq!(lags(Membership::Voter, false), ["warning node_not_ready a-3"]);
    assert!(lags(Membership::Learner, false).is_empty());
    assert!(lags(Membership::Voter, true).is_empty());
}

#[test]
fn slow_disk_is_critical_only_if_every_quorum_needs_it() {
    let slow = |status: &mut _| {
        own(status, 1).problems = vec![problem::new(ProblemKind::DiskSlow, "a-1", "")]
    };
    assert_eq!(titles(&after(slow)), ["warning disk_slow a-1"]);
    let problems = after(|status| {
        slow(status);
        stop(status, 3);
    });
    assert_eq!(titles(&problems)[0], "critical writes_stalled a");
}

#[test]
fn absent_node_is_a_problem_if_it_waits_or_is_needed_for_redundancy() {
    let absent = |voter_count, is_waiting| {
        titles(&after(|status| {
            status.members.truncate(voter_count);
            status.voter_count = voter_count as u32;
            status.absent_nodes = vec![AbsentNode { node_id: 4, is_waiting, ..Default::default() }];
        }))
    };
    assert!(absent(3, false).is_empty());
    assert_eq!(absent(3, true), ["warning node_not_member a-4"]);
    assert_eq!(absent(2, false), ["warning node_not_member a-4"]);
}

#[test]
fn node_without_a_membership_keeps_its_own_remedy() {
    let problems = after(|status| {
        status.members.truncate(1);
        status.voter_count = 0;
        let member = &mut status.members[0];
        let removed = problem::new(ProblemKind::NodeNotMember, &member.broker_name, "removed");
        member.status.as_mut().unwrap().problems = vec![removed.with_remedy("stop it")];
    });
    assert_eq!(titles(&problems), ["warning node_not_member a-1"]);
    assert_eq!(problems[0].remedy, "stop it");
}

#[test]
fn majority_in_one_zone_and_empty_leader_zone_are_problems() {
    let in_zones = |zones: [&str; 3]| {
        after(|status| {
            for (node_id, zone) in (1..).zip(zones) {
                own(status, node_id).zone = zone.to_owned();
                own(status, node_id).settings.insert("leader_zone".to_owned(), "x".to_owned());
            }
        })
    };
    assert_eq!(in_zones(["x", "y", "z"]), []);
    assert!(in_zones(["y", "x", "y"])[0].summary.starts_with("zone y has 2 of the 3 voters"));
    assert!(in_zones(["", "", "z"])[0].summary.starts_with("leader_zone of a is x"));
}

#[test]
fn retired_feature_level_holds_retention() {
    let at =
        |rules: &raftmq_state::Rules| titles(&after(|status| status.feature_level = rules.level));
    assert_eq!(at(raftmq_state::Rules::OLDEST), ["warning retention_held a"]);
    assert!(at(raftmq_state::Rules::PREVIOUS).is_empty());
}

#[test]
fn nodes_are_compared() {
    let summary = |change: fn(&mut NodeStatusResponse)| {
        after(|status| change(own(status, 3))).remove(0).summary
    };
    assert_eq!(
        summary(|own| own.version = "0.4.0".to_owned()),
        "the version differs between the nodes of a: 0.3.0 at node 1, node 2; 0.4.0 at node 3"
    );
    assert_eq!(
        summary(|own| own.feature_level = 1),
        "feature_level differs between the nodes of a: 0 at node 1, node 2; 1 at node 3"
    );
    assert_eq!(
        summary(|own| own.settings = [("allow_plaintext".to_owned(), "all".to_owned())].into()),
        "allow_plaintext differs between the nodes of a: all at node 3; none at node 1, node 2"
    );
    assert_eq!(after(|status| own(status, 3).settings.clear()), []);
}

#[test]
fn broker_groups_are_compared() {
    let mut statuses = [healthy("a"), healthy("b")];
    for (status, size) in statuses.iter_mut().zip(["1MiB", "2MiB"]) {
        own(status, 2).settings.insert("segment_size".to_owned(), size.to_owned());
        let balancer = format!("{}-clients:8081", status.broker_group);
        own(status, 2).settings.insert("load_balancer".to_owned(), balancer);
    }
    assert_eq!(comparison::of_broker_groups("c", &statuses), []);
    statuses[0].backup_begun_ms = 1;
    own(&mut statuses[1], 2).version = "0.4.0".to_owned();
    own(&mut statuses[1], 2).settings.insert("allow_plaintext".to_owned(), "all".to_owned());
    let expected =
        ["info versions_differ c", "warning settings_differ c", "warning backup_missing b"];
    assert_eq!(titles(&comparison::of_broker_groups("c", &statuses)), expected);
}

#[test]
fn cluster_lists_a_missing_broker_group_once() {
    let mut status = healthy("a");
    status.problems = vec![problem::broker_group_down("b", "no name server lists a leader")];
    let missing = MissingBrokerGroup { name: "b".to_owned(), reason: "timed out".to_owned() };
    assert_eq!(titles(&of_cluster([&status], &[missing])), ["critical broker_group_down b"]);
}

#[test]
fn certificate_is_a_warning_for_two_weeks_and_then_critical() {
    let kind = |days: u64| {
        certificate_problem("a-1", "it", days * 86_400_000, 0).map(|found| found.kind())
    };
    let expected =
        [None, Some(ProblemKind::CertificateExpiring), Some(ProblemKind::CertificateExpired)];
    assert_eq!([14, 13, 0].map(kind), expected);
}

#[test]
fn only_a_failing_move_is_a_problem() {
    let mut unfinished = TopicMove { topic: "orders".to_owned(), ..Default::default() };
    assert_eq!(clients::check_move(&unfinished), None);
    unfinished.error = "the disk is full".to_owned();
    let problem = clients::check_move(&unfinished).unwrap();
    assert!(problem.remedy.contains("`raftmq topic move orders --cancel`"), "{problem:?}");
}
