//! Allocates loopback addresses to test servers, so that all of them can use the same port numbers.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// Returns an address in 127.0.0.0/8 for one server. Addresses repeat only after 511 calls, and
/// concurrent processes get different addresses.
pub fn unique_host() -> Ipv4Addr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // The bound socket reserves the prefix for this process.
    static PREFIX: LazyLock<(u32, UdpSocket)> = LazyLock::new(|| {
        let reserve = |number: u32| {
            let prefix = 127 << 24 | 3 << 22 | (number % (1 << 13)) << 9;
            Some((prefix, UdpSocket::bind((Ipv4Addr::from(prefix), 28600)).ok()?))
        };
        (std::process::id()..).take(1 << 13).find_map(reserve).expect("a prefix is free")
    });
    // The last address of a prefix is skipped, because it may be the broadcast address.
    Ipv4Addr::from(PREFIX.0 | (NEXT.fetch_add(1, Ordering::Relaxed) % 511))
}
