//! What consumers ask for: messages, in two ways, and what became of them.
//!
//! A *receive* hands messages out to the members of a group, and the broker follows each one until it is
//! acknowledged. A *pull* only reads: the consumer holds its offset itself, and commits it.
//!
//! Not here: which messages a receive gets (`lanes`).

pub(crate) mod ack;
mod give_back;
pub(crate) mod lite_topics;
mod locks;
mod offsets;
mod pull;
mod receive;

use std::time::Duration;

use raftmq_raft_store::commit_log::ReadError;
use serde::Deserialize;
use serde::Serialize;

pub(crate) use self::ack::Ack;
pub(crate) use self::ack::ChangeInvisible;
pub(crate) use self::ack::GiveUp;
pub(crate) use self::ack::Leave;
pub(crate) use self::give_back::DELAY_LEVELS;
pub(crate) use self::give_back::GiveBack;
pub(crate) use self::give_back::own_topic;
pub(crate) use self::lite_topics::SubscribeLite;
pub(crate) use self::locks::LockQueues;
pub(crate) use self::offsets::CommitOffset;
pub(crate) use self::offsets::GetOffset;
pub(crate) use self::offsets::Position;
pub(crate) use self::offsets::QueryOffset;
pub(crate) use self::offsets::commit_pulled;
pub(crate) use self::pull::NotePull;
pub(crate) use self::pull::Pull;
pub(crate) use self::pull::Pulled;
pub(crate) use self::receive::Delivered;
pub(crate) use self::receive::Receive;
pub(crate) use self::receive::confirm;
#[cfg(test)]
pub(crate) use self::receive::tests::fill;
#[cfg(test)]
pub(crate) use self::receive::tests::make_anew;
use crate::call::Caller;
use crate::call::Refusal;
use crate::log::Record;
use crate::metrics::Counted;
use crate::node::Node;
use crate::state::IndexEntry;

/// Left of the deadline of a call that waits, for the answer to travel.
pub(crate) const ANSWER_RESERVE: Duration = Duration::from_millis(200);

/// A message and where it lies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Placed {
    pub(crate) message: Record,
    pub(crate) queue_id: u32,
    pub(crate) offset: u64,
    /// When it came into the queue, in milliseconds since 1970.
    pub(crate) stored_ms: u64,
    /// It lies among the dead letters of a group, and was sent to another topic.
    pub(crate) is_dead_letter: bool,
}

impl Placed {
    pub(crate) fn new(message: Record, queue_id: u32, offset: u64, entry: &IndexEntry) -> Self {
        let (stored_ms, is_dead_letter) = (entry.stored_ms, entry.dead_letter);
        Self { message, queue_id, offset, stored_ms, is_dead_letter }
    }
}

/// How long a call may wait that is to wait for `asked`.
fn waiting_time(caller: &Caller, asked: Duration) -> Duration {
    asked.min(caller.remaining().saturating_sub(ANSWER_RESERVE))
}

/// Counts messages that go to a consumer, for the first time or again. `ids` are those of group and topic.
fn count_out(node: &Node, ids: (u32, u32), is_retry: bool, messages: impl Iterator<Item = u64>) {
    let (count, bytes) = messages.fold((0, 0), |(count, sum), bytes| (count + 1, sum + bytes));
    if count == 0 {
        return;
    }
    let counted = Counted::consumed(ids).with("is_retry", if is_retry { "true" } else { "false" });
    let counts = [("rocketmq_messages_out_total", count), ("rocketmq_throughput_out_total", bytes)];
    node.counters.add(counted, &counts);
    node.traffic.gave(ids, count, bytes);
}

/// Why a consumer does not get the message at `offset`.
fn unreadable(error: &ReadError, offset: u64) -> Refusal {
    if let ReadError::Remote(text) = error {
        // The node reports it as trouble, once for all messages.
        return Refusal::Unavailable(text.clone());
    }
    tracing::error!(%error, offset, "could not read a message");
    metrics::counter!("raftmq_unreadable_messages_total").increment(1);
    Refusal::Unreadable(offset)
}
