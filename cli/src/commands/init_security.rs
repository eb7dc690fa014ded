//! `raftmq init-security`: generates the CA, the certificates and the first user that a cluster
//! needs for mutual TLS and authentication.

use std::fmt::Display;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use raftmq_proto::names;
use raftmq_transport::{Authority, IssuedCertificate};
use serde::Serialize;

use super::user::generate_secret_key;
use crate::exit::Failure;
use crate::output::{OutputArgs, plural};

const AFTER_HELP: &str = "\
Examples:
  raftmq init-security broker-1 broker-2 broker-3 namesrv-1
  raftmq init-security broker-1,10.0.0.1,mq.example.com    one broker with three names
  raftmq init-security broker-1 --name-server ns-1

Brokers, name servers and operators get certificates with different privileges. A server is a name
server if it follows --name-server, or if its first name starts with namesrv.

Certificates are valid for one year. To renew them, run the same command again; the CA and the first
user are kept. Servers reload changed files within a minute, or immediately after SIGHUP.

The output shows how to create a profile, with which commands connect to the secured cluster.";

/// File stems reserved for the CA and the operator. Server files are named after their host.
const CA: &str = "ca";
const OPERATOR: &str = "operator";
/// The start of a host name that denotes a name server without `--name-server`.
const NAME_SERVER_PREFIX: &str = "namesrv";

/// Generate a CA, certificates for all servers and operators, and the first user.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct InitSecurityArgs {
    /// One argument per broker or name server: its host name, then any other names or addresses
    /// that clients use for it, separated by commas
    #[arg(required_unless_present = "name_servers", value_name = "HOST,…")]
    servers: Vec<String>,
    /// A name server whose host name does not start with namesrv; can be repeated
    #[arg(long = "name-server", value_name = "HOST,…")]
    name_servers: Vec<String>,
    /// Directory to write the files to
    #[arg(long, default_value = "./security", value_name = "DIR")]
    directory: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct GeneratedFiles {
    directory: PathBuf,
    /// Whether the directory already had a CA and a first user.
    kept_ca: bool,
    /// The brokers' host names, which are also the stems of their files.
    brokers: Vec<String>,
    /// The name servers' host names, which are also the stems of their files.
    name_servers: Vec<String>,
}

pub fn run(args: InitSecurityArgs) -> Result<(), Failure> {
    let InitSecurityArgs { servers, name_servers, directory, output } = args;
    fs::create_dir_all(&directory)?;
    // A first run that failed has left a CA, but has not printed the instructions.
    let kept_ca = ["ca.key", "bootstrap-user"].iter().all(|file| is_written(&directory.join(file)));
    let authority = load_or_create_ca(&directory)?;
    let mut written =
        GeneratedFiles { directory, kept_ca, brokers: Vec::new(), name_servers: Vec::new() };
    let servers = servers.iter().map(|server| (server, server.starts_with(NAME_SERVER_PREFIX)));
    for (server, is_name_server) in servers.chain(name_servers.iter().map(|name| (name, true))) {
        let names: Vec<_> = server.split(',').map(|name| name.trim().to_owned()).collect();
        let name = names[0].clone();
        if name.is_empty() || name.contains('/') {
            return Err(Failure::usage(format!(
                "{server:?} does not start with a valid host name"
            )));
        }
        if [CA, OPERATOR].contains(&&*name) {
            let text =
                format!("the file name {name}.crt is reserved; list another name of {name} first");
            return Err(Failure::usage(text).hint(format!("for example {name}.example.com,{name}")));
        }
        if written.brokers.contains(&name) || written.name_servers.contains(&name) {
            let text = format!("two servers would share the file {name}.crt");
            return Err(Failure::usage(text)
                .hint(format!("list a unique name first, for example namesrv-1,{name}")));
        }
        let (issued, list) = if is_name_server {
            (authority.issue_name_server(&names)?, &mut written.name_servers)
        } else {
            (authority.issue_broker(&names)?, &mut written.brokers)
        };
        write_pair(&written.directory, &name, &issued)?;
        list.push(name);
    }
    write_pair(&written.directory, OPERATOR, &authority.issue_operator(OPERATOR)?)?;
    let bootstrap_user = written.directory.join("bootstrap-user");
    if !is_written(&bootstrap_user) {
        write_secret(&bootstrap_user, &format!("admin:{}\n", generate_secret_key()))?;
    }
    output.print(&written, if kept_ca { reissued_text } else { text })
}

