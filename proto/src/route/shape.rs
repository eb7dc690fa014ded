//! The adjustments of a gRPC route for individual client implementations.
//!
//! A client that cannot fail over by itself gets the broker group's load balancer, if there is one.
//! `DESIGN.md#routes-of-grpc-clients` gives the rationale.

use std::net::Ipv4Addr;
use std::time::{SystemTime, UNIX_EPOCH};

use tonic::metadata::MetadataMap;

use super::{endpoints, has_message_groups};
use crate::header;
use crate::limits::LABEL_BYTES_MAX;
use crate::raftmq::{GroupRoute, RouteMember, RouteTopic};
use crate::v2::{Address, AddressScheme, Endpoints};

/// The version of the Go client whose address parser [`go_list`] is written for. Versions up to
/// 5.1.3 cannot parse the list, and a later version that changes the parser could not connect at
/// all, so every other version gets single addresses.
const GO_VERSION: &str = "5.1.4";
/// The interval in seconds at which a Java client is made to resolve a list of host names again.
const JAVA_RESOLVE_INTERVAL_S: u64 = 600;
/// The maximum number of addresses of a broker. The `http` crate rejects an `:authority` with more
/// than eight colons before an `@`.
const ADDRESSES_MAX: usize = 8;

/// The route layout that a client implementation needs to fail over transparently when a node
/// fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Each broker has one address: that of the load balancer, or else its own. Node.js, Rust, C#,
    /// other versions of the Go client, and unknown clients get this layout.
    OneAddress,
    /// Each broker has its own address. RaftMQ's client chooses among the nodes itself.
    Direct,
    /// The Java client retries on another broker, and connects to a random reachable address of a
    /// broker. It gets address lists only where a retry on another broker may not be enough, so
    /// that most sends go directly to the leader.
    Java {
        /// A counter that advances every ten minutes. It is part of each list of host names, which
        /// the client resolves again only when the list changes.
        period: u16,
    },
    /// The Go client makes all attempts of a send on one broker, and blocks all its requests for
    /// 5 s whenever it dials an unreachable broker. Without a load balancer, it gets address lists.
    Go,
    /// The Python client retries a plain send on the next queue, so each node has one queue. It
    /// needs the load balancer only for FIFO messages.
    Python,
    /// The C++ client uses a single queue for all asynchronous sends.
    ///
    /// Each broker gets one queue, because the client sorts queues with an invalid comparator that
    /// can crash the process when there are more than 16.
    Cpp,
}

impl Shape {
    /// Returns the layout for the client that sent a request with these headers at the time `now`.
    pub fn for_client(metadata: &MetadataMap, now: SystemTime) -> Self {
        match header(metadata, "x-mq-language") {
            "JAVA" => {
                let now_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
                Self::Java { period: (now_s / JAVA_RESOLVE_INTERVAL_S) as u16 }
            }
            "GO" if header(metadata, "x-mq-client-version") == GO_VERSION => Self::Go,
            "PYTHON" => Self::Python,
            "CPP" => Self::Cpp,
            "OTHER" => Self::Direct,
            _ => Self::OneAddress,
        }
    }

    /// Returns the layout for assignments, which must never change. That excludes the Java client's
    /// lists of host names.
    pub(super) fn for_assignments(self, route: &GroupRoute) -> Self {
        let is_java = matches!(self, Self::Java { .. });
        if is_java && !advertises_ipv4(route) { Self::Direct } else { self }
    }

    /// Returns the endpoints of the broker that stands for the first of `nodes`. The other nodes
    /// are its fallbacks, in order of preference. `needs_fallback` is true if a retry on another
    /// broker may not be enough.
    ///
    /// An address list has a majority of the broker group, so it includes a running node whenever
    /// the group has a quorum. It has no more than that, so that every node is missing from some
    /// list, and one frozen node cannot hold all connections of a client.
    pub(super) fn endpoints(
        self,
        route: &GroupRoute,
        topic: &RouteTopic,
        nodes: &[&RouteMember],
        needs_fallback: bool,
    ) -> Option<Endpoints> {
        if self.uses_load_balancer(topic) && !route.load_balancer.is_empty() {
            return endpoints(&route.load_balancer);
        }
        let own = endpoints(&nodes.first()?.client_address)?;
        let is_ipv4 = advertises_ipv4(route);
        let majority = || address_list(nodes, route.members.len() / 2 + 1);
        let list = match self {
            Self::Go => majority().and_then(|list| go_list(&list)),
            Self::Java { .. } if needs_fallback && is_ipv4 => majority().map(ipv4_endpoints),
            Self::Java { period } if needs_fallback => {
                address_list(nodes, nodes.len()).map(|list| java_names(list, route.term, period))
            }
            _ => None,
        };
        Some(list.unwrap_or(own))
    }

