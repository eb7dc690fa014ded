//! Tests of how the leader divides messages among the members of a consumer group.

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use raftmq_filter::{jms, tag_hash};
use raftmq_proto::ids::{GroupId, TopicId};
use raftmq_state::command::{NewMessage, Send};

use super::tests::receive;
use super::*;
use crate::consume::{Ack, ChangeInvisible};
use crate::log::Record;
use crate::node::test_util::single_node_fixture;

const IDS: GroupTopic = GroupTopic::new(GroupId(1), TopicId(1));

async fn propose(node: &Node, command: Command) {
    node.proposer.propose(&command).await.unwrap().into_result().unwrap();
}

/// Creates the topic `t` with one queue, and subscribes the consumer group `g` to it.
async fn create(node: &Node, settings: wire::GroupSettings, filters: &[&Filter]) {
    node.wait_for_leadership().await;
    let topic = wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
    propose(node, Command::CreateTopic(topic)).await;
    let group = wire::CreateGroup { name: "g".to_owned(), settings: Some(settings) };
    propose(node, Command::CreateGroup(group)).await;
    for filter in filters {
        let subscription = Some(filter.subscription());
        let subscribe = wire::AddFilter {
            group_id: 1,
            topic_id: 1,
            subscription,
            from_first: true,
            keeps_cursors: false,
        };
        propose(node, Command::AddFilter(subscribe)).await;
    }
}

/// Creates a JMS queue, and one claim for each owner. The claims are numbered from 1.
async fn create_queue(node: &Node, owners: &[&str]) {
    let binding =
        wire::Binding { topic: "t".to_owned(), keeps_unmatched: true, ..Default::default() };
    let settings = wire::GroupSettings {
        fifo: Some(true),
        max_attempts: Some(5),
        binding: Some(Box::new(binding)),
        ..Default::default()
    };
    create(node, settings, &[&Filter::All]).await;
    for (number, owner) in (0..).zip([""].iter().chain(owners)) {
        let id = Some(wire::ClaimId { lease_id: 1, number });
        let claim = Some(wire::Claim { id, owner: (*owner).to_owned(), ..Default::default() });
        let acquire = wire::AcquireClaim { claim, ..Default::default() };
        propose(node, Command::AcquireClaim(Box::new(acquire))).await;
    }
}

async fn send(node: &Node, messages: impl IntoIterator<Item = NewMessage>) {
    let with_id =
        |message| NewMessage { message_id: rand::random::<u64>().to_string().into(), ..message };
    let messages = messages.into_iter().map(with_id).collect();
    propose(node, Command::Send(Send { topic_id: IDS.topic, messages })).await;
}

fn in_group(message_group_hash: u64) -> NewMessage {
    NewMessage { message_group_hash, ..NewMessage::default() }
}

fn claim_of(owner: &str) -> Receive {
    Receive {
        holder: Holder::Claim(owner.to_owned()),
        attempt_hash: rand::random(),
        ..receive(256)
    }
}

fn reply(number: u32) -> NewMessage {
    let mut message = wire::Message::default();
    message.properties.insert(jms::CORRELATION_ID.to_owned(), number.to_string());
    NewMessage { record: Record::new(message).bytes().clone(), ..NewMessage::default() }
}

fn selecting(owner: &str, selector: &str) -> Receive {
    let filter = Filter::parse(wire::FilterType::Selector, selector).unwrap();
    Receive { filter, ..claim_of(owner) }
}

/// Starts a long poll for `client_id`, and returns it once it waits.
fn start<'a>(node: &'a Node, client_id: &str, request: Receive) -> BoxFuture<'a, Vec<Delivered>> {
    let caller = RequestContext {
        client_key: ClientKey::new(None, client_id),
        ..RequestContext::for_test(node)
    };
    let request = Receive { wait: Duration::from_secs(8), ..request };
    let mut poll = async move { request.handle(node, &caller).await.unwrap() }.boxed();
    assert!((&mut poll).now_or_never().is_none(), "no message is available yet");
    poll
}

async fn take(node: &Node, request: &Receive) -> Vec<Delivered> {
    request.handle(node, &RequestContext::for_test(node)).await.unwrap()
}

