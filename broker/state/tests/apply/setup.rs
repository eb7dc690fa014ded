//! Replica fixtures, and helpers that apply commands and inspect the state.

use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_state::command::{Command, NewMessage, Reference, Relocate, RelocatedRecord};
use raftmq_state::{CommandReply, ConsumerStateView, FiredTimers, Popped, QueueCursorView, Sent};

use crate::replica::{Replica, commands};

/// Returns a replica that has topic 1 with one queue, and consumer group 1 as created by `group`.
pub fn replica_with_group(group: Command) -> Replica {
    let mut replica = Replica::new();
    replica.apply(1, &[commands::topic("t", 1), group]);
    replica
}

/// Applies `command` as a separate log entry and returns its reply.
pub fn apply_one(replica: &mut Replica, time_ms: u64, command: Command) -> CommandReply {
    replica.apply(time_ms, &[command]).remove(0)
}

pub fn send(replica: &mut Replica, time_ms: u64, ids: &[&str]) -> Vec<Sent> {
    let messages = ids.iter().map(|id| commands::message(id)).collect();
    expect_sent(apply_one(replica, time_ms, commands::send(messages)))
}

/// Sends FIFO messages. The first letter of each ID selects the message group.
pub fn send_fifo(replica: &mut Replica, time_ms: u64, ids: &[&str]) {
    let messages = ids.iter().map(|id| NewMessage {
        message_group_hash: message_group_hash(id),
        ..commands::message(id)
    });
    apply_one(replica, time_ms, commands::send(messages.collect()));
}

pub fn message_group_hash(id: &str) -> u64 {
    u64::from(id.as_bytes()[0])
}

pub fn expect_sent(reply: CommandReply) -> Vec<Sent> {
    match reply {
        CommandReply::Sent(sent) => sent,
        other => panic!("{other:?}"),
    }
}

pub fn expect_popped(reply: CommandReply) -> Vec<Popped> {
    match reply {
        CommandReply::Popped(popped) => popped,
        other => panic!("{other:?}"),
    }
}

pub fn expect_fired(reply: CommandReply) -> FiredTimers {
    match reply {
        CommandReply::Fired(fired) => fired,
        other => panic!("{other:?}"),
    }
}

/// Pops the messages that `part` selects, with an invisible time of one second.
pub fn pop(replica: &mut Replica, time_ms: u64, part: wire::QueuePop) -> Vec<Popped> {
    let command = Command::Pop(commands::pop(time_ms + 1000, vec![part]));
    expect_popped(apply_one(replica, time_ms, command))
}

/// A number of in-flight messages that exceeds how many the state machine removes while it applies
/// one log entry.
pub const MANY: u64 = 5_000;

/// Sends [`MANY`] messages to queue 0 and pops them with an invisible time of one second.
pub fn pop_many(replica: &mut Replica, time_ms: u64) -> Vec<Popped> {
    apply_one(replica, time_ms, commands::send_many(MANY));
    pop(replica, time_ms, commands::new_messages(0, MANY, &(0..MANY).collect::<Vec<_>>()))
}

pub fn offsets(popped: &[Popped]) -> Vec<u64> {
    popped.iter().map(|popped| popped.offset.get()).collect()
}

/// Returns the offset and record of each readable message in queue 0 of a topic.
pub fn readable(replica: &Replica, topic_id: u32) -> Vec<(u64, String)> {
    let state = replica.state.read();
    let queue = state.view(&replica.store).queues(TopicId(topic_id)).remove(0);
    queue.messages.iter().map(|(offset, entry)| (offset.get(), replica.read(entry))).collect()
}

/// Returns the minimum offset and the exclusive end offset of queue 0 of a topic.
pub fn bounds(replica: &Replica, topic_id: u32) -> (u64, u64) {
    let state = replica.state.read();
    let queue = state.view(&replica.store).queues(TopicId(topic_id)).remove(0);
    (queue.min.get(), queue.max.get())
}

/// Returns every consumer state (the progress of one consumer group in one topic) with its IDs.
pub fn consumer_states(replica: &Replica) -> Vec<(GroupTopic, ConsumerStateView)> {
    replica.state.read().view(&replica.store).consumer_states()
}

/// Returns the consumer state of group 1 for topic 1.
pub fn consumer_state(replica: &Replica) -> ConsumerStateView {
    consumer_states(replica)
        .into_iter()
        .find(|(ids, _)| *ids == GroupTopic::new(GroupId(1), TopicId(1)))
        .unwrap()
        .1
}

/// Returns the cursor of group 1 in queue 0 of topic 1.
pub fn cursor(replica: &Replica) -> QueueCursorView {
    consumer_state(replica).queues.remove(0).1
}

/// Returns the offsets in topic 1 of the messages that group 1 has skipped for later delivery and
/// that no longer wait for an earlier message of their message group.
pub fn ready_offsets(replica: &Replica) -> Vec<u64> {
    consumer_state(replica).ready.into_iter().map(|(_, offset)| offset.get()).collect()
}

/// Returns the command that relocates the existing messages at `offsets` in queue 0 of a topic.
pub fn relocation(
    replica: &Replica,
    topic_id: u32,
    offsets: impl IntoIterator<Item = u64>,
) -> Command {
    let ids = TopicQueue::new(TopicId(topic_id), QueueId(0));
    let records = offsets.into_iter().map(QueueOffset).filter_map(|offset| {
        let entry = raftmq_state::index_entry(&replica.store, ids.topic, ids.queue, offset)?;
        let reference = Reference::Queued { ids, offset, source: (entry.log_index, entry.offset) };
        Some(RelocatedRecord { reference, record: replica.read(&entry).into(), record_offset: 0 })
    });
    Command::Relocate(Relocate { records: records.collect() })
}
