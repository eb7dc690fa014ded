//! Switches and promotes standby sites, and reads what a replaced site has not shipped.

use bytes::Bytes;
use prost::Message as _;
use raftmq_core::node::Node;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::transaction_outcome_record::Outcome;
use raftmq_raft_store::commit_log::format::FrameKind;
use raftmq_state::command::{self, Command};
use raftmq_state::{Rules, key_index};
use tonic::Status;

use super::cluster::membership_error_status;
use super::{data_loss, run_blocking};

/// The size of the log entries that one page of unshipped messages covers.
const PAGE_BYTES: usize = 1 << 20;

pub(crate) async fn switch(
    node: &Node,
    request: wire::SwitchSiteRequest,
) -> Result<wire::SwitchSiteResponse, Status> {
    node.raft.switch_site(&request.site, request.execute).await.map_err(membership_error_status)
}

pub(crate) async fn promote(
    node: &Node,
    request: wire::PromoteStandbyRequest,
) -> Result<wire::Succession, Status> {
    // Running consumers may be beyond the end of this log, as they are after a restore.
    let end = Command::AcceptLoss(wire::AcceptLoss { ends_recovery: true, ..Default::default() });
    let time = node.raft.last_entry_time().await;
    let rules = Rules::of_group(&node.raft);
    let commands = command::encode_entry_parts(time, rules, &[command::encode(&end)]).concat();
    let promoted = node.raft.promote(request.broker_group_id, commands.into()).await;
    promoted.map_err(membership_error_status)
}

pub(crate) async fn rejoin(
    node: &Node,
    request: wire::RejoinSuccessorRequest,
) -> Result<wire::Succession, Status> {
    node.raft.rejoin_successor(request.broker_group_id).await.map_err(membership_error_status)
}

pub(crate) async fn unshipped(
    node: &Node,
    request: wire::ListUnshippedRequest,
) -> Result<wire::ListUnshippedResponse, Status> {
    let successor = node.raft.successor().cloned().ok_or_else(|| {
        Status::failed_precondition("no promotion has replaced the broker group of this node")
    })?;
    let fork = successor.fork.unwrap_or_default();
    let find = move |node: &Node| Ok(first_unshipped(node, &successor).max(request.from_index));
    let first = run_blocking(node, find).await?;
    let read = || run_blocking(node, move |node| read_unshipped(node, fork, first));
    match read().await {
        Err(_) if node.raft.discover_objects(first).await.is_ok() => read().await,
        page => page,
    }
}

/// Returns the index of the first entry that `successor` may lack. Blocks on the state store.
fn first_unshipped(node: &Node, successor: &wire::Succession) -> u64 {
    let fork = successor.fork.unwrap_or_default();
    let retained = node.raft.store().manifest().first_index();
    let has_fork = node.raft.log().position(fork.index).is_ok_and(|own| own.term == fork.term);
    let last_shared = if has_fork { fork.index } else { successor.committed_index };
    retained.max(last_shared + 1)
}

fn read_unshipped(
    node: &Node,
    fork: wire::LogId,
    first: u64,
) -> Result<wire::ListUnshippedResponse, Status> {
    // The node may not know that its last entries were committed.
    let end = node.raft.log().last().map_or(0, |last| last.index + 1);
    let mut page = wire::ListUnshippedResponse::default();
    if first >= end {
        return Ok(page);
    }
    for (frame, _) in node.raft.read_entries(first..end, PAGE_BYTES).map_err(data_loss)? {
        page.next_index = Some(frame.index + 1).filter(|next| *next < end);
        let is_shipped = frame.term == fork.term && frame.index <= fork.index;
        if is_shipped || frame.kind != FrameKind::Normal {
            continue;
        }
        let corrupt = |error: &dyn std::fmt::Display| {
            Status::data_loss(format!("failed to decode log entry {}: {error}", frame.index))
        };
        let (header, commands) =
            command::decode_entry(&frame.body).map_err(|error| corrupt(&error))?;
        for record in commands.iter().flat_map(|command| new_records(node, command)) {
            let message = Some(wire::Message::decode(record).map_err(|error| corrupt(&error))?);
            let stored_ms = header.time.wall_time().get();
            page.messages.push(wire::UnshippedMessage { message, stored_ms });
        }
    }
    Ok(page)
}

/// Returns the records that `command` brings into the broker group, apart from rolled-back half messages.
fn new_records(node: &Node, command: &Command) -> Vec<Bytes> {
    let mut records = Vec::new();
    for send in command.sends() {
        let kept = send.messages.iter().filter(|sent| !is_rolled_back(node, send.topic_id, sent));
        records.extend(kept.map(|sent| sent.record.clone()));
    }
    let mut add_moved =
        |all: &Bytes, queues: &[wire::MovedQueue], pending: &[wire::MovedMessage]| {
            for moved in queues.iter().flat_map(|queue| &queue.messages).chain(pending) {
                let start = moved.record_start as usize;
                records.push(all.slice(start..start + moved.record_length as usize));
            }
        };
    match command {
        // The source has deleted these messages if the standby was down.
        Command::ImportTopic(step) => add_moved(&step.records, &step.queues, &step.pending),
        Command::AppendMoved(step) => add_moved(&step.records, &step.queues, &step.pending),
        Command::Commit(commit) => {
            records.extend(commit.header.outbox.iter().flat_map(|sent| &sent.messages).cloned());
        }
        _ => (),
    }
    records
}

fn is_rolled_back(node: &Node, topic_id: TopicId, sent: &command::NewMessage) -> bool {
    let outcome = || key_index::transaction_outcome(node.raft.store(), topic_id, &sent.message_id);
    matches!(sent.visibility, command::Visibility::OnCommit(_))
        && outcome().is_some_and(|ended| ended.outcome() == Outcome::RolledBack)
}
