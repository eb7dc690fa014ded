//! Replica fixtures, and helpers that apply commands and inspect the state.

use raftmq_broker::command::Command;
use raftmq_broker::command::NewMessage;
use raftmq_broker::state::CommandReply;
use raftmq_broker::state::ConsumptionView;
use raftmq_broker::state::Fired;
use raftmq_broker::state::Granted;
use raftmq_broker::state::ProgressView;
use raftmq_broker::state::Sent;
use raftmq_proto::raftmq as wire;

use crate::replica::Replica;
use crate::replica::commands;

/// Returns a replica that has topic 1 with one queue, and consumer group 1 as created by `group`.
pub fn with(group: Command) -> Replica {
    let mut replica = Replica::new();
    replica.apply(1, &[commands::topic("t", 1), group]);
    replica
}

/// Applies `command` as a separate log entry and returns its reply.
pub fn one(replica: &mut Replica, time_ms: u64, command: Command) -> CommandReply {
    replica.apply(time_ms, &[command]).remove(0)
}

pub fn send(replica: &mut Replica, time_ms: u64, ids: &[&str]) -> Vec<Sent> {
    let messages = ids.iter().map(|id| commands::message(id)).collect();
    sent(one(replica, time_ms, commands::send(messages)))
}

/// Sends FIFO messages. The first letter of each ID selects the message group.
pub fn send_fifo(replica: &mut Replica, time_ms: u64, ids: &[&str]) {
    let messages = ids
        .iter()
        .map(|id| NewMessage { message_group_hash: message_group_of(id), ..commands::message(id) });
    one(replica, time_ms, commands::send(messages.collect()));
}

pub fn message_group_of(id: &str) -> u64 {
    u64::from(id.as_bytes()[0])
}

pub fn sent(reply: CommandReply) -> Vec<Sent> {
    match reply {
        CommandReply::Sent(sent) => sent,
        other => panic!("{other:?}"),
    }
}

pub fn granted(reply: CommandReply) -> Vec<Granted> {
    match reply {
        CommandReply::CheckedOut(granted) => granted,
        other => panic!("{other:?}"),
    }
}

pub fn fired(reply: CommandReply) -> Fired {
    match reply {
        CommandReply::Fired(fired) => fired,
        other => panic!("{other:?}"),
    }
}

/// Pops the messages that `part` selects, with an invisible time of one second.
pub fn check_out(replica: &mut Replica, time_ms: u64, part: wire::QueueCheckout) -> Vec<Granted> {
    let checkout = Command::Checkout(commands::checkout(time_ms + 1000, vec![part]));
    granted(one(replica, time_ms, checkout))
}

/// A number of in-flight messages that is too large for one log entry to remove.
pub const MANY: u64 = 5_000;

/// Sends [`MANY`] messages to queue 0 and pops them with an invisible time of one second.
pub fn check_out_many(replica: &mut Replica, time_ms: u64) -> Vec<Granted> {
    one(replica, time_ms, commands::send_many(MANY));
    check_out(replica, time_ms, commands::fresh(0, MANY, &Vec::from_iter(0..MANY)))
}

pub fn offsets(granted: &[Granted]) -> Vec<u64> {
    granted.iter().map(|granted| granted.offset).collect()
}

/// Returns the offset and record of each readable message in queue 0 of a topic.
pub fn readable(replica: &Replica, topic_id: u32) -> Vec<(u64, String)> {
    let state = replica.state.read();
    let queue = state.view(&replica.store).queues(topic_id).remove(0);
    queue.messages.iter().map(|(offset, entry)| (*offset, replica.read(entry))).collect()
}

/// Returns the minimum offset and the exclusive end offset of queue 0 of a topic.
pub fn bounds(replica: &Replica, topic_id: u32) -> (u64, u64) {
    let state = replica.state.read();
    let queue = state.view(&replica.store).queues(topic_id).remove(0);
    (queue.min, queue.max)
}

/// Returns every consumer state with its (group ID, topic ID).
pub fn consumptions(replica: &Replica) -> Vec<((u32, u32), ConsumptionView)> {
    replica.state.read().view(&replica.store).consumptions()
}

/// Returns the consumer state of group 1 for topic 1.
pub fn consumption(replica: &Replica) -> ConsumptionView {
    consumptions(replica).into_iter().find(|(ids, _)| *ids == (1, 1)).unwrap().1
}

/// Returns the cursor of group 1 in queue 0 of topic 1.
pub fn progress(replica: &Replica) -> ProgressView {
    consumption(replica).queues.remove(0).1
}

/// Returns the offsets of the deferred messages in topic 1 that are ready for delivery to group 1.
pub fn ready(replica: &Replica) -> Vec<u64> {
    consumption(replica).ready.into_iter().map(|(_, offset)| offset).collect()
}
