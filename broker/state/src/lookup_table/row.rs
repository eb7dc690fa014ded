//! The value of a row in a lookup table, and its encoding.

use raftmq_proto::ids::{QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;

use crate::keys::{put_varint, take_varint};
use crate::{NO_OFFSET, Sent, keys};

/// A row of the message ID table, which serves both deduplication and lookups by ID.
#[derive(Clone, Copy, Debug)]
pub struct DedupEntry {
    /// The queue ID and offset, or `None` if the message was delayed or in a pending transaction,
    /// and so not yet in a queue, when the row was written.
    pub position: Option<(QueueId, QueueOffset)>,
    /// The queue ID that was returned to the producer, even if the message was not enqueued.
    pub queue_id: QueueId,
    /// The time at which the row was written.
    pub written_at: LogTime,
    /// The timer that enqueues the message when it is due, if the message was delayed when the row
    /// was written.
    pub timer: Option<wire::Timer>,
    /// The send ID of the latest message that reused this message ID, if there is one. That message
    /// has a row under its [`crate::command::replacement_id`].
    pub latest_send_id: Option<u64>,
}

impl DedupEntry {
    /// Returns the result for a send that duplicates this row's message.
    pub fn to_duplicate(&self) -> Sent {
        let offset = self.position.map_or(NO_OFFSET, |(_, offset)| offset);
        Sent { queue_id: self.queue_id, offset, is_duplicate: true, timer: self.timer }
    }
}

/// Appends a queue ID and an offset. The offset is incremented, so that [`NO_OFFSET`] is short.
fn put_position(bytes: &mut Vec<u8>, queue_id: QueueId, offset: QueueOffset) {
    put_varint(bytes, queue_id.get().into());
    put_varint(bytes, offset.get().wrapping_add(1));
}

fn take_position(bytes: &mut &[u8]) -> (QueueId, QueueOffset) {
    (QueueId(take_varint(bytes) as u32), QueueOffset(take_varint(bytes).wrapping_sub(1)))
}

/// Appends the value of a row of the message ID table, which is written `elapsed_ms` after the
/// start of its hour.
pub(super) fn put_dedup_entry(
    bytes: &mut Vec<u8>,
    sent: &Sent,
    elapsed_ms: u64,
    latest_send_id: Option<u64>,
) {
    put_position(bytes, sent.queue_id, sent.offset);
    put_varint(bytes, elapsed_ms);
    if let Some(timer) = &sent.timer {
        keys::put_timer(bytes, timer);
    }
    if let Some(send_id) = latest_send_id {
        bytes.extend_from_slice(&send_id.to_be_bytes());
    }
}

/// Decodes the value of a row that was written in the hour that starts at `hour_start`.
pub(crate) fn decode_dedup_entry(mut value: &[u8], hour_start: LogTime) -> DedupEntry {
    let (queue_id, offset) = take_position(&mut value);
    let written_at = hour_start + take_varint(&mut value);
    let has_timer = value.len() >= keys::TIMER_BYTES;
    let send_id_at = if has_timer { keys::TIMER_BYTES } else { 0 };
    DedupEntry {
        position: (offset != NO_OFFSET).then_some((queue_id, offset)),
        queue_id,
        written_at,
        timer: has_timer.then(|| keys::timer_at(value, 0)),
        latest_send_id: (value.len() > send_id_at).then(|| keys::u64_at(value, send_id_at)),
    }
}
