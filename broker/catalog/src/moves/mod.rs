//! Runs the moves that the catalog lists (`DESIGN.md#moves`).
//!
//! This module schedules the moves whose source is this broker group. `source` takes one of them
//! through its phases, `batch` reads its messages, and `append` transfers the queues that cannot
//! keep their offsets. `target` handles the requests of other sources.

mod append;
mod batch;
mod progress;
pub(crate) mod size_limit;
mod source;
mod target;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use raftmq_core::node::Node;
use raftmq_core::service::RequestRegistry;
use raftmq_state::State;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::append::run_drain;
pub use self::append::{local_bytes, return_dead_letters};
pub use self::progress::{MoveProgress, move_progress};

/// The number of topics that a source copies at the same time.
const COPIES_MAX: usize = 4;
/// The number of cancellations that a source completes at the same time.
const CANCELLATIONS_MAX: usize = 64;
/// The pause after a failed attempt. It is short, because sends may be waiting for the next one.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn register_requests(registry: &mut RequestRegistry) {
    registry.register::<target::Import>();
    registry.register::<target::Append>();
}

/// Runs the moves out of this broker group. Never returns.
pub(crate) async fn run(node: &Node) {
    let mut metadata = node.metadata.clone();
    let mut attempts = FuturesUnordered::new();
    let mut schedule = Schedule::default();
    progress::clear(node);
    loop {
        metadata.mark_unchanged();
        let topics = schedule.start(&node.state.read());
        for topic in topics {
            let task = raftmq_env::task::spawn(attempt(node.clone(), topic));
            attempts.push(AbortOnDropHandle::new(task));
        }
        tokio::select! {
            biased;
            Some(Ok(topic)) = attempts.next() => drop(schedule.running.remove(&topic)),
            Ok(()) = metadata.changed() => (),
            else => std::future::pending().await,
        }
    }
}

/// Gives the topics turns, so that failing moves do not hold up the others.
#[derive(Default)]
struct Schedule {
    running: BTreeSet<String>,
    last_started: String,
}

impl Schedule {
    /// Returns the topics whose next attempt starts now. A fenced topic never waits for its turn.
    fn start(&mut self, state: &State) -> Vec<String> {
        let catalog = &state.catalog;
        let member_id = catalog.local_member_id;
        let mut started: Vec<_> = state.moves.fenced().cloned().collect();
        let cancelled = catalog.cancelled_from(member_id).take(CANCELLATIONS_MAX);
        started.extend(cancelled.map(ToString::to_string));
        started.retain(|topic| self.running.insert(topic.clone()));
        let later = catalog.moving_from(member_id, &self.last_started);
        for topic in later.chain(catalog.moving_from(member_id, "")) {
            if self.running.len() >= COPIES_MAX {
                break;
            }
            if self.running.insert(topic.to_string()) {
                self.last_started = topic.to_string();
                started.push(topic.to_string());
            }
        }
        started
    }
}

/// Runs the move of `topic` until it ends or fails, and returns the name.
async fn attempt(node: Node, topic: String) -> String {
    let Some(planned) = node.state.read().catalog.running_move(&topic) else { return topic };
    match Box::pin(source::run(&node, &topic, planned)).await {
        Ok(()) => progress::remove(&node, planned.id),
        Err(status) => {
            let error = status.message();
            let failures = progress::record_failure(&node, planned.id, error);
            if failures.is_power_of_two() && failures > 4 {
                tracing::warn!(topic, error, failures, "failed to move a topic; retrying");
            }
            let is_fenced = node.state.read().moves.fenced().any(|fenced| *fenced == topic);
            tokio::time::sleep(RETRY_INTERVAL * if is_fenced { 1 } else { failures.min(10) }).await;
        }
    }
    topic
}
