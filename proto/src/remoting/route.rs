//! Builds the routes of remoting clients, to which a broker group is one broker.
//!
//! The broker has the broker group's name and the topic's real queue IDs. Its address is the load
//! balancer's if there is one, and otherwise the leader's. A client refreshes its routes every 30 s,
//! and retries a send only on another broker name. With the setting `spare_names`, a broker group without a
//! load balancer therefore also has two write-only *spare names* at its followers, which forward sends to the leader.
//!
//! A producer's list consists of whole copies of the topic's N queues, so position `p` is always
//! queue `p % N`, and a node need not know which name a send has addressed.
//! `DESIGN.md#routes-of-remoting-clients` gives the rationale.

use std::collections::BTreeMap;

use serde_json::json;

use crate::names;
use crate::raftmq::{GroupRoute, RouteMember, RouteTopic, TopicPermission};
use crate::route::auto_created_topic;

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

/// The suffixes of the spare names. A broker group's name contains no dot, so they cannot collide.
const SPARE_SUFFIXES: [&str; 2] = [".spare-1", ".spare-2"];
/// The number of times that `orderTopicConf` lists the leaders' queues before those of the spare
/// names. One send in 16 then goes through a follower.
const LEADER_COPIES: usize = 30;

/// Returns the broker group that a broker name belongs to. It differs only from a spare name.
pub fn broker_group(broker_name: &str) -> &str {
    let without_suffix = |suffix| broker_name.strip_suffix(suffix);
    SPARE_SUFFIXES.into_iter().find_map(without_suffix).unwrap_or(broker_name)
}

impl RouteMember {
    /// Returns the `host:port` at which the node serves remoting clients.
    pub fn remoting_address(&self) -> String {
        match (self.remoting_port, self.client_address.rsplit_once(':')) {
            (0, _) | (_, None) => self.client_address.clone(),
            (port, Some((host, _))) => format!("{host}:{port}"),
        }
    }
}

/// Returns the address of the broker group's own name: that of its load balancer or its leader. If
/// the leader is unknown or lacks the client's listener, another node takes its place.
pub fn address(route: &GroupRoute) -> String {
    if !route.load_balancer.is_empty() {
        return route.load_balancer.clone();
    }
    let substitute = || route.members.iter().min_by_key(|member| member.is_unavailable);
    route.leader().or_else(substitute).map_or_else(String::new, RouteMember::remoting_address)
}

/// Returns whether the broker group's nodes have different addresses and no load balancer. The result does
/// not change when a node fails.
fn has_several_addresses(route: &GroupRoute) -> bool {
    let mut addresses = route.members.iter().map(RouteMember::remoting_address);
    let first = addresses.next();
    route.load_balancer.is_empty() && addresses.any(|address| Some(address) != first)
}

/// Returns whether the route has spare names.
pub fn has_spares(route: &GroupRoute) -> bool {
    route.uses_spare_names && has_several_addresses(route)
}

/// Returns whether the route gives a producer only the address of one among several nodes.
pub fn lacks_failover(route: &GroupRoute) -> bool {
    !route.uses_spare_names && has_several_addresses(route)
}

/// Returns the broker group's own name and then its spare names, each with its address.
fn broker_names(route: &GroupRoute) -> Vec<(String, String)> {
    let own_address = address(route);
    let mut names = vec![(route.broker_group.clone(), own_address.clone())];
    if has_spares(route) {
        let available = route.members.iter().filter(|member| !member.is_unavailable);
        let others = available.map(RouteMember::remoting_address);
        let mut others = others.filter(|address| *address != own_address).cycle();
        for suffix in SPARE_SUFFIXES {
            let address = others.next().unwrap_or_else(|| own_address.clone());
            names.push((format!("{}{suffix}", route.broker_group), address));
        }
    }
    names
}

