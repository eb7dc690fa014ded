//! Polling with a timeout, and the error type that distinguishes cluster failures from harness
//! errors.

use std::time::{Duration, Instant};

/// An error showing that the cluster broke a guarantee, which fails the drill. Any other error is a
/// harness error and makes the verdict unknown.
#[derive(Debug, thiserror::Error)]
pub enum Unmet {
    /// The harness observed a state that must never occur.
    #[error("{0}")]
    Wrong(String),
    /// An expected state was not reached before the timeout.
    #[error("{0}")]
    Late(String),
}

impl Unmet {
    /// Returns the first `Unmet` in the cause chain of `error`, if any.
    pub fn find(error: &anyhow::Error) -> Option<&Self> {
        error.chain().find_map(|cause| cause.downcast_ref())
    }
}

/// Returns early with [`Unmet::Wrong`] and the formatted message unless the condition holds.
macro_rules! must {
    ($holds:expr, $($text:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err($crate::Unmet::Wrong(format!($($text)+)).into());
        }
    };
}
pub(crate) use must;

/// Prints a measurement. Tests never assert on it: `benchmarks/limits.sh` compares it with its row
/// in `benchmarks/limits.txt`.
pub fn report_measurement(name: &str, value: u128) {
    println!("measured {name} {value}");
}

const PAUSE: Duration = Duration::from_millis(50);

/// Polls `attempt` every 50 ms until it succeeds, and returns its value.
///
/// # Errors
/// Returns [`Unmet::Late`] if `attempt` still fails after `limit`. The message includes `what`,
/// which describes the awaited condition, and the last error.
pub async fn until<T>(
    what: &str,
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let begin = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if begin.elapsed() > limit => {
                let text = format!("timed out after {limit:?} waiting for {what}: {error:#}");
                return Err(Unmet::Late(text).into());
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}
