//! The address, data directory and environment of a server process.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::launch::unique_host;
use crate::net::HostProxy;

/// The number of consecutive ports that a broker uses on `localhost`: one for gRPC clients, and
/// nine for remoting clients.
pub const LOCALHOST_PORT_COUNT: u16 = 10;

/// The environment in which one server runs.
#[derive(Clone, Debug)]
pub struct ServerPlacement {
    /// The address that the server listens on and advertises. It is unique, so all servers can use
    /// the same port numbers.
    pub host: Ipv4Addr,
    /// Additional environment variables for the server process.
    pub environment: Vec<(String, String)>,
    /// The data directory of the server.
    pub data_directory: PathBuf,
    /// The proxies through which other hosts reach the server, or `None` for direct connections.
    pub proxy: Option<HostProxy>,
    /// If set, a broker serves clients on 127.0.0.1 instead of `host`, and advertises the host name
    /// `localhost`. It uses [`LOCALHOST_PORT_COUNT`] ports, starting at this one.
    pub localhost_port: Option<u16>,
    /// The process in whose network namespace the server runs, if not in that of the harness.
    pub namespace_pid: Option<u32>,
}

impl ServerPlacement {
    /// Places a server at a unique address in 127.0.0.0/8, with the data directory
    /// `directory/name`.
    pub fn loopback(directory: &Path, name: &str) -> Self {
        Self {
            host: unique_host(),
            environment: Vec::new(),
            data_directory: directory.join(name),
            proxy: None,
            localhost_port: None,
            namespace_pid: None,
        }
    }

    /// Returns the port that other hosts connect to in order to reach the listening port `port`.
    pub fn public_port(&self, port: u16) -> anyhow::Result<u16> {
        self.proxy.as_ref().map_or(Ok(port), |front| front.open(self.host, port))
    }
}

/// Returns a command that runs its arguments in the network namespace of the process `pid`.
pub fn enter_namespace(pid: u32) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--net", &format!("--target={pid}")]);
    command
}
