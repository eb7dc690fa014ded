//! `raftmq export` and `raftmq apply`: write the definitions of a cluster to a file, and back.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use raftmq_client::Admin;
use raftmq_ops::definitions::{self, Change, Definitions, Operator, Topology, Unlisted};
use serde_json::json;

use super::AdminArgs;
use super::cluster::drain_group;
use crate::confirm::ConfirmArgs;
use crate::exit::{self, Exit, Failure};
use crate::output::{self, Format, OutputArgs, plural};
use crate::{logging, parse};

const EXPORT_HELP: &str = "\
Examples:
  raftmq export
  raftmq export --file definitions.toml

The file contains no secret keys. docs/guides/definitions.md describes its format.";

const APPLY_HELP: &str = "\
Examples:
  raftmq apply --file definitions.toml --dry-run   only show the diff
  raftmq apply --file definitions.toml
  raftmq export | raftmq apply --file -

Without --prune, resources that the file does not list are left alone. A key that is omitted has its
default value, and the listed policies of a user replace its current policies. A topic without
broker_groups keeps its placement. See docs/guides/definitions.md.";

/// The interval at which `apply` checks that its file is unchanged, while it changes the topology.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The first lines of an exported file.
const HEADER: &str = "\
# RaftMQ definitions, for `raftmq apply --file FILE`. A key that is omitted has its default value.
# A key that is omitted from [settings] is left unchanged.
# To create a user, add secret_key_file or secret_key_env to its table.
";

/// Write the cluster-wide settings and all teams, topics, consumer groups and users as TOML.
#[derive(Args)]
#[command(after_help = EXPORT_HELP)]
pub struct ExportArgs {
    /// File to write [default: standard output]
    #[arg(long, short, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Only the topics, consumer groups and users of this team [default for an administrator: its
    /// teams]
    #[arg(long, value_name = "NAME")]
    team: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Make broker groups, settings, teams, topics, consumer groups and users match a TOML file.
#[derive(Args)]
#[command(after_help = APPLY_HELP)]
pub struct ApplyArgs {
    /// File in the format of `raftmq export`, or - for standard input
    #[arg(long, short, value_name = "FILE")]
    file: PathBuf,
    /// Validate the file and show the diff, but change nothing
    #[arg(long, conflicts_with = "execute")]
    dry_run: bool,
    /// Also delete the topics, consumer groups and users that the file does not list, after a
    /// confirmation. Internal resources and your own user are kept
    #[arg(long)]
    prune: bool,
    /// Time to wait for the declared broker groups and nodes; a drain can take longer
    #[arg(long, default_value = "5m", value_parser = parse::duration, value_name = "DURATION")]
    wait: Duration,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn export(args: ExportArgs) -> Result<(), Failure> {
    let (definitions, missing) =
        definitions::export(&args.admin.admin(), args.team.as_deref()).await?;
    let table = definitions.to_table();
    let text = format!("{HEADER}\n{table}");
    let Some(path) = args.file.filter(|path| path != Path::new("-")) else {
        args.output.print(&table, |_| text)?;
        return Failure::check_complete(&missing);
    };
    // A partial export must not replace a complete file.
    Failure::check_complete(&missing)?;
    let file = path.display().to_string();
    fs::write(&path, text)
        .map_err(|error| Failure::failed(format!("failed to write {file}: {error}")))?;
    let topics = definitions.topic_count();
    let groups = definitions.group_count();
    let users = definitions.user_count();
    let summary =
        json!({ "file": file, "topic_count": topics, "group_count": groups, "user_count": users });
    args.output.print(&summary, |_| {
        format!("wrote {file} (topics: {topics}, consumer groups: {groups}, users: {users})")
    })
}

pub(crate) async fn apply(args: ApplyArgs) -> Result<(), Failure> {
    let (file, text) = read(&args.file)?;
    let output = args.output;
    let unlisted = if args.prune { Unlisted::Delete } else { Unlisted::Keep };
    let admin = args.admin.admin();
    // The topology comes first, because a topic can name a new broker group.
    let mut changes = Box::pin(apply_topology(&args, &admin, &file, unlisted, &text)).await?;
    let admin = admin.rediscovering();
    let pending: &[Change] = if args.dry_run { &changes } else { &[] };
    let others = definitions::plan(&admin, &file, unlisted, pending).await?;
    if !args.dry_run && !others.is_empty() {
        apply_changes(&args, &admin, &others).await?;
    }
    changes.extend(others);
    let result = json!({ "changes": changes, "applied": !args.dry_run && !changes.is_empty() });
    output.print(&result, |_| {
        if changes.is_empty() {
            "nothing changes: the cluster already matches the file".to_owned()
        } else if args.dry_run {
            let diff: String = changes.iter().map(Change::text).collect();
            diff + "this is a dry run; nothing was changed"
        } else {
            format!("applied {}", plural(changes.len(), "change"))
        }
    })?;
    exit::check_published(&admin)
}

/// Converges to the broker groups of `file`, which was parsed from `text`, and returns the changes.
async fn apply_topology(
    args: &ApplyArgs,
    admin: &Admin,
    file: &Definitions,
    unlisted: Unlisted,
    text: &str,
) -> Result<Vec<Change>, Failure> {
    if !file.has_topology() {
        return Ok(Vec::new());
    }
    let topology = Topology { file, unlisted, admin };
    if args.dry_run {
        return topology.preview().await;
    }
    tokio::select! {
        changes = topology.converge(args.wait, args) => changes,
        () = wait_for_edit(&args.file, text) => {
            let text = format!("{} has changed while it was being applied", args.file.display());
            Err(Failure::new(Exit::Unavailable, text).hint("run the command again"))
        }
    }
}

impl Operator for ApplyArgs {
    fn announce(&self, changes: &[Change], needs_confirmation: bool) -> Result<(), Failure> {
        let question = needs_confirmation.then_some("Change the topology?");
        show_diff(changes, question, self.confirm, self.output)
    }

