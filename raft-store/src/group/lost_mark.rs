//! A member that may have lost the end of its log and cannot tell: the log looks whole, and the mark that says how far it
//! was flushed is gone.
//!
//! A majority may have counted on what is lost. So this node does not stand for election, and votes only for candidates
//! whose logs reach as far as those of all other voters. That ends when it has applied what a leader has committed, or when
//! no other voter has more than it has.
//!
//! Not here: how that is noticed (`commit_log::recovery`).

use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::Member;
use super::Metrics;
use super::bootstrap::ask_all;
use crate::commit_log::LogPosition;
use crate::types;
use crate::types::Node;

const LOOK_INTERVAL: Duration = Duration::from_millis(300);
/// Whose trouble this is, in the status of the node.
const SOURCE: &str = "log";

/// Runs until this node is known to lack nothing.
pub(super) async fn settle(member: Arc<Member>) {
    if !member.log.may_lack_end() {
        return;
    }
    let text = "the end of the log may be lost: this node does not stand for election before a leader, or all other \
                voters, have told how far their logs reach";
    member.note_trouble(SOURCE, text.to_owned());
    while !is_whole(&member).await {
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
    match member.log.note_whole().await {
        Ok(()) => member.note_trouble(SOURCE, String::new()),
        Err(error) => tracing::warn!(%error, "this node does not stand for election"),
    }
    member.raft.runtime_config().elect(member.may_lead());
}

async fn is_whole(member: &Member) -> bool {
    let metrics = member.metrics();
    // As a leader has said since this start. It knows what was committed before its term when an entry of its own is.
    let committed = metrics.cluster_committed.as_ref().map(types::position);
    let is_known = committed.is_some_and(|committed| committed.term == metrics.current_term);
    if is_known && member.shared.applied().position >= committed {
        return true;
    }
    let furthest = furthest_end(member, &metrics).await;
    *member.furthest_end.lock() = furthest;
    furthest.is_some_and(|end| member.log.last() >= Some(end))
}

/// The last entry of that other voter whose log reaches furthest. `None`: not all have answered.
async fn furthest_end(member: &Member, metrics: &Metrics) -> Option<LogPosition> {
    let membership = metrics.membership_config.membership();
    let others = membership.voter_ids().filter(|node_id| *node_id != member.config.node_id);
    let others = others.map(|node_id| {
        let recorded = || membership.get_node(&node_id).cloned().unwrap_or_default();
        member.directory.get(node_id).unwrap_or_else(recorded)
    });
    let others: Vec<Node> = others.collect();
    let answers = ask_all(&others.iter().map(|node| node.peer_address.clone()).collect()).await;
    let mut ends = others.iter().map(|node| last_entry(node, answers.get(&node.peer_address)?));
    ends.try_fold(LogPosition { term: 0, index: 0 }, |end, other| Some(end.max(other?)))
}

/// The last entry of `node`, unless it has lost its disk.
fn last_entry(node: &Node, status: &wire::NodeStatusResponse) -> Option<LogPosition> {
    let end = LogPosition { term: status.last_log_term, index: status.last_log_index };
    (status.is_member && status.volume_id == node.volume_id).then_some(end)
}

impl Member {
    /// Refuses a candidate that may lack what this node has lost. `last` is the last entry of its log.
    pub(crate) fn check_candidate(&self, last: Option<wire::LogId>) -> Result<(), Status> {
        let last = last.map(LogPosition::from);
        let is_enough = || self.furthest_end.lock().is_some_and(|end| last >= Some(end));
        if !self.log.may_lack_end() || is_enough() {
            return Ok(());
        }
        Err(Status::unavailable(
            "this node may have lost the end of its log, and the candidate may lack that, too",
        ))
    }
}
