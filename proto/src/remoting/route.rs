//! Routes for classic clients, so that a leader's death breaks none of their connections.
//!
//! A classic client belongs to a queue as long as its route says so, and asks for routes every 30 s. So a group of nodes
//! has a fixed number of broker names, whatever its nodes are: a queue belongs to one name forever, and the address of
//! a name is that of a follower that lives, while there are two. Any node serves any name. The reasons are in
//! `docs/decisions/0017`.

use std::cmp::Reverse;

use serde_json::json;

use crate::raftmq::GroupRoute;
use crate::raftmq::RouteMember;
use crate::route::BROKER_NAMES;
use crate::route::queues_of;

/// What clients may do with a queue.
const READ: u32 = 4;
const READ_AND_WRITE: u32 = 6;

/// `<group>.<number>`. No node has such a name, since names of groups have no dot.
pub fn broker_name(group: &str, name: u32) -> String {
    format!("{group}.{name}")
}

/// The number in a broker name of `group`.
pub fn parse_broker_name(group: &str, text: &str) -> Option<u32> {
    let number = text.strip_prefix(group)?.strip_prefix('.')?.parse().ok()?;
    (number < BROKER_NAMES).then_some(number)
}

/// How far apart the ports of two broker names are: the one below the port but one of each is that of its "VIP channel",
/// which older clients may be told to use.
pub const PORT_STEP: u32 = 3;

/// The address of a broker name: a follower's, while there is one that the leader hears of. If there is only one, the
/// leader has a name, too: clients keep a route for 30 s, and no send would succeed when the only node in it stops.
///
/// The follower with the lowest id has the fewest names: it is the first to stand for election when the leader dies.
pub fn address(route: &GroupRoute, name: u32) -> String {
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.retain(|member| !member.is_silent && member.node_id != route.leader_id);
    members.sort_by_key(|member| Reverse(member.node_id));
    if members.len() < 2 {
        members.extend(route.members.iter().find(|member| member.node_id == route.leader_id));
    }
    let member = members.get(name as usize % members.len().max(1));
    member.map_or_else(String::new, |member| address_at(member, name))
}

/// Where a node takes the clients of a broker name.
pub fn address_at(member: &RouteMember, name: u32) -> String {
    match (member.remoting_port, member.client_address.rsplit_once(':')) {
        (0, _) | (_, None) => member.client_address.clone(),
        (port, Some((host, _))) => format!("{host}:{}", port + name * PORT_STEP),
    }
}

