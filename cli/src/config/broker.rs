//! The settings of a broker node, with their validation.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use clap::Args;
use clap::ValueEnum;
use raftmq_broker::Config;
use raftmq_broker::FlushMode;
use raftmq_broker::Member;
use raftmq_broker::Timing;
use raftmq_proto::limits::SECRET_KEY_BYTES_MAX;
use raftmq_proto::limits::SECRET_KEY_BYTES_MIN;
use raftmq_proto::names;
use raftmq_proto::signature::Credentials;
use raftmq_state::command::FEATURE_LEVEL;
use raftmq_state::command::TEST_FEATURE_LEVEL;
use serde::Deserialize;
use serde::Serialize;

use super::ConfigArgs;
use super::PlaintextMode;
use super::SecretString;
use super::TlsMode;
use super::bind_address;
use super::first_set;
use super::host;
use super::is_wildcard;
use super::read_file;
use super::tls;
use super::to_toml;
use super::without_blanks;
use crate::exit::Failure;

/// The valid range of the first remoting port. The broker also uses ports from two below it to six
/// above it.
const REMOTING_PORTS: RangeInclusive<u16> = 3..=u16::MAX - 6;

/// The settings of a broker node. With all of them unset, it forms a single-node broker group on
/// loopback.
#[derive(Args, Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct BrokerSettings {
    /// Name of the cluster, which is the same for all its broker groups [default: DefaultCluster]
    #[arg(long, env = "RAFTMQ_CLUSTER", value_name = "NAME")]
    pub cluster: Option<String>,

    /// Name of this node's broker group (the nodes that replicate one log) [default: broker-a]
    #[arg(id = "group", long = "group", env = "RAFTMQ_GROUP", value_name = "NAME")]
    #[serde(rename = "group")]
    pub broker_group: Option<String>,

    /// ID of this node within its broker group, 1 or greater; never reuse an ID for another node
    /// [default: 1]
    #[arg(long, env = "RAFTMQ_NODE_ID", value_name = "NUMBER")]
    pub node_id: Option<u64>,

    /// Data directory of this node [default: ./data]
    #[arg(long, env = "RAFTMQ_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// IDs and peer addresses of the nodes of this broker group, including this node [default: this
    /// node alone]
    #[arg(long, env = "RAFTMQ_MEMBERS", value_name = "ID=HOST:PORT", value_delimiter = ',')]
    pub members: Option<Vec<String>>,

    /// Listen address for producers and consumers [default: 127.0.0.1:8081]
    #[arg(long, env = "RAFTMQ_CLIENT_LISTEN", value_name = "HOST:PORT")]
    pub client_listen: Option<String>,

    /// Address of this node that is advertised to clients in routes [default: same as
    /// client_listen]
    #[arg(long, env = "RAFTMQ_CLIENT_ADVERTISE", value_name = "HOST:PORT")]
    pub client_advertise: Option<String>,

    /// Listen address for RocketMQ 4 (remoting) clients; the broker serves them on this port,
    /// port+3 and port+6. Clients of version 5.0 or later can use client_listen instead [default:
    /// none]
    #[arg(long, env = "RAFTMQ_REMOTING_LISTEN", value_name = "HOST:PORT")]
    pub remoting_listen: Option<String>,

    /// First remoting port to advertise to clients, if it differs from the port of remoting_listen
    /// [default: none]
    #[arg(long, env = "RAFTMQ_REMOTING_ADVERTISE_PORT", value_name = "PORT")]
    pub remoting_advertise_port: Option<u16>,

    /// Listen address for the other nodes of the broker group [default: 127.0.0.1:8082]
    #[arg(long, env = "RAFTMQ_PEER_LISTEN", value_name = "HOST:PORT")]
    pub peer_listen: Option<String>,

    /// Listen address for admin commands [default: 127.0.0.1:8083]
    #[arg(long, env = "RAFTMQ_ADMIN_LISTEN", value_name = "HOST:PORT")]
    pub admin_listen: Option<String>,

    /// Listen address for the web console, metrics and health probes [default: 127.0.0.1:8084]
    #[arg(long, env = "RAFTMQ_HTTP_LISTEN", value_name = "HOST:PORT")]
    pub http_listen: Option<String>,

    /// Addresses of all name servers [default: none]
    #[arg(long, env = "RAFTMQ_NAME_SERVERS", value_name = "HOST:PORT", value_delimiter = ',')]
    pub name_servers: Option<Vec<String>>,

    /// TLS mode, which selects the source of the server certificate [default: self-signed]
    #[arg(long, env = "RAFTMQ_TLS", value_enum, value_name = "MODE")]
    pub tls: Option<TlsMode>,

    /// PEM file with the server's certificate chain [default: none]
    #[arg(long, env = "RAFTMQ_TLS_CERTIFICATE", value_name = "FILE")]
    pub tls_certificate: Option<PathBuf>,

    /// PEM file with the server's private key [default: none]
    #[arg(long, env = "RAFTMQ_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,

    /// PEM file with the CA certificate that the certificates of other servers and admins are
    /// verified against [default: none]
    #[arg(long, env = "RAFTMQ_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,

    /// Callers that may connect without TLS [default: clients if tls_ca is set, otherwise
    /// everybody]
    #[arg(long, env = "RAFTMQ_PLAINTEXT", value_enum, value_name = "MODE")]
    pub plaintext: Option<PlaintextMode>,

    /// Flush mode: acknowledge a message once a quorum has it on disk (sync) or in memory (async)
    /// [default: sync]
    #[arg(long, env = "RAFTMQ_FLUSH", value_enum, value_name = "MODE")]
    pub flush: Option<Flush>,

    /// Size at which a commit log segment is closed, capped at 1/64 of the disk size [default:
    /// 67108864]
    #[arg(long, env = "RAFTMQ_SEGMENT_BYTES", value_name = "BYTES")]
    pub segment_bytes: Option<u64>,

    /// Retention time of messages, whether consumed or not; 0 means unlimited [default: 259200000]
    #[arg(long, env = "RAFTMQ_RETENTION_MS", value_name = "MS")]
    pub retention_ms: Option<u64>,

    /// Maximum size of the commit log, above which the oldest messages are deleted; 0 means
    /// unlimited [default: 0]
    #[arg(long, env = "RAFTMQ_RETENTION_BYTES", value_name = "BYTES")]
    pub retention_bytes: Option<u64>,

    /// Interval between retention runs, which delete old messages [default: 30000]
    #[arg(long, env = "RAFTMQ_RETENTION_INTERVAL_MS", value_name = "MS")]
    pub retention_interval_ms: Option<u64>,

    /// Maximum rate at which this node sends data to a node that is joining or far behind; 0 means
    /// unlimited [default: 104857600]
    #[arg(long, env = "RAFTMQ_TRANSFER_BYTES_PER_SECOND", value_name = "BYTES")]
    pub transfer_bytes_per_second: Option<u64>,

    /// Time over which the scrubber reads the whole commit log once to detect corruption [default:
    /// 604800000]
    #[arg(long, env = "RAFTMQ_SCRUB_INTERVAL_MS", value_name = "MS")]
    pub scrub_interval_ms: Option<u64>,

    /// Location of tiered storage for old messages: a directory, or a URL such as
    /// s3://bucket/folder [default: none]
    #[arg(long, env = "RAFTMQ_TIER_TO", value_name = "LOCATION")]
    pub tier_to: Option<String>,

    /// Age at which messages move to tiered storage; 0 moves them as soon as their segment is
    /// closed [default: 86400000]
    #[arg(long, env = "RAFTMQ_TIER_AFTER_MS", value_name = "MS")]
    pub tier_after_ms: Option<u64>,

    /// Size of the memory cache for messages read from tiered storage; 0 keeps only the last object
    /// and disables prefetching [default: 268435456]
    #[arg(long, env = "RAFTMQ_TIER_CACHE_BYTES", value_name = "BYTES")]
    pub tier_cache_bytes: Option<u64>,

    /// Delay before the first transaction check is sent to the producer, unless the message sets
    /// its own [default: 6000]
    #[arg(long, env = "RAFTMQ_TRANSACTION_TIMEOUT_MS", value_name = "MS")]
    pub transaction_timeout_ms: Option<u64>,

    /// Interval between checks of an undecided transaction [default: 30000]
    #[arg(long, env = "RAFTMQ_TRANSACTION_CHECK_INTERVAL_MS", value_name = "MS")]
    pub transaction_check_interval_ms: Option<u64>,

    /// Maximum number of transaction checks before the transaction is rolled back; 0 means
    /// unlimited [default: 15]
    #[arg(long, env = "RAFTMQ_TRANSACTION_CHECK_MAX", value_name = "COUNT")]
    pub transaction_check_max: Option<u32>,

    /// Maximum delay of a delayed message [default: 315360000000]
    #[arg(long, env = "RAFTMQ_DELAY_MAX_MS", value_name = "MS")]
    pub delay_max_ms: Option<u64>,

    /// Create topics automatically on first use [default: false]
    #[arg(long, env = "RAFTMQ_AUTO_CREATE_TOPICS", value_name = "BOOL", num_args = 0..=1,
          require_equals = true, default_missing_value = "true")]
    pub auto_create_topics: Option<bool>,

    /// Create consumer groups automatically on first use [default: false]
    #[arg(long, env = "RAFTMQ_AUTO_CREATE_GROUPS", value_name = "BOOL", num_args = 0..=1,
          require_equals = true, default_missing_value = "true")]
    pub auto_create_groups: Option<bool>,

    /// Require clients and admins to authenticate, and enforce their access policies [default:
    /// false]
    #[arg(long, env = "RAFTMQ_REQUIRE_AUTH", value_name = "BOOL", num_args = 0..=1,
          require_equals = true, default_missing_value = "true")]
    pub require_auth: Option<bool>,

    /// Super user to create if none exists; @FILE reads the value from a file [default: none]
    #[arg(long, env = "RAFTMQ_FIRST_USER", value_name = "NAME:SECRET_KEY", hide_env_values = true)]
    #[serde(skip_serializing)]
    pub first_user: Option<SecretString>,

    /// Highest feature level that this node uses; set it to the level of an older version to keep a
    /// downgrade to that version possible [default: 1]
    #[arg(long, env = "RAFTMQ_FEATURE_LEVEL", value_name = "LEVEL")]
    pub feature_level: Option<u32>,

    /// Interval between the leader's Raft heartbeats [default: 150]
    #[arg(long, env = "RAFTMQ_HEARTBEAT_MS", value_name = "MS")]
    pub heartbeat_ms: Option<u64>,

    /// Minimum election timeout, counted from the expiry of the leader lease until a follower
    /// starts an election [default: 450]
    #[arg(long, env = "RAFTMQ_ELECTION_MIN_MS", value_name = "MS")]
    pub election_min_ms: Option<u64>,

    /// Maximum election timeout, which is also the leader lease duration [default: 750]
    #[arg(long, env = "RAFTMQ_ELECTION_MAX_MS", value_name = "MS")]
    pub election_max_ms: Option<u64>,
}