/// Loads the CA from an earlier run, or creates one. Reissues the CA certificate if it is missing.
fn load_or_create_ca(directory: &Path) -> Result<Authority, Failure> {
    let certificate = directory.join("ca.crt");
    let key = directory.join("ca.key");
    let unusable = |reason: &dyn Display| {
        let text = format!("failed to use the CA key {}: {reason}", key.display());
        Failure::failed(text).hint("restore the key, or choose another --directory for a new CA")
    };
    let authority = if is_written(&key) || is_written(&certificate) {
        let pem = raftmq_text::read_file(&key).map_err(|error| unusable(&error))?;
        Authority::from_key(&pem).map_err(|error| unusable(&error))?
    } else {
        Authority::new()?
    };
    if !is_written(&certificate) {
        write_pair(directory, CA, &authority.root_certificate()?)?;
    } else if !authority.is_in_bundle(&raftmq_text::read_file(&certificate)?) {
        // Servers that trust `ca.crt` would reject every certificate signed with this key.
        return Err(unusable(&"ca.crt does not match the key"));
    }
    Ok(authority)
}

/// Returns whether a file exists and is not empty. A full disk or a power failure can leave an
/// empty file.
fn is_written(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.len() > 0)
}

fn write_pair(directory: &Path, name: &str, issued: &IssuedCertificate) -> io::Result<()> {
    write_secret(&directory.join(format!("{name}.key")), &issued.key)?;
    fs::write(directory.join(format!("{name}.crt")), &issued.certificate)
}

/// Writes a file that only its owner can read.
pub(super) fn write_secret(path: &Path, text: &str) -> io::Result<()> {
    let mut file =
        OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path)?;
    // The mode above applies only to a new file.
    file.set_permissions(fs::Permissions::from_mode(0o600))?;
    file.write_all(text.as_bytes())
}

/// Describes a run that adds servers to an existing cluster, or renews their certificates.
fn reissued_text(written: &GeneratedFiles) -> String {
    let files = |role: &str, hosts: &[String]| -> String {
        hosts.iter().map(|host| format!("  {role} {host}: {host}.crt, {host}.key\n")).collect()
    };
    format!(
        "kept the CA and the first user in {}, and issued {}:\n{}{}\
         Give each server its certificate and key. A new server also needs ca.crt, and a new broker\n\
         bootstrap-user. operator.crt and operator.key are renewed too; existing copies remain valid.",
        written.directory.display(),
        plural(written.brokers.len() + written.name_servers.len(), "server certificate"),
        files("broker", &written.brokers),
        files("name server", &written.name_servers),
    )
}

