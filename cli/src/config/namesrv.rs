//! The settings of a name server. The defaults come from `raftmq_namesrv::Config`.

use std::path::PathBuf;

use raftmq_namesrv::Config;

use super::{
    PlaintextMode, TlsMode, bind_address, declare_settings, host, is_wildcard, listeners, tls,
    to_toml, without_blanks,
};
use crate::exit::Failure;

declare_settings! {
    NamesrvSettings;

    listen("HOST:PORT"): String,
        "Listen address for route queries from clients and for broker registration"
        => listen;

    remoting_listen("HOST:PORT"): String,
        "Additional listen address for RocketMQ 4 (remoting) clients, which can also use the \
         address in `listen`"
        => remoting_listen;

    #[arg(value_delimiter = ',')]
    listeners("LISTENER"): Vec<String>,
        "Named listeners for clients in other networks or behind a proxy, each of the form \
         `name=NAME listen=HOST:PORT`; see docs/guides/listeners.md";

    http_listen("HOST:PORT"): String,
        "Listen address for metrics and health probes"
        => http_listen;

    tls("MODE"): TlsMode,
        "TLS mode, which selects the source of the server certificate";

    tls_certificate("FILE"): PathBuf,
        "PEM file with the server's certificate chain";

    tls_key("FILE"): PathBuf,
        "PEM file with the server's private key";

    tls_ca("FILE"): PathBuf,
        "PEM file with the CA certificate that brokers' certificates are verified against";

    allow_plaintext("MODE"): PlaintextMode,
        "Callers that may connect without TLS [default: clients if tls_ca is set, otherwise \
         all]"
        => plaintext;

    #[arg(value_delimiter = ',')]
    tls_names("NAME"): Vec<String>,
        "Subject alternative names of the self-signed certificate [default: localhost and the host \
         of listen]"
        => tls_names;
}

impl NamesrvSettings {
    /// Applies the defaults and validates everything that can be checked without starting the
    /// server.
    pub fn into_config(self) -> Result<Config, Failure> {
        let mut config = self.to_fields();
        config.listen = bind_address(&config.listen);
        config.remoting_listen = config.remoting_listen.as_deref().map(bind_address);
        config.http_listen = bind_address(&config.http_listen);
        host("http_listen", &config.http_listen)?;
        let own_host = host("listen", &config.listen)?;
        let mut own_names = vec!["localhost".to_owned()];
        if !is_wildcard(own_host) {
            own_names.push(own_host.trim_matches(['[', ']']).to_owned());
        }
        config.tls_names = self.tls_names.map_or(own_names, without_blanks);
        config.listeners = listeners::for_name_server(self.listeners)?;
        let files = [self.tls_certificate, self.tls_key, self.tls_ca];
        config.tls = tls(self.tls, files, self.allow_plaintext)?;
        if let Some(address) = &config.remoting_listen {
            host("remoting_listen", address)?;
        }
        Ok(config)
    }

    /// Converts `config` back to settings.
    fn from_config(config: &Config) -> Self {
        let (tls, [tls_certificate, tls_key, tls_ca]) = super::tls_settings(&config.tls);
        Self {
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
    to_toml(&NamesrvSettings::from_config(config))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_settings_yield_the_default_config() {
        let config = NamesrvSettings::default().into_config().unwrap();
        assert_eq!(config, Config::default());
    }

    #[test]
    fn printed_config_round_trips() {
        let settings = NamesrvSettings {
            listen: Some("0.0.0.0:9876".to_owned()),
            tls: Some(TlsMode::Files),
            tls_certificate: Some("cert.pem".into()),
            tls_key: Some("key.pem".into()),
            tls_ca: Some("ca.pem".into()),
            allow_plaintext: Some(PlaintextMode::None),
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
                allow_plaintext: plaintext,
                ..NamesrvSettings::default()
            };
            settings.into_config().unwrap().is_open()
        };
        let everywhere = "0.0.0.0:8081";
        let ca = Some("ca.pem");
        assert!(is_open(everywhere, None, None) && !is_open("127.0.0.1:8081", None, None));
        assert!(!is_open(everywhere, ca, None));
        assert!(is_open(everywhere, ca, Some(PlaintextMode::All)));
    }
}
