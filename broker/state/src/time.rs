//! Conversions between log time and wall time, which `raftmq_raft_store::clock` defines.
//!
//! Every time in the state is a log time, except for the times that a client has chosen: the
//! delivery time of a message, and the start time of a consumer group. A response converts log times
//! with the [`ClockHistory`].

use std::ops::Range;

use raftmq_proto::raftmq as wire;

use crate::keys::BUCKET_MS;

/// The number of steps that the history keeps. Older times are converted with the oldest offset.
const STEPS_MAX: usize = 256;
/// The number that is added to a wall time to make it a due time. It exceeds every log time, and its
/// hour still fits the 32 bits of a bucket number.
const WALL_DUE_BASE_MS: u64 = BUCKET_MS << 31;

/// The scale on which a timer is due. The due times of the two scales are disjoint ranges, so a step
/// of the wall time rewrites no timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeScale {
    /// For durations: delay levels, retries, transaction checks and tombstones.
    Log,
    /// For delivery times.
    Wall,
}

impl TimeScale {
    /// Both scales, in the order of their due times.
    pub const ALL: [Self; 2] = [Self::Log, Self::Wall];

    /// Returns the scale of a due time.
    pub fn of(due_ms: u64) -> Self {
        if due_ms < WALL_DUE_BASE_MS { Self::Log } else { Self::Wall }
    }

    /// Returns the due times on this scale. They exclude `u64::MAX`, which means never.
    pub(crate) fn due_times(self) -> Range<u64> {
        match self {
            Self::Log => 0..WALL_DUE_BASE_MS,
            Self::Wall => WALL_DUE_BASE_MS..u64::MAX,
        }
    }

    /// Returns the due time for `time_ms`, which is a time on this scale.
    pub fn due_at(self, time_ms: u64) -> u64 {
        self.due_times().start + time_ms.min(WALL_DUE_BASE_MS - 1)
    }
}

/// For each [`TimeScale`], a lower bound on the key of its next timer. A due time alone would make each scan
/// pass the tombstones of all timers that have fired in the same millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextDue([wire::Timer; 2]);

impl Default for NextDue {
    fn default() -> Self {
        Self([wire::Timer { due_ms: u64::MAX, ..Default::default() }; 2])
    }
}

impl NextDue {
    /// Returns the bound on `scale`. Its due time is `u64::MAX` if there is no timer.
    pub fn get(&self, scale: TimeScale) -> wire::Timer {
        self.0[scale as usize]
    }

    /// Lowers the bound to `timer`.
    pub(crate) fn include(&mut self, timer: wire::Timer) {
        let bound = &mut self.0[TimeScale::of(timer.due_ms) as usize];
        *bound = std::cmp::min_by_key(*bound, timer, |timer| {
            (timer.due_ms, timer.log_index, timer.offset)
        });
    }
}

/// The steps of a broker group's wall time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClockHistory(pub(crate) wire::ClockRecord);

impl ClockHistory {
    /// Returns the current wall time minus the current log time.
    pub fn offset_ms(&self) -> i64 {
        self.0.offset_ms
    }

    /// Records that the offset is `offset_ms` from the log time `time_ms` on.
    pub(crate) fn step(&mut self, time_ms: u64, offset_ms: i64) {
        let size_ms = offset_ms - std::mem::replace(&mut self.0.offset_ms, offset_ms);
        let steps = &mut self.0.steps;
        steps.push(wire::ClockStep { time_ms, size_ms, is_accepted: false });
        steps.drain(..steps.len().saturating_sub(STEPS_MAX));
    }

    fn steps_after(&self, time_ms: u64) -> impl Iterator<Item = &wire::ClockStep> {
        self.0.steps.iter().rev().take_while(move |step| step.time_ms > time_ms)
    }

    /// Converts a log time or a due time to Unix time in milliseconds. The values 0 and `u64::MAX`,
    /// which mean none and never, stay the same.
    pub fn to_wall(&self, time_ms: u64) -> u64 {
        match time_ms {
            0 | u64::MAX => time_ms,
            WALL_DUE_BASE_MS.. => time_ms - WALL_DUE_BASE_MS,
            _ => {
                let later_ms: i64 = self.steps_after(time_ms).map(|step| step.size_ms).sum();
                time_ms.saturating_add_signed(self.offset_ms() - later_ms)
            }
        }
    }

