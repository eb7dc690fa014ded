//! Where a server runs: its address, its directory, and what stands around its process.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::net::Front;

/// Where one server runs.
#[derive(Clone, Debug)]
pub struct ServerSite {
    /// The address it listens on and tells others. No other server has it, so that all have the same ports.
    pub host: Ipv4Addr,
    /// Added to its environment.
    pub environment: Vec<(String, String)>,
    /// Where its data lie.
    pub data_directory: PathBuf,
    /// Where others reach it through forwarders: what these are.
    pub front: Option<Front>,
}

impl ServerSite {
    /// On an address in 127.0.0.0/8 that no other server has, with its data in `directory`.
    pub fn loopback(directory: &Path, name: &str) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // Tests run in several processes at once. The last address of all is no server's.
        let number =
            ((std::process::id() % (1 << 14)) << 8) | (NEXT.fetch_add(1, Ordering::Relaxed) % 255);
        Self {
            host: Ipv4Addr::from(127 << 24 | 3 << 22 | number),
            environment: Vec::new(),
            data_directory: directory.join(name),
            front: None,
        }
    }

    /// The port under which others reach a port that it listens on.
    pub(crate) fn public_port(&self, port: u16) -> anyhow::Result<u16> {
        self.front.as_ref().map_or(Ok(port), |front| front.open(self.host, port))
    }
}
