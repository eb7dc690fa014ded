//! `raftmq migrate`: copies topics, consumer groups, messages and offsets from one cluster to
//! another.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use raftmq_client::remoting::Cluster;
use raftmq_ops::copy::migrate::settings::{self, SettingDifference};
use raftmq_ops::copy::migrate::{
    Migration, PendingMessages, Report, Round, acl, broker_conf, users,
};
use raftmq_ops::definitions::Definitions;
use raftmq_proto::remoting::codes;

use super::init_security::write_secret;
use crate::exit::Failure;
use crate::output;
use crate::output::OutputArgs;
use crate::stop;

const AFTER_HELP: &str = "\
Examples:
  raftmq migrate --from rocketmq:9876 --to raftmq:9876               all topics, until stopped
  raftmq migrate --from rocketmq:9876 --to raftmq:9876 orders        one topic
  raftmq migrate --from raftmq:9876 --to rocketmq:9876 --once        migrate back, then exit
  raftmq migrate --acl plain_acl.yml                                 convert the users
  raftmq migrate --broker-conf broker.conf                           convert the settings

Move a topic's consumers first, then its producers: see docs/guides/migrate.md.";

/// The interval between progress reports, each of which also copies the consumer offsets.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The number of consecutive reports with errors and no progress after which `--once` fails.
const STUCK_REPORTS_MAX: u32 = 12;

/// Copy topics, consumer groups, users, messages and offsets from RocketMQ to RaftMQ, or back.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct MigrateArgs {
    /// Name server of the source cluster
    #[arg(long, value_name = "HOST:PORT", required_unless_present_any = ["acl", "broker_conf"])]
    from: Option<String>,

    /// Instead of copying, convert this plain_acl.yml to a file for `raftmq apply`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "to", "topics", "once"])]
    acl: Option<PathBuf>,

    /// Instead of copying, print this broker.conf as a file for `raftmq broker --config`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "to", "topics", "once", "acl"])]
    broker_conf: Option<PathBuf>,

    /// New directory for the converted users and their secret keys
    #[arg(long, value_name = "DIR", default_value = "users", conflicts_with = "from")]
    directory: PathBuf,

    /// Name server of the target cluster [default: --endpoint]
    #[arg(long, value_name = "HOST:PORT")]
    to: Option<String>,

    #[command(flatten)]
    endpoint: super::EndpointArgs,

    /// Topics to copy [default: all]
    topics: Vec<String>,

    /// Exit once all queues and offsets are copied; fail if the source still owes a message then, or
    /// after a minute of errors without progress
    #[arg(long)]
    once: bool,

    /// Copy the users and policies of a RocketMQ 5 source although only some topics are selected
    #[arg(long, requires = "topics")]
    users: bool,

    /// Leave out a message that cannot be copied; its error names the position
    #[arg(long, value_name = "TOPIC:BROKER:QUEUE:OFFSET")]
    skip: Vec<String>,

    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(args: MigrateArgs) -> Result<(), Failure> {
    if let Some(path) = &args.acl {
        return convert_acl(path, &args.directory, args.output);
    }
    if let Some(path) = &args.broker_conf {
        return convert_broker_conf(path, args.output);
    }
    let stop = stop::requested()?;
    let to = args.to.unwrap_or_else(|| args.endpoint.endpoints().join(","));
    let from = Cluster::new(args.from.unwrap_or_default());
    let to = Cluster::new(to);
    let differences = settings::compare(&from, &to).await;
    if args.users || args.topics.is_empty() {
        copy_users(&from, &to, args.output).await?;
    }
    let migration = Migration::start(from, to, args.topics, args.skip).await?;
    match differences {
        Ok(differences) => {
            for found in &differences {
                args.output.report(found, difference_text)?;
            }
        }
        Err(error) => {
            tracing::warn!(%error, "failed to compare the settings; compare them manually")
        }
    }
    let mut is_complete = false;
    tokio::select! {
        reported = report(migration, args.once, args.output, &mut is_complete) => reported?,
        () = stop => (),
    }
    if is_complete {
        return Ok(());
    }
    Err(Failure::failed("the migration is not complete, because the source still owes messages")
        .hint("keep the source running, and migrate again until a report says `complete`"))
}

async fn copy_users(from: &Cluster, to: &Cluster, output: OutputArgs) -> Result<(), Failure> {
    let copied = match users::copy(from, to).await {
        Err(error) if error.has_code(codes::NO_PERMISSION) => users::CopiedUsers {
            warnings: vec![format!(
                "the users are not copied, because that needs a super user: {error}"
            )],
            ..Default::default()
        },
        copied => copied?,
    };
    if copied.users.is_empty() && copied.warnings.is_empty() {
        return Ok(());
    }
    output.report(&copied, |copied| {
        let names = (!copied.users.is_empty())
            .then(|| format!("copied the users {}", copied.users.join(", ")));
        output::lines(
            names.into_iter().chain(copied.warnings.iter().map(|text| format!("warning: {text}"))),
        )
    })
}

fn difference_text(difference: &SettingDifference) -> String {
    let SettingDifference { setting, source, target, effect, next } = difference;
    output::lines([
        format!("warning: {setting} differs, which changes {effect}"),
        format!("  source: {source}"),
        format!("  target: {target}"),
        format!("  for RaftMQ: {next}"),
    ])
}

