//! Drains a broker group so that it can be removed from the cluster.
//!
//! Routes direct producers to other broker groups; messages that still arrive are stored as usual.
//! A FIFO topic exists in only one broker group, and moves to another group once all its messages
//! are consumed. New sends wait for the move and are then forwarded, so order is preserved.
//! Compacted topics do not move, because new consumers need all their messages.
//!
//! A move has three steps: the source group closes the topic ([`MOVING`]), the catalog places it
//! in the target group, and the source group records that the target has it. Sends wait until all three are done, even
//! across a leader change. The next `raftmq cluster drain-broker-group` finishes an interrupted move, even
//! with `--cancel`.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use tokio::time::Instant;
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{propose, run_blocking, topic_not_found};
use raftmq_core::gauges::Lag;
use raftmq_core::node::Node;
use raftmq_core::node::cluster_view::TopicMoveGuard;
use raftmq_state as state;
use raftmq_state::command::Command;
use raftmq_state::{MOVING, Topic};

/// The maximum number of topics that one request tries to move.
const MOVE_BATCH_MAX: usize = 64;
/// The maximum time for which sends to a topic are paused while its consumers catch up. Clients
/// time out after 3 s.
const SEND_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The largest backlog, in messages, with which a move is attempted.
const MOVE_BACKLOG_MAX: u64 = 1000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of timers (delayed messages, transaction checks and tombstone expiries) to
/// scan for their topics. While there are this many, no new move starts.
const TIMER_SCAN_MAX: usize = 100_000;
/// The maximum number of topics that the preview of `forget` lists.
const LOST_TOPICS_MAX: usize = 1000;
/// The maximum length of each other list in a response.
const LISTED_MAX: usize = 10;

pub async fn drain(
    node: &Node,
    request: wire::DrainBrokerGroupRequest,
) -> Result<wire::DrainBrokerGroupResponse, Status> {
    if !request.forget.is_empty() {
        if request.cancel {
            return Err(Status::invalid_argument("forget cannot be combined with cancel"));
        }
        return forget(node, request.forget, request.execute).await;
    }
    let is_cancelled = request.cancel;
    if is_cancelled {
        propose(node, &Command::Drain(wire::Drain::default())).await?;
    }
    let topics = run_blocking(node, move |node| Ok(movable_topics(node, is_cancelled))).await?;
    if !is_cancelled || !topics.is_empty() {
        let others = node.other_broker_groups().await.into_iter();
        let others = others.filter(|other| other.is_listed && !other.route.is_draining);
        let others: Vec<_> = others.map(|other| other.route).collect();
        // Read the flag only now: the drain may have been cancelled during the request above.
        let is_draining = node.state.read().is_draining;
        if request.has_begun && !is_draining {
            let text = "the drain of this broker group was cancelled with `--cancel`";
            return Err(Status::aborted(text));
        }
        if others.is_empty() {
            let text = "no other broker group is registered to take over the producers; add one, \
                        or cancel the drain of another broker group with `--cancel`";
            // A drain in progress had a target, so the error is transient: name servers that have
            // just restarted will list the target soon.
            return Err(if is_draining {
                Status::unavailable(text)
            } else {
                Status::failed_precondition(text)
            });
        }
        if is_cancelled {
            // An interrupted move is finished, which changes the catalog.
            raftmq_catalog::sync(node).await?;
        } else {
            hand_over_catalog(node, &others).await?;
        }
        move_topics(node, &topics, &others, !is_cancelled).await?;
    }
    node.refresh_remote_consumers().await;
    run_blocking(node, |node| Ok(drain_status(node))).await
}

/// Transfers the catalog to the most current of `others`, if this broker group owns it.
async fn hand_over_catalog(node: &Node, others: &[wire::BrokerGroup]) -> Result<(), Status> {
    if raftmq_catalog::status(node).owner == node.config.broker_group
        && let Some(successor) = others.iter().max_by_key(|other| other.catalog())
    {
        raftmq_catalog::transfer(node, successor.name.clone()).await?;
        raftmq_catalog::publish(node).await;
    }
    Ok(())
}

