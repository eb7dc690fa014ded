//! `raftmq backup`: creates, lists, verifies, prunes and restores backups.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use raftmq_ops::backup::recovery::{MissingView, ScratchDir, until_interrupted};
use raftmq_ops::backup::{
    self, BackupSet, BackupStore, KeepRules, Manifest, PrunePlan, RestorePlan,
};
use raftmq_raft_store::offline::{Recovery, Report};
use serde::Serialize;

use super::AdminArgs;
use super::recovery::{self, next_steps};
use crate::config::units::RateSetting;
use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::output::{COMMON_OPTIONS, OutputArgs, Table};
use crate::{output, parse, stop};

const AFTER_HELP: &str = "\
Examples:
  raftmq backup create /backups
  raftmq backup create s3://bucket/raftmq --bytes-per-second 20MiB
  raftmq backup list /backups
  raftmq backup verify /backups
  raftmq backup prune /backups --keep-last 7 --keep-within 30d --execute
  raftmq backup restore /backups --data-dir ./restored
  raftmq backup restore /backups --data-dir ./restored --until 2026-01-31T10:00:00Z

`create` makes a set, with one backup of each broker group. Later sets in a location are incremental.
A restore creates a new broker group with one node, to which you add the others; select the broker
group with --broker-group if the location has several. See docs/guides/backup.md.";

/// Back up a running cluster, and verify, prune or restore backups.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
    /// Maximum copy rate, as a size per second such as 10MiB; 0 means no limit
    #[arg(long, global = true, default_value = "0", value_name = "SIZE", help_heading = COMMON_OPTIONS)]
    bytes_per_second: RateSetting,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The location of the backups.
#[derive(Args)]
struct BackupLocation {
    /// Backup location: a directory, or a URL such as s3://bucket/folder
    place: String,
}

#[derive(Args)]
struct BackupSelection {
    /// Name of the backup or set, as shown by `backup list` [default: the newest complete set]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
}

#[derive(Args)]
#[group(required = true, multiple = true)]
struct KeepArgs {
    /// Keep this many of the newest sets, and of the newest backups of each broker group
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Keep the backups that began within this time, such as 30d
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    keep_within: Option<Duration>,
}

