//! Moves a consumer group's retry messages from a source cluster to a target cluster, after the
//! group's consumers have switched to the target.
//!
//! Retries that are not due yet are not copied. They enter the source's retry queue when they are
//! due, so the caller must call `move_retries` again later.

use std::ops::ControlFlow;
use std::sync::Arc;

use raftmq_client::remoting::{Batch, Cluster, RemoteQueue, RemotingError};
use raftmq_proto::names;

use super::queue::{Cursor, PullMode, QueueCopier};

/// Copies the group's unconsumed retry messages to the target, and marks them as consumed at the
/// source. Does nothing if the target has no retry queue for the group.
pub(crate) async fn move_retries(
    from: &Arc<Cluster>,
    to: &Arc<Cluster>,
    group: &str,
) -> Result<(), RemotingError> {
    let topic = names::retry_topic(group);
    let targets = to.queues(&topic).await?.unwrap_or_default();
    let Some(target) = targets.first() else { return Ok(()) };
    for source in from.queues(&topic).await?.unwrap_or_default() {
        let source = RemoteQueue::new(from, &topic, source);
        let next = source.group_offset(group).await?.unwrap_or(0);
        let copier = QueueCopier::new(source, RemoteQueue::new(to, &topic, target.clone()));
        let cursor = RetryCursor { source: &copier.source, group, next };
        copier.copy(PullMode::Immediate, cursor).await?;
    }
    Ok(())
}

/// A consumer group's offset in its source retry queue. The copy finishes at the end of the queue.
struct RetryCursor<'a> {
    source: &'a RemoteQueue,
    group: &'a str,
    next: i64,
}

impl Cursor for RetryCursor<'_> {
    type Output = ();

    fn position(&self) -> i64 {
        self.next
    }

    async fn advance(&mut self, batch: &Batch) -> Result<ControlFlow<()>, RemotingError> {
        if batch.next_offset() <= self.next {
            return Ok(ControlFlow::Break(()));
        }
        self.next = batch.next_offset();
        // If this commit fails, the messages are copied again and the group may receive duplicates.
        self.source.commit_offset(self.group, self.next).await?;
        Ok(ControlFlow::Continue(()))
    }
}
