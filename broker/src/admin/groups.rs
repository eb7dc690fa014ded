//! Manages consumer groups and reports their progress.

use raftmq_proto::limits::LITE_TOPICS_MAX;
use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::start::Kind;
use tonic::Status;

use super::define;
use super::leaders_time;
use super::limit;
use super::no_group;
use super::reading;
use crate::node::Node;
use crate::state;
use crate::state::CommandReply;
use crate::state::LITE_SUBSCRIPTIONS_DEFAULT;
use crate::state::Progress;
use crate::state::Queue;
use crate::state::command::Command;

/// The default maximum number of delivery attempts.
pub(crate) const ATTEMPTS_DEFAULT: u32 = 17;
const ATTEMPTS_MAX: u32 = 1000;
/// The maximum number of delays in a custom backoff list.
const DELAYS_MAX: usize = 64;
/// The maximum delay between two attempts, which equals the maximum invisible duration.
const DELAY_MAX_MS: u64 = 12 * 3_600_000;

pub(crate) async fn create(
    node: &Node,
    request: wire::CreateGroupRequest,
) -> Result<wire::ConsumerGroup, Status> {
    names::new_consumer_group(&request.name)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    check_start(request.start.as_ref())?;
    check_backoff(request.backoff.as_ref())?;
    let attempts = request.max_attempts;
    let command = Command::CreateGroup(wire::CreateGroup {
        max_attempts: limit("max_attempts", attempts, ATTEMPTS_DEFAULT, ATTEMPTS_MAX)?,
        name: request.name,
        fifo: request.fifo,
        start: request.start,
        backoff: request.backoff,
        receive_rate_max: request.receive_rate_max,
        lite_subscriptions_max: lite_subscriptions(request.lite_subscriptions_max)?,
        lite_exclusive: request.lite_exclusive,
    });
    match define(node, &command).await? {
        CommandReply::Group(group) => Ok(to_wire(&group)),
        other => panic!("unexpected reply to CreateGroup: {other:?}"),
    }
}

pub(crate) async fn update(
    node: &Node,
    request: wire::UpdateGroupRequest,
) -> Result<wire::ConsumerGroup, Status> {
    let wire::UpdateGroupRequest {
        name,
        receive_rate_max,
        max_attempts,
        backoff,
        lite_subscriptions_max,
    } = request;
    if max_attempts == Some(0) {
        return Err(Status::invalid_argument("the number of attempts must be at least 1"));
    }
    if let Some(attempts) = max_attempts {
        limit("max_attempts", attempts, ATTEMPTS_DEFAULT, ATTEMPTS_MAX)?;
    }
    // An empty backoff selects the default.
    check_backoff(backoff.as_ref().filter(|it| **it != wire::Backoff::default()))?;
    let update = wire::UpdateGroup {
        name,
        receive_rate_max,
        max_attempts,
        backoff,
        lite_subscriptions_max: lite_subscriptions_max.map(lite_subscriptions).transpose()?,
    };
    match define(node, &Command::UpdateGroup(update)).await? {
        CommandReply::Group(group) => Ok(to_wire(&group)),
        other => panic!("unexpected reply to UpdateGroup: {other:?}"),
    }
}

fn lite_subscriptions(max: u32) -> Result<u32, Status> {
    limit("lite_subscriptions_max", max, LITE_SUBSCRIPTIONS_DEFAULT, LITE_TOPICS_MAX as u32)
}

fn check_start(start: Option<&wire::Start>) -> Result<(), Status> {
    let Some(start) = start else { return Ok(()) };
    match (Kind::try_from(start.kind), start.timestamp_ms) {
        (Ok(Kind::Timestamp), 1..) | (Ok(Kind::First | Kind::Last), 0) => Ok(()),
        _ => Err(Status::invalid_argument(
            "invalid start position: expected first, last or a positive Unix timestamp",
        )),
    }
}

fn check_backoff(backoff: Option<&wire::Backoff>) -> Result<(), Status> {
    let Some(backoff) = backoff else { return Ok(()) };
    let wire::Backoff { delays_ms, initial_ms, max_ms, multiplier } = backoff;
    let refuse = |text: String| Err(Status::invalid_argument(text));
    let longest_ms = delays_ms.iter().copied().max().unwrap_or(0).max(*max_ms);
    if longest_ms > DELAY_MAX_MS {
        return refuse(format!("backoff of {longest_ms} ms exceeds the maximum {DELAY_MAX_MS} ms"));
    }
    if delays_ms.is_empty() {
        // Test for validity rather than invalidity, so that NaN is rejected.
        let grows = *multiplier >= 1.0 && multiplier.is_finite();
        return match (1..=*max_ms).contains(initial_ms) && grows {
            true => Ok(()),
            false => refuse(format!(
                "invalid exponential backoff (initial {initial_ms} ms, maximum {max_ms} ms, \
                 multiplier {multiplier}): expected 1 ms <= initial <= maximum and a finite \
                 multiplier >= 1"
            )),
        };
    }
    if delays_ms.len() > DELAYS_MAX {
        return refuse(format!("{} backoff delays exceed the maximum {DELAYS_MAX}", delays_ms.len()));
    }
    match (initial_ms, max_ms, *multiplier == 0.0) {
        (0, 0, true) => Ok(()),
        _ => refuse("a backoff must be either a list of delays or exponential".to_owned()),
    }
}

