//! Server configuration. Each setting is a key in a TOML file, an environment variable and a flag.
//!
//! In increasing order of precedence, a value comes from the default, the file, an environment
//! variable or a flag. The settings of a server are one struct of optional fields, which `clap`
//! fills from flags and environment variables and `serde` fills from the file. Unknown keys in the
//! file are errors. Names include the unit: `_ms`, `_bytes`.

mod broker;
mod namesrv;
mod running;

use std::fmt;
use std::net::Ipv6Addr;
use std::net::UdpSocket;
use std::path::Path;
use std::path::PathBuf;

use clap::Args;
use clap::ValueEnum;
use raftmq_transport::Plaintext;
use raftmq_transport::Tls;
use serde::Deserialize;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::exit::Failure;

pub use broker::BrokerSettings;
pub use broker::to_file as broker_to_file;
pub use namesrv::NamesrvSettings;
pub use namesrv::to_file as namesrv_to_file;
pub use running::EnvArgIds;
pub use running::RuntimeSettings;

/// The options that select the configuration file and print the effective configuration.
#[derive(Args, Clone, Debug, Default)]
pub struct ConfigArgs {
    /// TOML configuration file; environment variables and flags override its settings
    #[arg(long, env = "RAFTMQ_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Print the effective configuration as TOML and exit
    #[arg(long)]
    pub print_config: bool,
}

/// The source of a server's TLS certificate.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum TlsMode {
    /// Accept plaintext connections only
    Off,
    /// Generate a self-signed certificate at startup; plaintext is also accepted
    SelfSigned,
    /// Load the certificate from tls_certificate and tls_key
    Files,
}

/// The callers that may connect without TLS.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum PlaintextMode {
    /// Clients, other servers and admins may connect without TLS
    Everybody,
    /// Only clients may connect without TLS
    Clients,
    /// All connections require TLS
    Nobody,
}

impl PlaintextMode {
    pub fn plaintext(self) -> Plaintext {
        match self {
            Self::Everybody => Plaintext::Everybody,
            Self::Clients => Plaintext::Clients,
            Self::Nobody => Plaintext::Nobody,
        }
    }

    fn from_plaintext(plaintext: Plaintext) -> Self {
        match plaintext {
            Plaintext::Everybody => Self::Everybody,
            Plaintext::Clients => Self::Clients,
            Plaintext::Nobody => Self::Nobody,
        }
    }
}

/// A secret, given either literally or as `@FILE`. Its `Debug` output is redacted.
#[derive(Clone, Deserialize, PartialEq)]
pub struct SecretString(String);

impl SecretString {
    /// Returns the secret, reading it from the file if the value starts with `@`.
    pub fn read(&self) -> Result<String, Failure> {
        let Some(path) = self.0.strip_prefix('@') else { return Ok(self.0.clone()) };
        let unreadable = |error| Failure::usage(format!("failed to read {path}: {error}"));
        Ok(std::fs::read_to_string(path).map_err(unreadable)?.trim_end().to_owned())
    }
}

impl From<String> for SecretString {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for SecretString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

/// Merges two structs of optional fields, preferring the first. The struct literal must list every
/// field, so a forgotten field is a compile error.
macro_rules! first_set {
    ($first:expr, $second:expr; $($field:ident),+ $(,)?) => {
        Self { $($field: $first.$field.or($second.$field)),+ }
    };
}
use first_set;

/// Reads the settings from the TOML file at `path`. All settings are unset if there is no path.
fn read_file<T: DeserializeOwned + Default>(path: Option<&Path>) -> Result<T, Failure> {
    let Some(path) = path else { return Ok(T::default()) };
    let unreadable = |error| Failure::usage(format!("failed to read {}: {error}", path.display()));
    let text = std::fs::read_to_string(path).map_err(unreadable)?;
    toml::from_str(&text).map_err(|error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        // The error's `Display` quotes the line, which may contain a secret key under a misspelled
        // name.
        let line = before.matches('\n').count() + 1;
        let (path, reason) = (path.display(), error.message());
        Failure::usage(format!("{path} is invalid at line {line}: {reason}"))
    })
}

/// Serializes the settings in the format of the configuration file.
fn to_toml<T: Serialize>(settings: &T) -> Result<String, Failure> {
    toml::to_string(settings).map_err(Failure::failed)
}

