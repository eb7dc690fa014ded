//! Exclusive queue locks, which let one member of a consumer group consume a queue in order.

use prost::Message;
use raftmq_proto::ids::GroupTopic;
use raftmq_proto::raftmq as wire;

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, keys, table};

impl ApplyContext<'_> {
    /// Acquires or renews the requested locks for a client, or releases them if the duration is 0.
    /// A queue cannot be acquired while another client holds it or while it waits for its parent,
    /// the queue from which it took over message groups in a split.
    pub(super) fn lock_queues(&mut self, command: &wire::LockQueues) -> ApplyResult {
        if !self.state.groups.contains_key(&command.group_id()) {
            return Err(ApplyError::GroupNotFound);
        }
        let locked = command.queues.iter().map(|queue| self.lock_queue(command, *queue));
        Ok(CommandReply::Locked(locked.collect()))
    }

    fn lock_queue(&mut self, command: &wire::LockQueues, queue: wire::QueueId) -> bool {
        let (topic_id, queue_id) = (queue.topic_id(), queue.queue_id());
        if !self.state.has_queue(topic_id, queue_id) {
            return false;
        }
        let ids = GroupTopic::new(command.group_id(), topic_id);
        let consumer_state = self.state.consumer_states.get(&ids);
        let existing = consumer_state.and_then(|consumer| consumer.locks.get(&queue_id));
        let is_holder = existing.is_some_and(|lock| lock.client_id == command.client_id);
        let is_free = existing.is_none_or(|lock| lock.until_ms <= self.time_ms);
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
            until_ms: match command.duration_ms {
                0 => 0,
                duration_ms => self.time_ms + duration_ms,
            },
        };
        let key = keys::key(table::LOCK, (ids, queue_id));
        self.batch.put(&key, &lock.encode_to_vec());
        self.state.consumer_state(ids).locks.insert(queue_id, lock);
        true
    }
}