#[derive(Subcommand)]
enum BackupCommand {
    /// Back up all broker groups as one set, reading from a follower if one is reachable
    Create {
        #[command(flatten)]
        location: BackupLocation,
        /// Omit old messages that are in tiered storage; a restored broker group then depends on
        /// the original broker group's objects
        #[arg(long)]
        skip_tiered: bool,
    },
    /// List all backups, oldest first
    List {
        #[command(flatten)]
        location: BackupLocation,
    },
    /// Verify the newest complete set by rebuilding its state in a temporary directory
    Verify {
        #[command(flatten)]
        location: BackupLocation,
        #[command(flatten)]
        selection: BackupSelection,
        /// Working directory; needs free space for twice the state store [default: the system's
        /// temporary directory]
        #[arg(long, value_name = "DIRECTORY")]
        scratch: Option<PathBuf>,
        /// For a backup made with --skip-tiered: check that the old messages exist in this tiered
        /// storage (tiered_storage_url) [default: only count their objects]
        #[arg(long, value_name = "LOCATION")]
        tiered_storage_url: Option<String>,
    },
    /// Delete the backups that no --keep option selects, but never the newest of a broker group.
    /// Asks for confirmation
    Prune {
        #[command(flatten)]
        location: BackupLocation,
        #[command(flatten)]
        keep: KeepArgs,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Restore a backup into an empty data directory, for the first node of a new broker group
    Restore {
        #[command(flatten)]
        location: BackupLocation,
        #[command(flatten)]
        selection: BackupSelection,
        /// Data directory of the new node; created if it is missing
        #[arg(long, value_name = "DIRECTORY")]
        data_dir: PathBuf,
        /// Restore the broker group to this time, such as '2026-01-31 10:00' (local time) or 2h
        /// (two hours ago) [default: the end of the backup]
        #[arg(long, value_parser = parse::past_time, value_name = "TIME")]
        until: Option<SystemTime>,
        /// Tiered storage (tiered_storage_url) of the backed-up broker group; data that the backup lacks is
        /// restored from there, including later messages
        #[arg(long, value_name = "LOCATION")]
        tiered_storage_url: Option<String>,
        /// Restore a corrupt backup, skipping the log entries that cannot be read
        #[arg(long)]
        allow_data_loss: bool,
    },
}

impl BackupArgs {
    /// Returns whether the subcommand connects to a broker.
    pub fn connects(&self) -> bool {
        matches!(self.command, BackupCommand::Create { .. })
    }
}

pub(crate) async fn run(args: BackupArgs) -> Result<(), Failure> {
    let output = args.output;
    recovery::name_entry_on_panic();
    let meter = || recovery::meter(output, args.bytes_per_second.0);
    let broker_group = args.admin.broker_group.as_deref();
    match args.command {
        BackupCommand::Create { location, skip_tiered } => {
            let store = BackupStore::open(&location.place)?;
            let report = |backup: &Manifest| {
                output.report(&BackupView::new(backup, backup.set.first().cloned()), |view| {
                    let BackupView { name, broker_group, last_index, .. } = view;
                    format!(
                        "{name}: backed up broker group {broker_group} up to entry {last_index}"
                    )
                })
            };
            Box::pin(backup::create(&args.admin.admin(), &store, skip_tiered, &meter, report)).await
        }
        BackupCommand::List { location } => {
            let all = backup::list(&BackupStore::open(&location.place)?).await?;
            let backups: Vec<_> = (all.iter())
                .filter(|backup| broker_group.is_none_or(|key| backup.belongs_to(key)))
                .map(|backup| {
                    BackupView::new(backup, BackupSet::of(backup, &all).map(|set| set.name()))
                })
                .collect();
            output.print(&backups[..], text)
        }
        BackupCommand::Verify { location, selection, scratch, tiered_storage_url } => {
            let store = BackupStore::open(&location.place)?;
            let tier = tiered_storage_url.as_deref().map(BackupStore::open).transpose()?;
            let name = selection.backup.as_deref();
            let all = backup::list(&store).await?;
            for backups in backup::list_for_verify(&all, name, broker_group)? {
                let verify = async {
                    let plan = RestorePlan::new(&backups, u64::MAX)?;
                    let scratch = ScratchDir::new(scratch.clone())?;
                    plan.verify(&store, tier.as_ref(), &scratch.0, meter()).await
                };
                let subject = backups.last().map_or_else(String::new, Manifest::name);
                let report = until_interrupted(stop::requested()?, verify)
                    .await
                    .map_err(|failure| failure.about(&subject))?;
                let count = report.objects.len();
                let view = VerifiedView {
                    restored: RestoredView::new(&all, &backups, &report, None),
                    tiered_objects: count,
                    unchecked_objects: if tier.is_some() { 0 } else { count },
                };
                output.report(&view, VerifiedView::text)?;
            }
            Ok(())
        }
        BackupCommand::Prune { location, keep, confirm } => {
            let since = |age: Duration| parse::now_ms().saturating_sub(age.as_millis() as u64);
            let rules = KeepRules {
                count: keep.keep_last.unwrap_or(1) as usize,
                since_ms: keep.keep_within.map_or(u64::MAX, since),
                broker_group,
            };
            Box::pin(prune(&BackupStore::open(&location.place)?, &rules, confirm, output)).await
        }
        BackupCommand::Restore {
            location,
            selection,
            data_dir,
            until,
            tiered_storage_url,
            allow_data_loss,
        } => {
            let store = BackupStore::open(&location.place)?;
            let all = backup::list(&store).await?;
            let name = selection.backup.as_deref();
            let backups = backup::list_for_restore(&all, name, broker_group, until.is_none())?;
            let until_ms = until.map(parse::unix_time_ms).transpose()?.unwrap_or(u64::MAX);
            let plan = RestorePlan::new(&backups, until_ms)?;
            let mut recovery = Recovery::default();
            if let (Some(url), Some(backup)) = (tiered_storage_url, backups.last()) {
                let group_id =
                    u64::from_str_radix(&backup.broker_group_id, 16).map_err(Failure::failed)?;
                recovery.add_object_store(BackupStore::open(&url)?.objects().clone(), group_id);
            }
            let report =
                plan.restore(&store, recovery, &data_dir, allow_data_loss, meter()).await?;
            // The state at a point in time is not a part of any set.
            let all = if until.is_none() { &all[..] } else { &[] };
            output.print(&RestoredView::new(all, &backups, &report, Some(data_dir)), |view| {
                let directory = view.data_dir.as_deref().unwrap_or_default();
                format!(
                    "{}{directory} contains broker group {} as it was at {}\n{}{}",
                    view.missing.text(),
                    view.broker_group,
                    view.last_written,
                    view.set_text(),
                    next_steps(&view.broker_group, directory)
                )
            })
        }
    }
}

async fn prune(
    store: &BackupStore,
    rules: &KeepRules<'_>,
    confirm: ConfirmArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let preview = PrunePlan::preview(store, rules).await?;
    if !confirm.execute {
        confirm.confirm(output, &preview, prune_text, "Delete them permanently?")?;
    }
    output.print(&preview.execute(store, rules, stop::requested()?).await?, prune_text)
}

fn prune_text(plan: &PrunePlan) -> String {
    let verb = if plan.executed { "deleted" } else { "would delete" };
    format!(
        "{}total: {verb} {} ({}) and {}, keeping {}",
        output::lines(plan.deleted.iter().map(|name| format!("{verb} {name}"))),
        output::plural(plan.deleted.len(), "backup"),
        output::bytes(plan.freed_bytes),
        output::plural(plan.unused_files.len(), "unused file"),
        output::plural(plan.kept.len(), "backup")
    )
}

#[derive(Serialize)]
struct BackupView {
    name: String,
    /// The name of the complete set that the backup belongs to.
    set: Option<String>,
    cluster: String,
    broker_group: String,
    broker_group_id: String,
    node_id: u64,
    begun: String,
    /// The time of the last write that the backup contains, by the leader's clock.
    last_written: String,
    last_index: u64,
    /// The total size of the backup's files, most of which may be shared with other backups.
    bytes: u64,
}

impl BackupView {
    fn new(backup: &Manifest, set: Option<String>) -> Self {
        let last = backup.last();
        Self {
            name: backup.name(),
            set,
            begun: output::time_ms(backup.begun_ms),
            last_written: output::time_ms(last.last_written_ms),
            last_index: last.last_index,
            bytes: backup.bytes(),
            cluster: backup.cluster.clone(),
            broker_group: backup.broker_group.clone(),
            broker_group_id: backup.broker_group_id.clone(),
            node_id: backup.node_id,
        }
    }
}

#[derive(Serialize)]
struct RestoredView {
    backup: String,
    /// The name of the complete set that the backup belongs to.
    set: Option<String>,
    /// The broker group with the newest catalog, if the set has several.
    newest_catalog: Option<String>,
    broker_group: String,
    last_index: u64,
    last_written: String,
    data_dir: Option<String>,
    #[serde(flatten)]
    missing: MissingView,
}

impl RestoredView {
    fn new(
        all: &[Manifest],
        backups: &[Manifest],
        restored: &Report,
        data_dir: Option<PathBuf>,
    ) -> Self {
        let set = backups.last().and_then(|backup| BackupSet::of(backup, all));
        Self {
            set: set.as_ref().map(BackupSet::name),
            newest_catalog: set.as_ref().and_then(BackupSet::newest_catalog),
            backup: backups.last().map_or_else(String::new, Manifest::name),
            broker_group: backups
                .last()
                .map(|backup| backup.broker_group.clone())
                .unwrap_or_default(),
            last_index: restored.last_index,
            last_written: output::time_ms(restored.last_written_ms),
            data_dir: data_dir.map(|directory| directory.display().to_string()),
            missing: restored.into(),
        }
    }

