//! Immediate process exit after a fatal error.

use std::sync::OnceLock;

/// The exit code of a server whose log or state can no longer be trusted.
const FATAL_EXIT_CODE: i32 = 70;

/// The hook that flushes buffered log lines before a fatal exit.
static FLUSH_LOG: OnceLock<fn()> = OnceLock::new();

/// Registers a hook that [`exit_immediately`] calls first. A program that writes its log on a
/// background thread uses it to flush buffered lines.
pub fn set_fatal_exit_hook(flush_log: fn()) {
    // An error means that a hook is already registered.
    let _already_set = FLUSH_LOG.set(flush_log);
}

/// Logs `reason` and exits immediately with code 70. The other nodes keep running, and the
/// supervisor restarts this process.
pub fn fatal_exit(reason: &str) -> ! {
    tracing::error!(reason, "fatal error; exiting");
    exit_immediately(FATAL_EXIT_CODE)
}

/// Flushes the log, and exits with `code` while other threads still run.
///
/// Exit handlers are skipped, because they would tear down RocksDB while those threads use it, which
/// aborts the process.
pub fn exit_immediately(code: i32) -> ! {
    if let Some(flush_log) = FLUSH_LOG.get() {
        flush_log();
    }
    signal_hook::low_level::exit(code)
}
