//! The shape of a route: how a broker group looks to a client.
//!
//! Official clients treat several addresses in one `Endpoints` differently (some try them in order,
//! some pick one forever, some cannot parse them), but all of them retry a failed send on another
//! *broker name*. So each node of a group is listed as a broker of its own with a single address.
//! Every node accepts every call, and the leader alone decides the real queue; so the queues listed
//! here only steer traffic: all of them at the leader, one at each follower. Messages with a message
//! group are tried at one queue only: their topics have queues at followers, which the leader's death
//! does not disturb. What the code of some clients needs beyond that is in [`Shape`].
//!
//! Not here: which topics exist, who leads (the caller knows).

use crate::names;
use crate::raftmq::GroupRoute;
use crate::raftmq::RouteMember;
use crate::raftmq::RouteTopic;
use crate::v2::Address;
use crate::v2::AddressScheme;
use crate::v2::Assignment;
use crate::v2::Broker;
use crate::v2::Endpoints;
use crate::v2::MessageQueue;
use crate::v2::MessageType;
use crate::v2::Permission;
use crate::v2::Resource;

/// The queue id that stands for "any queue of that broker" in an assignment.
pub const ANY_QUEUE: i32 = -1;

/// Queues of a topic when nobody says how many.
pub const QUEUES_DEFAULT: u32 = 8;

/// Header of an operator's request with the name of the broker group that it is about.
pub const BROKER_GROUP_HEADER: &str = "raftmq-broker-group";

/// Header of the answer to an operator with the names of broker groups that do not have a change yet.
pub const MISSING_HEADER: &str = "raftmq-missing";

/// Whether all messages of a topic have an order: it is of type FIFO, or the newest message of a key takes the place of the
/// others. Such a topic is in one broker group only: message groups and keys would move to other queues whenever a group is
/// added or drained.
pub fn is_ordered(message_types: &[i32], compacted: bool) -> bool {
    compacted || message_types == [i32::from(MessageType::Fifo)]
}

/// A topic as it comes into being when it is first asked for.
pub fn to_be_created(name: &str) -> RouteTopic {
    RouteTopic {
        name: name.to_owned(),
        queue_count: if names::is_own_topic(name) { 1 } else { QUEUES_DEFAULT },
        message_types: vec![MessageType::Normal.into()],
        compacted: false,
    }
}

/// Broker names over which the queues of a broker group are spread. Never changes: classic clients keep offsets by broker name.
pub const BROKER_NAMES: u32 = 3;

/// A queue in the numbers of classic clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientQueue {
    /// Which broker name, below [`BROKER_NAMES`].
    pub name: u32,
    /// Among the queues of that name.
    pub id: u32,
}

impl ClientQueue {
    /// The queue that is number `queue_id` of its topic.
    pub fn of(queue_id: u32) -> Self {
        Self { name: queue_id % BROKER_NAMES, id: queue_id / BROKER_NAMES }
    }

    /// Its number in its topic, which may have fewer queues.
    pub fn number(self) -> u32 {
        self.id.saturating_mul(BROKER_NAMES).saturating_add(self.name)
    }

    /// The same, in a topic with `queue_count` queues. A queue that the topic does not have becomes another one of the same
    /// broker name, if that has any: clients know only the queues of a name.
    pub fn number_within(self, queue_count: u32) -> u32 {
        match self.id.checked_rem(queues_of(queue_count, self.name)) {
            Some(id) => Self { id, ..self }.number(),
            None => self.number() % queue_count,
        }
    }
}

/// How many queues of a topic a broker name has.
pub(crate) fn queues_of(queue_count: u32, name: u32) -> u32 {
    (queue_count + BROKER_NAMES - 1 - name) / BROKER_NAMES
}

/// What a client's own code needs of a route so that a dead node goes unnoticed. Read in the clients'
/// sources, and measured where `docs/decisions/0005` says so; all else is the same for all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A broker is one address; a failed send is retried at another broker (Go, C#, …).
    OneAddress,
    /// The same, but a broker may have several addresses, of which the client takes any that answers (Java). It has all where
    /// message groups are sent and while a node is silent; otherwise one, so that most sends go to the leader directly.
    AnyAddress,
    /// The client retries at the next queue of the list, whosever it is (Python): every node has as
    /// many queues, and neighbours in the list belong to different nodes.
    Interleaved,
    /// The client never forgets that it put a broker aside, and joins the addresses of a broker to a
    /// target without a scheme (Node): a broker is all addresses, its own first, with the scheme
    /// before it. Lists are interleaved too.
    AllAddresses,
    /// All asynchronous sends of the client go to one queue (C++). Each broker has one: the client sorts them with a
    /// comparison that is no order, which can end its process when there are more than 16.
    OneQueue,
}

impl Shape {
    /// The shape for the value of the header `x-mq-language`.
    pub fn of_language(language: &str) -> Self {
        match language {
            "JAVA" => Self::AnyAddress,
            "PYTHON" => Self::Interleaved,
            // What the client for Node.js says.
            "HTTP" | "NODE_JS" => Self::AllAddresses,
            "CPP" => Self::OneQueue,
            _ => Self::OneAddress,
        }
    }

