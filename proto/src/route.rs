//! Builds the topic routes and assignments that gRPC clients receive.
//!
//! Each node of a broker group is listed as a separate broker, because most clients retry a failed
//! send on another broker name. Where a client retries on the same broker, that broker has the
//! address of a load balancer or a list of nodes, so that the client can reconnect to another node.
//!
//! Every node accepts every request, and the leader chooses the queue that stores a message. The
//! listed queues only steer traffic: by default, the leader is listed with the topic's queue count
//! and each follower with one queue. Clients never retry a FIFO message on another queue, so FIFO
//! topics list their queues on the followers, whose connections survive a leader failure. [`Shape`]
//! describes the adjustments for individual clients, and [`prefer_leaders`] adds weight to leaders.
//!
//! The caller supplies the topics and the current leader.

mod shape;

pub use shape::Shape;

use prost::Message;
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::names;
use crate::raftmq::{GroupRoute, MissingBrokerGroup, RouteMember, RouteTopic};
use crate::v2::{
    Address, AddressScheme, Assignment, Broker, Endpoints, MessageQueue, MessageType, Permission,
    Resource,
};

/// The queue ID in an assignment that means any queue of the broker.
pub const ANY_QUEUE: i32 = -1;

/// The default number of queues of a topic. It is also the most that a remoting send can request for
/// a new topic (`BrokerConfig.defaultTopicQueueNums` in RocketMQ).
pub const QUEUES_DEFAULT: u32 = 8;

/// The number of entries that [`prefer_leaders`] lists per follower. It keeps the followers' share
/// of first attempts below 1%, so that forwarding does not determine the 99th percentile.
const ENTRIES_PER_FOLLOWER: usize = 128;
/// The maximum size of the entries that [`prefer_leaders`] adds.
const LEADER_ENTRIES_BYTES_MAX: usize = 128 << 10;

/// The admin request header that names the target broker group.
pub const BROKER_GROUP_HEADER: &str = "raftmq-broker-group";

/// The admin response header that lists the broker groups that have not yet applied the change that
/// the request made.
pub const MISSING_HEADER: &str = "raftmq-missing";

/// The reason that is reported for each broker group in [`MISSING_HEADER`].
pub const PENDING_REASON: &str = "the change is stored, and it will apply it when it is reachable";

/// The admin response header that lists the addresses of the name servers that do not yet reflect
/// the change that the request made.
pub const MISSING_NAME_SERVERS_HEADER: &str = "raftmq-missing-name-servers";

/// The trailer that distinguishes an unknown selected broker group from other `NOT_FOUND` errors.
const UNKNOWN_BROKER_GROUP_TRAILER: &str = "raftmq-unknown-broker-group";

/// Returns the status for an admin request that selects a broker group that the cluster lacks.
pub fn unknown_broker_group(message: String) -> Status {
    let mut status = Status::not_found(message);
    status.metadata_mut().insert(UNKNOWN_BROKER_GROUP_TRAILER, MetadataValue::from_static("true"));
    status
}

/// Returns whether `status` was created by [`unknown_broker_group`].
pub fn is_unknown_broker_group(status: &Status) -> bool {
    status.metadata().contains_key(UNKNOWN_BROKER_GROUP_TRAILER)
}

/// The trailer that names the catalog owner if a change has failed because it is unavailable.
const UNAVAILABLE_OWNER_TRAILER: &str = "raftmq-unavailable-owner";

/// Returns the status for a change that could not reach the catalog owner.
pub fn owner_unavailable(owner: &str, message: String) -> Status {
    let mut status = Status::unavailable(message);
    if let Ok(owner) = owner.parse() {
        status.metadata_mut().insert(UNAVAILABLE_OWNER_TRAILER, owner);
    }
    status
}

/// Returns the name of the owner if `status` was created by [`owner_unavailable`].
pub fn unavailable_owner(status: &Status) -> Option<&str> {
    status.metadata().get(UNAVAILABLE_OWNER_TRAILER)?.to_str().ok()
}