/// Removes the broker group `name`, which must be drained or down, from the cluster.
async fn forget(
    node: &Node,
    name: String,
    execute: bool,
) -> Result<wire::DrainBrokerGroupResponse, Status> {
    let others = node.other_broker_groups().await;
    // Only the last step of a drain forgets a running broker group, and it needs no preview.
    let is_running = match others.iter().find(|other| other.route.name == name) {
        Some(other) => {
            !(execute && other.route.is_draining) && raftmq_catalog::is_running(node, &name).await
        }
        None => name == node.config.broker_group && !(execute && node.state.read().is_draining),
    };
    if is_running {
        return Err(Status::failed_precondition(format!(
            "broker group {name} is running; drain it with `raftmq cluster drain-broker-group {name}`"
        )));
    }
    let mut lost_topics = raftmq_catalog::topics_placed_in(node, &name).await?;
    lost_topics.truncate(LOST_TOPICS_MAX);
    if !execute && !lost_topics.is_empty() {
        return Ok(wire::DrainBrokerGroupResponse { lost_topics, ..Default::default() });
    }
    raftmq_catalog::forget(node, name).await?;
    let missing = raftmq_catalog::publish(node).await.broker_groups.into_iter();
    let missing = missing.map(|name| wire::MissingBrokerGroup {
        name,
        reason: raftmq_proto::route::PENDING_REASON.to_owned(),
    });
    Ok(wire::DrainBrokerGroupResponse {
        lost_topics,
        missing_broker_groups: missing.collect(),
        ..Default::default()
    })
}

/// Returns the FIFO topics that belong to this broker group.
fn fifo_topics(node: &Node) -> Vec<Arc<wire::TopicRecord>> {
    let is_local_fifo = |topic: &Topic| {
        topic.is_ordered() && !topic.record.settings().compacted() && topic.is_local()
    };
    node.state.filter_map_topics(|topic| is_local_fifo(topic).then(|| topic.record.clone()))
}

/// Returns whether the topic's move has started: this broker group no longer accepts messages for
/// it, and the target group may already do so.
fn is_closed(node: &Node, topic_id: TopicId) -> bool {
    node.state.read().topics.get(&topic_id).is_some_and(|topic| topic.moved_to == MOVING)
}

/// Returns the IDs of topics with pending timers, such as those of delayed and half messages, which
/// remoting producers can send even to a FIFO topic. These messages are enqueued in this broker
/// group, so they would never be consumed after a move. Returns `None` if there are too many timers
/// to scan.
fn topics_with_timers(node: &Node) -> Option<HashSet<TopicId>> {
    let next_due = node.state.read().next_due;
    let mut topic_ids = HashSet::new();
    let mut count = 0;
    state::timers_from(node.raft.store(), next_due, |_, timer, _| {
        topic_ids.insert(timer.topic_id());
        count += 1;
        count < TIMER_SCAN_MAX
    });
    (count < TIMER_SCAN_MAX).then_some(topic_ids)
}

/// Selects the topics to move in one request. Smaller backlogs go first, so that topics that nobody
/// consumes do not fill every batch of `MOVE_BATCH_MAX`.
fn movable_topics(node: &Node, only_closed: bool) -> Vec<Arc<wire::TopicRecord>> {
    // Scan the timers only if a topic needs the result.
    let with_timers = LazyCell::new(|| topics_with_timers(node));
    let with_count = fifo_topics(node).into_iter().filter_map(|topic| {
        let count = match is_closed(node, topic.id()) {
            true => 0,
            false if only_closed => return None,
            false if with_timers.as_ref().is_none_or(|ids| ids.contains(&topic.id())) => {
                return None;
            }
            false => node.state.read().unconsumed_count(topic.id()),
        };
        (count <= MOVE_BACKLOG_MAX).then_some((count, topic))
    });
    let mut topics = with_count.collect::<Vec<_>>();
    topics.sort_by_key(|(count, _)| *count);
    topics.into_iter().take(MOVE_BATCH_MAX).map(|(_, topic)| topic).collect()
}

async fn move_topics(
    node: &Node,
    topics: &[Arc<wire::TopicRecord>],
    others: &[wire::BrokerGroup],
    draining: bool,
) -> Result<(), Status> {
    let begin = |topic: &Arc<wire::TopicRecord>| node.begin_move(topic.id());
    let moving: Vec<_> = topics.iter().map(begin).collect();
    // The guards above pause new sends to the topics. This command is also a barrier: sends that
    // started before the pause are applied before it.
    propose(node, &Command::Drain(wire::Drain { draining, ..Default::default() })).await?;
    // Select the topics again, because an earlier send may have added a delayed message.
    let movable = run_blocking(node, move |node| Ok(movable_topics(node, !draining))).await?;
    let movable_ids: HashSet<TopicId> = movable.iter().map(|topic| topic.id()).collect();
    let moving = topics.iter().zip(moving).filter(|(topic, _)| movable_ids.contains(&topic.id()));
    let moved = moving.map(|(topic, moving)| move_topic(node, topic, moving, others));
    join_all(moved).await.into_iter().collect()
}