fn text(written: &GeneratedFiles) -> String {
    let directory = written.directory.display();
    let name = written.brokers.first().map_or("broker-1", String::as_str);
    let [brokers, name_servers] = [&written.brokers, &written.name_servers]
        .map(|names| if names.is_empty() { "none".to_owned() } else { names.join(", ") });
    let first =
        if written.name_servers.is_empty() { &written.brokers } else { &written.name_servers };
    let endpoint = first.iter().map(|host| format!("{host}:8081")).collect::<Vec<_>>().join(",");
    let path = |file: &str| written.directory.join(file).display().to_string();
    let [ca, certificate, key, bootstrap_user] =
        ["ca.crt", "operator.crt", "operator.key", "bootstrap-user"]
            .map(|file| names::shell_quote(&path(file)).into_owned());
    format!(
        "\
{directory} now contains a CA, the first user, and certificates for operators and these servers:
  brokers: {brokers}
  name servers: {name_servers}
Keep ca.key secret: it can issue certificates that all servers accept.

Give each broker its certificate and key, ca.crt and bootstrap-user, and add these settings:
  tls_certificate = \"{name}.crt\"
  tls_key = \"{name}.key\"
  tls_ca = \"ca.crt\"
  require_auth = true
  bootstrap_user = \"@bootstrap-user\"
Name servers need only the first three, with their own certificate and key.
To secure a running cluster, follow docs/guides/tls.md.

Operators:
  raftmq profile create production --use --endpoint {endpoint} \
    --tls-ca {ca} --tls-certificate {certificate} \
    --tls-key {key} --credentials @{bootstrap_user}
  raftmq user create shop

Clients, with the secret key that the last command prints:
  Java     .setCredentialProvider(new StaticSessionCredentialsProvider(\"shop\", \"KEY\"))
  Go       &rmq.Config{{Credentials: &credentials.SessionCredentials{{AccessKey: \"shop\", AccessSecret: \"KEY\"}}}}
  Python   Producer(ClientConfiguration(endpoint, Credentials(\"shop\", \"KEY\")), tls_enable=True)
  Node.js  new Producer({{ sslEnabled: true, sessionCredentials: {{ accessKey: \"shop\", accessSecret: \"KEY\" }} }})
  Rust     option.set_enable_tls(true); option.set_access_key(\"shop\"); option.set_secret_key(\"KEY\");
  C++      .withSsl(true).withCredentialsProvider(std::make_shared<StaticCredentialsProvider>(\"shop\", \"KEY\"))
  C#       .SetCredentialsProvider(new StaticSessionCredentialsProvider(\"shop\", \"KEY\"))
Python and Node.js find the CA with GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=ca.crt, Rust with SSL_CERT_FILE=ca.crt.
Node.js needs host names instead of IP addresses; see docs/guides/tls.md.
",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn printed_paths_are_shell_quoted() {
        let brokers = vec!["broker-1".to_owned()];
        let name_servers = Vec::new();
        let directory = "my files".into();
        let written = text(&GeneratedFiles { directory, kept_ca: false, brokers, name_servers });
        assert!(written.contains("--tls-ca 'my files/ca.crt' "), "{written}");
        assert!(written.contains("--credentials @'my files/bootstrap-user'\n"), "{written}");
    }

    #[test]
    fn rerun_renews_certificates_and_keeps_the_ca_and_bootstrap_user() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let all =
            || ["ca.crt", "ca.key", "bootstrap-user", "broker-1.crt", "operator.key"].map(read);
        let init = || {
            run(InitSecurityArgs {
                servers: vec!["broker-1,10.0.0.1".to_owned()],
                name_servers: Vec::new(),
                directory: dir.path().to_owned(),
                output: OutputArgs { output: Format::Text },
            })
        };
        init().unwrap();
        let first = all();
        init().unwrap();
        let same = first.iter().zip(&all()).map(|(one, other)| one == other).collect::<Vec<_>>();
        assert_eq!(same, [true, true, true, false, false]);
        for name in ["ca.key", "broker-1.key", "bootstrap-user"] {
            let mode = fs::metadata(dir.path().join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        let remove = |name: &str| fs::remove_file(dir.path().join(name)).unwrap();
        remove("ca.crt");
        init().unwrap();
        assert!(read("ca.crt").contains("CERTIFICATE"));
        // Replace the CA key with the key of another cluster.
        fs::write(
            dir.path().join("ca.key"),
            Authority::new().unwrap().root_certificate().unwrap().key,
        )
        .unwrap();
        let before = all();
        assert!(init().is_err());
        assert_eq!(all(), before);
        // If only the CA key is missing, the command must fail: the key may be stored elsewhere,
        // and no server would trust a new CA.
        remove("ca.key");
        assert!(init().is_err());
    }

    #[test]
    fn a_server_called_ca_does_not_replace_the_ca() {
        let dir = tempfile::tempdir().unwrap();
        let init = |server: &str| {
            run(InitSecurityArgs {
                servers: vec![server.to_owned()],
                name_servers: Vec::new(),
                directory: dir.path().to_owned(),
                output: OutputArgs { output: Format::Text },
            })
        };
        assert!(init("ca").is_err());
        init("ca.example.com,ca").unwrap();
    }

    #[test]
    fn each_server_gets_the_certificate_of_its_role() {
        use raftmq_transport::{Role, Tls};
        let dir = tempfile::tempdir().unwrap();
        let init = |name_server: &str| {
            run(InitSecurityArgs {
                servers: vec!["a".to_owned(), "namesrv-1".to_owned()],
                name_servers: vec![name_server.to_owned()],
                directory: dir.path().to_owned(),
                output: OutputArgs { output: Format::Text },
            })
        };
        assert!(init("a").is_err());
        init("b").unwrap();
        for (name, role) in
            [("a", Role::Broker), ("namesrv-1", Role::NameServer), ("b", Role::NameServer)]
        {
            let [certificate, key] =
                ["crt", "key"].map(|extension| dir.path().join(format!("{name}.{extension}")));
            let ca = Some(dir.path().join("ca.crt"));
            Tls::Files { certificate, key, ca }.check(role).unwrap();
        }
    }

    #[test]
    fn empty_files_are_regenerated() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["ca.key", "ca.crt", "bootstrap-user"];
        names.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());
        run(InitSecurityArgs {
            servers: vec!["broker-1".to_owned()],
            name_servers: Vec::new(),
            directory: dir.path().to_owned(),
            output: OutputArgs { output: Format::Text },
        })
        .unwrap();
        assert!(names.iter().all(|name| is_written(&dir.path().join(name))));
    }
}
