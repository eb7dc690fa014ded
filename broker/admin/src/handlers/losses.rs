//! Lists log entries that no replica has, and lets an admin accept their loss, which drops the
//! messages in them.

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::LogIndex;
use tonic::Status;

use super::execute;
use raftmq_core::node::Node;
use raftmq_state as state;
use raftmq_state::Completion;

/// The maximum number of records of accepted losses in a response.
const RECORDS_MAX: usize = 10_000;
/// The maximum number of messages that one command removes. It bounds how long the command blocks
/// the state machine.
const REMOVED_MAX: u32 = 5_000;

pub(crate) async fn list(
    node: &Node,
    _: wire::ListLossesRequest,
) -> Result<wire::ListLossesResponse, Status> {
    let unavailable = unavailable_ranges(node).await;
    let accepted =
        node.raft.query_state(|store| state::losses(store, LogIndex(0), RECORDS_MAX)).await;
    let lost_messages = node.state.read().lost_messages;
    Ok(wire::ListLossesResponse { unavailable, accepted, lost_messages, ..Default::default() })
}

/// Returns the ranges of log entries that no replica has.
async fn unavailable_ranges(node: &Node) -> Vec<wire::IndexRange> {
    let ranges = node.raft.unavailable_entries().await.into_iter();
    ranges
        .map(|range| wire::IndexRange { first_index: range.start, next_index: range.end })
        .collect()
}

/// Removes the messages that were stored in the given ranges of log entries, and returns the
/// updated list of losses. Without `execute`, it only validates the ranges.
///
/// # Errors
/// Returns `FAILED_PRECONDITION` unless each range is exactly one that is listed as unavailable.
/// Also fails if the command cannot be committed.
pub async fn accept(
    node: &Node,
    request: wire::AcceptLossRequest,
) -> Result<wire::AcceptLossResponse, Status> {
    let mut ranges = unavailable_ranges(node).await;
    if let Some(range) = request.ranges.iter().find(|range| !ranges.contains(range)) {
        return Err(Status::failed_precondition(format!(
            "log entries from {} up to but excluding {} are not listed as unavailable, so a copy \
             may exist; run `raftmq cluster losses` again",
            range.first_index, range.next_index
        )));
    }
    ranges.retain(|range| request.ranges.contains(range));
    let entry_count = ranges.iter().map(|range| range.next_index - range.first_index).sum();
    if request.execute && !ranges.is_empty() {
        for range in &ranges {
            let first_index = range.first_index;
            let next_index = range.next_index;
            tracing::warn!(first_index, next_index, "an admin accepted the loss of log entries");
        }
        let command = wire::AcceptLoss { ranges, limit: REMOVED_MAX, ends_recovery: false };
        while execute(node, command.clone()).await? == Completion::Partial {}
        node.raft.retry_repairs().await;
    }
    let losses = Some(list(node, wire::ListLossesRequest {}).await?);
    Ok(wire::AcceptLossResponse { entry_count, losses, executed: request.execute })
}
