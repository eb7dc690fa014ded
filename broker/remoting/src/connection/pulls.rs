//! Runs the pulls of a connection. A node holds tens of thousands, so a waiting pull keeps only its request
//! and its position. Each attempt starts again from that request, and checks the user's permissions anew.

use std::sync::Arc;

use raftmq_core::admission::memory::RequestPermit;
use raftmq_proto::remoting::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::read::RequestPermits;
use super::write::PendingResponse;
use crate::codes::{self, RemotingError};
use crate::consume::{self, Attempt, LongPoll, Wait};
use crate::request::ClientRequest;
use crate::session::Session;

/// The memory of a waiting pull in addition to its header fields.
const WAITING_BYTES: usize = 2048;

struct PullTask {
    session: Arc<Session>,
    request: Frame,
    poll: LongPoll,
    started: std::time::Instant,
    /// The charge of the request. It moves to the budget for waiting requests with the first wait.
    memory: RequestPermit,
    /// The permit of the connection's requests. The first wait exchanges it for one of `waiting`.
    in_flight: OwnedSemaphorePermit,
    /// Counts the connection's waiting pulls until the first wait. They do not hold up its other requests.
    waiting: Option<Arc<Semaphore>>,
}

enum Outcome {
    /// The response is absent if the client expects none.
    Done(Option<Box<PendingResponse>>),
    Wait(Wait),
}

/// Spawns a task that handles a pull and queues its response.
pub(super) fn spawn(
    session: &Arc<Session>,
    request: Frame,
    (in_flight, memory): RequestPermits,
    waiting: &Arc<Semaphore>,
    responses: &mpsc::Sender<PendingResponse>,
) {
    let mut task = PullTask {
        request,
        session: session.clone(),
        poll: LongPoll::default(),
        started: std::time::Instant::now(),
        memory,
        in_flight,
        waiting: Some(waiting.clone()),
    };
    let responses = responses.clone();
    // The boxed futures exist only briefly, and so do not count towards the size of the task.
    tokio::spawn(async move {
        let response = loop {
            let mut wait = match Box::pin(task.attempt()).await {
                Outcome::Done(response) => break response,
                Outcome::Wait(wait) => wait,
            };
            tokio::select! {
                () = wait.elapsed() => (),
                // The session closes, and its queues are rebalanced, only after its last request has ended.
                () = task.session.disconnected.cancelled() => return,
            }
        };
        let Some(response) = response else { return };
        // The send fails only if the client has disconnected.
        let _ = Box::pin(responses.send(response.holding(task.memory))).await;
    });
}

impl PullTask {
    async fn attempt(&mut self) -> Outcome {
        let session = &*self.session;
        let mut caller = session.context(session.request_deadline());
        let attempt = async {
            session.admit(&mut caller, &self.request).await?;
            let request = &ClientRequest { session, caller: &caller, frame: &self.request };
            if self.request.code == codes::PULL_MESSAGE && self.waiting.is_some() {
                consume::record_anonymous_read(request);
            }
            session.while_connected(consume::pull(request, &mut self.poll)).await
        };
        let result = match attempt.await {
            Ok(Attempt::Response(frame)) => Ok(frame),
            Ok(Attempt::Wait(wait)) => match self.charge_wait() {
                Ok(()) => return Outcome::Wait(wait),
                Err(error) => Err(error),
            },
            Err(error) => Err(error),
        };
        let response =
            self.session.respond(&self.request, result, caller.response_permit, self.started);
        Outcome::Done(response.map(Box::new))
    }

    /// Fails at the limit. The client then backs off, and its next pull gets the messages that have arrived.
    fn charge_wait(&mut self) -> Result<(), RemotingError> {
        if let Some(waiting) = self.waiting.take() {
            let Session { service, connection_info, .. } = &*self.session;
            let bytes = WAITING_BYTES + self.request.fields.bytes() + self.request.body.len();
            self.memory = service.reserve_waiting(connection_info.as_ref(), bytes)?;
            self.request.fields.shrink_to_fit();
            // Only a stopping node has no permit left. The pull then keeps its first one.
            if let Ok(permit) = waiting.try_acquire_owned() {
                self.in_flight = permit;
            }
        }
        Ok(())
    }
}
