//! Renders the configuration files of a RocketMQ cluster. Omitted keys keep Apache's defaults.

use std::fmt::Write;
use std::path::Path;

/// The name of the cluster.
const CLUSTER: &str = "compare";
/// The name of the cluster's only replica group (`brokerName`).
pub(super) const GROUP: &str = "broker";

/// The durability configuration of the brokers.
#[derive(Clone, Copy, Debug)]
pub enum Durability {
    /// Apache's defaults: the master acknowledges from memory and replicates asynchronously.
    Defaults,
    /// The master acknowledges a message after flushing it and replicating it to every in-sync
    /// replica. At least one replica other than the master must be in sync.
    Strict,
}

impl Durability {
    /// Returns the keys to add to a broker's configuration.
    fn keys(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Defaults => &[],
            Self::Strict => &[
                ("flushDiskType", "SYNC_FLUSH"),
                ("allAckInSyncStateSet", "true"),
                ("minInSyncReplicas", "2"),
            ],
        }
    }
}

/// The loopback ports of all servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ports {
    /// The port of each name server.
    pub name_servers: Vec<u16>,
    /// The port of the controller that is embedded in each name server.
    pub controllers: Vec<u16>,
    /// The client port of each broker. A broker also listens on this port minus 2.
    pub brokers: Vec<u16>,
    /// The replication port of each broker (`haListenPort`).
    pub replicas: Vec<u16>,
    /// The proxy's gRPC port.
    pub grpc: u16,
    /// The proxy's remoting port, which the tests do not use.
    pub remoting: u16,
}

impl Ports {
    /// Returns the name server addresses in the format of `namesrvAddr`.
    pub fn name_servers(&self) -> String {
        addresses(&self.name_servers)
    }
}

/// Renders the configuration of a name server with an embedded controller.
pub fn name_server(number: usize, ports: &Ports, data: &Path) -> String {
    let peers = ports.controllers.iter().enumerate();
    let peers: Vec<String> = peers.map(|(id, port)| format!("n{id}-127.0.0.1:{port}")).collect();
    render(&[
        ("listenPort", ports.name_servers[number].to_string()),
        ("bindAddress", "127.0.0.1".to_owned()),
        ("enableControllerInNamesrv", "true".to_owned()),
        ("controllerDLegerGroup", "controllers".to_owned()),
        ("controllerDLegerPeers", peers.join(";")),
        ("controllerDLegerSelfId", format!("n{number}")),
        ("controllerStorePath", data.join("controller").display().to_string()),
        ("configStorePath", data.join("namesrv.properties").display().to_string()),
    ])
}

/// Renders the configuration of a broker. The controller assigns its role and its id.
pub fn broker(number: usize, ports: &Ports, durability: Durability, data: &Path) -> String {
    let mut pairs = vec![
        ("brokerClusterName", CLUSTER.to_owned()),
        ("brokerName", GROUP.to_owned()),
        ("brokerId", "-1".to_owned()),
        ("brokerRole", "SLAVE".to_owned()),
        ("enableControllerMode", "true".to_owned()),
        ("controllerAddr", addresses(&ports.controllers)),
        ("namesrvAddr", ports.name_servers()),
        ("brokerIP1", "127.0.0.1".to_owned()),
        ("brokerIP2", "127.0.0.1".to_owned()),
        ("bindAddress", "127.0.0.1".to_owned()),
        ("listenPort", ports.brokers[number].to_string()),
        ("haListenPort", ports.replicas[number].to_string()),
        ("storePathRootDir", data.display().to_string()),
        ("storePathCommitLog", data.join("commitlog").display().to_string()),
        // The default of 1 GiB per file is too large for test machines.
        ("mappedFileSizeCommitLog", (64 << 20).to_string()),
        ("autoCreateTopicEnable", "false".to_owned()),
    ];
    pairs.extend(durability.keys().iter().map(|(key, value)| (*key, (*value).to_owned())));
    render(&pairs)
}

/// Renders the configuration of the stateless gRPC proxy.
pub fn proxy(ports: &Ports) -> String {
    let fields = serde_json::json!({
        "rocketMQClusterName": CLUSTER,
        "proxyMode": "CLUSTER",
        "namesrvAddr": ports.name_servers(),
        "grpcServerPort": ports.grpc,
        "remotingListenPort": ports.remoting,
    });
    fields.to_string()
}

fn addresses(ports: &[u16]) -> String {
    let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    addresses.join(";")
}

pub(super) fn render(pairs: &[(&str, String)]) -> String {
    let mut text = String::new();
    for (key, value) in pairs {
        // Writing to a string cannot fail.
        let _written = writeln!(text, "{key}={value}");
    }
    text
}
