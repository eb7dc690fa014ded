//! Small copies of what a consumer group may receive from a topic. The leader chooses among them without the lock of the
//! state.
//!
//! Each copy is of its own moment. A position is a queue id and an offset; what is known of the message there is a
//! [`Candidate`].
//!
//! Not here: choosing (`lanes`).

use std::iter;

use raftmq_proto::raftmq as wire;

use super::Consumption;
use super::Delivery;
use super::IndexEntry;
use super::Progress;
use super::SharedState;

/// Most candidates that are copied at once.
const CANDIDATES_MAX: usize = 256;

/// Makes the copies for one receive.
#[derive(Clone, Copy)]
pub(crate) struct Receivable<'a> {
    pub(crate) state: &'a SharedState,
    /// Of the group and the topic.
    pub(crate) ids: (u32, u32),
    pub(crate) now_ms: u64,
    /// Of the group.
    pub(crate) max_attempts: u32,
    /// Messages that the receive takes at most.
    pub(crate) count: usize,
    /// The receive keeps the order of message groups.
    pub(crate) fifo: bool,
}

/// How far the group is in the topic.
#[derive(Default)]
pub(crate) struct Cursors {
    /// By queue id.
    pub(crate) queues: Vec<Cursor>,
    /// See [`Consumption::reset_at`].
    pub(crate) reset_at: u64,
    pub(crate) subscription_count: usize,
    /// See [`Consumption::subscriptions_at`].
    pub(crate) subscriptions_at: u64,
}

/// The new messages of a queue that the group may get now: `next_offset..max`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    pub(crate) next_offset: u64,
    pub(crate) max: u64,
    /// No message was replaced or taken out.
    pub(crate) is_whole: bool,
}

/// A message in a queue, as the group has it.
#[derive(Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) queue_id: u32,
    pub(crate) offset: u64,
    pub(crate) status: Status,
    /// That of its delivery, 0 without one.
    pub(crate) message_group_hash: u64,
    /// Offset of the last message before it in its message group that is out or held back.
    pub(crate) previous: Option<u64>,
    /// `None`: only the tables can tell whether there is one.
    pub(crate) entry: Option<IndexEntry>,
}

/// Whether a message may be handed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// It has no delivery: it is new, held behind another one, or consumed.
    None,
    HeldBack,
    /// A consumer has it, or it is on its way to the dead letters.
    Out,
    /// Its time has run out, and another delivery is to follow.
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
    /// `None`: the group does not consume the topic, or one of them is gone.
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

    /// Figures of one queue. `None`: the group has not begun there.
    pub(crate) fn of_queue<T>(self, queue_id: u32, copy: impl FnOnce(&Progress) -> T) -> Option<T> {
        self.copy(|own| own.progress(queue_id).map(copy))
    }

    /// Positions of what went to a receive with this attempt id.
    pub(crate) fn of_attempt(self, attempt_hash: u64) -> Vec<(u32, u64)> {
        if attempt_hash == 0 {
            return Vec::new();
        }
        self.copy(|own| own.attempts.get(&attempt_hash).into_iter().flatten().copied().collect())
    }

    /// Up to `count` messages whose time ran out, as (that time, queue id, offset): from `first` on, and then those before.
    pub(crate) fn due(self, first: (u64, u32, u64), count: usize) -> Vec<(u64, u32, u64)> {
        let now = (self.now_ms + 1, 0, 0);
        let first = first.min(now);
        self.copy(|own| {
            let parts = [first..now, (0, 0, 0)..first].into_iter();
            parts.flat_map(|part| own.free(..self.max_attempts, part)).take(count).collect()
        })
    }

    /// Up to `count` positions of those of them that went out with one filter, in these queues.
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

    /// Up to `count` messages that were held back and may go now, from a turn on: their turns and positions.
    pub(crate) fn ready(self, turn: u64, count: usize) -> Vec<(u64, (u32, u64))> {
        self.copy(|own| own.ready.since(turn).take(count).collect())
    }

    /// Offsets of what is out or held back after a message in its message group, and whether messages of the queue are held
    /// behind others. `None`: nothing of the message group is out or held back.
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

    /// One candidate for each position. They are copied when they are needed: at first as many as the receive takes.
    pub(crate) fn candidates(
        self,
        positions: impl IntoIterator<Item = (u32, u64)>,
    ) -> impl Iterator<Item = Candidate> {
        self.candidates_with(positions.into_iter().map(|position| (position, None)))
    }

    /// The same where some index entries were read.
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

    /// What `copy` makes of the consumption; nothing if that is gone.
    #[track_caller]
    fn copy<T: Default>(self, copy: impl FnOnce(&Consumption) -> T) -> T {
        self.state.read().consumptions.get(&self.ids).map(copy).unwrap_or_default()
    }
}
