//! Purges the deleted topics that can no longer be restored.

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_state::DELETED_TOPIC_TTL_MS;
use raftmq_state::catalog::Kind;
use raftmq_state::command::Command;
use tokio_util::sync::CancellationToken;

use super::{SWEEP_INTERVAL, until_cancelled};
use crate::consume::sent_back::{self, EndedRetries};
use crate::node::Node;
use crate::request::HandleError;

/// Purges topics periodically while this node is the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    until_cancelled(stop, async move { sweep(&node).await })
}

async fn sweep(node: &Node) {
    loop {
        sleep_aligned(SWEEP_INTERVAL).await;
        // An outdated catalog may lack the restore of a deleted topic.
        if node.leading_term().is_some() && node.may_expire_messages() {
            purge_topics(node, node.recorded_log_time()).await;
        }
    }
}

/// Purges the deleted topics whose grace period has ended at `now`.
async fn purge_topics(node: &Node, now: LogTime) {
    let until = node.state.clock_history().cutoff(now, DELETED_TOPIC_TTL_MS);
    loop {
        let expired = {
            let state = node.state.read();
            let topic =
                state.purgeable_topics().find(|topic| LogTime(topic.record.deleted_ms) <= until);
            topic.map(|topic| topic.record.clone())
        };
        let Some(topic) = expired else { return };
        if discard_retries(node, &topic).await.is_err() {
            return;
        }
        let purge = Command::PurgeTopic(wire::PurgeTopic { topic_id: topic.id().get() });
        if node.proposer.propose(&purge).await.is_err() {
            // The next sweep retries.
            return;
        }
        tracing::info!(
            topic = topic.name.as_str(),
            "purged a deleted topic after its grace period"
        );
    }
}

/// Discards the retries of a deleted topic, unless they may belong to a later topic of the same name.
async fn discard_retries(node: &Node, topic: &wire::TopicRecord) -> Result<(), HandleError> {
    let is_defined = node
        .state
        .read()
        .catalog
        .get(Kind::Topic, &topic.name)
        .is_some_and(|entry| entry.topic().is_some());
    for group in sent_back::groups_with_retries(node).iter().filter(|_| !is_defined) {
        EndedRetries::of_topic(node, group, &topic.name).discard(node).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::TopicId;

    use super::*;
    use crate::node::test_util::single_node_fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_deleted_topic_is_purged_after_its_grace_period() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let create = wire::CreateTopic { name: "t".to_owned(), ..Default::default() };
        let create = Command::CreateTopic(wire::CreateTopic { uid: 7, ..create });
        for command in [
            create,
            Command::DeleteTopic(wire::DeleteTopic { name: "t".to_owned(), ..Default::default() }),
        ] {
            node.proposer.propose(&command).await.unwrap();
        }
        let deleted_ms = node.state.read().deleted_topics[&TopicId(1)].record.deleted_ms;
        for (age_ms, count) in [(DELETED_TOPIC_TTL_MS - 1, 1), (DELETED_TOPIC_TTL_MS, 0)] {
            purge_topics(&node, LogTime(deleted_ms + age_ms)).await;
            assert_eq!(node.state.read().deleted_topics.len(), count);
        }
        raft.shutdown().await;
    }
}
