//! `raftmq profile`: named sets of a cluster's address, TLS files and credentials, and the order in
//! which profiles and environment variables apply.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{env, fs, io, process};

use clap::{Args, Subcommand};
use raftmq_client::Security;
use raftmq_proto::signature::Credentials;
use raftmq_proto::{names, route};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::exit::{Exit, Failure};
use crate::output::{OutputArgs, Table};

const AFTER_HELP: &str = "\
Examples:
  raftmq profile create local --endpoint 127.0.0.1:8081
  raftmq profile use local
  raftmq profile list
  raftmq topic list --profile local
  raftmq profile use --none

For a secured cluster, add --tls-ca, --tls-certificate, --tls-key and --credentials.

A command takes each of the address, the TLS files and the credentials from the first of:
  1. the flags --endpoint and --admin
  2. the profile that --profile names; no RAFTMQ_* variable for a connection applies then
  3. the variables, such as RAFTMQ_ENDPOINT, RAFTMQ_TLS_CA and RAFTMQ_ACCESS_KEY
  4. the profile that RAFTMQ_PROFILE names, or else the current profile

Profiles are stored in $XDG_CONFIG_HOME/raftmq/profiles.toml, by default under ~/.config.";

/// Store the address, TLS files and credentials of a cluster under a name.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct ProfileArgs {
    #[command(subcommand)]
    command: ProfileCommand,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum ProfileCommand {
    /// Create a profile
    Create(CreateArgs),
    /// Make a profile the current one, which commands use by default
    Use {
        /// Name of the profile
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no profile by default
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List all profiles
    List,
    /// Show a profile, without its secret key
    Show {
        /// Name of the profile [default: the one that commands use]
        name: Option<String>,
    },
    /// Delete a profile
    Delete {
        /// Name of the profile
        name: String,
    },
}

#[derive(Args)]
struct CreateArgs {
    /// Name of the profile
    name: String,
    /// Name servers, or client ports of brokers
    #[arg(long, value_name = "HOST:PORT,…", value_parser = address_list)]
    endpoint: String,
    /// Admin ports to use instead of those that --endpoint leads to
    #[arg(long, value_name = "HOST:PORT,…", value_parser = address_list)]
    admin: Option<String>,
    /// CA certificate that the servers' certificates are verified with; enables TLS
    #[arg(long, value_name = "FILE", value_parser = absolute_file)]
    tls_ca: Option<PathBuf>,
    /// Operator certificate, which admin ports require
    #[arg(long, value_name = "FILE", value_parser = absolute_file, requires_all = ["tls_ca", "tls_key"])]
    tls_certificate: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", value_parser = absolute_file, requires = "tls_certificate")]
    tls_key: Option<PathBuf>,
    /// ACCESS_KEY:SECRET_KEY, or @ and a file that contains this, which keeps the secret key out of
    /// the shell history; @/dev/stdin reads standard input
    #[arg(long, value_name = "@FILE")]
    credentials: Option<String>,
    /// Also make it the current profile
    #[arg(long = "use")]
    is_current: bool,
}

/// The contents of the profile file.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Profiles {
    current: Option<String>,
    profiles: BTreeMap<String, Profile>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Profile {
    endpoint: Option<String>,
    admin: Option<String>,
    tls_ca: Option<PathBuf>,
    tls_certificate: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    access_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    secret_key: Option<String>,
}

#[derive(Serialize)]
struct ProfileView {
    name: String,
    is_current: bool,
    /// The profile without its secret key.
    #[serde(flatten)]
    profile: Profile,
}

/// The address lists that apply unless a flag overrides them.
#[derive(Default)]
pub struct Addresses {
    pub endpoint: Option<String>,
    pub admin: Option<String>,
}

static ADDRESSES: OnceLock<Addresses> = OnceLock::new();

/// Returns the addresses that [`activate`] has selected.
pub fn addresses() -> &'static Addresses {
    ADDRESSES.get_or_init(Addresses::default)
}

