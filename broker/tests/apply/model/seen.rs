//! The observable state of the model and of a replica, in a common form that can be compared.

use std::collections::HashMap;

use raftmq_broker::state::ConsumptionView;
use raftmq_broker::state::IndexEntry;
use raftmq_proto::raftmq as wire;

use super::reference::Ids;
use super::reference::Model;
use super::reference::Out;
use super::reference::Progress;
use super::reference::is_its_turn;
use crate::replica::Replica;

#[derive(Debug, PartialEq)]
pub struct Seen {
    pub time_ms: u64,
    pub topics: Vec<(wire::TopicRecord, Vec<SeenQueue>)>,
    pub groups: Vec<wire::GroupRecord>,
    pub consumptions: Vec<(Ids, SeenConsumption)>,
    pub timers: Vec<SeenTimer>,
    pub halves: Vec<SeenHalf>,
}

#[derive(Debug, PartialEq)]
pub struct SeenQueue {
    pub min: u64,
    pub max: u64,
    pub messages: Vec<SeenMessage>,
}

#[derive(Debug, PartialEq)]
pub struct SeenMessage {
    pub offset: u64,
    pub record: String,
    pub tag: u64,
    pub message_group: u64,
    pub stored_ms: u64,
    pub dead_letter: bool,
}

/// The queue ID, next offset, commit offset, and the in-flight or deferred messages by offset.
pub type QueueSeen = (u32, u64, u64, Vec<(u64, Out)>);

#[derive(Debug, PartialEq)]
pub struct SeenConsumption {
    /// The cursor of each queue that the group has started to consume.
    pub queues: Vec<QueueSeen>,
    pub due: Vec<(u64, u32, u64)>,
    pub ready: Vec<(u32, u64)>,
    pub attempts: Vec<(u64, u32, u64)>,
    pub subscriptions: Vec<wire::Subscription>,
}

#[derive(Debug, PartialEq)]
pub struct SeenTimer {
    pub due_ms: u64,
    pub topic_id: u32,
    pub queue_id: u32,
    pub id: String,
    pub record: String,
    pub check: bool,
}

#[derive(Debug, PartialEq)]
pub struct SeenHalf {
    pub topic_id: u32,
    pub queue_id: u32,
    pub id: String,
    pub record: String,
    pub stored_ms: u64,
    pub checks: u32,
}

pub fn of_model(model: &Model) -> Seen {
    let mut timers = model.timers.clone();
    timers.sort_by_key(|timer| (timer.due_ms, timer.order));
    Seen {
        time_ms: model.time_ms,
        topics: model
            .topics
            .values()
            .map(|topic| {
                let queue = |queue: &super::reference::Queue| SeenQueue {
                    min: queue.min,
                    max: queue.max,
                    messages: queue
                        .messages
                        .iter()
                        .map(|(offset, message)| SeenMessage {
                            offset: *offset,
                            record: message.record.clone(),
                            tag: message.tag,
                            message_group: message.message_group,
                            stored_ms: message.stored_ms,
                            dead_letter: message.dead_letter,
                        })
                        .collect(),
                };
                (topic.record.clone(), topic.queues.iter().map(queue).collect())
            })
            .collect(),
        groups: model.groups.values().cloned().collect(),
        consumptions: model
            .consumptions
            .iter()
            .map(|(ids, it)| (*ids, consumption(&it.queues, &it.subscriptions)))
            .collect(),
        timers: timers
            .into_iter()
            .map(|timer| SeenTimer {
                due_ms: timer.due_ms,
                topic_id: timer.topic_id,
                queue_id: timer.queue_id,
                id: timer.message.id,
                record: timer.message.record,
                check: timer.check,
            })
            .collect(),
        halves: model
            .halves
            .iter()
            .map(|((topic_id, id), half)| SeenHalf {
                topic_id: *topic_id,
                queue_id: half.queue_id,
                id: id.clone(),
                record: half.message.record.clone(),
                stored_ms: half.stored_ms,
                checks: half.checks,
            })
            .collect(),
    }
}

