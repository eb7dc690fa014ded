//! The time of the broker group, as `raftmq_raft_store::clock` defines it.

use raftmq_proto::time::{LogTime, WallTime};
use raftmq_raft_store::clock::UNCONFIRMED_DOWNTIME_MAX_MS;

use super::Node;

impl Node {
    /// Returns the log time, which is comparable with the times in the state.
    pub fn log_time(&self) -> LogTime {
        self.raft.clock().now().log_ms.max(self.state.log_time())
    }

    /// Returns the log time for decisions to delete data. It excludes an unconfirmed downtime that no
    /// applied entry has recorded yet, because the clock history cannot discount that one.
    pub fn recorded_log_time(&self) -> LogTime {
        let now = self.log_time();
        let downtime_ms = self.raft.clock().now().downtime_ms;
        now.saturating_sub(downtime_ms.saturating_sub(self.state.clock_history().downtime_ms()))
    }

    /// Returns the age at `now` of data from `time`, without unconfirmed downtimes.
    pub fn age_ms(&self, time: LogTime, now: LogTime) -> u64 {
        self.state.clock_history().age_ms(time, now)
    }

    /// Returns the wall time, which is comparable with clients' times.
    pub fn wall_time(&self) -> WallTime {
        self.raft.clock().wall_time()
    }

    /// Returns the start of the newest complete backup. A restored broker group has a new ID, and the
    /// backups of the original do not count for it.
    pub fn backup_begun_at(&self) -> Option<WallTime> {
        let backup = self.state.read().backup;
        let is_own = backup.broker_group_id == self.raft.broker_group_id();
        (is_own && backup.begun_ms > 0).then_some(WallTime(backup.begun_ms))
    }

    /// Converts a log time to wall time, for a response.
    pub fn to_wall(&self, time: LogTime) -> WallTime {
        self.state.clock_history().to_wall(time)
    }

    /// Converts a due time on either scale to wall time, for a response.
    pub fn due_to_wall(&self, due_ms: u64) -> WallTime {
        self.state.clock_history().due_to_wall(due_ms)
    }

    /// Converts the wall time in a request to log time.
    pub fn to_log(&self, time: WallTime) -> LogTime {
        self.state.clock_history().to_log(time)
    }

    /// Returns the size of the unconfirmed jump that keeps retention from deleting messages, or 0.
    /// Unlike the other methods, it takes the state lock.
    pub fn unconfirmed_jump_ms(&self) -> u64 {
        let now = self.recorded_log_time();
        let history = self.state.clock_history();
        let retention_ms = self.settings().retention_ms();
        let cutoff = history.cutoff(now, retention_ms);
        let oldest = self.state.read().oldest_message_at();
        let jump_ms = history.unconfirmed_ms(oldest.max(cutoff));
        let keeps_messages = retention_ms > 0
            && oldest > LogTime(0)
            && history.age_ms(oldest, now) + jump_ms > history.age_ms(cutoff, now);
        if keeps_messages && jump_ms > UNCONFIRMED_DOWNTIME_MAX_MS { jump_ms } else { 0 }
    }
}