pub(crate) async fn delete(
    node: &Node,
    request: wire::DeleteGroupRequest,
) -> Result<wire::DeleteGroupResponse, Status> {
    define(node, &Command::DeleteGroup(wire::DeleteGroup { name: request.name })).await?;
    Ok(wire::DeleteGroupResponse {})
}

pub(crate) async fn list(
    node: &Node,
    _: wire::ListGroupsRequest,
) -> Result<wire::ListGroupsResponse, Status> {
    reading(node, |node| {
        let mut groups = node.state.in_groups(to_wire);
        groups.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(wire::ListGroupsResponse { groups })
    })
    .await
}

pub(crate) async fn describe(
    node: &Node,
    request: wire::DescribeGroupRequest,
) -> Result<wire::DescribeGroupResponse, Status> {
    let name = request.name.as_str();
    let (group_id, group, consumed) = {
        let state = node.state.read();
        let group = state.group(name).ok_or_else(|| no_group(name))?;
        (group.id, to_wire(group), Vec::from_iter(state.consumptions.ids_of_group(group.id)))
    };
    let filters = node.state.find_all(&consumed, |state, ids| {
        let subscriptions = &state.consumptions.get(ids)?.subscriptions;
        Some(wire::TopicFilters {
            topic: state.topics.get(&ids.1)?.record.name.clone(),
            expressions: subscriptions.iter().map(|it| it.expression.clone()).collect(),
        })
    });
    let now_ms = leaders_time(node);
    let term = node.leading_term().unwrap_or_default();
    let expired = node.state.find_all(&consumed, |state, ids| {
        let consumption = state.consumptions.get(ids)?;
        let count = consumption.expired_count(term);
        let last_ms_ago = now_ms.saturating_sub(consumption.expired_ms());
        let topic = state.topics.get(&ids.1).filter(|_| count > 0)?.record.name.clone();
        Some(wire::ExpiredMessages { topic, count, last_ms_ago })
    });
    let progress = reading(node, move |node| {
        let progress = consumed.into_iter().flat_map(|ids| progress(node, ids));
        Ok(with_lag(node, now_ms, progress.collect()))
    });
    let (progress, is_in_store) = progress.await?;
    let clients = node.clients.of_group(name);
    let clients = node.state.find_all(&clients, |state, (client_id, client)| {
        Some(wire::GroupClient {
            client_id: client_id.clone(),
            language: client.profile.language.clone(),
            client_type: client.profile.kind.name().to_owned(),
            last_seen_ms_ago: client.seen.elapsed().as_millis() as u64,
            alive: client.is_alive(),
            kept_count: state.consumptions.kept_count(group_id, client_id) as u64,
            address: client.profile.address.clone(),
            version: client.profile.release.clone(),
        })
    });
    let unreadable = || node.raft.tier_read_failure().filter(|_| is_in_store);
    let refused = node.room.hands_out_none().or_else(unreadable).unwrap_or_default();
    let group = Some(group);
    Ok(wire::DescribeGroupResponse { group, progress, clients, refused, filters, expired })
}

/// Returns a consumer group's progress in each queue of a topic, paired with the topic ID. Lite
/// topics are summed into one item, because there may be millions.
fn progress(node: &Node, ids: (u32, u32)) -> Vec<(u32, wire::QueueProgress)> {
    let (mut queues, mut lite, mut from) = (Vec::new(), wire::QueueProgress::default(), 0);
    loop {
        let state = node.state.read();
        let known = state.consumptions.get(&ids).zip(state.topics.get(&ids.1));
        let Some((consumption, topic)) = known else { return Vec::new() };
        let is_all = state.step(consumption.each_from(from), |(queue_id, own)| {
            from = queue_id.saturating_add(1);
            let Some(queue) = topic.queue(queue_id) else { return };
            let one = of_queue(&topic.record.name, queue_id, *queue, own);
            match state::is_lite(queue_id) {
                true => add_lite(&mut lite, &one),
                false => queues.push((ids.1, one)),
            }
        });
        if is_all {
            if topic.is_lite() {
                queues.push((
                    ids.1,
                    wire::QueueProgress { topic: topic.record.name.clone(), ..lite },
                ));
            }
            return queues;
        }
    }
}

fn of_queue(topic: &str, queue_id: u32, queue: Queue, own: &Progress) -> wire::QueueProgress {
    wire::QueueProgress {
        topic: topic.to_owned(),
        queue_id,
        min_offset: queue.min,
        max_offset: queue.max,
        next_offset: own.next_offset,
        commit_offset: own.commit_offset(),
        inflight_count: (own.inflight.len() - own.held_back_count) as u64,
        ready_count: queue.count_from(own.next_offset),
        retry_count: own.retried_count as u64,
        held_count: own.held_back_count as u64 + own.behind_count,
        lag_ms: 0,
        lite_topic_count: 0,
    }
}

