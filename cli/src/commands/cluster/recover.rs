//! `raftmq cluster recover`: creates a new broker group from the surviving data of a group that has
//! permanently lost its quorum.
//!
//! Entries that only the lost nodes had are gone. To prevent two groups from diverging, `--execute`
//! fails if a member of the old group may still be running, or is running in a group that an
//! earlier recovery created.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::Args;
use futures::future::join_all;
use raftmq_ops::backup;
use raftmq_ops::backup::recovery::{self, MissingView, ScratchDir};
use raftmq_proto::names;
use raftmq_raft_store::commit_log::inspect::Corruption;
use raftmq_raft_store::offline::{Recovery, Report, Survivor, Target};
use raftmq_state::command;
use serde::Serialize;

use crate::commands::recovery::{meter, name_entry_on_panic, next_steps};
use crate::exit::{Exit, Failure};
use crate::output::{OutputArgs, Table};
use crate::progress::LogProgress;
use crate::{output, stop};

#[derive(Args)]
pub struct RecoverArgs {
    /// Data directory of a surviving node; repeat the flag for every one that this machine can read
    #[arg(long = "data-dir", required = true, value_name = "DIRECTORY")]
    data_dirs: Vec<PathBuf>,

    /// Directory or bucket URL with backups; the newest backup of this broker group is used as an
    /// additional source
    #[arg(long, value_name = "LOCATION")]
    backup: Option<String>,

    /// Tiered storage of this broker group (its tiered_storage_url setting), used as an additional source
    #[arg(long, value_name = "LOCATION")]
    tiered_storage_url: Option<String>,

    /// Empty directory for the new broker group [default: the most up-to-date --data-dir, whose old
    /// data is moved aside]
    #[arg(long, value_name = "DIRECTORY")]
    into: Option<PathBuf>,

    /// Working directory for the dry run; needs free space for twice the state store [default: the
    /// system's temporary directory]
    #[arg(long, value_name = "DIRECTORY")]
    scratch: Option<PathBuf>,

    /// Index of a log entry at which the nodes panic, as their logs name it; the recovery discards its
    /// commands. Repeat the flag for several entries
    #[arg(long = "skip-entry", value_name = "INDEX")]
    skipped_entries: Vec<u64>,

    /// Perform the recovery; without this flag, the command is a dry run that reports the available
    /// and the missing data
    #[arg(long, requires = "broker_group_id")]
    execute: bool,

    /// Id of the old broker group, as printed by the dry run; required with --execute
    #[arg(long, value_name = "ID")]
    broker_group_id: Option<String>,

    /// Recover even if data is missing or corrupt, accepting the loss that the dry run reports
    #[arg(long, requires = "execute")]
    allow_data_loss: bool,
}

#[derive(Serialize)]
struct RecoveryView {
    broker_group_id: String,
    /// The surviving nodes, most up-to-date first.
    nodes: Vec<NodeView>,
    /// The index of the last entry in any data directory, backup or tiered storage that was read.
    last_index: u64,
    /// The time at which the last entry was written. Anything acknowledged later is lost.
    last_written: String,
    #[serde(flatten)]
    missing: MissingView,
    /// The entries whose commands are discarded because of `--skip-entry`.
    skipped_entries: Vec<u64>,
    /// Whether the recovery needs `--allow-data-loss`.
    is_damaged: bool,
    executed: bool,
    /// The data directory of the new broker group.
    data_dir: String,
    /// The directory to which the previous contents of `data_dir` were moved.
    replaced: Option<String>,
}

#[derive(Serialize)]
struct NodeView {
    data_dir: String,
    node_id: u64,
    first_index: u64,
    last_index: u64,
    last_term: u64,
    /// The number of unreadable entries before the last intact entry.
    gap_entries: u64,
    /// The time at which the node's last command was written.
    last_written: String,
    /// Descriptions of the corrupt parts of the node's log.
    damages: Vec<String>,
}

