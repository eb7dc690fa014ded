//! Converts and validates the settings of a broker node, which `broker_settings!` declares.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use raftmq_broker::{Config, Member, Timing, broker_settings, duration_text};
use raftmq_proto::limits::{SECRET_KEY_BYTES_MAX, STRONG_KEY_BYTES_MIN};
use raftmq_proto::names;
use raftmq_proto::signature::Credentials;
use raftmq_proto::signature::Token;
use raftmq_state::Rules;

use super::listeners::REMOTING_PORTS;
use super::units::{DurationListSetting, DurationSetting, RateSetting, SizeSetting};
use super::{
    PlaintextMode, SecretString, TlsMode, bind_address, declare_settings, host, is_wildcard,
    listeners, tls, to_toml, without_blanks,
};
use crate::exit::Failure;

broker_settings!(declare_settings, BrokerSettings);

impl BrokerSettings {
    /// Applies the defaults and validates everything that can be checked without starting the node.
    pub fn into_config(self) -> Result<Config, Failure> {
        let mut config = self.to_fields();
        config.stated_keys = self.stated_keys();
        // Kubernetes passes a missing label as an empty variable.
        config.zone.take_if(|zone| zone.is_empty());
        config.leader_zone.take_if(|zone| zone.is_empty());
        if config.leader_return_delay.is_zero() {
            return Err(Failure::usage("leader_return_delay is 0, but must be positive"));
        }
        if config.amqp_idle_timeout < Duration::from_secs(1) {
            return Err(Failure::usage("amqp_idle_timeout is below its minimum of 1s"));
        }
        config.client_listen = bind_address(&config.client_listen);
        config.remoting_listen = config.remoting_listen.as_deref().map(bind_address);
        config.amqp_listen = config.amqp_listen.as_deref().map(bind_address);
        config.peer_listen = bind_address(&config.peer_listen);
        config.admin_listen = bind_address(&config.admin_listen);
        config.http_listen = bind_address(&config.http_listen);
        config.client_advertise =
            self.client_advertise.unwrap_or_else(|| config.client_listen.clone());
        check_advertised("client_advertise", &config.client_advertise)?;
        config.load_balancer.take_if(|address| address.is_empty());
        if let Some(address) = &config.load_balancer {
            check_advertised("load_balancer", address)?;
        }
        config.members = match self.members.map(without_blanks) {
            Some(members) if !members.is_empty() => parse_members(&members, config.node_id)?,
            _ => {
                vec![single_member(config.node_id, &config.client_advertise, &config.peer_listen)?]
            }
        };
        config.listeners = listeners::for_broker(self.listeners)?;
        config.name_servers = without_blanks(config.name_servers);
        config.tiered_storage_url =
            config.tiered_storage_url.filter(|location| !location.is_empty());
        let files = [self.tls_certificate, self.tls_key, self.tls_ca];
        config.tls = tls(self.tls, files, self.allow_plaintext)?;
        config.bootstrap_user = self.bootstrap_user.as_ref().map(bootstrap_user).transpose()?;
        config.metrics_token = token("metrics_token", self.metrics_token.as_ref())?;
        config.proxy_secret = token("proxy_secret", self.proxy_secret.as_ref())?;
        validate(&config)?;
        Ok(config)
    }

    /// Returns the keys of the settings that have a value.
    pub fn stated_keys(&self) -> BTreeSet<String> {
        let stated = super::fields(self).into_iter().filter(|(_, value)| !value.is_null());
        stated.map(|(key, _)| key).collect()
    }

    /// Returns the configured log level, if any.
    pub fn log_level(&self) -> Option<&str> {
        self.log_level.as_deref()
    }

    /// Converts `config` back to settings. Omits those that are secret.
    pub fn from_config(config: &Config) -> Self {
        let (tls, [tls_certificate, tls_key, tls_ca]) = super::tls_settings(&config.tls);
        let member = |member: &Member| format!("{}={}", member.node_id, member.peer_address);
        Self {
            members: Some(config.members.iter().map(member).collect()),
            listeners: Some(config.listeners.iter().map(listeners::to_text).collect()),
            tls: Some(tls),
            tls_certificate,
            tls_key,
            tls_ca,
            ..Self::from_fields(config)
        }
    }
}

/// Serializes the configuration as TOML, including default values.
pub fn to_file(config: &Config) -> Result<String, Failure> {
    to_toml(&BrokerSettings::from_config(config))
}

