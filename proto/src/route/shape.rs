//! The adjustments of a gRPC route for individual client implementations.
//!
//! The official clients turn a broker's `Endpoints` into a gRPC target in different ways, so each
//! needs its own encoding of an address list. The encodings follow the clients' source code, and
//! `docs/decisions/0005` gives the rationale.

use std::net::Ipv4Addr;
use std::time::{SystemTime, UNIX_EPOCH};

use tonic::metadata::MetadataMap;

use super::endpoints;
use crate::header;
use crate::limits::LABEL_BYTES_MAX;
use crate::raftmq::{GroupRoute, RouteMember};
use crate::v2::{Address, AddressScheme, Endpoints};

/// The version of the Go client whose address parser [`go_list`] is written for. Versions up to
/// 5.1.3 cannot parse the list, and a later version that changes the parser could not connect at
/// all, so every other version gets single addresses.
const GO_VERSION: &str = "5.1.4";
/// The newest major and minor version of the `grpcio` package that is known to parse a
/// [`python_list`]. Python clients with a newer one get single addresses.
const GRPCIO_VERSION_MAX: (u32, u32) = (1, 85);
/// The interval in seconds at which a Java client is made to resolve a list of host names again.
const JAVA_RESOLVE_INTERVAL_S: u64 = 600;
/// The maximum number of addresses of a broker. The `http` crate rejects an `:authority` with more
/// than eight colons before an `@`.
const ADDRESSES_MAX: usize = 8;

/// The route layout that a client implementation needs to fail over transparently when a node
/// fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Each broker has one address (Rust, C#, other versions of the Go client, and unknown
    /// clients).
    OneAddress,
    /// The Java client retries on another broker, and connects to a random reachable address of a
    /// broker. It gets address lists only where a retry on another broker may not be enough, so
    /// that most sends go directly to the leader.
    Java {
        /// A counter that advances every ten minutes. It is part of each list of host names, which
        /// the client resolves again only when the list changes.
        period: u16,
    },
    /// The Go client makes all attempts of a send on one broker, and blocks all its requests for
    /// 5 s whenever it dials an unreachable broker. It always gets address lists.
    Go,
    /// The Python client retries on the next queue in the list, regardless of its broker. All nodes
    /// get the same number of queues, and adjacent queues belong to different nodes. It gets
    /// address lists where a retry on another broker may not be enough.
    Python {
        /// Whether the client can use address lists. With TLS it cannot, because it would expect
        /// the whole list as the name in the certificate.
        accepts_lists: bool,
    },
    /// The Node.js client isolates a failed broker permanently. It always gets address lists, and
    /// its queues are interleaved like those of the Python client.
    Node,
    /// The C++ client uses a single queue for all asynchronous sends.
    ///
    /// Each broker gets one queue, because the client sorts queues with an invalid comparator that
    /// can crash the process when there are more than 16.
    Cpp,
}

impl Shape {
    /// Returns the layout for the client that sent a request with these headers at the time `now`.
    /// `is_encrypted` is true if the request arrived over TLS.
    pub fn for_client(metadata: &MetadataMap, is_encrypted: bool, now: SystemTime) -> Self {
        match header(metadata, "x-mq-language") {
            "JAVA" => {
                let now_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
                Self::Java { period: (now_s / JAVA_RESOLVE_INTERVAL_S) as u16 }
            }
            "GO" if header(metadata, "x-mq-client-version") == GO_VERSION => Self::Go,
            "PYTHON" => {
                let version = grpcio_version(header(metadata, "user-agent"));
                let is_known = version.is_some_and(|version| version <= GRPCIO_VERSION_MAX);
                Self::Python { accepts_lists: is_known && !is_encrypted }
            }
            // The Node.js client reports one of these values.
            "HTTP" | "NODE_JS" => Self::Node,
            "CPP" => Self::Cpp,
            _ => Self::OneAddress,
        }
    }