fn add_lite(all: &mut wire::QueueProgress, one: &wire::QueueProgress) {
    all.lite_topic_count += 1;
    all.ready_count += one.ready_count;
    all.inflight_count += one.inflight_count;
    all.retry_count += one.retry_count;
    all.held_count += one.held_count;
}

/// Fills in the age of the oldest unconsumed message of each queue, with one state store lookup per
/// queue. Skips lite topics. Also returns whether any of these messages is in the object store.
fn with_lag(
    node: &Node,
    now_ms: u64,
    progress: Vec<(u32, wire::QueueProgress)>,
) -> (Vec<wire::QueueProgress>, bool) {
    let (first_here, mut is_in_store) = (node.raft.log().message_first(), false);
    let with_lag = |(topic_id, mut queue): (u32, wire::QueueProgress)| {
        if queue.lite_topic_count > 0 {
            return queue;
        }
        let (from, to) = (queue.commit_offset, queue.max_offset);
        let oldest =
            state::first_index_entry(node.raft.store(), topic_id, queue.queue_id, from, to);
        is_in_store |= oldest.as_ref().is_some_and(|(_, entry)| entry.log_index < first_here);
        queue.lag_ms = oldest.map_or(0, |(_, entry)| now_ms.saturating_sub(entry.stored_ms));
        queue
    };
    let progress = progress.into_iter().map(with_lag).collect();
    (progress, is_in_store)
}

fn to_wire(group: &wire::GroupRecord) -> wire::ConsumerGroup {
    wire::ConsumerGroup {
        name: group.name.clone(),
        max_attempts: group.max_attempts,
        fifo: group.fifo,
        created_ms: group.created_ms,
        start: group.start,
        backoff: group.backoff.clone(),
        receive_rate_max: group.receive_rate_max,
        lite_subscriptions_max: group.lite_subscriptions_max,
        lite_exclusive: group.lite_exclusive,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Consumptions;

    fn exponential(initial_ms: u64, max_ms: u64, multiplier: f32) -> wire::Backoff {
        wire::Backoff { initial_ms, max_ms, multiplier, ..Default::default() }
    }

    fn delays(delays_ms: Vec<u64>) -> wire::Backoff {
        wire::Backoff { delays_ms, ..Default::default() }
    }

    #[test]
    fn backoffs_are_checked() {
        let good = [
            exponential(1, 1, 1.0),
            exponential(5_000, DELAY_MAX_MS, 2.0),
            delays(vec![0]),
            delays(vec![DELAY_MAX_MS; DELAYS_MAX]),
        ];
        for backoff in good {
            assert!(check_backoff(Some(&backoff)).is_ok(), "{backoff:?}");
        }
        let bad = [
            wire::Backoff::default(),
            exponential(0, 1, 1.0),
            exponential(2, 1, 1.0),
            exponential(1, 1, 0.5),
            exponential(1, 1, f32::NAN),
            exponential(1, 1, f32::INFINITY),
            exponential(1, DELAY_MAX_MS + 1, 1.0),
            delays(vec![DELAY_MAX_MS + 1]),
            delays(vec![1; DELAYS_MAX + 1]),
            wire::Backoff { delays_ms: vec![1], ..exponential(1, 1, 1.0) },
        ];
        for backoff in bad {
            assert!(check_backoff(Some(&backoff)).is_err(), "{backoff:?}");
        }
        assert!(check_backoff(None).is_ok());
    }

    #[test]
    fn a_start_has_a_time_if_and_only_if_it_is_one() {
        let check = |kind: Kind, timestamp_ms| {
            check_start(Some(&wire::Start { kind: kind.into(), timestamp_ms })).is_ok()
        };
        assert!(check(Kind::First, 0) && check(Kind::Last, 0) && check(Kind::Timestamp, 1));
        assert!(!check(Kind::Last, 1) && !check(Kind::Timestamp, 0));
        assert!(check_start(Some(&wire::Start { kind: 9, timestamp_ms: 0 })).is_err());
    }

    #[test]
    fn what_is_with_consumers_is_told_apart() {
        let (ids, mut all) = ((1, 1), Consumptions::default());
        all.get_or_insert(ids).queue(0).next_offset = 7;
        for (offset, attempt) in [(3, 0), (4, 1), (5, 1), (6, 4), (2, 2)] {
            let record = wire::InflightRecord { attempt, ..Default::default() };
            all.insert_delivery(ids, 0, offset, record.into());
        }
        all.remove_delivery(ids, 0, 2);
        let own = all.get(&ids).unwrap().progress(0).unwrap();
        let queue = of_queue("t", 0, Queue { min: 0, max: 10, ..Queue::default() }, own);
        assert_eq!((queue.commit_offset, queue.ready_count), (3, 3));
        assert_eq!((queue.inflight_count, queue.retry_count, queue.held_count), (3, 1, 1));
    }
}
