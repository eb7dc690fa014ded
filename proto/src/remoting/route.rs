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

use crate::names;
use crate::raftmq::{GroupRoute, RouteMember, RouteTopic, TopicPermission};
use crate::route::{
    BROKER_NAME_COUNT, TEMPLATE_QUEUES, auto_created_topic, queue_count_for_broker,
};

/// The broker ID of the address that accepts sends (`MixAll.MASTER_ID` in RocketMQ).
const MASTER_ID: u32 = 0;
const SLAVE_ID: u32 = 1;
/// The broker name of the entries that make a consumer fetch the route again. It has no queues.
const REFRESH_BROKER: &str = "route-refresh";
/// The number of such entries per entry with an address. With 2, a rebalance fetches the route with
/// a probability of 2/3, but skips the topic with a probability of 4/9, because it picks once more
/// from the new route.
const REFRESH_ENTRIES_PER_BROKER: usize = 2;
/// The address that is listed for an unreachable broker group. A connection to the group's last
/// address could block for the whole send timeout. Port 4 and its VIP channel, 2, are unassigned.
const REFUSING_ADDRESS: &str = "127.0.0.1:4";

/// Returns the broker name `<group>.<index>`. It cannot collide with the names in gRPC routes,
/// `<group>-<node id>`, because broker group names contain no dot.
pub fn broker_name(group: &str, broker_index: u32) -> String {
    format!("{group}.{broker_index}")
}

/// Returns the broker group in a broker name of the form `<group>.<index>`. A name without a dot is
/// returned unchanged.
pub fn broker_group(broker_name: &str) -> &str {
    broker_name.rsplit_once('.').map_or(broker_name, |(group, _)| group)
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
///
/// With `remoting_route = "leader"`, the leader gets all names as long as it is known.
pub fn address(route: &GroupRoute, broker_index: u32) -> String {
    if route.routes_remoting_to_leader
        && let Some(leader) = route.leader()
    {
        return address_at(leader, broker_index);
    }
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.retain(|member| !member.is_unavailable && member.node_id != route.leader_id);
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

/// The queues that one broker group has of a topic.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Placement<'a> {
    /// The broker group.
    pub route: &'a GroupRoute,
    /// The number of queues across all broker names of the group.
    pub queue_count: u32,
    /// The topic's permission in the group.
    pub permission: TopicPermission,
    /// Whether the group's route has expired. Producers keep its queues in their list, because a
    /// queue selector would map keys to other queues if the list became shorter.
    pub is_unreachable: bool,
}

impl<'a> Placement<'a> {
    /// Returns the placement of `topic` in a reachable group.
    pub fn new(route: &'a GroupRoute, topic: &RouteTopic) -> Self {
        let queue_count = topic.queue_count;
        let permission = topic.permission();
        Self { route, queue_count, permission, is_unreachable: false }
    }

    /// Returns the placement that the group reports for `topic` although it has no such topic, or
    /// `None` if the topic has no route in this group unless it exists.
    ///
    /// - Clients need routes for retry, trace and reply topics before their first use.
    /// - A producer sends to a missing topic through the route of the template topic.
    /// - `MQAdminImpl.createTopic` finds brokers by the route of that topic or of the cluster's name.
    pub fn implied(route: &'a GroupRoute, topic: &str) -> Option<Self> {
        let implied = Self::new(route, &auto_created_topic(topic));
        if topic == names::TEMPLATE_TOPIC {
            route.auto_create_topics.then_some(Self { queue_count: TEMPLATE_QUEUES, ..implied })
        } else {
            (topic == route.cluster || names::is_routable_before_creation(topic)).then_some(implied)
        }
    }
}

/// The variant of a route that suits one client. [`super::requester`] selects it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteFormat {
    /// Whether integer keys are quoted. Older clients expect them unquoted.
    pub standard_json: bool,
    /// Whether the client is the Go client, which ignores `orderTopicConf` and reads `null` as an
    /// address (`TopicRouteData.decode` in its `internal/route.go`).
    pub is_go: bool,
    /// Whether to add brokers without an address, which make a rebalance fetch the route again.
    pub has_refresh_entries: bool,
    /// Whether to list the brokers of unreachable groups, at an address that refuses connections.
    /// The Java client retries an asynchronous send after a refused connection, but not after a
    /// missing address. The admin tools fail at any broker that refuses connections.
    pub has_unreachable_brokers: bool,
}