pub(crate) async fn run(args: RecoverArgs, output: OutputArgs) -> Result<(), Failure> {
    let survivors = args.data_dirs.iter().map(|directory| read(directory, output));
    let mut survivors = survivors.collect::<Result<Vec<_>, _>>()?;
    // Put the most up-to-date log first. As in a Raft election, `last` compares by term and then by
    // index.
    survivors.sort_by_key(|survivor| {
        (Reverse(survivor.last), may_have_lost_tail(survivor), survivor.corruptions.len())
    });
    let best = &survivors[0];
    let broker_group_id = format!("{:016x}", survivors[0].group_id);
    if let Some(other) = survivors.iter().find(|other| other.group_id != best.group_id) {
        let text = format!(
            "the data directories belong to different broker groups: {broker_group_id} and {:016x}",
            other.group_id
        );
        return Err(Failure::usage(text));
    }
    if args.execute {
        if args.broker_group_id.as_ref() != Some(&broker_group_id) {
            let text = format!(
                "--broker-group-id does not match the id of this broker group, {broker_group_id}"
            );
            return Err(Failure::usage(text));
        }
        ensure_no_member_is_running(&survivors).await?;
    }
    let stop = stop::requested()?;
    let scratch = if args.execute { None } else { Some(ScratchDir::new(args.scratch.clone())?) };
    let target = match scratch.as_ref().map(|dir| &dir.0).or(args.into.as_ref()) {
        Some(directory) => Target::empty(directory)?,
        None => Target::replacing(best)?,
    };
    let work = merge(&args, &survivors, &target, output);
    let report = recovery::until_interrupted(stop, work).await;
    let report =
        report.or_else(|failure| target.discard().map_err(Failure::from).and(Err(failure)))?;
    let mut view = RecoveryView {
        broker_group_id,
        nodes: survivors.iter().map(NodeView::from).collect(),
        last_index: report.last_index,
        last_written: output::time_ms(report.last_written_ms),
        missing: MissingView::from(&report),
        skipped_entries: args.skipped_entries.clone(),
        is_damaged: !report.is_complete() || may_have_lost_tail(best),
        executed: args.execute,
        data_dir: args.into.as_ref().unwrap_or(&best.directory).display().to_string(),
        replaced: None,
    };
    if args.execute {
        let corruption = format!("{}\n{}", view.nodes[0].damages.join("; "), view.missing.text());
        if view.is_damaged && !args.allow_data_loss {
            target.discard()?;
            let mut lines = corruption.trim().lines();
            return Err(Failure::failed(format!(
                "the data of node {} is corrupt or incomplete: {}",
                best.node_id,
                lines.next().unwrap_or_default()
            ))
            .details(lines)
            .hint(
                "another node (--data-dir), --backup or --tiered-storage-url may have the missing entries. To \
                 accept the loss, add --allow-data-loss",
            ));
        }
        let origin = format!(
            "made by `raftmq cluster recover` at {} from broker group {}, up to its entry {}\n{}{}",
            output::time(SystemTime::now()),
            view.broker_group_id,
            report.last_index,
            skipped_text(&view),
            corruption.trim_start()
        );
        view.replaced = target.commit(&report, &origin)?.map(|folder| folder.display().to_string());
    }
    let name = survivors.iter().find_map(Survivor::group_name);
    output.print(&view, |view| text(view, &args, name.as_deref().unwrap_or("NAME")))
}

async fn merge(
    args: &RecoverArgs,
    survivors: &[Survivor],
    target: &Target,
    output: OutputArgs,
) -> Result<Report, Failure> {
    name_entry_on_panic();
    let mut meter = meter(output, 0);
    let mut recovery = Recovery::default();
    let group_id = survivors[0].group_id;
    recovery.is_dry_run = !args.execute;
    recovery.skipped = args.skipped_entries.iter().copied().collect();
    survivors.iter().try_for_each(|survivor| recovery.add_survivor(survivor))?;
    let mut bytes = survivors.iter().map(|survivor| survivor.bytes).sum();
    if let Some(url) = &args.backup {
        let group_id = format!("{group_id:016x}");
        bytes += backup::add_newest(&mut recovery, url, &group_id, target, &mut meter).await?;
    }
    if let Some(url) = &args.tiered_storage_url {
        let store = backup::BackupStore::open(url)?;
        store.check_directory()?;
        recovery.add_object_store(store.objects().clone(), group_id);
    }
    recovery::run(recovery, target, &mut meter, bytes).await
}

/// Returns whether corruption may have destroyed entries after the node's last intact entry. The
/// recovery report does not list these as missing, because it ends at the last entry found.
fn may_have_lost_tail(survivor: &Survivor) -> bool {
    survivor.corruptions.iter().any(|corruption| {
        corruption.entries.is_empty() || corruption.entries.end > survivor.last.index
    })
}

fn read(directory: &Path, output: OutputArgs) -> Result<Survivor, Failure> {
    let mut progress = LogProgress::new(output, directory);
    Survivor::read(directory, |entry| progress.show(entry)).map_err(|error| {
        let exit = match error.kind() {
            std::io::ErrorKind::ResourceBusy => Exit::Unavailable,
            _ => Exit::Failed,
        };
        Failure::new(exit, format!("failed to read {}: {error}", directory.display()))
    })
}

