//! Writes the time to an idle log, and reports a jump of the wall time that delays retention.
//!
//! Every entry has a timestamp. Without entries, a step of the wall time would not reach the state,
//! and a restarted broker group could not tell idle time from downtime.

use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::clock::UNCONFIRMED_DOWNTIME_MAX_MS;
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_state::command::Command;

use crate::config::duration_text;
use crate::node::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum log time between two entries.
const TICK_INTERVAL_MS: u64 = UNCONFIRMED_DOWNTIME_MAX_MS / 5;

/// Runs on the leader. Never returns.
pub(super) async fn run(node: &Node) {
    loop {
        let is_leader = node.leading_term().is_some();
        let jump_ms = if is_leader { node.unconfirmed_jump_ms() } else { 0 };
        node.update_problem(ProblemKind::ClockJump, (jump_ms > 0).then(|| describe(jump_ms)));
        node.wait_for_leadership().await;
        let now = node.raft.clock().now();
        let step_ms = now.offset_ms - node.state.clock_history().offset_ms();
        if step_ms != 0 {
            tracing::warn!(step_ms, "the wall time has stepped to follow the system clocks");
        }
        // The first entry of a new broker group can wait.
        let is_idle = (LogTime(1)..=now.log_ms.saturating_sub(TICK_INTERVAL_MS))
            .contains(&node.state.log_time());
        if step_ms != 0 || is_idle {
            // After a failure, this leader or the next one tries again.
            let _failed = node.proposer.propose(&Command::Tick(wire::Tick::default())).await;
        }
        sleep_aligned(POLL_INTERVAL).await;
    }
}

fn describe(jump_ms: u64) -> String {
    format!(
        "the clock has jumped ahead by {}, which retention does not count as elapsed time",
        duration_text(Duration::from_secs(jump_ms / 60_000 * 60))
    )
}
