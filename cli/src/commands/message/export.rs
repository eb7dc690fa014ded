//! `raftmq message export`: writes the messages of a topic as JSON Lines.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use clap::Args;
use raftmq_ops::message_file::export::Export;
use raftmq_proto::raftmq::{ExportMessagesRequest, Scan};
use serde_json::json;

use crate::commands::AdminArgs;
use crate::exit::Failure;
use crate::output::{self, OutputArgs};
use crate::progress::Progress;
use crate::{logging, parse};

#[derive(Args)]
pub struct ExportArgs {
    /// Topic to read; %DLQ%<group> holds the dead letters of a consumer group
    topic: String,

    /// New file to write [default: standard output]
    #[arg(long, short, value_name = "FILE")]
    file: Option<PathBuf>,

    /// Only messages stored at or after this time: '2026-01-31 10:00' (local time) or 10m (ten
    /// minutes ago)
    #[arg(long, value_parser = parse::past_time_ms, value_name = "TIME")]
    from: Option<u64>,

    /// Only messages stored before this time [default: the start of the export]
    #[arg(long, value_parser = parse::past_time_ms, value_name = "TIME")]
    to: Option<u64>,

    /// Only messages with one of these tags, such as 'a || b'
    #[arg(long, default_value = "", value_name = "TAGS", hide_default_value = true)]
    filter: String,

    /// Only messages that match this SQL92 filter
    #[arg(long, default_value = "", value_name = "EXPRESSION", hide_default_value = true)]
    sql: String,

    /// Lite topic to read, for topics of type lite
    #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
    lite_topic: String,

    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(args: ExportArgs, output: OutputArgs) -> Result<(), Failure> {
    let (from_ms, to_ms) = parse::time_range(args.from, args.to)?;
    let scan = Scan { from_ms, to_ms, tags: args.filter, sql: args.sql, ..Scan::default() };
    let request =
        ExportMessagesRequest { topic: args.topic, lite_topic: args.lite_topic, scan: Some(scan) };
    let mut export = Export::new(args.admin.admin(), request);
    let path = args.file.filter(|path| path.as_os_str() != "-");
    let name = path.as_deref().unwrap_or("".as_ref()).display();
    let unwritable = |error| Failure::failed(format!("failed to write {name}: {error}"));
    // A rejected export leaves no file.
    let mut page = export.next_page().await?;
    let create = |path| File::options().write(true).create_new(true).mode(0o600).open(path);
    let mut file = path.as_ref().map(create).transpose().map_err(unwritable)?;
    let mut progress = Progress::new(output, 0);
    while let Some(lines) = page {
        match &mut file {
            Some(file) => file.write_all(lines.as_bytes()).map_err(unwritable)?,
            None => output::print(&lines)?,
        }
        progress.set_total(export.scanned_count + export.remaining_count);
        progress.show(export.scanned_count, &output::plural(export.count, "message"));
        page = export.next_page().await.map_err(|failure| {
            failure
                .details([format!("  the export is incomplete; it has {} messages", export.count)])
        })?;
    }
    drop(progress);
    if export.deleted_count > 0 {
        let deleted = output::plural(export.deleted_count, "message");
        logging::print(&format!(
            "warning: {deleted} left the topic before the export reached them\n"
        ));
    }
    let Some(file) = file else { return Ok(()) };
    file.sync_all().map_err(unwritable)?;
    let summary = json!({ "file": name.to_string(), "message_count": export.count });
    output
        .print(&summary, |_| format!("wrote {} to {name}", output::plural(export.count, "message")))
}
