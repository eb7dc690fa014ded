//! Builds the topic routes and assignments that gRPC clients receive.
//!
//! The official clients handle multiple addresses in one `Endpoints` inconsistently: some try them
//! in order, some pick one permanently, and some cannot parse them. All of them, however, retry a
//! failed send on another broker name. Each node of a broker group is therefore listed as a
//! separate broker with a single address.
//!
//! Every node accepts every request, and the leader chooses the queue that stores a message. The
//! listed queues only steer traffic: by default, the leader is listed with the topic's queue count
//! and each follower with one queue. Clients never retry a FIFO message on another queue, so FIFO
//! topics list their queues on the followers, whose connections survive a leader failure. [`Shape`]
//! describes the adjustments for individual clients.
//!
//! The caller supplies the topics and the current leader.

use crate::ids::QueueId;
use crate::names;
use crate::raftmq::{GroupRoute, RouteMember, RouteTopic};
use crate::v2::{
    Address, AddressScheme, Assignment, Broker, Endpoints, MessageQueue, MessageType, Permission,
    Resource,
};

/// The queue ID in an assignment that means any queue of the broker.
pub const ANY_QUEUE: i32 = -1;

/// The default number of queues of a topic.
pub const QUEUES_DEFAULT: u32 = 8;

/// The admin request header that names the target broker group.
pub const BROKER_GROUP_HEADER: &str = "raftmq-broker-group";

/// The admin response header that lists the broker groups that have not yet applied the change that
/// the request made.
pub const MISSING_HEADER: &str = "raftmq-missing";

/// Returns whether a topic is ordered, that is, FIFO-only or compacted.
///
/// An ordered topic exists in only one broker group. Otherwise its message groups and keys would
/// move to other queues whenever a broker group is added or drained (emptied for removal).
pub fn is_ordered(message_types: &[i32], compacted: bool) -> bool {
    compacted || message_types == [i32::from(MessageType::Fifo)]
}

/// Returns the route entry that a topic will have once it is created automatically on first use.
pub fn auto_created_topic(name: &str) -> RouteTopic {
    RouteTopic {
        name: name.to_owned(),
        queue_count: if names::is_broker_managed_topic(name) { 1 } else { QUEUES_DEFAULT },
        message_types: vec![MessageType::Normal.into()],
        compacted: false,
    }
}

/// The number of broker names over which a broker group spreads its queues for remoting clients. It
/// must never change, because these clients store offsets by broker name.
pub const BROKER_NAME_COUNT: u32 = 3;

/// A queue as remoting clients address it: a broker name and a queue ID within that broker name.
///
/// Queue `n` of a topic is queue `n / 3` of broker name `n % 3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemotingQueue {
    /// The index of the broker name, less than [`BROKER_NAME_COUNT`].
    pub broker_index: u32,
    /// The queue ID within the broker name.
    pub id: u32,
}

impl RemotingQueue {
    /// Converts a topic-wide queue ID.
    pub fn from_queue_id(QueueId(queue_id): QueueId) -> Self {
        Self { broker_index: queue_id % BROKER_NAME_COUNT, id: queue_id / BROKER_NAME_COUNT }
    }

    /// Returns the topic-wide queue ID, which may exceed the topic's queue count.
    pub fn queue_id(self) -> QueueId {
        QueueId(self.id.saturating_mul(BROKER_NAME_COUNT).saturating_add(self.broker_index))
    }

    /// Returns the topic-wide queue ID, wrapped to a topic with `queue_count` queues.
    ///
    /// An out-of-range queue maps to another queue of the same broker name if there is one, because
    /// clients know only the queue IDs within a broker name.
    pub fn queue_id_within(self, queue_count: u32) -> QueueId {
        match self.id.checked_rem(queue_count_for_broker(queue_count, self.broker_index)) {
            Some(id) => Self { id, ..self }.queue_id(),
            None => QueueId(self.queue_id().get() % queue_count),
        }
    }
}

