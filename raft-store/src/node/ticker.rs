//! Drives Raft's heartbeat and election timers.
//!
//! openraft checks both timers on a tick that fires about five times per heartbeat interval on
//! every node, which would cause most of the wake-ups of an idle group. This module enables the tick
//! only while an election may be due. A leader sends its heartbeats from a timer instead, and a
//! follower sleeps until the minimum election timeout has passed since its last contact with the
//! leader. openraft still decides when to start an election.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;
use openraft::{Instant as _, ServerState};

use super::{Member, watchdog};
use crate::types::TypeConfig;

/// Drives the timers until Raft stops. It should run on Raft's thread, so that a heartbeat wakes no
/// other thread.
pub(super) async fn run(member: Arc<Member>) {
    let mut changes = member.role_changes.clone();
    while let Ok(pause) = step(&member).await {
        // A change of the role, the vote or the membership ends the pause.
        let changed = tokio::time::timeout(pause, changes.changed()).await;
        if matches!(changed, Ok(Err(_))) {
            return;
        }
    }
}

/// Sends a heartbeat on the leader, enables or disables the tick, and returns the time until the
/// next step. Fails if Raft has stopped.
async fn step(member: &Member) -> Result<Duration, Fatal<TypeConfig>> {
    let raft = &member.raft;
    let config = &member.config;
    let metrics = member.server_metrics();
    if metrics.state == ServerState::Leader {
        raft.runtime_config().tick(false);
        watchdog::check_flush_latency(member);
        raft.trigger().heartbeat().await?;
        return Ok(config.heartbeat);
    }
    let has_leader = metrics.current_leader.is_some_and(|leader| leader != config.node_id);
    // A sole voter starts an election without waiting for a timeout.
    let is_following = has_leader && !metrics.membership_config.voter_ids().eq([config.node_id]);
    let last_contact = raft.with_raft_state(|state| state.vote_last_modified()).await?;
    // The leader's lease does not extend this time, because a leadership transfer revokes the lease
    // without changing the metrics.
    let until_election = last_contact
        .filter(|_| is_following)
        .and_then(|contact| config.election.0.checked_sub(contact.elapsed()))
        .filter(|remaining| !remaining.is_zero());
    raft.runtime_config().tick(until_election.is_none());
    Ok(until_election.unwrap_or(config.heartbeat))
}
