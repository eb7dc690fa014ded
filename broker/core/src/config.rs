//! The settings of a broker node, and the [`Config`] that holds their values.
//!
//! The `broker_settings!` table declares each setting once. This module expands the table into the
//! fields and defaults of [`Config`]. The `raftmq` binary expands it into flags, environment
//! variables and keys of the configuration file (`cli/src/config.rs`), and validates the values.

mod exposure;

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use raftmq_proto::limits::{BODY_BYTES_DEFAULT, BODY_BYTES_MAX, DELAY_LEVELS_MAX};
use raftmq_proto::raftmq as wire;
use raftmq_proto::signature::{Credentials, Token};
use raftmq_transport::NamedListener;
pub use raftmq_transport::{Plaintext, Tls};

use raftmq_state::Rules;

/// The default of RocketMQ's `messageDelayLevel`, in seconds.
const DELAY_LEVELS_DEFAULT_S: [u64; 18] =
    [1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200];

/// Invokes the macro `$declare` with `$name` and the table of all broker settings.
///
/// ```text
/// key("VALUE NAME"): type of the value that the user writes,
///     "Help text"
///     => field of Config: type of the field = default;
/// ```
///
/// The key also names the flag and the environment variable. The default is appended to the help
/// text, unless the text already describes it. Attributes and the type of the value are resolved in
/// the binary, which also converts the settings that have no `=>` part.
#[macro_export]
macro_rules! broker_settings {
    ($declare:ident, $name:ident) => { $declare! {
        $name;

        // Also the `cluster` label of every metric.
        cluster("NAME"): String,
            "Name of the cluster, which is the same for all its broker groups"
            => cluster: String = "DefaultCluster".to_owned();

        broker_group("NAME"): String,
            "Name of this node's broker group (the nodes that replicate one log)"
            => broker_group: String = "broker-a".to_owned();

        founder("NAME"): String,
            "Broker group that founds the cluster and configures its cluster-wide settings; set the \
             same name on all nodes of the cluster"
            => founder: String = "broker-a".to_owned();
        node_id("NUMBER"): u64,
            "ID of this node within its broker group, 1 or greater; two running nodes must \
             never share one"
            => node_id: u64 = 1;

        data_dir("DIR"): PathBuf,
            "Data directory of this node"
            => data_dir: PathBuf = "./data".into();

        #[arg(value_delimiter = ',')]
        members("ID=HOST:PORT"): Vec<String>,
            "IDs and peer addresses of the nodes of this broker group, including this node \
             [default: this node alone]";

        site("NAME"): String,
            "Site of this node; the nodes of one site vote, and those of any other are a standby"
            => site: String = raftmq_proto::roles::DEFAULT_SITE.to_owned();

        zone("NAME"): String,
            "Availability zone of this node"
            => zone: Option<String> = None;

        leader_zone("NAME"): String,
            "Zone in which this broker group prefers to have its leader; set it on all its nodes"
            => leader_zone: Option<String> = None;

        // The default exceeds the 30 s in which clients learn that a node is back.
        leader_return_delay("DURATION"): DurationSetting,
            "Time for which a node in leader_zone must be healthy and caught up before leadership \
             returns to it"
            => leader_return_delay: Duration = Duration::from_secs(60);

        client_listen("HOST:PORT"): String,
            "Listen address for producers and consumers"
            => client_listen: String = "127.0.0.1:8081".to_owned();

        client_advertise("HOST:PORT"): String,
            "Address of this node that is advertised to clients in routes [default: same as \
             client_listen]"
            => client_advertise: String = "127.0.0.1:8081".to_owned();

        load_balancer("HOST:PORT"): String,
            "Address of a TCP load balancer in front of the client ports of this broker group, \
             which is advertised to remoting clients and to the gRPC clients that cannot fail over \
             by themselves"
            => load_balancer: Option<String> = None;

        remoting_listen("HOST:PORT"): String,
            "Additional listen address for RocketMQ 4 (remoting) clients, which otherwise use \
             client_listen; the port minus 2 serves RocketMQ's VIP channel"
            => remoting_listen: Option<String> = None;

        remoting_advertise_port("PORT"): u16,
            "Remoting port to advertise to clients, if it differs from the port of remoting_listen"
            => remoting_advertise_port: Option<u16> = None;

        // The default leaves time for a leader election, which starts at most 1.5 s after the
        // leader fails. It is below the 3 s after which clients time out and close the connection,
        // which would fail all other requests on it and leave no time for a retry.
        remoting_request_timeout("DURATION"): DurationSetting,
            "Timeout of remoting requests other than long polls and queue locks; keep it below the \
             timeout of the clients, which is 3 s by default"
            => remoting_request_timeout: Duration = Duration::from_millis(2_450);

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        spare_names("BOOL"): bool,
            "Without load_balancer, list each queue again under two broker names at the followers, so \
             that remoting clients retry a synchronous send there; applications that list or select \
             queues then get wrong results"
            => spare_names: bool = false;

        amqp_listen("HOST:PORT"): String,
            "Additional listen address for JMS and other AMQP 1.0 clients, usually with port 5672; \
             they can also use client_listen"
            => amqp_listen: Option<String> = None;

        amqp_idle_timeout("DURATION"): DurationSetting,
            "Time after which the broker closes an AMQP connection that has not sent or not read \
             anything; it must exceed the longest job of a client that blocks during its jobs"
            => amqp_idle_timeout: Duration = Duration::from_secs(60);

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        amqp_plaintext_passwords("BOOL"): bool,
            "Let AMQP clients on other hosts authenticate without TLS, which reveals their secret \
             keys to the network"
            => amqp_plaintext_passwords: bool = false;

        #[arg(value_delimiter = ',')]
        listeners("LISTENER"): Vec<String>,
            "Named listeners for clients in other networks or behind a proxy, each of the form \
             `name=NAME listen=HOST:PORT advertise=HOST:PORT`; see docs/guides/listeners.md";

        peer_listen("HOST:PORT"): String,
            "Listen address for the other nodes of the broker group"
            => peer_listen: String = "127.0.0.1:8082".to_owned();

        admin_listen("HOST:PORT"): String,
            "Listen address for admin commands"
            => admin_listen: String = "127.0.0.1:8083".to_owned();

        admin_advertise("HOST:PORT"): String,
            "Address of the admin port that is advertised to admin commands [default: \
             admin_listen, with a wildcard host replaced by that of client_advertise]"
            => admin_advertise: Option<String> = None;

        http_listen("HOST:PORT"): String,
            "Listen address for the web console, metrics and health probes"
            => http_listen: String = "127.0.0.1:8084".to_owned();

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        open_console("BOOL"): bool,
            "Without require_auth, let every host that can reach http_listen read messages and make \
             changes; intended for a container on a developer's machine"
            => open_console: bool = false;

        #[arg(value_delimiter = ',')]
        name_servers("HOST:PORT"): Vec<String>,
            "Addresses of all name servers; a host name stands for all its addresses"
            => name_servers: Vec<String> = Vec::new();

        tls("MODE"): TlsMode,
            "TLS mode, which selects the source of the server certificate";

        tls_certificate("FILE"): PathBuf,
            "PEM file with the server's certificate chain";

        tls_key("FILE"): PathBuf,
            "PEM file with the server's private key";

        tls_ca("FILE"): PathBuf,
            "PEM file with the CA certificate that the certificates of other servers and admins \
             are verified against";

        allow_plaintext("MODE"): PlaintextMode,
            "Callers that may connect without TLS [default: clients if tls_ca is set, otherwise \
             all]"
            => plaintext: Option<Plaintext> = None;

        segment_size("SIZE"): SizeSetting,
            "Size at which a commit log segment is closed, capped at 256MiB and at 1/64 of the disk size"
            => segment_bytes: u64 = 64 << 20;

        retention("DURATION"): DurationSetting,
            "Minimum time for which messages stay; they then go once every subscription has consumed \
             them; 0 means unlimited"
            => retention: Duration = Duration::from_secs(72 * 3600);

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        expire_unconsumed("BOOL"): bool,
            "Delete unconsumed messages, retries and dead letters after the retention, and roll back \
             undecided transactions a week after their last check, as RocketMQ would lose them"
            => expire_unconsumed: bool = false;

        retention_size("SIZE"): SizeSetting,
            "Maximum size of each broker group's commit log, including tiered storage, above which \
             the oldest messages are deleted, consumed or not; 0 means unlimited"
            => retention_bytes: u64 = 0;

        retention_check_interval("DURATION"): DurationSetting,
            "Interval between retention runs, which delete old messages"
            => retention_interval: Duration = Duration::from_secs(30);

        // Applies to snapshots and old log entries. `raftmq config set` changes it at run time.
        recovery_bytes_per_second("SIZE"): RateSetting,
            "Maximum rate at which this node sends data to a node that is joining or far behind; 0 \
             means unlimited"
            => recovery_bytes_per_second: Arc<AtomicU64> = Arc::new(AtomicU64::new(100 << 20));

        scrub_interval("DURATION"): DurationSetting,
            "Time over which the scrubber reads the whole commit log once to detect corruption"
            => scrub_interval: Duration = Duration::from_secs(7 * 86_400);

        tiered_storage_url("LOCATION"): String,
            "Location of tiered storage for old messages: a directory, or a URL such as \
             s3://bucket/folder"
            => tiered_storage_url: Option<String> = None;

        local_retention("DURATION"): DurationSetting,
            "Age at which messages move to tiered storage; 0 moves them as soon as their segment \
             is closed"
            => local_retention: Duration = Duration::from_secs(86_400);

        local_retention_size("SIZE"): SizeSetting,
            "Size of the local commit log above which the oldest messages move to tiered storage; 0 \
             means unlimited"
            => local_retention_bytes: u64 = 0;
        tiered_storage_cache_size("SIZE"): SizeSetting,
            "Size of the memory cache for messages read from tiered storage; 0 keeps only the last \
             object and disables prefetching [default: 256 MiB, or less if memory_limit is \
             below 4 GiB]"
            => tier_cache_bytes: Option<u64> = None;

        // The binary detects the limit. Without one, as in tests, all budgets have their full size.
        memory_limit("SIZE"): SizeSetting,
            "Memory that this node may use; below 4 GiB, the node shrinks its budgets, caches and \
             connection limits to fit [default: the cgroup limit, or else the physical memory]"
            => memory_limit_bytes: Option<u64> = None;

        transaction_timeout("DURATION"): DurationSetting,
            "Delay before the first transaction check is sent to the producer, unless the message \
             sets its own"
            => transaction_timeout: Duration = Duration::from_secs(6);

        transaction_check_interval("DURATION"): DurationSetting,
            "Interval between checks of an undecided transaction"
            => transaction_check_interval: Duration = Duration::from_secs(30);

        transaction_check_max("COUNT"): u32,
            "Number of checks that a producer must leave unresolved before a transaction expires; \
             0 means unlimited"
            => transaction_check_max: u32 = 15;

        delay_max("DURATION"): DurationSetting,
            "Maximum delay of a delayed message"
            => delay_max: Duration = Duration::from_secs(10 * 365 * 86_400);

        delay_levels("DURATIONS"): DurationListSetting,
            "Delays that remoting clients select by level, as in RocketMQ's messageDelayLevel; \
             their retries start at level 3"
            => delay_levels: Vec<Duration> = DELAY_LEVELS_DEFAULT_S.map(Duration::from_secs).into();

        message_size_max("SIZE"): SizeSetting,
            "Maximum size of a message body, up to 12MiB"
            => message_bytes_max: u64 = BODY_BYTES_DEFAULT as u64;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        auto_create_topics("BOOL"): bool,
            "Create topics automatically on first use"
            => auto_create_topics: bool = false;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        auto_create_groups("BOOL"): bool,
            "Create consumer groups automatically on first use"
            => auto_create_groups: bool = true;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        require_auth("BOOL"): bool,
            "Require clients and admins to authenticate, and enforce their access policies"
            => require_auth: bool = false;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        allow_anonymous("BOOL"): bool,
            "Start without require_auth although other hosts can reach a port, and let anyone on them \
             read and change everything"
            => allow_anonymous: bool = false;

        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        admin_plaintext_passwords("BOOL"): bool,
            "Accept secret keys from other hosts without TLS on the HTTP port and from mqadmin, which \
             reveals these keys to the network"
            => admin_plaintext_passwords: bool = false;

        #[arg(hide_env_values = true)]
        #[serde(skip_serializing)]
        metrics_token("TOKEN"): SecretString,
            "Bearer token with which other hosts read the metrics that name topics, consumer groups \
             and clients under require_auth; @FILE reads the value from a file";

        #[arg(hide_env_values = true)]
        #[serde(skip_serializing)]
        proxy_secret("SECRET"): SecretString,
            "Secret with which a sign-in proxy proves itself to the HTTP port, which then trusts its \
             headers to name a person; @FILE reads the value from a file";

        signature_age_max("DURATION"): DurationSetting,
            "Maximum age of a gRPC signature; it must cover the UTC offset of clients in time zones \
             west of UTC; 0 means unlimited"
            => signature_age_max: Duration = Duration::from_secs(13 * 3600);

        #[arg(hide_env_values = true)]
        #[serde(skip_serializing)]
        bootstrap_user("NAME:SECRET_KEY"): SecretString,
            "Super user that the catalog owner creates if none exists; @FILE reads the value from a file";

        // The binary applies it to its logger, which also reports the current value.
        #[serde(skip_serializing)]
        log_level("LEVEL"): String,
            "Log level, optionally followed by levels per target, such as \
             info,raftmq_raft_store=debug [default: RUST_LOG, or else info]";

        feature_level("LEVEL"): u32,
            "Highest feature level that this node uses; set it to the level of the previous version to \
             keep a downgrade to that version possible"
            => feature_level: u32 = Rules::CURRENT.level;

        heartbeat_interval("DURATION"): DurationSetting,
            "Interval between the leader's Raft heartbeats"
            => timing.heartbeat;

        election_timeout_min("DURATION"): DurationSetting,
            "Minimum election timeout, counted from the expiry of the leader lease until a \
             follower starts an election"
            => timing.election_min;

        election_timeout_max("DURATION"): DurationSetting,
            "Maximum election timeout, which is also the leader lease duration"
            => timing.election_max;
    } };
}

