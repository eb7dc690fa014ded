//! Immediate process exit after a fatal error.

use std::sync::OnceLock;

/// The exit code of a server whose log or state can no longer be trusted.
const CANNOT_GO_ON: i32 = 70;

/// The hook that flushes buffered log lines before a fatal exit.
static FLUSH_LOG: OnceLock<fn()> = OnceLock::new();

/// Registers a hook that [`end_process`] calls before exiting. A program that writes its log on a
/// background thread uses it to flush buffered lines.
pub fn flush_log_at_end(flush_log: fn()) {
    // An error means that a hook is already registered.
    let _first = FLUSH_LOG.set(flush_log);
}

/// Logs `why` and exits immediately with code 70. The other nodes keep running, and the supervisor
/// restarts this process.
///
/// Exit handlers are skipped, because they would tear down RocksDB while other threads still use
/// it, which aborts the process.
pub fn end_process(why: &str) -> ! {
    tracing::error!(why, "fatal error; exiting");
    if let Some(flush_log) = FLUSH_LOG.get() {
        flush_log();
    }
    signal_hook::low_level::exit(CANNOT_GO_ON)
}
