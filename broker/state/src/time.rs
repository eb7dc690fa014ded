//! Conversions between log time and wall time, which `raftmq_raft_store::clock` defines.
//!
//! Every time in the state is a log time, except for the times that a client has chosen: the
//! delivery time of a message, and the start time of a consumer group. A response converts log times
//! with the [`ClockHistory`].
//!
//! The log time includes the unconfirmed downtimes of a single node, which a wrong clock may have
//! caused. Whatever deletes data by age must therefore use [`ClockHistory::cutoff`].

use std::ops::Range;

use raftmq_proto::raftmq as wire;
use raftmq_proto::time::{LogTime, WallTime};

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

/// The steps of a broker group's wall time, and its unconfirmed downtimes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClockHistory(pub(crate) wire::ClockRecord);

impl ClockHistory {
    /// Returns the current wall time minus the current log time.
    pub fn offset_ms(&self) -> i64 {
        self.0.offset_ms
    }

    /// Returns the sum of all unconfirmed downtimes, including those that were accepted later.
    pub fn downtime_ms(&self) -> u64 {
        self.0.downtime_ms
    }

    /// Records the offset and the sum of the unconfirmed downtimes from the log time `time_ms` on.
    pub(crate) fn step(&mut self, time_ms: u64, offset_ms: i64, downtime_ms: u64) {
        let size_ms = offset_ms - std::mem::replace(&mut self.0.offset_ms, offset_ms);
        let downtime_ms =
            downtime_ms.saturating_sub(std::mem::replace(&mut self.0.downtime_ms, downtime_ms));
        let steps = &mut self.0.steps;
        steps.push(wire::ClockStep { time_ms, size_ms, is_accepted: false, downtime_ms });
        if steps.len() > STEPS_MAX {
            // A downtime that is forgotten counts as elapsed time, so other old steps go first.
            let other = steps[..STEPS_MAX / 2].iter().position(|step| step.downtime_ms == 0);
            steps.remove(other.unwrap_or(0));
        }
    }

    fn steps_after(&self, time_ms: u64) -> impl Iterator<Item = &wire::ClockStep> {
        self.0.steps.iter().rev().take_while(move |step| step.time_ms > time_ms)
    }

    /// Converts a log time to wall time. The values 0 and `u64::MAX`, which mean none and never, stay
    /// the same.
    pub fn to_wall(&self, time: LogTime) -> WallTime {
        self.due_to_wall(time.get())
    }

    /// Like [`Self::to_wall`], but for a due time on either [`TimeScale`].
    pub fn due_to_wall(&self, time_ms: u64) -> WallTime {
        WallTime(match time_ms {
            0 | u64::MAX => time_ms,
            WALL_DUE_BASE_MS.. => time_ms - WALL_DUE_BASE_MS,
            _ => {
                let later_ms: i64 = self.steps_after(time_ms).map(|step| step.size_ms).sum();
                time_ms.saturating_add_signed(self.offset_ms() - later_ms)
            }
        })
    }

    /// Converts a wall time to log time. A time that has occurred twice maps to its
    /// last occurrence, and a time that was skipped maps to the step over it.
    pub fn to_log(&self, time: WallTime) -> LogTime {
        let mut offset_ms = self.offset_ms();
        let mut end_ms = u64::MAX;
        let mut skipped_at = None;
        for step in self.0.steps.iter().rev().chain([&wire::ClockStep::default()]) {
            let time_ms = time.get().saturating_add_signed(-offset_ms);
            if time_ms >= end_ms {
                skipped_at.get_or_insert(end_ms);
            } else if time_ms >= step.time_ms {
                return LogTime(time_ms);
            }
            offset_ms -= step.size_ms;
            end_ms = step.time_ms;
        }
        LogTime(skipped_at.unwrap_or(0))
    }

    /// Returns the log time at which a timer fires, unless the wall time steps before then.
    pub fn fires_at(&self, due_ms: u64) -> LogTime {
        if TimeScale::Wall.due_times().contains(&due_ms) {
            LogTime(self.due_to_wall(due_ms).get().saturating_add_signed(-self.offset_ms()))
        } else {
            LogTime(due_ms)
        }
    }

