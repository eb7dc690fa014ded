//! Copies small parts of a consumer group's state, so that the leader's dispatcher can select
//! messages for a receive request without holding the state lock.
//!
//! Each copy takes the lock separately, so two copies may reflect different states. A *position* is
//! a (queue ID, offset) pair, and a [`Candidate`] describes the message at a position.

use std::iter;

use raftmq_proto::raftmq as wire;

use super::Consumption;
use super::Delivery;
use super::IndexEntry;
use super::Progress;
use super::SharedState;

/// The maximum number of candidates to copy per lock acquisition.
const CANDIDATES_MAX: usize = 256;

/// Reads the state on behalf of one receive request.
#[derive(Clone, Copy)]
pub(crate) struct Receivable<'a> {
    pub(crate) state: &'a SharedState,
    /// The group ID and the topic ID.
    pub(crate) ids: (u32, u32),
    pub(crate) now_ms: u64,
    /// The consumer group's limit on delivery attempts.
    pub(crate) max_attempts: u32,
    /// The maximum number of messages that the request accepts.
    pub(crate) count: usize,
    /// Whether the request must preserve the order within message groups.
    pub(crate) fifo: bool,
}

/// A snapshot of the consumer group's position in the topic.
#[derive(Default)]
pub(crate) struct Cursors {
    /// The available messages of each queue, indexed by queue ID.
    pub(crate) queues: Vec<Cursor>,
    /// The log index of the last cursor reset; see [`Consumption::reset_at`].
    pub(crate) reset_at: u64,
    pub(crate) subscription_count: usize,
    /// The log index of the last subscription change; see [`Consumption::subscriptions_at`].
    pub(crate) subscriptions_at: u64,
}

/// The offsets `next_offset..max` of the new messages in a queue that the group can receive now.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    pub(crate) next_offset: u64,
    pub(crate) max: u64,
    /// Whether no message in the queue was replaced by compaction or individually removed.
    pub(crate) is_whole: bool,
}

/// A message in a queue and its delivery status in the consumer group.
#[derive(Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) queue_id: u32,
    pub(crate) offset: u64,
    pub(crate) status: Status,
    /// The message group hash recorded in the delivery, or 0 if there is no delivery.
    pub(crate) message_group_hash: u64,
    /// The offset of the nearest earlier message in the same message group that is in flight or
    /// deferred.
    pub(crate) previous: Option<u64>,
    /// The index entry, if it is cached or was already read. On `None`, the caller must consult the
    /// state store.
    pub(crate) entry: Option<IndexEntry>,
}

/// The delivery status of a message, which determines whether it can be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// The message has no delivery: it is new, blocked behind a deferred message, or consumed.
    None,
    /// The cursor has passed the message, but it has not been delivered yet.
    HeldBack,
    /// A consumer holds the message, or it is about to be dead-lettered.
    Out,
    /// The invisible time has ended, and the message should be redelivered.
    CameBack,
}

impl Status {
    pub(crate) fn of(delivery: &Delivery, now_ms: u64, max_attempts: u32) -> Self {
        match delivery {
            Delivery::HeldBack { .. } => Self::HeldBack,
            Delivery::Out(out) if out.came_back(now_ms, max_attempts) => Self::CameBack,
            Delivery::Out(_) => Self::Out,
        }
    }
}

impl Candidate {
    pub(crate) fn position(&self) -> (u32, u64) {
        (self.queue_id, self.offset)
    }
}

