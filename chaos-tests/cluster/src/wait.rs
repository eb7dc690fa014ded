//! Polling with a timeout, and the error type that distinguishes cluster failures from harness
//! errors.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// An error showing that the cluster broke a guarantee, which fails the drill (chaos test). Any
/// other error is a harness error and makes the verdict unknown.
#[derive(Debug, thiserror::Error)]
pub enum ClusterFailure {
    /// The harness observed a state that must never occur.
    #[error("{0}")]
    Assertion(String),
    /// An expected state was not reached before the timeout.
    #[error("{0}")]
    Timeout(String),
}

impl ClusterFailure {
    /// Returns the first `ClusterFailure` in the cause chain of `error`, if any.
    pub fn find(error: &anyhow::Error) -> Option<&Self> {
        error.chain().find_map(|cause| cause.downcast_ref())
    }
}

/// Returns early with [`ClusterFailure::Assertion`] and the formatted message unless the condition
/// holds.
#[macro_export]
macro_rules! must {
    ($holds:expr, $($text:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err($crate::ClusterFailure::Assertion(format!($($text)+)).into());
        }
    };
}

/// Prints a measurement. Tests never assert on it: `benchmarks/limits.sh` compares it with its row
/// in `benchmarks/limits.txt`.
pub fn report_measurement(name: &str, value: u128) {
    println!("measured {name} {value}");
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Longer than `POLL_INTERVAL`, because a blocking attempt usually runs a command.
const BLOCKING_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls `attempt` every 50 ms until it succeeds, and returns its value.
///
/// # Errors
/// Returns [`ClusterFailure::Timeout`] if `attempt` still fails after `timeout`. The message
/// includes the `description` of the awaited condition, and the last error.
pub async fn eventually<T>(
    description: &str,
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let begin = Instant::now();
    loop {
        if let Some(value) = check_attempt(description, begin, timeout, attempt().await)? {
            return Ok(value);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The blocking form of [`eventually`], which polls every 100 ms and needs no runtime.
pub fn eventually_blocking<T, E: Display>(
    description: &str,
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> anyhow::Result<T> {
    let begin = Instant::now();
    loop {
        if let Some(value) = check_attempt(description, begin, timeout, attempt())? {
            return Ok(value);
        }
        std::thread::sleep(BLOCKING_POLL_INTERVAL);
    }
}

/// Returns the value of a successful attempt, or `None` if there is time for another attempt.
fn check_attempt<T>(
    description: &str,
    begin: Instant,
    timeout: Duration,
    result: Result<T, impl Display>,
) -> Result<Option<T>, ClusterFailure> {
    match result {
        Err(error) if begin.elapsed() > timeout => Err(ClusterFailure::Timeout(format!(
            "timed out after {timeout:?} waiting for {description}: {error:#}"
        ))),
        result => Ok(result.ok()),
    }
}
