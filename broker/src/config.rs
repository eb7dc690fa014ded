//! What a broker node can be told. Every limit has an entry and a reason.
//!
//! Not here: reading files, flags and the environment (the `raftmq` binary does).

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

pub use raftmq_listener::Plaintext;
pub use raftmq_listener::Tls;
use raftmq_listener::is_loopback;
use raftmq_proto::raftmq as wire;
use raftmq_proto::signature::Credentials;
pub use raftmq_raft_store::FlushMode;

use crate::state::command::FEATURE_LEVEL;

/// One node of a broker group.
#[derive(Clone, Debug)]
pub struct Config {
    /// Name of the cluster all groups belong to; the label `cluster` of every metric.
    pub cluster: String,
    /// Name of the broker group, for example `broker-a`.
    pub broker_group: String,
    /// Number of this node within its group, 1 or more, never given to another node.
    pub node_id: u64,
    /// Directory that holds everything durable of this node.
    pub data_dir: PathBuf,
    /// All members of the group when it is first formed, this node included.
    pub members: Vec<Member>,
    /// Where clients connect.
    pub client_listen: String,
    /// `host:port` under which clients reach this node; goes into routes.
    pub client_advertise: String,
    /// Where classic clients connect: the first of three ports, each 3 above the one before, for the three broker names of
    /// the group. `None`: they come to `client_listen`, which those older than 5.0 cannot.
    pub remoting_listen: Option<String>,
    /// The first of these ports as clients see it, where a port is forwarded to another one. `None`: as in `remoting_listen`.
    pub remoting_advertise_port: Option<u16>,
    /// Where the other nodes of the group connect.
    pub peer_listen: String,
    /// Where operators connect.
    pub admin_listen: String,
    /// Where browsers, metrics and probes are served.
    pub http_listen: String,
    /// `host:port` of every name server. Resolved anew on each reconnect.
    pub name_servers: Vec<String>,
    /// The certificates of this node, and those that others must have.
    pub tls: Tls,
    /// Who may connect without TLS. `None`: clients; without a CA, everybody.
    pub plaintext: Option<Plaintext>,
    /// What must be on disk before a message is acknowledged.
    pub flush: FlushMode,
    /// Size at which a segment of the commit log is closed; less on a disk that has no room for 64.
    pub segment_bytes: u64,
    /// How long messages are kept, whether consumed or not. Zero: no bound.
    pub retention: Duration,
    /// Upper bound of the commit log on disk; the oldest segments go first. 0: no bound.
    pub retention_bytes: u64,
    /// How often retention looks.
    pub retention_interval: Duration,
    /// Most bytes a second that this node sends to another one that fetches a snapshot or old entries. 0: no bound. Can
    /// change while the node runs.
    pub transfer_bytes_per_second: Arc<AtomicU64>,
    /// Time in which the whole commit log is read once, to find damage.
    pub scrub_interval: Duration,
    /// Where old messages go: a directory, or the URL of a bucket. `None`: they stay on the disks of the nodes.
    pub tier_to: Option<String>,
    /// How old messages are when they go there.
    pub tier_after: Duration,
    /// Most memory for messages that were read from there.
    pub tier_cache_bytes: u64,
    /// Longest time for which a message may be delayed.
    pub delay_max: Duration,
    /// How long a half message waits for its producer before it is asked, when it does not say.
    pub transaction_timeout: Duration,
    /// Time between two checks of a half message.
    pub transaction_check_interval: Duration,
    /// Checks without an answer after which a half message is rolled back. 0: no bound.
    pub transaction_check_max: u32,
    /// Topics come into being when they are first asked for.
    pub auto_create_topics: bool,
    /// Consumer groups do.
    pub auto_create_groups: bool,
    /// Clients and operators must sign in, and may do what their policies allow.
    pub require_auth: bool,
    /// A super user that is created when the group has none.
    pub first_user: Option<Credentials>,
    /// Files and connections that this node may have open at once; its ports share what files do not need.
    pub descriptors: usize,
    /// The highest feature level that this node uses, from 1 to that of this version. Tests may
    /// set [`crate::command::TEST_FEATURE_LEVEL`].
    pub feature_level: u32,
    /// Raft timing.
    pub timing: Timing,
    /// What operators are told of all this. `None`: nothing.
    pub settings: Option<Arc<dyn Settings>>,
}

/// The settings of a running node as operators see and change them, without secrets. The program that starts the node
/// implements this: it knows where they come from.
pub trait Settings: fmt::Debug + Send + Sync {
    /// All of them, with what they would be after a restart. Reads the configuration file.
    fn list(&self) -> wire::ListSettingsResponse;

    /// Changes one until the node restarts. Reads the file as well.
    ///
    /// # Errors
    /// Says what can be changed, and to what.
    fn change(&self, key: &str, value: &str) -> Result<wire::Setting, String>;
}

/// A founding member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its node id.
    pub node_id: u64,
    /// `host:port` of its peer port.
    pub peer_address: String,
}

/// Raft timing. Elections are to be over well within a second, without flapping under load.
#[derive(Clone, Debug)]
pub struct Timing {
    /// How often a leader shows that it is alive.
    pub heartbeat: Duration,
    /// Shortest time from the end of a leader's lease until a follower stands for election.
    pub election_min: Duration,
    /// Longest such time, and the length of the lease of a silent leader.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(150),
            election_min: Duration::from_millis(450),
            election_max: Duration::from_millis(750),
        }
    }
}

