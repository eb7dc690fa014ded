//! The settings of a name server.

use std::path::PathBuf;

use clap::Args;
use raftmq_namesrv::Config;
use serde::Deserialize;
use serde::Serialize;

use super::ConfigArgs;
use super::PlaintextMode;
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

/// The settings of a name server. With all of them unset, it listens on loopback.
#[derive(Args, Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NamesrvSettings {
    /// Listen address for route queries from clients and for broker registration [default:
    /// 127.0.0.1:8081]
    #[arg(long, env = "RAFTMQ_LISTEN", value_name = "HOST:PORT")]
    pub listen: Option<String>,

    /// Additional listen address for RocketMQ 4 (remoting) clients, which can also use the address
    /// in `listen` [default: none]
    #[arg(long, env = "RAFTMQ_REMOTING_LISTEN", value_name = "HOST:PORT")]
    pub remoting_listen: Option<String>,

    /// Listen address for metrics and health probes [default: 127.0.0.1:8080]
    #[arg(long, env = "RAFTMQ_HTTP_LISTEN", value_name = "HOST:PORT")]
    pub http_listen: Option<String>,

    /// TLS mode, which selects the source of the server certificate [default: self-signed]
    #[arg(long, env = "RAFTMQ_TLS", value_enum, value_name = "MODE")]
    pub tls: Option<TlsMode>,

    /// PEM file with the server's certificate chain [default: none]
    #[arg(long, env = "RAFTMQ_TLS_CERTIFICATE", value_name = "FILE")]
    pub tls_certificate: Option<PathBuf>,

    /// PEM file with the server's private key [default: none]
    #[arg(long, env = "RAFTMQ_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,

    /// PEM file with the CA certificate that brokers' certificates are verified against [default:
    /// none]
    #[arg(long, env = "RAFTMQ_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,

    /// Callers that may connect without TLS [default: clients if tls_ca is set, otherwise
    /// everybody]
    #[arg(long, env = "RAFTMQ_PLAINTEXT", value_enum, value_name = "MODE")]
    pub plaintext: Option<PlaintextMode>,

    /// Subject alternative names of the self-signed certificate [default: localhost and the host of
    /// listen]
    #[arg(long, env = "RAFTMQ_TLS_NAMES", value_name = "NAME", value_delimiter = ',')]
    pub tls_names: Option<Vec<String>>,
}

impl NamesrvSettings {
    /// Fills the unset settings from the configuration file.
    pub fn with_file(self, config_args: &ConfigArgs) -> Result<Self, Failure> {
        let file: Self = read_file(config_args.config.as_deref())?;
        Ok(
            first_set!(self, file; listen, remoting_listen, http_listen, tls, tls_certificate, tls_key, tls_ca, plaintext, tls_names),
        )
    }

    /// Applies the defaults and validates everything that can be checked without starting the
    /// server.
    pub fn into_config(self) -> Result<Config, Failure> {
        let defaults = Config::default();
        let listen = bind_address(self.listen.unwrap_or(defaults.listen));
        let http_listen = bind_address(self.http_listen.unwrap_or(defaults.http_listen));
        host("http_listen", &http_listen)?;
        let own_host = host("listen", &listen)?;
        let mut own_names = vec!["localhost".to_owned()];
        if !is_wildcard(own_host) {
            own_names.push(own_host.trim_matches(['[', ']']).to_owned());
        }
        let tls_names = self.tls_names.map_or(own_names, without_blanks);
        let files = [self.tls_certificate, self.tls_key, self.tls_ca];
        let tls = tls(self.tls, files, self.plaintext)?;
        let plaintext = self.plaintext.map(PlaintextMode::plaintext);
        let remoting_listen = self.remoting_listen.map(bind_address);
        if let Some(address) = &remoting_listen {
            host("remoting_listen", address)?;
        }
        Ok(Config { listen, remoting_listen, http_listen, tls, plaintext, tls_names, ..defaults })
    }
}

/// Serializes the configuration as TOML, including default values.
pub fn to_file(config: &Config) -> Result<String, Failure> {
    let (mode, [certificate, key, ca]) = super::tls_settings(&config.tls);
    to_toml(&NamesrvSettings {
        listen: Some(config.listen.clone()),
        remoting_listen: config.remoting_listen.clone(),
        http_listen: Some(config.http_listen.clone()),
        tls: Some(mode),
        tls_certificate: certificate,
        tls_key: key,
        tls_ca: ca,
        plaintext: config.plaintext.map(PlaintextMode::from_plaintext),
        tls_names: Some(config.tls_names.clone()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_match_the_help_text() {
        let config = NamesrvSettings::default().into_config().unwrap();
        assert_eq!(config, Config::default());
        super::super::assert_documented::<NamesrvSettings>(&to_file(&config).unwrap());
    }

    #[test]
    fn printed_config_round_trips() {
        let settings = NamesrvSettings {
            listen: Some("0.0.0.0:9876".to_owned()),
            tls: Some(TlsMode::Files),
            tls_certificate: Some("cert.pem".into()),
            tls_key: Some("key.pem".into()),
            tls_ca: Some("ca.pem".into()),
            plaintext: Some(PlaintextMode::Nobody),
            ..NamesrvSettings::default()
        };
        let config = settings.into_config().unwrap();
        let printed: NamesrvSettings = toml::from_str(&to_file(&config).unwrap()).unwrap();
        assert_eq!(printed.into_config().unwrap(), config);
    }

    #[test]
    fn without_a_ca_other_machines_can_register() {
        let is_open = |listen: &str, ca: Option<&str>, plaintext| {
            let file = |name: &str| ca.map(|_| name.into());
            let settings = NamesrvSettings {
                listen: Some(listen.to_owned()),
                tls_certificate: file("cert.pem"),
                tls_key: file("key.pem"),
                tls_ca: ca.map(Into::into),
                plaintext,
                ..NamesrvSettings::default()
            };
            settings.into_config().unwrap().is_open()
        };
        let (everywhere, ca) = ("0.0.0.0:8081", Some("ca.pem"));
        assert!(is_open(everywhere, None, None) && !is_open("127.0.0.1:8081", None, None));
        assert!(!is_open(everywhere, ca, None));
        assert!(is_open(everywhere, ca, Some(PlaintextMode::Everybody)));
    }
}