fn bootstrap_user(text: &SecretString) -> Result<Credentials, Failure> {
    let invalid = |problem: String| Failure::usage(format!("invalid bootstrap_user: {problem}"));
    let user = text.read()?.parse::<Credentials>().map_err(|error| invalid(error.to_string()))?;
    names::validate_user(&user.access_key).map_err(|error| invalid(error.to_string()))?;
    if (STRONG_KEY_BYTES_MIN..=SECRET_KEY_BYTES_MAX).contains(&user.secret_key.len()) {
        Ok(user)
    } else {
        Err(invalid(format!(
            "the secret key must be {STRONG_KEY_BYTES_MIN} to {SECRET_KEY_BYTES_MAX} bytes long"
        )))
    }
}

fn token(key: &str, text: Option<&SecretString>) -> Result<Option<Token>, Failure> {
    let Some(token) = text.map(SecretString::read).transpose()? else { return Ok(None) };
    if token.len() < STRONG_KEY_BYTES_MIN || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let text = format!(
            "invalid {key} of {} bytes: expected at least {STRONG_KEY_BYTES_MIN} printable \
             ASCII characters without spaces",
            token.len()
        );
        return Err(Failure::usage(text).hint("generate one with `openssl rand -hex 16`"));
    }
    Ok(Some(Token::new(&token)))
}

/// Rejects a wildcard host and port 0 in the setting `key`, which is advertised to clients.
fn check_advertised(key: &str, address: &str) -> Result<(), Failure> {
    if is_wildcard(host(key, address)?) || address.ends_with(":0") {
        return Err(Failure::usage(format!("clients cannot connect to {address}"))
            .hint(format!("set {key} to a host and port that clients can reach")));
    }
    Ok(())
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
    let peer_address = if is_wildcard(peer_host) {
        let host = host("client_advertise", client_advertise)?;
        peer_listen.replacen(peer_host, host, 1)
    } else {
        peer_listen.to_owned()
    };
    Ok(Member { node_id, peer_address })
}