    /// Returns the layout for assignments, which must never change. That excludes the Java client's
    /// lists of host names.
    pub(super) fn for_assignments(self, route: &GroupRoute) -> Self {
        let is_java = matches!(self, Self::Java { .. });
        if is_java && !advertises_ipv4(route) { Self::OneAddress } else { self }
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
        nodes: &[&RouteMember],
        needs_fallback: bool,
    ) -> Option<Endpoints> {
        let own = endpoints(&nodes.first()?.client_address)?;
        let is_ipv4 = advertises_ipv4(route);
        let majority = || address_list(nodes, route.members.len() / 2 + 1);
        let list = match self {
            Self::Go => majority().and_then(|list| go_list(&list)),
            Self::Java { .. } if needs_fallback && is_ipv4 => majority().map(ipv4_endpoints),
            Self::Java { period } if needs_fallback => {
                address_list(nodes, nodes.len()).map(|list| java_names(list, route.term, period))
            }
            Self::Python { accepts_lists: true } if needs_fallback && is_ipv4 => {
                majority().map(|list| python_list(&list))
            }
            Self::Node if is_ipv4 => majority().map(node_list),
            _ => None,
        };
        Some(list.unwrap_or(own))
    }
}

/// Parses the major and minor version from a user agent such as `grpc-python-asyncio/1.85.1 …`.
fn grpcio_version(user_agent: &str) -> Option<(u32, u32)> {
    let (_, version) = user_agent.split_once("grpc-python")?.1.split_once('/')?;
    let mut numbers = version.split('.').map(str::parse::<u32>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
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

fn join(list: &[Address], separator: &str) -> String {
    let addresses = list.iter().map(|Address { host, port }| format!("{host}:{port}"));
    addresses.collect::<Vec<_>>().join(separator)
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
    let host = format!("ip:/0.0.0.0%20%3B{}%3B@", join(list, "%3B"));
    (host.len() <= LABEL_BYTES_MAX).then(|| Endpoints {
        scheme: AddressScheme::DomainName.into(),
        addresses: vec![Address { host, port: 0 }],
    })
}

/// Encodes a list as one host, which the Python client turns into the target `ipv4:<host>:<port>`.
///
/// gRPC uses the whole list as `:authority`, which is valid only with the suffix `@x`. Its resolver
/// ignores text after a port number, and the `?` turns the client's `:<port>` into an unused query.
fn python_list(list: &[Address]) -> Endpoints {
    ipv4_endpoints(vec![Address { host: format!("{}@x?", join(list, ",")), port: 0 }])
}

/// Encodes a list for the Node.js client, which joins the addresses into a gRPC target without a
/// scheme. The first address therefore carries the scheme.
fn node_list(mut list: Vec<Address>) -> Endpoints {
    if let Some(first) = list.first_mut() {
        first.host.insert_str(0, "ipv4:");
    }
    ipv4_endpoints(list)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tonic::codegen::http::uri::Authority;

    use super::*;

    fn shape(language: &str, extra: (&'static str, &str), is_encrypted: bool) -> Shape {
        let mut metadata = MetadataMap::new();
        metadata.insert("x-mq-language", language.parse().unwrap());
        metadata.insert(extra.0, extra.1.parse().unwrap());
        let now = UNIX_EPOCH + Duration::from_secs(3 * JAVA_RESOLVE_INTERVAL_S + 1);
        Shape::for_client(&metadata, is_encrypted, now)
    }

    #[test]
    fn only_clients_that_are_known_to_parse_a_list_get_one() {
        let go = |version| shape("GO", ("x-mq-client-version", version), true);
        assert_eq!(go("5.1.4"), Shape::Go);
        // Versions up to 5.1.3 report themselves as 5.0.1-rc1.
        assert_eq!([go("5.0.1-rc1"), go("6.0.0")], [Shape::OneAddress; 2]);
        for (user_agent, is_encrypted, accepts_lists) in [
            ("grpc-python-asyncio/1.85.1 grpc-c/56.0.0 (linux; chttp2)", false, true),
            ("grpc-python-asyncio/1.85.1 grpc-c/56.0.0 (linux; chttp2)", true, false),
            ("grpc-python-asyncio/2.0.0", false, false),
            ("", false, false),
        ] {
            let found = shape("PYTHON", ("user-agent", user_agent), is_encrypted);
            assert_eq!(found, Shape::Python { accepts_lists }, "{user_agent}");
        }
        assert_eq!(shape("JAVA", ("user-agent", ""), true), Shape::Java { period: 3 });
    }

    #[test]
    fn the_longest_lists_are_valid_authorities() {
        let list = vec![Address { host: "10.0.0.1".to_owned(), port: 8081 }; ADDRESSES_MAX];
        let go = go_list(&list).unwrap().addresses.remove(0).host;
        let go = format!("{}:0", go.trim_start_matches("ip:/").replace("%3B", ";"));
        go.parse::<Authority>().unwrap();
        let python = python_list(&list).addresses.remove(0).host;
        python.trim_end_matches('?').parse::<Authority>().unwrap();
    }
}
