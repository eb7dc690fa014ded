//! Connection limits of a server's ports.
//!
//! Each connection uses a file descriptor, and a node that runs out of descriptors cannot open the
//! next log segment. The ports therefore share only the descriptors that are not reserved for
//! files.

use std::time::Duration;

/// The time allowed for a request to arrive, or for the client to read a response chunk. It bounds
/// how long a slow client holds memory.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// The limits that a port applies to connections, including unauthenticated ones.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The maximum number of open connections. Each uses a file descriptor and about 50 KiB of
    /// buffers. At the limit, a new connection evicts the oldest connection that was not marked
    /// with [`crate::ConnectionInfo::protect_connection`], or else the oldest without an in-flight
    /// request. If neither exists, the new connection is rejected.
    pub connections_max: usize,
    /// The time a client has to complete the handshake and identify its protocol. Even an
    /// intercontinental client needs less than a second.
    pub handshake_timeout: Duration,
    /// Whether the kernel's receive buffers have a fixed size, so that their sum is bounded. They
    /// count against a container's memory limit, and a client can otherwise grow each of them to
    /// the maximum of `net.ipv4.tcp_rmem`. Fixed buffers limit the throughput over long distances.
    pub has_fixed_receive_buffers: bool,
}

impl Default for Limits {
    fn default() -> Self {
        let handshake_timeout = Duration::from_secs(10);
        Self { connections_max: CLIENTS_MAX, handshake_timeout, has_fixed_receive_buffers: false }
    }
}

impl Limits {
    /// Returns the `SO_RCVBUF` of a new connection if `free_slots` remain, or `None` if the kernel
    /// may tune it. Linux doubles the value. Most ports are far from full, so the first sixteenth of
    /// the connections get a larger buffer.
    pub(crate) fn receive_buffer_bytes(&self, free_slots: usize) -> Option<usize> {
        let is_nearly_empty =
            self.connections_max.saturating_sub(free_slots) <= self.connections_max / 16;
        self.has_fixed_receive_buffers.then_some(if is_nearly_empty { 208 << 10 } else { 32 << 10 })
    }
}

const CLIENTS_MAX: usize = 10_000;
/// The minimum for the client ports, which also accept connections from name servers that forward
/// client requests.
const CLIENTS_MIN: usize = 16;
/// The maximum for each of the peer, admin and HTTP ports.
const OTHERS_MAX: usize = 1_000;
/// The minimum for the admin and HTTP ports: enough for Prometheus, the health probes and a manual
/// request.
const OTHERS_MIN: usize = 4;
/// The minimum for the peer port. A leader has up to seven connections from each follower.
const PEERS_MIN: usize = 16;
/// The descriptors reserved for up to 64 open log segments, outbound connections and the files that
/// every process has open. Another eighth of all descriptors is reserved for RocksDB.
const RESERVED_DESCRIPTORS: usize = 128;

/// The maximum number of connections for each port of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionBudget {
    /// The limit that all client ports share.
    pub clients: usize,
    /// The limit of the peer port, to which the other nodes connect.
    pub peers: usize,
    /// The limit of the admin port.
    pub admin: usize,
    /// The limit of the HTTP port for metrics and health probes.
    pub http: usize,
}

impl ConnectionBudget {
    /// Computes the limits for a process that may open `descriptors` file descriptors.
    pub fn from_descriptor_limit(descriptors: usize) -> Self {
        let peers = (descriptors / 16).clamp(PEERS_MIN, OTHERS_MAX);
        let others = (descriptors / 32).clamp(OTHERS_MIN, OTHERS_MAX);
        let reserved = RESERVED_DESCRIPTORS + descriptors / 8;
        let clients = descriptors.saturating_sub(reserved + peers + 2 * others);
        let clients = clients.clamp(CLIENTS_MIN, CLIENTS_MAX);
        Self { clients, peers, admin: others, http: others }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_remain_for_files_when_all_ports_are_full() {
        for descriptors in [256, 1_024, 4_096, 65_536, 1 << 30] {
            let ConnectionBudget { clients, peers, admin, http } =
                ConnectionBudget::from_descriptor_limit(descriptors);
            let free = descriptors - clients - peers - admin - http;
            assert!(free >= RESERVED_DESCRIPTORS + descriptors / 8, "{descriptors}: {free}");
        }
        let expected = ConnectionBudget { clients: 640, peers: 64, admin: 32, http: 32 };
        assert_eq!(ConnectionBudget::from_descriptor_limit(1_024), expected);
        assert_eq!(ConnectionBudget::from_descriptor_limit(1 << 20).clients, CLIENTS_MAX);
    }
}
