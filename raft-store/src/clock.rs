//! The clock of a broker group (`DESIGN.md#time`).
//!
//! *Log time* measures durations. It advances with the leader's monotonic clock, and heartbeats carry
//! it to the followers. *Wall time* is log time plus an offset. When a quorum of the system clocks
//! disagrees with the wall time, the leader *steps* the offset and leaves the log time alone.
//!
//! Only the system clocks can measure the time for which the whole group was down. That downtime is
//! added to the log time. If it is long and only one clock has measured it, it is *unconfirmed*, and
//! the state machine must not delete data because of it.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use raftmq_env::sync::Mutex;
use raftmq_env::time;
use raftmq_proto::time::{LogTime, WallTime};

use crate::types::NodeId;

/// The longest downtime that one clock can confirm. It is half of the broker's
/// deduplication window.
pub const UNCONFIRMED_DOWNTIME_MAX_MS: u64 = 300_000;
/// The difference up to which two clocks agree. The log time slews to absorb it.
const TOLERANCE_US: i64 = 500_000;
/// The maximum slew of one adjustment. The leader makes one per second.
const SLEW_MAX_US: i64 = 10_000;
/// The time for which a disagreement must last before a running leader steps the wall time.
const STEP_DELAY_US: i64 = 20_000_000;
/// The age at which the sample of a peer's clock is discarded.
const SAMPLE_TTL_US: i64 = 3_000_000;

/// Returns the time of this host's system clock, as Unix time in milliseconds. It may be wrong, and
/// may jump in either direction.
pub fn system_ms() -> u64 {
    (system_us() / 1000) as u64
}

pub(crate) fn system_us() -> i64 {
    time::wall().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_micros() as i64)
}

pub(crate) fn monotonic_us() -> i64 {
    time::since_boot().as_micros() as i64
}

/// A reading of a broker group's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Time {
    /// The log time. It starts at the Unix time of the group's creation.
    pub log_ms: LogTime,
    /// The wall time minus the log time, which is the sum of all steps.
    pub offset_ms: i64,
    /// The sum of the unconfirmed downtimes, which the log time includes.
    pub downtime_ms: u64,
}

impl Time {
    /// Returns the reading of a clock that has never been stepped.
    pub fn unstepped(log_ms: LogTime) -> Self {
        Self { log_ms, offset_ms: 0, downtime_ms: 0 }
    }

    /// Returns the wall time.
    pub fn wall_time(self) -> WallTime {
        WallTime(self.log_ms.get().saturating_add_signed(self.offset_ms))
    }

    /// Returns the time after a downtime, if the group stopped at this time and `quorum` clocks have
    /// since reached `wall_time`.
    pub(crate) fn after_downtime(self, wall_time: WallTime, quorum: usize) -> Self {
        let gap_ms = wall_time.ms_since(self.wall_time());
        if gap_ms <= UNCONFIRMED_DOWNTIME_MAX_MS {
            return Self { log_ms: self.log_ms + gap_ms, ..self };
        }
        // The gap may only undo earlier steps backward. A step that has itself undone an unconfirmed
        // downtime was the correction of a clock that was ahead.
        let behind_ms = self.offset_ms.saturating_add_unsigned(self.downtime_ms).min(0);
        let elapsed_ms = gap_ms.saturating_add_signed(behind_ms);
        let downtime_ms = self.downtime_ms + if quorum > 1 { 0 } else { elapsed_ms };
        Self { log_ms: self.log_ms + elapsed_ms, downtime_ms, ..self }
    }
}

/// The bounds of a system clock, in microseconds ahead of this node's monotonic clock.
#[derive(Clone, Copy)]
struct Bounds {
    lower_us: i64,
    upper_us: i64,
}

/// This node's copy of the group's clock.
#[derive(Default)]
pub struct Clock(Mutex<State>);

#[derive(Default)]
struct State {
    /// The log time minus the monotonic clock.
    base_us: i64,
    offset_ms: i64,
    downtime_ms: u64,
    /// The last log time that was read, below which a slew must not move the clock.
    floor_ms: LogTime,
    /// Whether this process has led or followed. Until then, the log time is only a lower bound.
    is_synchronized: bool,
    /// The system clock of each follower, and the monotonic time of that sample.
    samples: BTreeMap<NodeId, (Bounds, i64)>,
    /// The monotonic time since which a quorum has disagreed with the wall time.
    disagrees_since_us: Option<i64>,
}

impl Clock {
    /// Returns the current time. On a leader, the log time never decreases.
    pub fn now(&self) -> Time {
        self.0.lock().read(monotonic_us())
    }

    /// Returns the group's wall time. A node that has not had a leader yet returns its system time.
    pub fn wall_time(&self) -> WallTime {
        self.synchronized().map_or_else(|| WallTime(system_ms()), Time::wall_time)
    }

    /// Returns the current time, unless this node has not had a leader yet.
    pub(crate) fn synchronized(&self) -> Option<Time> {
        let mut state = self.0.lock();
        state.is_synchronized.then(|| state.read(monotonic_us()))
    }