/// The durability that a message must reach before it is acknowledged.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Flush {
    /// Acknowledge once a quorum has the message on disk
    Sync,
    /// Acknowledge once a quorum has the message in memory; it is flushed shortly afterwards
    Async,
}

impl BrokerSettings {
    /// Fills the unset settings from the configuration file.
    pub fn with_file(self, config_args: &ConfigArgs) -> Result<Self, Failure> {
        let file: Self = read_file(config_args.config.as_deref())?;
        Ok(first_set!(self, file;
            cluster, broker_group, node_id, data_dir, members,
            client_listen, client_advertise, remoting_listen, remoting_advertise_port,
            peer_listen, admin_listen, http_listen, name_servers,
            tls, tls_certificate, tls_key, tls_ca, plaintext,
            flush, segment_bytes, retention_ms, retention_bytes, retention_interval_ms,
            transfer_bytes_per_second, scrub_interval_ms, tier_to, tier_after_ms, tier_cache_bytes,
            transaction_timeout_ms, transaction_check_interval_ms, transaction_check_max,
            delay_max_ms, auto_create_topics, auto_create_groups, require_auth, first_user,
            feature_level, heartbeat_ms, election_min_ms, election_max_ms,
        ))
    }

    /// Applies the defaults and validates everything that can be checked without starting the node.
    pub fn into_config(self) -> Result<Config, Failure> {
        let data_dir = self.data_dir.unwrap_or_else(|| PathBuf::from("./data"));
        let defaults = Config::single(data_dir);
        let client_listen = bind_address(self.client_listen.unwrap_or(defaults.client_listen));
        let client_advertise = advertised(self.client_advertise, &client_listen)?;
        let peer_listen = bind_address(self.peer_listen.unwrap_or(defaults.peer_listen));
        let node_id = self.node_id.unwrap_or(defaults.node_id);
        let members = match self.members.map(without_blanks) {
            Some(members) if !members.is_empty() => parse_members(&members, node_id)?,
            _ => vec![single_member(node_id, &client_advertise, &peer_listen)?],
        };
        let config = Config {
            cluster: self.cluster.unwrap_or(defaults.cluster),
            broker_group: self.broker_group.unwrap_or(defaults.broker_group),
            node_id,
            data_dir: defaults.data_dir,
            members,
            client_listen,
            client_advertise,
            remoting_listen: self.remoting_listen.map(bind_address),
            remoting_advertise_port: self.remoting_advertise_port,
            peer_listen,
            admin_listen: bind_address(self.admin_listen.unwrap_or(defaults.admin_listen)),
            http_listen: bind_address(self.http_listen.unwrap_or(defaults.http_listen)),
            name_servers: self.name_servers.map_or(defaults.name_servers, without_blanks),
            tls: tls(self.tls, [self.tls_certificate, self.tls_key, self.tls_ca], self.plaintext)?,
            plaintext: self.plaintext.map(PlaintextMode::plaintext),
            flush: self.flush.map_or(defaults.flush, Flush::mode),
            segment_bytes: self.segment_bytes.unwrap_or(defaults.segment_bytes),
            retention: ms(self.retention_ms, defaults.retention),
            retention_bytes: self.retention_bytes.unwrap_or(defaults.retention_bytes),
            retention_interval: ms(self.retention_interval_ms, defaults.retention_interval),
            transfer_bytes_per_second: self
                .transfer_bytes_per_second
                .map_or(defaults.transfer_bytes_per_second, |rate| Arc::new(rate.into())),
            scrub_interval: ms(self.scrub_interval_ms, defaults.scrub_interval),
            tier_to: self.tier_to.filter(|location| !location.is_empty()),
            tier_after: ms(self.tier_after_ms, defaults.tier_after),
            tier_cache_bytes: self.tier_cache_bytes.unwrap_or(defaults.tier_cache_bytes),
            transaction_timeout: ms(self.transaction_timeout_ms, defaults.transaction_timeout),
            transaction_check_interval: ms(
                self.transaction_check_interval_ms,
                defaults.transaction_check_interval,
            ),
            transaction_check_max: self
                .transaction_check_max
                .unwrap_or(defaults.transaction_check_max),
            delay_max: ms(self.delay_max_ms, defaults.delay_max),
            auto_create_topics: self.auto_create_topics.unwrap_or(defaults.auto_create_topics),
            auto_create_groups: self.auto_create_groups.unwrap_or(defaults.auto_create_groups),
            require_auth: self.require_auth.unwrap_or(defaults.require_auth),
            first_user: self.first_user.as_ref().map(first_user).transpose()?,
            descriptors: defaults.descriptors,
            feature_level: self.feature_level.unwrap_or(defaults.feature_level),
            timing: Timing {
                heartbeat: ms(self.heartbeat_ms, defaults.timing.heartbeat),
                election_min: ms(self.election_min_ms, defaults.timing.election_min),
                election_max: ms(self.election_max_ms, defaults.timing.election_max),
            },
            settings: defaults.settings,
        };
        validate(&config)?;
        Ok(config)
    }