/// The result of `--acl`.
#[derive(serde::Serialize)]
struct AclReport {
    file: String,
    users: usize,
    warnings: Vec<String>,
}

fn convert_acl(path: &Path, directory: &Path, output: OutputArgs) -> Result<(), Failure> {
    let source = path.display().to_string();
    let yaml = raftmq_text::read_file(path).map_err(Failure::usage)?;
    let acl::ConvertedAcl { users, key_files, warnings } =
        acl::convert(&yaml).map_err(|error| error.about(&source))?;
    let file = directory.join("users.toml");
    let report = AclReport { file: file.display().to_string(), users: users.len(), warnings };
    let text = toml::Table::from_iter([("users".to_owned(), users.into())]).to_string();
    let write = || {
        fs::create_dir(directory)?;
        key_files.iter().try_for_each(|(name, key)| write_secret(&directory.join(name), key))?;
        fs::write(&file, &text)
    };
    write().map_err(|error| {
        Failure::failed(format!(
            "failed to create {}: {error}; choose another --directory",
            directory.display()
        ))
    })?;
    Definitions::parse(&text, &report.file, directory)?;
    output.report(&report, |report| {
        let warnings = report.warnings.iter().map(|text| format!("warning: {text}"));
        let next = format!(
            "converted {}; review the file, and then run: raftmq apply --file {}",
            output::plural(report.users, "user"),
            raftmq_proto::names::shell_quote(&report.file)
        );
        output::lines(warnings.chain([next]))
    })
}

fn convert_broker_conf(path: &Path, output: OutputArgs) -> Result<(), Failure> {
    let text = raftmq_text::read_file(path).map_err(Failure::usage)?;
    let converted = broker_conf::convert(&text);
    let converted = converted.map_err(|error| error.about(&path.display().to_string()))?;
    output.print(&converted, |converted| {
        let listed = converted.unconverted.iter().map(|(key, reason)| {
            let separator = if reason.is_empty() { "" } else { ": " };
            format!("#   {}{separator}{reason}", key.escape_debug())
        });
        let heading = (listed.len() > 0).then(|| "\n# These keys have no equivalent:".to_owned());
        let lines = heading.into_iter().chain(listed).map(|line| line + "\n");
        converted.settings.to_string() + &String::from_iter(lines)
    })
}

/// Prints the progress periodically, and records in `is_complete` what the last report says. With `once`,
/// returns when the copy has caught up or is stuck.
async fn report(
    mut migration: Migration,
    once: bool,
    output: OutputArgs,
    is_complete: &mut bool,
) -> Result<(), Failure> {
    let mut copied_before = 0;
    let mut stuck_count = 0;
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let discovered = migration.discover().await;
        let round = migration.sync().await;
        let error = discovered.as_ref().err().or(round.as_ref().err());
        if let Some(error) = error {
            tracing::warn!(%error, "failed to find out what the source has");
        }
        let mut error_text = error.map(ToString::to_string);
        let mut has_caught_up = error.is_none();
        let mut copied = copied_before;
        *is_complete = false;
        if let Ok(mut round) = round {
            round.is_complete &= discovered.is_ok();
            for report in &round.topics {
                has_caught_up &= report.has_caught_up() || !migration.is_started(report.topic);
                output.report(report, text)?;
                let warning = report.warnings.as_ref();
                error_text = error_text.or(warning.map(|text| format!("{}: {text}", report.topic)));
            }
            output.report(&round, round_text)?;
            copied = round.topics.iter().map(|report| report.copied).sum();
            *is_complete = round.is_complete;
        }
        if has_caught_up && once {
            return Ok(migration.check()?);
        }
        let is_stuck = error_text.is_some() && copied == copied_before;
        copied_before = copied;
        stuck_count = if is_stuck { stuck_count + 1 } else { 0 };
        if once
            && stuck_count >= STUCK_REPORTS_MAX
            && let Some(error_text) = error_text
        {
            return Err(Failure::failed(format!("the copy is not making progress: {error_text}")));
        }
    }
}

fn text(report: &Report<'_>) -> String {
    let Report { topic, copied, left, retries, groups, warnings } = report;
    let left = left.map_or("?".to_owned(), |left| left.to_string());
    let retries = match retries {
        0 => String::new(),
        count => format!("; retries that wait until their groups have moved: {count}"),
    };
    let warnings = warnings.as_ref().map_or(String::new(), |text| format!("; {text}"));
    let line = format!(
        "{topic}: {copied} copied, {left} left, offsets of {}{retries}{warnings}",
        output::plural(groups, "group")
    );
    output::lines([line])
}

fn round_text(round: &Round<'_>) -> String {
    if round.is_complete {
        return "complete: the source owes no message of these topics".to_owned();
    }
    let PendingMessages { delayed, transactions, deliveries, uncounted } = &round.pending;
    let counts = format!(
        "unfinished; pending at the source: {delayed} delayed messages, {transactions} half \
         messages, {deliveries} expired deliveries"
    );
    output::lines([counts].into_iter().chain(uncounted.iter().map(|text| format!("  {text}"))))
}