/// Moves a topic, unless its consumers do not catch up within [`SEND_PAUSE_MAX`].
async fn move_topic(
    node: &Node,
    topic: &wire::TopicRecord,
    _move_guard: TopicMoveGuard<'_>,
    others: &[wire::BrokerGroup],
) -> Result<(), Status> {
    if !is_closed(node, topic.id()) {
        let deadline = Instant::now() + SEND_PAUSE_MAX;
        while node.state.read().unconsumed_count(topic.id()) > 0 {
            if Instant::now() >= deadline {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        record_topic_owner(node, topic.id(), MOVING).await?;
        if !is_closed(node, topic.id()) {
            // The close had no effect, because the topic has unconsumed messages again.
            return Ok(());
        }
    }
    let placed = node.state.read().catalog.remote_placement(&topic.name).cloned();
    let target = match placed {
        // A previous leader has already chosen the target.
        Some(target) => target,
        None => place(node, topic, others).await?,
    };
    if raftmq_catalog::publish(node).await.broker_groups.contains(&target.name) {
        return Err(Status::unavailable(format!(
            "broker group {} has not taken over topic {} yet",
            target.name, topic.name
        )));
    }
    record_topic_owner(node, topic.id(), target.broker_group_id).await
}

/// Places a closed topic in one of `others`, which rendezvous hashing chooses.
async fn place(
    node: &Node,
    topic: &wire::TopicRecord,
    others: &[wire::BrokerGroup],
) -> Result<wire::CatalogMember, Status> {
    let rank = |other: &&wire::BrokerGroup| {
        xxh3_64_with_seed(topic.name.as_bytes(), other.broker_group_id)
    };
    let target = others
        .iter()
        .max_by_key(rank)
        .and_then(|other| node.catalog().member_named(&other.name).cloned());
    let target = target
        .ok_or_else(|| Status::unavailable("the target broker group has left the cluster"))?;
    raftmq_catalog::change(node, Kind::Topic, &topic.name, &|current| {
        let state = node.state.read();
        let entry = current
            .filter(|entry| entry.id == topic.uid)
            .ok_or_else(|| topic_not_found(&topic.name))?;
        if !entry.is_placed_in(state.catalog.local_member_id) {
            return Err(Status::unavailable("another request is moving the same topic"));
        }
        let definition = wire::TopicDefinition {
            consumers: state.consumers(topic.id()),
            ..entry.topic().cloned().unwrap_or_default()
        };
        Ok(wire::CatalogEntry {
            placement: target.member_id,
            ..entry.redefined(Definition::Topic(definition))
        })
    })
    .await?;
    Ok(target)
}

/// Records which broker group stores the topic.
async fn record_topic_owner(
    node: &Node,
    topic_id: TopicId,
    to_broker_group_id: u64,
) -> Result<(), Status> {
    // Preserve the current flag: the drain may have been cancelled concurrently.
    let draining = node.state.read().is_draining;
    let drain =
        Command::Drain(wire::Drain { draining, topic_id: topic_id.get(), to_broker_group_id });
    propose(node, &drain).await
}

/// Counts the messages in those queues and lite topics (named queues) of a topic for which the
/// consumer group has no cursor yet. Without a group, counts all messages. Releases the state lock
/// between steps, because there may be millions of lite topics.
fn unread_count(node: &Node, topic_id: TopicId, group_id: Option<GroupId>) -> u64 {
    let mut count = 0;
    let mut from = QueueId(0);
    loop {
        let state = node.state.read();
        let Some(topic) = state.topics.get(&topic_id) else { return count };
        let consumer_state =
            group_id.and_then(|id| state.consumer_states.get(&GroupTopic::new(id, topic_id)));
        let is_done = state.step(topic.queues_from(from), |(queue_id, queue)| {
            from = queue_id.next();
            if consumer_state.is_none_or(|consumer| consumer.cursor(queue_id).is_none()) {
                count += queue.count_from(queue.min);
            }
        });
        if is_done {
            return count;
        }
    }
}

/// Returns the due time of the next timer, such as a delayed message or transaction check, or 0 if
/// there is none. Timers of deleted topics do not delay a drain, unless there are too many to scan.
fn first_due_ms(node: &Node) -> u64 {
    let next_due = node.state.read().next_due;
    let mut due_ms = 0;
    let mut count = 0;
    state::timers_from(node.raft.store(), next_due, |timer, record, _| {
        count += 1;
        let is_relevant =
            count >= TIMER_SCAN_MAX || node.state.read().topics.contains_key(&record.topic_id());
        if is_relevant {
            due_ms = node.to_wall(timer.due_ms);
        }
        !is_relevant
    });
    due_ms
}

/// Reports the work that remains before the broker group is drained.
fn drain_status(node: &Node) -> wire::DrainBrokerGroupResponse {
    // Read the timers first, so that a message whose timer fires concurrently is counted in its
    // queue.
    let next_due_ms = first_due_ms(node);
    let ids = node.state.consumer_state_ids();
    let mut consumed: HashSet<TopicId> = ids.iter().map(|ids| ids.topic).collect();
    let lags = ids.into_iter().filter_map(|ids| {
        // Count unread queues before the lag. A queue that the group starts to read concurrently is
        // then counted twice instead of being missed.
        let unread = unread_count(node, ids.topic, Some(ids.group));
        let lag = Lag::compute(node, ids)?;
        let count = unread + lag.total();
        Some(wire::Backlog { count, consumer_group: lag.group, topic: lag.topic })
    });
    let mut backlogs = lags.collect::<Vec<_>>();
    for ids in node.unstarted_ids(|_| true) {
        // If the consumer group starts after all messages, the topic still counts as unread.
        let Some(lag) = Lag::compute(node, ids).filter(|lag| lag.ready > 0) else { continue };
        consumed.insert(ids.topic);
        let count = lag.ready;
        backlogs.push(wire::Backlog { count, consumer_group: lag.group, topic: lag.topic });
    }
    let mut dead_letter_count = 0;
    let mut compacted_topics = Vec::new();
    let without_consumers = node.state.filter_map_topics(|topic| {
        let count = topic.queues.iter().map(|queue| queue.count_from(queue.min)).sum::<u64>();
        if topic.is_dead_letter_topic() {
            dead_letter_count += count;
            return None;
        }
        if topic.record.settings().compacted() {
            compacted_topics.extend((count > 0).then(|| topic.record.name.clone()));
            return None;
        }
        let is_unread = !consumed.contains(&topic.id()) && topic.moved_to == 0;
        is_unread.then(|| topic.record.clone())
    });
    backlogs.extend(without_consumers.iter().map(|topic| wire::Backlog {
        count: unread_count(node, topic.id(), None),
        topic: topic.name.clone(),
        consumer_group: String::new(),
    }));
    backlogs.retain(|backlog| backlog.count > 0);
    backlogs.sort_by_key(|backlog| Reverse(backlog.count));
    let unconsumed_count = backlogs.iter().map(|backlog| backlog.count).sum();
    backlogs.truncate(LISTED_MAX);
    compacted_topics.truncate(LISTED_MAX);
    let fifo_topic_count = fifo_topics(node).len() as u64;
    let state = node.state.read();
    wire::DrainBrokerGroupResponse {
        unconsumed_count,
        backlogs,
        fifo_topic_count,
        next_due_ms,
        dead_letter_count,
        compacted_topics,
        sent_count: state.totals(state.time_ms)[0].current,
        ..Default::default()
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use raftmq_proto::raftmq::MessageType;

    use super::*;
    use raftmq_core::node::test_util::single_node_fixture;
    use raftmq_state::command::{NewMessage, Send, Visibility};
    use raftmq_state::{ApplyError, CommandReply};

    fn fifo_topic(name: &str) -> Command {
        Command::CreateTopic(wire::CreateTopic {
            name: name.to_owned(),
            queue_count: 1,
            settings: Some(wire::TopicSettings {
                message_types: vec![MessageType::Fifo.into()],
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    fn send(topic_id: TopicId) -> Command {
        Command::Send(Send { topic_id, messages: vec![NewMessage::default()] })
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn interrupted_move_keeps_topic_closed_and_resumes_later() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        propose(&node, &fifo_topic("t")).await.unwrap();
        let unreachable = wire::BrokerGroup {
            broker_group_id: 7,
            leader_peer_address: "127.0.0.1:1".to_owned(),
            ..Default::default()
        };
        move_topics(&node, &movable_topics(&node, false), &[unreachable], true).await.unwrap_err();
        // The target group may have taken over the topic even though its response was lost.
        let reply = node.proposer.propose(&send(TopicId(1))).await.unwrap();
        assert_eq!(reply, CommandReply::Rejected(ApplyError::TopicMoved));
        assert_eq!(
            (drain_status(&node).fifo_topic_count, node.route().await.unwrap().topics.len()),
            (1, 1)
        );

        assert_eq!(
            movable_topics(&node, true).len(),
            1,
            "the move continues even if the drain is cancelled"
        );
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn name_server_restart_does_not_abort_a_drain() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let error_code = async || {
            let drained = drain(&node, wire::DrainBrokerGroupRequest::default()).await;
            drained.unwrap_err().code()
        };
        assert_eq!(error_code().await, tonic::Code::FailedPrecondition);
        let begin = wire::Drain { draining: true, ..Default::default() };
        propose(&node, &Command::Drain(begin)).await.unwrap();
        // `raftmq cluster drain-broker-group` retries on this code.
        assert_eq!(error_code().await, tonic::Code::Unavailable);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cancelled_drain_is_not_resumed() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let again = wire::DrainBrokerGroupRequest { has_begun: true, ..Default::default() };
        assert_eq!(drain(&node, again).await.unwrap_err().code(), tonic::Code::Aborted);
        assert!(!node.state.read().is_draining);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn topic_is_not_moved_until_its_delayed_messages_are_delivered() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        propose(&node, &fifo_topic("t")).await.unwrap();
        let topics = movable_topics(&node, false);
        assert_eq!(topics.len(), 1);
        let release = Visibility::Delayed(node.now_ms() + 3_600_000);
        let messages = vec![NewMessage { visibility: release, ..NewMessage::default() }];
        propose(&node, &Command::Send(Send { topic_id: TopicId(1), messages })).await.unwrap();
        // The delayed message arrived after the topic was selected.
        move_topics(&node, &topics, &[], true).await.unwrap();
        assert!(!is_closed(&node, TopicId(1)));
        assert!(movable_topics(&node, false).is_empty());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn topics_without_consumers_do_not_block_other_moves() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let names: Vec<_> = (0..=MOVE_BATCH_MAX).map(|number| number.to_string()).collect();
        let create =
            names.iter().map(async |name| propose(&node, &fifo_topic(name)).await.unwrap());
        join_all(create).await;
        let fill = (1..=MOVE_BATCH_MAX as u32)
            .map(async |id| propose(&node, &send(TopicId(id))).await.unwrap());
        join_all(fill).await;
        let ids: Vec<_> = movable_topics(&node, false).iter().map(|topic| topic.id()).collect();
        assert_eq!((ids[0], ids.len()), (TopicId(MOVE_BATCH_MAX as u32 + 1), MOVE_BATCH_MAX));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unread_lite_topics_count_with_and_without_subscribers() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let parent = wire::CreateTopic {
            name: "chats".to_owned(),
            settings: Some(wire::TopicSettings {
                message_types: vec![MessageType::Lite.into()],
                ..Default::default()
            }),
            ..Default::default()
        };
        let group = wire::CreateGroup { name: "g".to_owned(), ..Default::default() };
        let lite = wire::CreateLiteTopics { topic_id: 1, names: vec!["a".into(), "b".into()] };
        let messages = [0_u32, 1].map(|number| NewMessage {
            queue_id: QueueId(state::FIRST_LITE_QUEUE_ID.get() + number),
            message_id: number.to_string().into(),
            ..NewMessage::default()
        });
        for command in [
            Command::CreateTopic(parent),
            Command::CreateGroup(group),
            Command::CreateLiteTopics(lite),
            Command::Send(Send { topic_id: TopicId(1), messages: messages.to_vec() }),
        ] {
            propose(&node, &command).await.unwrap();
        }
        assert_eq!(drain_status(&node).unconsumed_count, 2);
        let subscribe = wire::SubscribeLite {
            group_id: 1,
            topic_id: 1,
            client_id: "c".to_owned(),
            added: vec!["a".to_owned()],
            ..Default::default()
        };
        propose(&node, &Command::SubscribeLite(subscribe)).await.unwrap();
        assert_eq!(drain_status(&node).unconsumed_count, 2, "lite topic b has no subscriber");
        assert_eq!(node.state.read().unconsumed_count(TopicId(1)), 2);
        raft.shutdown().await;
    }
}
