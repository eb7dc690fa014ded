//! Builds routes for remoting clients such that a leader failure breaks none of their connections.
//!
//! A remoting client reaches a queue only at the address in its route, which it refreshes every 30
//! seconds. A broker group therefore exposes a fixed number of broker names, independent of its
//! nodes. Each queue belongs permanently to one broker name, and each broker name resolves to a
//! follower as long as at least two followers are reachable. Any node can serve any broker name,
//! because followers forward requests to the leader. `docs/decisions/0017` gives the rationale.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde_json::json;

use crate::raftmq::{GroupRoute, RouteMember, TopicPermission};
use crate::route::{BROKER_NAME_COUNT, queue_count_for_broker};

/// Returns the broker name `<group>.<index>`. It cannot collide with the names in gRPC routes,
/// `<group>-<node id>`, because broker group names contain no dot.
pub fn broker_name(group: &str, broker_index: u32) -> String {
    format!("{group}.{broker_index}")
}

/// Returns the index in a broker name of `group`, or `None` if `text` is not one of the group's
/// broker names.
pub fn parse_broker_name(group: &str, text: &str) -> Option<u32> {
    let number = text.strip_prefix(group)?.strip_prefix('.')?.parse().ok()?;
    (number < BROKER_NAME_COUNT).then_some(number)
}

/// The distance between the ports on which a node serves consecutive broker names. It leaves space
/// for each name's VIP channel at `port - 2`, which older clients can be configured to use.
pub const PORT_STEP: u32 = 3;

/// Returns the address that routes advertise for a broker name.
///
/// Broker names are assigned to reachable followers. If there are fewer than two, the leader is
/// used too: clients cache a route for 30 s, and all sends would fail if the only node in the route
/// stopped.
///
/// The follower with the lowest ID gets the fewest names. It is the first to start an election when
/// the leader fails, so it is the likeliest next leader.
pub fn address(route: &GroupRoute, broker_index: u32) -> String {
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.retain(|member| !member.is_silent && member.node_id != route.leader_id);
    members.sort_by_key(|member| Reverse(member.node_id));
    if members.len() < 2 {
        members.extend(route.leader());
    }
    let member = members.get(broker_index as usize % members.len().max(1));
    member.map_or_else(String::new, |member| address_at(member, broker_index))
}

/// Returns the address at which `member` serves the broker name with the given index.
pub fn address_at(member: &RouteMember, broker_index: u32) -> String {
    match (member.remoting_port, member.client_address.rsplit_once(':')) {
        (0, _) | (_, None) => member.client_address.clone(),
        (port, Some((host, _))) => format!("{host}:{}", port + broker_index * PORT_STEP),
    }
}