    /// Returns the sum of the steps and downtimes after `time` that no operator has
    /// accepted, or 0 if it is negative.
    pub fn unconfirmed_ms(&self, time: LogTime) -> u64 {
        let unconfirmed = self.steps_after(time.get()).filter(|step| !step.is_accepted);
        unconfirmed.map(jump_ms).sum::<i64>().max(0) as u64
    }

    /// Returns the log time between `time` and `now`, without the unconfirmed downtimes.
    pub fn age_ms(&self, time: LogTime, now: LogTime) -> u64 {
        now.get().saturating_sub(self.without_downtimes(time.get()))
    }

    /// Moves a log time forward by the unconfirmed downtimes after it, as if they had not happened.
    fn without_downtimes(&self, time_ms: u64) -> u64 {
        let later = self.steps_after(time_ms);
        time_ms + later.map(|step| step.downtime_ms.min(step.time_ms - time_ms)).sum::<u64>()
    }

    /// Reverses [`Self::without_downtimes`].
    fn with_downtimes(&self, mut time_ms: u64) -> u64 {
        for step in self.0.steps.iter().rev() {
            if step.time_ms <= time_ms {
                break;
            }
            time_ms = time_ms.saturating_sub(step.downtime_ms);
        }
        time_ms
    }

    /// Returns the log time up to which data is at least `age_ms` old at `now`, and
    /// may be deleted. Steps and unconfirmed downtimes count as elapsed time only after an operator
    /// has accepted them, and only as far as they do not cancel each other.
    pub fn cutoff(&self, now: LogTime, age_ms: u64) -> LogTime {
        let now_ms = now.get();
        let mut cutoff_ms = self.with_downtimes(now_ms.saturating_sub(age_ms));
        let mut accepted: Vec<_> =
            self.steps_after(cutoff_ms).filter(|step| step.is_accepted).collect();
        let mut later_ms: i64 = accepted.iter().copied().map(jump_ms).sum();
        // Go from the oldest period to the newest, and stop at the first that has younger data.
        while let Some(step) = accepted.pop() {
            // Both times are without the downtimes.
            let step_ms = self.without_downtimes(step.time_ms);
            let expired_ms = now_ms.saturating_add_signed(later_ms).saturating_sub(age_ms);
            if expired_ms < step_ms {
                return LogTime(cutoff_ms.max(self.with_downtimes(expired_ms)));
            }
            let stopped_ms = step.time_ms.saturating_sub(step.downtime_ms);
            cutoff_ms = cutoff_ms.max((stopped_ms + (expired_ms - step_ms)).min(step.time_ms - 1));
            later_ms -= jump_ms(step);
        }
        LogTime(cutoff_ms)
    }

    /// Returns the log time at which data from `time` will be `age_ms` old, or `None`
    /// if it may already be deleted at `now`.
    pub(crate) fn kept_until(&self, time: LogTime, now: LogTime, age_ms: u64) -> Option<LogTime> {
        (now.get() < age_ms || time > self.cutoff(now, age_ms))
            .then(|| now.saturating_add(age_ms.saturating_sub(self.age_ms(time, now)).max(1)))
    }

    /// Marks the steps up to `until` as accepted.
    pub fn accept(&mut self, until: LogTime) {
        for step in &mut self.0.steps {
            step.is_accepted |= step.time_ms <= until.get();
        }
    }
}

