//! The time of the broker group, as `raftmq_raft_store::clock` defines it. No method takes the
//! state lock.

use super::Node;

impl Node {
    /// Returns the log time in milliseconds, which is comparable with the times in the state.
    pub fn now_ms(&self) -> u64 {
        self.raft.clock().now().log_ms.max(self.state.time_ms())
    }

    /// Returns the wall time, as Unix time in milliseconds, which is comparable with clients' times.
    pub fn wall_ms(&self) -> u64 {
        self.raft.clock().wall_ms()
    }

    /// Converts a log time or a due time to Unix time in milliseconds, for a response.
    pub fn to_wall(&self, time_ms: u64) -> u64 {
        self.state.clock_history().to_wall(time_ms)
    }

    /// Converts the Unix time in a request, in milliseconds, to log time.
    pub fn to_log(&self, wall_ms: u64) -> u64 {
        self.state.clock_history().to_log(wall_ms)
    }
}
