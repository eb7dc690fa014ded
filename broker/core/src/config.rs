//! The configuration of a broker node and its defaults.
//!
//! The `raftmq` binary builds a [`Config`] from the configuration file, flags and environment.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::signature::Credentials;
pub use raftmq_raft_store::FlushMode;
pub use raftmq_transport::Plaintext;
pub use raftmq_transport::Tls;
use raftmq_transport::is_loopback;

use raftmq_state::command::FEATURE_LEVEL;

/// The configuration of one node of a broker group.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the cluster, which is also the `cluster` label of every metric.
    pub cluster: String,
    /// The name of the broker group, for example `broker-a`.
    pub broker_group: String,
    /// The ID of this node within its broker group. It must be at least 1 and is never reused.
    pub node_id: u64,
    /// The directory that stores all durable data of this node.
    pub data_dir: PathBuf,
    /// The initial members of the broker group, including this node.
    pub members: Vec<Member>,
    /// The listen address of the client port.
    pub client_listen: String,
    /// The `host:port` that routes advertise to clients for this node.
    pub client_advertise: String,
    /// The listen address of the first remoting port. The node listens on three ports, 3 apart, one
    /// for each broker name of the group. If `None`, remoting clients use `client_listen`, which
    /// requires client version 5.0 or later.
    pub remoting_listen: Option<String>,
    /// The first remoting port as advertised to clients, for use with port forwarding. If `None`,
    /// the port of `remoting_listen` is advertised.
    pub remoting_advertise_port: Option<u16>,
    /// The listen address of the peer port, used by the other nodes of the broker group.
    pub peer_listen: String,
    /// The listen address of the admin port.
    pub admin_listen: String,
    /// The listen address of the HTTP port, which serves the console, metrics and probes.
    pub http_listen: String,
    /// The `host:port` of each name server. Host names are resolved again on every reconnect.
    pub name_servers: Vec<String>,
    /// The TLS identity of this node and the CA that verifies the certificates of other parties.
    pub tls: Tls,
    /// The callers that may connect without TLS. If `None`, only clients may when a CA is
    /// configured, and all callers may otherwise.
    pub plaintext: Option<Plaintext>,
    /// The durability required before a message is acknowledged.
    pub flush: FlushMode,
    /// The size at which a commit log segment is sealed. The size is reduced if the disk cannot
    /// hold 64 segments.
    pub segment_bytes: u64,
    /// The time for which messages are retained, consumed or not. Zero means unlimited.
    pub retention: Duration,
    /// The maximum size of the commit log on disk. The oldest segments are deleted first. Zero
    /// means unlimited.
    pub retention_bytes: u64,
    /// The interval between retention checks.
    pub retention_interval: Duration,
    /// The rate limit for sending snapshots and old log entries to another node. Zero means
    /// unlimited. The limit can be changed at runtime.
    pub transfer_bytes_per_second: Arc<AtomicU64>,
    /// The period in which the scrubber reads the whole commit log once to detect corruption.
    pub scrub_interval: Duration,
    /// The destination for tiered storage: a directory or a bucket URL. If `None`, old messages
    /// stay on the local disks.
    pub tier_to: Option<String>,
    /// The age at which messages move to tiered storage.
    pub tier_after: Duration,
    /// The capacity of the in-memory cache for messages read from tiered storage.
    pub tier_cache_bytes: u64,
    /// The maximum delivery delay of a message.
    pub delay_max: Duration,
    /// The time until the first transaction check of a half message, unless the producer sets one.
    pub transaction_timeout: Duration,
    /// The interval between transaction checks of a half message.
    pub transaction_check_interval: Duration,
    /// The number of unresolved transaction checks after which a half message is rolled back. Zero
    /// means unlimited.
    pub transaction_check_max: u32,
    /// Whether topics are created on first use.
    pub auto_create_topics: bool,
    /// Whether consumer groups are created on first use.
    pub auto_create_groups: bool,
    /// Whether client and admin requests must be authenticated and authorized by ACL policies.
    pub require_auth: bool,
    /// The super user to create if the broker group has none.
    pub first_user: Option<Credentials>,
    /// The file descriptor budget of this node. The ports share the descriptors that are not
    /// reserved for files.
    pub descriptors: usize,
    /// The highest feature level that this node uses, from 1 up to the level that this version
    /// supports. Tests may set [`raftmq_state::command::TEST_FEATURE_LEVEL`].
    pub feature_level: u32,
    /// The Raft heartbeat interval and election timeouts.
    pub timing: Timing,
    /// The provider of the settings that the admin API lists and changes. If `None`, no settings
    /// are exposed.
    pub settings: Option<Arc<dyn Settings>>,
}

