//! `raftmq debug`: collects the data for a bug report.
//!
//! Invariant: a bundle contains no secrets. Brokers never report secret keys, and every file passes
//! through [`redact_urls`], because settings and error messages may quote a URL with credentials.

use std::fs::OpenOptions;
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use flate2::Compression;
use flate2::write::GzEncoder;
use raftmq_client::{Admin, probe};
use raftmq_ops::diagnose::{Collector, host};
use raftmq_ops::status;
use raftmq_proto::raftmq::{
    GetMetricsRequest, ListRoutesResponse, ListSettingsRequest, MemberStatus,
};
use raftmq_proto::rpc;
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::cluster::status as cluster_status;
use super::{AdminArgs, DEFAULT_ENDPOINT, doctor};
use crate::exit::{Exit, Failure};
use crate::output;
use crate::output::OutputArgs;
use crate::parse::now_ms;

const AFTER_HELP: &str = "\
Examples:
  raftmq debug bundle --file bundle.tar.gz
  raftmq debug bundle --file - > bundle.tar.gz";

/// The directory that contains all files of an archive.
const ROOT: &str = "raftmq-debug";
/// The timeout for reading a name server's metrics.
const HTTP_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of a name server's metrics.
const HTTP_BYTES_MAX: u64 = 16 << 20;