/// Returns how many of a topic's queues belong to the broker name with the given index.
pub(crate) fn queue_count_for_broker(queue_count: u32, broker_index: u32) -> u32 {
    (queue_count + BROKER_NAME_COUNT - 1 - broker_index) / BROKER_NAME_COUNT
}

/// The route layout that a client implementation needs to fail over transparently when a node
/// fails.
///
/// The layouts are derived from the clients' source code and from the measurements in
/// `docs/decisions/0005`. In all other respects, every client receives the same route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Each broker has one address, and the client retries a failed send on another broker (Go, C#
    /// and others).
    OneAddress,
    /// The client retries on another broker, and also uses any reachable address of a broker
    /// (Java).
    ///
    /// Each broker lists all addresses if the topic accepts FIFO messages or a node is unreachable.
    /// Otherwise it lists one, so that most sends go directly to the leader.
    AnyAddress,
    /// The client retries on the next queue in the list, regardless of its broker (Python). All
    /// nodes get the same number of queues, and adjacent queues belong to different nodes.
    Interleaved,
    /// The client isolates a failed broker permanently, and joins a broker's addresses into a gRPC
    /// target without a scheme (Node.js).
    ///
    /// Each broker lists all addresses, starting with its own, which is prefixed with the scheme.
    /// The queues are also interleaved.
    AllAddresses,
    /// The client uses a single queue for all asynchronous sends (C++).
    ///
    /// Each broker gets one queue, because the client sorts queues with an invalid comparator that
    /// can crash the process when there are more than 16.
    OneQueue,
}

impl Shape {
    /// Returns the layout for a value of the `x-mq-language` header.
    pub fn for_language(language: &str) -> Self {
        match language {
            "JAVA" => Self::AnyAddress,
            "PYTHON" => Self::Interleaved,
            // The Node.js client reports one of these values.
            "HTTP" | "NODE_JS" => Self::AllAddresses,
            "CPP" => Self::OneQueue,
            _ => Self::OneAddress,
        }
    }

    /// Returns whether each broker lists the addresses of all nodes. `is_needed` is true if a retry
    /// on another broker may not be enough: FIFO sends never switch brokers, and a route that omits
    /// an unreachable node has fewer brokers to retry on.
    fn has_all_addresses(self, is_needed: bool) -> bool {
        match self {
            Self::AllAddresses => true,
            Self::AnyAddress => is_needed,
            Self::OneAddress | Self::Interleaved | Self::OneQueue => false,
        }
    }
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
    let reachable = members.iter().filter(|member| !member.is_silent).count();
    // While a node is unreachable, list all addresses, including its own. Before the client
    // refreshes the route, that node may return and the listed nodes may stop.
    let has_all = shape.has_all_addresses(has_message_groups(topic) || reachable < members.len());
    // Unreachable nodes are omitted: the Java and Go clients start only if every node in the route
    // responds, and a message group that is pinned to a queue of such a node could not be sent. At
    // least two nodes stay listed, because clients cache a route for 30 s and need an alternative
    // when a node stops.
    if reachable > 1 {
        members.retain(|member| !member.is_silent);
    }
    // A send that is tried on only one queue avoids the leader: after a leader failure, it would
    // fail until the next route refresh. A follower holds the send until a new leader is elected.
    if reachable > 2 && (shape == Shape::OneQueue || has_message_groups(topic)) {
        members.retain(|member| member.node_id != route.leader_id);
    }
    let is_interleaved = !matches!(shape, Shape::OneAddress | Shape::AnyAddress);
    let queue_count = u64::from(if shape == Shape::OneQueue { 1 } else { topic.queue_count });
    let node_count = members.len() as u64;
    // Without interleaving, the leader (if listed) gets all queues and every other node gets one.
    let first_node_queues = match members.first() {
        Some(first) if first.node_id == route.leader_id => queue_count,
        _ => 1,
    };
    let count = if is_interleaved {
        queue_count * node_count
    } else {
        (first_node_queues + node_count).saturating_sub(1)
    };
    (0..count).map(move |index| {
        let (node, id) = match is_interleaved {
            true => (index % node_count, index / node_count),
            false if index < first_node_queues => (0, index),
            false => (index - first_node_queues + 1, 0),
        };
        let member = members[node as usize];
        let endpoints = member_endpoints(route, member, shape, has_all);
        message_queue(member, endpoints, topic, resource, id as i32)
    })
}