/// Selects the addresses, TLS files and credentials of this process, in the order that `AFTER_HELP`
/// describes. `flag` is the value of `--profile`.
pub fn activate(flag: Option<String>) -> Result<(), Failure> {
    let mut addresses = Addresses::default();
    let mut security = Security::default();
    if flag.is_none() {
        addresses.endpoint = variable("RAFTMQ_ENDPOINT");
        addresses.admin = variable("RAFTMQ_ADMIN");
        security = Security::from_env().map_err(Failure::usage)?;
    }
    let profiles = Profiles::read()?;
    if let Some(name) = flag.or_else(|| profiles.default_name()) {
        let profile = profiles.get(&name)?.clone();
        if profile.access_key.is_some() != profile.secret_key.is_some()
            || profile.tls_certificate.is_some() != profile.tls_key.is_some()
        {
            return Err(Failure::usage(format!(
                "profile {name} must have both or neither of access_key and secret_key, and of \
                 tls_certificate and tls_key"
            )));
        }
        if addresses.endpoint.is_none() {
            addresses.endpoint = profile.endpoint;
            addresses.admin = addresses.admin.or(profile.admin);
        }
        let keys = profile.access_key.zip(profile.secret_key);
        let keys = keys.map(|(access_key, secret_key)| Credentials { access_key, secret_key });
        security.credentials = security.credentials.or(keys);
        security.tls_ca = security.tls_ca.or(profile.tls_ca);
        security.tls_identity =
            security.tls_identity.or(profile.tls_certificate.zip(profile.tls_key));
    }
    ADDRESSES.get_or_init(|| addresses);
    Ok(security.install()?)
}

pub fn run(args: ProfileArgs) -> Result<(), Failure> {
    let mut profiles = Profiles::read()?;
    let output = args.output;
    let (name, text) = match args.command {
        ProfileCommand::List => {
            let views = profiles.profiles.keys().map(|name| profiles.view(name));
            return output.print(&views.collect::<Result<Vec<_>, _>>()?[..], list_text);
        }
        ProfileCommand::Show { name } => {
            let name = name.or_else(|| profiles.default_name()).ok_or_else(|| {
                Failure::new(Exit::NotFound, "no profile is in use")
                    .hint("select one with `raftmq profile use NAME`")
            })?;
            return output.print(&profiles.view(&name)?, show_text);
        }
        ProfileCommand::Create(args) => {
            let name = args.name.clone();
            let text = if args.is_current {
                format!("created profile {name}, which commands now use")
            } else {
                format!("created profile {name}; select it with `raftmq profile use {name}`")
            };
            profiles.create(args)?;
            (Some(name), text)
        }
        ProfileCommand::Use { name: Some(name), .. } => {
            profiles.get(&name)?;
            profiles.current = Some(name.clone());
            (Some(name.clone()), format!("commands now use profile {name}"))
        }
        ProfileCommand::Use { name: None, .. } => {
            profiles.current = None;
            (None, "commands now use no profile".to_owned())
        }
        ProfileCommand::Delete { name } => {
            profiles.get(&name)?;
            profiles.profiles.remove(&name);
            profiles.current.take_if(|current| *current == name);
            (Some(name.clone()), format!("deleted profile {name}"))
        }
    };
    profiles.write()?;
    output.print(&json!({ "name": name, "current": profiles.current }), |_| text.clone())
}

