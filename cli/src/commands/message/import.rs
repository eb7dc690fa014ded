//! `raftmq message import`: sends the messages of a file in the format of `message export`.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;

use clap::Args;
use raftmq_ops::message_file::import::{Import, Options};
use serde_json::json;

use crate::commands::AdminArgs;
use crate::exit::Failure;
use crate::logging;
use crate::output::{self, OutputArgs};
use crate::progress::Progress;

#[derive(Args)]
pub struct ImportArgs {
    /// File with one message on each line, or - for standard input
    file: PathBuf,

    /// Send all messages to this topic [default: the topic on each line]
    #[arg(long)]
    topic: Option<String>,

    /// Keep the message ids, so that a topic drops the messages that it has recently stored
    /// [default: new ids]
    #[arg(long)]
    keep_ids: bool,

    /// Start at this line, to continue after an error
    #[arg(long, default_value_t = 1, value_name = "LINE")]
    from_line: u64,

    /// Only check the file
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(args: ImportArgs, output: OutputArgs) -> Result<(), Failure> {
    let is_stdin = args.file.as_os_str() == "-";
    let source =
        if is_stdin { "standard input".to_owned() } else { args.file.display().to_string() };
    let open = || {
        let input: io::Result<Box<dyn BufRead>> = if is_stdin {
            raftmq_text::decode(io::stdin().lock())
        } else {
            File::open(&args.file).map(BufReader::new).and_then(raftmq_text::decode)
        };
        input.map_err(|error| Failure::usage(format!("failed to read {source}: {error}")))
    };
    let ImportArgs { topic, keep_ids, from_line, .. } = &args;
    let options = Options {
        source: &source,
        topic: topic.as_deref(),
        keep_ids: *keep_ids,
        from_line: *from_line,
    };
    let mut progress = Progress::new(output, 0);
    // A file is checked first, so that a mistake in it sends nothing. A pipe can be read only once.
    let mut total = 0;
    if args.dry_run || !is_stdin && args.file.is_file() {
        total = options.check(open()?, |count| progress.show(0, &format!("{count} checked")))?;
    }
    if args.dry_run {
        drop(progress);
        let summary = json!({ "message_count": total, "sent": false });
        return output
            .print(&summary, |_| format!("{source} has {}", output::plural(total, "message")));
    }
    let mut import = Import::new(args.admin.admin(), options, open()?);
    while import.send_batch().await? {
        progress.set_total(total.max(import.count));
        progress.show(import.count, &format!("{} sent", import.count));
    }
    drop(progress);
    if import.expired_count > 0 {
        let expired = output::plural(import.expired_count, "message");
        logging::print(&format!(
            "warning: {expired} will not be delivered, because expires_at_ms is over\n"
        ));
    }
    let summary = json!({ "message_count": import.count, "sent": true });
    output.print(&summary, |_| format!("sent {}", output::plural(import.count, "message")))
}
