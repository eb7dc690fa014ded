//! Sequences the requests of a connection that must be handled in arrival order.
//!
//! Requests normally run concurrently, which would break these client patterns:
//!
//! - A consumer commits an offset and queries it without waiting for the commit. If the query ran
//!   first, the consumer would resume at its old offset after a reset.
//! - A consumer unlocks a queue and locks it again. If the unlock ran last, the consumer would
//!   continue without the lock.
//! - A consumer commits an offset and unlocks the queue or unregisters. If the commit ran last, the
//!   queue's next consumer would repeat messages.
//!
//! Requests that must stay in order share a slot, and each waits for the previous request in its
//! slot. The slot of an offset request is a hash of its consumer group, topic and queue.
//!
//! A pull has no slot even if it carries an offset, so that no request waits for a long poll.

use std::hash::{DefaultHasher, Hash, Hasher};

use raftmq_proto::remoting::Frame;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::codes;

/// The number of slots. Queues that hash to the same slot wait for each other, which is cheap even
/// for a client with thousands of queues.
const SLOT_COUNT: usize = 64;
/// The slot for heartbeats and unregister requests.
const CLIENT_SLOT: usize = 0;
/// The slot for queue lock and unlock requests.
const LOCK_SLOT: usize = 1;
/// The first slot for offset requests, which use all remaining slots.
const FIRST_QUEUE_SLOT: usize = 2;

/// A signal that is cancelled when a request completes.
type Completion = CancellationToken;

/// The ordering state of a connection: the completion signal of the most recent request in each
/// slot.
pub(super) struct RequestSequencer([Option<Completion>; SLOT_COUNT]);

/// A request's position behind the requests that it depends on. Dropping it unblocks the next
/// request.
#[derive(Default)]
pub(super) struct Ticket {
    predecessors: Vec<Completion>,
    done: Option<DropGuard>,
}

impl Default for RequestSequencer {
    fn default() -> Self {
        Self([const { None }; SLOT_COUNT])
    }
}

impl RequestSequencer {
    pub(super) fn enqueue(&mut self, request: &Frame) -> Ticket {
        let slots = match request.code {
            codes::QUERY_CONSUMER_OFFSET | codes::UPDATE_CONSUMER_OFFSET => {
                let slot = queue_slot(request);
                slot..=slot
            }
            codes::LOCK_BATCH_MQ | codes::UNLOCK_BATCH_MQ => LOCK_SLOT..=LOCK_SLOT,
            codes::HEART_BEAT => CLIENT_SLOT..=CLIENT_SLOT,
            // Occupy all slots. Once the client has left, other members of its consumer group take
            // over its queues, so its offset commits and unlocks must be complete.
            codes::UNREGISTER_CLIENT => 0..=SLOT_COUNT - 1,
            _ => return Ticket::default(),
        };
        let completion = Completion::new();
        let mut predecessors: Vec<_> =
            self.0[slots].iter_mut().filter_map(|slot| slot.replace(completion.clone())).collect();
        if request.code == codes::UNLOCK_BATCH_MQ {
            // An unlock lists its queues in its body, so it waits for the offset requests of all
            // queues. It does not occupy their slots, because later commits need not wait for it.
            predecessors.extend(self.0[FIRST_QUEUE_SLOT..].iter().flatten().cloned());
        }
        Ticket { predecessors, done: Some(completion.drop_guard()) }
    }
}

fn queue_slot(request: &Frame) -> usize {
    let mut hasher = DefaultHasher::new();
    for name in ["consumerGroup", "topic", "queueId"] {
        request.field(name).hash(&mut hasher);
    }
    // The remainder is less than `SLOT_COUNT`, so the cast is lossless.
    FIRST_QUEUE_SLOT + (hasher.finish() % (SLOT_COUNT - FIRST_QUEUE_SLOT) as u64) as usize
}

impl Ticket {
    /// Waits until all requests that this request depends on have completed.
    pub(super) async fn wait(&mut self) {
        while let Some(completion) = self.predecessors.last() {
            completion.cancelled().await;
            self.predecessors.pop();
        }
    }