    /// Whether each broker gets the addresses of all nodes. `is_needed`: a retry at another broker may not be enough.
    fn has_all_addresses(self, is_needed: bool) -> bool {
        match self {
            Self::AllAddresses => true,
            Self::AnyAddress => is_needed,
            Self::OneAddress | Self::Interleaved | Self::OneQueue => false,
        }
    }
}

/// The queues of `topic` as a producer or simple consumer sees them, the leader's first.
///
/// `resource` is echoed in each queue, as clients compare it with what they asked for. Queues are made as they are read: of
/// very many, an answer has room for some.
pub fn message_queues(
    route: &GroupRoute,
    topic: &RouteTopic,
    resource: &Resource,
    shape: Shape,
) -> impl Iterator<Item = MessageQueue> {
    let mut members = leader_first(route);
    let heard = members.iter().filter(|member| !member.is_silent).count();
    // Before the client asks for the next route, a silent node may be back and another one stopped.
    let has_all = shape.has_all_addresses(has_message_groups(topic) || heard < members.len());
    // Clients for Java and Go start only when each node in a route answers, and all send the messages of a message group to
    // one queue. They keep a route for 30 s, and need another node in it when one stops.
    if heard > 1 {
        members.retain(|member| !member.is_silent);
    }
    // A send that is tried at one queue only would fail until the client has the next route. A follower holds it until there
    // is another leader.
    if heard > 2 && (shape == Shape::OneQueue || has_message_groups(topic)) {
        members.retain(|member| member.node_id != route.leader_id);
    }
    let is_interleaved = !matches!(shape, Shape::OneAddress | Shape::AnyAddress);
    let queue_count = u64::from(if shape == Shape::OneQueue { 1 } else { topic.queue_count });
    let node_count = members.len() as u64;
    // Unless they are interleaved, the leader has all queues, and each other node has one.
    let of_first = match members.first() {
        Some(first) if first.node_id == route.leader_id => queue_count,
        _ => 1,
    };
    let count = match is_interleaved {
        true => queue_count * node_count,
        false => (of_first + node_count).saturating_sub(1),
    };
    (0..count).map(move |at| {
        let (node, id) = match is_interleaved {
            true => (at % node_count, at / node_count),
            false if at < of_first => (0, at),
            false => (at - of_first + 1, 0),
        };
        let member = members[node as usize];
        let endpoints = member_endpoints(route, member, shape, has_all);
        message_queue(member, endpoints, topic, resource, id as i32)
    })
}

/// One assignment for each node, with [`ANY_QUEUE`]: every member of a consumer group may receive
/// from every queue through any node.
///
/// The order does not depend on who leads: clients restart their receive loops when an assignment
/// changes, and a failover must not make them do so.
pub fn assignments(
    route: &GroupRoute,
    topic: &RouteTopic,
    resource: &Resource,
    shape: Shape,
) -> Vec<Assignment> {
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.sort_by_key(|member| member.node_id);
    let has_all = shape.has_all_addresses(has_message_groups(topic));
    members
        .into_iter()
        .map(|member| {
            let endpoints = member_endpoints(route, member, shape, has_all);
            let queue = message_queue(member, endpoints, topic, resource, ANY_QUEUE);
            Assignment { message_queue: Some(queue) }
        })
        .collect()
}

/// The broker group of a broker, whose name is `<group>-<node id>`.
pub fn broker_group_of(broker_name: &str) -> &str {
    broker_name.rsplit_once('-').map_or(broker_name, |(group, _)| group)
}

/// `host:port` as the single address of an `Endpoints`, with the scheme its text implies.
///
/// An IPv6 address is in brackets, and counts as a name: nearly all clients put `:port` behind the host as it is. The one
/// for Go would put brackets around it, but not around names.
///
/// Returns `None` when the text is not `host:port`.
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

/// Whether its messages may have a message group.
fn has_message_groups(topic: &RouteTopic) -> bool {
    topic.message_types.contains(&i32::from(MessageType::Fifo))
}

fn leader_first(route: &GroupRoute) -> Vec<&RouteMember> {
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.sort_by_key(|member| (member.node_id != route.leader_id, member.node_id));
    members
}