    /// Starts the clock at the time of the last applied entry.
    pub(crate) fn resume(&self, applied: Time) {
        self.0.lock().set(applied, monotonic_us());
    }

    /// Adopts the time in a heartbeat of the leader.
    pub(crate) fn follow(&self, leader: Time) {
        let mut state = self.0.lock();
        state.set(leader, monotonic_us());
        state.is_synchronized = true;
    }

    /// Records the system time in the response to a heartbeat that was sent at `sent_us`.
    pub(crate) fn record_sample(&self, node_id: NodeId, system_us: i64, sent_us: i64) {
        let now_us = monotonic_us();
        let lower_us = system_us.saturating_sub(now_us);
        let upper_us = system_us.saturating_sub(sent_us).max(lower_us);
        self.0.lock().samples.insert(node_id, (Bounds { lower_us, upper_us }, now_us));
    }

    /// Sets the clock of a new leader whose log ends at `applied`. `others` are the other voters.
    /// Returns `false` if the time is still unknown, because too few of them have responded.
    pub(crate) fn start_term(&self, applied: Time, others: &[NodeId]) -> bool {
        self.0.lock().start_term(applied, others, system_us(), monotonic_us())
    }

    /// Moves the clock of a running leader towards the system clocks of the voters.
    pub(crate) fn adjust(&self, others: &[NodeId]) {
        self.0.lock().adjust(others, system_us(), monotonic_us());
    }
}

/// Returns the size of a quorum of this node and `others`.
fn quorum(others: &[NodeId]) -> usize {
    others.len().div_ceil(2) + 1
}

impl State {
    fn read(&mut self, now_us: i64) -> Time {
        self.floor_ms = self.floor_ms.max(LogTime(((now_us + self.base_us).max(0) / 1000) as u64));
        Time { log_ms: self.floor_ms, offset_ms: self.offset_ms, downtime_ms: self.downtime_ms }
    }

    fn set(&mut self, time: Time, now_us: i64) {
        self.base_us = (time.log_ms.get() as i64).saturating_mul(1000).saturating_sub(now_us);
        self.offset_ms = time.offset_ms;
        self.downtime_ms = time.downtime_ms;
        self.floor_ms = time.log_ms;
    }

    /// Returns the correction of the wall time that a quorum supports, or `None` without a quorum.
    /// If all voters respond, it leads to their median. Two clocks of three that disagree in
    /// opposite directions cause no correction.
    fn correction_us(&self, others: &[NodeId], system_us: i64, now_us: i64) -> Option<i64> {
        let own_us = system_us - now_us;
        let mut lower = vec![own_us];
        let mut upper = vec![own_us];
        for (bounds, at_us) in others.iter().filter_map(|node_id| self.samples.get(node_id)) {
            if now_us - at_us < SAMPLE_TTL_US {
                lower.push(bounds.lower_us);
                upper.push(bounds.upper_us);
            }
        }
        lower.sort_unstable();
        upper.sort_unstable();
        let reached_us = *lower.iter().nth_back(quorum(others) - 1)?;
        let not_exceeded_us = upper[quorum(others) - 1];
        let wall_us = self.base_us + self.offset_ms * 1000;
        let target_us = wall_us.clamp(reached_us, not_exceeded_us);
        // The local clock is exact, whereas a sample includes the delay of the network.
        let agrees = (target_us - TOLERANCE_US..=reached_us + TOLERANCE_US).contains(&own_us);
        Some(if agrees { own_us - wall_us } else { target_us - wall_us })
    }

    fn start_term(
        &mut self,
        applied: Time,
        others: &[NodeId],
        system_us: i64,
        now_us: i64,
    ) -> bool {
        if !self.is_synchronized || self.read(now_us).log_ms < applied.log_ms {
            self.set(applied, now_us);
        }
        self.disagrees_since_us = None;
        let Some(mut correction_us) = self.correction_us(others, system_us, now_us) else {
            return self.is_synchronized;
        };
        if !std::mem::replace(&mut self.is_synchronized, true) {
            let wall_ms = applied.wall_time().get().saturating_add_signed(correction_us / 1000);
            let is_new_group = applied.log_ms == LogTime(0);
            let resumed = if is_new_group {
                Time::unstepped(LogTime(wall_ms))
            } else {
                applied.after_downtime(WallTime(wall_ms), quorum(others))
            };
            let elapsed_ms = resumed.log_ms.ms_since(applied.log_ms);
            self.downtime_ms = resumed.downtime_ms;
            self.base_us += elapsed_ms as i64 * 1000;
            correction_us -= elapsed_ms as i64 * 1000;
        }
        if correction_us.abs() > TOLERANCE_US {
            self.step(correction_us);
        } else {
            self.base_us += correction_us.max(-SLEW_MAX_US);
        }
        true
    }

    fn adjust(&mut self, others: &[NodeId], system_us: i64, now_us: i64) {
        let correction_us = self.correction_us(others, system_us, now_us).unwrap_or(0);
        if correction_us.abs() <= TOLERANCE_US {
            self.disagrees_since_us = None;
            self.base_us += correction_us.clamp(-SLEW_MAX_US, SLEW_MAX_US);
        } else if now_us - *self.disagrees_since_us.get_or_insert(now_us) >= STEP_DELAY_US {
            self.step(correction_us);
        }
    }

