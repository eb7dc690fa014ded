//! Keeps the group's [`Clock`] in line with the system clocks, and reports a wrong system clock.

use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::raftmq::ProblemKind;

use tokio::sync::watch;

use super::{Leadership, Member};
use crate::clock::{self, Clock};
use crate::timer::sleep_aligned;

const ADJUSTMENT_INTERVAL: Duration = Duration::from_secs(1);
/// The error of the system clock from which the node status reports it.
const REPORTED_SKEW_MS: u64 = 5000;

impl Member {
    /// Returns the clock of the broker group.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }
}

/// Adjusts the clock while this node is the leader, and compares it with the system clock.
pub(super) async fn run(member: Arc<Member>, leadership: watch::Receiver<Leadership>) {
    loop {
        sleep_aligned(ADJUSTMENT_INTERVAL).await;
        if matches!(*leadership.borrow(), Leadership::Local { .. }) {
            member.clock.adjust(&member.other_voters());
        }
        let system_ms = clock::system_ms();
        let wall_ms = member.clock.wall_time().get();
        let skew_ms = system_ms.abs_diff(wall_ms);
        let text = (skew_ms > REPORTED_SKEW_MS).then(|| {
            format!(
                "this node's clock is {} s {} the time of its broker group, which it uses instead",
                (skew_ms + 500) / 1000,
                if system_ms > wall_ms { "ahead of" } else { "behind" }
            )
        });
        member.problems.update(ProblemKind::ClockSkew, text);
    }
}