    /// Converts `config` back to settings. Omits `first_user`, which contains a secret key.
    pub fn from_config(config: &Config) -> Self {
        let (tls, [tls_certificate, tls_key, tls_ca]) = super::tls_settings(&config.tls);
        let member = |member: &Member| format!("{}={}", member.node_id, member.peer_address);
        let ms = |duration: Duration| Some(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX));
        Self {
            cluster: Some(config.cluster.clone()),
            broker_group: Some(config.broker_group.clone()),
            node_id: Some(config.node_id),
            data_dir: Some(config.data_dir.clone()),
            members: Some(config.members.iter().map(member).collect()),
            client_listen: Some(config.client_listen.clone()),
            client_advertise: Some(config.client_advertise.clone()),
            remoting_listen: config.remoting_listen.clone(),
            remoting_advertise_port: config.remoting_advertise_port,
            peer_listen: Some(config.peer_listen.clone()),
            admin_listen: Some(config.admin_listen.clone()),
            http_listen: Some(config.http_listen.clone()),
            name_servers: Some(config.name_servers.clone()),
            tls: Some(tls),
            tls_certificate,
            tls_key,
            tls_ca,
            plaintext: config.plaintext.map(PlaintextMode::from_plaintext),
            flush: Some(match config.flush {
                FlushMode::Sync => Flush::Sync,
                FlushMode::Async => Flush::Async,
            }),
            segment_bytes: Some(config.segment_bytes),
            retention_ms: ms(config.retention),
            retention_bytes: Some(config.retention_bytes),
            retention_interval_ms: ms(config.retention_interval),
            transfer_bytes_per_second: Some(config.transfer_bytes_per_second.load(Relaxed)),
            scrub_interval_ms: ms(config.scrub_interval),
            tier_to: config.tier_to.clone(),
            tier_after_ms: ms(config.tier_after),
            tier_cache_bytes: Some(config.tier_cache_bytes),
            transaction_timeout_ms: ms(config.transaction_timeout),
            transaction_check_interval_ms: ms(config.transaction_check_interval),
            transaction_check_max: Some(config.transaction_check_max),
            delay_max_ms: ms(config.delay_max),
            auto_create_topics: Some(config.auto_create_topics),
            auto_create_groups: Some(config.auto_create_groups),
            require_auth: Some(config.require_auth),
            first_user: None,
            feature_level: Some(config.feature_level),
            heartbeat_ms: ms(config.timing.heartbeat),
            election_min_ms: ms(config.timing.election_min),
            election_max_ms: ms(config.timing.election_max),
        }
    }
}

