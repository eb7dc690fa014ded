//! Random choices from the seed of the run.

use std::time::Duration;

use raftmq_env::draw;

/// Returns a random item, or `None` if there is none.
pub fn pick<T>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut items = Vec::from_iter(items);
    let last = items.len().checked_sub(1)?;
    Some(items.swap_remove(draw().between(0, last as u64) as usize))
}

/// Returns a random duration within the bounds.
pub fn random_duration(low_ms: u64, high_ms: u64) -> Duration {
    Duration::from_millis(draw().between(low_ms, high_ms))
}
