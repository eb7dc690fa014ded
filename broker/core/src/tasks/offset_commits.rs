//! Commits the consumer offsets that pulls report. The leader buffers them, so that the pulls of a
//! consumer group share one command.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::until_cancelled;
use crate::consume::flush_buffered_commits;
use crate::node::Node;

/// The time for which the buffer collects further offsets after its first one.
const BUFFER_TIME: Duration = Duration::from_millis(100);

/// Commits the buffered offsets whenever this node is the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    until_cancelled(stop, async move { commit_offsets(&node).await })
}

async fn commit_offsets(node: &Node) {
    loop {
        node.wait_for_leadership().await;
        node.pull_commits.wait_for_commit().await;
        tokio::time::sleep(BUFFER_TIME).await;
        flush_buffered_commits(node).await;
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};

    use super::*;
    use crate::node::test_util::single_node_fixture;
    use crate::tasks::redelivery::tests::{create, deliver};

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_leader_commits_a_buffered_offset() {
        let (node, raft, _directory) = single_node_fixture().await;
        create(&node, 1).await;
        deliver(&node, 0..1, "", node.log_time()).await;
        let message = raftmq_state::command::NewMessage::default();
        let send = raftmq_state::command::Send { topic_id: TopicId(1), messages: vec![message] };
        node.proposer.propose(&raftmq_state::command::Command::Send(send)).await.unwrap();
        let stop = CancellationToken::new();
        let task = tokio::spawn(run(node.clone(), stop.clone()));

        let ids = GroupTopic::new(GroupId(1), TopicId(1));
        let (reset_at, next_index) = {
            let state = node.state.read();
            (
                state.consumer_states.get(&ids).unwrap().last_reset_index,
                node.raft.applied().next_index(),
            )
        };
        node.pull_commits.record(ids, reset_at, QueueId(0), QueueOffset(2));
        let applied = node.raft.wait_for_index(next_index);
        tokio::time::timeout(Duration::from_secs(30), applied).await.unwrap().unwrap();
        let cursor = |state: &raftmq_state::State| {
            state.consumer_states.get(&ids)?.cursor(QueueId(0)).map(|cursor| cursor.next_offset)
        };
        assert_eq!(cursor(&node.state.read()), Some(QueueOffset(2)));
        stop.cancel();
        task.await.unwrap();
        raft.shutdown().await;
    }
}
