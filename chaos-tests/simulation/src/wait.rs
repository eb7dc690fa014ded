//! Waits for conditions in virtual time.

use std::time::Duration;

use raftmq_env::trace;
use tokio::time::Instant;

/// The time within which a cluster without faults must reach an expected state.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Polls the condition until it is true. Returns `false` on timeout.
pub async fn eventually(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    true
}

/// Waits until `problem` returns `None`, and otherwise reports its result as a violation.
pub async fn wait_until_resolved(problem: impl Fn() -> Option<String>) {
    if !eventually(TIMEOUT, || problem().is_none()).await {
        let problem = problem().unwrap_or_default();
        trace::violation(format_args!("after {TIMEOUT:?} without faults, {problem}"));
    }
}

/// Retries `attempt` until it succeeds. Reports a violation if that takes too long.
pub async fn retry(action: &str, mut attempt: impl AsyncFnMut() -> anyhow::Result<()>) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = attempt().await {
        if Instant::now() >= deadline {
            return trace::violation(format_args!("the operator failed to {action}: {error:#}"));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
