//! `raftmq cluster losses` and `raftmq cluster accept-loss`: list log entries that have no intact
//! copy, and accept their loss, which drops the messages in them.

use clap::Args;
use raftmq_client::Admin;
use raftmq_ops::backup::recovery::{self, EntriesView, LossView};
use raftmq_proto::raftmq::{AcceptLossRequest, IndexRange, ListLossesRequest, ListLossesResponse};
use raftmq_proto::rpc;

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

pub(crate) async fn list(admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let listed = admin.call(ListLossesRequest {}, rpc::LIST_LOSSES).await?;
    let mut all = String::new();
    for losses in &listed.broker_groups {
        all += &text(losses, Some(losses.broker_group.as_str()));
    }
    if listed.broker_groups.is_empty() {
        all = text(&listed, admin.for_one_broker_group().await?.broker_group());
    }
    output.print_response(&listed, |_| all)?;
    Failure::check_complete(&listed.missing_broker_groups)
}

pub(crate) async fn accept(
    args: AcceptLossArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = |execute| AcceptLossRequest { ranges: args.ranges.clone(), execute };
    if !args.confirm.execute {
        let preview = admin.call(request(false), rpc::ACCEPT_LOSS).await?;
        let count = preview.entry_count;
        let text = format!("log entries whose messages would be removed permanently: {count}");
        args.confirm.confirm_response(output, &preview, text, "Accept the loss?")?;
    }
    let accepted = admin.call(request(true), rpc::ACCEPT_LOSS).await?;
    output.print_response(&accepted, |accepted| {
        text(&accepted.losses.clone().unwrap_or_default(), admin.broker_group())
    })
}

/// Formats the losses of one broker group. The text ends with a line break.
fn text(losses: &ListLossesResponse, broker_group: Option<&str>) -> String {
    let accepted: Vec<_> = losses.accepted.iter().map(LossView::from).collect();
    let table =
        recovery::losses_table(&accepted).text_or("no accepted loss has removed a message\n");
    let accepted = format!("broker group {}\n{table}", broker_group.unwrap_or_default());
    if losses.unavailable.is_empty() {
        return accepted;
    }
    let entries = |range: &IndexRange| EntriesView::from(&(range.first_index..range.next_index));
    let argument = |range: &IndexRange| format!("{}-{}", range.first_index, range.next_index - 1);
    format!(
        "{accepted}No node or object store has an intact copy of these log entries: {}. If no copy \
         can be restored, remove their messages permanently:\n  \
         raftmq cluster accept-loss {}{}\n",
        recovery::entries_text(&losses.unavailable.iter().map(entries).collect::<Vec<_>>()),
        losses.unavailable.iter().map(argument).collect::<Vec<_>>().join(" "),
        broker_group.map(|name| format!(" --broker-group {name}")).unwrap_or_default()
    )
}
