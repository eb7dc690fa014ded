//! Terminates a process that must not continue.

use std::sync::OnceLock;

/// Exit code of a server whose log or state cannot be trusted any more.
const CANNOT_GO_ON: i32 = 70;

/// Writes the log lines that are still in memory.
static FLUSH_LOG: OnceLock<fn()> = OnceLock::new();

/// Makes [`end_process`] call `flush_log` before the process ends, for a program whose log is written by another thread.
pub fn flush_log_at_end(flush_log: fn()) {
    // An error means that one is set already.
    let _first = FLUSH_LOG.set(flush_log);
}

/// Ends the process at once, with exit code 70. The other nodes keep running, and the supervisor restarts this process.
///
/// Without what runs at an ordinary exit: that would take RocksDB apart while other threads are in it,
/// and end in an abort.
pub fn end_process(why: &str) -> ! {
    tracing::error!(why, "ending the process");
    if let Some(flush_log) = FLUSH_LOG.get() {
        flush_log();
    }
    signal_hook::low_level::exit(CANNOT_GO_ON)
}