fn offsets(messages: &[Delivered]) -> Vec<u64> {
    messages.iter().map(|delivered| delivered.placed.offset.get()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_consumers_share_a_burst_within_their_credit() {
    // Only a group without a rate limit gets early pops.
    for receive_rate_max in [0, 1_000_000] {
        let (node, raft, _directory) = single_node_fixture().await;
        let settings =
            wire::GroupSettings { receive_rate_max: Some(receive_rate_max), ..Default::default() };
        create(&node, settings, &[&Filter::All]).await;
        let polls = [("a", 4), ("b", 256), ("c", 256), ("d", 256)]
            .map(|(client_id, count)| start(&node, client_id, receive(count)));
        send(&node, vec![NewMessage::default(); 100]).await;
        let counts: Vec<_> = join_all(polls).await.iter().map(Vec::len).collect();
        assert_eq!(counts, [4, 32, 32, 32]);
        raft.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_that_ask_again_at_once_get_equal_shares() {
    const OWNERS: [&str; 4] = ["a", "b", "c", "d"];
    let layouts: [fn(u64) -> u64; 3] = [|_| 0, |number| 1 + number % 20, |number| 1 + number / 25];
    for message_group in layouts {
        let (node, raft, _directory) = single_node_fixture().await;
        create_queue(&node, &OWNERS).await;
        let total = &tokio::sync::watch::Sender::new(0);
        let mut consumers = OWNERS.map(|owner| (owner, start(&node, owner, claim_of(owner))));
        // Each arrival wakes an earlier claim, which is idle again only after its next poll.
        for _ in OWNERS {
            for (_, poll) in &mut consumers {
                assert!(poll.now_or_never().is_none(), "no message is available yet");
            }
        }
        let counts = join_all(consumers.map(async |(owner, first)| {
            let mut count = 0;
            let mut poll = first;
            let mut progress = total.subscribe();
            loop {
                tokio::select! {
                    messages = poll => {
                        count += messages.len();
                        total.send_modify(|total| *total += messages.len());
                    }
                    _ = progress.wait_for(|total| *total == 100) => return count,
                }
                let request = Receive { wait: Duration::from_secs(8), ..claim_of(owner) };
                let node = &node;
                poll = async move { take(node, &request).await }.boxed();
            }
        }));
        let burst = send(&node, (0..100).map(|number| in_group(message_group(number))));
        assert_eq!(tokio::join!(burst, counts).1, [25; 4]);
        raft.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_receive_costs_no_attempt() {
    let (node, raft, _directory) = single_node_fixture().await;
    let settings = wire::GroupSettings { max_attempts: Some(1), ..Default::default() };
    create(&node, settings, &[&Filter::All]).await;
    send(&node, [NewMessage::default()]).await;
    // Block the replica thread, so that the pop cannot complete before its receive is dropped.
    let release = super::tests::block_replica_thread(&node).await;
    assert!(take(&node, &receive(1)).now_or_never().is_none(), "the pop is not applied yet");
    drop(release);
    let next = take(&node, &Receive { wait: Duration::from_secs(8), ..receive(1) }).await;
    assert_eq!((offsets(&next), next[0].attempt), (vec![0], 1));
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_group_stays_with_its_claim_until_that_ends() {
    let (node, raft, _directory) = single_node_fixture().await;
    create_queue(&node, &["a", "b"]).await;
    let polls = ["a", "b"].map(|owner| start(&node, owner, claim_of(owner)));
    send(&node, [7, 8].map(in_group)).await;
    let received = join_all(polls).await;
    assert_eq!([offsets(&received[0]), offsets(&received[1])], [[0], [1]]);
    let receipt_handles =
        received.concat().into_iter().map(|message| message.receipt_handle).collect();
    let ack = Ack { topic: "t".to_owned(), group: "g".to_owned(), receipt_handles };
    ack.handle(&node, &RequestContext::for_test(&node)).await.unwrap();

    send(&node, [7, 8, 7].map(in_group)).await;
    assert_eq!(offsets(&take(&node, &claim_of("b")).await), [3]);
    assert!(take(&node, &claim_of("b")).await.is_empty());
    let id = Some(wire::ClaimId { lease_id: 1, number: 1 });
    let release =
        wire::ReleaseClaim { id, owner: "a".to_owned(), is_abrupt: false, makes_dormant: false };
    propose(&node, Command::ReleaseClaim(release)).await;
    assert_eq!(offsets(&take(&node, &claim_of("b")).await), [2, 4]);
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn selectors_do_not_examine_a_message_again() {
    let (node, raft, _directory) = single_node_fixture().await;
    create_queue(&node, &["first", "other", "later", "gone"]).await;
    send(&node, (0..600).map(reply)).await;
    assert_eq!(offsets(&take(&node, &selecting("gone", "JMSCorrelationID = '599'")).await), [599]);
    assert!(take(&node, &selecting("first", "JMSCorrelationID = 'x'")).await.is_empty());
    assert_eq!(offsets(&take(&node, &selecting("later", "'300' = JMSCorrelationID")).await), [300]);
    let id = Some(wire::ClaimId { lease_id: 1, number: 3 });
    let release =
        wire::ReleaseClaim { id, owner: "later".to_owned(), is_abrupt: true, makes_dormant: false };
    propose(&node, Command::ReleaseClaim(release)).await;
    for (owner, text) in [("other", "device = 'd'"), ("gone", "JMSCorrelationID = 'y'")] {
        assert!(take(&node, &selecting(owner, text)).await.is_empty());
    }

    // An evaluation needs this permit, so a request that examined a message would time out.
    let dispatcher = node.dispatchers.get_or_create(node.wait_for_leadership().await, IDS);
    let permit = dispatcher.filter_permit.try_acquire().unwrap();
    for (owner, text) in [("other", "device = 'd'"), ("gone", "JMSCorrelationID = 'z'")] {
        let request = selecting(owner, text);
        let received = tokio::time::timeout(Duration::from_secs(30), take(&node, &request)).await;
        assert!(received.unwrap().is_empty(), "{text}");
    }
    drop(permit);
    let returned = take(&node, &selecting("first", "JMSCorrelationID = '300'")).await;
    assert_eq!((returned[0].attempt, returned[0].is_redelivered), (1, true));
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn selector_continues_its_scan_after_its_request_runs_out_of_time() {
    let (node, raft, _directory) = single_node_fixture().await;
    create_queue(&node, &["first", "slow"]).await;
    send(&node, (0..600).map(reply)).await;
    assert!(take(&node, &selecting("first", "device = 'd'")).await.is_empty());
    let mut responses = Vec::new();
    for _ in 0..3 {
        let request = selecting("slow", "JMSCorrelationID LIKE '599'");
        let request = Receive { wait: Duration::from_secs(8), ..request };
        let caller = RequestContext { deadline: Instant::now(), ..RequestContext::for_test(&node) };
        responses.push(offsets(&request.handle(&node, &caller).await.unwrap()));
    }
    assert_eq!(responses, [vec![], vec![], vec![599]]);
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fallback_member_gets_the_messages_that_no_live_member_wants() {
    let (node, raft, _directory) = single_node_fixture().await;
    let [stable, canary] =
        ["stable", "canary"].map(|tag| Filter::parse(wire::FilterType::Tag, tag).unwrap());
    let settings =
        wire::GroupSettings { fallback_filter: Some("stable".to_owned()), ..Default::default() };
    create(&node, settings, &[&stable, &canary]).await;
    let tagged = |tag: &str| NewMessage {
        tag_hash: tag_hash(Some(tag)),
        record: Record::new(wire::Message { tag: Some(tag.to_owned()), ..Default::default() })
            .bytes()
            .clone(),
        ..NewMessage::default()
    };
    let canary_member = Receive { filter: canary.clone(), ..receive(32) };
    let stable_member = Receive { filter: stable, ..receive(32) };
    send(&node, ["unknown", "canary", "stable"].map(tagged)).await;
    assert_eq!(offsets(&take(&node, &canary_member).await), [1]);
    send(&node, [tagged("canary")]).await;
    assert_eq!(offsets(&take(&node, &stable_member).await), [0, 2]);
    assert!(take(&node, &stable_member).await.is_empty());

    let subscription = Some(canary.subscription());
    propose(
        &node,
        Command::RemoveFilter(wire::RemoveFilter {
            group_id: 1,
            topic_id: 1,
            subscription,
            makes_absent: false,
        }),
    )
    .await;
    assert_eq!(offsets(&take(&node, &stable_member).await), [3]);
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backoff_applies_only_to_the_failures_of_push_consumers() {
    let (node, raft, _directory) = single_node_fixture().await;
    let backoff = Some(wire::Backoff { delays_ms: vec![600_000], ..Default::default() });
    let settings = wire::GroupSettings { backoff, max_attempts: Some(3), ..Default::default() };
    create(&node, settings, &[&Filter::All]).await;
    send(&node, vec![NewMessage::default(); 4]).await;
    for (holder, suspend, is_delayed) in [
        (Holder::Renewed, false, true),
        (Holder::Prefetching, false, true),
        (Holder::Renewed, true, false),
        (Holder::Simple, false, false),
    ] {
        let delivered = take(&node, &Receive { holder, ..receive(1) }).await.remove(0);
        let change = ChangeInvisible {
            topic: "t".to_owned(),
            group: "g".to_owned(),
            receipt_handle: delivered.receipt_handle,
            invisible: Duration::ZERO,
            suspend,
        };
        change.handle(&node, &RequestContext::for_test(&node)).await.unwrap();
        let next = take(&node, &receive(1)).await;
        assert_eq!(offsets(&next) != [delivered.placed.offset.get()], is_delayed, "{change:?}");
        send(&node, [NewMessage::default()]).await;
    }
    raft.shutdown().await;
}
