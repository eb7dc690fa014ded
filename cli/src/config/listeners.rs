//! Parses the setting `listeners`. Each entry consists of `key=value` pairs that spaces separate,
//! so that files, environment variables and flags share one syntax.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use raftmq_proto::listener::LISTENERS_MAX;
use raftmq_transport::{IpNet, NamedListener};

use super::{bind_address, host, is_wildcard, without_blanks};
use crate::exit::Failure;

/// The valid range of a remoting port. The VIP channel uses the port minus 2.
pub(super) const REMOTING_PORTS: RangeInclusive<u16> = 3..=u16::MAX;

const NAME_LEN_MAX: usize = 32;
const NAME_SERVER_KEYS: &[&str] = &["name", "listen", "proxy"];
const BROKER_KEYS: &[&str] = &[
    "name",
    "listen",
    "advertise",
    "remoting_listen",
    "remoting_advertise_port",
    "admin_advertise",
    "proxy",
];

pub(super) fn for_name_server(entries: Option<Vec<String>>) -> Result<Vec<NamedListener>, Failure> {
    parse_all(entries, NAME_SERVER_KEYS)
}

pub(super) fn for_broker(entries: Option<Vec<String>>) -> Result<Vec<NamedListener>, Failure> {
    let listeners = parse_all(entries, BROKER_KEYS)?;
    listeners.iter().try_for_each(check_broker_addresses)?;
    Ok(listeners)
}

/// Parses the host and the first port at which remoting clients reach a listener.
pub fn remoting_address(address: &str) -> Result<(String, u16), String> {
    let host = host("address", address).map_err(|failure| failure.to_string())?;
    if is_wildcard(host) {
        return Err(format!("clients cannot connect to {host}"));
    }
    let port = address[host.len() + 1..].parse().ok().filter(|port| REMOTING_PORTS.contains(port));
    let (first, last) = REMOTING_PORTS.into_inner();
    let port = port.ok_or_else(|| format!("the port must be between {first} and {last}"))?;
    Ok((host.to_owned(), port))
}

/// Converts a listener back to its entry.
pub(super) fn to_text(listener: &NamedListener) -> String {
    let optional = [
        ("advertise", listener.advertise.clone()),
        ("remoting_listen", listener.remoting_listen.clone()),
        ("remoting_advertise_port", listener.remoting_advertise_port.map(|port| port.to_string())),
        ("admin_advertise", listener.admin_advertise.clone()),
    ];
    let mut pairs = vec![format!("name={} listen={}", listener.name, listener.listen)];
    pairs.extend(optional.into_iter().filter_map(|(key, value)| Some(format!("{key}={}", value?))));
    pairs.extend(listener.proxies.iter().map(|network| format!("proxy={network}")));
    pairs.join(" ")
}

fn invalid(entry: &str, problem: &str) -> Failure {
    Failure::usage(format!("invalid listeners entry {entry:?}: {problem}"))
        .hint("see docs/reference/ports.md#named-listeners")
}

fn parse_all(entries: Option<Vec<String>>, keys: &[&str]) -> Result<Vec<NamedListener>, Failure> {
    let mut listeners: Vec<NamedListener> = Vec::new();
    for entry in without_blanks(entries.unwrap_or_default()) {
        let listener = parse(&entry, keys)?;
        if listeners.iter().any(|other| other.name == listener.name) {
            return Err(invalid(&entry, "another listener has the same name"));
        }
        if listeners.len() == LISTENERS_MAX {
            return Err(invalid(&entry, &format!("the limit is {LISTENERS_MAX} listeners")));
        }
        listeners.push(listener);
    }
    Ok(listeners)
}

