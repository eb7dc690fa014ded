//! Converts RocketMQ's `broker.conf` to the settings of a broker.

use std::collections::BTreeMap;

use java_properties::PropertiesIter;
use serde::Serialize;
use toml::{Table, Value};

use self::Conversion::{Advice, Flag, Number, Other, Text};
use crate::{Failure, parse};

/// The port at which a name server or a broker serves gRPC by default.
const GRPC_PORT: u16 = 8081;

enum Conversion {
    /// The setting gets the value unchanged.
    Text(&'static str),
    Flag(&'static str),
    /// The setting gets the number, with this unit if it is not empty.
    Number(&'static str, &'static str),
    /// The function sets the equivalents.
    Other(fn(&str, &mut Table) -> Option<()>),
    /// There is no equivalent, for this reason.
    Advice(&'static str),
}

const REPLICATION: &str = "a send always waits for a majority of the nodes in members";
const ROLES: &str = "any node can lead; give each a node_id from 1, and list all three in members";

const KEYS: [(&str, Conversion); 31] = [
    ("brokerClusterName", Text("cluster")),
    ("brokerName", Text("broker_group")),
    ("namesrvAddr", Other(name_servers)),
    ("brokerIP1", Other(client_address)),
    ("listenPort", Other(remoting_port)),
    ("storePathRootDir", Other(data_dir)),
    ("dLegerSelfId", Other(dledger_id)),
    ("dLegerPeers", Other(dledger_peers)),
    ("fileReservedTime", Number("retention", "h")),
    ("maxMessageSize", Number("message_size_max", "B")),
    ("timerMaxDelaySec", Number("delay_max", "s")),
    ("messageDelayLevel", Other(delay_levels)),
    ("autoCreateTopicEnable", Flag("auto_create_topics")),
    ("autoCreateSubscriptionGroup", Flag("auto_create_groups")),
    ("transactionTimeOut", Number("transaction_timeout", "ms")),
    ("transactionCheckInterval", Number("transaction_check_interval", "ms")),
    ("transactionCheckMax", Number("transaction_check_max", "")),
    ("aclEnable", Flag("require_auth")),
    ("authenticationEnabled", Flag("require_auth")),
    ("authorizationEnabled", Flag("require_auth")),
    ("brokerId", Advice(ROLES)),
    ("brokerRole", Advice(ROLES)),
    ("enableControllerMode", Advice(ROLES)),
    ("enableDLegerCommitLog", Advice(REPLICATION)),
    ("inSyncReplicas", Advice(REPLICATION)),
    ("allAckInSyncStateSet", Advice(REPLICATION)),
    ("flushDiskType", Advice("a broker always flushes a message before it acknowledges it")),
    ("deleteWhen", Advice("old messages are deleted at any time of the day")),
    ("defaultTopicQueueNums", Advice("create topics with --queues")),
    ("enablePropertyFilter", Advice("SQL92 filters always work")),
    ("traceTopicEnable", Advice("the trace topic always exists")),
];

/// The result of a conversion.
#[derive(Default, Serialize)]
pub struct ConvertedConf {
    /// The content of a broker's configuration file.
    pub settings: Table,
    /// The keys without an equivalent, each with a reason that may be empty. Their values can be secrets.
    pub unconverted: BTreeMap<String, &'static str>,
}

/// Returns whether `line` sets a key that only a `broker.conf` has.
pub fn is_rocketmq_setting(line: &str) -> bool {
    line.split_once('=').is_some_and(|(key, _)| KEYS.iter().any(|(known, _)| *known == key.trim()))
}

/// Converts the text of a `broker.conf`. As in RocketMQ, the last value of a key counts.
pub fn convert(text: &str) -> Result<ConvertedConf, Failure> {
    let mut pairs = Vec::new();
    let mut lines = PropertiesIter::new_with_encoding(text.as_bytes(), encoding_rs::UTF_8);
    // Pasted lines bring byte order marks and spaces that are not ASCII.
    let trim =
        |key: &str| key.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}').to_owned();
    lines.read_into(|key, value| pairs.push((trim(&key), value))).map_err(Failure::usage)?;
    let mut converted = ConvertedConf::default();
    let settings = &mut converted.settings;
    for (key, conversion) in &KEYS {
        let given = pairs.extract_if(.., |(given, _)| given.eq_ignore_ascii_case(key)).last();
        let Some((_, value)) = given else { continue };
        let value = value.trim();
        let (is_valid, expected) = match conversion {
            Text(name) => {
                let is_plain = !value.is_empty() && !value.contains(['#', '"', '\'']);
                (set(settings, name, value).filter(|()| is_plain), "a name without quotes")
            }
            Flag(name) => {
                // Several switches turn on access control.
                let is_on = settings.get(*name) == Some(&true.into());
                let flag = value.to_ascii_lowercase().parse::<bool>().ok();
                (flag.and_then(|flag| set(settings, name, flag || is_on)), "true or false")
            }
            Number(name, unit) => {
                let number = value.parse::<i64>().ok().filter(|number| *number > 0);
                let with_unit = number.map(|number| match *unit {
                    "" => Value::from(number),
                    unit => format!("{number}{unit}").into(),
                });
                (with_unit.and_then(|value| set(settings, name, value)), "a positive integer")
            }
            Other(convert) => (convert(value, settings), "the form that RocketMQ documents"),
            Advice(reason) => {
                converted.unconverted.insert((*key).to_owned(), reason);
                continue;
            }
        };
        is_valid.ok_or_else(|| {
            Failure::usage(format!("invalid {key} {value:?}: expected {expected}"))
                .hint("correct the value; a comment needs its own line")
        })?;
    }
    converted.unconverted.extend(pairs.into_iter().map(|(key, _)| (key, "")));
    Ok(converted)
}

fn set(settings: &mut Table, name: &str, value: impl Into<Value>) -> Option<()> {
    settings.insert(name.to_owned(), value.into());
    Some(())
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(';').map(str::trim).filter(|item| !item.is_empty())
}

fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

fn name_servers(list: &str, settings: &mut Table) -> Option<()> {
    let convert = |address| Some(format!("{}:{GRPC_PORT}", host_and_port(address)?.0));
    set(settings, "name_servers", items(list).map(convert).collect::<Option<Vec<_>>>()?)
}

fn client_address(host: &str, settings: &mut Table) -> Option<()> {
    let address = match host.parse() {
        Ok(ip) => std::net::SocketAddr::new(ip, GRPC_PORT).to_string(),
        Err(_) if host.is_empty() || host.contains([' ', ':', '#']) => return None,
        Err(_) => format!("{host}:{GRPC_PORT}"),
    };
    set(settings, "client_listen", format!("[::]:{GRPC_PORT}"));
    set(settings, "client_advertise", address)
}

fn remoting_port(port: &str, settings: &mut Table) -> Option<()> {
    set(settings, "remoting_listen", format!("[::]:{}", port.parse::<u16>().ok()?))
}

/// The old broker needs its directory during the migration.
fn data_dir(path: &str, settings: &mut Table) -> Option<()> {
    set(settings, "data_dir", format!("{}-raftmq", path.trim_end_matches('/')))
}

fn delay_levels(levels: &str, settings: &mut Table) -> Option<()> {
    parse::durations(levels).ok()?;
    set(settings, "delay_levels", levels)
}

/// Returns the node ID for a DLedger ID, such as 1 for `n0`.
fn node_id(dledger_id: &str) -> Option<u32> {
    dledger_id.trim_start_matches(char::is_alphabetic).parse::<u32>().ok()?.checked_add(1)
}

fn dledger_id(id: &str, settings: &mut Table) -> Option<()> {
    set(settings, "node_id", node_id(id)?)
}

fn dledger_peers(list: &str, settings: &mut Table) -> Option<()> {
    let mut members = Vec::new();
    for peer in items(list) {
        let (id, address) = peer.split_once('-')?;
        let id = node_id(id)?;
        let (_, port) = host_and_port(address)?;
        if settings.get("node_id") == Some(&id.into()) {
            set(settings, "peer_listen", format!("[::]:{port}"));
        }
        members.push(format!("{id}={address}"));
    }
    set(settings, "members", members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_converted_and_the_others_are_listed() {
        let converted = convert(
            "# 集群\nbrokerClusterName = Shop \r\nfileReservedTime=1\nFileReservedTime: 48\n\
             namesrvAddr=a:9876;b:9876;\naclEnable=TRUE\nauthorizationEnabled=false\n\
             dLegerPeers=n0-h-1:40911;n1-h-2:40912\ndLegerSelfId=n1\ndeleteWhen=04\nsecret=x",
        )
        .unwrap();
        let expected = toml::toml! {
            cluster = "Shop"
            retention = "48h"
            name_servers = ["a:8081", "b:8081"]
            require_auth = true
            node_id = 2
            members = ["1=h-1:40911", "2=h-2:40912"]
            peer_listen = "[::]:40912"
        };
        assert_eq!(converted.settings, expected);
        assert_eq!(Vec::from_iter(converted.unconverted.keys()), ["deleteWhen", "secret"]);
    }

    #[test]
    fn a_value_that_rocketmq_would_ignore_is_an_error() {
        let error = convert("fileReservedTime=48 # hours").err().unwrap();
        assert!(error.message().starts_with("invalid fileReservedTime \"48 # hours\""), "{error}");
        for name in ["Shop # checked", "\"Shop\"", ""] {
            assert!(convert(&format!("brokerClusterName={name}")).is_err(), "{name}");
        }
    }
}
