//! Tests of the problems that `raftmq doctor` derives from observations.

use raftmq_client::RpcError;
use raftmq_proto::raftmq::node_status_response::Membership;
use raftmq_proto::raftmq::{
    ClusterStatusResponse, GroupRoute, MemberStatus, MissingBrokerGroup, MissingTopic,
    NodeStatusResponse, RaftRole,
};

use super::*;

const NOW_MS: u64 = 1_770_000_000_000;

/// Returns the observations of a healthy broker group of three nodes.
fn healthy() -> Observations {
    let member = |node_id: u64| MemberStatus {
        node_id,
        broker_name: format!("broker-a-{node_id}"),
        peer_address: format!("10.0.0.{node_id}:8082"),
        status: Some(NodeStatusResponse {
            node_id,
            role: if node_id == 2 { RaftRole::Leader } else { RaftRole::Follower }.into(),
            membership: Membership::Voter.into(),
            client_address: format!("10.0.0.{node_id}:8081"),
            clock_ms: NOW_MS + 10 * node_id,
            ..NodeStatusResponse::default()
        }),
        ..MemberStatus::default()
    };
    let advertised = |node_id: u64| AdvertisedAddress {
        broker: format!("broker-a-{node_id}"),
        address: format!("10.0.0.{node_id}:8081"),
        is_remoting: false,
        error: None,
    };
    let route = GroupRoute { broker_group: "broker-a".to_owned(), ..GroupRoute::default() };
    let broker_group = ClusterStatusResponse {
        broker_group: "broker-a".to_owned(),
        members: (1..=3).map(member).collect(),
        voter_count: 3,
        ..ClusterStatusResponse::default()
    };
    let endpoints = vec![endpoint("ns:8081", Ok(Some(vec![route])))];
    Observations {
        topology: Topology { endpoints, broker_groups: vec![broker_group], missing: Vec::new() },
        advertised: (1..=3).map(advertised).collect(),
        requested_ms: NOW_MS,
        responded_ms: NOW_MS + 50,
        ..Observations::default()
    }
}

fn connect_error(address: &str, cause: &str) -> RpcError {
    RpcError::Connect {
        address: address.to_owned(),
        cause: ConnectError::Unreachable(cause.to_owned()),
    }
}

fn endpoint(address: &str, response: Result<Option<Vec<GroupRoute>>, RpcError>) -> Endpoint {
    Endpoint {
        address: address.to_owned(),
        response,
        expired_groups: Vec::new(),
        missing_topics: Vec::new(),
    }
}

fn status(observations: &mut Observations, node_id: usize) -> &mut NodeStatusResponse {
    observations.topology.broker_groups[0].members[node_id - 1].status.as_mut().unwrap()
}

/// Returns the problems found after applying `change` to the healthy observations.
fn problems_after(change: impl Fn(&mut Observations)) -> Vec<String> {
    let mut observations = healthy();
    change(&mut observations);
    problems(&observations).into_iter().map(|problem| problem.summary).collect()
}

#[test]
fn healthy_cluster_has_no_problem() {
    assert_eq!(problems(&healthy()), []);
}

#[test]
fn unreachable_node_is_reported_once() {
    let problems = problems_after(|observations| {
        let member = &mut observations.topology.broker_groups[0].members[2];
        member.status = None;
        member.unreachable = "connection refused".to_owned();
        observations.advertised[2].error =
            Some(ConnectError::Unreachable("connection refused".to_owned()));
        let reported = problem::new(ProblemKind::NodeUnreachable, "broker-a-3", "from the servers");
        observations.topology.broker_groups[0].problems.push(reported);
    });
    assert_eq!(problems, ["from the servers"]);
}

#[test]
fn certificate_error_suggests_the_certificate_remedy() {
    let mut observations = healthy();
    let expired = ConnectError::ServerCertificate("expired".to_owned());
    observations.topology.endpoints[0].response =
        Err(RpcError::Connect { address: "ns:8081".to_owned(), cause: expired.clone() });
    observations.advertised[0].error = Some(expired);
    let remedies: Vec<_> =
        problems(&observations).into_iter().map(|problem| problem.remedy).collect();
    assert_eq!(remedies, [crate::failure::CERTIFICATE_HINT; 2]);
}

#[test]
fn removed_node_that_a_route_still_lists_is_ignored() {
    let problems = problems_after(|observations| {
        observations.topology.broker_groups[0].members.remove(0);
        observations.advertised[0].error =
            Some(ConnectError::Unreachable("connection refused".to_owned()));
    });
    assert!(problems.is_empty(), "{problems:?}");
}

#[test]
fn fully_unreachable_group_is_reported() {
    let problems = problems_after(|observations| {
        // broker-a is not reported, because it still has a route and its nodes respond.
        observations.topology.endpoints[0].expired_groups =
            ["broker-a", "broker-b"].map(str::to_owned).into();
    });
    let expected =
        "broker group broker-b is unavailable: name servers no longer receive its heartbeats";
    assert_eq!(problems, [expected]);
}

#[test]
fn clusters_that_share_a_name_server_and_a_topic_are_found() {
    let problems = |topics: [&str; 2]| {
        problems_after(|observations| {
            let route = |broker_group: &str, cluster: &str, topic: &str| GroupRoute {
                broker_group: broker_group.to_owned(),
                cluster: cluster.to_owned(),
                topics: vec![raftmq_proto::raftmq::RouteTopic {
                    name: topic.to_owned(),
                    ..raftmq_proto::raftmq::RouteTopic::default()
                }],
                ..GroupRoute::default()
            };
            let routes =
                vec![route("broker-a", "live", topics[0]), route("broker-b", "test", topics[1])];
            observations.topology.endpoints[0].response = Ok(Some(routes));
        })
    };
    let found = problems(["orders", "orders"]);
    assert!(found[0].contains("the clusters live and test, and each has a topic orders"));
    assert!(problems(["orders", "logs"]).is_empty());
}

