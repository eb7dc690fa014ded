//! The observable state of the reference model and of a replica (the real state machine), in a
//! common form that can be compared.

use std::collections::HashMap;

use raftmq_proto::ids::{GroupId, QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use raftmq_state::{ConsumerState, ConsumerStateView, IndexEntry};

use super::reference::{ConsumerKey, Inflight, Model, QueueProgress, is_next_in_order};
use crate::replica::Replica;

#[derive(Debug, PartialEq)]
pub struct ObservedState {
    pub time_ms: u64,
    pub topics: Vec<(wire::TopicRecord, Vec<ObservedQueue>)>,
    pub groups: Vec<wire::GroupRecord>,
    pub consumer_states: Vec<(ConsumerKey, ObservedConsumerState)>,
    pub timers: Vec<ObservedTimer>,
    pub half_messages: Vec<ObservedHalfMessage>,
}

#[derive(Debug, PartialEq)]
pub struct ObservedQueue {
    pub min: u64,
    pub max: u64,
    pub messages: Vec<ObservedMessage>,
}

#[derive(Debug, PartialEq)]
pub struct ObservedMessage {
    pub offset: u64,
    pub record: String,
    pub tag: u64,
    pub message_group: u64,
    pub stored_ms: u64,
    pub dead_letter: bool,
    pub recipient: Option<u32>,
}

/// The queue ID, next offset, commit offset, and the in-flight or deferred (skipped for now, to be
/// delivered later) messages by offset.
pub type ObservedCursor = (QueueId, u64, u64, Vec<(u64, Inflight)>);

#[derive(Debug, PartialEq)]
pub struct ObservedConsumerState {
    /// The cursor of each queue that the group has started to consume.
    pub queues: Vec<ObservedCursor>,
    pub due: Vec<(u64, QueueId, QueueOffset)>,
    pub ready: Vec<(QueueId, QueueOffset)>,
    pub attempts: Vec<(u64, QueueId, QueueOffset)>,
    pub subscriptions: Vec<wire::FilterExpression>,
}

#[derive(Debug, PartialEq)]
pub struct ObservedTimer {
    pub due_ms: u64,
    pub topic_id: u32,
    pub queue_id: u32,
    pub id: String,
    pub record: String,
    pub is_check: bool,
}

#[derive(Debug, PartialEq)]
pub struct ObservedHalfMessage {
    pub topic_id: u32,
    pub queue_id: u32,
    pub id: String,
    pub record: String,
    pub stored_ms: u64,
    pub checks: u32,
    pub is_expired: bool,
}

pub fn from_model(model: &Model) -> ObservedState {
    let mut timers = model.timers.clone();
    timers.sort_by_key(|timer| (timer.due_ms, timer.order));
    ObservedState {
        time_ms: model.time_ms,
        topics: model
            .topics
            .values()
            .map(|topic| {
                let queue = |queue: &super::reference::Queue| ObservedQueue {
                    min: queue.min,
                    max: queue.max,
                    messages: queue
                        .messages
                        .iter()
                        .map(|(offset, message)| ObservedMessage {
                            offset: *offset,
                            record: message.record.clone(),
                            tag: message.tag,
                            message_group: message.message_group,
                            stored_ms: message.stored_ms,
                            dead_letter: message.dead_letter,
                            recipient: message.recipient,
                        })
                        .collect(),
                };
                (topic.record.clone(), topic.queues.iter().map(queue).collect())
            })
            .collect(),
        groups: model.groups.values().cloned().collect(),
        consumer_states: model
            .consumer_states
            .iter()
            .map(|(ids, consumer)| {
                (*ids, consumer_state_from_model(&consumer.queues, &consumer.subscriptions))
            })
            .collect(),
        timers: timers
            .into_iter()
            .map(|timer| ObservedTimer {
                due_ms: timer.due_ms,
                topic_id: timer.topic_id,
                queue_id: timer.queue_id,
                id: timer.message.id,
                record: timer.message.record,
                is_check: timer.is_check,
            })
            .collect(),
        half_messages: model
            .half_messages
            .iter()
            .map(|((topic_id, id), half)| ObservedHalfMessage {
                topic_id: *topic_id,
                queue_id: half.queue_id,
                id: id.clone(),
                record: half.message.record.clone(),
                stored_ms: half.stored_ms,
                checks: half.checks,
                is_expired: half.is_expired,
            })
            .collect(),
    }
}

fn consumer_state_from_model(
    queues: &[QueueProgress],
    subscriptions: &[wire::FilterExpression],
) -> ObservedConsumerState {
    let mut due = Vec::new();
    let mut ready = Vec::new();
    let mut attempts = Vec::new();
    for (queue_id, progress) in QueueId::all().zip(queues) {
        for (offset, inflight) in &progress.inflight {
            if inflight.attempt > 0 {
                due.push((inflight.visible_at_ms, queue_id, QueueOffset(*offset)));
            } else if is_next_in_order(progress, inflight.message_group, *offset, |_, _| false) {
                ready.push((queue_id, QueueOffset(*offset)));
            }
            if inflight.attempt_hash != 0 {
                attempts.push((inflight.attempt_hash, queue_id, QueueOffset(*offset)));
            }
        }
    }
    due.sort_unstable();
    attempts.sort_unstable();
    let queue = |(queue_id, progress): (QueueId, &QueueProgress)| {
        let commit = progress.inflight.keys().next().copied().unwrap_or(progress.cursor);
        let inflight =
            progress.inflight.iter().map(|(offset, inflight)| (*offset, inflight.clone()));
        (queue_id, progress.cursor, commit, inflight.collect())
    };
    ObservedConsumerState {
        queues: QueueId::all()
            .zip(queues)
            .filter(|(_, progress)| progress.started)
            .map(queue)
            .collect(),
        due,
        ready,
        attempts,
        subscriptions: subscriptions.to_vec(),
    }
}

/// Returns the observable state of a replica. The replica identifies each delivery of a message by
/// a nonce, and the model by a number; `deliveries` maps the nonces to those numbers.
pub fn from_replica(replica: &Replica, deliveries: &HashMap<u64, u64>) -> ObservedState {
    let state = replica.state.read();
    let view = state.view(&replica.store);
    check_sizes(&state, view);
    let trimmed_before = view.trimmed_before();
    let next_due_ms = view.next_due_at().get();
    let read = |entry: &IndexEntry| {
        assert!(entry.log_index >= trimmed_before, "{entry:?} points into the trimmed log");
        replica.read(entry)
    };
    let queues = |topic_id| {
        let queues = view.queues(topic_id).into_iter();
        let queues = queues.map(|queue| ObservedQueue {
            min: queue.min.get(),
            max: queue.max.get(),
            messages: queue
                .messages
                .iter()
                .map(|(offset, entry)| ObservedMessage {
                    offset: offset.get(),
                    record: read(entry),
                    tag: entry.tag_hash,
                    message_group: entry.message_group_hash,
                    stored_ms: entry.stored_at.get(),
                    dead_letter: entry.dead_letter,
                    recipient: entry.recipient.map(GroupId::get),
                })
                .collect(),
        });
        queues.collect()
    };
    let observed = ObservedState {
        time_ms: view.log_time().get(),
        topics: view
            .topics()
            .into_iter()
            .map(|topic| (topic.clone(), queues(topic.id())))
            .collect(),
        groups: view.groups(),
        consumer_states: view
            .consumer_states()
            .into_iter()
            .map(|(ids, consumer)| {
                (
                    (ids.group.get(), ids.topic.get()),
                    consumer_state_from_replica(
                        consumer,
                        state.consumer_states.get(&ids).unwrap(),
                        deliveries,
                    ),
                )
            })
            .collect(),
        timers: view
            .timers()
            .into_iter()
            .map(|(timer, record, entry)| ObservedTimer {
                due_ms: timer.due_ms,
                topic_id: record.topic_id,
                queue_id: record.queue_id,
                id: super::reference::text(&record.message_id),
                record: read(&entry),
                is_check: record.check,
            })
            .collect(),
        half_messages: view
            .half_messages()
            .into_iter()
            .map(|(topic_id, id, half, entry)| ObservedHalfMessage {
                topic_id: topic_id.get(),
                queue_id: half.queue_id,
                id: super::reference::text(&id),
                record: read(&entry),
                stored_ms: half.stored_ms,
                checks: half.checks,
                is_expired: half.is_expired,
            })
            .collect(),
    };
    for (_, _, half, _) in view.half_messages() {
        let timer = half.timer.unwrap();
        assert!(
            view.timers().iter().any(|candidate| candidate.0 == timer && candidate.1.check),
            "half message has no check timer: {half:?}"
        );
    }
    let first_due_ms = observed.timers.first().map_or(u64::MAX, |timer| timer.due_ms);
    assert!(
        next_due_ms <= first_due_ms,
        "next due time is too late: {next_due_ms} > {first_due_ms}"
    );
    observed
}

fn consumer_state_from_replica(
    view: ConsumerStateView,
    memory: &ConsumerState,
    deliveries: &HashMap<u64, u64>,
) -> ObservedConsumerState {
    let delivery = |nonce: u64| if nonce == 0 { 0 } else { deliveries[&nonce] };
    let to_model = |record: wire::InflightRecord, is_in_memory: bool| Inflight {
        attempt: record.attempt,
        visible_at_ms: record.visible_at_ms,
        delivery: delivery(record.nonce),
        delivered_ms: record.delivered_ms,
        owner: record.renew_client_id,
        message_group: record.message_group_hash,
        attempt_hash: record.attempt_hash,
        changed_from: delivery(record.changed_from),
        is_suspended: record.suspended,
        is_expiring: record.abandoned,
        is_waiting: record.attempt > 0 && !is_in_memory,
    };
    let queues = view.queues.into_iter().map(|(queue_id, progress)| {
        let cursor = memory.cursor(queue_id).unwrap();
        let inflight: Vec<_> = progress
            .inflight
            .into_iter()
            .map(|(offset, record)| {
                (offset.get(), to_model(record, cursor.inflight.contains_key(&offset)))
            })
            .collect();
        let postponed = inflight.iter().filter(|(_, inflight)| inflight.changed_from != 0);
        assert_eq!(cursor.retry_count(), postponed.count() as u64, "{inflight:?}");
        (queue_id, progress.next_offset.get(), progress.commit_offset.get(), inflight)
    });
    ObservedConsumerState {
        queues: queues.collect(),
        due: view
            .due
            .iter()
            .map(|&(time, queue_id, offset)| (time.get(), queue_id, offset))
            .collect(),
        ready: view.ready,
        attempts: view.attempts,
        subscriptions: view.subscriptions,
    }
}

/// Compares the byte counters of each topic with its messages.
fn check_sizes(state: &raftmq_state::State, view: raftmq_state::View<'_>) {
    let timers = view.timers();
    for topic in state.topics.values() {
        let pending = timers
            .iter()
            .filter(|(_, timer, _)| timer.topic_id() == topic.id() && timer.newest.is_none());
        assert_eq!(
            topic.pending_bytes,
            pending.map(|(.., entry)| u64::from(entry.length)).sum::<u64>()
        );
        for (queue, contents) in topic.queues.iter().zip(view.queues(topic.id())) {
            let bytes: u64 =
                contents.messages.iter().map(|(_, entry)| u64::from(entry.length)).sum();
            let counted = queue.stored_bytes();
            assert!(
                counted == bytes || queue.holes_end > QueueOffset(0) && counted > bytes,
                "{queue:?} has {bytes} bytes"
            );
        }
    }
}
