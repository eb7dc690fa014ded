//! Server configuration. Each setting is a key in a TOML file, an environment variable and a flag.
//!
//! In increasing order of precedence, a value comes from the default, the file, an environment
//! variable or a flag. `declare_settings!` turns the table of a server's settings into one struct
//! of optional fields, which `clap` fills from flags and environment variables and `serde` fills
//! from the file. Unknown keys in the file are errors. Durations and sizes have units (`units`).

mod broker;
mod listeners;
mod namesrv;
pub mod removed;
mod running;
pub mod units;

use std::fmt;
use std::net::{Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use raftmq_ops::copy::migrate::broker_conf::is_rocketmq_setting;
use raftmq_proto::names;
use raftmq_transport::{Plaintext, Tls};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::exit::Failure;
use crate::{parse, variables};

pub use broker::{BrokerSettings, to_file as broker_to_file};
pub use listeners::remoting_address;
pub use namesrv::{NamesrvSettings, to_file as namesrv_to_file};
pub use running::{EnvArgIds, RuntimeSettings};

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum PlaintextMode {
    /// Clients, other servers and admins may connect without TLS
    All,
    /// Only clients may connect without TLS
    Clients,
    /// All connections require TLS
    None,
}

impl<'de> Deserialize<'de> for TlsMode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_keyword(deserializer)
    }
}

impl<'de> Deserialize<'de> for PlaintextMode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_keyword(deserializer)
    }
}

fn deserialize_keyword<'de, D: Deserializer<'de>, T: ValueEnum>(from: D) -> Result<T, D::Error> {
    let values = T::value_variants().iter();
    let named = values.filter_map(|value| Some((value.to_possible_value()?, value)));
    let named: Vec<_> = named.collect();
    let choices: Vec<_> =
        named.iter().map(|(name, value)| (name.get_name(), (*value).clone())).collect();
    parse::keyword(&parse::deserialize_text(from)?, &choices).map_err(serde::de::Error::custom)
}

impl SettingValue<Option<Plaintext>> for PlaintextMode {
    fn to_field(&self) -> Option<Plaintext> {
        Some(match self {
            Self::All => Plaintext::All,
            Self::Clients => Plaintext::Clients,
            Self::None => Plaintext::None,
        })
    }

    fn from_field(field: &Option<Plaintext>) -> Option<Self> {
        field.map(|plaintext| match plaintext {
            Plaintext::All => Self::All,
            Plaintext::Clients => Self::Clients,
            Plaintext::None => Self::None,
        })
    }
}

/// A secret, given either literally or as `@FILE`. Its `Debug` output is redacted.
#[derive(Clone, Deserialize, PartialEq)]
pub struct SecretString(String);

