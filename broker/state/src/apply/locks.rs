//! Exclusive queue locks, which let one member of a consumer group consume a queue in order.

use prost::Message;
use raftmq_proto::ids::{GroupTopic, QueueId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, keys, table};

impl ApplyContext<'_> {
    /// Acquires or renews the requested locks for a client, or releases them if the duration is 0.
    /// A queue cannot be acquired while another process holds it or while it waits for its parent,
    /// the queue from which it took over message groups in a split.
    pub(super) fn lock_queues(&mut self, command: &wire::LockQueues) -> ApplyResult {
        if !self.state.groups.contains_key(&command.group_id()) {
            return Err(ApplyError::GroupNotFound);
        }
        let locked = command.queues.iter().map(|queue| self.lock_queue(command, *queue));
        Ok(CommandReply::Locked(locked.collect()))
    }

    fn lock_queue(&mut self, command: &wire::LockQueues, queue: wire::QueueId) -> bool {
        let topic_id = queue.topic_id();
        let queue_id = queue.queue_id();
        let is_moving = |topic: &crate::Topic| {
            topic.move_role.is_fenced()
                || topic.is_incoming(queue_id)
                || self.state.moves.import(&topic.record.name).is_some_and(|import| {
                    import.phase() == wire::MovePhase::Writable
                        && queue_id.get() >= import.first_queue
                })
        };
        if !self.state.has_queue(topic_id, queue_id)
            || self.state.topics.get(&topic_id).is_some_and(is_moving)
        {
            return false;
        }
        let ids = GroupTopic::new(command.group_id(), topic_id);
        let consumer_state = self.state.consumer_states.get(&ids);
        let existing = consumer_state.and_then(|consumer| consumer.locks.get(&queue_id));
        let with_same_id = existing.filter(|lock| lock.client_id == command.client_id);
        let held = with_same_id.filter(|lock| is_same_process(lock, command, self.now));
        let is_holder = held.is_some();
        let is_free = existing.is_none_or(|lock| LogTime(lock.until_ms) <= self.now);
        let until_ms =
            if command.duration_ms == 0 { 0 } else { self.now.get() + command.duration_ms };
        if let Some(lock) = with_same_id
            && !is_holder
            && !is_free
            && until_ms != 0
        {
            let lock = wire::LockRecord { contested_until_ms: until_ms, ..lock.clone() };
            self.put_lock(ids, queue_id, lock);
            return false;
        }
        // Releasing a lock that the client does not hold needs no record.
        if !is_holder && (!is_free || command.duration_ms == 0) {
            return false;
        }
        let topic = self.state.topics.get(&topic_id);
        if !is_holder && topic.is_some_and(|topic| topic.waits_for_parent(consumer_state, queue_id))
        {
            return false;
        }
        let lock = wire::LockRecord {
            client_id: command.client_id.clone(),
            until_ms,
            connection: command.connection,
            contested_until_ms: held.map_or(0, |lock| lock.contested_until_ms),
        };
        self.put_lock(ids, queue_id, lock);
        true
    }

    pub(super) fn put_lock(&mut self, ids: GroupTopic, queue_id: QueueId, lock: wire::LockRecord) {
        if let Some(previous) = self.state.consumer_state(ids).locks.get(&queue_id) {
            assert!(
                previous.client_id == lock.client_id || LogTime(previous.until_ms) <= self.now,
                "a lock must expire before another client gets it: {previous:?}, {lock:?}"
            );
        }
        self.batch.put(&keys::key(table::LOCK, (ids, queue_id)), &lock.encode_to_vec());
        self.state.consumer_state(ids).locks.insert(queue_id, lock);
    }
}

/// Returns whether `command` comes from the process that holds `lock`, given that both have the same
/// client ID. While a second process uses that ID, a new connection could belong to either of them,
/// so only the lock's own connection counts.
fn is_same_process(lock: &wire::LockRecord, command: &wire::LockQueues, now: LogTime) -> bool {
    let Some(held_on) = lock.connection else { return true };
    command.connection.is_some_and(|connection| connection.id == held_on.id)
        || LogTime(lock.contested_until_ms) <= now
            && command.previous_connection_ids.contains(&held_on.id)
}