/// The address of `member`, and those of the others behind it when the client can use them: some
/// clients take several addresses only as IPv4 literals.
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
    if all.iter().any(|one| one.scheme() != AddressScheme::IPv4) {
        return Some(own);
    }
    own.addresses = all.into_iter().flat_map(|one| one.addresses).collect();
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
        broker: Some(Broker {
            name: member.broker_name.clone(),
            // 0 marks a broker that takes writes; clients ignore all others.
            id: 0,
            endpoints,
        }),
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
        RouteTopic { queue_count: 4, ..to_be_created("t") }
    }

    fn queues(route: &GroupRoute, topic: &RouteTopic, shape: Shape) -> Vec<MessageQueue> {
        message_queues(route, topic, &Resource::default(), shape).collect()
    }

    /// Each queue as `<broker name> <port>,…`.
    fn described(route: &GroupRoute, topic: &RouteTopic, language: &str) -> Vec<String> {
        let shape = Shape::of_language(language);
        let queues = queues(route, topic, shape);
        let brokers = queues.into_iter().filter_map(|queue| queue.broker);
        let described = brokers.map(|broker| {
            let addresses = broker.endpoints.unwrap_or_default().addresses;
            let ports: Vec<_> = addresses.iter().map(|it| it.port.to_string()).collect();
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
    fn only_queues_that_are_read_are_made() {
        let (route, resource) = (route(2), Resource::default());
        let endless = RouteTopic { queue_count: u32::MAX, ..topic() };
        for language in ["GO", "PYTHON"] {
            let shape = Shape::of_language(language);
            assert_eq!(message_queues(&route, &endless, &resource, shape).take(9).count(), 9);
        }
    }

    #[test]
    fn neighbours_differ_where_the_client_needs_it() {
        let shape = Shape::of_language("PYTHON");
        let queues = queues(&route(2), &topic(), shape);
        let names: Vec<_> =
            queues.into_iter().filter_map(|queue| queue.broker).map(|b| b.name).collect();
        assert_eq!(names.len(), 12);
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]));
    }

    #[test]
    fn all_addresses_stand_behind_a_scheme_where_the_client_needs_it() {
        let shape = Shape::of_language("HTTP");
        let queues = queues(&route(2), &topic(), shape);
        let first = queues[0].broker.clone().and_then(|broker| broker.endpoints);
        let addresses = first.map(|endpoints| endpoints.addresses).unwrap_or_default();
        let ports: Vec<i32> = addresses.iter().map(|address| address.port).collect();
        assert_eq!(ports, [8083, 8082, 8084], "its own first");
        assert_eq!(addresses[0].host, "ipv4:127.0.0.1");
        assert_eq!(addresses[1].host, "127.0.0.1");
    }

    #[test]
    fn sends_that_are_tried_at_one_queue_do_not_go_to_the_leader() {
        let types = vec![MessageType::Normal.into(), MessageType::Fifo.into()];
        let fifo = RouteTopic { message_types: types, ..topic() };
        let at_followers = ["broker-a-1 8082", "broker-a-3 8084"];
        for language in ["GO", "DOTNET", "RUST"] {
            assert_eq!(described(&route(2), &fifo, language), at_followers, "{language}");
        }
        assert_eq!(described(&route(2), &topic(), "CPP"), at_followers);
        // Any address that answers will do.
        let all = ["broker-a-1 8082,8083,8084", "broker-a-3 8084,8082,8083"];
        assert_eq!(described(&route(2), &fifo, "JAVA"), all);
        assert_eq!(described(&route(2), &topic(), "JAVA")[0], "broker-a-2 8083");
        // Clients keep this route while the node comes back and the next one is restarted.
        let mut smaller = route(2);
        smaller.members[2].is_silent = true;
        let names = described(&smaller, &fifo, "GO");
        assert!(names.contains(&"broker-a-2 8083".to_owned()), "{names:?}");
        assert!(names.contains(&"broker-a-1 8082".to_owned()), "{names:?}");
    }

    #[test]
    fn no_message_group_waits_for_a_node_that_is_away() {
        let mut route = route(2);
        let names = |route: &GroupRoute| {
            let queues = queues(route, &topic(), Shape::OneAddress);
            let names = queues.into_iter().filter_map(|queue| Some(queue.broker?.name));
            names.collect::<std::collections::BTreeSet<_>>().into_iter().collect::<Vec<_>>()
        };
        route.members[2].is_silent = true;
        assert_eq!(names(&route), ["broker-a-1", "broker-a-2"]);
        // A new leader has not heard of the others yet.
        route.members[0].is_silent = true;
        assert_eq!(names(&route), ["broker-a-1", "broker-a-2", "broker-a-3"]);
    }

    /// Nodes that are restarted one after the other: the two that are listed may both be away.
    #[test]
    fn java_keeps_the_address_of_a_silent_node() {
        let mut route = route(3);
        let address_counts = |route: &GroupRoute| {
            let queues = queues(route, &topic(), Shape::AnyAddress).into_iter();
            let counts = queues.map(|it| it.broker.unwrap().endpoints.unwrap().addresses.len());
            std::collections::BTreeSet::from_iter(counts)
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
    fn names_stay_single() {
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
        assert_eq!(broker_group_of("broker"), "broker", "of another server");
    }

    #[test]
    fn endpoints_have_the_scheme_of_their_text() {
        let scheme = |text| endpoints(text).map(|e| e.scheme());
        assert_eq!(scheme("10.0.0.1:1"), Some(AddressScheme::IPv4));
        assert_eq!(scheme("[::1]:1"), Some(AddressScheme::DomainName));
        assert_eq!(endpoints("[::1]:1").unwrap().addresses[0].host, "[::1]");
        assert_eq!(scheme("broker-0.broker:8081"), Some(AddressScheme::DomainName));
        assert_eq!(scheme("no port"), None);
    }
}