impl Flush {
    fn mode(self) -> FlushMode {
        match self {
            Flush::Sync => FlushMode::Sync,
            Flush::Async => FlushMode::Async,
        }
    }
}

/// Serializes the configuration as TOML, including default values.
pub fn to_file(config: &Config) -> Result<String, Failure> {
    to_toml(&BrokerSettings::from_config(config))
}

/// Converts optional milliseconds to a duration, capped at `i64::MAX`, the largest TOML integer. A
/// larger value would overflow when added to a timestamp.
fn ms(value: Option<u64>, default: Duration) -> Duration {
    value.map_or(default, |ms| Duration::from_millis(ms.min(i64::MAX as u64)))
}

fn first_user(text: &SecretString) -> Result<Credentials, Failure> {
    let invalid = |problem: String| Failure::usage(format!("invalid first_user: {problem}"));
    let user: Credentials =
        text.read()?.parse().map_err(|reason: &str| invalid(reason.to_owned()))?;
    names::validate_user(&user.access_key).map_err(|error| invalid(error.to_string()))?;
    match (SECRET_KEY_BYTES_MIN..=SECRET_KEY_BYTES_MAX).contains(&user.secret_key.len()) {
        true => Ok(user),
        false => Err(invalid(format!(
            "the secret key must be {SECRET_KEY_BYTES_MIN} to {SECRET_KEY_BYTES_MAX} bytes long"
        ))),
    }
}