    fn set_text(&self) -> String {
        match (&self.set, &self.newest_catalog) {
            (Some(set), Some(newest)) => format!(
                "It is a part of the set {set}. If you restore the whole cluster, promote \
                 {newest}, which has the newest catalog.\n"
            ),
            (Some(_), None) => String::new(),
            (None, _) => "It is not a part of a complete set, so messages that moved between \
                          broker groups may be missing.\n"
                .to_owned(),
        }
    }
}

#[derive(Serialize)]
struct VerifiedView {
    #[serde(flatten)]
    restored: RestoredView,
    /// The number of tiered storage objects that the backup depends on but does not contain.
    tiered_objects: usize,
    unchecked_objects: usize,
}

impl VerifiedView {
    fn text(&self) -> String {
        let objects = match (self.tiered_objects, self.unchecked_objects) {
            (0, _) => String::new(),
            (count, 0) => format!("\nAll {count} objects with its old messages are present."),
            (_, count) => format!(
                "\nIts old messages are stored in {count} objects of tiered storage, which were \
                 not checked: add --tiered-storage-url LOCATION."
            ),
        };
        let RestoredView { backup, last_index, .. } = &self.restored;
        format!("{backup} is intact, up to entry {last_index}{objects}")
    }
}

fn text(backups: &[BackupView]) -> String {
    // The table numbers the sets, because a second name would make its rows too long.
    let sets: std::collections::BTreeSet<_> =
        backups.iter().flat_map(|backup| &backup.set).collect();
    let number = |backup: &BackupView| {
        let position = sets.iter().position(|set| Some(*set) == backup.set.as_ref());
        position.map_or("-".to_owned(), |position| (position + 1).to_string())
    };
    Table::new(backups)
        .column("NAME", |backup| &backup.name)
        .column("SET", number)
        .column("BROKER GROUP ID", |backup| &backup.broker_group_id)
        .column("LAST WRITTEN", |backup| &backup.last_written)
        .column(">SIZE", |backup| output::bytes(backup.bytes))
        .text_or("there are no backups")
}