fn consumption(queues: &[Progress], subscriptions: &[wire::Subscription]) -> SeenConsumption {
    let (mut due, mut ready, mut attempts) = (Vec::new(), Vec::new(), Vec::new());
    for (queue_id, progress) in (0..).zip(queues) {
        for (offset, out) in &progress.out {
            if out.attempt > 0 {
                due.push((out.visible_at_ms, queue_id, *offset));
            } else if is_its_turn(progress, out.message_group, *offset, |_, _| false) {
                ready.push((queue_id, *offset));
            }
            if out.attempt_hash != 0 {
                attempts.push((out.attempt_hash, queue_id, *offset));
            }
        }
    }
    due.sort_unstable();
    attempts.sort_unstable();
    let queue = |(queue_id, progress): (u32, &Progress)| {
        let commit = progress.out.keys().next().copied().unwrap_or(progress.cursor);
        let out = progress.out.iter().map(|(offset, out)| (*offset, out.clone()));
        (queue_id, progress.cursor, commit, out.collect())
    };
    SeenConsumption {
        queues: (0..).zip(queues).filter(|(_, it)| it.begun).map(queue).collect(),
        due,
        ready,
        attempts,
        subscriptions: subscriptions.to_vec(),
    }
}

/// Returns the observable state of a replica. `deliveries` maps its nonces to the model's delivery
/// numbers.
pub fn of_replica(replica: &Replica, deliveries: &HashMap<u64, u64>) -> Seen {
    let state = replica.state.read();
    let view = state.view(&replica.store);
    let (needed_from, next_due_ms) = (view.needed_from(), view.next_due_ms());
    let read = |entry: &IndexEntry| {
        assert!(entry.log_index >= needed_from, "{entry:?} points into the trimmed log");
        replica.read(entry)
    };
    let queues = |topic_id| {
        let queues = view.queues(topic_id).into_iter();
        let queues = queues.map(|queue| SeenQueue {
            min: queue.min,
            max: queue.max,
            messages: queue
                .messages
                .iter()
                .map(|(offset, entry)| SeenMessage {
                    offset: *offset,
                    record: read(entry),
                    tag: entry.tag_hash,
                    message_group: entry.message_group_hash,
                    stored_ms: entry.stored_ms,
                    dead_letter: entry.dead_letter,
                })
                .collect(),
        });
        queues.collect()
    };
    let seen = Seen {
        time_ms: view.time_ms(),
        topics: view.topics().into_iter().map(|it| (it.clone(), queues(it.id))).collect(),
        groups: view.groups(),
        consumptions: view
            .consumptions()
            .into_iter()
            .map(|(ids, it)| (ids, consumption_of_replica(it, deliveries)))
            .collect(),
        timers: view
            .timers()
            .into_iter()
            .map(|(timer, record, entry)| SeenTimer {
                due_ms: timer.due_ms,
                topic_id: record.topic_id,
                queue_id: record.queue_id,
                id: super::reference::text(&record.message_id),
                record: read(&entry),
                check: record.check,
            })
            .collect(),
        halves: view
            .halves()
            .into_iter()
            .map(|(topic_id, id, half, entry)| SeenHalf {
                topic_id,
                queue_id: half.queue_id,
                id: super::reference::text(&id),
                record: read(&entry),
                stored_ms: half.stored_ms,
                checks: half.checks,
            })
            .collect(),
    };
    for (_, _, half, _) in view.halves() {
        let timer = half.timer.unwrap();
        assert!(
            view.timers().iter().any(|it| it.0 == timer && it.1.check),
            "half message has no check timer: {half:?}"
        );
    }
    let first_due_ms = seen.timers.first().map_or(u64::MAX, |timer| timer.due_ms);
    assert!(next_due_ms <= first_due_ms, "next due time is too late: {next_due_ms} > {first_due_ms}");
    seen
}

fn consumption_of_replica(
    view: ConsumptionView,
    deliveries: &HashMap<u64, u64>,
) -> SeenConsumption {
    let delivery = |nonce: u64| if nonce == 0 { 0 } else { deliveries[&nonce] };
    let out = |record: wire::InflightRecord| Out {
        attempt: record.attempt,
        visible_at_ms: record.visible_at_ms,
        delivery: delivery(record.nonce),
        delivered_ms: record.delivered_ms,
        owner: record.renew_client_id,
        message_group: record.message_group_hash,
        attempt_hash: record.attempt_hash,
        changed_from: delivery(record.changed_from),
    };
    let queues = view.queues.into_iter().map(|(queue_id, it)| {
        let inflight = it.inflight.into_iter().map(|(offset, record)| (offset, out(record)));
        (queue_id, it.next_offset, it.commit_offset, inflight.collect())
    });
    SeenConsumption {
        queues: queues.collect(),
        due: view.due,
        ready: view.ready,
        attempts: view.attempts,
        subscriptions: view.subscriptions,
    }
}