/// The trailer that says why the one broker group that an admin request needs is unavailable.
const OUTAGE_TRAILER: &str = "raftmq-outage-bin";

/// Returns the status for an admin request that needs the unavailable broker groups `missing`.
pub fn outage(missing: &[MissingBrokerGroup], message: String) -> Status {
    let mut status = Status::unavailable(message);
    if let [only] = missing {
        let reason = MetadataValue::from_bytes(only.reason.as_bytes());
        status.metadata_mut().insert_bin(OUTAGE_TRAILER, reason);
    }
    status
}

/// Returns the reason in a `status` that [`outage`] created for one broker group.
pub fn outage_reason(status: &Status) -> Option<String> {
    let reason = status.metadata().get_bin(OUTAGE_TRAILER)?.to_bytes().ok()?;
    String::from_utf8(reason.to_vec()).ok()
}

/// Returns the broker groups that the headers of an admin response report as missing.
pub fn missing_broker_groups(headers: &MetadataMap) -> Vec<MissingBrokerGroup> {
    let missing = |name: &str| MissingBrokerGroup {
        name: name.to_owned(),
        reason: PENDING_REASON.to_owned(),
    };
    crate::header(headers, MISSING_HEADER).split_terminator(',').map(missing).collect()
}

/// Returns the name servers that the headers of an admin response report as missing.
pub fn missing_name_servers(headers: &MetadataMap) -> Vec<String> {
    crate::header(headers, MISSING_NAME_SERVERS_HEADER)
        .split_terminator(',')
        .map(str::to_owned)
        .collect()
}

/// Returns whether a topic is ordered, that is, FIFO-only or compacted.
pub fn is_ordered(message_types: &[i32], compacted: bool) -> bool {
    compacted || message_types == [i32::from(MessageType::Fifo)]
}

/// Returns whether a topic of this type may have several broker groups. The order of a message
/// group, key or lite topic would not survive a change of those broker groups.
pub fn can_be_spread(message_types: &[i32], compacted: bool) -> bool {
    !is_ordered(message_types, compacted) && !message_types.contains(&MessageType::Lite.into())
}

/// Returns the route entry that a topic will have once it is created automatically on first use.
pub fn auto_created_topic(name: &str) -> RouteTopic {
    RouteTopic {
        name: name.to_owned(),
        queue_count: if names::is_broker_managed_topic(name) { 1 } else { QUEUES_DEFAULT },
        message_types: vec![MessageType::Normal.into()],
        ..Default::default()
    }
}

/// The message types of a mixed topic, which behaves like a topic of RocketMQ 4.
pub const MIXED_TYPES: [MessageType; 4] =
    [MessageType::Normal, MessageType::Fifo, MessageType::Delay, MessageType::Transaction];

/// Like [`auto_created_topic`], in a broker group that may create mixed topics.
pub fn first_use_topic(name: &str, is_mixed: bool) -> RouteTopic {
    let mut topic = auto_created_topic(name);
    if is_mixed && !names::is_broker_managed_topic(name) {
        topic.message_types = MIXED_TYPES.map(i32::from).into();
    }
    topic
}