/// Returns the address to advertise to clients, which defaults to `listen`. Rejects wildcard hosts
/// and port 0.
fn advertised(configured: Option<String>, listen: &str) -> Result<String, Failure> {
    let advertise = configured.unwrap_or_else(|| listen.to_owned());
    if is_wildcard(host("client_advertise", &advertise)?) || advertise.ends_with(":0") {
        let message = format!("clients cannot connect to {advertise}");
        return Err(Failure::usage(message).hint(
            "set client_advertise to the host and port at which clients can reach this node",
        ));
    }
    Ok(advertise)
}

fn parse_members(members: &[String], node_id: u64) -> Result<Vec<Member>, Failure> {
    let mut parsed: Vec<Member> = Vec::new();
    for text in members {
        let invalid =
            || Failure::usage(format!("invalid members entry {text:?}: expected ID=HOST:PORT"));
        let (id, address) = text.split_once('=').ok_or_else(invalid)?;
        let member = Member {
            node_id: id.trim().parse().map_err(|_| invalid())?,
            peer_address: address.trim().to_owned(),
        };
        if is_wildcard(host("members", &member.peer_address)?) {
            let message =
                format!("invalid members entry {text:?}: peers cannot reach a wildcard address");
            return Err(Failure::usage(message));
        }
        if parsed.iter().any(|other| other.node_id == member.node_id) {
            return Err(Failure::usage(format!("members lists node {id} twice")));
        }
        parsed.push(member);
    }
    if !parsed.iter().any(|member| member.node_id == node_id) {
        let message = format!("members does not include this node (node_id {node_id})");
        return Err(Failure::usage(message));
    }
    Ok(parsed)
}

/// Returns the only member of a single-node broker group. A wildcard peer host is replaced with the
/// advertised client host, so that other nodes can join later.
fn single_member(
    node_id: u64,
    client_advertise: &str,
    peer_listen: &str,
) -> Result<Member, Failure> {
    let peer_host = host("peer_listen", peer_listen)?;
    let peer_address = match is_wildcard(peer_host) {
        false => peer_listen.to_owned(),
        true => {
            let host = host("client_advertise", client_advertise)?;
            peer_listen.replacen(peer_host, host, 1)
        }
    };
    Ok(Member { node_id, peer_address })
}

