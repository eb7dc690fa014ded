//! Moves the messages that a consumer group is to try again, once the group itself has moved.
//!
//! Not here: those that are not due yet. They come into the same queue at the source, and are taken along later.

use std::sync::Arc;
use std::time::Duration;

use raftmq_client::remoting::CallError;
use raftmq_client::remoting::Cluster;
use raftmq_proto::names;

use super::offsets;
use super::queue::QueueCopy;
use super::queue::next_offset;

/// Copies what the group has not tried again at the source, and notes there that it has.
pub async fn take_along(
    from: &Arc<Cluster>,
    to: &Arc<Cluster>,
    group: &str,
) -> Result<(), CallError> {
    let topic = names::retry_topic(group);
    let targets = to.queues(&topic).await?.unwrap_or_default();
    let Some(target) = targets.first() else { return Ok(()) };
    for source in from.queues(&topic).await?.unwrap_or_default() {
        let queue = QueueCopy::new(from.clone(), to.clone(), topic.clone(), source, target.clone());
        take_queue(from, &topic, group, &queue).await?;
    }
    Ok(())
}

async fn take_queue(
    from: &Cluster,
    topic: &str,
    group: &str,
    queue: &QueueCopy,
) -> Result<(), CallError> {
    let source = &queue.source;
    let mut next = offsets::get(from, topic, group, source).await?.unwrap_or(0);
    loop {
        let (answer, records) = queue.pull(from, source, next, Duration::ZERO).await?;
        queue.send(&records).await?;
        let after = next_offset(&answer, &records).unwrap_or(next);
        if after <= next {
            return Ok(());
        }
        next = after;
        // If this fails they are sent again, and a group may get them twice.
        offsets::set(from, topic, group, source, next).await?;
    }
}