    /// Converts Unix time in milliseconds to log time. A time that has occurred twice maps to its
    /// last occurrence, and a time that was skipped maps to the step over it.
    pub fn to_log(&self, wall_ms: u64) -> u64 {
        let mut offset_ms = self.offset_ms();
        let mut end_ms = u64::MAX;
        let mut skipped_at = None;
        for step in self.0.steps.iter().rev().chain([&wire::ClockStep::default()]) {
            let time_ms = wall_ms.saturating_add_signed(-offset_ms);
            if time_ms >= end_ms {
                skipped_at.get_or_insert(end_ms);
            } else if time_ms >= step.time_ms {
                return time_ms;
            }
            offset_ms -= step.size_ms;
            end_ms = step.time_ms;
        }
        skipped_at.unwrap_or(0)
    }

    /// Returns the log time at which a timer fires, unless the wall time steps before then.
    pub fn fires_at(&self, due_ms: u64) -> u64 {
        if TimeScale::Wall.due_times().contains(&due_ms) {
            self.to_wall(due_ms).saturating_add_signed(-self.offset_ms())
        } else {
            due_ms
        }
    }

    /// Returns the sum of the steps after the log time `time_ms` that no operator has accepted, or 0
    /// if it is negative.
    pub fn unconfirmed_ms(&self, time_ms: u64) -> u64 {
        let unconfirmed = self.steps_after(time_ms).filter(|step| !step.is_accepted);
        unconfirmed.map(|step| step.size_ms).sum::<i64>().max(0) as u64
    }

    /// Returns the log time up to which data is at least `age_ms` old at the log time `now_ms`.
    /// Accepted steps count as elapsed time, except for those that undo a step backward.
    pub fn cutoff_ms(&self, now_ms: u64, age_ms: u64) -> u64 {
        let plain_ms = now_ms.saturating_sub(age_ms);
        let mut accepted: Vec<_> =
            self.steps_after(plain_ms).filter(|step| step.is_accepted).collect();
        let mut later_ms: i64 = accepted.iter().map(|step| step.size_ms).sum();
        let mut cutoff_ms = plain_ms;
        // Go from the oldest period to the newest, and stop at the first that has younger data.
        while let Some(step) = accepted.pop() {
            let expired_ms = plain_ms.saturating_add_signed(later_ms);
            cutoff_ms = cutoff_ms.max(expired_ms.min(step.time_ms - 1));
            if expired_ms < step.time_ms {
                break;
            }
            later_ms -= step.size_ms;
        }
        cutoff_ms
    }

    /// Marks the steps up to the log time `until_ms` as accepted.
    pub fn accept(&mut self, until_ms: u64) {
        for step in &mut self.0.steps {
            step.is_accepted |= step.time_ms <= until_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history whose wall time is wrong by `error_ms` between the log times 1000 and 1100.
    fn corrected(error_ms: i64) -> ClockHistory {
        let mut history = ClockHistory::default();
        history.step(1000, error_ms);
        history.step(1100, 0);
        history
    }

    #[test]
    fn times_before_and_after_an_error_are_right() {
        for error_ms in [500, -500] {
            let history = corrected(error_ms);
            for time_ms in [999, 1100, 1550] {
                assert_eq!([history.to_wall(time_ms), history.to_log(time_ms)], [time_ms; 2]);
            }
            assert_eq!(history.to_wall(1050) as i64, 1050 + error_ms);
            assert_eq!(history.unconfirmed_ms(999), 0);
        }
        assert_eq!(corrected(500).to_log(1050), 1000);
    }

    #[test]
    fn step_moves_only_the_timers_on_the_wall_scale() {
        let mut history = ClockHistory::default();
        history.step(1000, 300);
        assert_eq!(TimeScale::ALL.map(|scale| history.fires_at(scale.due_at(2000))), [2000, 1700]);
        assert_eq!(TimeScale::ALL.map(|scale| history.to_wall(scale.due_at(2000))), [2300, 2000]);
    }

    #[test]
    fn accepted_step_ages_only_the_data_before_it() {
        let mut history = ClockHistory::default();
        history.step(1000, 500);
        assert_eq!(history.cutoff_ms(1200, 400), 800);
        history.accept(1200);
        assert_eq!(history.cutoff_ms(1200, 400), 999);
        assert_eq!(history.cutoff_ms(1200, 900), 800);
    }

    #[test]
    fn accepted_correction_ages_nothing() {
        for mut history in [corrected(500), corrected(-500)] {
            history.accept(1200);
            assert_eq!(history.cutoff_ms(1200, 400), 800);
        }
    }
}
