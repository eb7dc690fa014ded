//! Memory budgets for buffered requests and responses.
//!
//! Requests that exceed the budget are rejected. Small requests have a separate reserve, so that
//! heartbeats and acknowledgements still pass while large sends wait for a leader.
//!
//! A client that does not read its responses gets no further responses, before it can exhaust the
//! shared budget. Because clients choose their IDs, each source IP is also limited: it may use no
//! more than it leaves free for other addresses, and its connections share that amount.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_listener::ByOwner;
use raftmq_listener::HeldBytes;
pub(crate) use raftmq_listener::HeldRequest;
use raftmq_listener::Requests;

use crate::refusal::Limit;
use crate::refusal::Refusal;

/// The budget for all requests that are being received, queued or handled.
const REQUEST_BYTES_MAX: usize = 256 << 20;
/// The request budget of one connection.
const CONNECTION_REQUEST_BYTES_MAX: usize = 64 << 20;
/// An additional reserve for small requests, beyond the node and connection budgets.
const SMALL_REQUEST_BYTES_MAX: usize = 64 << 20;
/// The memory overhead of a message that is being stored, in addition to its encoded size.
pub(crate) const MESSAGE_BYTES: usize = 1 << 10;
/// The decoded size up to which a request is not charged, because the fixed cost of any request is
/// higher.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;
/// The budget for all responses that are not fully sent. Each admitted response may overshoot it by
/// up to 7 MiB.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// The response budget of one client.
const CLIENT_ANSWER_BYTES_MAX: usize = 32 << 20;
/// The budget for response bytes left unread in the connections to the leader because their clients
/// are over budget. All forwarded requests share these connections.
pub(super) const UNREAD_BYTES_MAX: usize = 32 << 20;
/// The size up to which a response is not charged: its request costs more, and a connection has few
/// requests in flight.
const SMALL_ANSWER_BYTES: usize = 1 << 10;

/// The interval at which a blocked response polls for capacity.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// The request and response memory budgets of a node.
#[derive(Debug)]
pub(crate) struct Memory {
    requests: Arc<Requests>,
    answers: Mutex<Answers>,
    /// The budget for forwarded requests whose responses are unread in the connections to the
    /// leader.
    unread: Arc<Requests>,
}

/// The bytes currently charged for responses.
#[derive(Debug, Default)]
struct Answers {
    /// The usage per client ID.
    by_client: ByOwner<String>,
    all: HeldBytes,
}

impl Default for Memory {
    fn default() -> Self {
        let requests =
            Requests::new(REQUEST_BYTES_MAX, CONNECTION_REQUEST_BYTES_MAX, SMALL_REQUEST_BYTES_MAX);
        let unread = Requests::new(UNREAD_BYTES_MAX, UNREAD_BYTES_MAX, 0);
        Self { requests, answers: Mutex::default(), unread }
    }
}

impl Memory {
    pub(crate) fn request_bytes(&self) -> usize {
        self.requests.bytes()
    }

    pub(crate) fn answer_bytes(&self) -> usize {
        self.answers.lock().by_client.bytes
    }

    /// Starts accounting for a request that arrives on `connection`.
    pub(crate) fn request(&self, connection: Option<SocketAddr>) -> HeldRequest {
        self.requests.begin(connection)
    }

    /// Charges the decoding overhead of a request from `address` until the returned permit is
    /// dropped. Returns `None` if the overhead is too small to charge.
    ///
    /// # Errors
    /// Returns [`Limit::RequestBytes`] if the budget is exhausted.
    pub(crate) fn hold_decoded(
        &self,
        address: &str,
        bytes: usize,
    ) -> Result<Option<HeldRequest>, Refusal> {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return Ok(None);
        }
        let held = self.request(address.parse().ok());
        if held.add(bytes) { Ok(Some(held)) } else { Err(too_many_bytes()) }
    }

    /// Creates an empty permit for a response to the client at `address` (`host:port`).
    pub(crate) fn answer(self: &Arc<Self>, client_id: &str, address: &str) -> Arc<HeldAnswer> {
        // Internal requests of a node have no address.
        let connection = address.parse().ok();
        let (client_id, bytes) = (client_id.to_owned(), AtomicUsize::new(0));
        Arc::new(HeldAnswer { memory: self.clone(), client_id, connection, bytes })
    }
}

/// The memory charged for one response until it is fully sent. Dropping the permit releases it.
#[derive(Debug)]
pub(crate) struct HeldAnswer {
    memory: Arc<Memory>,
    client_id: String,
    connection: Option<SocketAddr>,
    bytes: AtomicUsize,
}

impl HeldAnswer {
    /// Returns whether the budgets allow another response to this client.
    pub(crate) fn has_room(&self) -> bool {
        self.has_room_among(&self.memory.answers.lock())
    }

    fn has_room_among(&self, Answers { by_client, all }: &Answers) -> bool {
        by_client.of(&self.client_id) < CLIENT_ANSWER_BYTES_MAX
            && all.is_fair(self.connection, ANSWER_BYTES_MAX - 1)
    }