impl Receivable<'_> {
    /// Returns the group's cursors, or `None` if the group does not consume the topic or either has
    /// been deleted.
    pub(crate) fn cursors(self) -> Option<Cursors> {
        let state = self.state.read();
        let (topic, own) = (state.topics.get(&self.ids.1)?, state.consumptions.get(&self.ids)?);
        let queues = (0..).zip(&topic.queues).map(|(queue_id, queue)| {
            let next_offset = own.queues.get(&queue_id).map_or(queue.min, |it| it.next_offset);
            let waits = self.fifo && topic.waits_for_parent(Some(own), queue_id);
            let max = if waits { next_offset } else { queue.max };
            Cursor { next_offset, max, is_whole: queue.is_whole() }
        });
        Some(Cursors {
            queues: queues.collect(),
            reset_at: own.reset_at,
            subscription_count: own.subscriptions.len(),
            subscriptions_at: own.subscriptions_at,
        })
    }

    pub(crate) fn subscriptions(self) -> Vec<wire::Subscription> {
        self.copy(|own| own.subscriptions.clone())
    }

    /// Returns the result of `copy` on the cursor of a queue, or `None` if the group has not
    /// started to consume the queue.
    pub(crate) fn of_queue<T>(self, queue_id: u32, copy: impl FnOnce(&Progress) -> T) -> Option<T> {
        self.copy(|own| own.progress(queue_id).map(copy))
    }

    /// Returns the positions of the messages that were delivered to a request with this attempt ID.
    pub(crate) fn of_attempt(self, attempt_hash: u64) -> Vec<(u32, u64)> {
        if attempt_hash == 0 {
            return Vec::new();
        }
        self.copy(|own| own.attempts.get(&attempt_hash).into_iter().flatten().copied().collect())
    }

    /// Returns up to `count` messages whose invisible time has ended, as (deadline, queue ID,
    /// offset). The scan starts at `first` and wraps around.
    pub(crate) fn due(self, first: (u64, u32, u64), count: usize) -> Vec<(u64, u32, u64)> {
        let now = (self.now_ms + 1, 0, 0);
        let first = first.min(now);
        self.copy(|own| {
            let parts = [first..now, (0, 0, 0)..first].into_iter();
            parts.flat_map(|part| own.free(..self.max_attempts, part)).take(count).collect()
        })
    }

    /// Returns up to `count` positions in the given queues of messages that were received with this
    /// filter and whose invisible time has ended.
    pub(crate) fn due_of_filter(
        self,
        filter_hash: u64,
        queue_ids: impl Iterator<Item = u32>,
        count: usize,
    ) -> Vec<(u32, u64)> {
        self.copy(|own| {
            let due = queue_ids.flat_map(|queue_id| {
                let out = own.progress(queue_id).and_then(|it| it.out_until.get(&filter_hash));
                let past = out.into_iter().flat_map(|it| it.range(..(self.now_ms + 1, 0)));
                past.map(move |(_, offset)| (queue_id, *offset))
            });
            due.take(count).collect()
        })
    }

    /// Returns up to `count` deferred messages that can now be delivered, as (sequence number,
    /// position), starting at sequence number `turn`.
    pub(crate) fn ready(self, turn: u64, count: usize) -> Vec<(u64, (u32, u64))> {
        self.copy(|own| own.ready.since(turn).take(count).collect())
    }

    /// Returns the offsets of the in-flight or deferred messages that follow a message in its
    /// message group, and whether the queue has blocked messages. Returns `None` if the message
    /// group has no in-flight or deferred message.
    pub(crate) fn followers(
        self,
        (queue_id, offset): (u32, u64),
        message_group_hash: u64,
    ) -> Option<(Vec<u64>, bool)> {
        self.of_queue(queue_id, |progress| {
            let after = progress.message_groups.get(&message_group_hash)?.range(offset + 1..);
            Some((after.take(self.count).copied().collect(), progress.behind_count > 0))
        })?
    }

    /// Returns a candidate for each position. Candidates are copied lazily in growing batches,
    /// starting at about the size of the request.
    pub(crate) fn candidates(
        self,
        positions: impl IntoIterator<Item = (u32, u64)>,
    ) -> impl Iterator<Item = Candidate> {
        self.candidates_with(positions.into_iter().map(|position| (position, None)))
    }

    /// Like `candidates`, but accepts index entries that the caller has already read.
    pub(crate) fn candidates_with(
        self,
        positions: impl Iterator<Item = ((u32, u64), Option<IndexEntry>)>,
    ) -> impl Iterator<Item = Candidate> {
        let mut positions = positions.peekable();
        let counts = iter::successors(Some(self.count + 1), |it| Some(CANDIDATES_MAX.min(2 * it)));
        let parts = counts.map_while(move |count| {
            positions.peek()?;
            Some(self.copy_candidates(positions.by_ref().take(count)))
        });
        parts.flatten()
    }

    fn copy_candidates(
        self,
        positions: impl Iterator<Item = ((u32, u64), Option<IndexEntry>)>,
    ) -> Vec<Candidate> {
        let state = self.state.read();
        let (topic, own) = (state.topics.get(&self.ids.1), state.consumptions.get(&self.ids));
        let candidates = positions.map(|((queue_id, offset), read)| {
            let progress = own.and_then(|own| own.progress(queue_id));
            let delivery = progress.and_then(|it| it.inflight.get(&offset));
            let entry = read.or_else(|| state.recent.get(topic?, queue_id, offset));
            let own_hash = delivery.map(Delivery::message_group_hash);
            let hash = own_hash.or(entry.map(|it| it.message_group_hash)).unwrap_or(0);
            let before = progress.map(|it| it.before_in_message_group(hash, offset));
            let status = delivery.map(|it| Status::of(it, self.now_ms, self.max_attempts));
            Candidate {
                queue_id,
                offset,
                status: status.unwrap_or(Status::None),
                message_group_hash: own_hash.unwrap_or(0),
                previous: before.and_then(|mut before| before.next_back()),
                entry,
            }
        });
        candidates.collect()
    }

    /// Runs a closure on the consumer state under the read lock. Returns the default value if the
    /// state no longer exists.
    #[track_caller]
    fn copy<T: Default>(self, copy: impl FnOnce(&Consumption) -> T) -> T {
        self.state.read().consumptions.get(&self.ids).map(copy).unwrap_or_default()
    }
}