/// Collect data for a bug report.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct DebugArgs {
    #[command(subcommand)]
    command: DebugCommand,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum DebugCommand {
    /// Write the status, settings and metrics of all nodes to one archive, without secrets
    ///
    /// The archive also contains the findings of `raftmq doctor`. If a server does not respond, the
    /// command writes the rest, names what is missing, and exits with code 4.
    Bundle {
        /// Archive to create, which must not exist, or - for standard output [default: raftmq-debug-TIME.tar.gz]
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

/// The contents of an archive.
#[derive(Default)]
struct Bundle {
    /// The path and the text of each file.
    files: Vec<(String, String)>,
    /// The parts that could not be collected, each with the reason.
    missing: Vec<String>,
}

pub(crate) async fn run(args: DebugArgs) -> Result<(), Failure> {
    let DebugCommand::Bundle { file } = args.command;
    let path = file.unwrap_or_else(|| format!("{ROOT}-{}.tar.gz", now_ms() / 1000).into());
    let is_piped = path == Path::new("-");
    if is_piped && io::stdout().is_terminal() {
        let failure = Failure::usage("the archive is binary, but standard output is a terminal");
        return Err(failure.hint("redirect it to a file; with kubectl exec, omit --tty"));
    }
    let collector =
        Collector { admin: args.admin.admin(), endpoints: args.admin.endpoint.endpoints() };
    let mut bundle = Bundle::default();
    Box::pin(bundle.add_brokers(&collector.admin)).await?;
    for address in &collector.endpoints {
        Box::pin(bundle.add_name_server(address)).await?;
    }
    let report = Box::pin(collector.check(None)).await;
    bundle.add("doctor.txt", &doctor::text(&report));
    bundle.add("version.txt", concat!("raftmq ", env!("CARGO_PKG_VERSION"), "\n"));
    if !bundle.missing.is_empty() {
        bundle.add("missing.txt", &output::lines(&bundle.missing));
    }
    if is_piped {
        bundle.write(io::stdout().lock()).and_then(|mut out| out.flush()).map_err(|error| {
            Failure::failed(format!("failed to write to standard output: {error}"))
        })?;
    } else {
        bundle.save(&path, args.output)?;
    }
    if bundle.missing.is_empty() {
        return Ok(());
    }
    let missing = bundle.missing.iter().map(|part| format!("  {part}"));
    Err(Failure::new(Exit::Unavailable, "the bundle is incomplete; it lacks:").details(missing))
}

impl Bundle {
    fn add(&mut self, path: &str, text: &str) {
        self.files.push((format!("{ROOT}/{path}"), redact_urls(text)));
    }

    fn add_json(&mut self, path: &str, value: &impl Serialize) -> Result<(), Failure> {
        self.add(path, &serde_json::to_string_pretty(value).map_err(Failure::failed)?);
        Ok(())
    }

    async fn add_brokers(&mut self, admin: &Admin) -> Result<(), Failure> {
        let overview = match status::overview(admin).await {
            Ok(overview) => overview,
            Err(error) => {
                self.missing.push(format!("all brokers: {error}"));
                return Ok(());
            }
        };
        cluster_status::check_selection(admin, &overview)?;
        self.add("status.txt", &cluster_status::text(&overview));
        self.add_json("status.json", &cluster_status::json(&overview))?;
        for missing in &overview.missing {
            self.missing.push(format!("broker group {}: {}", missing.name, missing.reason));
        }
        for broker_group in &overview.broker_groups {
            let admin = admin.for_broker_group(broker_group.broker_group.as_str());
            for member in &broker_group.members {
                if let Err(reason) = self.add_node(&admin, member).await {
                    let node_id = member.node_id;
                    let name = &broker_group.broker_group;
                    self.missing.push(format!("node {node_id} of broker group {name}: {reason}"));
                }
            }
        }
        Ok(())
    }

    /// Adds the settings and metrics of a node. The error is the reason why some are missing.
    async fn add_node(&mut self, admin: &Admin, member: &MemberStatus) -> Result<(), Failure> {
        if !member.unreachable.is_empty() {
            return Err(Failure::failed(&member.unreachable));
        }
        let node_id = member.node_id;
        let directory = format!("nodes/{}", file_name(&member.broker_name));
        let listed = admin.call(ListSettingsRequest { node_id }, rpc::LIST_SETTINGS).await;
        let settings = listed.map_err(Failure::failed)?.settings;
        let settings = settings.iter().map(|setting| {
            let source = setting.source().as_str_name().to_lowercase();
            format!("{} = {}  # {source}", setting.key, setting.value)
        });
        self.add(&format!("{directory}/settings.txt"), &output::lines(settings));
        let metrics = admin.call(GetMetricsRequest { node_id }, rpc::GET_METRICS).await;
        let metrics = metrics.map_err(Failure::failed)?;
        self.add(&format!("{directory}/metrics.txt"), &metrics.text);
        Ok(())
    }

    /// Adds the routes and metrics of the server at `address`, unless it is a broker.
    async fn add_name_server(&mut self, address: &str) -> Result<(), Failure> {
        let listed = match probe::broker_groups(address).await {
            Ok(Some(listed)) => listed,
            Ok(None) => return Ok(()),
            // With --admin alone, nothing is expected at the default endpoint.
            Err(_) if address == DEFAULT_ENDPOINT => return Ok(()),
            Err(error) => {
                self.missing.push(format!("endpoint {address}: {error}"));
                return Ok(());
            }
        };
        let directory = format!("name-servers/{}", file_name(address));
        self.add_json(&format!("{directory}/routes.json"), &routes_view(&listed))?;
        // The HTTP port is often closed to operators, so its absence is recorded but is no failure.
        let http_address = format!("{}:{}", host(address), listed.http_port);
        let metrics = tokio::time::timeout(HTTP_TIMEOUT, http_metrics(&http_address)).await;
        let text = metrics.unwrap_or_else(|elapsed| Err(elapsed.into())).unwrap_or_else(|error| {
            format!("# failed to read http://{http_address}/metrics: {error}\n")
        });
        self.add(&format!("{directory}/metrics.txt"), &text);
        Ok(())
    }

    /// Creates the archive at `path`, which only its owner can read, and reports it.
    fn save(&self, path: &Path, output: OutputArgs) -> Result<(), Failure> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        file.and_then(|file| self.write(file)?.sync_all()).map_err(|error| {
            let exists = error.kind() == io::ErrorKind::AlreadyExists;
            let exit = if exists { Exit::AlreadyExists } else { Exit::Failed };
            Failure::new(exit, format!("failed to write {}: {error}", path.display()))
        })?;
        let file = path.display().to_string();
        output.report(&json!({ "file": file, "missing": self.missing }), |_| {
            format!("wrote {} to {file}", output::plural(self.files.len(), "file"))
        })
    }

    /// Writes the compressed archive to `writer`, and returns the writer.
    fn write<W: Write>(&self, writer: W) -> io::Result<W> {
        let mut archive = tar::Builder::new(GzEncoder::new(writer, Compression::default()));
        for (path, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now_ms() / 1000);
            archive.append_data(&mut header, path, text.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}

fn routes_view(listed: &ListRoutesResponse) -> serde_json::Value {
    let routes = listed.routes.iter().filter_map(|listed| listed.route.as_ref()).map(|route| {
        let addresses: Vec<_> = route.members.iter().map(|member| &member.client_address).collect();
        json!({
            "cluster": route.cluster,
            "broker_group": route.broker_group,
            "term": route.term,
            "leader_id": route.leader_id,
            "is_draining": route.is_draining,
            "client_addresses": addresses,
            "topic_count": route.topics.len(),
        })
    });
    json!({ "routes": routes.collect::<Vec<_>>(), "unreachable_broker_groups": listed.unreachable_broker_groups })
}

/// Reads `/metrics` in plaintext. With HTTP/1.0, the body ends with the connection.
async fn http_metrics(address: &str) -> io::Result<String> {
    let mut stream = raftmq_transport::connect_tcp(address.to_owned()).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.take(HTTP_BYTES_MAX).read_to_string(&mut response).await?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(body.to_owned()),
        _ => Err(io::Error::other("the request was rejected; the port may require TLS")),
    }
}

/// Converts a name that a server reported into one component of a path.
fn file_name(name: &str) -> String {
    name.replace(|character: char| !character.is_ascii_alphanumeric() && character != '-', "_")
}

/// Removes the user information and the query, which may hold a token, from every URL in `text`.
fn redact_urls(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        let end = after.find(|character: char| character.is_whitespace() || character == '"');
        let (url, remainder) = after.split_at(end.unwrap_or(after.len()));
        // A password may contain `/` or `?`, and a query `@`, so an ambiguous URL is hidden entirely.
        let url = match (url.rfind('@'), url.find('?')) {
            (Some(at), Some(query)) if query < at => "REDACTED".to_owned(),
            (at, query) => format!(
                "{}{}{}",
                if at.is_some() { "REDACTED" } else { "" },
                &url[at.unwrap_or(0)..query.unwrap_or(url.len())],
                if query.is_some() { "?REDACTED" } else { "" }
            ),
        };
        redacted += &format!("{before}://{url}");
        rest = remainder;
    }
    redacted + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_urls_are_redacted() {
        for (text, expected) in [
            (
                "tiered_storage_url = s3://bucket/a  # file",
                "tiered_storage_url = s3://bucket/a  # file",
            ),
            ("\"s3://id:se/c@ret@bucket/a\", b@c", "\"s3://REDACTED@bucket/a\", b@c"),
            (
                "az://c/a?sig=secret and http://u:p@h?t=1",
                "az://c/a?REDACTED and http://REDACTED@h?REDACTED",
            ),
            ("s3://id:sec?ret@bucket", "s3://REDACTED"),
        ] {
            assert_eq!(redact_urls(text), expected);
        }
    }
}
