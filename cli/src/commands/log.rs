//! `raftmq log`: inspects and verifies the commit log of a stopped node.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Args, Subcommand};
use raftmq_raft_store::commit_log::format::FrameKind;
use raftmq_raft_store::commit_log::inspect;
use raftmq_raft_store::commit_log::inspect::InspectedEntry;
use serde::Serialize;

use crate::exit::{Exit, Failure};
use crate::output;
use crate::output::{Format, OutputArgs};
use crate::progress::LogProgress;

const AFTER_HELP: &str = "\
Examples:
  raftmq log inspect --data-dir ./data/node-1
  raftmq log inspect --data-dir ./data/node-1 --output json | jq '.entries[-3:]'
  raftmq log verify --data-dir ./data/node-1

The exit code is 1 if entries are corrupt or missing. Corruption at the end of the last segment is
a torn write, which the node truncates at startup. The node repairs any other corruption from the
other nodes of its broker group. The command fails while the node is running.";

/// The size of the output buffer. Output is streamed, because a log can have more entries than fit
/// in memory.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;
const JSON_BEGIN: &str = "{\"entries\":[";
const HEADINGS: &str = "       INDEX    TERM  KIND            BYTES  CRC32C        OFFSET  FILE\n";

/// Inspect the commit log of a stopped node.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct LogArgs {
    #[command(subcommand)]
    command: LogCommand,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum LogCommand {
    /// List every log entry with its file location and checksum; read-only
    Inspect {
        /// The node's data directory
        #[arg(long, value_name = "DIRECTORY")]
        data_dir: PathBuf,
    },
    /// Verify the checksum of every log entry; read-only
    Verify {
        /// The node's data directory
        #[arg(long, value_name = "DIRECTORY")]
        data_dir: PathBuf,
    },
}

#[derive(Default, Serialize)]
struct VerifiedView {
    entries: u64,
    body_bytes: u64,
    damages: Vec<CorruptionView>,
}

#[derive(Serialize)]
struct EntryView {
    index: u64,
    term: u64,
    kind: &'static str,
    body_bytes: u64,
    crc32c: u32,
    file: String,
    offset: u64,
}

#[derive(Serialize)]
struct CorruptionView {
    file: String,
    offset: u64,
    corrupt_bytes: u64,
    what: String,
}

impl From<InspectedEntry> for EntryView {
    fn from(entry: InspectedEntry) -> Self {
        Self {
            index: entry.index,
            term: entry.term,
            kind: match entry.kind {
                FrameKind::Blank => "blank",
                FrameKind::Normal => "commands",
                FrameKind::Membership => "membership",
                FrameKind::Placeholder => "placeholder",
            },
            body_bytes: entry.body.len() as u64,
            crc32c: entry.crc32c,
            file: entry.path.display().to_string(),
            offset: entry.offset,
        }
    }
}

pub fn run(args: LogArgs) -> Result<(), Failure> {
    match args.command {
        LogCommand::Inspect { data_dir } => {
            let format = args.output.output;
            let mut is_empty = true;
            let mut text = String::new();
            let mut printed = Ok(());
            let corruptions = read(&data_dir, |entry| {
                if printed.is_err() {
                    return;
                }
                printed = entry_text(format, is_empty, &entry.into()).and_then(|entry| {
                    text.push_str(&entry);
                    if text.len() < OUTPUT_BUFFER_BYTES {
                        Ok(())
                    } else {
                        output::print(&std::mem::take(&mut text))
                    }
                });
                is_empty = false;
            })?;
            printed?;
            text.push_str(&end_text(format, is_empty, &corruptions)?);
            output::print(&text)?;
            fail_if_corrupt(&corruptions)
        }
        LogCommand::Verify { data_dir } => {
            let mut view = VerifiedView::default();
            let mut progress = LogProgress::new(args.output, &data_dir);
            view.damages = read(&data_dir, |entry| {
                view.entries += 1;
                view.body_bytes += entry.body.len() as u64;
                progress.show(&entry);
            })?;
            drop(progress);
            args.output.print(&view, |view| {
                let entries = output::counted(view.entries, "entry", "entries");
                format!("{entries}, {}", output::bytes(view.body_bytes))
            })?;
            fail_if_corrupt(&view.damages)
        }
    }
}

