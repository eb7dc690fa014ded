//! Lets a command that polls the cluster outlast an election.

use std::time::{Duration, Instant};

use raftmq_client::AdminError;

use crate::exit::Failure;

/// The longest time that a membership change or a drain tolerates an unavailable leader, for
/// example during an election or a restart.
pub const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns `Ok` if the caller should retry after `error`.
///
/// A leader can fail in the middle of a change, which its successor then completes. Once the change
/// may have started, transient errors are therefore tolerated for `UNAVAILABLE_TIMEOUT`.
pub fn tolerate_transient(
    error: AdminError,
    last_response_at: &mut Option<Instant>,
) -> Result<(), Failure> {
    if matches!(error, AdminError::Unknown { .. }) {
        // The outcome is unknown, so the change may have started.
        last_response_at.get_or_insert_with(Instant::now);
    }
    if is_transient(&error)
        && last_response_at.is_some_and(|time| time.elapsed() < UNAVAILABLE_TIMEOUT)
    {
        return Ok(());
    }
    Err(error.into())
}

/// Returns whether a retry of the failed request may succeed.
pub fn is_transient(error: &AdminError) -> bool {
    match error {
        AdminError::Unreachable(_) | AdminError::Unavailable(_) | AdminError::Unknown { .. } => {
            true
        }
        AdminError::Rejected { code, .. } => *code == tonic::Code::ResourceExhausted,
        AdminError::InvalidAddress(_)
        | AdminError::Ambiguous(_)
        | AdminError::InvalidBrokerGroup(_) => false,
    }
}