    fn step(&mut self, correction_us: i64) {
        self.disagrees_since_us = None;
        self.offset_ms += correction_us.div_euclid(1000);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: i64 = 86_400;
    /// The time of the last entry, in seconds. The tests give all times relative to it.
    const ORIGIN_S: i64 = 20_000 * DAY_S;

    struct Group {
        state: State,
        others: Vec<NodeId>,
        now_us: i64,
    }

    impl Group {
        /// Restarts a group of `voters`. The first of `clocks_s` is the leader's.
        fn restart(voters: u64, offset_s: i64, clocks_s: &[i64]) -> Self {
            let mut group =
                Self { state: State::default(), others: (1..voters).collect(), now_us: 0 };
            let applied = Time {
                log_ms: LogTime(ORIGIN_S as u64 * 1000),
                offset_ms: offset_s * 1000,
                downtime_ms: 0,
            };
            let system_us = group.sample(clocks_s);
            assert!(group.state.start_term(applied, &group.others, system_us, 0));
            group
        }

        fn sample(&mut self, clocks_s: &[i64]) -> i64 {
            let to_us = |clock_s| (ORIGIN_S + clock_s) * 1_000_000;
            for (node_id, clock_s) in (1..).zip(&clocks_s[1..]) {
                let bounds =
                    Bounds { lower_us: to_us(*clock_s) - 900, upper_us: to_us(*clock_s) + 900 };
                self.state.samples.insert(node_id, (bounds, self.now_us));
            }
            to_us(clocks_s[0]) + self.now_us
        }

        fn run(&mut self, seconds: u32, clocks_s: &[i64]) -> &mut Self {
            for _ in 0..seconds {
                self.now_us += 1_000_000;
                let system_us = self.sample(clocks_s);
                self.state.adjust(&self.others, system_us, self.now_us);
            }
            self
        }

        /// Returns the jumps of the log time and of the wall time, in rounded seconds.
        fn jumps(&mut self) -> [i64; 2] {
            let now = self.state.read(self.now_us);
            [now.log_ms.get(), now.wall_time().get()]
                .map(|time_ms| (time_ms as i64 - self.now_us / 1000 + 500) / 1000 - ORIGIN_S)
        }
    }

    #[test]
    fn one_wrong_clock_moves_no_time() {
        for clocks in
            [&[4 * DAY_S, 0, 0][..], &[4 * DAY_S, 0], &[0, 4 * DAY_S], &[-DAY_S, 0], &[0, -DAY_S]]
        {
            assert_eq!(Group::restart(3, 0, clocks).run(600, clocks).jumps(), [0, 0], "{clocks:?}");
        }
    }

    #[test]
    fn downtime_counts_but_is_confirmed_only_if_it_is_short_or_several_clocks_agree() {
        for (mut group, elapsed_s, unconfirmed_s) in [
            (Group::restart(1, 0, &[200]), 200, 0),
            (Group::restart(1, 0, &[DAY_S]), DAY_S, DAY_S),
            (Group::restart(3, 0, &[9 * DAY_S, DAY_S]), DAY_S, 0),
        ] {
            assert_eq!(group.jumps(), [elapsed_s; 2]);
            assert_eq!(group.state.downtime_ms as i64, unconfirmed_s * 1000);
        }
    }

    #[test]
    fn correction_of_clocks_that_were_behind_is_not_downtime() {
        assert_eq!(Group::restart(3, -4 * DAY_S, &[7, 7, 7]).jumps(), [7, 7]);
        assert_eq!(Group::restart(1, -4 * DAY_S, &[7]).jumps(), [7, 7]);
    }

    #[test]
    fn downtime_counts_after_the_correction_of_a_clock_that_was_ahead() {
        let error_ms = 400 * DAY_S as u64 * 1000;
        let wrong = Time::unstepped(LogTime(1000)).after_downtime(WallTime(1000 + error_ms), 1);
        let corrected = Time { offset_ms: -(error_ms as i64), ..wrong };
        let resumed = corrected.after_downtime(WallTime(1000 + 3_600_000), 1);
        assert_eq!(resumed.log_ms.ms_since(corrected.log_ms), 3_600_000);
        assert_eq!(resumed.downtime_ms, error_ms + 3_600_000);
    }

    #[test]
    fn lasting_correction_steps_only_the_wall_time() {
        for (voters, step_s) in [(1, DAY_S), (1, -DAY_S), (3, DAY_S), (3, -2)] {
            let mut group = Group::restart(voters, 0, &[0; 2]);
            assert_eq!(group.run(10, &[step_s; 2]).jumps(), [0, 0]);
            assert_eq!(group.run(20, &[step_s; 2]).jumps(), [0, step_s]);
        }
    }

    #[test]
    fn restarted_leader_waits_for_a_quorum_of_clocks() {
        assert!(!State::default().start_term(Time::unstepped(LogTime(1)), &[1, 2], 5_000_000, 0));
    }
}