/// Validates the TLS settings. `files` holds the certificate chain, the private key and the CA
/// certificate, in that order.
fn tls(
    mode: Option<TlsMode>,
    files: [Option<PathBuf>; 3],
    plaintext: Option<PlaintextMode>,
) -> Result<Tls, Failure> {
    let default = if files[0].is_some() { TlsMode::Files } else { TlsMode::SelfSigned };
    let tls = match (mode.unwrap_or(default), files) {
        (TlsMode::Files, [Some(certificate), Some(key), ca]) => Tls::Files { certificate, key, ca },
        (TlsMode::Files, _) => {
            return Err(Failure::usage("tls = \"files\" requires tls_certificate and tls_key"));
        }
        (TlsMode::Off, [None, None, None]) => Tls::Off,
        (TlsMode::SelfSigned, [None, None, None]) => Tls::SelfSigned,
        (_, _) => {
            let text = "tls_certificate, tls_key and tls_ca require tls = \"files\", with both \
                        tls_certificate and tls_key set";
            return Err(Failure::usage(text));
        }
    };
    let has_ca = matches!(tls, Tls::Files { ca: Some(_), .. });
    if !has_ca && plaintext.is_some_and(|plaintext| plaintext != PlaintextMode::Everybody) {
        return Err(Failure::usage(
            "without tls_ca, plaintext must be \"everybody\"; otherwise servers cannot connect to \
             each other",
        ));
    }
    Ok(tls)
}

/// Converts `tls` back to the mode and file settings that produce it.
fn tls_settings(tls: &Tls) -> (TlsMode, [Option<PathBuf>; 3]) {
    match tls.clone() {
        Tls::Off => (TlsMode::Off, [None, None, None]),
        Tls::SelfSigned => (TlsMode::SelfSigned, [None, None, None]),
        Tls::Files { certificate, key, ca } => (TlsMode::Files, [Some(certificate), Some(key), ca]),
    }
}

/// Returns the host part of `host:port`, or a usage error that names the setting `key`. URLs and
/// lists are invalid.
fn host<'a>(key: &str, address: &'a str) -> Result<&'a str, Failure> {
    let is_host = |host: &str| !host.is_empty() && !host.contains(['/', ',', ';', '@', ' ']);
    match address.rsplit_once(':') {
        // An IPv6 address without brackets can be bound, but clients cannot connect to it.
        Some((host, _)) if host.parse::<Ipv6Addr>().is_ok() && !is_wildcard(host) => {
            Err(Failure::usage(format!("invalid {key} {address:?}: expected [IPv6 address]:port")))
        }
        Some((host, port)) if port.parse::<u16>().is_ok() && is_host(host) => Ok(host),
        _ => Err(Failure::usage(format!("invalid {key} {address:?}: expected host:port"))),
    }
}

/// Returns whether `host` is a wildcard address, which can be bound but not connected to.
fn is_wildcard(host: &str) -> bool {
    matches!(host, "0.0.0.0" | "[::]" | "::")
}

/// Returns the address to bind. The dual-stack wildcard `[::]` falls back to `0.0.0.0` if the
/// kernel has no IPv6 support.
fn bind_address(address: String) -> String {
    match address.strip_prefix("[::]:") {
        Some(port) if UdpSocket::bind("[::]:0").is_err() => format!("0.0.0.0:{port}"),
        _ => address,
    }
}

/// Trims the items and drops empty ones, which an empty environment variable or a trailing comma
/// produces.
fn without_blanks(list: Vec<String>) -> Vec<String> {
    list.into_iter().map(|item| item.trim().to_owned()).filter(|item| !item.is_empty()).collect()
}

