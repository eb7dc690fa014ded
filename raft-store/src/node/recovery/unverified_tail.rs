//! Restricts a member whose log tail is unverified: the log appears intact, but the record of how
//! far it was flushed is missing, so acknowledged entries may have been lost from its end.
//!
//! A quorum may have relied on those entries, which would defeat the election restriction (Raft
//! thesis §3.6.1). The node therefore starts no election, and votes only for candidates whose logs
//! are as up to date as every other voter's. This lasts until it has applied a leader's commit
//! index, or until no other voter's log is ahead of its log.

use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use tonic::Status;

use crate::commit_log::LogPosition;
use crate::network::probe::fetch_verified_status;
use crate::node::{Member, Metrics};
use crate::types::{self, Node};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Waits until the log tail is verified, then enables elections.
pub(crate) async fn verify_tail(member: Arc<Member>) {
    if !member.log.has_unverified_tail() {
        return;
    }
    let text = "the log tail may be lost; this node starts no election until a leader or all \
                other voters have reported their log positions";
    member.problems.set(ProblemKind::LogUnverified, text.to_owned());
    while !is_log_complete(&member).await {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    match member.log.mark_tail_verified().await {
        Ok(()) => member.problems.clear(ProblemKind::LogUnverified),
        Err(error) => tracing::warn!(%error, "failed to mark the log complete; elections stay off"),
    }
    member.update_election_timer();
}

async fn is_log_complete(member: &Member) -> bool {
    let metrics = member.metrics();
    // A leader reported this commit index since startup. It covers all earlier terms only if it is
    // in the current term (Raft thesis §3.6.2).
    let committed = metrics.cluster_committed.as_ref().map(types::position);
    let is_known = committed.is_some_and(|committed| committed.term == metrics.current_term);
    if is_known && member.applied().position >= committed {
        return true;
    }
    let furthest = max_peer_position(member, &metrics).await;
    *member.max_peer_position.lock() = furthest;
    furthest.is_some_and(|end| member.log.last() >= Some(end))
}

/// Returns the highest last log position of the other voters, or `None` unless all report one.
async fn max_peer_position(member: &Member, metrics: &Metrics) -> Option<LogPosition> {
    let membership = &metrics.membership_config;
    // Raft's first metrics have no membership, which must not pass for the absence of other voters.
    membership.voter_ids().next()?;
    let others = membership.voter_ids().filter(|node_id| *node_id != member.config.node_id);
    let others = others.map(|node_id| {
        let recorded = || membership.get_node(&node_id).cloned().unwrap_or_default();
        member.address_book.get(node_id).unwrap_or_else(recorded)
    });
    let others: Vec<Node> = others.collect();
    let statuses = futures::future::join_all(others.iter().map(fetch_verified_status)).await;
    statuses.into_iter().try_fold(LogPosition::default(), |end, status| {
        let status = status.ok().filter(|status| status.is_member)?;
        Some(end.max(LogPosition { term: status.last_log_term, index: status.last_log_index }))
    })
}

impl Member {
    /// Rejects a candidate whose log, ending at `last`, may lack entries that this node has lost.
    pub(crate) fn check_candidate(&self, last: Option<wire::LogId>) -> Result<(), Status> {
        let is_up_to_date = || self.max_peer_position.lock().is_some_and(|end| last >= Some(end));
        if !self.log.has_unverified_tail() || is_up_to_date() {
            return Ok(());
        }
        Err(Status::unavailable(
            "this node may have lost its log tail, and the candidate may lack those entries too",
        ))
    }
}