/// Returns the queues of `topic` for a producer or simple consumer, starting with the leader's
/// queues.
///
/// Each queue echoes `resource`, because clients compare it with their request. The iterator is
/// lazy, because a response may fit only some of a large topic's queues.
pub fn message_queues(
    route: &GroupRoute,
    topic: &RouteTopic,
    resource: &Resource,
    shape: Shape,
) -> impl Iterator<Item = MessageQueue> {
    let mut members = route.members_leader_first();
    let reachable = members.iter().filter(|member| !member.is_unavailable).count();
    // A retry on another broker may not be enough: FIFO sends never switch brokers, and a route
    // that omits an unreachable node has fewer brokers to retry on.
    let needs_fallback = has_message_groups(topic) || reachable < members.len();
    // Unreachable nodes are omitted, as brokers and from address lists. The Java and Go clients
    // start only if every broker in the route responds, and a client abandons its connection to a
    // frozen node only when the addresses change. At least two nodes stay listed, because clients
    // cache a route for 30 s and need an alternative when a node stops.
    if reachable > 1 {
        members.retain(|member| !member.is_unavailable);
    }
    // A send that is tried on only one queue avoids the leader: after a leader failure, it would
    // fail until the next route refresh. A follower holds the send until a new leader is elected.
    let avoids_leader = reachable > 2 && (shape == Shape::Cpp || has_message_groups(topic));
    let is_avoided = |member: &RouteMember| avoids_leader && member.node_id == route.leader_id;
    let brokers = members.iter().filter(|member| !is_avoided(member)).map(|&member| {
        let mut nodes = ring_from(member, &members);
        nodes.sort_by_key(|node| is_avoided(node));
        (member, shape.endpoints(route, topic, &nodes, needs_fallback))
    });
    let brokers: Vec<_> = brokers.collect();
    // The leader, if it is listed, gets all queues, and every other node gets one.
    let first_node_queues = match brokers.first() {
        _ if matches!(shape, Shape::Python | Shape::Cpp) => 1,
        Some((first, _)) if first.node_id == route.leader_id => u64::from(topic.queue_count),
        _ => 1,
    };
    let count = (first_node_queues + brokers.len() as u64).saturating_sub(1);
    (0..count).map(move |index| {
        let (node, id) =
            if index < first_node_queues { (0, index) } else { (index - first_node_queues + 1, 0) };
        let (member, endpoints) = &brokers[node as usize];
        let queue = message_queue(member, endpoints.clone(), topic, resource, id as i32);
        MessageQueue { permission: Permission::from(topic.permission()).into(), ..queue }
    })
}

/// Repeats the leaders in a route, so that a Java producer sends almost all plain messages to them.
/// `queues` holds the results of [`message_queues`] for one broker group after another.
///
/// The producer takes the entries in turn, but retries on other broker names however rare they are
/// (`PublishingLoadBalancer.takeMessageQueues`). The added entries are write-only, because a simple
/// consumer does not skip a failed broker. They alternate between broker groups to spread bursts.
pub fn prefer_leaders(mut queues: Vec<MessageQueue>, shape: Shape) -> Vec<MessageQueue> {
    let fifo = i32::from(MessageType::Fifo);
    if !matches!(shape, Shape::Java { .. })
        || queues.iter().any(|queue| queue.accept_message_types.contains(&fifo))
    {
        return queues;
    }
    let mut leaders = Vec::new();
    let mut wanted: usize = 0;
    for group in queues.chunk_by(|a, b| broker_group_of(name_of(a)) == broker_group_of(name_of(b)))
    {
        let leader = &group[0];
        if matches!(leader.permission(), Permission::Write | Permission::ReadWrite) {
            let followers = group.iter().filter(|queue| name_of(queue) != name_of(leader)).count();
            wanted += (followers * ENTRIES_PER_FOLLOWER).saturating_sub(group.len());
            leaders.push(MessageQueue { permission: Permission::Write.into(), ..leader.clone() });
        }
    }
    let entry_bytes = leaders.iter().map(Message::encoded_len).max().unwrap_or(1);
    let count = wanted.min(LEADER_ENTRIES_BYTES_MAX / entry_bytes);
    queues.extend(leaders.iter().cycle().take(count).cloned());
    queues
}

fn name_of(queue: &MessageQueue) -> &str {
    queue.broker.as_ref().map_or("", |broker| broker.name.as_str())
}