/// Admin access to the settings of a running node, excluding secrets. The program that starts the
/// node implements this trait, because it loads the settings.
pub trait Settings: fmt::Debug + Send + Sync {
    /// Returns all settings, including the values that a restart would apply. Reads the
    /// configuration file.
    fn list(&self) -> wire::ListSettingsResponse;

    /// Overrides one setting until the node restarts. Reads the configuration file.
    ///
    /// # Errors
    /// Returns a message that describes the changeable settings and their valid values if `key` or
    /// `value` is not accepted.
    fn change(&self, key: &str, value: &str) -> Result<wire::Setting, String>;
}

/// An initial member of a broker group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node ID of the member.
    pub node_id: u64,
    /// The `host:port` of the member's peer port.
    pub peer_address: String,
}

/// Raft timing parameters. The defaults aim to finish an election well within a second without
/// flapping under load.
#[derive(Clone, Debug)]
pub struct Timing {
    /// The interval between leader heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout, measured from the expiry of the leader's lease.
    pub election_min: Duration,
    /// The maximum election timeout, which is also the leader lease duration.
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
    /// Returns the default configuration of a single-node broker group on the standard ports.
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

    /// Returns the first remoting listen port, or 0 if none is configured.
    pub fn remoting_port(&self) -> u16 {
        let port = self
            .remoting_listen
            .as_ref()
            .and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        port.unwrap_or(0)
    }

    /// Returns the first remoting port as advertised to clients.
    pub fn advertised_remoting_port(&self) -> u16 {
        self.remoting_advertise_port.unwrap_or(self.remoting_port())
    }

    /// Returns the settings that should match on all nodes of a broker group, since any node may
    /// become the leader. The keys are the names in the configuration file.
    pub fn group_wide_settings(&self) -> Vec<(&'static str, String)> {
        let ms = |duration: Duration| duration.as_millis().to_string();
        let mut name_servers = self.name_servers.clone();
        name_servers.sort_unstable();
        let tier_to = self.tier_to.iter().map(|url| ("tier_to", url.clone()));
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

    /// Returns whether a peer must present a certificate signed by the configured CA.
    pub(crate) fn authenticates_peers(&self) -> bool {
        let has_ca = matches!(&self.tls, Tls::Files { ca: Some(_), .. });
        has_ca && self.plaintext != Some(Plaintext::Everybody)
    }

    /// Returns a warning for each non-loopback port that allows unauthenticated access.
    pub fn open_port_warnings(&self) -> Vec<String> {
        let has_peer_auth = self.authenticates_peers();
        let has_user_auth = self.require_auth;
        let client_risk =
            "can send and receive messages, and delete topics and create super users with mqadmin";
        let ports = [
            (
                "peer_listen",
                &self.peer_listen,
                has_peer_auth,
                "is trusted as a peer node and has full access",
            ),
            (
                "admin_listen",
                &self.admin_listen,
                has_peer_auth || has_user_auth,
                "can run admin commands",
            ),
            ("client_listen", &self.client_listen, has_user_auth, client_risk),
        ];
        let remoting = self.remoting_listen.iter();
        let remoting = remoting.map(|port| ("remoting_listen", port, has_user_auth, client_risk));
        let ports = ports.into_iter().chain(remoting);
        let open = ports.filter(|(_, port, is_protected, _)| !is_protected && !is_loopback(port));
        open.map(|(key, port, _, risk)| format!("any host that can reach {port} ({key}) {risk}"))
            .collect()
    }

    /// Returns the broker name of this node in routes: `<group>-<node id>`.
    pub fn broker_name(&self) -> String {
        format!("{}-{}", self.broker_group, self.node_id)
    }
}
