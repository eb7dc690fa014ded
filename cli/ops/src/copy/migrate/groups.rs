//! Copies consumer offsets, so that a group resumes at the same message in the target cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::TryFutureExt as _;
use raftmq_client::remoting::{Cluster, RemoteQueue, RemotingError};
use raftmq_proto::remoting::{Frame, codes};
use serde::Deserialize;

use super::queue::{CopiedOffset, MigratedQueue};
use crate::copy::metadata;
use crate::copy::queue::QueueCopier;
use crate::copy::retries::{Retries, RetryQueues};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Groups {
    group_list: Vec<String>,
}

/// The consumer groups of one topic.
#[derive(Default)]
pub struct SyncedGroups {
    pub count: usize,
    /// The number of their retries that are still in the source.
    pub retries: u64,
}

/// Copies the offsets of every group that consumes `topic`. Of the groups of JMS clients, only
/// `bound_groups` count.
///
/// # Errors
/// Returns an error if a broker cannot list its groups or a group fails. The remaining groups are
/// still copied.
pub(crate) async fn copy(
    from: &Cluster,
    topic: &str,
    queues: &[Arc<MigratedQueue>],
    bound_groups: &metadata::GroupSettings,
    retry_queues: &RetryQueues,
) -> Result<SyncedGroups, RemotingError> {
    let mut groups = Vec::new();
    let mut failure = None;
    let brokers: BTreeSet<&String> =
        queues.iter().map(|queue| &queue.copier.source.queue.broker).collect();
    for broker in brokers {
        let request = Frame::request(codes::QUERY_TOPIC_CONSUME_BY_WHO).with("topic", topic);
        match from.call_broker(broker, request).await {
            Ok(response) => groups.extend(from.json::<Groups>(&response.body)?.group_list),
            Err(error) => failure = Some(error),
        }
    }
    groups.sort_unstable();
    groups.dedup();
    groups.retain(|group| !metadata::is_system_group(group));
    // RocketMQ keeps the offsets of a deleted group, and committing them would create the group in
    // the target. Listing all groups is expensive, so it is done only for groups not seen before.
    let is_known =
        |group: &str| queues.iter().any(|queue| queue.offsets.lock().contains_key(group));
    if !groups.iter().all(|group| is_known(group)) {
        let listed = metadata::application_groups(from).await;
        let exists = |group: &str| listed.as_ref().is_ok_and(|all| all.contains_key(group));
        groups.retain(|group| is_known(group) || exists(group));
        failure = failure.or(listed.err());
    }
    let bound = bound_groups
        .iter()
        .filter(|(_, group)| metadata::bound_topic(group).as_deref() == Some(topic));
    groups.extend(bound.map(|(name, _)| name.clone()));
    let mut synced = SyncedGroups::default();
    for group in &groups {
        let retries = retry_queues.of(group, &queues[0].copier);
        match copy_group(group, queues, &retries).and_then(|()| retries.count()).await {
            Ok(retry_count) => {
                synced.count += 1;
                synced.retries += retry_count;
            }
            Err(error) if was_deleted(from, group, &error).await => {}
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.map_or(Ok(synced), Err)
}

/// Returns whether `error` means that the group was deleted during the migration.
async fn was_deleted(from: &Cluster, group: &str, error: &RemotingError) -> bool {
    error.has_code(codes::SUBSCRIPTION_GROUP_NOT_EXIST)
        && metadata::application_groups(from).await.is_ok_and(|all| !all.contains_key(group))
}

/// Copies the offsets of one group.
///
/// A group with members in the target cluster has moved. It gets offsets only where it has consumed nothing, and its
/// retry messages are moved once it has no members at the source. Even if its members disconnect
/// later, the progress that it has made in the target is never rewound.
async fn copy_group(
    group: &str,
    queues: &[Arc<MigratedQueue>],
    retries: &Retries<'_>,
) -> Result<(), RemotingError> {
    let QueueCopier { source, target, .. } = &queues[0].copier;
    let has_moved = has_members(target, group).await?;
    for queue in queues {
        copy_one(group, queue, has_moved).await?;
    }
    if has_moved && !has_members(source, group).await? {
        retries.move_all().await?;
    }
    Ok(())
}

/// Returns whether any member of `group` is connected to the broker of `queue`.
async fn has_members(queue: &RemoteQueue, group: &str) -> Result<bool, RemotingError> {
    let request = Frame::request(codes::GET_CONSUMER_CONNECTION_LIST).with("consumerGroup", group);
    match queue.call(request).await {
        Ok(_) => Ok(true),
        Err(error) if error.has_code(codes::CONSUMER_NOT_ONLINE) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn copy_one(
    group: &str,
    queue: &MigratedQueue,
    has_moved: bool,
) -> Result<(), RemotingError> {
    let copier = &queue.copier;
    let known = queue.offsets.lock().get(group).copied();
    // An unchanged source offset must not undo a change that was made in the target cluster.
    let is_changed = |source: &i64| known.is_none_or(|last| last.source != Some(*source));
    let Some(source) = copier.source.group_offset(group).await?.filter(is_changed) else {
        return Ok(());
    };
    let current = copier.target.group_offset(group).await?;
    // The group may have moved for another topic, and have consumed nothing of this one.
    if has_moved && current.is_some_and(|offset| offset != 0) {
        queue.offsets.lock().entry(group.to_owned()).or_default();
        return Ok(());
    }
    // RocketMQ 4 keeps the offsets of a deleted topic. An offset in a queue that started empty is
    // therefore stale and may be overwritten.
    let stale = if queue.is_new() { current } else { None };
    let first = CopiedOffset { source: None, target: stale };
    let last = *queue.offsets.lock().entry(group.to_owned()).or_insert(first);
    let Some(offset) = queue.translate(source).await? else { return Ok(()) };
    if should_update(current, offset, last.target) {
        copier.target.commit_offset(group, offset).await?;
    }
    let copied = CopiedOffset { source: Some(source), target: Some(offset) };
    queue.offsets.lock().insert(group.to_owned(), copied);
    Ok(())
}

/// Returns whether the target offset `current` should be set to `offset`. It moves backwards only
/// if it still has the value that the migration wrote `last`.
fn should_update(current: Option<i64>, offset: i64, last: Option<i64>) -> bool {
    // RocketMQ reports 0 for a group that has not consumed the queue yet.
    current.is_none_or(|current| current == 0 || current < offset || Some(current) == last)
}

#[cfg(test)]
mod tests {
    use raftmq_client::remoting::Queue;

    use super::*;
    use crate::copy::fake::cluster;

    #[tokio::test]
    async fn failure_to_list_groups_is_an_error() {
        let busy =
            |request: &Frame| request.response_with_remark(codes::SYSTEM_ERROR, String::new());
        let cluster = Arc::new(cluster(busy).await);
        let queue = RemoteQueue::new(&cluster, "t", Queue { broker: "b".to_owned(), id: 0 });
        let queue = QueueCopier::new(queue.clone(), queue, &Default::default());
        let queues = [Arc::new(MigratedQueue::new(queue))];
        let copied = copy(&cluster, "t", &queues, &Default::default(), &Default::default()).await;
        assert!(copied.is_err(), "`raftmq migrate --once` would exit without copying offsets");
    }

    #[test]
    fn progress_in_the_target_cluster_is_never_rewound() {
        assert!(
            should_update(None, 5, None)
                && should_update(Some(0), 0, None)
                && should_update(Some(4), 5, None)
        );
        assert!(!should_update(Some(6), 5, None), "an earlier run or the group itself was ahead");
        assert!(!should_update(Some(6), 5, Some(4)), "the group has advanced from 4 in the target");
        assert!(should_update(Some(6), 5, Some(6)), "the offset was rewound at the source");
    }
}
