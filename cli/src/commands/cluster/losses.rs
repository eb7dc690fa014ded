//! `raftmq cluster losses` and `raftmq cluster accept-loss`: list log entries that have no intact
//! copy, and accept their loss, which drops the messages in them.

use clap::Args;
use raftmq_client::Admin;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{AcceptLossRequest, IndexRange, ListLossesRequest, ListLossesResponse};
use serde::Serialize;

use crate::backup::recovery;
use crate::backup::recovery::{EntriesView, LossView};
use crate::exit::Failure;
use crate::output::OutputArgs;

#[derive(Args)]
pub struct AcceptLossArgs {
    /// Log indexes or ranges as listed by `raftmq cluster losses`, such as 412 or 500-730
    #[arg(required = true, value_parser = parse_range, value_name = "ENTRIES")]
    ranges: Vec<IndexRange>,
}

fn parse_range(text: &str) -> Result<IndexRange, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first_index), Ok(last)) if first_index <= last => {
            Ok(IndexRange { first_index, next_index: last.saturating_add(1) })
        }
        _ => Err("expected a log index or an ascending range, such as 412 or 500-730".to_owned()),
    }
}

#[derive(Serialize)]
struct LossesView {
    /// Entries that are missing from every node and from the object store, and whose loss has not
    /// been accepted.
    unavailable_entries: Vec<EntriesView>,
    accepted: Vec<LossView>,
    lost_messages: u64,
}

pub async fn list(admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    print(&admin.call(ListLossesRequest {}, AdminClient::list_losses).await?, admin, output)
}

pub async fn accept(
    args: AcceptLossArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = AcceptLossRequest { ranges: args.ranges };
    print(&admin.call(request, AdminClient::accept_loss).await?, admin, output)
}

fn print(losses: &ListLossesResponse, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let entries = |range: &IndexRange| EntriesView::from(&(range.first_index..range.next_index));
    let view = LossesView {
        unavailable_entries: losses.unavailable.iter().map(entries).collect(),
        accepted: losses.accepted.iter().map(LossView::from).collect(),
        lost_messages: losses.lost_messages,
    };
    output.print(&view, |view| {
        let accepted = recovery::losses_table(&view.accepted)
            .text_or("no accepted loss has removed a message");
        if view.unavailable_entries.is_empty() {
            return accepted;
        }
        let argument =
            |range: &IndexRange| format!("{}-{}", range.first_index, range.next_index - 1);
        format!(
            "{}\nNo node or object store has an intact copy of these log entries: {}. If no copy \
             can be restored, remove their messages permanently:\n  \
             raftmq cluster accept-loss {}{}",
            accepted.trim_end(),
            recovery::entries_text(&view.unavailable_entries),
            losses.unavailable.iter().map(argument).collect::<Vec<_>>().join(" "),
            admin.broker_group().map(|name| format!(" --broker-group {name}")).unwrap_or_default()
        )
    })
}
