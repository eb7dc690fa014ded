//! How many connections a port takes.
//!
//! Each connection costs a file descriptor, and a node that has none left cannot open the next file of its
//! log. So the ports of a server share what its files do not need.

use std::time::Duration;

/// What strangers may ask of a port.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Connections open at once. Each costs a file descriptor and some 50 KiB of buffers. When all
    /// places are taken, the oldest connection makes room for which [`crate::Caller::keep`] was not
    /// called, or the oldest without a call under way; if neither exists, newcomers are refused.
    pub connections_max: usize,
    /// How long a client may take to say what it wants. One across the world needs less than a second.
    pub silence_max: Duration,
    /// Longest pause after a failure to accept.
    pub accept_pause_max: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: CLIENTS_MAX,
            silence_max: Duration::from_secs(10),
            accept_pause_max: Duration::from_secs(1),
        }
    }
}

const CLIENTS_MAX: usize = 10_000;
/// Other nodes relay for their clients.
const CLIENTS_MIN: usize = 16;
/// Of the ports that few use.
const OTHERS_MAX: usize = 1_000;
/// Prometheus, the probes, and a look by hand.
const OTHERS_MIN: usize = 4;
/// Raft needs up to four connections from each other node.
const PEERS_MIN: usize = 16;
/// Segments of the log (64), connections to other servers, and what every process has open. Tables have an
/// eighth of all descriptors besides.
const KEPT_FREE: usize = 128;

/// Connections that the ports of one server may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// All ports of clients together.
    pub clients: usize,
    /// The port of the other nodes.
    pub peers: usize,
    /// The port of operators.
    pub operators: usize,
    /// The port of metrics and probes.
    pub http: usize,
}

impl Shares {
    /// For a server that may have `descriptors` files and connections open.
    pub fn of(descriptors: usize) -> Self {
        let peers = (descriptors / 16).clamp(PEERS_MIN, OTHERS_MAX);
        let others = (descriptors / 32).clamp(OTHERS_MIN, OTHERS_MAX);
        let kept_free = KEPT_FREE + descriptors / 8;
        let clients = descriptors.saturating_sub(kept_free + peers + 2 * others);
        let clients = clients.clamp(CLIENTS_MIN, CLIENTS_MAX);
        Self { clients, peers, operators: others, http: others }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_find_descriptors_when_all_ports_are_full() {
        for descriptors in [256, 1_024, 4_096, 65_536, 1 << 30] {
            let Shares { clients, peers, operators, http } = Shares::of(descriptors);
            let free = descriptors - clients - peers - operators - http;
            assert!(free >= KEPT_FREE + descriptors / 8, "{descriptors}: {free}");
        }
        let expected = Shares { clients: 640, peers: 64, operators: 32, http: 32 };
        assert_eq!(Shares::of(1_024), expected);
        assert_eq!(Shares::of(1 << 20).clients, CLIENTS_MAX);
    }
}