    /// Waits until [`Self::has_room`] holds, then charges `bytes`.
    pub(crate) async fn until_held(&self, bytes: usize) {
        while !self.try_hold(bytes) {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Waits for capacity and charges `bytes` for the first chunk of a forwarded response. During
    /// the wait, up to as many bytes stay unread in the connection to the leader. Returns `false`
    /// immediately if that would exceed the unread budget; the caller must then abandon the
    /// response.
    pub(crate) async fn until_relayed_held(&self, bytes: usize) -> bool {
        if self.try_hold(bytes) {
            return true;
        }
        let unread = self.memory.unread.begin(self.connection);
        let may_wait = unread.add(bytes);
        if may_wait {
            self.until_held(bytes).await;
        }
        may_wait
    }

    /// Waits for capacity and charges the complete response. Returns `None` if the response is too
    /// small to charge.
    pub(crate) async fn counting(self: Arc<Self>, bytes: usize) -> Option<Arc<Self>> {
        // Release the charge for the forwarded response from which this response was built.
        self.hold(0);
        if bytes <= SMALL_ANSWER_BYTES {
            return None;
        }
        self.until_held(bytes).await;
        Some(self)
    }

    /// Charges `bytes` if [`Self::has_room`] holds, and returns whether it did.
    pub(crate) fn try_hold(&self, bytes: usize) -> bool {
        let mut answers = self.memory.answers.lock();
        let has_room = self.has_room_among(&answers);
        if has_room {
            self.count(&mut answers, bytes);
        }
        has_room
    }

    /// Sets the charge to `bytes`, regardless of the limits.
    pub(crate) fn hold(&self, bytes: usize) {
        if bytes != self.bytes.load(Ordering::Relaxed) {
            self.count(&mut self.memory.answers.lock(), bytes);
        }
    }

    /// Sets the charge to `bytes`, or to zero for a small response.
    pub(crate) fn hold_unless_small(&self, bytes: usize) {
        self.hold(if bytes <= SMALL_ANSWER_BYTES { 0 } else { bytes });
    }

    fn count(&self, answers: &mut Answers, bytes: usize) {
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        answers.by_client.change(&self.client_id, before, bytes);
        answers.all.change(self.connection, before, bytes);
    }
}

impl HeldAnswer {
    /// Wraps `answer` in a gRPC response that holds this permit until it is sent. See
    /// [`raftmq_listener::hold_until_sent`].
    pub(crate) fn with<T>(self: Arc<Self>, answer: T) -> tonic::Response<T> {
        let mut response = tonic::Response::new(answer);
        response.extensions_mut().insert(self);
        response
    }
}

impl Drop for HeldAnswer {
    fn drop(&mut self) {
        self.hold(0);
    }
}

/// Returns the error for a request that exceeds the request budget.
pub(crate) fn too_many_bytes() -> Refusal {
    Refusal::over_limit(Limit::RequestBytes)
}

/// Returns the error for a client that has exhausted its response budget.
pub(crate) fn too_many_answers() -> Refusal {
    Refusal::over_limit(Limit::Answers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_answers_leave_room_for_a_neighbour_at_the_same_address() {
        let memory = Arc::new(Memory::default());
        let mut unread = Vec::new();
        // Each client accumulates unread 2 MiB responses until it runs out of capacity.
        for _ in 0..20 {
            for port in 1..13 {
                let answer = memory.answer(&format!("lazy-{port}"), &format!("10.0.0.1:{port}"));
                if answer.has_room() {
                    answer.hold(2 << 20);
                    unread.push(answer);
                }
            }
        }
        assert!(unread.len() > 50, "{}", unread.len());
        assert!(memory.answer("neighbour", "10.0.0.1:99").has_room());
    }

    #[test]
    fn unread_answers_cost_their_own_client_and_address_first() {
        let memory = Arc::new(Memory::default());
        let hold = |client_id: &str, address: &str| {
            let answer = memory.answer(client_id, address);
            answer.hold(CLIENT_ANSWER_BYTES_MAX);
            answer
        };
        let has_room =
            |client_id: &str, address: &str| memory.answer(client_id, address).has_room();
        let mut held = vec![hold("a", "10.0.0.1:1")];
        assert!(!has_room("a", "10.0.0.2:1") && has_room("b", "10.0.0.1:1"));
        // Simulate a client that uses a new ID for each request.
        held.extend(["b", "c", "d"].map(|client_id| hold(client_id, "10.0.0.1:2")));
        assert!(!has_room("e", "10.0.0.1:3") && has_room("e", "10.0.0.2:3"));
        held.extend(["e", "f"].map(|client_id| hold(client_id, "10.0.0.2:3")));
        assert!(!has_room("g", "10.0.0.2:4") && has_room("g", "10.0.0.3:4"));
        held.truncate(2);
        held[0].hold(1);
        assert!(has_room("a", "10.0.0.1:1"));
        held.clear();
        assert_eq!(memory.answer_bytes(), 0);
        assert_eq!(memory.answers.lock().by_client.of(&"a".to_owned()), 0);
    }
}
