//! Bounded waiting, and what it means when something does not come.

use std::time::{Duration, Instant};

/// The cluster did not do what it must: a finding. Every other error is the harness's own, after which
/// nothing is known.
#[derive(Debug, thiserror::Error)]
pub enum Unmet {
    /// Something was seen that must not be.
    #[error("{0}")]
    Wrong(String),
    /// Something did not come in time.
    #[error("{0}")]
    Late(String),
}

impl Unmet {
    /// What an error says of the cluster.
    pub fn find(error: &anyhow::Error) -> Option<&Self> {
        error.chain().find_map(|cause| cause.downcast_ref())
    }
}

/// Returns [`Unmet::Wrong`] with this text unless the condition holds.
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

/// Asks `attempt` until it gives a value; `what` says in the error what did not come in time.
///
/// An error of `attempt` means "not yet", the last one is part of the final error, an [`Unmet::Late`].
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
                let text = format!("waited {limit:?} for {what}: {error:#}");
                return Err(Unmet::Late(text).into());
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}