/// Returns one assignment per node, each with [`ANY_QUEUE`]. Every member of a consumer group can
/// receive from every queue through any node.
///
/// The assignments are independent of the leader, of which nodes are reachable, and of the topic's
/// permission. Clients restart their receive loops when an assignment changes, and neither a
/// failover nor a permission change must trigger that.
pub fn assignments(
    route: &GroupRoute,
    topic: &RouteTopic,
    resource: &Resource,
    shape: Shape,
) -> Vec<Assignment> {
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.sort_by_key(|member| member.node_id);
    let shape = shape.for_assignments(route);
    let assign = |&member| {
        let nodes = ring_from(member, &members);
        let endpoints = shape.endpoints(route, topic, &nodes, has_message_groups(topic));
        let queue = message_queue(member, endpoints, topic, resource, ANY_QUEUE);
        Assignment { message_queue: Some(queue) }
    };
    members.iter().map(assign).collect()
}

/// Returns the broker group part of a gRPC broker name, which has the form `<group>-<node id>`.
pub fn broker_group_of(broker_name: &str) -> &str {
    broker_name.rsplit_once('-').map_or(broker_name, |(group, _)| group)
}

/// Parses `host:port` into an `Endpoints` with one address and the matching scheme.
///
/// An IPv6 address is bracketed and marked as a domain name. Nearly all clients append `:port` to
/// the host verbatim, whereas the Go client adds brackets to IPv6 hosts but not to domain names.
///
/// Returns `None` if `address` is not of the form `host:port`.
pub fn endpoints(address: &str) -> Option<Endpoints> {
    let (host, port) = address.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let (scheme, host) = match host.parse() {
        Ok(std::net::IpAddr::V4(_)) => (AddressScheme::IPv4, host.to_owned()),
        Ok(std::net::IpAddr::V6(_)) => (AddressScheme::DomainName, format!("[{host}]")),
        Err(_) => (AddressScheme::DomainName, host.to_owned()),
    };
    let addresses = vec![Address { host, port: port.into() }];
    Some(Endpoints { scheme: scheme.into(), addresses })
}

/// Returns whether the topic accepts messages with a message group.
fn has_message_groups(topic: &RouteTopic) -> bool {
    topic.message_types.contains(&i32::from(MessageType::Fifo))
}

impl GroupRoute {
    /// Returns the leader, or `None` if it is not among the members.
    pub fn leader(&self) -> Option<&RouteMember> {
        self.members.iter().find(|member| member.node_id == self.leader_id)
    }

    /// Returns the leader followed by the other members in the order of their node IDs.
    pub fn members_leader_first(&self) -> Vec<&RouteMember> {
        let mut members: Vec<&RouteMember> = self.members.iter().collect();
        members.sort_by_key(|member| (member.node_id != self.leader_id, member.node_id));
        members
    }
}

/// Returns `members` in the order of their node IDs, starting at `first` and wrapping around.
fn ring_from<'a>(first: &RouteMember, members: &[&'a RouteMember]) -> Vec<&'a RouteMember> {
    let mut ring = members.to_vec();
    ring.sort_by_key(|member| (member.node_id < first.node_id, member.node_id));
    ring
}