impl Profiles {
    fn path() -> Option<PathBuf> {
        let directory = |name| variable(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let config =
            directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")));
        Some(config?.join("raftmq/profiles.toml"))
    }

    fn read() -> Result<Self, Failure> {
        // A service account may have a home directory that it cannot enter.
        let Some(path) = Self::path().filter(|path| path.exists()) else {
            return Ok(Self::default());
        };
        let invalid = |cause| Failure::usage(format!("failed to read {}: {cause}", path.display()));
        let text = raftmq_text::read_file(&path).map_err(Failure::usage)?;
        // The parser's message is omitted, because it can quote a secret key.
        toml::from_str(&text).map_err(|error| {
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            invalid(format!("line {line} is invalid")).hint("correct the line, or delete the file")
        })
    }

    /// Replaces the file atomically. Only its owner can read it.
    fn write(&self) -> Result<(), Failure> {
        let path = Self::path().ok_or_else(|| {
            Failure::usage("profiles require an absolute path in XDG_CONFIG_HOME or HOME")
        })?;
        let text = toml::to_string(self).map_err(Failure::failed)?;
        let write = || -> io::Result<()> {
            let directory = path.parent().unwrap_or(Path::new("/"));
            fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            let temporary = path.with_extension(format!("{}.tmp", process::id()));
            let mut options = fs::OpenOptions::new();
            let mut file = options.write(true).create_new(true).mode(0o600).open(&temporary)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(temporary, &path)
        };
        write().map_err(|error| {
            Failure::failed(format!("failed to write {}: {error}", path.display()))
        })
    }

    /// Returns the name of the profile that applies without `--profile`.
    fn default_name(&self) -> Option<String> {
        variable("RAFTMQ_PROFILE").or_else(|| self.current.clone())
    }

    fn get(&self, name: &str) -> Result<&Profile, Failure> {
        self.profiles.get(name).ok_or_else(|| {
            let hint = match names::suggestion(name, self.profiles.keys().map(String::as_str)) {
                Some(similar) => format!("did you mean {similar}?"),
                None => "list the profiles with `raftmq profile list`".to_owned(),
            };
            Failure::new(Exit::NotFound, format!("profile {name} does not exist")).hint(hint)
        })
    }

    fn view(&self, name: &str) -> Result<ProfileView, Failure> {
        Ok(ProfileView {
            name: name.to_owned(),
            is_current: self.current.as_deref() == Some(name),
            profile: Profile { secret_key: None, ..self.get(name)?.clone() },
        })
    }

    fn create(&mut self, args: CreateArgs) -> Result<(), Failure> {
        let CreateArgs { name, endpoint, admin, tls_ca, tls_certificate, tls_key, .. } = args;
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        if name.is_empty() || !name.chars().all(is_allowed) {
            return Err(Failure::usage(format!(
                "invalid profile name {name:?}: use letters, digits, `-`, `_` and `.`"
            )));
        }
        if self.profiles.contains_key(&name) {
            return Err(Failure::new(
                Exit::AlreadyExists,
                format!("profile {name} already exists"),
            )
            .hint(format!("to replace it, first run `raftmq profile delete {name}`")));
        }
        let keys = args.credentials.as_deref().map(credentials).transpose()?;
        let (access_key, secret_key) = keys.map(|keys| (keys.access_key, keys.secret_key)).unzip();
        if args.is_current {
            self.current = Some(name.clone());
        }
        let endpoint = Some(endpoint);
        let profile =
            Profile { endpoint, admin, tls_ca, tls_certificate, tls_key, access_key, secret_key };
        self.profiles.insert(name, profile);
        Ok(())
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn address_list(list: &str) -> Result<String, Failure> {
    let addresses = raftmq_client::addresses(list);
    let is_valid = |address: &String| !address.contains('/') && route::endpoints(address).is_some();
    if addresses.is_empty() || !addresses.iter().all(is_valid) {
        return Err(Failure::usage("expected host:port, or several separated by commas"));
    }
    Ok(addresses.join(","))
}

/// Makes a path absolute. Symbolic links are kept, because certificates are renewed by changing
/// them.
fn absolute_file(path: &str) -> io::Result<PathBuf> {
    fs::read(path)?;
    std::path::absolute(path)
}

/// Parses the value of `--credentials`. An error never quotes it.
fn credentials(value: &str) -> Result<Credentials, Failure> {
    let text = raftmq_text::secret(value).map_err(Failure::usage)?;
    let keys = text.trim_end().split_once(':');
    let keys =
        keys.filter(|(access_key, secret_key)| !access_key.is_empty() && !secret_key.is_empty());
    let (access_key, secret_key) = keys.ok_or_else(|| {
        Failure::usage(
            "--credentials must be ACCESS_KEY:SECRET_KEY, or @ and a file that contains this",
        )
    })?;
    Ok(Credentials { access_key: access_key.to_owned(), secret_key: secret_key.to_owned() })
}

fn list_text(views: &[ProfileView]) -> String {
    Table::new(views)
        .column("NAME", |view| &view.name)
        .column("CURRENT", |view| if view.is_current { "yes" } else { "" })
        .column("ENDPOINT", |view| view.profile.endpoint.clone().unwrap_or_default())
        .column("TLS", |view| if view.profile.tls_ca.is_some() { "yes" } else { "no" })
        .column("USER", |view| view.profile.access_key.clone().unwrap_or_default())
        .text_or("there are no profiles; create one with `raftmq profile create`")
}

fn show_text(view: &ProfileView) -> String {
    let profile = &view.profile;
    let file = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let current = if view.is_current { " (current)" } else { "" };
    let fields = [
        ("profile", Some(format!("{}{current}", view.name))),
        ("endpoint", profile.endpoint.clone()),
        ("admin", profile.admin.clone()),
        ("tls_ca", file(&profile.tls_ca)),
        ("tls_certificate", file(&profile.tls_certificate)),
        ("tls_key", file(&profile.tls_key)),
        ("access_key", profile.access_key.clone()),
    ];
    let lines = fields.into_iter().filter_map(|(key, value)| Some(format!("{key:17}{}", value?)));
    crate::output::lines(lines)
}
