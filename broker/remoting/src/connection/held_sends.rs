//! Holds the sends to a rate-limited topic until the limit admits them.
//!
//! Remoting clients retry a rejected send without a backoff, so a rejection would use up their
//! attempts at once. Each connection therefore has one task per rate-limited topic. The task asks
//! the leader how long each new send must wait, and releases the sends in arrival order when they
//! are due. A send that would wait too long is rejected immediately, which leaves the client time to
//! retry.
//!
//! Held sends do not count as in-flight sends of the connection, so they never delay the sends to
//! other topics. They are limited by their size instead.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::future::join_all;
use raftmq_core::request::{Limit, RequestError};
use raftmq_proto::remoting::Frame;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::read::RequestPermits;
use super::write::PendingResponse;
use crate::held::HeldSend;
use crate::ordering::Ticket;
use crate::produce;
use crate::reserve_sends::ReserveSends;
use crate::session::Session;

/// The maximum number of sends that one request to the leader schedules, and that are released together.
const BATCH_MAX: usize = 512;

/// Passes a send to the task of its topic, whose limit is `rate_max` messages per second. Rejects
/// it if it exceeds the memory limits.
pub(super) fn hold(
    session: &Arc<Session>,
    topic: String,
    rate_max: u32,
    request: Frame,
    (in_flight, memory): RequestPermits,
    responses: &mpsc::Sender<PendingResponse>,
) {
    let deadline = session.request_deadline();
    let mut topics = session.held_sends.topics.lock();
    let channel = topics.entry(topic.clone()).or_insert_with(|| {
        let (channel, arrivals) = mpsc::unbounded_channel();
        let session = session.clone();
        let responses = responses.clone();
        let task =
            TopicTask { session, topic: topic.clone(), responses, scheduled: VecDeque::new() };
        tokio::spawn(task.run(arrivals));
        channel
    });
    let bytes = request.body.len() + request.fields.bytes() + produce::overhead_bytes(&request);
    // A single send of any size is accepted if the connection holds no other.
    let bytes = bytes.min(session.held_sends.bytes_max) as u32;
    let connection_bytes = session.held_sends.bytes.clone().try_acquire_many_owned(bytes);
    let node_bytes = session.service.held_send_permit(bytes);
    if let (Ok(connection), Some(node)) = (connection_bytes, node_bytes) {
        let reservations = (memory, connection, node);
        // This cannot fail, because the task removes its channel from `topics` before it ends.
        let _ = channel.send(HeldSend { request, deadline, reservations });
        return;
    }
    let error = RequestError::over_limit(Limit::SendRate { topic, max: rate_max });
    let session = session.clone();
    let responses = responses.clone();
    tokio::spawn(async move {
        session.reject(&request, error.into(), &responses).await;
        drop((in_flight, memory));
    });
}

/// The task that handles the sends of one connection to one rate-limited topic.
struct TopicTask {
    session: Arc<Session>,
    topic: String,
    responses: mpsc::Sender<PendingResponse>,
    /// The sends that the rate limit has admitted, in arrival order, each with its due time.
    scheduled: VecDeque<(Instant, HeldSend)>,
}

impl TopicTask {
    /// Handles sends until none is left.
    async fn run(mut self, mut arrivals: mpsc::UnboundedReceiver<HeldSend>) {
        loop {
            let next_due = self.scheduled.front().map(|(due, _)| *due);
            if next_due.is_none() {
                let mut topics = self.session.held_sends.topics.lock();
                if arrivals.is_empty() {
                    topics.remove(&self.topic);
                    return;
                }
            }
            let mut arrived = Vec::new();
            let receiving = arrivals.recv_many(&mut arrived, BATCH_MAX);
            // A timeout means that the next send is due.
            let _ = tokio::time::timeout_at(next_due.unwrap_or_else(Instant::now), receiving).await;
            self.schedule(arrived).await;
            self.store_due().await;
        }
    }

    /// Charges new sends to the rate limit, and schedules or rejects each of them.
    async fn schedule(&mut self, arrived: Vec<HeldSend>) {
        let mut authorized = Vec::new();
        let mut caller = None;
        for send in arrived {
            // An unauthorized send must not use up the topic's capacity.
            let mut context = self.session.context(send.deadline);
            match self.session.admit(&mut context, &send.request).await {
                Ok(()) => {
                    caller.get_or_insert(context);
                    authorized.push(send);
                }
                Err(error) => self.session.reject(&send.request, error, &self.responses).await,
            }
        }
        let Some(caller) = caller else { return };
        let counts = authorized.iter().map(|send| produce::message_count(&send.request)).collect();
        let reserve = ReserveSends { topic: self.topic.clone(), counts };
        let waits = self.session.service.call(&caller, &reserve).await;
        let waits = waits.unwrap_or_else(|error| vec![Err(error); authorized.len()]);
        let now = Instant::now();
        for (send, wait) in authorized.into_iter().zip(waits) {
            match wait {
                Ok(wait) => self.scheduled.push_back((now + wait, send)),
                Err(error) => {
                    self.session.reject(&send.request, error.into(), &self.responses).await;
                }
            }
        }
    }

    /// Stores the sends that are due. They run concurrently, as they do for a topic without a limit.
    async fn store_due(&mut self) {
        let now = Instant::now();
        let due = self.scheduled.iter().take(BATCH_MAX).take_while(|(due, _)| *due <= now).count();
        let Self { session, responses, scheduled, .. } = self;
        let store = async |(_, HeldSend { request, deadline, reservations: _held })| {
            if session.abandoned.is_cancelled() && produce::is_awaited(&request) {
                return;
            }
            if let Some(response) = session.handle(request, Ticket::default(), deadline).await {
                // The send fails only if the client has disconnected.
                let _ = responses.send(response).await;
            }
        };
        join_all(scheduled.drain(..due).map(store)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use raftmq_core::node::test_util::single_node_fixture_with;
    use raftmq_core::service::Service;
    use raftmq_proto::remoting::record::{BatchMessage, encode_batch};

    use super::*;
    use crate::codes;

    /// A request timeout that is not reached even on a busy machine.
    const TEST_TIMEOUT: Duration = Duration::from_secs(25);

    #[tokio::test(flavor = "multi_thread")]
    async fn batches_that_are_due_are_stored_in_one_round() {
        let (node, raft, _directory) =
            single_node_fixture_with(|config| config.auto_create_topics = true).await;
        node.wait_for_leadership().await;
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let session = Session::new(Service::new(node.clone()), [address; 2], mpsc::channel(1).0);
        let session = Arc::new(session);
        let sent = BatchMessage { flag: 0, body: "x".into(), properties: String::new() };
        let batch = Frame::request(codes::SEND_BATCH_MESSAGE).with("b", "t");
        let batch = batch.with_body(encode_batch(&[sent]));
        let held = |_| {
            let bytes = session.held_sends.bytes.clone().try_acquire_owned().unwrap();
            let memory = node.memory.request_permit(Some(session.peer_address));
            let node_bytes = node.memory.held_send_bytes.clone().try_acquire_owned().unwrap();
            let reservations = (memory, bytes, node_bytes);
            let deadline = Instant::now() + TEST_TIMEOUT;
            (Instant::now(), HeldSend { request: batch.clone(), deadline, reservations })
        };
        let scheduled = (0..3).map(held).collect();
        let (responses, mut written) = mpsc::channel(3);
        let mut task = TopicTask { session, topic: "t".to_owned(), responses, scheduled };
        task.store_due().await;
        for _ in 0..3 {
            assert_eq!(written.try_recv().unwrap().frame.code, codes::SUCCESS);
        }
        raft.shutdown().await;
    }
}