fn message_queue(
    member: &RouteMember,
    endpoints: Option<Endpoints>,
    topic: &RouteTopic,
    resource: &Resource,
    id: i32,
) -> MessageQueue {
    MessageQueue {
        topic: Some(resource.clone()),
        id,
        permission: Permission::ReadWrite.into(),
        // ID 0 marks a writable (master) broker. Clients ignore brokers with any other ID.
        broker: Some(Broker { name: member.broker_name.clone(), id: 0, endpoints }),
        accept_message_types: topic.message_types.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(leader_id: u64) -> GroupRoute {
        let member = |node_id: u64| RouteMember {
            node_id,
            broker_name: format!("broker-a-{node_id}"),
            client_address: format!("127.0.0.1:{}", 8081 + node_id),
            is_unavailable: false,
            remoting_port: 0,
            listeners: Vec::new(),
        };
        GroupRoute {
            leader_id,
            members: vec![member(1), member(2), member(3)],
            ..Default::default()
        }
    }

    fn topic() -> RouteTopic {
        RouteTopic { queue_count: 4, ..auto_created_topic("t") }
    }

    fn queues(route: &GroupRoute, topic: &RouteTopic, shape: Shape) -> Vec<MessageQueue> {
        message_queues(route, topic, &Resource::default(), shape).collect()
    }

    const JAVA: Shape = Shape::Java { period: 0 };

    fn fifo() -> RouteTopic {
        RouteTopic { message_types: vec![MessageType::Fifo.into()], ..topic() }
    }

    /// Returns a route whose nodes advertise the host names `n1` to `n3`.
    fn named(leader_id: u64) -> GroupRoute {
        let mut route = route(leader_id);
        for member in &mut route.members {
            member.client_address = format!("n{}:1", member.node_id);
        }
        route
    }

    /// Formats the addresses of a queue's broker as `<host>:<port> …`.
    fn describe(queue: MessageQueue) -> String {
        let addresses = queue.broker.unwrap().endpoints.unwrap().addresses;
        let addresses = addresses.iter().map(|Address { host, port }| format!("{host}:{port}"));
        addresses.collect::<Vec<_>>().join(" ")
    }

    /// Returns the addresses of each broker in a route, in the order of their first queues.
    fn brokers(route: &GroupRoute, topic: &RouteTopic, shape: Shape) -> Vec<String> {
        let mut seen = std::collections::BTreeSet::new();
        let all = queues(route, topic, shape).into_iter().map(describe);
        all.filter(|broker| seen.insert(broker.clone())).collect()
    }

    fn assigned(route: &GroupRoute, topic: &RouteTopic, shape: Shape) -> Vec<String> {
        let assignments = assignments(route, topic, &Resource::default(), shape).into_iter();
        assignments.map(|assignment| describe(assignment.message_queue.unwrap())).collect()
    }

    #[test]
    fn leader_has_all_queues_and_each_follower_one() {
        let queues = queues(&route(2), &topic(), Shape::OneAddress);
        let names: Vec<_> = queues
            .iter()
            .map(|queue| queue.broker.clone().map(|b| b.name).unwrap_or_default())
            .collect();
        assert_eq!(
            names,
            ["broker-a-2", "broker-a-2", "broker-a-2", "broker-a-2", "broker-a-1", "broker-a-3"]
        );
    }

    #[test]
    fn java_producers_prefer_the_leaders_and_consumers_keep_their_queues() {
        let topic = RouteTopic { queue_count: 1, ..topic() };
        let mut other = route(3);
        for member in &mut other.members {
            member.broker_name = format!("broker-b-{}", member.node_id);
        }
        let listed = [queues(&route(2), &topic, JAVA), queues(&other, &topic, JAVA)].concat();
        let weighted = prefer_leaders(listed.clone(), JAVA);
        let (kept, added) = weighted.split_at(listed.len());
        assert_eq!(kept, listed);
        assert!(weighted.len() > 4 * 100, "the four followers get less than 1%");
        assert!(added.iter().all(|queue| queue.permission() == Permission::Write));
        for pair in added.chunks(2) {
            assert_eq!([name_of(&pair[0]), name_of(&pair[1])], ["broker-a-2", "broker-b-3"]);
        }
    }

    #[test]
    fn leader_is_not_preferred_for_sends_that_cannot_move_or_are_forbidden() {
        let mut read_only = queues(&route(2), &topic(), JAVA);
        read_only.iter_mut().for_each(|queue| queue.set_permission(Permission::Read));
        for (listed, shape) in [
            (queues(&route(2), &fifo(), JAVA), JAVA),
            (queues(&route(2), &topic(), Shape::Python), Shape::Python),
            (read_only, JAVA),
        ] {
            assert_eq!(prefer_leaders(listed.clone(), shape), listed);
        }
    }

    #[test]
    fn queues_are_generated_lazily() {
        let route = route(2);
        let resource = Resource::default();
        let huge = RouteTopic { queue_count: u32::MAX, ..topic() };
        assert_eq!(message_queues(&route, &huge, &resource, Shape::Go).take(9).count(), 9);
    }

    #[test]
    fn python_routes_have_one_queue_per_node() {
        let queues = queues(&route(2), &topic(), Shape::Python);
        let names: Vec<_> = queues.iter().map(name_of).collect();
        assert_eq!(names, ["broker-a-2", "broker-a-1", "broker-a-3"]);
    }

    #[test]
    fn only_clients_that_cannot_fail_over_get_the_load_balancer() {
        let balanced = GroupRoute { load_balancer: "all:1".to_owned(), ..named(2) };
        for (shape, topic) in [
            (Shape::OneAddress, topic()),
            (Shape::Go, topic()),
            (Shape::Cpp, topic()),
            (Shape::Python, fifo()),
        ] {
            assert_eq!(brokers(&balanced, &topic, shape), ["all:1"], "{shape:?}");
            assert_eq!(assigned(&balanced, &topic, shape), ["all:1"; 3], "{shape:?}");
        }
        for (shape, topic) in [(JAVA, fifo()), (Shape::Direct, fifo()), (Shape::Python, topic())] {
            assert_eq!(brokers(&balanced, &topic, shape), brokers(&named(2), &topic, shape));
            assert_eq!(assigned(&balanced, &topic, shape), ["n1:1", "n2:1", "n3:1"], "{shape:?}");
        }
    }

    #[test]
    fn go_brokers_list_two_nodes_in_one_target() {
        let target = |own, next| format!("ip:/0.0.0.0%20%3Bn{own}:1%3Bn{next}:1%3B@:0");
        let expected = [target(1, 2), target(2, 3), target(3, 1)];
        assert_eq!(brokers(&named(1), &topic(), Shape::Go), expected);
        assert_eq!(assigned(&named(2), &topic(), Shape::Go), expected);
    }

    #[test]
    fn single_queue_sends_are_routed_to_followers() {
        let followers = ["127.0.0.1:8082", "127.0.0.1:8084"];
        assert_eq!(brokers(&route(2), &fifo(), Shape::OneAddress), followers);
        assert_eq!(brokers(&route(2), &topic(), Shape::Cpp), followers);
        // With one follower unreachable, the leader stays listed, so that clients still have two
        // nodes.
        let mut smaller = route(2);
        smaller.members[2].is_unavailable = true;
        let remaining = ["127.0.0.1:8083", "127.0.0.1:8082"];
        assert_eq!(brokers(&smaller, &fifo(), Shape::OneAddress), remaining);
    }

    #[test]
    fn fifo_sends_fall_back_to_the_other_follower() {
        assert_eq!(
            brokers(&route(2), &fifo(), JAVA),
            ["127.0.0.1:8082 127.0.0.1:8084", "127.0.0.1:8084 127.0.0.1:8082"]
        );
        // Other sends are retried on another broker, so most can go directly to the leader.
        assert_eq!(brokers(&route(2), &topic(), JAVA)[0], "127.0.0.1:8083");
    }

    #[test]
    fn every_address_list_has_a_node_of_every_quorum() {
        let mut route = route(1);
        for node_id in [4, 5] {
            let client_address = format!("127.0.0.1:{}", 8081 + node_id);
            route.members.push(RouteMember { node_id, client_address, ..Default::default() });
        }
        for silent in 0..=2 {
            route.members[5 - silent..].iter_mut().for_each(|member| member.is_unavailable = true);
            for broker in brokers(&route, &fifo(), JAVA) {
                assert_eq!(broker.split(' ').count(), 3, "{broker}");
            }
        }
    }

    #[test]
    fn unreachable_nodes_are_omitted_while_two_nodes_remain() {
        let mut route = route(2);
        let names = |route: &GroupRoute| {
            let queues = queues(route, &topic(), Shape::OneAddress);
            let names = queues.into_iter().filter_map(|queue| Some(queue.broker?.name));
            names.collect::<std::collections::BTreeSet<_>>().into_iter().collect::<Vec<_>>()
        };
        route.members[2].is_unavailable = true;
        assert_eq!(names(&route), ["broker-a-1", "broker-a-2"]);
        // A new leader has not received a response from any follower yet.
        route.members[0].is_unavailable = true;
        assert_eq!(names(&route), ["broker-a-1", "broker-a-2", "broker-a-3"]);
    }

    /// A client keeps its connection to a frozen node for as long as the addresses stay the same.
    #[test]
    fn address_lists_omit_unreachable_nodes() {
        let mut route = route(3);
        route.members[0].is_unavailable = true;
        for shape in [JAVA, Shape::Go] {
            for broker in brokers(&route, &topic(), shape) {
                let lists = ["8082", "8083", "8084"].map(|port| broker.contains(port));
                assert_eq!(lists, [false, true, true], "{shape:?}: {broker}");
            }
        }
    }

    #[test]
    fn java_lists_of_host_names_change_with_the_term_and_the_period() {
        let first = |term, period| {
            brokers(&GroupRoute { term, ..named(2) }, &fifo(), Shape::Java { period }).remove(0)
        };
        assert_eq!(first(7, 258), "n1:1 n3:1 n2:1 127.7.1.2:0");
        assert_ne!(first(7, 258), first(8, 258));
        assert_ne!(first(7, 258), first(7, 259));
        assert_eq!(assigned(&named(2), &fifo(), JAVA), ["n1:1", "n2:1", "n3:1"]);
    }

    #[test]
    fn brokers_have_one_address_if_the_client_cannot_use_the_list() {
        let with_addresses = |address: &dyn Fn(u64) -> String| {
            let mut route = route(1);
            for member in &mut route.members {
                member.client_address = address(member.node_id);
            }
            route
        };
        let shared = with_addresses(&|_| "all:1".into());
        let ipv6 = with_addresses(&|id| format!("[::{id}]:1"));
        for shape in [JAVA, Shape::Go] {
            assert_eq!(brokers(&shared, &fifo(), shape), ["all:1"]);
            assert_eq!(brokers(&ipv6, &fifo(), shape), ["[::2]:1", "[::3]:1"]);
        }
        // A consumer echoes the address in its requests, where its length is limited.
        let long = with_addresses(&|id| format!("{}:{id}", "n".repeat(250)));
        assert_eq!(brokers(&long, &topic(), Shape::Go)[0], long.members[0].client_address);
    }

    #[test]
    fn assignments_do_not_change_in_a_failover() {
        for (before, mut after) in [(route(1), route(3)), (named(1), named(3))] {
            after.term += 1;
            after.members[0].is_unavailable = true;
            for shape in [Shape::OneAddress, JAVA, Shape::Go] {
                assert_eq!(assigned(&before, &fifo(), shape), assigned(&after, &fifo(), shape));
            }
        }
    }

    #[test]
    fn a_broker_name_begins_with_its_broker_group() {
        assert_eq!(broker_group_of("broker-a-12"), "broker-a");
        assert_eq!(broker_group_of("broker"), "broker", "a name without a node ID is unchanged");
    }

    #[test]
    fn endpoint_scheme_is_derived_from_the_host() {
        let scheme = |text| endpoints(text).map(|e| e.scheme());
        assert_eq!(scheme("10.0.0.1:1"), Some(AddressScheme::IPv4));
        assert_eq!(scheme("[::1]:1"), Some(AddressScheme::DomainName));
        assert_eq!(endpoints("[::1]:1").unwrap().addresses[0].host, "[::1]");
        assert_eq!(scheme("broker-0.broker:8081"), Some(AddressScheme::DomainName));
        assert_eq!(scheme("no port"), None);
    }
}
