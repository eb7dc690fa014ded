//! The end of a command: its error message and its exit code.

use std::process::ExitCode;

use raftmq_client::Admin;
pub use raftmq_ops::{Exit, Failure};

use crate::logging;

/// The list of exit codes in `--help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure
  2  invalid usage or configuration
  3  not found: no such topic or consumer group, or no message arrived within the wait time
  4  not available: no server was reachable or able to serve the request, or the result or
     change does not cover every broker group; retry later
  5  already exists
  6  not confirmed: a destructive command showed its preview and changed nothing
  7  violation: `verify` or `bench end-to-end` found a lost message or another broken guarantee
 70  fatal broker error: the disk failed or the data is corrupt (servers only)";

/// Prints `failure` to standard error and returns its exit code.
pub fn report(failure: &Failure) -> ExitCode {
    logging::print(&format!("error: {failure}\n"));
    ExitCode::from(failure.exit() as u8)
}

/// Fails if a broker group has yet to apply a change that was made with `admin`. A command calls
/// it last, because it must still print its result, such as a generated secret key.
pub fn check_published(admin: &Admin) -> Result<(), Failure> {
    let missing = admin.missing();
    for name_server in &missing.name_servers {
        tracing::warn!(name_server, "a name server does not reflect the change yet");
    }
    Failure::check_complete(&missing.broker_groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_exit_code_is_documented() {
        use Exit::*;
        for exit in [Failed, Usage, NotFound, Unavailable, AlreadyExists, Unconfirmed] {
            assert!(EXIT_CODES.contains(&format!("\n  {}  ", exit as u8)), "{exit:?}");
        }
    }
}
