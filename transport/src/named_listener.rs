//! The settings of a named listener.

use ipnet::IpNet;

/// Additional ports for the clients of one network. These clients receive the addresses of the
/// listeners that have the same name. A name server uses only `name`, `listen` and `proxies`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedListener {
    /// The name, which is the same on all servers.
    pub name: String,
    /// The `host:port` that serves the same protocols as the server's client port.
    pub listen: String,
    /// The `host:port` at which clients reach `listen`, if it differs.
    pub advertise: Option<String>,
    /// The `host:port` of the first dedicated port for remoting clients.
    pub remoting_listen: Option<String>,
    /// The port at which clients reach `remoting_listen`, if it differs.
    pub remoting_advertise_port: Option<u16>,
    /// The `host:port` at which admin commands in this network reach the admin port, if it differs.
    pub admin_advertise: Option<String>,
    /// The networks whose connections must begin with a header of the PROXY protocol.
    pub proxies: Vec<IpNet>,
    /// Whether a broker's gRPC routes and assignments repeat the endpoints that the client was
    /// configured with, so that the listener works behind any port mapping. Only `raftmq dev` sets it.
    pub echoes_endpoints: bool,
}

impl NamedListener {
    /// Returns the `host:port` that routes list.
    pub fn advertised_address(&self) -> &str {
        self.advertise.as_deref().unwrap_or(&self.listen)
    }

    /// Returns the port of `remoting_listen`, if it is set.
    pub fn remoting_port(&self) -> Option<u16> {
        self.remoting_listen.as_ref()?.rsplit_once(':')?.1.parse().ok()
    }
}
