//! Lets a poll finish after its caller has dropped it, and releases the messages that no consumer will see.
//!
//! A pop costs an attempt as soon as it is applied. Dropping the poll, for example at its deadline, would
//! therefore move a message towards the dead-letter topic although no consumer has received it.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Delivered, Receive};
use crate::consume::{Settle, Settlement};
use crate::request::RequestContext;

/// The timeout of a release. If it fails, the messages return after their invisible time.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// A poll that runs in the task of its caller, and in its own task once the caller has dropped it. Spawning
/// up front would make every receive request wake another thread.
struct SpawnOnDrop<T: Send + 'static> {
    /// `None` once the poll has completed.
    poll: Option<BoxFuture<'static, T>>,
    abandoned: CancellationToken,
    runtime: raftmq_env::task::Handle,
}

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        if let Some(poll) = self.poll.take() {
            self.abandoned.cancel();
            drop(self.runtime.spawn(poll));
        }
    }
}

/// Runs the poll that `start` returns to completion. If the caller drops it, the token is cancelled, and the
/// poll must release its messages.
pub(crate) async fn to_completion<T: Send + 'static>(
    start: impl FnOnce(CancellationToken) -> BoxFuture<'static, T>,
) -> T {
    let abandoned = CancellationToken::new();
    let poll = Some(start(abandoned.clone()));
    let mut guard = SpawnOnDrop { poll, abandoned, runtime: raftmq_env::task::Handle::current() };
    let output = guard.poll.as_mut().expect("the poll has just started").await;
    guard.poll = None;
    output
}

impl Receive {
    /// Returns the request that releases `messages` without an attempt, with its context. Returns `None` if there
    /// are none, or if a retry of the request recovers them by its attempt id.
    pub(crate) fn release(
        &self,
        caller: &RequestContext,
        messages: &[Delivered],
    ) -> Option<(RequestContext, Settle)> {
        if messages.is_empty() || self.holder.is_renewed() && self.attempt_hash != 0 {
            return None;
        }
        let release = |message: &Delivered| (message.receipt_handle.clone(), Settlement::Release);
        let deliveries = messages.iter().map(release).collect();
        let context =
            RequestContext { deadline: Instant::now() + RELEASE_TIMEOUT, ..caller.clone() };
        Some((context, Settle { topic: self.topic.clone(), group: self.group.clone(), deliveries }))
    }
}
