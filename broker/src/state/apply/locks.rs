//! Exclusive queue locks, which let one member of a consumer group consume a queue in order.

use prost::Message;
use raftmq_proto::raftmq as wire;

use super::CommandReply;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use super::keys;
use super::table;

impl Step<'_> {
    /// Acquires or renews the requested locks for a client, or releases them if the duration is 0.
    /// A queue cannot be acquired while another client holds it or while it waits for its parent
    /// queue after a split.
    pub(super) fn lock_queues(&mut self, state: &mut State, command: &wire::LockQueues) -> Outcome {
        if !state.groups.contains_key(&command.group_id) {
            return Err(Rejection::GroupNotFound);
        }
        let locked = command.queues.iter().map(|queue| self.lock_queue(state, command, *queue));
        Ok(CommandReply::Locked(locked.collect()))
    }

    fn lock_queue(
        &mut self,
        state: &mut State,
        command: &wire::LockQueues,
        wire::QueueId { topic_id, queue_id }: wire::QueueId,
    ) -> bool {
        if !state.has_queue(topic_id, queue_id) {
            return false;
        }
        let ids = (command.group_id, topic_id);
        let known = state.consumptions.get(&ids).and_then(|it| it.locks.get(&queue_id));
        let own = known.is_some_and(|known| known.client_id == command.client_id);
        let is_free = known.is_none_or(|known| known.until_ms <= self.time_ms);
        // Releasing a lock that the client does not hold needs no record.
        if !own && (!is_free || command.duration_ms == 0) {
            return false;
        }
        let consumption = state.consumptions.get(&ids);
        let topic = state.topics.get(&topic_id);
        if !own && topic.is_some_and(|it| it.waits_for_parent(consumption, queue_id)) {
            return false;
        }
        let lock = wire::LockRecord {
            client_id: command.client_id.clone(),
            until_ms: match command.duration_ms {
                0 => 0,
                duration_ms => self.time_ms + duration_ms,
            },
        };
        let key = keys::key(table::LOCK, &[ids.0, ids.1, queue_id]);
        self.batch.put(&key, &lock.encode_to_vec());
        state.consumption(ids).locks.insert(queue_id, lock);
        true
    }
}
