//! Clock faults: jumps and drift.

use std::time::Duration;

use raftmq_history::ALL_CLOCKS_AHEAD;
use raftmq_test_cluster::shim::{Clocks, Settings};

use super::{Effect, Testbed};

const HOUR_NS: i64 = 3_600_000_000_000;

/// A fault of the leader's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockFault {
    /// The wall clock jumps one hour ahead.
    JumpAhead,
    /// The wall clock jumps one hour back.
    JumpBack,
    /// The wall clock runs at double speed.
    Fast,
    /// The wall clock runs at half speed.
    Slow,
    /// The wall clock and all timers run at half speed, so the leader's Raft lease expires later on
    /// the leader than on the followers.
    SlowTimers,
    /// The wall clocks of all brokers jump ahead by more than the retention time.
    AllDaysAhead,
}

impl ClockFault {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::JumpAhead => "clock-ahead",
            Self::JumpBack => "clock-back",
            Self::AllDaysAhead => ALL_CLOCKS_AHEAD,
            Self::Fast => "clock-fast",
            Self::Slow => "clock-slow",
            Self::SlowTimers => "timers-slow",
        }
    }

    fn clocks(self) -> Clocks {
        let accurate = Clocks::default();
        match self {
            Self::JumpAhead => Clocks { realtime_offset_ns: HOUR_NS, ..accurate },
            Self::JumpBack => Clocks { realtime_offset_ns: -HOUR_NS, ..accurate },
            Self::AllDaysAhead => Clocks { realtime_offset_ns: 96 * HOUR_NS, ..accurate },
            Self::Fast => Clocks { drift_ppm: 1_000_000, ..accurate },
            Self::Slow => Clocks { drift_ppm: -500_000, ..accurate },
            Self::SlowTimers => Clocks { drift_ppm: -500_000, drift_monotonic: true, ..accurate },
        }
    }
}

pub(super) async fn skew(
    testbed: &mut Testbed,
    clock: ClockFault,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let leader = testbed.cluster.wait_for_leader().await?;
    let targets =
        if clock == ClockFault::AllDaysAhead { 0..testbed.shims.len() } else { leader..leader + 1 };
    testbed.record_start(targets.clone());
    let before = testbed.shims[leader].counters()?.clock_reads;
    for shim in &mut testbed.shims[targets.clone()] {
        shim.set(&Settings { clocks: clock.clocks(), ..Settings::default() })?;
    }
    tokio::time::sleep(duration).await;
    let reads = testbed.shims[leader].counters()?.clock_reads - before;
    for shim in &mut testbed.shims[targets] {
        shim.reset()?;
    }
    Ok(Effect { observed: reads > 0, evidence: format!("the skewed clock was read {reads} times") })
}