/// The answer to a question for the route of a topic, with how many queues it has in each group.
///
/// `standard`: the client reads JSON in which every key is a text.
pub fn topic(groups: &[(&GroupRoute, u32)], standard: bool) -> Vec<u8> {
    let brokers = groups.iter().flat_map(|(route, _)| brokers(route, standard));
    let brokers = Vec::from_iter(brokers.map(|(_, text)| text)).join(",");
    let is_elsewhere = groups.iter().any(|(route, _)| !route.is_draining);
    let queues = groups.iter().flat_map(|(route, queue_count)| {
        let permission = if route.is_draining && is_elsewhere { READ } else { READ_AND_WRITE };
        (0..BROKER_NAMES).map(move |name| {
            let readable = queues_of(*queue_count, name);
            json!({
                "brokerName": broker_name(&route.group, name),
                "perm": permission,
                "readQueueNums": readable,
                "topicSysFlag": 0,
                // A name without a queue of its own takes messages for others: a send finds another name when one
                // is away.
                "writeQueueNums": readable.max(1),
            })
        })
    });
    let queues = serde_json::Value::from_iter(queues);
    format!(r#"{{"brokerDatas":[{brokers}],"filterServerTable":{{}},"queueDatas":{queues}}}"#)
        .into()
}

/// The answer to a question for all brokers.
pub fn clusters(groups: &[&GroupRoute], standard: bool) -> Vec<u8> {
    let brokers = groups.iter().flat_map(|route| brokers(route, standard));
    let brokers = brokers.map(|(name, text)| format!("{}:{text}", json!(name)));
    let mut clusters = serde_json::Map::new();
    for route in groups {
        let names = clusters.entry(route.cluster.clone()).or_insert_with(|| json!([]));
        if let Some(names) = names.as_array_mut() {
            names.extend((0..BROKER_NAMES).map(|name| json!(broker_name(&route.group, name))));
        }
    }
    let (brokers, clusters) = (Vec::from_iter(brokers).join(","), json!(clusters));
    format!(r#"{{"brokerAddrTable":{{{brokers}}},"clusterAddrTable":{clusters}}}"#).into()
}

/// The broker names of a group, each with its description.
fn brokers(route: &GroupRoute, standard: bool) -> impl Iterator<Item = (String, String)> {
    (0..BROKER_NAMES).map(move |name| {
        let key = if standard { r#""0""# } else { "0" };
        let (address, cluster) = (json!(address(route, name)), json!(route.cluster));
        let name = broker_name(&route.group, name);
        // Some clients take it apart at commas and colons: no blanks.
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
    use crate::route::ClientQueue;

    fn route(leader_id: u64, silent: &[u64]) -> GroupRoute {
        let member = |node_id| RouteMember {
            node_id,
            client_address: format!("10.0.0.{node_id}:8081"),
            remoting_port: 1,
            is_silent: silent.contains(&node_id),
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
    fn a_name_is_at_a_follower_and_all_names_are_at_two_nodes_that_live() {
        let addresses = |route: GroupRoute| [0, 1, 2].map(|name| address(&route, name));
        assert_eq!(addresses(route(1, &[])), ["10.0.0.3:1", "10.0.0.2:4", "10.0.0.3:7"]);
        assert_eq!(addresses(route(1, &[2])), ["10.0.0.3:1", "10.0.0.1:4", "10.0.0.3:7"]);
        assert_eq!(addresses(route(1, &[2, 3])), ["10.0.0.1:1", "10.0.0.1:4", "10.0.0.1:7"]);
    }

    #[test]
    fn of_five_nodes_the_likely_next_leader_has_no_name() {
        let mut route = route(1, &[]);
        for node_id in [4, 5] {
            let client_address = format!("10.0.0.{node_id}:8081");
            route.members.push(RouteMember { node_id, client_address, ..Default::default() });
        }
        let addresses = [0, 1, 2].map(|name| address(&route, name));
        assert_eq!(addresses, ["10.0.0.5:8081", "10.0.0.4:8081", "10.0.0.3:7"]);
    }

    #[test]
    fn every_queue_has_one_name_for_ever() {
        assert!((0..20).all(|number| ClientQueue::of(number).number() == number));
        assert_eq!(ClientQueue { name: 1, id: 2 }.number(), 7);
        let within = |queue_count| {
            [0, 1, 2].map(|name| ClientQueue { name, id: 2 }.number_within(queue_count))
        };
        assert_eq!([within(9), within(8), within(2)], [[6, 7, 8], [6, 7, 2], [0, 1, 0]]);
        assert_eq!(parse_broker_name("g", &broker_name("g", 2)), Some(2));
        assert_eq!([parse_broker_name("g", "g.3"), parse_broker_name("g", "g-1")], [None, None]);
    }

    #[test]
    fn producers_leave_a_group_that_is_drained_unless_it_is_the_only_one() {
        let (drained, other) = (GroupRoute { is_draining: true, ..route(1, &[]) }, route(1, &[]));
        let permissions = |groups: &[(&GroupRoute, u32)]| {
            let parsed: serde_json::Value = serde_json::from_slice(&topic(groups, true)).unwrap();
            let queues = parsed["queueDatas"].as_array().unwrap().iter();
            Vec::from_iter(queues.filter_map(|queue| queue["perm"].as_u64()))
        };
        assert_eq!(permissions(&[(&drained, 3)]), [6, 6, 6]);
        assert_eq!(permissions(&[(&drained, 3), (&other, 3)]), [4, 4, 4, 6, 6, 6]);
    }

    #[test]
    fn routes_are_json_as_clients_read_it() {
        let (route, text) = (route(1, &[]), |json| String::from_utf8(json).unwrap());
        let topic = text(topic(&[(&route, 1)], false));
        let broker = r#"{"brokerAddrs":{0:"10.0.0.3:1"},"brokerName":"g.0","cluster":"c","enableActingMaster":false}"#;
        assert!(topic.starts_with(&format!(r#"{{"brokerDatas":[{broker},"#)), "{topic}");
        let queues = r#"{"brokerName":"g.1","perm":6,"readQueueNums":0,"topicSysFlag":0,"writeQueueNums":1}"#;
        assert!(topic.contains(queues), "{topic}");
        let clusters = text(clusters(&[&route], true));
        let parsed: serde_json::Value = serde_json::from_str(&clusters).unwrap();
        assert_eq!(parsed["clusterAddrTable"]["c"], json!(["g.0", "g.1", "g.2"]));
        assert_eq!(parsed["brokerAddrTable"]["g.1"]["brokerAddrs"]["0"], "10.0.0.2:4");
    }
}
