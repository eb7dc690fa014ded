//! Tests of the merging of sends.

use futures::future::join_all;
use futures::{FutureExt, poll};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::RaftGroup;

use super::*;
use crate::consume::block_replica_thread;
use crate::node::test_util::single_node_fixture;

/// Starts a node with the topics `t` and `u`, which have four queues.
async fn fixture() -> (Service, RaftGroup, tempfile::TempDir) {
    let (node, raft, directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    for name in ["t", "u"] {
        let create =
            wire::CreateTopic { name: name.to_owned(), queue_count: 4, ..Default::default() };
        node.proposer.execute(create).await.unwrap().unwrap();
    }
    (Service::new(node), raft, directory)
}

async fn send(
    service: &Service,
    client: u8,
    topic: &str,
    number: u32,
    body: &'static str,
) -> Option<(u32, u64)> {
    try_send(service, client, topic, number, body).await.ok()
}

/// Sends message `number` to the queue with that number modulo 4, and returns its queue and its offset.
async fn try_send(
    service: &Service,
    client: u8,
    topic: &str,
    number: u32,
    body: &'static str,
) -> Result<(u32, u64), RequestError> {
    let address = format!("10.0.0.{client}:1");
    let context = RequestContext { address, ..RequestContext::for_test(&service.node) };
    let message = wire::Message {
        topic: topic.to_owned(),
        message_id: number.to_string(),
        body: body.into(),
        ..Default::default()
    };
    let send =
        SendMessages::new(topic.to_owned(), vec![Record::new(message)], Some(QueueId(number)));
    let stored = service.send(&context, &send).await?;
    Ok((stored[0].queue_id.get(), stored[0].offset.get()))
}

/// Polls `future` until the first sends have closed their batches and have queued their commands.
async fn queue_all(future: &mut (impl Future + Unpin)) {
    for _ in 0..4 {
        assert!(poll!(&mut *future).is_pending());
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn light_clients_share_a_command_and_a_busy_client_has_its_own() {
    let (service, raft, _directory) = fixture().await;
    let blocked = block_replica_thread(&service.node).await;
    let clients = [(1, "t"), (2, "t"), (3, "t"), (4, "t"), (1, "t"), (1, "t"), (5, "u")];
    let sends = (0..)
        .zip(clients)
        .map(|(number, (client, topic))| send(&service, client, topic, number, "x"));
    let mut sends = join_all(sends);
    queue_all(&mut sends).await;
    // The first send is alone. Then come clients 2 to 4, the further sends of client 1, and the other topic.
    assert_eq!(service.node.proposer.waiting_count(), 4);
    drop(blocked);
    assert_eq!(sends.await, [(0, 0), (1, 0), (2, 0), (3, 0), (0, 1), (1, 1), (2, 0)].map(Some));
    let merger = std::mem::take(&mut *service.merger.lock());
    assert!(merger.in_flight.is_empty() && merger.open.is_empty() && merger.full.is_empty());
    raft.shutdown().await;
}

#[tokio::test]
async fn rejected_message_does_not_fail_its_batch() {
    let (service, raft, _directory) = fixture().await;
    // The leader rejects an empty body.
    let bodies = ["x", "x", "", "x"];
    let sends =
        (0..).zip(bodies).map(|(number, body)| send(&service, number as u8, "t", number, body));
    assert_eq!(join_all(sends).await, [Some((0, 0)), Some((1, 0)), None, Some((3, 0))]);
    raft.shutdown().await;
}

#[tokio::test]
async fn queued_send_whose_client_has_gone_is_not_stored_and_the_others_are() {
    for gone in 0..4 {
        let (service, raft, _directory) = fixture().await;
        let blocked = block_replica_thread(&service.node).await;
        let mut sends: Vec<_> =
            (0..4).map(|number| send(&service, number as u8, "t", number, "x").boxed()).collect();
        queue_all(&mut join_all(&mut sends)).await;
        drop(sends.remove(gone));
        let mut sends = join_all(sends);
        queue_all(&mut sends).await;
        drop(blocked);
        assert!(sends.await.iter().all(Option::is_some));
        let ends: Vec<_> = service
            .node
            .state
            .read()
            .topic("t")
            .unwrap()
            .queues
            .iter()
            .map(|queue| queue.max.get())
            .collect();
        assert_eq!(ends, Vec::from_iter((0..4).map(|queue| u64::from(queue != gone))));
        raft.shutdown().await;
    }
}

#[tokio::test]
async fn send_of_a_cancelled_batch_is_not_reported_as_rejected() {
    let (service, raft, _directory) = fixture().await;
    let blocked = block_replica_thread(&service.node).await;
    let mut sends: Vec<_> =
        (0..4).map(|number| try_send(&service, number as u8, "t", number, "x").boxed()).collect();
    queue_all(&mut join_all(&mut sends)).await;
    // The permit of the batch then suffices for only one of its two remaining sends.
    let _permits = Vec::from_iter(std::iter::from_fn(|| service.send_permits.try_acquire(None)));
    sends.pop();
    let mut sends = join_all(sends);
    queue_all(&mut sends).await;
    drop(blocked);
    let results = sends.await;
    assert!(
        matches!(results[..], [Ok(_), Ok(_), Err(RequestError::Unavailable(_))]),
        "{results:?}"
    );
    raft.shutdown().await;
}
