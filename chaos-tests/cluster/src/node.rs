//! The servers of a test: their addresses, files and processes.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::launch::{self, Server};
use crate::process::Logs;
use crate::site::ServerPlacement;

/// The client port of every server, each of which has its own address. The peer, admin and HTTP
/// ports follow it. Another program may have bound the default ports on all addresses.
pub const PORT: u16 = 28_601;

/// A broker or a name server, which is initially down.
pub struct Node {
    /// The node ID of a broker.
    pub id: u64,
    /// The name that identifies the server in errors and histories.
    pub name: String,
    /// The address, data directory and environment, which apply from the next start.
    pub site: ServerPlacement,
    /// The file with the output of all processes of this server.
    pub output: PathBuf,
    /// The process.
    pub server: Server,
    /// The client, peer and admin ports that other hosts connect to. They may belong to a proxy.
    public_ports: [u16; 3],
}

impl Node {
    /// Describes a server that logs to a file in `directory`. Fails if its proxy cannot open a port.
    pub fn new(
        id: u64,
        name: &str,
        directory: &Path,
        site: ServerPlacement,
    ) -> anyhow::Result<Self> {
        let public_ports =
            [site.public_port(PORT)?, site.public_port(PORT + 1)?, site.public_port(PORT + 2)?];
        let output = directory.join(format!("{name}.log"));
        Ok(Self {
            id,
            name: name.to_owned(),
            site,
            output,
            server: Server::default(),
            public_ports,
        })
    }

    /// Returns the server's IP address.
    pub fn host(&self) -> String {
        self.site.host.to_string()
    }

    /// Returns `host:port`.
    pub fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.site.host)
    }

    /// Returns the address for clients.
    pub fn client(&self) -> String {
        match self.site.localhost_port {
            Some(port) => format!("localhost:{port}"),
            None => self.address(self.public_ports[0]),
        }
    }

    /// Returns the address for other brokers.
    pub fn peer(&self) -> String {
        self.address(self.public_ports[1])
    }

    /// Returns the address of the admin service.
    pub fn admin(&self) -> String {
        self.address(self.public_ports[2])
    }

    /// Returns the address of the metrics, the health checks and the console.
    pub fn http(&self) -> String {
        self.address(PORT + 3)
    }

    /// Returns the log, across restarts. It is empty before the first start.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap_or_default()
    }

    /// Returns whether the server was started and is not known to have exited.
    pub fn is_up(&self) -> bool {
        self.server.is_up()
    }

    /// Runs `command` as this server. Fails if the server is already up.
    pub fn start(&mut self, mut command: Command) -> anyhow::Result<()> {
        command.envs(self.site.environment.iter().cloned());
        let logs = Logs { stdout: self.output.clone(), stderr: self.output.clone() };
        let pid = self.server.start(&self.name, logs, command)?;
        if let Some(proxy) = &self.site.proxy {
            proxy.register_process(pid);
        }
        Ok(())
    }

    /// Runs a name server with further `options`. `raftmq` is a command without arguments.
    pub fn start_name_server(
        &mut self,
        mut raftmq: Command,
        options: &[&str],
    ) -> anyhow::Result<()> {
        raftmq.args(launch::name_server_args(&self.host(), PORT)).args(options);
        self.start(raftmq)
    }
}

/// Runs `nodes[index]` as a broker whose initial members are `nodes`. If several nodes share an ID,
/// the starting node has precedence, and then the first one.
///
/// `raftmq` is a command without arguments. `name_servers` is comma-separated, and may be empty.
pub fn start_broker(
    nodes: &mut [Node],
    index: usize,
    mut raftmq: Command,
    name_servers: &str,
    options: &[String],
) -> anyhow::Result<()> {
    let mut members: Vec<(u64, String)> = Vec::new();
    for other in std::iter::once(&nodes[index]).chain(&*nodes) {
        if !members.iter().any(|(id, _)| *id == other.id) {
            members.push((other.id, other.peer()));
        }
    }
    members.sort();
    let node = &mut nodes[index];
    let directory = &node.site.data_directory;
    let mut args =
        launch::broker_args(node.id, directory, &node.host(), PORT, &members, name_servers);
    if let Some(port) = node.site.localhost_port {
        args.retain(|arg| !arg.starts_with("--client-listen="));
        args.push(format!("--client-listen=127.0.0.1:{port}"));
    }
    raftmq.args(args).args(options);
    node.start(raftmq)
}