    /// Returns whether the client gets the load balancer for `topic`. Node addresses are better
    /// for a client that can use them, because routes then steer it away from a frozen node.
    fn uses_load_balancer(self, topic: &RouteTopic) -> bool {
        match self {
            Self::Java { .. } | Self::Direct => false,
            Self::Python => has_message_groups(topic),
            Self::OneAddress | Self::Go | Self::Cpp => true,
        }
    }
}

/// Returns whether every node advertises an IPv4 literal.
fn advertises_ipv4(route: &GroupRoute) -> bool {
    route.members.iter().all(|member| {
        let host = member.client_address.rsplit_once(':').map(|(host, _)| host);
        host.is_some_and(|host| host.parse::<Ipv4Addr>().is_ok())
    })
}

/// Returns the first `count` distinct addresses of `nodes`. Returns `None` if there is only one, or
/// if a host contains a character that is special in a gRPC target, as an IPv6 literal does.
fn address_list(nodes: &[&RouteMember], count: usize) -> Option<Vec<Address>> {
    let mut list = Vec::new();
    let all = nodes.iter().filter_map(|node| endpoints(&node.client_address));
    for address in all.flat_map(|endpoints| endpoints.addresses) {
        if list.len() < count.min(ADDRESSES_MAX) && !list.contains(&address) {
            list.push(address);
        }
    }
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_usable = list.len() > 1 && list.iter().all(|address| address.host.bytes().all(is_plain));
    is_usable.then_some(list)
}

fn ipv4_endpoints(addresses: Vec<Address>) -> Endpoints {
    Endpoints { scheme: AddressScheme::IPv4.into(), addresses }
}

/// Encodes a list of host names for the Java client, which accepts it under the IPv4 scheme.
///
/// The client resolves the names only once for each distinct list (`Endpoints.toSocketAddresses`),
/// but a node may return with another IP address. The list therefore includes the leader, which
/// keeps its address throughout its term, and ends with a placeholder that changes with the term
/// and with `period`. A connection to the placeholder, port 0 on loopback, fails immediately.
fn java_names(mut list: Vec<Address>, term: u64, period: u16) -> Endpoints {
    let [high, low] = period.to_be_bytes();
    list.push(Address { host: Ipv4Addr::new(127, term as u8, high, low).to_string(), port: 0 });
    ipv4_endpoints(list)
}

/// Encodes a list as a target of the Go client's `ip` resolver, disguised as one domain name.
/// Returns `None` if it is too long for the requests in which the client echoes it.
///
/// The client uses the whole list as its TLS server name and as `:authority`. `rustls` and `h2`
/// reject both for a regular list, so two entries that cannot be dialed enclose the addresses:
///
/// - Go sends no server name if the text before the last `%` is an IP address. The first entry is
///   therefore an IP address and a space, which gRPC escapes as `%20`.
/// - The last entry is `@`, which turns the addresses into the user information of the authority.
///
/// The separator `;` is escaped, so that `utils.ParseTarget` does not split and reorder the list.
fn go_list(list: &[Address]) -> Option<Endpoints> {
    let addresses: Vec<_> =
        list.iter().map(|Address { host, port }| format!("{host}:{port}")).collect();
    let host = format!("ip:/0.0.0.0%20%3B{}%3B@", addresses.join("%3B"));
    (host.len() <= LABEL_BYTES_MAX).then(|| Endpoints {
        scheme: AddressScheme::DomainName.into(),
        addresses: vec![Address { host, port: 0 }],
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tonic::codegen::http::uri::Authority;

    use super::*;

    fn shape(language: &str, version: &str) -> Shape {
        let mut metadata = MetadataMap::new();
        metadata.insert("x-mq-language", language.parse().unwrap());
        metadata.insert("x-mq-client-version", version.parse().unwrap());
        let now = UNIX_EPOCH + Duration::from_secs(3 * JAVA_RESOLVE_INTERVAL_S + 1);
        Shape::for_client(&metadata, now)
    }

    #[test]
    fn only_clients_that_are_known_to_parse_a_list_get_one() {
        assert_eq!(shape("JAVA", "5.2.0"), Shape::Java { period: 3 });
        assert_eq!(shape("GO", "5.1.4"), Shape::Go);
        // Go clients up to 5.1.3 report themselves as 5.0.1-rc1, and the Node.js client as HTTP.
        for (language, version) in [("GO", "5.0.1-rc1"), ("GO", "6.0.0"), ("HTTP", "1.0.8")] {
            assert_eq!(shape(language, version), Shape::OneAddress, "{language} {version}");
        }
    }

    #[test]
    fn the_longest_go_list_is_a_valid_authority() {
        let list = vec![Address { host: "10.0.0.1".to_owned(), port: 8081 }; ADDRESSES_MAX];
        let go = go_list(&list).unwrap().addresses.remove(0).host;
        let go = format!("{}:0", go.trim_start_matches("ip:/").replace("%3B", ";"));
        go.parse::<Authority>().unwrap();
    }
}
