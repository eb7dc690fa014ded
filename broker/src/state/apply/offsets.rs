//! Cursors that an operator or a consumer moves.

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
    /// Resets cursors. What was out or held back in these queues is forgotten: its receipts end, and what lies after a new
    /// cursor comes as if for the first time. Other queues begin when the group receives from them.
    pub(super) fn set_offsets(&mut self, state: &mut State, command: &wire::SetOffsets) -> Outcome {
        let ids = (command.group_id, command.topic_id);
        for (queue_id, offset) in within_queues(state, ids, &command.queues)? {
            self.move_cursor(state, ids, queue_id, offset);
        }
        Ok(CommandReply::Done)
    }

    /// Moves cursors forward. What is out or held back in a queue stays as long as members are working on some of it.
    pub(super) fn commit_offsets(
        &mut self,
        state: &mut State,
        command: &wire::CommitOffsets,
    ) -> Outcome {
        let ids = (command.group_id, command.topic_id);
        for (queue_id, offset) in within_queues(state, ids, &command.queues)? {
            let progress = state.consumption(ids).queue(queue_id);
            if offset < progress.next_offset {
                // A later commit has overtaken it.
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
        // A consumer that commits its offset blocks nobody.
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

    /// Writes the cursor of a group in a queue, and how many messages are held behind others there.
    pub(super) fn put_progress(&mut self, state: &mut State, ids: (u32, u32), queue_id: u32) {
        let progress = state.consumption(ids).queue(queue_id);
        let mut value = progress.next_offset.to_be_bytes().to_vec();
        if progress.behind_count > 0 {
            value.extend_from_slice(&progress.behind_count.to_be_bytes());
        }
        self.batch.put(&keys::key(table::PROGRESS, &[ids.0, ids.1, queue_id]), &value);
    }
}

/// Queue ids and offsets, of the queues that exist, each as near as its queue allows.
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
