//! Moves a consumer group's retry messages after the group itself has moved to the other cluster.
//!
//! Retries that are not due yet are not copied. They enter the source's retry queue when they are
//! due, and a later pass moves them.

use std::sync::Arc;
use std::time::Duration;

use raftmq_client::remoting::Cluster;
use raftmq_client::remoting::RemotingError;
use raftmq_proto::names;

use super::offsets;
use super::queue::QueueCopier;
use super::queue::next_offset;

/// Copies the group's unconsumed retry messages to the target, and marks them as consumed at the
/// source.
pub async fn move_retries(
    from: &Arc<Cluster>,
    to: &Arc<Cluster>,
    group: &str,
) -> Result<(), RemotingError> {
    let topic = names::retry_topic(group);
    let targets = to.queues(&topic).await?.unwrap_or_default();
    let Some(target) = targets.first() else { return Ok(()) };
    for source in from.queues(&topic).await?.unwrap_or_default() {
        let queue =
            QueueCopier::new(from.clone(), to.clone(), topic.clone(), source, target.clone());
        move_queue(from, &topic, group, &queue).await?;
    }
    Ok(())
}

async fn move_queue(
    from: &Cluster,
    topic: &str,
    group: &str,
    queue: &QueueCopier,
) -> Result<(), RemotingError> {
    let source = &queue.source;
    let mut next = offsets::get(from, topic, group, source).await?.unwrap_or(0);
    loop {
        let (response, records) = queue.pull(from, source, next, Duration::ZERO).await?;
        queue.send(&records).await?;
        let after = next_offset(&response, &records).unwrap_or(next);
        if after <= next {
            return Ok(());
        }
        next = after;
        // If this commit fails, the messages are copied again and the group may receive duplicates.
        offsets::set(from, topic, group, source, next).await?;
    }
}
