//! Sequences the requests of a connection that must be handled in arrival order.
//!
//! Requests normally run concurrently, which would break these client patterns:
//!
//! - A consumer commits an offset and queries it without waiting for the commit. If the query ran
//!   first, the consumer would resume at its old offset after a reset.
//! - A consumer unlocks a queue and locks it again. If the unlock ran last, the consumer would
//!   continue without the lock.
//!
//! Each of these requests is assigned to a slot, and waits for the previous request in that slot.

use std::hash::DefaultHasher;
use std::hash::Hash;
use std::hash::Hasher;

use raftmq_proto::remoting::Frame;
use tokio::sync::oneshot;

use super::codes;

/// The number of slots. Queues that hash to the same slot wait for each other, which is cheap even
/// for a client with thousands of queues.
const LANES: usize = 64;
/// The slot for heartbeats and unregister requests.
const CLIENT: usize = 0;
/// The slot for queue lock and unlock requests.
const LOCKS: usize = 1;

/// A signal that resolves when a request completes and drops its sender.
type End = oneshot::Receiver<()>;

/// The ordering state of a connection: the completion signal of the most recent request in each
/// slot.
pub(super) struct Turns([Option<End>; LANES]);

/// A request's position behind the requests that it depends on. Dropping it unblocks the next
/// request.
#[derive(Default)]
pub(super) struct Turn {
    before: Vec<End>,
    end: Option<oneshot::Sender<()>>,
}

impl Default for Turns {
    fn default() -> Self {
        Self([const { None }; LANES])
    }
}

impl Turns {
    pub(super) fn next(&mut self, request: &Frame) -> Turn {
        let (lane, before) = match request.code {
            codes::QUERY_CONSUMER_OFFSET | codes::UPDATE_CONSUMER_OFFSET => {
                let lane = lane(request);
                (lane, self.0[lane].take().into_iter().collect())
            }
            codes::LOCK_BATCH_MQ | codes::UNLOCK_BATCH_MQ => {
                (LOCKS, self.0[LOCKS].take().into_iter().collect())
            }
            codes::HEART_BEAT => (CLIENT, self.0[CLIENT].take().into_iter().collect()),
            // Wait for all slots: other members take over the client's queues and query its
            // offsets.
            codes::UNREGISTER_CLIENT => {
                (CLIENT, self.0.iter_mut().filter_map(Option::take).collect())
            }
            _ => return Turn::default(),
        };
        let (end, ended) = oneshot::channel();
        self.0[lane] = Some(ended);
        Turn { before, end: Some(end) }
    }
}

fn lane(request: &Frame) -> usize {
    let mut hasher = DefaultHasher::new();
    for name in ["consumerGroup", "topic", "queueId"] {
        request.text(name).hash(&mut hasher);
    }
    // The remainder is less than `LANES`, so the cast is lossless.
    (hasher.finish() % LANES as u64) as usize
}

impl Turn {
    /// Waits until all requests that this request depends on have completed.
    pub(super) async fn come(&mut self) {
        while let Some(ended) = self.before.last_mut() {
            // No value is ever sent. The receive error signals completion.
            let _ = ended.await;
            self.before.pop();
        }
    }

    /// Marks the request as complete, which unblocks the next request.
    pub(super) fn end(self) {
        drop(self.end);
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
    fn what_is_about_one_queue_keeps_its_order() {
        let mut turns = Turns::default();
        let mut set = turns.next(&request(codes::UPDATE_CONSUMER_OFFSET, 1));
        let mut ask = turns.next(&request(codes::QUERY_CONSUMER_OFFSET, 1));
        let mut pull = turns.next(&request(codes::PULL_MESSAGE, 1));
        assert!(set.come().now_or_never().is_some() && pull.come().now_or_never().is_some());
        assert!(ask.come().now_or_never().is_none());
        set.end();
        assert!(ask.come().now_or_never().is_some());
    }

    #[test]
    fn a_queue_is_locked_after_it_was_given_back() {
        let mut turns = Turns::default();
        let mut give_back = turns.next(&request(codes::UNLOCK_BATCH_MQ, 1));
        let mut lock = turns.next(&request(codes::LOCK_BATCH_MQ, 1));
        assert!(give_back.come().now_or_never().is_some() && lock.come().now_or_never().is_none());
        give_back.end();
        assert!(lock.come().now_or_never().is_some());
    }

    #[test]
    fn a_client_leaves_after_its_offsets_are_set() {
        let mut turns = Turns::default();
        let sets =
            [1, 2, 3].map(|queue| turns.next(&request(codes::UPDATE_CONSUMER_OFFSET, queue)));
        let mut leave = turns.next(&request(codes::UNREGISTER_CLIENT, 0));
        let mut back = turns.next(&request(codes::HEART_BEAT, 0));
        for set in sets {
            assert!(leave.come().now_or_never().is_none());
            set.end();
        }
        assert!(leave.come().now_or_never().is_some() && back.come().now_or_never().is_none());
        leave.end();
        assert!(back.come().now_or_never().is_some());
    }
}
