//! Runs an offline recovery, which builds a new broker group from a backup or from stopped nodes,
//! and describes its result, for `backup restore`, `backup verify` and `cluster recover`.

use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_proto::raftmq::LossRecord;
use raftmq_raft_store::offline::{Recovery, Report, Target};
use raftmq_state::Applier;
use serde::Serialize;

use super::meter::{Progress, TransferMeter};
use crate::text::Table;
use crate::{Exit, Failure};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of ranges in text output. JSON output lists all of them.
const RANGES_SHOWN_MAX: usize = 10;

/// Builds the new broker group in `target` and reports to `meter`. `total_bytes` is the estimated
/// size of the backup or node data that `recovery` reads.
pub async fn run(
    recovery: Recovery,
    target: &Target,
    meter: &mut TransferMeter,
    total_bytes: u64,
) -> Result<Report, Failure> {
    let bytes_read = recovery.bytes_read.clone();
    let mut running = Box::pin(recovery.run(target, Applier::for_recovery()));
    loop {
        tokio::select! {
            report = &mut running => return report.map_err(Failure::failed),
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                let bytes = bytes_read.load(Ordering::Relaxed);
                (meter.on_progress)(Progress { bytes, total_bytes, bytes_per_second: None });
            }
        }
    }
}

/// Runs `work` until it completes, or until `stop` resolves. That drops `work`, so that its
/// destructors delete its temporary files.
pub async fn until_interrupted<T>(
    stop: impl Future<Output = ()>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        result = Box::pin(work) => result,
        () = stop => Err(Failure::new(Exit::Unavailable, "interrupted before completion")),
    }
}

/// A private temporary directory for a dry run. It is deleted when this value is dropped.
pub struct ScratchDir(pub PathBuf);

impl ScratchDir {
    /// Creates the directory in `parent`, or in the system's temporary directory.
    pub fn new(parent: Option<PathBuf>) -> Result<Self, Failure> {
        let name = format!("raftmq-verify-{}", std::process::id());
        let directory = parent.unwrap_or_else(std::env::temp_dir).join(name);
        // Other users can read the parent directory, and the recovered data includes secret keys.
        DirBuilder::new().mode(0o700).create(&directory).map_err(|error| {
            let failure =
                Failure::failed(format!("failed to create {}: {error}", directory.display()));
            match error.kind() {
                // An earlier command had the same process id, which is common in containers.
                ErrorKind::AlreadyExists => {
                    failure.hint("a killed command left this directory behind; delete it")
                }
                _ => failure,
            }
        })?;
        Ok(Self(directory))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "failed to delete a temporary directory");
        }
    }
}

/// An inclusive range of log entries.
#[derive(Serialize)]
pub struct EntriesView {
    first_index: u64,
    last_index: u64,
}

impl From<&Range<u64>> for EntriesView {
    fn from(entries: &Range<u64>) -> Self {
        Self { first_index: entries.start, last_index: entries.end - 1 }
    }
}

/// Formats `ranges` as a list, for example `7, 12-19`.
pub fn entries_text(ranges: &[EntriesView]) -> String {
    let shown = ranges.iter().take(RANGES_SHOWN_MAX).map(|range| {
        if range.first_index == range.last_index {
            range.first_index.to_string()
        } else {
            format!("{}-{}", range.first_index, range.last_index)
        }
    });
    let more = (ranges.len() > RANGES_SHOWN_MAX)
        .then(|| format!("and {} more ranges", ranges.len() - RANGES_SHOWN_MAX));
    shown.chain(more).collect::<Vec<_>>().join(", ")
}

/// Lost messages of one queue that have consecutive offsets or no offset.
#[derive(Serialize)]
pub struct LossView {
    topic: String,
    lite_topic: Option<String>,
    queue_id: u32,
    /// `None` for delayed and half messages, which had no offset yet.
    first_offset: Option<u64>,
    count: u64,
}

impl From<&LossRecord> for LossView {
    fn from(record: &LossRecord) -> Self {
        let LossRecord { topic, lite_topic, queue_id, first_offset, count, .. } = record.clone();
        let lite_topic = Some(lite_topic).filter(|name| !name.is_empty());
        Self { topic, lite_topic, queue_id, first_offset, count }
    }
}

/// Returns a table with one row for each of `losses`.
pub fn losses_table(losses: &[LossView]) -> Table<'_, LossView> {
    Table::new(losses)
        .column("TOPIC", |loss| &loss.topic)
        .column("QUEUE", |loss| loss.lite_topic.clone().unwrap_or(loss.queue_id.to_string()))
        .column("OFFSETS", |loss| match (loss.first_offset, loss.count) {
            (None, _) => "none yet (delayed or half)".to_owned(),
            (Some(first), 1) => first.to_string(),
            (Some(first), count) => format!("{first}-{}", first + count - 1),
        })
        .column(">LOST MESSAGES", |loss| loss.count)
}

/// The data of which a recovery found no intact copy.
#[derive(Default, Serialize)]
pub struct MissingView {
    missing_entries: Vec<EntriesView>,
    /// Missing entries that no surviving copy of the state machine had applied, so that it is
    /// unknown which messages they held.
    unknown_entries: Vec<EntriesView>,
    lost_messages: Vec<LossView>,
}

impl From<&Report> for MissingView {
    fn from(report: &Report) -> Self {
        let mut missing = [&report.missing[..], &report.unapplied].concat();
        missing.sort_by_key(|entries| entries.start);
        missing.dedup_by(|later, earlier| later.end <= earlier.end);
        Self {
            missing_entries: missing.iter().map(EntriesView::from).collect(),
            unknown_entries: report.unapplied.iter().map(EntriesView::from).collect(),
            lost_messages: report.losses.iter().map(LossView::from).collect(),
        }
    }
}

impl MissingView {
    /// Returns a newline-terminated description, or an empty string if no entry is missing.
    pub fn text(&self) -> String {
        if self.missing_entries.is_empty() {
            return String::new();
        }
        let mut text = format!(
            "No source has these log entries intact: {}.\n",
            entries_text(&self.missing_entries)
        );
        if !self.lost_messages.is_empty() {
            text += &losses_table(&self.lost_messages).to_string();
        }
        if !self.unknown_entries.is_empty() {
            text += &format!(
                "The content of these entries is unknown: {}. Later messages may get different \
                 offsets, and messages consumed after that point are delivered again.\n",
                entries_text(&self.unknown_entries)
            );
        }
        text
    }
}