    /// Marks the request as complete, which unblocks the next request.
    pub(super) fn complete(self) {
        drop(self.done);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn request(code: i32, queue: u32) -> Frame {
        Frame::request(code).with("consumerGroup", "g").with("topic", "t").with("queueId", queue)
    }

    #[test]
    fn offset_requests_for_one_queue_stay_in_order() {
        let mut sequencer = RequestSequencer::default();
        let mut commit = sequencer.enqueue(&request(codes::UPDATE_CONSUMER_OFFSET, 1));
        let mut query = sequencer.enqueue(&request(codes::QUERY_CONSUMER_OFFSET, 1));
        let mut pull = sequencer.enqueue(&request(codes::PULL_MESSAGE, 1));
        assert!(commit.wait().now_or_never().is_some() && pull.wait().now_or_never().is_some());
        assert!(query.wait().now_or_never().is_none());
        commit.complete();
        assert!(query.wait().now_or_never().is_some());
    }

    #[test]
    fn lock_waits_for_the_preceding_unlock() {
        let mut sequencer = RequestSequencer::default();
        let mut unlock = sequencer.enqueue(&request(codes::UNLOCK_BATCH_MQ, 1));
        let mut lock = sequencer.enqueue(&request(codes::LOCK_BATCH_MQ, 1));
        assert!(unlock.wait().now_or_never().is_some() && lock.wait().now_or_never().is_none());
        unlock.complete();
        assert!(lock.wait().now_or_never().is_some());
    }

    #[test]
    fn unlock_and_unregister_wait_for_commits_but_not_for_long_polls() {
        for code in [codes::UNLOCK_BATCH_MQ, codes::UNREGISTER_CLIENT] {
            for queue in 0..256 {
                let mut sequencer = RequestSequencer::default();
                let _polls = [codes::PULL_MESSAGE, codes::LITE_PULL_MESSAGE, codes::POP_MESSAGE]
                    .map(|poll| request(poll, queue).with("sysFlag", "3").with("commitOffset", "5"))
                    .map(|poll| sequencer.enqueue(&poll));
                let commit = sequencer.enqueue(&request(codes::UPDATE_CONSUMER_OFFSET, queue));
                let mut release = sequencer.enqueue(&Frame::request(code));
                assert!(release.wait().now_or_never().is_none());
                commit.complete();
                assert!(release.wait().now_or_never().is_some());
            }
        }
    }

    #[test]
    fn unregister_does_not_let_later_requests_overtake_earlier_ones() {
        for (first, second) in [
            (codes::UPDATE_CONSUMER_OFFSET, codes::QUERY_CONSUMER_OFFSET),
            (codes::UNLOCK_BATCH_MQ, codes::LOCK_BATCH_MQ),
        ] {
            let mut sequencer = RequestSequencer::default();
            let [earlier, mut unregister, mut later] = [first, codes::UNREGISTER_CLIENT, second]
                .map(|code| sequencer.enqueue(&request(code, 1)));
            assert!(later.wait().now_or_never().is_none());
            earlier.complete();
            assert!(unregister.wait().now_or_never().is_some());
            unregister.complete();
            assert!(later.wait().now_or_never().is_some());
        }
    }

    #[test]
    fn unregister_waits_for_pending_offset_commits() {
        let mut sequencer = RequestSequencer::default();
        let commits = [1, 2, 3]
            .map(|queue| sequencer.enqueue(&request(codes::UPDATE_CONSUMER_OFFSET, queue)));
        let mut unregister = sequencer.enqueue(&request(codes::UNREGISTER_CLIENT, 0));
        let mut heartbeat = sequencer.enqueue(&request(codes::HEART_BEAT, 0));
        for commit in commits {
            assert!(unregister.wait().now_or_never().is_none());
            commit.complete();
        }
        assert!(
            unregister.wait().now_or_never().is_some() && heartbeat.wait().now_or_never().is_none()
        );
        unregister.complete();
        assert!(heartbeat.wait().now_or_never().is_some());
    }
}
