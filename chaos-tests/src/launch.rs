//! Builds the command lines of `raftmq` servers, for the chaos tests and for the CLI's process
//! tests.
//!
//! Each server has a unique loopback address, so all servers can use the same port numbers.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// Returns an address in 127.0.0.0/8 for one server. Addresses repeat only after 255 calls, and
/// concurrent processes get different addresses.
pub fn unique_host() -> Ipv4Addr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // The bound socket reserves the prefix for this process.
    static PREFIX: LazyLock<(u32, UdpSocket)> = LazyLock::new(|| {
        let reserve = |number: u32| {
            let prefix = 127 << 24 | 3 << 22 | (number % (1 << 14)) << 8;
            Some((prefix, UdpSocket::bind((Ipv4Addr::from(prefix), 28600)).ok()?))
        };
        (std::process::id()..).take(1 << 14).find_map(reserve).expect("a prefix is free")
    });
    // The last octet is never 255, which avoids the broadcast address.
    Ipv4Addr::from(PREFIX.0 | (NEXT.fetch_add(1, Ordering::Relaxed) % 255))
}

/// Returns the options with which a broker listens on four consecutive ports, starting at
/// `client_port`: client, peer, admin and HTTP.
pub fn listen_args(host: &str, client_port: u16) -> [String; 4] {
    [("client", 0), ("peer", 1), ("admin", 2), ("http", 3)]
        .map(|(name, offset)| format!("--{name}-listen={host}:{}", client_port + offset))
}

/// Returns the arguments that run a broker on the ports of [`listen_args`]. `members` has the node
/// ID and peer address of each initial member. `name_servers` is comma-separated, and may be empty.
pub fn broker_args(
    node_id: u64,
    data_directory: &Path,
    host: &str,
    client_port: u16,
    members: &[(u64, String)],
    name_servers: &str,
) -> Vec<String> {
    let members: Vec<String> = members.iter().map(|(id, peer)| format!("{id}={peer}")).collect();
    let mut args = vec![
        "broker".to_owned(),
        format!("--node-id={node_id}"),
        format!("--data-dir={}", data_directory.display()),
        format!("--members={}", members.join(",")),
    ];
    args.extend(listen_args(host, client_port));
    if !name_servers.is_empty() {
        args.push(format!("--name-servers={name_servers}"));
    }
    args
}

/// Returns the arguments that run a name server on the client and HTTP ports of [`listen_args`].
pub fn name_server_args(host: &str, client_port: u16) -> Vec<String> {
    vec![
        "namesrv".to_owned(),
        format!("--listen={host}:{client_port}"),
        format!("--http-listen={host}:{}", client_port + 3),
    ]
}