/// Encodes the body of a `GET_ROUTEINFO_BY_TOPIC` response (`TopicRouteData` in RocketMQ).
///
/// `groups` lists each broker group with the topic's queue count and permission in that group. If
/// `standard_json` is false, integer keys are unquoted, as older clients expect.
pub fn topic_route_data(
    groups: &[(&GroupRoute, u32, TopicPermission)],
    standard_json: bool,
) -> Vec<u8> {
    let brokers = groups.iter().flat_map(|(route, ..)| brokers(route, standard_json));
    let brokers = brokers.map(|(_, text)| text).collect::<Vec<_>>().join(",");
    let has_writable_group = groups.iter().any(|(route, ..)| !route.is_draining);
    let queues = groups.iter().flat_map(|(route, queue_count, permission)| {
        let permission = if route.is_draining && has_writable_group {
            permission.without_writes()
        } else {
            *permission
        };
        (0..BROKER_NAME_COUNT).map(move |broker_index| {
            let readable = queue_count_for_broker(*queue_count, broker_index);
            json!({
                "brokerName": broker_name(&route.group, broker_index),
                "perm": permission.perm(),
                "readQueueNums": readable,
                "topicSysFlag": 0,
                // A broker name without queues still accepts sends, so that a producer can fail
                // over to it when another broker name is unreachable.
                "writeQueueNums": readable.max(1),
            })
        })
    });
    let queues = queues.collect::<serde_json::Value>();
    format!(r#"{{"brokerDatas":[{brokers}],"filterServerTable":{{}},"queueDatas":{queues}}}"#)
        .into()
}

/// Encodes the body of a `GET_BROKER_CLUSTER_INFO` response (`ClusterInfo` in RocketMQ).
pub fn cluster_info(groups: &[&GroupRoute], standard_json: bool) -> Vec<u8> {
    let brokers = groups.iter().flat_map(|route| brokers(route, standard_json));
    let brokers = brokers.map(|(name, text)| format!("{}:{text}", json!(name)));
    let mut clusters = BTreeMap::<&str, Vec<String>>::new();
    for route in groups {
        let names = (0..BROKER_NAME_COUNT).map(|index| broker_name(&route.group, index));
        clusters.entry(&route.cluster).or_default().extend(names);
    }
    let (brokers, clusters) = (brokers.collect::<Vec<_>>().join(","), json!(clusters));
    format!(r#"{{"brokerAddrTable":{{{brokers}}},"clusterAddrTable":{clusters}}}"#).into()
}

/// Returns each broker name of a broker group with its JSON description (`BrokerData` in RocketMQ).
fn brokers(route: &GroupRoute, standard_json: bool) -> impl Iterator<Item = (String, String)> {
    (0..BROKER_NAME_COUNT).map(move |broker_index| {
        let key = if standard_json { r#""0""# } else { "0" };
        let (address, cluster) = (json!(address(route, broker_index)), json!(route.cluster));
        let name = broker_name(&route.group, broker_index);
        // Some clients parse this by splitting at commas and colons, so it must not contain spaces.
        let text = format!(
            r#"{{"brokerAddrs":{{{key}:{address}}},"brokerName":{},"cluster":{cluster},"enableActingMaster":false}}"#,
            json!(name)
        );
        (name, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::QueueId;
    use crate::route::RemotingQueue;

    fn route(leader_id: u64, unreachable: &[u64]) -> GroupRoute {
        let member = |node_id| RouteMember {
            node_id,
            client_address: format!("10.0.0.{node_id}:8081"),
            remoting_port: 1,
            is_silent: unreachable.contains(&node_id),
            ..Default::default()
        };
        let members = [1, 2, 3].map(member).to_vec();
        GroupRoute {
            cluster: "c".into(),
            group: "g".into(),
            leader_id,
            members,
            ..Default::default()
        }
    }

    #[test]
    fn broker_names_prefer_followers_and_span_two_live_nodes() {
        let addresses =
            |route: GroupRoute| [0, 1, 2].map(|broker_index| address(&route, broker_index));
        assert_eq!(addresses(route(1, &[])), ["10.0.0.3:1", "10.0.0.2:4", "10.0.0.3:7"]);
        assert_eq!(addresses(route(1, &[2])), ["10.0.0.3:1", "10.0.0.1:4", "10.0.0.3:7"]);
        assert_eq!(addresses(route(1, &[2, 3])), ["10.0.0.1:1", "10.0.0.1:4", "10.0.0.1:7"]);
    }

    #[test]
    fn likely_next_leader_of_five_nodes_gets_no_broker_name() {
        let mut route = route(1, &[]);
        for node_id in [4, 5] {
            let client_address = format!("10.0.0.{node_id}:8081");
            route.members.push(RouteMember { node_id, client_address, ..Default::default() });
        }
        let addresses = [0, 1, 2].map(|broker_index| address(&route, broker_index));
        assert_eq!(addresses, ["10.0.0.5:8081", "10.0.0.4:8081", "10.0.0.3:7"]);
    }

    #[test]
    fn each_queue_maps_to_a_fixed_broker_name() {
        assert!(
            QueueId::all().take(20).all(|id| RemotingQueue::from_queue_id(id).queue_id() == id)
        );
        assert_eq!(RemotingQueue { broker_index: 1, id: 2 }.queue_id(), QueueId(7));
        let within = |queue_count| {
            [0, 1, 2].map(|broker_index| {
                RemotingQueue { broker_index, id: 2 }.queue_id_within(queue_count).get()
            })
        };
        assert_eq!([within(9), within(8), within(2)], [[6, 7, 8], [6, 7, 2], [0, 1, 0]]);
        assert_eq!(parse_broker_name("g", &broker_name("g", 2)), Some(2));
        assert_eq!([parse_broker_name("g", "g.3"), parse_broker_name("g", "g-1")], [None, None]);
    }

    #[test]
    fn draining_group_is_read_only_unless_it_is_the_only_group() {
        let (drained, other) = (GroupRoute { is_draining: true, ..route(1, &[]) }, route(1, &[]));
        let permissions = |groups: &[&GroupRoute], permission| {
            let groups: Vec<_> = groups.iter().map(|route| (*route, 3, permission)).collect();
            let parsed: serde_json::Value =
                serde_json::from_slice(&topic_route_data(&groups, true)).unwrap();
            let queues = parsed["queueDatas"].as_array().unwrap().iter();
            queues.filter_map(|queue| queue["perm"].as_u64()).collect::<Vec<_>>()
        };
        assert_eq!(permissions(&[&drained], TopicPermission::ReadWrite), [6, 6, 6]);
        let both = [&drained, &other];
        assert_eq!(permissions(&both, TopicPermission::ReadWrite), [4, 4, 4, 6, 6, 6]);
        assert_eq!(permissions(&both, TopicPermission::WriteOnly), [0, 0, 0, 2, 2, 2]);
    }

    #[test]
    fn route_json_matches_the_client_format() {
        let (route, text) = (route(1, &[]), |json| String::from_utf8(json).unwrap());
        let topic = text(topic_route_data(&[(&route, 1, TopicPermission::ReadWrite)], false));
        let broker = r#"{"brokerAddrs":{0:"10.0.0.3:1"},"brokerName":"g.0","cluster":"c","enableActingMaster":false}"#;
        assert!(topic.starts_with(&format!(r#"{{"brokerDatas":[{broker},"#)), "{topic}");
        let queues = r#"{"brokerName":"g.1","perm":6,"readQueueNums":0,"topicSysFlag":0,"writeQueueNums":1}"#;
        assert!(topic.contains(queues), "{topic}");
        let clusters = text(cluster_info(&[&route], true));
        let parsed: serde_json::Value = serde_json::from_str(&clusters).unwrap();
        assert_eq!(parsed["clusterAddrTable"]["c"], json!(["g.0", "g.1", "g.2"]));
        assert_eq!(parsed["brokerAddrTable"]["g.1"]["brokerAddrs"]["0"], "10.0.0.2:4");
    }
}