/// Asserts that every setting has a flag, an environment variable, and the actual default in its
/// help text.
#[cfg(test)]
fn assert_documented<K: Args>(defaults_toml: &str) {
    let command = K::augment_args(clap::Command::new("keys"));
    let defaults: toml::Table = toml::from_str(defaults_toml).unwrap();
    for argument in command.get_arguments() {
        let key = argument.get_id().as_str();
        assert_eq!(argument.get_long(), Some(&*key.replace('_', "-")));
        let variable = format!("RAFTMQ_{}", key.to_uppercase());
        assert_eq!(argument.get_env().and_then(|name| name.to_str()), Some(&*variable));
        let help = argument.get_help().unwrap().to_string();
        let documented = match defaults.get(key) {
            Some(toml::Value::String(text)) => format!("[default: {text}]"),
            Some(toml::Value::Array(list)) if list.is_empty() => "[default: none]".to_owned(),
            Some(toml::Value::Array(_)) | None => "[default: ".to_owned(),
            Some(value) => format!("[default: {value}]"),
        };
        assert!(help.contains(&documented), "{key}: {documented} is not in {help:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS_PAGE_INTRO: &str = "\
# Settings

Each setting is available as a flag, an environment variable, and a key in the file given with
`--config`: `--node-id 1`, `RAFTMQ_NODE_ID=1`, `node_id = 1`. Flags override environment variables,
which override the file. Write lists as `a:1,b:1`, or as `[\"a:1\", \"b:1\"]` in the file.

    raftmq broker --config broker.toml --print-config    # all settings, including defaults
    raftmq config show                                   # values and sources on running brokers

`RUST_LOG=debug` and `RAFTMQ_LOG_FORMAT=json` configure logging. This page is generated from
`raftmq broker --help`.
";

    /// Renders the `--help` text of each setting as a Markdown table.
    fn table<K: Args>(server: &str) -> String {
        let command = K::augment_args(clap::Command::new("keys"));
        let rows = command.get_arguments().map(|argument| {
            let help = argument.get_help().unwrap().to_string();
            let (description, default) =
                help.trim_end_matches(']').split_once(" [default: ").unwrap();
            let names = argument.get_value_names().unwrap_or_default();
            let possible = argument.get_possible_values();
            let value: Vec<&str> = match possible.is_empty() {
                true => names.iter().map(|name| name.as_str()).collect(),
                false => possible.iter().map(|value| value.get_name()).collect(),
            };
            let (key, value) = (argument.get_id().as_str(), value.join(", "));
            format!("| `{key}` | {value} | {default} | {description} |\n")
        });
        let rows: String = rows.collect();
        format!(
            "\n## {server}\n\n| key | value | default | description |\n|---|---|---|---|\n{rows}"
        )
    }

    #[test]
    fn settings_page_matches_the_help_text() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/settings.md");
        let tables = [table::<BrokerSettings>("Broker"), table::<NamesrvSettings>("Name server")];
        let page = format!("{SETTINGS_PAGE_INTRO}{}", tables.concat());
        if std::fs::read_to_string(&path).unwrap_or_default() != page {
            std::fs::write(&path, page).unwrap();
            panic!("docs/settings.md was out of date and has been regenerated; commit it");
        }
    }

    #[test]
    fn tls_files_must_match_the_tls_mode() {
        let file = || Some(PathBuf::from("x.pem"));
        let resolve = |mode, files| tls(mode, files, None);
        assert_eq!(resolve(None, [None, None, None]).unwrap(), Tls::SelfSigned);
        assert_eq!(resolve(Some(TlsMode::Off), [None, None, None]).unwrap(), Tls::Off);
        for mode in [None, Some(TlsMode::Files)] {
            assert!(matches!(
                resolve(mode, [file(), file(), None]),
                Ok(Tls::Files { ca: None, .. })
            ));
            assert!(resolve(mode, [file(), None, None]).is_err());
        }
        assert!(resolve(None, [None, None, file()]).is_err());
        assert!(resolve(Some(TlsMode::Off), [None, file(), None]).is_err());

        let tls_only = Some(PlaintextMode::Nobody);
        assert!(tls(None, [file(), file(), None], tls_only).is_err());
        assert!(tls(None, [file(), file(), file()], tls_only).is_ok());
    }

    #[test]
    fn ipv6_wildcard_accepts_ipv4_on_every_kernel() {
        let listener = std::net::TcpListener::bind(bind_address("[::]:0".to_owned())).unwrap();
        let port = listener.local_addr().unwrap().port();
        std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        assert_eq!(bind_address("0.0.0.0:1".to_owned()), "0.0.0.0:1");
    }

    #[test]
    fn host_is_extracted_and_invalid_addresses_are_rejected() {
        assert_eq!(host("listen", "0.0.0.0:8081").unwrap(), "0.0.0.0");
        assert_eq!(host("listen", "[::]:1").unwrap(), "[::]");
        for invalid in
            ["", "8081", ":8081", "host", "host:", "host:70000", "http://host:1", "a:1,b:2"]
        {
            assert!(host("listen", invalid).is_err(), "{invalid}");
        }
        let error = host("listen", "fd00::1:8081").unwrap_err().to_string();
        assert!(error.contains("expected [IPv6 address]:port"), "{error}");
    }
}