    fn report_wait(&self, reason: &str) {
        logging::print(&output::lines([format!("waiting: {reason}")]));
    }

    fn report_undeclared(&self, name: &str) {
        logging::print(&output::lines([format!(
            "warning: broker group {name} is not declared, but remains a member of the cluster; \
             to remove it, declare it with `retire` while its nodes are running"
        )]));
    }

    async fn retire(&self, admin: &Admin, name: &str) -> Result<(), Failure> {
        drain_group::retire(admin, name, self.output).await
    }
}

/// Shows the diff of `changes`, and has it confirmed if there is a `question`.
fn show_diff(
    changes: &[Change],
    question: Option<&str>,
    confirm: ConfirmArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let diff: String = changes.iter().map(Change::text).collect();
    if let Some(question) = question {
        let preview = json!({ "changes": changes, "applied": false });
        confirm.confirm(output, &preview, |_| diff, question)?;
    } else if !changes.is_empty() && output.output == Format::Text {
        output.report(&(), |()| diff)?;
    }
    Ok(())
}

/// Resolves when `path` is a regular file whose content differs from `text`.
async fn wait_for_edit(path: &Path, text: &str) {
    while !path.is_file() || !raftmq_text::read_file(path).is_ok_and(|current| current != text) {
        tokio::time::sleep(FILE_CHECK_INTERVAL).await;
    }
}

/// Shows `changes`, has them confirmed if they can lose or reorder messages, and applies them.
async fn apply_changes(args: &ApplyArgs, admin: &Admin, changes: &[Change]) -> Result<(), Failure> {
    let question = if changes.iter().any(Change::is_deletion) {
        Some("Apply these changes, and delete the resources and messages shown?")
    } else if changes.iter().any(Change::is_destructive) {
        Some("Apply these changes, although they can delete messages?")
    } else if changes.iter().any(Change::may_reorder) {
        Some("Apply these changes, although they can reorder messages?")
    } else {
        None
    };
    show_diff(changes, question, args.confirm, args.output)?;
    let count = changes.len();
    for (done, change) in changes.iter().enumerate() {
        change.apply(admin).await.map_err(|error| {
            Failure::from(error).details([format!(
                "  the change of {} failed, perhaps in part, after {done} of {count} changes were applied; \
                 the same command applies the rest",
                change.resource()
            )])
        })?;
    }
    Ok(())
}

/// Returns the definitions at `path`, and their text.
fn read(path: &Path) -> Result<(Definitions, String), Failure> {
    let (source, text) = if path == Path::new("-") {
        let text = raftmq_text::read(io::stdin().lock());
        let unreadable = |error| Failure::usage(format!("failed to read standard input: {error}"));
        ("standard input".to_owned(), text.map_err(unreadable)?)
    } else {
        (path.display().to_string(), raftmq_text::read_file(path).map_err(Failure::usage)?)
    };
    let file = Definitions::parse(&text, &source, path.parent().unwrap_or(path))?;
    Ok((file, text))
}