/// The queues that one broker group has of a topic.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Placement<'a> {
    /// The broker group.
    pub route: &'a GroupRoute,
    /// The number of queues.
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
            route.auto_create_topics.then_some(implied)
        } else {
            (topic == route.cluster || names::is_routable_before_creation(topic)).then_some(implied)
        }
    }

    /// Returns the broker name under which a producer's list has these queues in the copy of the
    /// spare name with `suffix`. A broker group without spare names repeats its own name, because
    /// tools would count a node again for each further name at its address.
    fn spare_name(&self, suffix: &str) -> String {
        let suffix = if has_spares(self.route) { suffix } else { "" };
        format!("{}{suffix}", self.route.broker_group)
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
    /// Whether a route with spare names gets brokers without an address, which make a rebalance
    /// fetch the route again.
    pub has_refresh_entries: bool,
    /// Whether to list the brokers of unreachable groups, at an address that refuses connections.
    /// The Java client retries an asynchronous send after a refused connection, but not after a
    /// missing address. The admin tools fail at any broker that refuses connections.
    pub has_unreachable_brokers: bool,
}

/// Encodes the body of a `GET_ROUTEINFO_BY_TOPIC` response (`TopicRouteData` in RocketMQ).
/// `placements` must be sorted by the name of the broker group.
pub fn topic_route_data(topic: &str, placements: &[Placement<'_>], format: RouteFormat) -> Vec<u8> {
    let is_template = topic == names::TEMPLATE_TOPIC;
    let uses_spares = placements.iter().any(|placement| has_spares(placement.route));
    let needs_order = uses_spares || placements.iter().any(|placement| placement.is_unreachable);
    // With `orderTopicConf`, Java would ignore the queue count that its application has chosen.
    let order = (needs_order && !is_template).then(|| order_conf(placements, uses_spares));
    let order = order.filter(|order| !order.is_empty());
    let order =
        order.map_or(String::new(), |order| format!(r#""orderTopicConf":{},"#, json!(order)));

    let queue_data = |name: &str, permission: TopicPermission, readable: u32, writable: u32| {
        json!({
            "brokerName": name,
            "perm": permission.perm(),
            "readQueueNums": readable,
            "topicSysFlag": 0,
            "writeQueueNums": writable,
        })
    };
    let mut queues = Vec::new();
    // The Go client builds its list from these entries alone, so it also needs those that other
    // clients find only in `orderTopicConf`.
    let listed = placements.iter().filter(|placement| format.is_go || !placement.is_unreachable);
    for &Placement { route, queue_count, permission, is_unreachable } in listed.clone() {
        let permission = if is_unreachable { permission.without_reads() } else { permission };
        queues.push(queue_data(&route.broker_group, permission, queue_count, queue_count));
    }
    let copied =
        listed.filter(|placement| has_spares(placement.route) || format.is_go && uses_spares);
    for suffix in SPARE_SUFFIXES {
        for placement in copied.clone() {
            let count = placement.queue_count;
            // Clients derive the writable queues of a new topic from the template's readable ones.
            let readable = if is_template { count } else { 0 };
            let permission = placement.permission.without_reads();
            queues.push(queue_data(&placement.spare_name(suffix), permission, readable, count));
        }
    }
    let has_refresh_entries = format.has_refresh_entries && uses_spares;
    let brokers =
        route_brokers(placements, RouteFormat { has_refresh_entries, ..format }).join(",");
    let queues = json!(queues);
    format!(
        r#"{{"brokerDatas":[{brokers}],"filterServerTable":{{}},{order}"queueDatas":{queues}}}"#
    )
    .into()
}

/// Returns the value of `orderTopicConf`, from which a producer builds its list of queues instead of
/// sorting `queueDatas` by name. The list includes the queues of unreachable broker groups.
fn order_conf(placements: &[Placement<'_>], uses_spares: bool) -> String {
    let suffixes =
        if uses_spares { [&[""; LEADER_COPIES][..], &SPARE_SUFFIXES].concat() } else { vec![""] };
    let mut items = Vec::new();
    for suffix in suffixes {
        for placement in placements.iter().filter(|placement| placement.permission.is_writable()) {
            items.push(format!("{}:{}", placement.spare_name(suffix), placement.queue_count));
        }
    }
    items.join(";")
}

/// Returns the elements of a route's `brokerDatas`.
fn route_brokers(placements: &[Placement<'_>], format: RouteFormat) -> Vec<String> {
    let standard_json = format.standard_json;
    let mut texts = Vec::new();
    for &Placement { route, is_unreachable, .. } in placements {
        if is_unreachable && !format.has_unreachable_brokers {
            continue;
        }
        for (name, address) in broker_names(route) {
            let address = if is_unreachable { REFUSING_ADDRESS } else { &address };
            let master = address_entry(MASTER_ID, Some(address), standard_json);
            texts.push(broker_data(&route.cluster, &name, &master));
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
        texts.push(entry(&address_entry(SLAVE_ID, Some(&address(route)), standard_json)));
    }
    texts
}

/// Encodes the body of a `GET_BROKER_CLUSTER_INFO` response (`ClusterInfo` in RocketMQ). It includes
/// the spare names, because tools look up every name that they find in a route.
pub fn cluster_info(groups: &[&GroupRoute], standard_json: bool) -> Vec<u8> {
    let mut brokers = Vec::new();
    let mut clusters = BTreeMap::<&str, Vec<String>>::new();
    for route in groups {
        for (name, address) in broker_names(route) {
            let master = address_entry(MASTER_ID, Some(&address), standard_json);
            brokers.push(format!(
                "{}:{}",
                json!(name),
                broker_data(&route.cluster, &name, &master)
            ));
            clusters.entry(&route.cluster).or_default().push(name);
        }
    }
    let brokers = brokers.join(",");
    let clusters = json!(clusters);
    format!(r#"{{"brokerAddrTable":{{{brokers}}},"clusterAddrTable":{clusters}}}"#).into()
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
    use serde_json::Value;

    use super::*;

    const GO: RouteFormat = RouteFormat {
        standard_json: true,
        is_go: true,
        has_refresh_entries: false,
        has_unreachable_brokers: true,
    };

    /// Returns the route of three nodes at `10.0.0.<node id>:1`.
    fn route(name: &str, leader_id: u64, unavailable: &[u64]) -> GroupRoute {
        let member = |node_id| RouteMember {
            node_id,
            client_address: format!("10.0.0.{node_id}:8081"),
            remoting_port: 1,
            is_unavailable: unavailable.contains(&node_id),
            ..Default::default()
        };
        GroupRoute {
            cluster: "c".into(),
            broker_group: name.into(),
            leader_id,
            members: [1, 2, 3].map(member).to_vec(),
            uses_spare_names: true,
            ..Default::default()
        }
    }

    fn balanced(name: &str) -> GroupRoute {
        GroupRoute { load_balancer: "all:1".to_owned(), ..route(name, 1, &[]) }
    }

    fn placement(route: &GroupRoute, queue_count: u32) -> Placement<'_> {
        Placement { queue_count, ..Placement::new(route, &auto_created_topic("t")) }
    }

    fn parsed(placements: &[Placement<'_>], format: RouteFormat) -> Value {
        let format = RouteFormat { standard_json: true, ..format };
        serde_json::from_slice(&topic_route_data("t", placements, format)).unwrap()
    }

    /// Returns one field of each element of a list.
    fn column(list: &Value, field: &str) -> Value {
        list.as_array().unwrap().iter().map(|element| element[field].clone()).collect()
    }

    /// Returns the broker names and queue counts from which a producer builds its list.
    fn producer_list(route: &Value, format: RouteFormat) -> Vec<(String, u64)> {
        if let Some(order) = route["orderTopicConf"].as_str().filter(|_| !format.is_go) {
            let items = order.split(';').map(|item| item.split_once(':').unwrap());
            return items.map(|(name, count)| (name.to_owned(), count.parse().unwrap())).collect();
        }
        let item = |data: &Value| {
            let name = data["brokerName"].as_str().unwrap().to_owned();
            (name, data["writeQueueNums"].as_u64().unwrap())
        };
        route["queueDatas"].as_array().unwrap().iter().map(item).collect()
    }

    #[test]
    fn own_name_is_at_the_leader_and_spare_names_are_at_available_followers() {
        let addresses = |route: GroupRoute| {
            let names = broker_names(&route);
            assert!(names.iter().all(|(name, _)| broker_group(name) == "g"));
            names.into_iter().map(|(_, address)| address).collect::<Vec<_>>()
        };
        assert_eq!(addresses(route("g", 2, &[])), ["10.0.0.2:1", "10.0.0.1:1", "10.0.0.3:1"]);
        assert_eq!(addresses(route("g", 1, &[2])), ["10.0.0.1:1", "10.0.0.3:1", "10.0.0.3:1"]);
        assert_eq!(addresses(route("g", 1, &[2, 3])), ["10.0.0.1:1"; 3]);
        assert_eq!(broker_group("rocketmq.broker"), "rocketmq.broker");
    }

    #[test]
    fn broker_group_with_one_address_has_the_route_of_a_rocketmq_broker() {
        let mut single = route("g", 1, &[]);
        single.members.truncate(1);
        single.members[0].client_address = "all:8081".to_owned();
        let mut same_address = route("g", 1, &[]);
        same_address.members.iter_mut().for_each(|node| node.client_address = "all:8081".into());
        let expected = concat!(
            r#"{"brokerDatas":[{"brokerAddrs":{0:"all:1"},"brokerName":"g","cluster":"c","#,
            r#""enableActingMaster":false}],"filterServerTable":{},"queueDatas":[{"brokerName":"g","#,
            r#""perm":6,"readQueueNums":4,"topicSysFlag":0,"writeQueueNums":4}]}"#
        );
        let format = RouteFormat { has_refresh_entries: true, ..Default::default() };
        for route in [balanced("g"), single, same_address] {
            let text = topic_route_data("t", &[placement(&route, 4)], format);
            assert_eq!(String::from_utf8(text).unwrap(), expected);
            let clusters: Value = serde_json::from_slice(&cluster_info(&[&route], true)).unwrap();
            assert_eq!(clusters["clusterAddrTable"]["c"], json!(["g"]));
        }
    }

    #[test]
    fn default_route_has_one_name_at_the_leader() {
        let route = GroupRoute { uses_spare_names: false, ..route("g", 2, &[]) };
        assert!(lacks_failover(&route) && !lacks_failover(&balanced("g")));
        for format in [RouteFormat::default(), RouteFormat { has_refresh_entries: true, ..GO }] {
            let data = parsed(&[placement(&route, 4)], format);
            assert_eq!(producer_list(&data, format), [("g".to_owned(), 4)]);
            assert_eq!(column(&data["brokerDatas"], "brokerAddrs"), json!([{ "0": "10.0.0.2:1" }]));
            assert!(data["orderTopicConf"].is_null());
        }
    }

    #[test]
    fn spare_names_are_write_only_and_tools_can_look_them_up() {
        let route = route("g", 1, &[]);
        let names = json!(["g", "g.spare-1", "g.spare-2"]);
        let queues = &parsed(&[placement(&route, 4)], RouteFormat::default())["queueDatas"];
        assert_eq!(column(queues, "brokerName"), names);
        assert_eq!(column(queues, "perm"), json!([6, 2, 2]));
        assert_eq!(column(queues, "readQueueNums"), json!([4, 0, 0]));
        let clusters: Value = serde_json::from_slice(&cluster_info(&[&route], true)).unwrap();
        assert_eq!(clusters["clusterAddrTable"]["c"], names);
        assert_eq!(clusters["brokerAddrTable"]["g.spare-1"]["brokerAddrs"]["0"], "10.0.0.2:1");
    }

    /// A queue selector then maps a key to the same queue in every layout, as on RocketMQ.
    #[test]
    fn producer_list_consists_of_whole_copies_even_during_an_outage() {
        for (g, h) in [
            (route("g", 1, &[]), route("h", 2, &[3])),
            (route("g", 1, &[]), balanced("h")),
            (balanced("g"), balanced("h")),
        ] {
            let healthy = [placement(&g, 3), placement(&h, 5)];
            let outage = [healthy[0], Placement { is_unreachable: true, ..healthy[1] }];
            for format in [RouteFormat::default(), GO] {
                let list = producer_list(&parsed(&healthy, format), format);
                assert_eq!(list, producer_list(&parsed(&outage, format), format));
                for copy in list.chunks(2) {
                    let copy = copy.iter().map(|(name, count)| (broker_group(name), *count));
                    assert_eq!(copy.collect::<Vec<_>>(), [("g", 3), ("h", 5)]);
                }
            }
        }
    }

    #[test]
    fn most_java_sends_go_to_the_leader() {
        let route = route("g", 1, &[]);
        let format = RouteFormat::default();
        let list = producer_list(&parsed(&[placement(&route, 4)], format), format);
        let spares = list.iter().map(|(name, _)| name).filter(|name| *name != "g");
        assert_eq!(spares.collect::<Vec<_>>(), ["g.spare-1", "g.spare-2"]);
        assert_eq!(list.len(), 32);
    }

    #[test]
    fn template_route_lets_the_producer_choose_the_queue_count_at_every_name() {
        let route = GroupRoute { auto_create_topics: true, ..route("g", 1, &[]) };
        let template = Placement::implied(&route, names::TEMPLATE_TOPIC).unwrap();
        let data = topic_route_data(names::TEMPLATE_TOPIC, &[template], GO);
        let data: Value = serde_json::from_slice(&data).unwrap();
        assert!(data["orderTopicConf"].is_null());
        assert_eq!(column(&data["queueDatas"], "readQueueNums"), json!([8, 8, 8]));
    }

    #[test]
    fn read_only_topic_has_no_writable_queue() {
        let route = route("g", 1, &[]);
        let read_only = Placement { permission: TopicPermission::ReadOnly, ..placement(&route, 3) };
        let data = parsed(&[read_only], RouteFormat::default());
        // Producers would send to every queue in this field, whatever its permission.
        assert!(data["orderTopicConf"].is_null());
        assert_eq!(column(&data["queueDatas"], "perm"), json!([4, 0, 0]));
    }

    #[test]
    fn only_go_and_producers_see_an_unreachable_broker_group() {
        let [g, h] = ["g", "h"].map(balanced);
        let outage = [placement(&g, 8), Placement { is_unreachable: true, ..placement(&h, 8) }];
        let plain = parsed(&outage, RouteFormat::default());
        for list in ["brokerDatas", "queueDatas"] {
            assert_eq!(column(&plain[list], "brokerName"), json!(["g"]));
        }
        let for_go = parsed(&outage, GO);
        assert_eq!(column(&for_go["queueDatas"], "perm"), json!([6, 2]));
        assert_eq!(for_go["brokerDatas"][1]["brokerAddrs"], json!({ "0": REFUSING_ADDRESS }));
    }

    #[test]
    fn two_thirds_of_the_brokers_are_refresh_entries_and_the_last_has_an_address() {
        let route = route("g", 1, &[]);
        for (is_go, no_address) in [(false, json!({ "1": null })), (true, json!({}))] {
            let format = RouteFormat { is_go, has_refresh_entries: true, ..Default::default() };
            let parsed = parsed(&[placement(&route, 1)], format);
            let addresses = column(&parsed["brokerDatas"], "brokerAddrs");
            let addresses = addresses.as_array().unwrap();
            let refreshing = addresses.iter().filter(|address| **address == no_address).count();
            assert_eq!((refreshing, addresses.len()), (8, 12));
            assert_eq!(addresses[11], json!({ "1": "10.0.0.1:1" }));
        }
    }
}
