//! Commands that move cursors: offset resets by an admin and offset commits by consumers.

use raftmq_proto::raftmq as wire;

use super::CommandReply;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use super::keys;
use super::table;
use crate::state;

impl Step<'_> {
    /// Resets the cursors of the listed queues. Their in-flight and deferred messages are
    /// discarded: receipts become invalid, and messages after the new cursor are delivered as if
    /// for the first time. Other queues get a cursor when the group first receives from them.
    pub(super) fn set_offsets(&mut self, state: &mut State, command: &wire::SetOffsets) -> Outcome {
        let ids = (command.group_id, command.topic_id);
        for (queue_id, offset) in within_queues(state, ids, &command.queues)? {
            self.move_cursor(state, ids, queue_id, offset);
        }
        Ok(CommandReply::Done)
    }

    /// Moves cursors forward. A queue keeps its in-flight and deferred messages as long as any of
    /// them is still invisible.
    pub(super) fn commit_offsets(
        &mut self,
        state: &mut State,
        command: &wire::CommitOffsets,
    ) -> Outcome {
        let ids = (command.group_id, command.topic_id);
        for (queue_id, offset) in within_queues(state, ids, &command.queues)? {
            let progress = state.consumption(ids).queue(queue_id);
            if offset < progress.next_offset {
                // A later commit has already moved the cursor further.
                continue;
            }
            if progress.is_out(self.time_ms) {
                progress.next_offset = offset;
                self.put_progress(state, ids, queue_id);
            } else {
                self.move_cursor(state, ids, queue_id, offset);
            }
        }
        Ok(CommandReply::Done)
    }

    pub(super) fn move_cursor(
        &mut self,
        state: &mut State,
        ids: (u32, u32),
        queue_id: u32,
        offset: u64,
    ) {
        let progress = state.consumption(ids).queue(queue_id);
        let (before, had_in_flight) = (progress.next_offset, !progress.inflight.is_empty());
        let key = |offset| keys::offset_key(table::INFLIGHT, &[ids.0, ids.1, queue_id], offset);
        self.delete_offsets(progress.inflight.keys().copied(), 0..u64::MAX, key);
        if progress.behind_count > 0 {
            self.unset_all(keys::key(table::BEHIND, &[ids.0, ids.1, queue_id]));
        }
        state.consumptions.reset(ids, queue_id, offset);
        self.put_progress(state, ids, queue_id);
        // A plain offset commit does not count as a reset, so that it does not block other
        // consumers.
        if offset < before || had_in_flight {
            state.consumption(ids).reset_at = self.position.index;
            self.stored.push((ids.1, queue_id));
        }
        if state::is_lite(queue_id) {
            self.lite.push((ids.1, queue_id));
        } else {
            self.wake_after_split(state, ids.1, (queue_id, before));
        }
    }

    /// Persists a group's cursor in a queue, together with its number of blocked messages.
    pub(super) fn put_progress(&mut self, state: &mut State, ids: (u32, u32), queue_id: u32) {
        let progress = state.consumption(ids).queue(queue_id);
        let mut value = progress.next_offset.to_be_bytes().to_vec();
        if progress.behind_count > 0 {
            value.extend_from_slice(&progress.behind_count.to_be_bytes());
        }
        self.batch.put(&keys::key(table::PROGRESS, &[ids.0, ids.1, queue_id]), &value);
    }
}

/// Returns the (queue ID, offset) pairs with each offset clamped to the bounds of its queue. Skips
/// queues that do not exist.
fn within_queues(
    state: &State,
    (group_id, topic_id): (u32, u32),
    offsets: &[wire::QueueOffset],
) -> Result<Vec<(u32, u64)>, Rejection> {
    state.groups.get(&group_id).ok_or(Rejection::GroupNotFound)?;
    let topic = state.topics.get(&topic_id).ok_or(Rejection::TopicNotFound)?;
    let within = offsets.iter().filter_map(|it| {
        let queue = topic.queue(it.queue_id)?;
        Some((it.queue_id, it.offset.clamp(queue.min, queue.max)))
    });
    Ok(within.collect())
}