fn read(
    data_dir: &Path,
    visit: impl FnMut(InspectedEntry),
) -> Result<Vec<CorruptionView>, Failure> {
    let unreadable = |error: io::Error| {
        let text = format!("failed to read the log in {}: {error}", data_dir.display());
        match error.kind() {
            // A common mistake is to pass the directory of `raftmq dev`, which contains one
            // directory per node.
            io::ErrorKind::NotFound => {
                Failure::failed(text).hint("pass the directory of one node, such as ./data/node-1")
            }
            _ => Failure::failed(text),
        }
    };
    // A running node holds this lock. Holding it here keeps the node from starting during the scan.
    let lock = fs::File::open(data_dir.join("lock"));
    if lock.as_ref().is_ok_and(|lock| lock.try_lock_shared().is_err()) {
        let text = format!("a node is running in {}", data_dir.display());
        return Err(Failure::new(Exit::Unavailable, text).hint("stop the node first"));
    }
    let corruptions = inspect::inspect(&data_dir.join("log"), visit).map_err(unreadable)?;
    let view = |corruption: inspect::Corruption| CorruptionView {
        file: corruption.path.display().to_string(),
        offset: corruption.offset,
        corrupt_bytes: corruption.corrupt_bytes,
        what: corruption.reason,
    };
    Ok(corruptions.into_iter().map(view).collect())
}

fn fail_if_corrupt(corruptions: &[CorruptionView]) -> Result<(), Failure> {
    if corruptions.is_empty() {
        return Ok(());
    }
    let mut lines = corruptions.iter().map(|corruption| match corruption.corrupt_bytes {
        0 => format!("{}: {}", corruption.file, corruption.what),
        bytes => format!(
            "{} has {} from offset {}: {}",
            corruption.file,
            output::plural(bytes, "corrupt byte"),
            corruption.offset,
            corruption.what
        ),
    });
    Err(Failure::failed(lines.next().unwrap_or_default()).details(lines))
}

/// Formats an entry, preceded by the header (for the first entry) or the separator.
fn entry_text(format: Format, is_first: bool, entry: &EntryView) -> Result<String, Failure> {
    let prefix = match (format, is_first) {
        (Format::Json, true) => JSON_BEGIN,
        (Format::Json, false) => ",",
        (Format::Text, true) => HEADINGS,
        (Format::Text, false) => "",
    };
    let text = match format {
        Format::Json => serde_json::to_string(entry).map_err(Failure::failed)?,
        Format::Text => {
            let EntryView { index, term, kind, body_bytes, crc32c, file, offset } = entry;
            format!(
                "{index:>12}  {term:>6}  {kind:<10}  {body_bytes:>9}  {crc32c:08x}  {offset:>10}  {file}\n"
            )
        }
    };
    Ok(format!("{prefix}{text}"))
}

/// Returns the output that follows the last entry.
fn end_text(
    format: Format,
    is_empty: bool,
    corruptions: &[CorruptionView],
) -> Result<String, Failure> {
    Ok(match format {
        Format::Json => {
            let damages = serde_json::to_string(corruptions).map_err(Failure::failed)?;
            format!("{}],\"damages\":{damages}}}\n", if is_empty { JSON_BEGIN } else { "" })
        }
        Format::Text if is_empty => "the log is empty\n".to_owned(),
        Format::Text => String::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streamed_entries_form_one_json_document() {
        let entry = |index| EntryView {
            index,
            term: 1,
            kind: "blank",
            body_bytes: 0,
            crc32c: 7,
            file: "0.log".to_owned(),
            offset: 64,
        };
        let printed = |count: u64| {
            let entries =
                (0..count).map(|index| entry_text(Format::Json, index == 0, &entry(index)));
            let entries: String = entries.map(Result::unwrap).collect();
            let text = entries + &end_text(Format::Json, count == 0, &[]).unwrap();
            serde_json::from_str::<serde_json::Value>(&text).unwrap()
        };
        for count in 0..3 {
            let document = printed(count);
            assert_eq!(document["entries"].as_array().unwrap().len() as u64, count);
            assert_eq!(document["damages"], serde_json::json!([]));
        }
        let line = entry_text(Format::Text, false, &entry(5)).unwrap();
        assert_eq!(line.find("0.log"), HEADINGS.find("FILE"));
    }
}