fn validate(config: &Config) -> Result<(), Failure> {
    if config.node_id == 0 {
        return Err(Failure::usage("node_id is 0; it must be 1 or greater"));
    }
    // Name servers reject an empty name, and a broker group cannot be renamed later.
    for (key, name) in [
        ("cluster", &config.cluster),
        ("broker_group", &config.broker_group),
        ("founder", &config.founder),
        ("site", &config.site),
    ] {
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
    if let Some(address) = &config.admin_advertise
        && is_wildcard(host("admin_advertise", address)?)
    {
        return Err(Failure::usage(format!("admin commands cannot connect to {address}"))
            .hint("set admin_advertise to the host and port at which they can reach this node"));
    }
    for address in &config.name_servers {
        host("name_servers", address)?;
    }
    if let Some(address) = &config.amqp_listen {
        host("amqp_listen", address)?;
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
    if config.require_auth
        && let Some(risk) = config.auth_bypass()
    {
        let text = format!("require_auth can be bypassed: {risk}");
        return Err(Failure::usage(text).hint(
            "set tls_ca (`raftmq init-security` generates the certificates), or set \
             allow_plaintext = \"all\" if the network is protected by other means",
        ));
    }
    if Rules::of(config.feature_level).is_none_or(Rules::is_retired) {
        let previous = Rules::PREVIOUS.level;
        let current = Rules::CURRENT.level;
        let text = format!(
            "feature_level is {}, but raftmq {} runs only at level {previous} or {current}",
            config.feature_level,
            env!("CARGO_PKG_VERSION")
        );
        return Err(Failure::usage(text).hint(format!(
            "remove the setting, or set it to {previous} to keep a rollback to the previous version possible"
        )));
    }
    raftmq_broker::check_message_settings(&config.cluster_settings()).map_err(Failure::usage)?;
    // For some other settings 0 means unlimited. For these it can only be a mistake.
    for (key, is_zero) in [
        ("segment_size", config.segment_bytes == 0),
        ("retention_check_interval", config.retention_interval.is_zero()),
        ("remoting_request_timeout", config.remoting_request_timeout.is_zero()),
        ("scrub_interval", config.scrub_interval.is_zero()),
        ("transaction_timeout", config.transaction_timeout.is_zero()),
        ("transaction_check_interval", config.transaction_check_interval.is_zero()),
        ("delay_max", config.delay_max.is_zero()),
    ] {
        if is_zero {
            return Err(Failure::usage(format!("{key} is 0; it must be greater than 0")));
        }
    }
    let Timing { heartbeat, election_min, election_max } = config.timing;
    if !(Duration::ZERO < heartbeat && heartbeat < election_min && election_min < election_max) {
        return Err(Failure::usage(format!(
            "heartbeat_interval ({}), election_timeout_min ({}) and election_timeout_max ({}) must be positive and \
             strictly increasing",
            duration_text(heartbeat),
            duration_text(election_min),
            duration_text(election_max)
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use clap::Parser;

    use super::*;
    use crate::config::ConfigArgs;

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
    fn unset_settings_yield_the_default_config() {
        let config = BrokerSettings::default().into_config().unwrap();
        assert_eq!(to_file(&config).unwrap(), to_file(&Config::default()).unwrap());
    }

    #[test]
    fn common_settings_use_the_keys_of_the_config_file() {
        let flags = [
            "--name-servers=n1:1",
            "--allow-plaintext=all",
            "--leader-zone=a",
            "--load-balancer=all:1",
        ];
        let config = config(&flags).unwrap();
        let file: toml::Table = toml::from_str(&to_file(&config).unwrap()).unwrap();
        for (key, value) in config.group_wide_settings() {
            let written = file[key].to_string().replace(['"', '[', ']'], "");
            assert_eq!(written, value, "{key}");
        }
    }

    #[test]
    fn flag_overrides_file_and_file_overrides_default() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "node_id = 2\nsegment_size = '1KiB'\nname_servers = [\"a:1\"]").unwrap();
        writeln!(file, "members = [\"2=b:8082\"]").unwrap();
        let path = file.path().to_str().unwrap().to_owned();
        let flags = parse(&["--config", &path, "--segment-size", "2KiB"]);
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
        assert!(error.contains("unknown setting `segment_byte`"), "{error}");
        assert!(error.contains("segment_size"), "{error}");
    }

    #[test]
    fn bare_number_is_rejected_unless_the_name_has_the_unit() {
        let read = |line: &str| toml::from_str::<BrokerSettings>(line).map_err(|it| it.to_string());
        assert!(read("retention = 72").unwrap_err().contains("such as 500ms"));
        assert!(read("segment_size = 64").unwrap_err().contains("such as 64MiB"));
        assert!(Flags::try_parse_from(["broker", "--retention=72"]).is_err());
        let file = "retention = '3d'\nretention_size = 0\nrecovery_bytes_per_second = 1024";
        let printed = to_file(&read(file).unwrap().into_config().unwrap()).unwrap();
        for line in ["retention = \"72h\"", "recovery_bytes_per_second = \"1KiB\""] {
            assert!(printed.contains(line), "{printed}");
        }
    }

    #[test]
    fn printed_config_round_trips() {
        let flags = [
            "--members=1=a:1,2=b:2,3=c:3",
            "--node-id=2",
            "--client-advertise=broker-2:8081",
            "--name-servers=n1:1,n2:2",
            "--tls=off",
            "--heartbeat-interval=10ms",
            "--election-timeout-min=20ms",
            "--election-timeout-max=30ms",
        ];
        let printed = to_file(&config(&flags).unwrap()).unwrap();
        let reparsed: BrokerSettings = toml::from_str(&printed).unwrap();
        assert_eq!(to_file(&reparsed.into_config().unwrap()).unwrap(), printed);
        assert!(printed.contains("members = [\"1=a:1\", \"2=b:2\", \"3=c:3\"]"), "{printed}");
    }

    /// If adding the interval to a timestamp overflowed, a transaction that should never be checked
    /// again would be checked and rolled back immediately.
    #[test]
    fn maximum_interval_does_not_overflow_timestamps() {
        let config = config(&["--transaction-check-interval=631107417600000ms"]).unwrap();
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
            assert!(config(&[&format!("--load-balancer={invalid}")]).is_err(), "{invalid}");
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
        let listen = "--remoting-listen=0.0.0.0:10911";
        let advertise = "--remoting-advertise-port";
        let forwarded = config(&[listen, &format!("{advertise}=30111")]).unwrap();
        assert_eq!(forwarded.remoting_advertise_port, Some(30_111));
        assert!(config(&[listen, &format!("{advertise}=2")]).is_err());
        assert!(config(&[&format!("{advertise}=30111")]).is_err());
    }

    #[test]
    fn invalid_member_lists_are_rejected() {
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

    /// An empty name, for example from an empty environment variable, would create a broker group
    /// that no client can find.
    #[test]
    fn empty_cluster_or_group_name_is_rejected() {
        for key in ["cluster", "broker-group"] {
            let error = config(&[&format!("--{key}=")]).unwrap_err();
            assert!(error.contains(&format!("{} is empty", key.replace('-', "_"))), "{error}");
        }
    }

    #[test]
    fn unsupported_feature_levels_are_rejected() {
        let with_level = |level: u32| config(&[&format!("--feature-level={level}")]);
        let previous = Rules::PREVIOUS.level;
        let current = Rules::CURRENT.level;
        for level in [0, previous - 1, current + 1] {
            let error = with_level(level).unwrap_err();
            assert!(error.contains(&format!("only at level {previous} or {current}")), "{error}");
        }
        for level in [previous, current] {
            assert_eq!(with_level(level).unwrap().feature_level, level);
        }
        assert_eq!(config(&[]).unwrap().feature_level, current);
    }

    #[test]
    fn transaction_and_delay_limits_are_configurable() {
        let config_of = |flags: &[&str]| config(flags).unwrap();
        let set = config_of(&["--transaction-check-max=0", "--delay-max=1s"]);
        assert_eq!(set.transaction_check_max, 0);
        assert_eq!(set.delay_max, Duration::from_secs(1));
    }

    #[test]
    fn zero_means_unlimited_or_is_rejected() {
        let unbounded = ["--retention=0", "--retention-size=0", "--recovery-bytes-per-second=0"];
        assert!(config(&unbounded).unwrap().retention.is_zero());
        for key in ["segment-size", "retention-check-interval", "transaction-check-interval"] {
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
        assert_eq!(both(&[]), (false, true));
        assert_eq!(both(&["--auto-create-groups=false"]), (false, false));
        assert_eq!(both(&["--auto-create-topics", "--auto-create-groups=true"]), (true, true));
        assert_eq!(both(&["--auto-create-topics=false", "--auto-create-groups"]), (false, true));
    }

    #[test]
    fn the_bootstrap_user_comes_from_a_file_and_is_never_printed() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "admin:secret:long-key").unwrap();
        let from_file = format!("--bootstrap-user=@{}", file.path().display());
        for flag in [from_file.as_str(), "--bootstrap-user=admin:secret:long-key"] {
            let settings = parse(&[flag]).settings;
            assert!(!format!("{settings:?}").contains("secret:long-key"));
            let config = settings.into_config().unwrap();
            assert_eq!(config.bootstrap_user.as_ref().unwrap().secret_key, "secret:long-key");
            let printed = to_file(&config).unwrap();
            assert!(!format!("{printed}{config:?}").contains("secret:long-key"), "{printed}");
        }
        for invalid in
            ["admin", "admin:", "admin:11-byte-key", "a b:long-secret-key", "@/no/such/file"]
        {
            assert!(config(&[&format!("--bootstrap-user={invalid}")]).is_err(), "{invalid}");
        }
        // The first line is invalid TOML (no quotes). The second uses the flag's hyphenated name.
        for line in ["bootstrap_user = x:secret:long-key", "bootstrap-user = 'x:secret:long-key'"] {
            std::fs::write(file.path(), format!("node_id = 1\n{line}")).unwrap();
            let config_args =
                ConfigArgs { config: Some(file.path().to_owned()), print_config: false };
            let error = BrokerSettings::default().with_file(&config_args).unwrap_err().to_string();
            assert!(error.contains("is invalid at line 2: "), "{error}");
            assert!(!error.contains("secret:long-key"), "{error}");
        }
    }

    #[test]
    fn require_auth_is_rejected_with_an_unprotected_port() {
        let flags = ["--require-auth", "--peer-listen=0.0.0.0:8082"];
        let error = config(&flags).unwrap_err();
        let open = "any host that can reach 0.0.0.0:8082 (peer_listen) is trusted as a peer node";
        assert!(error.contains(open), "{error}");
        let with = |more: &[&str]| config(&[&flags[..], more].concat()).unwrap();
        assert_eq!(with(&["--allow-plaintext=all"]).open_port_warnings().len(), 1);
        let files = ["--tls-certificate=a", "--tls-key=b", "--tls-ca=c"];
        assert!(with(&files).open_port_warnings().is_empty());
        // Without authentication, an admin port on a non-loopback address also causes a warning.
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
        let error = config(&["--heartbeat-interval=450ms"]).unwrap_err();
        assert!(error.contains("strictly increasing"), "{error}");
        assert!(config(&["--node-id=0", "--members=0=a:1"]).is_err());
    }
}