fn validate(config: &Config) -> Result<(), Failure> {
    if config.node_id == 0 {
        return Err(Failure::usage("node_id is 0; it must be 1 or greater"));
    }
    // Name servers reject an empty name, and a broker group cannot be renamed later.
    for (key, name) in [("cluster", &config.cluster), ("group", &config.broker_group)] {
        if name.trim().is_empty() {
            return Err(Failure::usage(format!("{key} is empty; set it to a name")));
        }
    }
    for (key, address) in [
        ("client_listen", &config.client_listen),
        ("peer_listen", &config.peer_listen),
        ("admin_listen", &config.admin_listen),
        ("http_listen", &config.http_listen),
    ] {
        host(key, address)?;
    }
    for address in &config.name_servers {
        host("name_servers", address)?;
    }
    if let Some(address) = &config.remoting_listen {
        host("remoting_listen", address)?;
    }
    for (key, port) in [
        ("remoting_listen", config.remoting_listen.as_ref().map(|_| config.remoting_port())),
        ("remoting_advertise_port", config.remoting_advertise_port),
    ] {
        if port.is_some_and(|port| !REMOTING_PORTS.contains(&port)) {
            let (first, last) = REMOTING_PORTS.into_inner();
            let text = format!(
                "the port of {key} must be between {first} and {last}, because adjacent ports are \
                 also used"
            );
            return Err(Failure::usage(text));
        }
    }
    if config.remoting_advertise_port.is_some() && config.remoting_listen.is_none() {
        return Err(Failure::usage("remoting_advertise_port requires remoting_listen"));
    }
    let open_ports = config.open_port_warnings();
    if config.require_auth && config.plaintext.is_none() && !open_ports.is_empty() {
        let text = format!("require_auth can be bypassed: {}", open_ports.join("; "));
        return Err(Failure::usage(text).hint(
            "set tls_ca (`raftmq init-security` generates the certificates), or set \
             plaintext = \"everybody\" if the network is protected by other means",
        ));
    }
    if config.feature_level == 0 {
        return Err(Failure::usage("feature_level is 0, but the lowest feature level is 1"));
    }
    let highest_level = if cfg!(debug_assertions) { TEST_FEATURE_LEVEL } else { FEATURE_LEVEL };
    if config.feature_level > highest_level {
        let version = env!("CARGO_PKG_VERSION");
        return Err(Failure::usage(format!(
            "feature_level is {}, but raftmq {version} supports at most {FEATURE_LEVEL}",
            config.feature_level
        )));
    }
    // For some other settings 0 means unlimited. For these it can only be a mistake.
    for (key, is_zero) in [
        ("segment_bytes", config.segment_bytes == 0),
        ("retention_interval_ms", config.retention_interval.is_zero()),
        ("scrub_interval_ms", config.scrub_interval.is_zero()),
        ("transaction_timeout_ms", config.transaction_timeout.is_zero()),
        ("transaction_check_interval_ms", config.transaction_check_interval.is_zero()),
        ("delay_max_ms", config.delay_max.is_zero()),
    ] {
        if is_zero {
            return Err(Failure::usage(format!("{key} is 0; it must be 1 or greater")));
        }
    }
    let Timing { heartbeat, election_min, election_max } = config.timing;
    if !(Duration::ZERO < heartbeat && heartbeat < election_min && election_min < election_max) {
        return Err(Failure::usage(format!(
            "heartbeat_ms ({}), election_min_ms ({}) and election_max_ms ({}) must be positive and \
             strictly increasing",
            heartbeat.as_millis(),
            election_min.as_millis(),
            election_max.as_millis()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        config_args: ConfigArgs,
        #[command(flatten)]
        settings: BrokerSettings,
    }

    fn parse(flags: &[&str]) -> Flags {
        Flags::try_parse_from([&["broker"], flags].concat()).unwrap()
    }

    fn config(flags: &[&str]) -> Result<Config, String> {
        parse(flags).settings.into_config().map_err(|failure| failure.to_string())
    }

    #[test]
    fn defaults_match_the_help_text() {
        let config = BrokerSettings::default().into_config().unwrap();
        let printed = to_file(&config).unwrap();
        assert_eq!(printed, to_file(&Config::single("./data".into())).unwrap());
        // The help text describes this default in words.
        let documented = printed.replace(
            "client_advertise = \"127.0.0.1:8081\"",
            "client_advertise = \"same as client_listen\"",
        );
        super::super::assert_documented::<BrokerSettings>(&documented);
    }

    #[test]
    fn common_settings_use_the_keys_of_the_config_file() {
        let config = config(&["--name-servers=n1:1"]).unwrap();
        let file: toml::Table = toml::from_str(&to_file(&config).unwrap()).unwrap();
        for (key, value) in config.group_wide_settings() {
            let written = file[key].to_string().replace(['"', '[', ']'], "");
            assert_eq!(written, value, "{key}");
        }
    }

    #[test]
    fn flag_overrides_file_and_file_overrides_default() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "node_id = 2\nsegment_bytes = 1024\nname_servers = [\"a:1\"]").unwrap();
        writeln!(file, "members = [\"2=b:8082\"]").unwrap();
        let path = file.path().to_str().unwrap().to_owned();
        let flags = parse(&["--config", &path, "--segment-bytes", "2048"]);
        let config = flags.settings.with_file(&flags.config_args).unwrap().into_config().unwrap();
        assert_eq!(config.node_id, 2);
        assert_eq!(config.segment_bytes, 2048);
        assert_eq!(config.name_servers, ["a:1"]);
        assert_eq!(config.broker_group, "broker-a");
    }

    #[test]
    fn an_unknown_key_is_an_error_that_names_it() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "segment_byte = 1").unwrap();
        let config_args = ConfigArgs { config: Some(file.path().to_owned()), print_config: false };
        let error = BrokerSettings::default().with_file(&config_args).unwrap_err().to_string();
        assert!(error.contains("unknown field `segment_byte`"), "{error}");
        assert!(error.contains("segment_bytes"), "{error}");
    }

    #[test]
    fn printed_config_round_trips() {
        let flags = [
            "--members=1=a:1,2=b:2,3=c:3",
            "--node-id=2",
            "--client-advertise=broker-2:8081",
            "--name-servers=n1:1,n2:2",
            "--flush=async",
            "--tls=off",
            "--heartbeat-ms=10",
            "--election-min-ms=20",
            "--election-max-ms=30",
        ];
        let printed = to_file(&config(&flags).unwrap()).unwrap();
        let reparsed: BrokerSettings = toml::from_str(&printed).unwrap();
        assert_eq!(to_file(&reparsed.into_config().unwrap()).unwrap(), printed);
        assert!(printed.contains("members = [\"1=a:1\", \"2=b:2\", \"3=c:3\"]"), "{printed}");
    }

    /// On overflow, a transaction that should never be checked again would be checked and rolled
    /// back immediately.
    #[test]
    fn maximum_interval_does_not_overflow_timestamps() {
        let config = config(&["--transaction-check-interval-ms=18446744073709551615"]).unwrap();
        let interval_ms = config.transaction_check_interval.as_millis() as u64;
        assert!(interval_ms.checked_add(raftmq_proto::limits::TIME_MS_MAX).is_some());
        assert!(to_file(&config).is_ok());
    }

    #[test]
    fn wildcard_listen_address_requires_client_advertise() {
        let error = config(&["--client-listen=0.0.0.0:8081"]).unwrap_err();
        assert!(error.contains("set client_advertise"), "{error}");
        for invalid in ["http://host:9", "host:9/path", "user@host:9", "a:1,b:2", "host:0"] {
            assert!(config(&[&format!("--client-advertise={invalid}")]).is_err(), "{invalid}");
        }
        let flags = [
            "--client-listen=0.0.0.0:8081",
            "--client-advertise=host:9",
            "--peer-listen=0.0.0.0:8082",
        ];
        let single_node = config(&flags).unwrap();
        assert_eq!(single_node.members[0].peer_address, "host:8082");
    }

    #[test]
    fn remoting_advertise_port_requires_listener_and_valid_range() {
        let (listen, advertise) = ("--remoting-listen=0.0.0.0:10911", "--remoting-advertise-port");
        let forwarded = config(&[listen, &format!("{advertise}=30111")]).unwrap();
        assert_eq!(forwarded.remoting_advertise_port, Some(30_111));
        assert!(config(&[listen, &format!("{advertise}=65535")]).is_err());
        assert!(config(&[&format!("{advertise}=30111")]).is_err());
    }

    #[test]
    fn members_are_checked() {
        for (members, problem) in [
            ("1", "ID=HOST:PORT"),
            ("x=a:1", "ID=HOST:PORT"),
            ("1=a", "host:port"),
            ("1=a:1,1=b:2", "twice"),
            ("2=a:1", "does not include this node (node_id 1)"),
            ("1=0.0.0.0:1", "wildcard address"),
        ] {
            let error = config(&[&format!("--members={members}")]).unwrap_err();
            assert!(error.contains(problem), "{members}: {error}");
        }
    }

    /// An empty environment variable would create a broker group that no client can find.
    #[test]
    fn empty_cluster_or_group_name_is_rejected() {
        for key in ["cluster", "group"] {
            let error = config(&[&format!("--{key}=")]).unwrap_err();
            assert!(error.contains(&format!("{key} is empty")), "{error}");
        }
    }

    #[test]
    fn unsupported_feature_levels_are_rejected() {
        let with_level = |level: u32| config(&[&format!("--feature-level={level}")]);
        let error = with_level(0).unwrap_err();
        assert!(error.contains("the lowest feature level is 1"), "{error}");
        let error = with_level(TEST_FEATURE_LEVEL + 1).unwrap_err();
        assert!(error.contains(&format!("supports at most {FEATURE_LEVEL}")), "{error}");
        assert_eq!(with_level(FEATURE_LEVEL).unwrap().feature_level, FEATURE_LEVEL);
        assert_eq!(with_level(TEST_FEATURE_LEVEL).is_ok(), cfg!(debug_assertions));
        assert_eq!(config(&[]).unwrap().feature_level, FEATURE_LEVEL);
    }

    #[test]
    fn transaction_and_delay_limits_are_configurable() {
        let config_of = |flags: &[&str]| config(flags).unwrap();
        let set = config_of(&["--transaction-check-max=0", "--delay-max-ms=1000"]);
        assert_eq!(set.transaction_check_max, 0);
        assert_eq!(set.delay_max, Duration::from_secs(1));
    }

    #[test]
    fn zero_means_unlimited_or_is_rejected() {
        let unbounded =
            ["--retention-ms=0", "--retention-bytes=0", "--transfer-bytes-per-second=0"];
        assert!(config(&unbounded).unwrap().retention.is_zero());
        for key in ["segment-bytes", "retention-interval-ms", "transaction-check-interval-ms"] {
            let error = config(&[&format!("--{key}=0")]).unwrap_err();
            assert!(error.contains(&format!("{} is 0", key.replace('-', "_"))), "{error}");
        }
    }

    #[test]
    fn auto_create_flags_take_an_optional_value() {
        let both = |flags: &[&str]| {
            let config = config(flags).unwrap();
            (config.auto_create_topics, config.auto_create_groups)
        };
        assert_eq!(both(&[]), (false, false));
        assert_eq!(both(&["--auto-create-topics", "--auto-create-groups=true"]), (true, true));
        assert_eq!(both(&["--auto-create-topics=false", "--auto-create-groups"]), (false, true));
    }

    #[test]
    fn the_first_user_comes_from_a_file_and_is_never_printed() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "admin:secret:key").unwrap();
        let from_file = format!("--first-user=@{}", file.path().display());
        for flag in [from_file.as_str(), "--first-user=admin:secret:key"] {
            let settings = parse(&[flag]).settings;
            assert!(!format!("{settings:?}").contains("secret:key"));
            let config = settings.into_config().unwrap();
            assert_eq!(config.first_user.as_ref().unwrap().secret_key, "secret:key");
            let printed = to_file(&config).unwrap();
            assert!(!format!("{printed}{config:?}").contains("secret:key"), "{printed}");
        }
        for invalid in ["admin", "admin:", "admin:short", "a b:secret", "@/no/such/file"] {
            assert!(config(&[&format!("--first-user={invalid}")]).is_err(), "{invalid}");
        }
        // The first line is invalid TOML (no quotes). The second uses the flag's hyphenated name.
        for line in ["first_user = x:secret:key", "first-user = 'x:secret:key'"] {
            std::fs::write(file.path(), format!("node_id = 1\n{line}")).unwrap();
            let config_args =
                ConfigArgs { config: Some(file.path().to_owned()), print_config: false };
            let error = BrokerSettings::default().with_file(&config_args).unwrap_err().to_string();
            assert!(error.contains("is invalid at line 2: "), "{error}");
            assert!(!error.contains("secret:key"), "{error}");
        }
    }

    #[test]
    fn require_auth_is_rejected_with_an_unprotected_port() {
        let flags = ["--require-auth", "--peer-listen=0.0.0.0:8082"];
        let error = config(&flags).unwrap_err();
        let open = "any host that can reach 0.0.0.0:8082 (peer_listen) is trusted as a peer node";
        assert!(error.contains(open), "{error}");
        let with = |more: &[&str]| config(&[&flags[..], more].concat()).unwrap();
        assert_eq!(with(&["--plaintext=everybody"]).open_port_warnings().len(), 1);
        let files = ["--tls-certificate=a", "--tls-key=b", "--tls-ca=c"];
        assert!(with(&files).open_port_warnings().is_empty());
        // Without authentication, exposed client and admin ports count as open too.
        let open = ["--admin-listen=10.0.0.1:1", "--peer-listen=[::1]:1"];
        assert_eq!(
            config(&open).unwrap().open_port_warnings(),
            ["any host that can reach 10.0.0.1:1 (admin_listen) can run admin commands"]
        );
    }

    #[test]
    fn open_remoting_port_warning_mentions_admin_access() {
        let mut config = config(&[]).unwrap();
        config.remoting_listen = Some("0.0.0.0:10911".to_owned());
        let open = config.open_port_warnings().concat();
        assert!(open.contains("(remoting_listen)") && open.contains("super users"), "{open}");
        config.require_auth = true;
        assert!(config.open_port_warnings().is_empty());
    }

    #[test]
    fn raft_timeouts_must_be_increasing() {
        let error = config(&["--heartbeat-ms=450"]).unwrap_err();
        assert!(error.contains("strictly increasing"), "{error}");
        assert!(config(&["--node-id=0", "--members=0=a:1"]).is_err());
    }
}