/// Returns the amount by which the wall time has jumped at `step`.
fn jump_ms(step: &wire::ClockStep) -> i64 {
    step.size_ms.saturating_add_unsigned(step.downtime_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history whose wall time is wrong by `error_ms` between the log times 1000 and 1100.
    fn corrected(error_ms: i64) -> ClockHistory {
        let mut history = ClockHistory::default();
        history.step(1000, error_ms, 0);
        history.step(1100, 0, 0);
        history
    }

    #[test]
    fn times_before_and_after_an_error_are_right() {
        for error_ms in [500, -500] {
            let history = corrected(error_ms);
            for time_ms in [999, 1100, 1550] {
                assert_eq!(history.to_wall(LogTime(time_ms)), WallTime(time_ms));
                assert_eq!(history.to_log(WallTime(time_ms)), LogTime(time_ms));
            }
            assert_eq!(history.to_wall(LogTime(1050)).get() as i64, 1050 + error_ms);
            assert_eq!(history.unconfirmed_ms(LogTime(999)), 0);
        }
        assert_eq!(corrected(500).to_log(WallTime(1050)), LogTime(1000));
    }

    #[test]
    fn step_moves_only_the_timers_on_the_wall_scale() {
        let mut history = ClockHistory::default();
        history.step(1000, 300, 0);
        assert_eq!(
            TimeScale::ALL.map(|scale| history.fires_at(scale.due_at(2000))),
            [2000, 1700].map(LogTime)
        );
        assert_eq!(
            TimeScale::ALL.map(|scale| history.due_to_wall(scale.due_at(2000)).get()),
            [2300, 2000]
        );
    }

    #[test]
    fn accepted_step_ages_only_the_data_before_it() {
        let mut history = ClockHistory::default();
        history.step(1000, 500, 0);
        assert_eq!(history.cutoff(LogTime(1200), 400), LogTime(800));
        history.accept(LogTime(1200));
        assert_eq!(history.cutoff(LogTime(1200), 400), LogTime(999));
        assert_eq!(history.cutoff(LogTime(1200), 900), LogTime(800));
    }

    /// Returns a history with an unconfirmed downtime between the log times 1000 and 6000.
    fn after_downtime() -> ClockHistory {
        let mut history = ClockHistory::default();
        history.step(6000, 0, 5000);
        history
    }

    #[test]
    fn unconfirmed_downtime_ages_data_only_after_it_is_accepted() {
        let mut history = after_downtime();
        assert_eq!(history.cutoff(LogTime(6200), 400), LogTime(800));
        assert_eq!(history.cutoff(LogTime(6500), 400), LogTime(6100));
        assert_eq!(history.kept_until(LogTime(900), LogTime(6200), 400), Some(LogTime(6300)));
        assert_eq!(history.kept_until(LogTime(900), LogTime(6300), 400), None);
        assert_eq!(history.kept_until(LogTime(900), LogTime(6300), u64::MAX), Some(LogTime::MAX));
        assert_eq!(history.unconfirmed_ms(LogTime(900)), 5000);
        history.accept(LogTime(6200));
        assert_eq!(history.cutoff(LogTime(6200), 400), LogTime(5800));
        assert_eq!(history.cutoff(LogTime(6200), u64::MAX), LogTime(0));
        assert_eq!(history.cutoff(LogTime(6200), 5400), LogTime(800));
    }

    #[test]
    fn downtime_that_a_correction_has_undone_ages_nothing() {
        let mut history = after_downtime();
        history.step(6100, -5000, 5000);
        assert_eq!(history.unconfirmed_ms(LogTime(900)), 0);
        assert_eq!([900, 6200].map(|time_ms| history.to_wall(LogTime(time_ms)).get()), [900, 1200]);
        history.accept(LogTime(6200));
        assert_eq!(history.cutoff(LogTime(6200), 400), LogTime(800));
    }

    #[test]
    fn many_steps_do_not_confirm_a_downtime() {
        let mut history = after_downtime();
        for number in 1..=300 {
            history.step(6000 + number, number as i64 % 2, 5000);
        }
        assert_eq!(history.cutoff(LogTime(6300), 400), LogTime(900));
    }

    #[test]
    fn accepted_correction_ages_nothing() {
        for mut history in [corrected(500), corrected(-500)] {
            history.accept(LogTime(1200));
            assert_eq!(history.cutoff(LogTime(1200), 400), LogTime(800));
        }
    }
}