#[test]
fn addresses_that_clients_cannot_use_are_found() {
    let problems = problems_after(|observations| {
        observations.advertised[0].error = Some(ConnectError::Unreachable("timed out".to_owned()))
    });
    assert_eq!(
        problems,
        ["broker-a-1 directs clients to 10.0.0.1:8081, which is unreachable: timed out"]
    );
    let problems = problems_after(|observations| {
        observations.advertised[0].address = "127.0.0.1:8081".to_owned();
        status(observations, 1).client_address = "127.0.0.1:8081".to_owned();
    });
    assert_eq!(problems, ["broker-a-1 advertises the loopback address 127.0.0.1:8081 to clients"]);
    let problems = problems_after(|observations| {
        observations.advertised[0].address = "10.0.0.3:8081".to_owned()
    });
    assert_eq!(
        problems,
        ["broker-a-1 and broker-a-3 advertise the same address to clients, 10.0.0.3:8081"]
    );
}

#[test]
fn unreachable_load_balancer_is_found_unless_its_broker_group_is_down() {
    let add_unreachable = |observations: &mut Observations, broker_group: &str| {
        observations.load_balancers.push(AdvertisedAddress {
            broker: broker_group.to_owned(),
            address: "mq:8081".to_owned(),
            is_remoting: false,
            error: Some(ConnectError::Unreachable("timed out".to_owned())),
        });
    };
    let problems = problems_after(|observations| add_unreachable(observations, "broker-a"));
    assert_eq!(problems, ["the load balancer of broker-a, mq:8081, is unreachable: timed out"]);

    let problems = problems_after(|observations| {
        add_unreachable(observations, "broker-b");
        let down = MissingBrokerGroup { name: "broker-b".to_owned(), reason: String::new() };
        observations.topology.missing.push(down);
    });
    assert!(!problems.iter().any(|problem| problem.contains("load balancer")), "{problems:?}");
}

#[test]
fn load_balancer_in_front_of_all_nodes_is_accepted() {
    let all_at = |address: &str| {
        problems_after(|observations| {
            for advertised in &mut observations.advertised {
                advertised.address = address.to_owned();
            }
        })
    };
    assert!(all_at("mq.example.com:8081").is_empty());
    // All nodes advertise the address of node 1, as if its configuration had been copied.
    assert_eq!(all_at("10.0.0.1:8081").len(), 1);
}

#[test]
fn certificates_and_clocks_are_checked_via_client_ports() {
    let problems = problems_after(|observations| {
        let server = |address: &str, days: u64, ahead_ms: u64| ServerInfo {
            address: address.to_owned(),
            certificate_expiry_ms: Some(NOW_MS + days * 86_400_000),
            clock_ms: Some(NOW_MS + ahead_ms),
        };
        observations.topology.broker_groups.clear();
        observations.servers = vec![server("ns:8081", 13, 0), server("b:8081", 15, 60_050)];
    });
    assert_eq!(problems.len(), 2, "{problems:?}");
    assert!(problems[0].contains("b:8081 is 60.0 s ahead"), "{problems:?}");
    assert!(problems[1].contains("server at ns:8081 expires in 312h"), "{problems:?}");
}

#[test]
fn node_clock_skew_is_distinguished_from_local_skew() {
    let problems = problems_after(|observations| status(observations, 1).clock_ms += 60_000);
    assert_eq!(problems, ["the clock of broker-a-1 is 60.0 s ahead of this machine's clock"]);
    let problems = problems_after(|observations| {
        observations.requested_ms += 60_000;
        observations.responded_ms += 60_000;
    });
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].starts_with("the clock of this machine is 60.0 s off"), "{problems:?}");
    // Local clock skew is also detected with two single-node broker groups.
    let problems = problems_after(|observations| {
        observations.requested_ms += 60_000;
        observations.responded_ms += 60_000;
        observations.topology.broker_groups[0].members.truncate(1);
        observations.topology.broker_groups.push(observations.topology.broker_groups[0].clone());
    });
    let local = problems.iter().filter(|problem| problem.starts_with("the clock of this machine"));
    assert_eq!(local.count(), 1, "{problems:?}");
}

#[test]
fn name_servers_are_checked() {
    let problems = problems_after(|observations| {
        observations.topology.endpoints.push(endpoint("n2:1", Ok(Some(vec![]))));
        observations.topology.endpoints.push(endpoint("n3:1", Err(connect_error("n3:1", "no"))));
    });
    assert_eq!(
        problems,
        [
            "name server n2:1 knows no broker group",
            "no name server or broker is reachable at n3:1: no"
        ]
    );
}

#[test]
fn missing_topics_of_a_name_server_are_listed_by_frequency() {
    let missing = |name: &str, requests| MissingTopic { name: name.to_owned(), requests };
    let problems = problems_after(|observations| {
        observations.topology.endpoints[0].missing_topics =
            vec![missing("a", 1), missing("ordres", 4)];
    });
    assert_eq!(
        problems,
        ["clients request topics that do not exist: ordres (requests: 4), a (requests: 1)"]
    );
}
