//! `raftmq cluster losses` and `raftmq cluster accept-loss`: list log entries that have no intact
//! copy, and accept their loss, which drops the messages in them.

use clap::Args;
use raftmq_client::Admin;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{AcceptLossRequest, IndexRange, ListLossesRequest, ListLossesResponse};
use serde::Serialize;
use serde_json::json;

use crate::backup::recovery;
use crate::backup::recovery::{EntriesView, LossView};
use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::output::OutputArgs;

#[derive(Args)]
pub struct AcceptLossArgs {
    /// Log indexes or ranges as listed by `raftmq cluster losses`, such as 412 or 500-730
    #[arg(required = true, value_parser = parse_range, value_name = "ENTRIES")]
    ranges: Vec<IndexRange>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

fn parse_range(text: &str) -> Result<IndexRange, Failure> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first_index), Ok(last)) if first_index <= last => {
            Ok(IndexRange { first_index, next_index: last.saturating_add(1) })
        }
        _ => Err(Failure::usage(
            "expected a log index or an ascending range, such as 412 or 500-730",
        )),
    }
}

#[derive(Serialize)]
struct LossesView {
    broker_group: String,
    /// Entries that are missing from every node and from the object store, and whose loss has not
    /// been accepted.
    unavailable_entries: Vec<EntriesView>,
    accepted: Vec<LossView>,
    lost_messages: u64,
}

pub async fn list(admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let listed = admin.call(ListLossesRequest {}, AdminClient::list_losses).await?;
    for losses in &listed.broker_groups {
        print(losses, &admin.for_broker_group(&losses.broker_group), output)?;
    }
    if listed.broker_groups.is_empty() {
        print(&listed, &admin.for_one_broker_group().await?, output)?;
    }
    Failure::check_complete(&listed.missing_broker_groups)
}

pub async fn accept(
    args: AcceptLossArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = |execute| AcceptLossRequest { ranges: args.ranges.clone(), execute };
    if !args.confirm.execute {
        let count = admin.call(request(false), AdminClient::accept_loss).await?.entry_count;
        let preview = json!({ "executed": false, "entry_count": count });
        let text = format!("log entries whose messages would be removed permanently: {count}");
        args.confirm.confirm(output, &preview, |_| text, "Accept the loss?")?;
    }
    let accepted = admin.call(request(true), AdminClient::accept_loss).await?;
    print(&accepted.losses.unwrap_or_default(), admin, output)
}

fn print(losses: &ListLossesResponse, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let entries = |range: &IndexRange| EntriesView::from(&(range.first_index..range.next_index));
    let view = LossesView {
        broker_group: admin.broker_group().unwrap_or_default().to_owned(),
        unavailable_entries: losses.unavailable.iter().map(entries).collect(),
        accepted: losses.accepted.iter().map(LossView::from).collect(),
        lost_messages: losses.lost_messages,
    };
    output.print(&view, |view| {
        let accepted = recovery::losses_table(&view.accepted)
            .text_or("no accepted loss has removed a message");
        let accepted = format!("broker group {}\n{accepted}", view.broker_group);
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