/// Encodes the body of a `GET_ROUTEINFO_BY_TOPIC` response (`TopicRouteData` in RocketMQ).
///
/// The queues of several broker groups alternate by broker name. A producer retries a failed send
/// at the next broker name in its list, which then belongs to another group. The Java client sorts
/// `queueDatas` by name, so `orderTopicConf` repeats the writable queues in the intended order.
pub fn topic_route_data(placements: &[Placement<'_>], format: RouteFormat) -> Vec<u8> {
    let permission = |placement: &Placement<'_>| match placement.permission {
        permission if placement.is_unreachable => permission.without_reads(),
        permission => permission,
    };
    let mut queues = Vec::new();
    let mut send_order = Vec::new();
    for broker_index in 0..BROKER_NAME_COUNT {
        for placement in placements {
            let name = broker_name(&placement.route.broker_group, broker_index);
            let readable = queue_count_for_broker(placement.queue_count, broker_index);
            // A broker name without queues still accepts sends, so that a producer can fail over to
            // it when another broker name is unreachable.
            let writable = readable.max(1);
            if permission(placement).is_writable() {
                send_order.push(format!("{name}:{writable}"));
            }
            if format.is_go || !placement.is_unreachable {
                queues.push(json!({
                    "brokerName": name,
                    "perm": permission(placement).perm(),
                    "readQueueNums": readable,
                    "topicSysFlag": 0,
                    "writeQueueNums": writable,
                }));
            }
        }
    }
    let order = if send_order.len() > BROKER_NAME_COUNT as usize {
        format!(r#""orderTopicConf":{},"#, json!(send_order.join(";")))
    } else {
        String::new()
    };
    let brokers = route_brokers(placements, format).join(",");
    let queues = json!(queues);
    format!(
        r#"{{"brokerDatas":[{brokers}],"filterServerTable":{{}},{order}"queueDatas":{queues}}}"#
    )
    .into()
}

/// Returns the elements of a route's `brokerDatas`.
fn route_brokers(placements: &[Placement<'_>], format: RouteFormat) -> Vec<String> {
    let standard_json = format.standard_json;
    let mut texts = Vec::new();
    for &Placement { route, is_unreachable, .. } in placements {
        if !is_unreachable {
            texts.extend(brokers(route, standard_json).map(|(_, text)| text));
        } else if format.has_unreachable_brokers {
            let refusing = address_entry(MASTER_ID, Some(REFUSING_ADDRESS), standard_json);
            let names = (0..BROKER_NAME_COUNT).map(|index| broker_name(&route.broker_group, index));
            texts.extend(names.map(|name| broker_data(&route.cluster, &name, &refusing)));
        }
    }
    let reachable = placements.iter().find(|placement| !placement.is_unreachable);
    if format.has_refresh_entries
        && let Some(Placement { route, .. }) = reachable
    {
        let entry = |address: &str| broker_data(&route.cluster, REFRESH_BROKER, address);
        let no_address =
            if format.is_go { String::new() } else { address_entry(SLAVE_ID, None, standard_json) };
        texts.extend(vec![entry(&no_address); REFRESH_ENTRIES_PER_BROKER * (texts.len() + 1)]);
        // A client's address table keeps the last entry of each name. That entry needs an address,
        // because Java 5 dereferences all of them on each connect (`onChannelActive`).
        texts.push(entry(&address_entry(SLAVE_ID, Some(&address(route, 0)), standard_json)));
    }
    texts
}

/// Encodes the body of a `GET_BROKER_CLUSTER_INFO` response (`ClusterInfo` in RocketMQ).
pub fn cluster_info(groups: &[&GroupRoute], standard_json: bool) -> Vec<u8> {
    let brokers = groups.iter().flat_map(|route| brokers(route, standard_json));
    let brokers = brokers.map(|(name, text)| format!("{}:{text}", json!(name)));
    let mut clusters = BTreeMap::<&str, Vec<String>>::new();
    for route in groups {
        let names = (0..BROKER_NAME_COUNT).map(|index| broker_name(&route.broker_group, index));
        clusters.entry(&route.cluster).or_default().extend(names);
    }
    let brokers = brokers.collect::<Vec<_>>().join(",");
    let clusters = json!(clusters);
    format!(r#"{{"brokerAddrTable":{{{brokers}}},"clusterAddrTable":{clusters}}}"#).into()
}

/// Returns each broker name of a broker group with its JSON description (`BrokerData` in RocketMQ).
fn brokers(route: &GroupRoute, standard_json: bool) -> impl Iterator<Item = (String, String)> {
    (0..BROKER_NAME_COUNT).map(move |broker_index| {
        let name = broker_name(&route.broker_group, broker_index);
        let master = address_entry(MASTER_ID, Some(&address(route, broker_index)), standard_json);
        let text = broker_data(&route.cluster, &name, &master);
        (name, text)
    })
}

/// Encodes a `BrokerData` whose address map has the content `addresses`.
fn broker_data(cluster: &str, name: &str, addresses: &str) -> String {
    let cluster = json!(cluster);
    let name = json!(name);
    // Some clients parse this by splitting at commas and colons, so it must not contain spaces.
    format!(
        r#"{{"brokerAddrs":{{{addresses}}},"brokerName":{name},"cluster":{cluster},"enableActingMaster":false}}"#
    )
}

/// Encodes one entry of an address map.
fn address_entry(broker_id: u32, address: Option<&str>, standard_json: bool) -> String {
    let quote = if standard_json { "\"" } else { "" };
    format!("{quote}{broker_id}{quote}:{}", json!(address))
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
            is_unavailable: unreachable.contains(&node_id),
            ..Default::default()
        };
        let members = [1, 2, 3].map(member).to_vec();
        GroupRoute {
            cluster: "c".into(),
            broker_group: "g".into(),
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

    fn placement(route: &GroupRoute, queue_count: u32) -> Placement<'_> {
        Placement { queue_count, ..Placement::new(route, &auto_created_topic("t")) }
    }

    fn parsed(placements: &[Placement<'_>], format: RouteFormat) -> serde_json::Value {
        let format = RouteFormat { standard_json: true, ..format };
        serde_json::from_slice(&topic_route_data(placements, format)).unwrap()
    }

    /// Returns one field of each element of a list.
    fn column(list: &serde_json::Value, field: &str) -> serde_json::Value {
        list.as_array().unwrap().iter().map(|element| element[field].clone()).collect()
    }

    #[test]
    fn draining_group_keeps_the_permission_of_its_topics() {
        let drained = GroupRoute { is_draining: true, ..route(1, &[]) };
        let other = route(1, &[]);
        let permissions = |groups: &[&GroupRoute], permission: TopicPermission| {
            let placements =
                groups.iter().map(|route| Placement { permission, ..placement(route, 3) });
            let route = parsed(&placements.collect::<Vec<_>>(), RouteFormat::default());
            // Producers would send to every queue in this field, whatever its permission.
            let has_order = groups.len() > 1 && permission.is_writable();
            assert_eq!(route["orderTopicConf"].is_string(), has_order, "{route}");
            column(&route["queueDatas"], "perm")
        };
        assert_eq!(permissions(&[&drained], TopicPermission::ReadWrite), json!([6, 6, 6]));
        let both = [&drained, &other];
        assert_eq!(permissions(&both, TopicPermission::ReadWrite), json!([6, 6, 6, 6, 6, 6]));
        assert_eq!(permissions(&both, TopicPermission::ReadOnly), json!([4, 4, 4, 4, 4, 4]));
        assert_eq!(permissions(&both, TopicPermission::WriteOnly), json!([2, 2, 2, 2, 2, 2]));
    }

    #[test]
    fn send_order_alternates_groups_and_survives_an_outage() {
        let g = route(1, &[]);
        let h = GroupRoute { broker_group: "h".into(), ..route(1, &[]) };
        let healthy = [placement(&g, 8), placement(&h, 8)];
        let outage = [healthy[0], Placement { is_unreachable: true, ..healthy[1] }];
        let go = RouteFormat { is_go: true, has_unreachable_brokers: true, ..Default::default() };
        for placements in [healthy, outage] {
            let java = parsed(&placements, RouteFormat::default());
            assert_eq!(java["orderTopicConf"], "g.0:3;h.0:3;g.1:3;h.1:3;g.2:2;h.2:2");
            let names = column(&parsed(&placements, go)["queueDatas"], "brokerName");
            assert_eq!(names, json!(["g.0", "h.0", "g.1", "h.1", "g.2", "h.2"]));
        }
        // Tools and consumers do not see the unreachable group.
        let plain = parsed(&outage, RouteFormat::default());
        for list in ["brokerDatas", "queueDatas"] {
            assert_eq!(column(&plain[list], "brokerName"), json!(["g.0", "g.1", "g.2"]));
        }
        let for_go = parsed(&outage, go);
        assert_eq!(column(&for_go["queueDatas"], "perm"), json!([6, 2, 6, 2, 6, 2]));
        assert_eq!(for_go["brokerDatas"][3]["brokerAddrs"], json!({ "0": REFUSING_ADDRESS }));
    }

    #[test]
    fn two_thirds_of_the_brokers_are_refresh_entries_and_the_last_has_an_address() {
        let route = route(1, &[]);
        for (is_go, no_address) in [(false, json!({ "1": null })), (true, json!({}))] {
            let format = RouteFormat { is_go, has_refresh_entries: true, ..Default::default() };
            let parsed = parsed(&[placement(&route, 1)], format);
            let addresses = column(&parsed["brokerDatas"], "brokerAddrs");
            let addresses = addresses.as_array().unwrap();
            let refreshing = addresses.iter().filter(|address| **address == no_address).count();
            assert_eq!((refreshing, addresses.len()), (8, 12));
            assert_eq!(addresses[11], json!({ "1": "10.0.0.3:1" }));
            assert_eq!(column(&parsed["queueDatas"], "brokerName"), json!(["g.0", "g.1", "g.2"]));
        }
    }

    #[test]
    fn route_json_matches_the_client_format() {
        let route = route(1, &[]);
        let text = |json| String::from_utf8(json).unwrap();
        let topic = text(topic_route_data(&[placement(&route, 1)], RouteFormat::default()));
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