impl Config {
    /// A node with the documented defaults, alone in its group, on the standard ports.
    pub fn single(data_dir: PathBuf) -> Self {
        Self {
            cluster: "DefaultCluster".to_owned(),
            broker_group: "broker-a".to_owned(),
            node_id: 1,
            data_dir,
            members: vec![Member { node_id: 1, peer_address: "127.0.0.1:8082".to_owned() }],
            client_listen: "127.0.0.1:8081".to_owned(),
            client_advertise: "127.0.0.1:8081".to_owned(),
            remoting_listen: None,
            remoting_advertise_port: None,
            peer_listen: "127.0.0.1:8082".to_owned(),
            admin_listen: "127.0.0.1:8083".to_owned(),
            http_listen: "127.0.0.1:8084".to_owned(),
            name_servers: Vec::new(),
            tls: Tls::SelfSigned,
            plaintext: None,
            flush: FlushMode::Sync,
            segment_bytes: 64 << 20,
            retention: Duration::from_secs(72 * 3600),
            retention_bytes: 0,
            retention_interval: Duration::from_secs(30),
            transfer_bytes_per_second: Arc::new(AtomicU64::new(100 << 20)),
            scrub_interval: Duration::from_secs(7 * 86_400),
            tier_to: None,
            tier_after: Duration::from_secs(86_400),
            tier_cache_bytes: 256 << 20,
            delay_max: Duration::from_secs(10 * 365 * 86_400),
            transaction_timeout: Duration::from_secs(6),
            transaction_check_interval: Duration::from_secs(30),
            transaction_check_max: 15,
            auto_create_topics: false,
            auto_create_groups: false,
            require_auth: false,
            first_user: None,
            descriptors: 1 << 16,
            feature_level: FEATURE_LEVEL,
            timing: Timing::default(),
            settings: None,
        }
    }

    /// The first port for classic clients; 0 without one.
    pub fn remoting_port(&self) -> u16 {
        let port = self.remoting_listen.as_ref().and_then(|it| it.rsplit_once(':')?.1.parse().ok());
        port.unwrap_or(0)
    }

    /// The same as clients reach it.
    pub fn remoting_advertised(&self) -> u16 {
        self.remoting_advertise_port.unwrap_or(self.remoting_port())
    }

    /// Settings that should be the same on all nodes of a group, since any of them may lead; by key in the file.
    pub fn common(&self) -> Vec<(&'static str, String)> {
        let ms = |duration: Duration| duration.as_millis().to_string();
        let mut name_servers = self.name_servers.clone();
        name_servers.sort_unstable();
        let tier_to = self.tier_to.iter().map(|place| ("tier_to", place.clone()));
        let settings = [
            ("name_servers", name_servers.join(",")),
            ("flush", self.flush.as_str().to_owned()),
            ("segment_bytes", self.segment_bytes.to_string()),
            ("retention_ms", ms(self.retention)),
            ("retention_bytes", self.retention_bytes.to_string()),
            ("transaction_timeout_ms", ms(self.transaction_timeout)),
            ("transaction_check_interval_ms", ms(self.transaction_check_interval)),
            ("transaction_check_max", self.transaction_check_max.to_string()),
            ("delay_max_ms", ms(self.delay_max)),
            ("auto_create_topics", self.auto_create_topics.to_string()),
            ("auto_create_groups", self.auto_create_groups.to_string()),
            ("require_auth", self.require_auth.to_string()),
            ("heartbeat_ms", ms(self.timing.heartbeat)),
            ("election_min_ms", ms(self.timing.election_min)),
            ("election_max_ms", ms(self.timing.election_max)),
            ("tier_after_ms", ms(self.tier_after)),
        ];
        settings.into_iter().chain(tier_to).collect()
    }

    /// Whether this node takes only those for other nodes that have a certificate.
    pub(crate) fn knows_nodes(&self) -> bool {
        let has_ca = matches!(&self.tls, Tls::Files { ca: Some(_), .. });
        has_ca && self.plaintext != Some(Plaintext::Everybody)
    }

    /// What anybody can do without signing in: a sentence for each port that is open beyond this machine.
    pub fn open_ports(&self) -> Vec<String> {
        let is_ours = self.knows_nodes();
        let signs_in = self.require_auth;
        let as_client =
            "can send and receive, and with mqadmin delete topics and create super users";
        let ports = [
            (
                "peer_listen",
                &self.peer_listen,
                is_ours,
                "is taken for a node, and can do everything",
            ),
            ("admin_listen", &self.admin_listen, is_ours || signs_in, "can do what operators do"),
            ("client_listen", &self.client_listen, signs_in, as_client),
        ];
        let classic = self.remoting_listen.iter();
        let classic = classic.map(|port| ("remoting_listen", port, signs_in, as_client));
        let ports = ports.into_iter().chain(classic);
        let open = ports.filter(|(_, port, is_closed, _)| !is_closed && !is_loopback(port));
        open.map(|(key, port, _, what)| format!("anybody who can connect to {port} ({key}) {what}"))
            .collect()
    }

    /// The name this node has as a broker in routes: `<group>-<node id>`.
    pub fn broker_name(&self) -> String {
        format!("{}-{}", self.broker_group, self.node_id)
    }
}
