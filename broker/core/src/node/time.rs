//! The time of the broker group, as `raftmq_raft_store::clock` defines it.

use raftmq_raft_store::clock::UNCONFIRMED_DOWNTIME_MAX_MS;

use super::Node;

impl Node {
    /// Returns the log time in milliseconds, which is comparable with the times in the state.
    pub fn now_ms(&self) -> u64 {
        self.raft.clock().now().log_ms.max(self.state.time_ms())
    }

    /// Returns the log time for decisions to delete data. It excludes an unconfirmed downtime that no
    /// applied entry has recorded yet, because the clock history cannot discount that one.
    pub fn recorded_now_ms(&self) -> u64 {
        let now_ms = self.now_ms();
        let downtime_ms = self.raft.clock().now().downtime_ms;
        now_ms.saturating_sub(downtime_ms.saturating_sub(self.state.clock_history().downtime_ms()))
    }

    /// Returns the age at `now_ms` of data from the log time `time_ms`, without unconfirmed downtimes.
    pub fn age_ms(&self, time_ms: u64, now_ms: u64) -> u64 {
        self.state.clock_history().age_ms(time_ms, now_ms)
    }

    /// Returns the wall time, as Unix time in milliseconds, which is comparable with clients' times.
    pub fn wall_ms(&self) -> u64 {
        self.raft.clock().wall_ms()
    }

    /// Returns the start of the newest complete backup, as Unix time in milliseconds. A restored
    /// broker group has a new ID, and the backups of the original do not count for it.
    pub fn backup_begun_ms(&self) -> Option<u64> {
        let backup = self.state.read().backup;
        let is_own = backup.broker_group_id == self.raft.broker_group_id();
        (is_own && backup.begun_ms > 0).then_some(backup.begun_ms)
    }

    /// Converts a log time or a due time to Unix time in milliseconds, for a response.
    pub fn to_wall(&self, time_ms: u64) -> u64 {
        self.state.clock_history().to_wall(time_ms)
    }

    /// Converts the Unix time in a request, in milliseconds, to log time.
    pub fn to_log(&self, wall_ms: u64) -> u64 {
        self.state.clock_history().to_log(wall_ms)
    }

    /// Returns the size of the unconfirmed jump that keeps retention from deleting messages, or 0.
    /// Unlike the other methods, it takes the state lock.
    pub fn unconfirmed_jump_ms(&self) -> u64 {
        let now_ms = self.recorded_now_ms();
        let history = self.state.clock_history();
        let retention_ms = self.settings().retention_ms();
        let cutoff_ms = history.cutoff_ms(now_ms, retention_ms);
        let oldest_ms = self.state.read().oldest_message_ms();
        let jump_ms = history.unconfirmed_ms(oldest_ms.max(cutoff_ms));
        let keeps_messages = retention_ms > 0
            && oldest_ms > 0
            && history.age_ms(oldest_ms, now_ms) + jump_ms > history.age_ms(cutoff_ms, now_ms);
        if keeps_messages && jump_ms > UNCONFIRMED_DOWNTIME_MAX_MS { jump_ms } else { 0 }
    }
}