/// Declares the configuration struct and its defaults from the `broker_settings!` table.
macro_rules! declare_config {
    ($name:ident; $(
        $(#[$attribute:meta])*
        $key:ident($value_name:literal): $value_type:ty, $help:literal
        $(=> $field:ident $(.$nested:ident)? $(: $field_type:ty = $default:expr)?)?;
    )+) => {
        /// The configuration of one node of a broker group.
        #[derive(Clone, Debug)]
        pub struct $name {
            $($($(#[doc = $help] pub $field: $field_type,)?)?)+
            /// The initial members of the broker group, including this node.
            pub members: Vec<Member>,
            /// The named listeners, which serve clients in addition to the default listener.
            pub listeners: Vec<NamedListener>,
            /// The TLS identity of this node and the CA that verifies other certificates.
            pub tls: Tls,
            /// The super user to create if the broker group has none.
            pub bootstrap_user: Option<Credentials>,
            /// The token that lets other hosts read all metrics.
            pub metrics_token: Option<Token>,
            /// The secret of the sign-in proxy.
            pub proxy_secret: Option<Token>,
            /// The Raft heartbeat interval and election timeouts.
            pub timing: Timing,
            /// The file descriptor budget of this node. The ports share the descriptors that are
            /// not reserved for files.
            pub descriptors: usize,
            /// The provider of the settings that the admin API lists and changes. If `None`, no
            /// settings are exposed.
            pub settings: Option<Arc<dyn Settings>>,
            /// The settings for which a flag, a variable or the file states a value, even the default.
            pub stated_keys: BTreeSet<String>,
            /// Whether the topics that are created on first use accept all ordinary message types, as in `raftmq dev`.
            pub auto_creates_mixed_topics: bool,
        }

        impl Default for $name {
            /// Returns the configuration of a single-node broker group on the standard ports.
            fn default() -> Self {
                Self {
                    $($($($field: $default,)?)?)+
                    members: vec![Member { node_id: 1, peer_address: "127.0.0.1:8082".to_owned() }],
                    listeners: Vec::new(),
                    tls: Tls::SelfSigned,
                    bootstrap_user: None,
                    metrics_token: None,
                    proxy_secret: None,
                    timing: Timing::default(),
                    descriptors: 1 << 16,
                    settings: None,
                    stated_keys: BTreeSet::new(),
                    auto_creates_mixed_topics: false,
                }
            }
        }
    };
}

broker_settings!(declare_config, Config);

/// Admin access to the settings of a running node, excluding secrets. The program that starts the
/// node implements this trait, because it loads the settings.
pub trait Settings: fmt::Debug + Send + Sync {
    /// Returns all settings, including the values that a restart would apply. Reads the
    /// configuration file.
    fn list(&self) -> wire::ListSettingsResponse;

    /// Returns the reason why a restart would fail, if there is one. Reads the configuration file.
    fn restart_error(&self) -> Option<String>;

    /// Overrides one setting until the node restarts. Reads the configuration file.
    ///
    /// # Errors
    /// Returns an error that describes the changeable settings and their valid values if `key` or
    /// `value` is not accepted.
    fn change(&self, key: &str, value: &str)
    -> Result<wire::Setting, Box<dyn Error + Send + Sync>>;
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
    /// Returns the default configuration of a single-node broker group with data in `data_dir`.
    pub fn single(data_dir: PathBuf) -> Self {
        Self { data_dir, ..Self::default() }
    }

    /// Returns the port of `remoting_listen`, or 0 if none is configured.
    pub fn remoting_port(&self) -> u16 {
        let address = self.remoting_listen.as_deref().unwrap_or_default();
        address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0)
    }

    /// Returns the address at which admin commands connect to this node.
    pub fn advertised_admin_address(&self) -> String {
        let default = || replace_wildcard(&self.admin_listen, &self.client_advertise);
        self.admin_advertise.clone().unwrap_or_else(default)
    }

    /// Returns the address at which admin commands read the metrics of this node.
    pub fn advertised_http_address(&self) -> String {
        let reachable = self.admin_advertise.as_ref().unwrap_or(&self.client_advertise);
        replace_wildcard(&self.http_listen, reachable)
    }

    /// Returns the remoting port as advertised to clients.
    pub fn advertised_remoting_port(&self) -> u16 {
        self.remoting_advertise_port.unwrap_or(self.remoting_port())
    }

    /// Returns the addresses that this node advertises on its named listeners.
    pub fn advertised_listeners(&self) -> Vec<wire::ListenerAddresses> {
        let addresses = self.listeners.iter().map(|listener| {
            let remoting_port = listener.remoting_advertise_port.or(listener.remoting_port());
            let admin_address = listener.admin_advertise.clone();
            wire::ListenerAddresses {
                name: listener.name.clone(),
                client_address: listener.advertised_address().to_owned(),
                remoting_port: remoting_port.unwrap_or(0).into(),
                admin_address: admin_address.unwrap_or_else(|| self.advertised_admin_address()),
            }
        });
        addresses.collect()
    }

    /// Returns the addresses that routes list for this node on one of its listeners.
    pub fn advertised_on(&self, listener: Option<&str>) -> wire::RouteMember {
        let member = wire::RouteMember {
            client_address: self.client_advertise.clone(),
            remoting_port: self.advertised_remoting_port().into(),
            listeners: self.advertised_listeners(),
            ..Default::default()
        };
        member.on_listener(listener).unwrap_or_default()
    }

    /// Returns whether `listener` has [`NamedListener::echoes_endpoints`].
    pub fn echoes_endpoints(&self, listener: Option<&str>) -> bool {
        self.listeners.iter().any(|named| named.echoes_endpoints && listener == Some(&named.name))
    }

    /// Returns the configured values of the settings that the catalog can override. Use
    /// `Node::settings` for the values that are in effect.
    pub fn cluster_settings(&self) -> wire::ClusterSettings {
        let ms = |duration: Duration| Some(duration.as_millis() as u64);
        wire::ClusterSettings {
            require_auth: Some(self.require_auth),
            signature_age_max_ms: ms(self.signature_age_max),
            amqp_plaintext_passwords: Some(self.amqp_plaintext_passwords),
            auto_create_topics: Some(self.auto_create_topics),
            auto_create_groups: Some(self.auto_create_groups),
            retention_ms: ms(self.retention),
            retention_bytes: Some(self.retention_bytes),
            expire_unconsumed: Some(self.expire_unconsumed),
            transaction_timeout_ms: ms(self.transaction_timeout),
            transaction_check_interval_ms: ms(self.transaction_check_interval),
            transaction_check_max: Some(self.transaction_check_max),
            delay_max_ms: ms(self.delay_max),
            delay_levels_ms: self.delay_levels.iter().copied().filter_map(ms).collect(),
            message_bytes_max: Some(self.message_bytes_max),
        }
    }

    /// Returns the cluster-wide settings that this configuration states. The omitted ones are absent.
    pub fn stated_settings(&self) -> wire::ClusterSettings {
        let configured = self.cluster_settings();
        let changed = differing_settings(&configured, &Self::default().cluster_settings());
        select_settings(&configured, |key| self.stated_keys.contains(key)).merged(&changed)
    }

    /// Returns the node settings that should match on all nodes of a broker group, since any node may
    /// become the leader. The keys are the names in the configuration file.
    pub fn group_wide_settings(&self) -> Vec<(&'static str, String)> {
        let mut name_servers = self.name_servers.clone();
        name_servers.sort_unstable();
        let tiered_storage_url =
            self.tiered_storage_url.iter().map(|url| ("tiered_storage_url", url.clone()));
        let settings = [
            ("name_servers", name_servers.join(",")),
            ("segment_size", size_text(self.segment_bytes)),
            ("founder", self.founder.clone()),
            (
                "allow_plaintext",
                self.plaintext.map_or("default".to_owned(), |plaintext| {
                    format!("{plaintext:?}").to_lowercase()
                }),
            ),
            ("heartbeat_interval", duration_text(self.timing.heartbeat)),
            ("election_timeout_min", duration_text(self.timing.election_min)),
            ("election_timeout_max", duration_text(self.timing.election_max)),
            ("local_retention", duration_text(self.local_retention)),
            ("local_retention_size", size_text(self.local_retention_bytes)),
            ("leader_zone", self.leader_zone.as_deref().unwrap_or("none").to_owned()),
            ("leader_return_delay", duration_text(self.leader_return_delay)),
            ("load_balancer", self.load_balancer.as_deref().unwrap_or("none").to_owned()),
        ];
        let spare_names = self.spare_names.then(|| ("spare_names", true.to_string()));
        settings.into_iter().chain(tiered_storage_url).chain(spare_names).collect()
    }

    /// Returns the broker name of this node in routes: `<group>-<node id>`.
    pub fn broker_name(&self) -> String {
        self.node_name(self.node_id)
    }

    /// Returns the name of a node of this broker group, such as `broker-a-1`.
    pub fn node_name(&self, node_id: u64) -> String {
        format!("{}-{node_id}", self.broker_group)
    }

    /// Returns the names and the values of the labels that identify this node in every metric.
    pub fn metric_labels(&self) -> [(&'static str, String); 3] {
        [
            ("cluster", self.cluster.clone()),
            ("broker_group", self.broker_group.clone()),
            ("node", self.broker_name()),
        ]
    }
}

/// Returns the key and the value of each present setting, as in the configuration file.
pub fn cluster_setting_texts(settings: &wire::ClusterSettings) -> Vec<(&'static str, String)> {
    let flag = |value: Option<bool>| value.map(|value| value.to_string());
    let time = |ms: Option<u64>| ms.map(Duration::from_millis).map(duration_text);
    let texts = [
        ("require_auth", flag(settings.require_auth)),
        ("signature_age_max", time(settings.signature_age_max_ms)),
        ("amqp_plaintext_passwords", flag(settings.amqp_plaintext_passwords)),
        ("auto_create_topics", flag(settings.auto_create_topics)),
        ("auto_create_groups", flag(settings.auto_create_groups)),
        ("retention", time(settings.retention_ms)),
        ("expire_unconsumed", flag(settings.expire_unconsumed)),
        ("retention_size", settings.retention_bytes.map(size_text)),
        ("transaction_timeout", time(settings.transaction_timeout_ms)),
        ("transaction_check_interval", time(settings.transaction_check_interval_ms)),
        ("transaction_check_max", settings.transaction_check_max.map(|count| count.to_string())),
        ("delay_max", time(settings.delay_max_ms)),
        ("delay_levels", Some(delay_levels_text(settings)).filter(|text| !text.is_empty())),
        ("message_size_max", settings.message_bytes_max.map(size_text)),
    ];
    texts.into_iter().filter_map(|(key, text)| Some((key, text?))).collect()
}

/// Returns the value of the setting `key` as in the configuration file, if it is present.
pub fn cluster_setting_text(settings: &wire::ClusterSettings, key: &str) -> Option<String> {
    cluster_setting_texts(settings)
        .into_iter()
        .find_map(|(name, text)| (name == key).then_some(text))
}

/// Returns the part of `settings` whose keys, as in the configuration file, satisfy `keep`.
pub fn select_settings(
    settings: &wire::ClusterSettings,
    keep: impl Fn(&str) -> bool,
) -> wire::ClusterSettings {
    fn select<T: Clone + Default>(is_kept: bool, value: &T) -> T {
        if is_kept { value.clone() } else { T::default() }
    }
    wire::ClusterSettings {
        require_auth: select(keep("require_auth"), &settings.require_auth),
        signature_age_max_ms: select(keep("signature_age_max"), &settings.signature_age_max_ms),
        amqp_plaintext_passwords: select(
            keep("amqp_plaintext_passwords"),
            &settings.amqp_plaintext_passwords,
        ),
        auto_create_topics: select(keep("auto_create_topics"), &settings.auto_create_topics),
        auto_create_groups: select(keep("auto_create_groups"), &settings.auto_create_groups),
        retention_ms: select(keep("retention"), &settings.retention_ms),
        expire_unconsumed: select(keep("expire_unconsumed"), &settings.expire_unconsumed),
        retention_bytes: select(keep("retention_size"), &settings.retention_bytes),
        transaction_timeout_ms: select(
            keep("transaction_timeout"),
            &settings.transaction_timeout_ms,
        ),
        transaction_check_interval_ms: select(
            keep("transaction_check_interval"),
            &settings.transaction_check_interval_ms,
        ),
        transaction_check_max: select(
            keep("transaction_check_max"),
            &settings.transaction_check_max,
        ),
        delay_max_ms: select(keep("delay_max"), &settings.delay_max_ms),
        message_bytes_max: select(keep("message_size_max"), &settings.message_bytes_max),
        delay_levels_ms: select(keep("delay_levels"), &settings.delay_levels_ms),
    }
}

/// Returns the part of `settings` whose values differ in `other`.
pub fn differing_settings(
    settings: &wire::ClusterSettings,
    other: &wire::ClusterSettings,
) -> wire::ClusterSettings {
    select_settings(settings, |key| {
        cluster_setting_text(settings, key) != cluster_setting_text(other, key)
    })
}

/// A cluster-wide setting whose value is out of range.
#[derive(Debug, thiserror::Error)]
pub enum SettingError {
    /// The value of `message_size_max`, in bytes.
    #[error("message_size_max is {0} bytes, but must be between 1024 and {BODY_BYTES_MAX}")]
    MessageSize(u64),
    /// The list of `delay_levels` is too long, or has an invalid delay.
    #[error("delay_levels must have at most {DELAY_LEVELS_MAX} delays, each of 1 ms to 10 years")]
    DelayLevels,
}

/// Validates the limits on messages that are present in `settings`.
///
/// # Errors
/// Returns the first setting that is out of range.
pub fn check_message_settings(settings: &wire::ClusterSettings) -> Result<(), SettingError> {
    if let Some(bytes) =
        settings.message_bytes_max.filter(|bytes| !(1024..=BODY_BYTES_MAX as u64).contains(bytes))
    {
        return Err(SettingError::MessageSize(bytes));
    }
    let levels_ms = &settings.delay_levels_ms;
    let is_valid = levels_ms.len() <= DELAY_LEVELS_MAX
        && levels_ms.iter().all(|delay_ms| (1..=3650 * 86_400_000).contains(delay_ms));
    if is_valid { Ok(()) } else { Err(SettingError::DelayLevels) }
}

/// Formats the delay levels as in RocketMQ's `messageDelayLevel`.
pub fn delay_levels_text(settings: &wire::ClusterSettings) -> String {
    durations_text(settings.delay_levels_ms.iter().copied().map(Duration::from_millis))
}

/// Formats durations as in a setting, separated by spaces.
pub fn durations_text(durations: impl IntoIterator<Item = Duration>) -> String {
    durations.into_iter().map(duration_text).collect::<Vec<_>>().join(" ")
}

/// Formats a duration as in a setting: exactly, in the largest unit up to hours, such as `72h`.
pub fn duration_text(duration: Duration) -> String {
    let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    exact_text(ms, &[(3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")])
}

/// Formats a size in bytes as in a setting: exactly, in the largest binary unit, such as `64MiB`.
pub fn size_text(bytes: u64) -> String {
    let units = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];
    exact_text(bytes, &units)
}

fn exact_text(value: u64, units: &[(u64, &str)]) -> String {
    let unit = units.iter().find(|(size, _)| value > 0 && value.is_multiple_of(*size));
    unit.map_or_else(|| "0".to_owned(), |(size, name)| format!("{}{name}", value / size))
}

/// Returns `listen`, with a wildcard host replaced by the host of the address `reachable`.
fn replace_wildcard(listen: &str, reachable: &str) -> String {
    match (listen.parse::<std::net::SocketAddr>(), reachable.rsplit_once(':')) {
        (Ok(listen), Some((host, _))) if listen.ip().is_unspecified() => {
            format!("{host}:{}", listen.port())
        }
        _ => listen.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_listen_addresses_are_advertised_with_the_client_host() {
        let config = Config {
            client_advertise: "broker-1:8081".to_owned(),
            admin_listen: "[::]:8083".to_owned(),
            http_listen: "10.0.0.1:8084".to_owned(),
            ..Config::default()
        };
        assert_eq!(config.advertised_admin_address(), "broker-1:8083");
        assert_eq!(config.advertised_http_address(), "10.0.0.1:8084");
    }
}