impl SecretString {
    /// Returns the secret, reading it from the file if the value starts with `@`.
    pub fn read(&self) -> Result<String, Failure> {
        raftmq_text::secret(&self.0).map_err(Failure::usage)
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

/// Declares the settings struct of a server from a table with rows of the form `key("VALUE NAME"):
/// type, "help" => field;`. The optional `=>` part names the field that stores the setting in the
/// server's `Config` type, which must be in scope.
macro_rules! declare_settings {
    ($name:ident; $(
        $(#[$($attribute:tt)+])*
        $key:ident($value_name:literal): $value_type:ty, $help:literal
        $(=> $field:ident $(.$nested:ident)? $(: $field_type:ty = $default:expr)?)?;
    )+) => {
        /// The settings of a server. Unset settings take their default values.
        #[derive(clap::Args, Clone, Debug, Default, serde::Deserialize, serde::Serialize)]
        #[serde(deny_unknown_fields)]
        pub struct $name {$(
            #[arg(long, value_name = $value_name, help = Self::help(stringify!($key), $help))]
            #[arg(env = concat!("RAFTMQ_", stringify!($key)).to_uppercase(), ignore_case = true)]
            $(#[$($attribute)+])*
            $key: Option<$value_type>,
        )+}

        impl $name {
            /// Fills the unset settings from the configuration file.
            pub fn with_file(self, args: &$crate::config::ConfigArgs) -> Result<Self, Failure> {
                let file: Self = $crate::config::read_file(args.config.as_deref())?;
                Ok(Self { $($key: self.$key.or(file.$key)),+ })
            }

            /// Returns the default `Config`, overridden by the settings that have a `=>` part.
            fn to_fields(&self) -> Config {
                let mut config = Config::default();
                $($(if let Some(value) = &self.$key {
                    config.$field$(.$nested)? = $crate::config::SettingValue::to_field(value);
                })?)+
                config
            }

            /// Reads the settings that have a `=>` part from `config`, and leaves the others unset.
            fn from_fields(config: &Config) -> Self {
                use $crate::config::SettingValue;
                Self {
                    $($($key: SettingValue::from_field(&config.$field$(.$nested)?),)?)+
                    ..Self::default()
                }
            }

            /// Appends `[default: ...]` for the setting `key` to `text`, unless `text` has one.
            fn help(key: &str, text: &str) -> String {
                use $crate::config::Fields;
                static DEFAULTS: std::sync::LazyLock<Fields> = std::sync::LazyLock::new(|| {
                    $crate::config::fields(&$name::from_config(&Config::default()))
                });
                if text.contains("[default: ") {
                    return text.to_owned();
                }
                let default = DEFAULTS.get(key).unwrap_or(&serde_json::Value::Null);
                format!("{text} [default: {}]", $crate::config::format_value(default))
            }
        }
    };
}
use declare_settings;

/// Converts between a setting as the user writes it (`Self`) and as a server's `Config` stores it
/// (`Field`).
trait SettingValue<Field>: Sized {
    fn to_field(&self) -> Field;

    /// Returns `None` if the field is unset.
    fn from_field(field: &Field) -> Option<Self>;
}

impl<T: Clone> SettingValue<T> for T {
    fn to_field(&self) -> T {
        self.clone()
    }

    fn from_field(field: &T) -> Option<T> {
        Some(field.clone())
    }
}

impl<T: Clone> SettingValue<Option<T>> for T {
    fn to_field(&self) -> Option<T> {
        Some(self.clone())
    }

    fn from_field(field: &Option<T>) -> Option<T> {
        field.clone()
    }
}

/// Setting values by name. An unset setting is null.
type Fields = Map<String, Value>;

fn fields(settings: &impl Serialize) -> Fields {
    match serde_json::to_value(settings) {
        Ok(Value::Object(fields)) => fields,
        // Serialization fails if a path is not valid UTF-8.
        _ => Fields::new(),
    }
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => "none".to_owned(),
        Value::Array(items) => items.iter().map(format_value).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Reads the settings from the TOML file at `path`. All settings are unset if there is no path.
fn read_file<T: DeserializeOwned + Default>(path: Option<&Path>) -> Result<T, Failure> {
    let Some(path) = path else { return Ok(T::default()) };
    let text = raftmq_text::read_file(path).map_err(Failure::usage)?;
    toml::from_str(&text).map_err(|error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        // The error's `Display` quotes the line, which may contain a secret key under a misspelled
        // name.
        let line = before.matches('\n').count() + 1;
        let path = path.display();
        let reason = error.message();
        let invalid =
            |reason: &str| Failure::usage(format!("{path} is invalid at line {line}: {reason}"));
        if text.lines().any(is_rocketmq_setting) {
            let convert = names::shell_option("--broker-conf", &path.to_string());
            return Failure::usage(format!("{path} is a broker.conf of RocketMQ, and not TOML"))
                .hint(format!("convert it with `raftmq migrate {convert}`"));
        }
        // serde's message has the form "unknown field `a`, expected one of `b`, `c`".
        let mut known = reason.split('`').skip(1).step_by(2);
        let key = match known.next() {
            Some(key) if reason.starts_with("unknown field") => key,
            _ => return invalid(reason),
        };
        if let Some(message) = removed::message(key) {
            return invalid(&message).hint("delete that line");
        }
        invalid(&format!("unknown setting `{key}`")).hint(match variables::suggestion(key, known) {
            Some(known) => format!("did you mean `{known}`?"),
            None => "--print-config lists the settings".to_owned(),
        })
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
    if !has_ca && plaintext.is_some_and(|plaintext| plaintext != PlaintextMode::All) {
        return Err(Failure::usage(
            "without tls_ca, allow_plaintext must be \"all\"; otherwise servers cannot connect to \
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
fn bind_address(address: &str) -> String {
    match address.strip_prefix("[::]:") {
        Some(port) if UdpSocket::bind("[::]:0").is_err() => format!("0.0.0.0:{port}"),
        _ => address.to_owned(),
    }
}

/// Trims the items and drops empty ones, which an empty environment variable or a trailing comma
/// produces.
fn without_blanks(list: Vec<String>) -> Vec<String> {
    list.into_iter().map(|item| item.trim().to_owned()).filter(|item| !item.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_variable_and_help_are_derived_from_the_declaration() {
        let command = BrokerSettings::augment_args(clap::Command::new("keys"));
        let argument = command.get_arguments().find(|arg| arg.get_id() == "retention").unwrap();
        assert_eq!(argument.get_long(), Some("retention"));
        assert_eq!(argument.get_env().unwrap(), "RAFTMQ_RETENTION");
        assert!(argument.get_help().unwrap().to_string().ends_with(" [default: 72h]"));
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

        let tls_only = Some(PlaintextMode::None);
        assert!(tls(None, [file(), file(), None], tls_only).is_err());
        assert!(tls(None, [file(), file(), file()], tls_only).is_ok());
    }

    #[test]
    fn ipv6_wildcard_accepts_ipv4_on_every_kernel() {
        let listener = std::net::TcpListener::bind(bind_address("[::]:0")).unwrap();
        let port = listener.local_addr().unwrap().port();
        std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        assert_eq!(bind_address("0.0.0.0:1"), "0.0.0.0:1");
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
