//! The progress and the rate limit of the moves out of this broker group, which only its leader knows.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_core::node::Node;
use raftmq_env::sync::Mutex;
use tokio::time::Instant;

/// The number of failures that are not reported. A target usually learns of a move after its source.
const QUIET_FAILURES: u32 = 3;

/// The progress of a move that has started.
#[derive(Clone, Debug, Default)]
pub struct MoveProgress {
    /// The size of the message records that the target has.
    pub copied_bytes: u64,
    /// The reason why the last attempt has failed, or empty if a step has succeeded since.
    pub error: String,
    failures: u32,
}

#[derive(Default)]
struct Registry {
    moves: Mutex<BTreeMap<u64, MoveProgress>>,
    /// The time at which the rate limit admits the last batch that was charged.
    admitted_at: Mutex<Option<Instant>>,
}

/// Returns the progress of the move with this ID, if this leader has started it.
pub fn move_progress(node: &Node, move_id: u64) -> Option<MoveProgress> {
    node.extension::<Registry>().moves.lock().get(&move_id).cloned()
}

fn update<T>(node: &Node, move_id: u64, change: impl FnOnce(&mut MoveProgress) -> T) -> T {
    change(node.extension::<Registry>().moves.lock().entry(move_id).or_default())
}

pub(super) fn record_start(node: &Node, move_id: u64, copied_bytes: u64) {
    update(node, move_id, |progress| progress.copied_bytes = copied_bytes);
}

pub(super) fn record_step(node: &Node, move_id: u64, bytes: u64) {
    metrics::counter!("raftmq_move_copied_bytes_total").increment(bytes);
    update(node, move_id, |progress| {
        *progress =
            MoveProgress { copied_bytes: progress.copied_bytes + bytes, ..Default::default() };
    });
}

/// Returns the number of failures since the last successful step.
pub(super) fn record_failure(node: &Node, move_id: u64, error: &str) -> u32 {
    update(node, move_id, |progress| {
        if progress.failures >= QUIET_FAILURES {
            error.clone_into(&mut progress.error);
        }
        progress.failures = progress.failures.saturating_add(1);
        progress.failures
    })
}

pub(super) fn remove(node: &Node, move_id: u64) {
    let registry = node.extension::<Registry>();
    registry.moves.lock().remove(&move_id);
    // Later moves must not wait for a batch that a cancelled one has never sent.
    *registry.admitted_at.lock() = None;
}

pub(super) fn clear(node: &Node) {
    node.extension::<Registry>().moves.lock().clear();
}

/// Waits until the rate limit admits `bytes`, and returns the time that it has waited. A rate of 0
/// means no limit.
pub(super) async fn throttle(node: &Node, bytes: u64, bytes_per_second: u64) -> Duration {
    if bytes == 0 || bytes_per_second == 0 {
        return Duration::ZERO;
    }
    let cost = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
    let now = Instant::now();
    let admitted_at = {
        let registry = node.extension::<Registry>();
        let mut last = registry.admitted_at.lock();
        let next = now.max(last.unwrap_or(now) + cost);
        *last.insert(next)
    };
    tokio::time::sleep_until(admitted_at).await;
    admitted_at - now
}