/// Fails if a member of the old group may still be running, or has joined a recovered group. A
/// quorum that came back would continue as the old group alongside the new one.
async fn ensure_no_member_is_running(survivors: &[Survivor]) -> Result<(), Failure> {
    let members: BTreeSet<_> = survivors.iter().flat_map(|survivor| &survivor.members).collect();
    let probes = members.into_iter().map(async |(node_id, address)| {
        let objection = survivors[0].find_conflict(address).await?;
        Some(format!("node {node_id} at {address} {objection}"))
    });
    let objections: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    if objections.is_empty() {
        return Ok(());
    }
    let text = format!("recovery could split the broker group: {}", objections.join(", "));
    Err(Failure::new(Exit::Unavailable, text).hint(
        "if a quorum of the broker group can start, start it instead; otherwise stop these nodes \
         first. If the broker group has already been recovered, add this node to the new broker \
         group",
    ))
}

impl From<&Survivor> for NodeView {
    fn from(survivor: &Survivor) -> Self {
        let corruptions = survivor.corruptions.iter();
        let gaps =
            corruptions.clone().filter(|corruption| corruption.entries.start < survivor.last.index);
        Self {
            data_dir: survivor.directory.display().to_string(),
            node_id: survivor.node_id,
            first_index: survivor.first_index,
            last_index: survivor.last.index,
            last_term: survivor.last.term,
            gap_entries: gaps.map(entry_count).sum(),
            last_written: command::Header::decode(&survivor.last_commands)
                .map(|header| output::time_ms(header.time.wall_time().get()))
                .unwrap_or_default(),
            damages: corruptions.map(corruption_text).collect(),
        }
    }
}

fn entry_count(corruption: &Corruption) -> u64 {
    corruption.entries.end.saturating_sub(corruption.entries.start)
}

fn corruption_text(corruption: &Corruption) -> String {
    let Corruption { path, entries, reason, .. } = corruption;
    let entries = match entry_count(corruption) {
        0 => String::new(),
        _ => format!(" (entries {})", recovery::entries_text(&[entries.into()])),
    };
    format!("{}: {reason}{entries}", path.display())
}

fn text(view: &RecoveryView, args: &RecoverArgs, name: &str) -> String {
    let table = Table::new(&view.nodes)
        .column(">NODE", |node| node.node_id)
        .column(">FIRST", |node| node.first_index)
        .column(">LAST", |node| node.last_index)
        .column(">TERM", |node| node.last_term)
        .column(">GAPS", |node| node.gap_entries)
        .column("LAST WRITTEN", |node| &node.last_written)
        .column("DATA", |node| &node.data_dir)
        .column("DAMAGE", |node| node.damages.join("; "));
    let RecoveryView { broker_group_id, last_written, data_dir, .. } = view;
    let next = if view.executed {
        let old = view.replaced.as_ref().map(|folder| {
            format!("\nThe old data is in {folder}: delete it once the new broker group works.")
        });
        format!(
            "{data_dir} holds a new broker group.\n{}{}",
            next_steps(name, data_dir),
            old.unwrap_or_default()
        )
    } else {
        let path = |path: &PathBuf| path.display().to_string();
        let directories =
            args.data_dirs.iter().map(|directory| ("data-dir", Some(path(directory))));
        let others = [
            ("backup", args.backup.clone()),
            ("tiered-storage-url", args.tiered_storage_url.clone()),
            ("into", args.into.as_ref().map(path)),
        ];
        let options = directories
            .chain(others)
            .chain(view.skipped_entries.iter().map(|index| ("skip-entry", Some(index.to_string()))))
            .filter_map(|(name, value)| Some(format!("--{name} {}", names::shell_quote(&value?))));
        format!(
            "Writes that the broker group acknowledged after {last_written} may be missing. If the \
             quorum is permanently lost, create a new broker group in {data_dir}:\n  \
             raftmq cluster recover {} --execute --broker-group-id {broker_group_id}{}",
            options.collect::<Vec<_>>().join(" "),
            if view.is_damaged { " --allow-data-loss" } else { "" }
        )
    };
    format!(
        "broker group {broker_group_id}\n{table}\n{}{}{next}\n",
        skipped_text(view),
        view.missing.text()
    )
}

fn skipped_text(view: &RecoveryView) -> String {
    let line = |index| format!("The commands of entry {index} are discarded.\n");
    let mut text: String = view.skipped_entries.iter().map(line).collect();
    if !text.is_empty() {
        text += "Consumers receive the messages again that they finished in later entries.\n";
    }
    text
}
