//! Checks that no reader or writer holds the lock of the replicated state for long when the state
//! is large. Committed entries cannot be applied while a reader holds that lock.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::MessageType;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use crate::service::{AdminOrigin, AdminService};
use raftmq_core::consume::lite_topics;
use raftmq_core::gauges;
use raftmq_core::gauges::TimerCache;
use raftmq_core::node::Node;
use raftmq_core::node::test_util::single_node_fixture;
use raftmq_core::tasks::{redelivery, stale_clients, stale_subscriptions, state_budget};
use raftmq_state::command::{Command, NewMessage, Send};
use raftmq_state::{CommandReply, LONG_READS};

/// The number of lite topics that one client subscribes to, and of messages in flight to another
/// client.
const ITEM_COUNT: u32 = 100_000;
/// The number of subscriptions or deliveries added per command.
const BATCH_SIZE: u32 = 1000;

async fn propose(node: &Node, command: Command) {
    let reply = node.proposer.propose(&command).await.unwrap();
    assert!(!matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
}

async fn create_topic(node: &Node, name: &str, message_type: MessageType) {
    let name = name.to_owned();
    let message_types = vec![message_type.into()];
    let topic = wire::CreateTopic {
        name,
        queue_count: 1,
        settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
        ..Default::default()
    };
    propose(node, Command::CreateTopic(topic)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: make bench SUITE=limits PARTS=complexity"]
async fn state_lock_is_never_held_for_long() {
    let (node, raft, _directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    create_topic(&node, "t", MessageType::Normal).await;
    create_topic(&node, "lite", MessageType::Lite).await;
    let name = "g".to_owned();
    let lite_subscriptions_max = ITEM_COUNT;
    // With `max_attempts` of 1, the deliveries could expire and be dead-lettered on a slow machine
    // before the assertions run.
    let max_attempts = 16;
    let create_group = wire::CreateGroup {
        name,
        settings: Some(wire::GroupSettings {
            max_attempts: Some(max_attempts),
            lite_subscriptions_max: Some(lite_subscriptions_max),
            ..Default::default()
        }),
    };
    propose(&node, Command::CreateGroup(create_group)).await;
    for begin in (0..ITEM_COUNT).step_by(BATCH_SIZE as usize) {
        let subscribe = wire::SubscribeLite {
            group_id: 1,
            topic_id: 2,
            client_id: "c".to_owned(),
            added: (begin..begin + BATCH_SIZE).map(|number| number.to_string()).collect(),
            ..Default::default()
        };
        propose(&node, Command::SubscribeLite(subscribe)).await;
    }
    // The messages stay in flight until their invisible time ends. The broker does not extend it,
    // because the client `gone` is not connected.
    let visible_at_ms = node.log_time().get() + 9_000;
    for begin in (0..ITEM_COUNT).step_by(BATCH_SIZE as usize) {
        let offsets = u64::from(begin)..u64::from(begin + BATCH_SIZE);
        let message = |offset: u64| NewMessage {
            message_id: offset.to_string().into(),
            ..Default::default()
        };
        let send = Send { topic_id: TopicId(1), messages: offsets.clone().map(message).collect() };
        propose(&node, Command::Send(send)).await;
        let queue = wire::QueuePop {
            from_offset: offsets.start,
            next_offset: offsets.end,
            taken: offsets.collect(),
            ..Default::default()
        };
        let pop = wire::Pop {
            group_id: 1,
            topic_id: 1,
            queues: vec![queue],
            visible_at_ms,
            renew_client_id: "gone".to_owned(),
            ..Default::default()
        };
        node.proposer.execute(pop).await.unwrap().unwrap();
    }

    let stop = CancellationToken::new();
    let tasks = [redelivery::run, stale_clients::run, stale_subscriptions::run, state_budget::run]
        .map(|run| tokio::spawn(run(node.clone(), stop.clone())));
    let status = crate::problems::broker_group_status(&node).await;
    gauges::collect(&node, &status, &mut TimerCache::default());
    lite_topics::sweep(&node, Duration::ZERO).await;
    let describe = wire::DescribeGroupRequest { name: "g".to_owned(), ..Default::default() };
    let described = AdminService::new(node.clone(), AdminOrigin::ThisNode)
        .describe_group(Request::new(describe))
        .await;
    let progress = described.unwrap().into_inner().progress;
    let counts = progress.iter().map(|topic| (topic.lite_topic_count, topic.inflight_count));
    assert_eq!(
        counts.collect::<Vec<_>>(),
        [(0, u64::from(ITEM_COUNT)), (u64::from(ITEM_COUNT), 0)]
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    stop.cancel();
    futures::future::try_join_all(tasks).await.unwrap();
    let topic = "lite".to_owned();
    let group = "g".to_owned();
    propose(&node, Command::DeleteGroup(wire::DeleteGroup { name: group })).await;
    propose(&node, Command::DeleteTopic(wire::DeleteTopic { name: topic, ..Default::default() }))
        .await;
    raft.shutdown().await;
    assert_eq!(node.state.long_lock_hold_count.load(Ordering::Relaxed), 0);
    assert_eq!(*LONG_READS.lock(), [].into());
}