/// Returns one assignment per node, each with [`ANY_QUEUE`]. Every member of a consumer group can
/// receive from every queue through any node.
///
/// The order is independent of the leader. Clients restart their receive loops when an assignment
/// changes, and a failover must not trigger that.
pub fn assignments(
    route: &GroupRoute,
    topic: &RouteTopic,
    resource: &Resource,
    shape: Shape,
) -> Vec<Assignment> {
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.sort_by_key(|member| member.node_id);
    let has_all = shape.has_all_addresses(has_message_groups(topic));
    let assign = |member| {
        let endpoints = member_endpoints(route, member, shape, has_all);
        let queue = message_queue(member, endpoints, topic, resource, ANY_QUEUE);
        Assignment { message_queue: Some(queue) }
    };
    members.into_iter().map(assign).collect()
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

/// Returns the address of `member`. If `has_all` is set, the addresses of the other nodes follow,
/// but only if all of them are IPv4 literals, because some clients accept no other address lists.
fn member_endpoints(
    route: &GroupRoute,
    member: &RouteMember,
    shape: Shape,
    has_all: bool,
) -> Option<Endpoints> {
    let mut own = endpoints(&member.client_address)?;
    if !has_all {
        return Some(own);
    }
    let mut others: Vec<&RouteMember> =
        route.members.iter().filter(|other| other.node_id != member.node_id).collect();
    others.sort_by_key(|other| other.node_id);
    let mut all = vec![own.clone()];
    all.extend(others.iter().filter_map(|other| endpoints(&other.client_address)));
    if all.iter().any(|endpoint| endpoint.scheme() != AddressScheme::IPv4) {
        return Some(own);
    }
    own.addresses = all.into_iter().flat_map(|endpoint| endpoint.addresses).collect();
    if shape == Shape::AllAddresses
        && let Some(first) = own.addresses.first_mut()
    {
        first.host = format!("ipv4:{}", first.host);
    }
    Some(own)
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
            is_silent: false,
            remoting_port: 0,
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

    /// Formats each queue as `<broker name> <port>,…`.
    fn describe_queues(route: &GroupRoute, topic: &RouteTopic, language: &str) -> Vec<String> {
        let shape = Shape::for_language(language);
        let queues = queues(route, topic, shape);
        let brokers = queues.into_iter().filter_map(|queue| queue.broker);
        let described = brokers.map(|broker| {
            let addresses = broker.endpoints.unwrap_or_default().addresses;
            let ports: Vec<_> = addresses.iter().map(|address| address.port.to_string()).collect();
            format!("{} {}", broker.name, ports.join(","))
        });
        described.collect()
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
    fn queues_are_generated_lazily() {
        let (route, resource) = (route(2), Resource::default());
        let huge = RouteTopic { queue_count: u32::MAX, ..topic() };
        for language in ["GO", "PYTHON"] {
            let shape = Shape::for_language(language);
            assert_eq!(message_queues(&route, &huge, &resource, shape).take(9).count(), 9);
        }
    }

    #[test]
    fn python_routes_interleave_brokers() {
        let shape = Shape::for_language("PYTHON");
        let queues = queues(&route(2), &topic(), shape);
        let names: Vec<_> =
            queues.into_iter().filter_map(|queue| queue.broker).map(|b| b.name).collect();
        assert_eq!(names.len(), 12);
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]));
    }

    #[test]
    fn nodejs_routes_list_all_addresses_with_a_scheme_prefix() {
        let shape = Shape::for_language("HTTP");
        let queues = queues(&route(2), &topic(), shape);
        let first = queues[0].broker.clone().and_then(|broker| broker.endpoints);
        let addresses = first.map(|endpoints| endpoints.addresses).unwrap_or_default();
        let ports: Vec<i32> = addresses.iter().map(|address| address.port).collect();
        assert_eq!(ports, [8083, 8082, 8084], "the broker's own address must come first");
        assert_eq!(addresses[0].host, "ipv4:127.0.0.1");
        assert_eq!(addresses[1].host, "127.0.0.1");
    }

    #[test]
    fn single_queue_sends_are_routed_to_followers() {
        let types = vec![MessageType::Normal.into(), MessageType::Fifo.into()];
        let fifo = RouteTopic { message_types: types, ..topic() };
        let at_followers = ["broker-a-1 8082", "broker-a-3 8084"];
        for language in ["GO", "DOTNET", "RUST"] {
            assert_eq!(describe_queues(&route(2), &fifo, language), at_followers, "{language}");
        }
        assert_eq!(describe_queues(&route(2), &topic(), "CPP"), at_followers);
        // The Java client uses any reachable address.
        let all = ["broker-a-1 8082,8083,8084", "broker-a-3 8084,8082,8083"];
        assert_eq!(describe_queues(&route(2), &fifo, "JAVA"), all);
        assert_eq!(describe_queues(&route(2), &topic(), "JAVA")[0], "broker-a-2 8083");
        // With one follower unreachable, the leader stays listed, so that clients still have two
        // nodes.
        let mut smaller = route(2);
        smaller.members[2].is_silent = true;
        let names = describe_queues(&smaller, &fifo, "GO");
        assert!(names.contains(&"broker-a-2 8083".to_owned()), "{names:?}");
        assert!(names.contains(&"broker-a-1 8082".to_owned()), "{names:?}");
    }

    #[test]
    fn unreachable_nodes_are_omitted_while_two_nodes_remain() {
        let mut route = route(2);
        let names = |route: &GroupRoute| {
            let queues = queues(route, &topic(), Shape::OneAddress);
            let names = queues.into_iter().filter_map(|queue| Some(queue.broker?.name));
            names.collect::<std::collections::BTreeSet<_>>().into_iter().collect::<Vec<_>>()
        };
        route.members[2].is_silent = true;
        assert_eq!(names(&route), ["broker-a-1", "broker-a-2"]);
        // A new leader has not received a response from any follower yet.
        route.members[0].is_silent = true;
        assert_eq!(names(&route), ["broker-a-1", "broker-a-2", "broker-a-3"]);
    }

    /// The route lists only the two reachable nodes as brokers. During a rolling restart, both may
    /// be down while the client still caches the route, so it needs the third node's address.
    #[test]
    fn java_routes_keep_the_address_of_an_unreachable_node() {
        let mut route = route(3);
        let address_counts = |route: &GroupRoute| {
            let queues = queues(route, &topic(), Shape::AnyAddress).into_iter();
            let counts =
                queues.map(|queue| queue.broker.unwrap().endpoints.unwrap().addresses.len());
            counts.collect::<std::collections::BTreeSet<_>>()
        };
        let assigned =
            |route| assignments(route, &topic(), &Resource::default(), Shape::AnyAddress);
        let before = route.clone();
        assert_eq!(address_counts(&route), [1].into());
        route.members[0].is_silent = true;
        assert_eq!(address_counts(&route), [3].into());
        assert_eq!(assigned(&route), assigned(&before));
    }

    #[test]
    fn host_names_disable_address_lists() {
        let mut named = route(2);
        named.members[0].client_address = "broker-0.broker:8081".into();
        let queues = queues(&named, &topic(), Shape::AllAddresses);
        let counts = queues.iter().map(|queue| {
            let endpoints = queue.broker.clone().and_then(|broker| broker.endpoints);
            endpoints.map_or(0, |endpoints| endpoints.addresses.len())
        });
        assert!(counts.into_iter().all(|count| count == 1));
    }

    #[test]
    fn assignments_do_not_change_with_the_leader() {
        let resource = Resource::default();
        assert_eq!(
            assignments(&route(1), &topic(), &resource, Shape::OneAddress),
            assignments(&route(3), &topic(), &resource, Shape::OneAddress)
        );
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