fn parse(entry: &str, keys: &[&str]) -> Result<NamedListener, Failure> {
    let mut listener = NamedListener::default();
    for pair in entry.split_whitespace() {
        let expected = |what: &str| invalid(entry, &format!("expected {what} in {pair:?}"));
        match pair.split_once('=').filter(|(key, _)| keys.contains(key)) {
            Some(("name", name)) => listener.name = name.to_owned(),
            Some(("listen", address)) => listener.listen = bind_address(address),
            Some(("advertise", address)) => listener.advertise = Some(address.to_owned()),
            Some(("remoting_listen", address)) => {
                listener.remoting_listen = Some(bind_address(address))
            }
            Some(("remoting_advertise_port", port)) => {
                let port = port.parse::<u16>().map_err(|_| expected("a port"))?;
                listener.remoting_advertise_port = Some(port);
            }
            Some(("admin_advertise", address)) => {
                listener.admin_advertise = Some(address.to_owned())
            }
            Some(("proxy", text)) => {
                let network = text.parse::<IpAddr>().map(IpNet::from).or(text.parse::<IpNet>());
                listener
                    .proxies
                    .push(network.map_err(|_| expected("an IP address or CIDR block"))?);
            }
            _ => return Err(expected(&format!("one of {}=", keys.join("=, ")))),
        }
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if !(1..=NAME_LEN_MAX).contains(&listener.name.len()) || !listener.name.bytes().all(is_allowed)
    {
        let problem = format!("name must have 1 to {NAME_LEN_MAX} letters, digits and hyphens");
        return Err(invalid(entry, &problem));
    }
    host(&format!("listen of the listener {}", listener.name), &listener.listen)?;
    Ok(listener)
}

fn check_broker_addresses(listener: &NamedListener) -> Result<(), Failure> {
    let entry = to_text(listener);
    let label = |key: &str| format!("{key} of the listener {}", listener.name);
    let admin = listener.admin_advertise.as_deref().map(|address| ("admin_advertise", address));
    for (key, address) in admin.into_iter().chain([("advertise", listener.advertised_address())]) {
        if is_wildcard(host(&label(key), address)?) || address.ends_with(":0") {
            return Err(invalid(
                &entry,
                &format!("clients cannot connect to {address}; set {key}"),
            ));
        }
    }
    if let Some(address) = &listener.remoting_listen {
        host(&label("remoting_listen"), address)?;
    } else if listener.remoting_advertise_port.is_some() {
        return Err(invalid(&entry, "remoting_advertise_port requires remoting_listen"));
    }
    let ports = [listener.remoting_port(), listener.remoting_advertise_port];
    if ports.iter().flatten().any(|port| !REMOTING_PORTS.contains(port)) {
        let (first, last) = REMOTING_PORTS.into_inner();
        return Err(invalid(&entry, &format!("remoting ports must be between {first} and {last}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str) -> Option<Vec<String>> {
        Some(text.split(',').map(str::to_owned).collect())
    }

    #[test]
    fn listener_round_trips() {
        let text = "name=a listen=0.0.0.0:1 advertise=h:2 remoting_listen=0.0.0.0:10 \
                    remoting_advertise_port=20 admin_advertise=h:3 proxy=10.0.0.0/8 proxy=::1/128";
        assert_eq!(to_text(&for_broker(entries(text)).unwrap()[0]), text);
        assert!(for_name_server(entries(text)).is_err());
    }

    #[test]
    fn remoting_address_must_be_reachable() {
        assert_eq!(remoting_address("[::1]:20911"), Ok(("[::1]".to_owned(), 20_911)));
        for address in ["host", "0.0.0.0:10911", "host:2"] {
            assert!(remoting_address(address).is_err(), "{address}");
        }
    }

    #[test]
    fn invalid_listener_is_explained() {
        for (text, expected) in [
            ("listen=h:1", "name must have"),
            ("name=a", "listen of the listener a"),
            ("name=a listen=0.0.0.0:1", "set advertise"),
            ("name=a listen=h:1 proxy=h", "CIDR"),
            ("name=a listen=h:1 remoting_listen=h:1", "between 3"),
            ("name=a listen=h:1,name=a listen=h:2", "same name"),
        ] {
            let error = for_broker(entries(text)).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
