use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::time::LogTime;
use raftmq_state::command::{NewMessage, Send};

use super::*;
use crate::node::test_util::single_node_fixture_with;
use crate::tasks::redelivery::tests::deliver;

#[tokio::test(flavor = "multi_thread")]
async fn oversized_log_keeps_only_the_messages_in_flight() {
    let (node, raft, _directory) = single_node_fixture_with(|config| {
        config.segment_bytes = 64 << 10;
        config.retention_bytes = 1;
    })
    .await;
    node.wait_for_leadership().await;
    let topic = wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
    let group = |name: &str| {
        let name = name.to_owned();
        Command::CreateGroup(wire::CreateGroup {
            name,
            settings: Some(wire::GroupSettings { max_attempts: Some(2), ..Default::default() }),
        })
    };
    // The second consumer group never receives a message.
    let idle = wire::AddFilter { group_id: 2, topic_id: 1, ..Default::default() };
    let send = |number: u8| {
        let message_id = vec![number].into();
        let record = vec![number; 50 << 10].into();
        let message = NewMessage { message_id, record, ..Default::default() };
        Command::Send(Send { topic_id: TopicId(1), messages: vec![message] })
    };
    let commands =
        [Command::CreateTopic(topic), group("g"), group("idle"), Command::AddFilter(idle)];
    for command in commands.into_iter().chain((0..10).map(send)) {
        node.proposer.propose(&command).await.unwrap();
    }
    deliver(&node, 0..4, "", LogTime(node.log_time().get() - 31_000)).await;
    deliver(&node, 4..5, "", node.log_time()).await;
    while run_round(&node).await == Some(Round::Paused) {}
    let first = node.state.read().topics[&TopicId(1)].queues[0].min;
    assert_eq!(first, QueueOffset(4), "a live consumer could still receive offset 4 again");
    let relocated = state::index_entry(node.raft.store(), TopicId(1), QueueId(0), first);
    assert!(relocated.unwrap().log_index >= node.state.read().trimmed_before);
    let term = node.leading_term().unwrap();
    for group_id in [1, 2] {
        let state = node.state.read();
        let consumer_state =
            state.consumer_states.get(&GroupTopic::new(GroupId(group_id), TopicId(1))).unwrap();
        assert_eq!(consumer_state.expired_count(term), 9, "group {group_id} never consumed them");
        assert_eq!(consumer_state.expired_count(term + 1), 0, "a restart reapplies entries");
    }
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn size_limit_evicts_only_the_oldest_of_a_relocated_backlog() {
    let (node, raft, _directory) = single_node_fixture_with(|config| {
        config.segment_bytes = 64 << 10;
        config.retention_bytes = 1 << 20;
    })
    .await;
    node.wait_for_leadership().await;
    for name in ["backlog", "busy"] {
        let topic =
            wire::CreateTopic { name: name.to_owned(), queue_count: 1, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
    }
    let send = async |topic_id, number: u64, bytes| {
        let message_id = number.to_be_bytes().to_vec().into();
        let message =
            NewMessage { message_id, record: vec![0; bytes].into(), ..Default::default() };
        let send = Command::Send(Send { topic_id: TopicId(topic_id), messages: vec![message] });
        node.proposer.propose(&send).await.unwrap();
    };
    // Three quarters of the limit hold 47 messages of the backlog.
    for number in 0..60 {
        send(1, number, 16 << 10).await;
        send(2, number, 100 << 10).await;
        let messages = vec![wire::QueueOffset { queue_id: 0, offset: number }];
        node.proposer
            .propose(&Command::TrimThrough(wire::TrimThrough { topic_id: 2, messages }))
            .await
            .unwrap();
        while run_round(&node).await == Some(Round::Paused) {}
        let queue = node.state.read().topics[&TopicId(1)].queues[0];
        assert!(queue.max.distance_from(queue.min) >= (number + 1).min(46), "{queue:?}");
    }
    assert!(node.state.read().topics[&TopicId(1)].queues[0].min > QueueOffset(0));
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_that_wrote_to_many_queues_is_trimmed_in_batches() {
    let (node, raft, _directory) = single_node_fixture_with(|_| ()).await;
    node.wait_for_leadership().await;
    let name = "t".to_owned();
    let queue_count = 120;
    let topic = wire::CreateTopic { name, queue_count, ..Default::default() };
    node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
    let message = |queue_id: QueueId| {
        let message_id = queue_id.get().to_be_bytes().to_vec().into();
        NewMessage { queue_id, message_id, ..Default::default() }
    };
    let send = Send {
        topic_id: TopicId(1),
        messages: (0..queue_count).map(QueueId).map(message).collect(),
    };
    node.proposer.propose(&Command::Send(send)).await.unwrap();
    let applied = || node.raft.applied().position.unwrap().index;
    let before = applied();
    let policy = wire::RetentionPolicy { expired_before: before + 1, ..Default::default() };
    trim_queues(&node, LogIndex(before + 1), &policy).await.unwrap();
    assert!(applied() - before >= 3);
    assert!(
        node.state.read().topics[&TopicId(1)]
            .queues
            .iter()
            .all(|queue| queue.min == QueueOffset(1))
    );
    raft.shutdown().await;
}
